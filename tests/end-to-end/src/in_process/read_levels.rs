//! Routers lower gets, batches and scans that accept weaker levels, name the reason, and return to the strong level.

use super::support::{connect, create, start};
use super::zones::{config_in, start_in_regions, sum};
use fulcrum_client::{Client, Keyspace, KeyspaceSpec, Level, LoweredBy, Range, Receipt};
use fulcrum_lab::local_cluster::Zone;
use fulcrum_test_support::eventually;
use fulcrum_types::NodeId;
use futures::TryStreamExt;
use std::time::Duration;

const TARGET: Duration = Duration::from_millis(50);
const BOUNDED: Level = Level::Bounded(Duration::from_secs(60));
/// No replica at a distance from the primary can prove this bound.
const TIGHT: Level = Level::Bounded(Duration::from_millis(10));

/// Whether two concurrent gets, a batch and a scan all get `achieved` for this reason. None may fail.
async fn all_get(keyspace: &Keyspace, second: Level, achieved: Level, reason: Option<LoweredBy>) -> bool {
    macro_rules! accepting {
        ($read:expr) => {
            $read.at(Level::Linearizable).or_at(second).or_at(Level::Eventual).latency_target(TARGET)
        };
    }
    let (one, other) = tokio::join!(accepting!(keyspace.get("k")).send(), accepting!(keyspace.get("k")).send());
    let gets = [one.unwrap(), other.unwrap()];
    let batch = accepting!(keyspace.batch_get(["k", "absent"])).await.unwrap();
    let pages: Vec<_> = accepting!(keyspace.scan(Range::all())).pages().try_collect().await.unwrap();

    let receipts = [&gets[0].receipt, &gets[1].receipt, &batch.receipts[0], &pages[0].receipts[0]];
    assert!(receipts.iter().all(|receipt| receipt.asked == Level::Linearizable), "{receipts:?}");
    let is_expected = |receipt: &Receipt| receipt.achieved == achieved && receipt.lowered == reason;
    gets.iter().all(|got| got.value.is_some()) && receipts.into_iter().all(is_expected)
}

#[fulcrum_sim_hosts::test]
async fn reads_are_lowered_while_the_primary_is_silent() {
    let cluster = start(3).await;
    let client = connect(&cluster).await;
    create(&client, "shop", "raft", 1).await;
    let shop = client.keyspace("shop");
    let primary = shop.put("k", "7").await.unwrap().receipt.replica;
    let backup = NodeId(primary.0 % 3 + 1);
    eventually!("the third replica has the value", {
        let got = shop.get("k").at(BOUNDED).await.unwrap();
        got.value.is_some() && ![primary, backup].contains(&got.receipt.replica)
    });

    let set_paused = |paused| [primary, backup].into_iter().for_each(|node| cluster.network().set_paused(node, paused));
    set_paused(true);
    eventually!("reads are lowered", all_get(&shop, TIGHT, Level::Eventual, Some(LoweredBy::Silence)).await);
    let router = cluster.router_metrics_address().unwrap();
    let labels = ["level=\"linearizable\"", "achieved=\"eventual\"", "reason=\"silence\""];
    assert!(sum(router, "fulcrum_router_lowered_reads_total", &labels).await >= 4.0);
    assert!(sum(router, "fulcrum_router_extra_reads_total", &[]).await >= 1.0);

    set_paused(false);
    eventually!("reads are linearizable again", all_get(&shop, TIGHT, Level::Linearizable, None).await);
    cluster.stop().await;
}

#[fulcrum_sim_hosts::test]
async fn far_reads_are_lowered_by_distance_and_lag_only_if_they_have_a_target() {
    let cluster = start_in_regions().await;
    let client = Client::connect(config_in(&cluster, Zone::C)).await.unwrap();
    let spec = KeyspaceSpec {
        mode: Some("raft".into()),
        groups: Some(1),
        primary_zone: Some("a".into()),
        ..KeyspaceSpec::default()
    };
    client.admin().create_keyspace("shop", spec).await.unwrap();
    let shop = client.keyspace("shop");
    shop.put("k", "7").await.unwrap();

    eventually!("distance lowers reads", all_get(&shop, BOUNDED, BOUNDED, Some(LoweredBy::Distance)).await);
    eventually!("lag lowers reads", all_get(&shop, TIGHT, Level::Eventual, Some(LoweredBy::Lag)).await);
    let patient = shop.get("k").or_at(Level::Eventual).await.unwrap().receipt;
    assert_eq!((patient.achieved, patient.lowered), (Level::Linearizable, None));
    cluster.stop().await;
}

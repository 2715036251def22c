//! A near backup serves linearizable gets in `sync`. The router is in zone a, 80 ms from the primary in zone c.

use super::pipeline::{get, got, kv, pipelined};
use super::support::{TIMEOUT, connect, create, start};
use super::zones::{start_in_regions, sum};
use fulcrum_api::wire::v1;
use fulcrum_client::{Client, Config, Keyspace, KeyspaceSpec, Level, LoweredBy, Range, Session, StalenessBasis};
use fulcrum_lab::local_cluster::{LocalCluster, Zone};
use fulcrum_os::SystemClock;
use fulcrum_router::{Router, RouterConfig};
use fulcrum_test_support::eventually;
use fulcrum_types::{NodeId, Receipt, Role};
use futures::TryStreamExt;
use std::sync::Arc;
use std::time::Duration;

const LOCAL_READS: &str = "fulcrum_router_local_reads_total";

/// Returns a keyspace with the key `k`, once its gets are local.
async fn start_with_lease() -> (LocalCluster, Keyspace) {
    let cluster = start_in_regions().await;
    let client = connect(&cluster).await;
    let spec = KeyspaceSpec { groups: Some(1), primary_zone: Some("c".into()), ..KeyspaceSpec::default() };
    client.admin().create_keyspace("accounts", spec).await.unwrap();
    let accounts = client.keyspace("accounts");
    accounts.put("k", "7").await.unwrap();
    eventually!("gets are local", is_local(&accounts).await);
    (cluster, accounts)
}

async fn is_local(accounts: &Keyspace) -> bool {
    let got = accounts.get("k").at(Level::Linearizable).await.unwrap();
    assert!(got.value.is_some());
    got.receipt.basis == StalenessBasis::ReadLease
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn plain_gets_and_batches_are_local_but_scans_are_not() {
    let (cluster, accounts) = start_with_lease().await;
    accounts.put("large", vec![7_u8; 1 << 20]).await.unwrap();
    for key in ["k", "absent", "large"] {
        eventually!(format!("a unary get of {key} is local"), {
            let request = v1::GetRequest { keyspace: "accounts".into(), key: key.into(), options: None };
            let response = kv(cluster.router_address()).get(request).await.unwrap().into_inner();
            assert_eq!(response.value.is_none(), key == "absent");
            let receipt = response.receipt.unwrap();
            receipt.basis() == v1::StalenessBasis::ReadLease && receipt.zone == "a"
        });
    }
    accounts.delete("large").await.unwrap();
    eventually!("a batch is local", {
        accounts.batch_get(["k", "absent"]).await.unwrap().receipts[0].basis == StalenessBasis::ReadLease
    });

    let pages: Vec<_> = accounts.scan(Range::all()).pages().try_collect().await.unwrap();
    assert_eq!(pages[0].receipts[0].role, Role::Primary);
    let router = cluster.router_metrics_address().unwrap();
    assert!(sum(router, LOCAL_READS, &["served"]).await >= 5.0);
    assert!(sum(router, LOCAL_READS, &["no_lease"]).await >= 1.0, "the first get only requests the lease");
    assert_eq!(sum(router, "fulcrum_router_receipts_violated_total", &[]).await, 0.0);
    cluster.stop().await;
}

#[fulcrum_sim_hosts::test]
async fn a_session_begins_at_the_primary_and_reads_locally_after_its_own_writes() {
    let (cluster, accounts) = start_with_lease().await;
    let session = accounts.in_session(&Session::new());
    assert!(!is_local(&session).await);
    eventually!("a get right after a write is local", {
        let written = session.put("other", "1").await.unwrap().receipt;
        let read = session.get("k").at(Level::Linearizable).await.unwrap().receipt;
        assert!(read.index >= written.index);
        read.basis == StalenessBasis::ReadLease
    });
    cluster.stop().await;
}

#[fulcrum_sim_hosts::test]
async fn a_local_read_without_a_token_leaves_the_position_of_a_session_unknown() {
    let (cluster, accounts) = start_with_lease().await;
    let receipt = accounts.get("k").await.unwrap().receipt;
    let session = Session::new();
    session.observe(&Receipt { role: Role::Backup, basis: StalenessBasis::ReadLease, ..receipt });

    let level = v1::Consistency::from(Level::Session).level;
    let token = v1::SessionToken::from(&session.token());
    let answers = pipelined(&mut kv(cluster.router_address()), &[Some(get("k", level, Some(&token)))]).await;
    assert_eq!(got(&answers[&0]).1.role(), v1::Role::Primary);
    cluster.stop().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_dirty_key_neither_delays_nor_lowers_the_gets_of_other_keys() {
    let (cluster, accounts) = start_with_lease().await;
    let write = async {
        loop {
            accounts.put("hot", "1").await.unwrap();
        }
    };
    let lowered_by = async |key: &'static str| {
        let get = accounts.get(key).or_at(Level::Eventual).latency_target(Duration::from_millis(50));
        get.await.unwrap().receipt.lowered
    };
    let read = async {
        let ops = ["k", "hot", "absent"].map(|key| Some(get(key, None, None)));
        eventually!("only the dirty key of a coalesced get goes to the primary", {
            let answers = pipelined(&mut kv(cluster.router_address()), &ops).await;
            let roles: Vec<_> = answers.values().map(|answer| got(answer).1.role()).collect();
            roles == [v1::Role::Backup, v1::Role::Primary, v1::Role::Backup]
        });
        eventually!("only the get of the dirty key is lowered", {
            [lowered_by("hot").await, lowered_by("k").await] == [Some(LoweredBy::Distance), None]
        });
    };
    tokio::select! {
        () = read => {}
        () = write => {}
    }
    assert!(sum(cluster.router_metrics_address().unwrap(), LOCAL_READS, &["dirty"]).await >= 1.0);
    cluster.stop().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn gets_continue_without_the_near_backup_and_return_to_it() {
    let (mut cluster, accounts) = start_with_lease().await;
    assert!(cluster.crash_node(NodeId(1)).await);
    assert!(accounts.get("k").await.unwrap().value.is_some());
    cluster.restart_node(NodeId(1)).await.unwrap();
    eventually!("gets are local again", accounts.get("k").await.unwrap().receipt.replica == NodeId(1));
    cluster.stop().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_router_with_the_setting_off_asks_only_the_primary() {
    let (cluster, _) = start_with_lease().await;
    let listen = "127.0.0.1:0".parse().unwrap();
    let config = RouterConfig {
        listen,
        metrics_listen: Some(listen),
        zone: Some("a".into()),
        detour: Some(cluster.zone_network().unwrap().detour(Zone::A, false)),
        local_reads: false,
        ..RouterConfig::default()
    };
    let router = Router::start(config, cluster.store().clone(), Arc::new(SystemClock)).await.unwrap();
    let metrics = router.metrics_address().unwrap();
    eventually!("the distance is known", sum(metrics, "fulcrum_router_round_trip_seconds", &["n3"]).await > 0.0);

    let client = Client::connect(Config::new(router.address().to_string()).deadline(TIMEOUT)).await.unwrap();
    assert!(!is_local(&client.keyspace("accounts")).await);
    assert_eq!(sum(metrics, LOCAL_READS, &[]).await, 0.0);
    cluster.stop().await;
}

#[fulcrum_sim_hosts::test]
async fn a_cluster_in_one_place_takes_no_read_leases() {
    let cluster = start(3).await;
    let client = connect(&cluster).await;
    create(&client, "accounts", "sync", 1).await;
    let accounts = client.keyspace("accounts");
    accounts.put("k", "7").await.unwrap();

    let router = cluster.router_metrics_address().unwrap();
    eventually!("the distances are known", sum(router, "fulcrum_router_round_trip_seconds", &[]).await > 0.0);
    assert!(!is_local(&accounts).await);
    assert_eq!(sum(router, LOCAL_READS, &[]).await, 0.0);
    cluster.stop().await;
}

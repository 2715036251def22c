//! The Rust package's mirror at a real router: loads, reloads, expiries and its limit of memory.

use crate::in_process::support::{connect, create, start};
use fulcrum_client::{Client, Keyspace, Mirror, Mutation, Range, StalenessBasis, WriteOp};
use fulcrum_lab::local_cluster::LocalCluster;
use fulcrum_test_support::eventually;
use std::time::Duration;
use tokio::time::sleep;

const MAX_STALE: Duration = Duration::from_secs(1);

/// Returns two clients' handles of a keyspace that has the key `m/a`.
async fn two_clients(mode: &str) -> (LocalCluster, Client, Keyspace, Keyspace) {
    let cluster = start(3).await;
    let client = connect(&cluster).await;
    create(&client, "k", mode, 2).await;
    let (own, other) = (client.keyspace("k"), connect(&cluster).await.keyspace("k"));
    other.put("m/a", "old").await.unwrap();
    (cluster, client, own, other)
}

/// The value, if the answer comes from memory.
async fn in_memory(mirror: &Mirror, key: &str) -> Option<Option<String>> {
    let got = mirror.get(key).await.ok().filter(|got| got.receipt.basis == StalenessBasis::Mirror)?;
    Some(got.value.map(|found| found.value.escape_ascii().to_string()))
}

#[fulcrum_sim_hosts::test]
async fn a_mirror_shows_own_writes_at_once_and_others_within_its_bound() {
    for mode in ["sync", "async"] {
        let (_cluster, _, own, other) = two_clients(mode).await;
        let mirror = own.mirror("m/", MAX_STALE).await.unwrap();
        for value in ["1", "2", "3"] {
            own.put("m/own", value).await.unwrap();
            assert_eq!(mirror.get("m/own").await.unwrap().value.unwrap().value, value);
            assert_eq!(mirror.scan(Range::all()).await.unwrap().rows[1].value.value, value);
        }
        own.delete_prefix("m/o").await.unwrap();
        assert_eq!(mirror.scan(Range::all()).count().await.unwrap(), 1);

        other.put("m/a", "new").await.unwrap();
        other.put("n/outside", "new").await.unwrap();
        sleep(2 * MAX_STALE).await;
        assert_eq!(in_memory(&mirror, "m/a").await, Some(Some("new".to_owned())));
        assert_eq!(in_memory(&mirror, "m/own").await, Some(None));
    }
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_renewed_value_stays_and_an_expired_one_leaves() {
    let (_cluster, _, own, other) = two_clients("sync").await;
    for key in ["m/renewed", "m/expired"] {
        other.put(key, "v").expires_in(Duration::from_secs(3)).await.unwrap();
    }
    let mirror = own.mirror("m/", MAX_STALE).await.unwrap();
    assert!(other.touch("m/renewed", Duration::from_secs(600)).await.unwrap());

    eventually!("the value expires", in_memory(&mirror, "m/expired").await == Some(None));
    assert_eq!(in_memory(&mirror, "m/renewed").await, Some(Some("v".to_owned())));
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_mirror_reloads_a_replaced_keyspace() {
    let (cluster, client, own, other) = two_clients("sync").await;
    let mirror = own.mirror("m/", MAX_STALE).if_unreachable(600 * MAX_STALE).await.unwrap();
    connect(&cluster).await.admin().drop_keyspace("k").await.unwrap();
    sleep(MAX_STALE).await;
    assert_eq!(mirror.get("m/a").await.unwrap_err().code(), "UNKNOWN_KEYSPACE");

    create(&client, "k", "sync", 3).await;
    other.put("m/b", "new").await.unwrap();
    eventually!("the mirror has reloaded", in_memory(&mirror, "m/b").await == Some(Some("new".to_owned())));
    assert_eq!(in_memory(&mirror, "m/a").await, Some(None));

    client.admin().drop_keyspace("k").await.unwrap();
    assert_eq!(in_memory(&mirror, "m/b").await, None);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_prefix_above_the_limit_fails_at_the_start_and_is_read_at_the_router_later() {
    let (_cluster, client, own, other) = two_clients("sync").await;
    let mirror = own.mirror("m/", MAX_STALE).max_bytes(100_000).await.unwrap();
    let puts = (0..300).map(|key| WriteOp::new(format!("m/{key}"), Mutation::put(vec![0; 10_000])));
    other.batch_write(puts).await.unwrap();
    sleep(MAX_STALE).await;

    assert_eq!(in_memory(&mirror, "m/a").await, None);
    assert_eq!(mirror.scan(Range::all()).count().await.unwrap(), 301);
    assert_eq!(own.mirror("m/", MAX_STALE).max_bytes(100_000).await.err().unwrap().code(), "INVALID");
    let page = own.mirror("m/", MAX_STALE).await.unwrap().scan(Range::all()).await.unwrap();
    assert_eq!((page.keys, page.receipts[0].basis), (301, StalenessBasis::Mirror));

    create(&client, "carts", "leaderless", 1).await;
    assert_eq!(client.keyspace("carts").mirror("", MAX_STALE).await.err().unwrap().code(), "NOT_IN_MODE");
}

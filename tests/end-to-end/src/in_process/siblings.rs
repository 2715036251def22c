//! Tests siblings, contexts, `update` and counters in the client library, against a whole cluster.

use crate::in_process::support::{config, connect, start};
use fulcrum_client::{
    Client, Error, Keyspace, KeyspaceSpec, Level, Mode, Mutation, Range, RequestError, Session, Sibling, WriteOp,
};
use fulcrum_lab::local_cluster::LocalCluster;
use fulcrum_test_support::eventually;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio_stream::StreamExt;

/// Returns a handle of a new client, which knows neither the mode nor any context.
async fn open(cluster: &LocalCluster, name: &str) -> Keyspace {
    connect(cluster).await.keyspace(name)
}

/// Creates a keyspace, and waits until all replicas are in sync.
async fn create(cluster: &LocalCluster, name: &str, mode: Mode, conflicts: Option<&str>) -> Client {
    let client = connect(cluster).await;
    let spec = KeyspaceSpec {
        mode: Some(mode.to_string()),
        groups: Some(2),
        conflicts: conflicts.map(str::to_owned),
        ..KeyspaceSpec::default()
    };
    client.admin().create_keyspace(name, spec).await.unwrap();
    eventually!("all replicas are in sync", {
        let groups = client.admin().status(Some(name)).await.unwrap().groups;
        groups.iter().all(|group| group.ready && group.in_sync.len() == 3)
    });
    client
}

fn texts(siblings: &[Sibling]) -> Vec<String> {
    let text = |sibling: &Sibling| String::from_utf8(sibling.value.to_vec()).unwrap();
    let mut texts: Vec<String> = siblings.iter().map(text).collect();
    texts.sort();
    texts
}

async fn values(keyspace: &Keyspace, key: &str) -> Vec<String> {
    texts(&keyspace.get(key).siblings().await.unwrap().values)
}

/// Returns the union of comma-separated sets, with one more item.
fn union(siblings: &[Sibling], item: &str) -> String {
    let texts = texts(siblings);
    let items: BTreeSet<&str> = texts.iter().flat_map(|text| text.split(',')).chain([item]).collect();
    items.into_iter().collect::<Vec<_>>().join(",")
}

fn put(key: &'static str, value: &'static str) -> WriteOp {
    WriteOp::new(key, Mutation::put(value))
}

#[fulcrum_sim_hosts::test]
async fn concurrent_writes_become_siblings_until_a_write_covers_them() {
    let cluster = start(3).await;
    let carts = create(&cluster, "carts", Mode::Leaderless, None).await.keyspace("carts");
    carts.put("a", "0").await.unwrap();
    let read = carts.get("a").siblings().await.unwrap();
    for value in ["1", "2"] {
        assert!(carts.put("a", value).replacing(&read).await.unwrap().applied());
    }
    let Err(Error::Conflict(conflict)) = carts.get("a").await else {
        panic!("the key has two values");
    };
    assert_eq!(texts(&conflict.values), ["1", "2"]);
    carts.put("a", "3").blind().await.unwrap();
    carts.put("a", "1,2").context(conflict.context).await.unwrap();
    assert_eq!(values(&carts, "a").await, ["1,2", "3"]);
    carts.update("a", |siblings| union(siblings, "4")).await.unwrap();
    assert_eq!(carts.get("a").await.unwrap().value.unwrap().value, "1,2,3,4");

    // A client without a context reads it first. A client with an older context does not replace the newer value.
    open(&cluster, "carts").await.put("a", "other").await.unwrap();
    carts.put("a", "mine").await.unwrap();
    assert_eq!(values(&open(&cluster, "carts").await, "a").await, ["mine", "other"]);
    open(&cluster, "carts").await.delete("a").await.unwrap();
    assert_eq!(carts.get("a").await.unwrap().value, None);

    let written = carts.put("q", "1").quorum(3).await.unwrap();
    assert_eq!((written.receipt.acknowledged_by.len(), written.version()), (3, None));
    assert_eq!(carts.get("q").quorum(3).await.unwrap().receipt.acknowledged_by.len(), 3);

    let session = Session::new();
    carts.clone().in_session(&session).put("s", "1").await.unwrap();
    let continued = Session::import(&session.export()).unwrap();
    assert!(!continued.token().clocks.is_empty());
    let got = carts.in_session(&continued).get("s").at(Level::Session).await.unwrap();
    assert_eq!(got.value.unwrap().value, "1");
    cluster.stop().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn batches_scans_and_pipelines_return_and_replace_siblings() {
    let cluster = start(3).await;
    let carts = create(&cluster, "carts", Mode::Leaderless, None).await.keyspace("carts");
    for value in ["1", "2"] {
        carts.batch_write([put("a", value), put("b", value)]).blind().await.unwrap();
    }
    carts.put("c", "1").await.unwrap();
    let error = carts.batch_get(["c", "b"]).await.unwrap_err();
    assert!(matches!(&error, Error::Conflict(conflict) if conflict.key == "b"), "{error}");
    let items = carts.batch_get(["a", "c", "d"]).siblings().await.unwrap().items;
    let found: Vec<_> = items.into_iter().map(|item| texts(&item.unwrap().values).join(" ")).collect();
    assert_eq!(found, ["1 2", "1", ""]);
    let rows = carts.scan(Range::all()).limit(3).rows();
    let rows: Vec<_> = rows.map(|row| row.map(|row| (row.key[0], row.siblings)).unwrap()).collect().await;
    assert_eq!(rows, [(b'a', 2), (b'a', 2), (b'b', 2), (b'b', 2), (b'c', 1)]);

    let batch = [put("a", "3"), put("d", "4"), put("a", "5")];
    let written = open(&cluster, "carts").await.batch_write(batch).await.unwrap();
    assert_eq!(written.items.iter().filter(|item| item.is_ok()).count(), 3);
    assert_eq!((values(&carts, "a").await, values(&carts, "d").await), (vec!["5".into()], vec!["4".into()]));

    let client = Client::connect(config(&cluster)).await.unwrap();
    let (pipeline, piped) = (client.pipeline(), client.keyspace("carts"));
    // The first put has no context, and the second one has the context of the first.
    for value in ["6", "7"] {
        piped.put("b", value).submit(&pipeline).await.unwrap().await.unwrap();
        assert_eq!(values(&carts, "b").await, [value]);
    }
    carts.put("b", "8").blind().await.unwrap();
    let got = piped.get("b").siblings().submit(&pipeline).await.unwrap().await.unwrap();
    assert_eq!(texts(&got.values), ["7", "8"]);
    cluster.stop().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn concurrent_updates_and_increments_are_not_lost_in_any_mode() {
    let cluster = start(3).await;
    let ordered = create(&cluster, "ordered", Mode::Raft, None).await.keyspace("ordered");
    let sets = create(&cluster, "sets", Mode::Leaderless, None).await.keyspace("sets");
    let counters = create(&cluster, "counters", Mode::Leaderless, Some("counter")).await.keyspace("counters");
    for (sets, counters) in [(&ordered, &ordered), (&sets, &counters)] {
        let work = async |item: &str| {
            sets.update("set", |siblings| union(siblings, item)).await.unwrap();
            counters.increment("n", 5).await.unwrap();
        };
        tokio::join!(work("a"), work("b"), work("c"), work("d"));
        let merged = union(&sets.get("set").siblings().await.unwrap().values, "e");
        assert_eq!(merged, "a,b,c,d,e", "{}", sets.name());
        let subtract = WriteOp::new("n", Mutation::increment(-21));
        counters.batch_write([subtract]).await.unwrap().items.remove(0).unwrap();
        assert_eq!(values(counters, "n").await, ["-1"]);
        counters.delete("n").await.unwrap();
    }
    let error = ordered.increment("set", 1).await.unwrap_err();
    assert_eq!(error.request_error(), Some(&RequestError::NotIncremented { overflow: false }));
    cluster.stop().await;
}

#[fulcrum_sim_hosts::test]
async fn requests_use_the_other_replicas_while_one_is_down() {
    let mut cluster = start(3).await;
    create(&cluster, "carts", Mode::Leaderless, None).await;
    let carts = Client::connect(config(&cluster)).await.unwrap().keyspace("carts");
    let preferred = carts.put("a", "1").await.unwrap().receipt.replica;
    assert!(cluster.crash_node(preferred).await);
    assert_ne!(carts.put("a", "2").await.unwrap().receipt.replica, preferred);
    assert_eq!(values(&carts, "a").await, ["2"]);
    cluster.stop().await;
}

#[fulcrum_sim_hosts::test]
async fn a_delete_fails_without_its_read_quorum_and_a_put_does_not() {
    let mut cluster = start(2).await;
    let client = connect(&cluster).await;
    let spec = KeyspaceSpec {
        mode: Some("leaderless".into()),
        groups: Some(1),
        replication_factor: Some(2),
        write_quorum: Some(1),
        ..KeyspaceSpec::default()
    };
    client.admin().create_keyspace("carts", spec).await.unwrap();
    let preferred = client.keyspace("carts").put("a", "1").quorum(2).await.unwrap().receipt.replica;
    assert!(cluster.crash_node(preferred).await);

    let carts = client.keyspace("carts").within(Duration::from_secs(2));
    assert!(carts.delete("a").await.unwrap_err().nothing_applied());
    assert!(carts.batch_write([WriteOp::new("a", Mutation::Delete)]).await.unwrap_err().nothing_applied());
    assert_eq!(values(&carts.at(Level::Eventual), "a").await, ["1"]);

    let carts = client.keyspace("carts");
    carts.batch_write([put("a", "2")]).await.unwrap();
    assert_eq!(values(&carts.at(Level::Eventual), "a").await, ["2"]);
    cluster.stop().await;
}

/// A group returns a row above the router's byte limit only when the router asks for its key.
#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_scan_returns_rows_of_the_largest_size_between_small_ones() {
    let cluster = start(3).await;
    for mode in [Mode::Sync, Mode::Leaderless] {
        let name = mode.to_string();
        let keyspace = create(&cluster, &name, mode, None).await.keyspace(&name);
        let sizes = [1 << 20, 1, 1, 1 << 20, 1 << 20, 1, 500, 1 << 20];
        for (number, size) in sizes.iter().enumerate() {
            keyspace.put(format!("k{number}"), "v".repeat(*size)).await.unwrap();
        }
        for limit in [1, 5, sizes.len()] {
            let rows = keyspace.scan(Range::all()).limit(limit as u64).rows();
            let found: Vec<_> = rows.map(|row| row.unwrap().value.value.len()).collect().await;
            assert_eq!(found, sizes[..limit], "{mode}");
        }
    }
}

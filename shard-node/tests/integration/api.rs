//! Tests of the API for clients and operators: errors, status, loss certificates and metrics.

use crate::support::{Cluster, channel, get, put, scrape};
use bytes::Bytes;
use fulcrum_api::wire::batch::BatchBuilder;
use fulcrum_api::wire::internal::shard_client::ShardClient;
use fulcrum_api::wire::internal::{self, CertificatesRequest, HandOverRequest};
use fulcrum_api::wire::shard::{push_request, response_from_wire};
use fulcrum_api::wire::status::error_from_status;
use fulcrum_api::wire::v1;
use fulcrum_cluster::KeyspaceOptions;
use fulcrum_test_support::eventually;
use fulcrum_types::codec;
use fulcrum_types::{
    Answer, GroupId, GroupRequest, KeyspaceId, Level, MapVersion, Mode, Operation, Query, ReadRequest, RequestError,
};
use std::time::Duration;

fn one(mode: Mode) -> KeyspaceOptions {
    KeyspaceOptions::of(mode, 1)
}

#[fulcrum_sim_hosts::test]
async fn errors_keep_their_details_over_the_network() {
    let cluster = Cluster::start(1).await;
    cluster.create("fast", one(Mode::Async)).await;
    let mut kv = cluster.kv(1).await;
    let mut error_of = async |request| error_from_status(&kv.get(request).await.unwrap_err());
    let linearizable = v1::ReadOptions { consistency: Some(Level::Linearizable.into()), ..Default::default() };
    let asked = v1::GetRequest { options: Some(linearizable), ..get("fast", "k") };
    assert_eq!(error_of(asked).await, RequestError::IllegalLevel { level: Level::Linearizable, mode: Mode::Async });
    assert_eq!(error_of(get("slow", "k")).await, RequestError::UnknownKeyspace { keyspace: "slow".into() });
    assert!(matches!(error_of(get("fast", &"k".repeat(5000))).await, RequestError::Invalid { .. }));
    for rejected in [
        kv.scan(v1::ScanRequest::default()).await.unwrap_err(),
        kv.batch_get(v1::BatchGetRequest::default()).await.unwrap_err(),
        kv.batch_write(v1::BatchWriteRequest::default()).await.unwrap_err(),
    ] {
        assert!(matches!(error_from_status(&rejected), RequestError::Invalid { reason } if reason.contains("router")));
    }
    let id = kv.open_session(v1::OpenSessionRequest {}).await.unwrap().into_inner();
    assert!(id.client != 0 && id.issued_at_ms > 1_700_000_000_000);
}

/// With `min_in_sync` of 2, a partitioned primary cannot acknowledge writes. The client must still get a response (an
/// unknown outcome) before its deadline.
#[fulcrum_sim_hosts::test]
async fn an_ordered_write_has_an_unknown_outcome_at_its_deadline() {
    let cluster = Cluster::start(2).await;
    cluster.create("users", KeyspaceOptions { min_in_sync: 2, ..KeyspaceOptions::of(Mode::Sync, 2) }).await;
    cluster.all_in_sync().await;
    let primary = cluster.write("users", "k", "v").await;
    cluster.network.partition_between(1.into(), 2.into());
    let mut request = tonic::Request::new(put("users", "k", "w"));
    request.set_timeout(Duration::from_millis(400));
    let status = cluster.kv(primary).await.put(request).await.unwrap_err();
    assert!(matches!(error_from_status(&status), RequestError::Unknown { .. }), "{status}");
    cluster.network.heal();
    cluster.all_in_sync().await;
}

#[fulcrum_sim_hosts::test]
async fn a_router_exchanges_batches() {
    let cluster = Cluster::start(1).await;
    cluster.create("users", one(Mode::Sync)).await;
    let mut batch = BatchBuilder::default();
    let mut request = |id: u64, group: u64, query: Query| {
        let read = ReadRequest::new(Level::Linearizable, query);
        let request = GroupRequest {
            keyspace: KeyspaceId(1),
            group: GroupId(group),
            map_version: MapVersion(1),
            deadline: Duration::from_secs(5),
            operation: Operation::Read(read),
        };
        push_request(&mut batch, id, &request.as_ref());
    };
    let first = || Query::get(vec!["first".into()]);
    let coalesced = |keys: [&'static str; 2]| Query::Get { keys: keys.map(Bytes::from).into(), coalesced: true };
    request(1, 1, first());
    request(2, 99, first());
    request(5, 1, coalesced(["none", "first"]));
    request(6, 1, coalesced(["first", ""]));
    let malformed = internal::Request { id: 3, ..Default::default() };
    batch.push(&malformed);
    let unknown_operation = codec::encode_versioned(&(1_u64, 1_u64, 1_u64, Duration::from_secs(5), 99_u8));
    batch.push(&internal::Request { id: 7, encoded: unknown_operation, ..Default::default() });
    let mut shard = ShardClient::new(channel(cluster.nodes[&1].local_addr()).await);
    let mut answers = shard.exchange(futures::stream::iter([batch.take()])).await.unwrap().into_inner();
    let mut seen = std::collections::BTreeMap::new();
    while let Some(batch) = answers.message().await.unwrap() {
        for response in batch.items() {
            let response = response.unwrap();
            seen.insert(response.id, response_from_wire(response).unwrap());
        }
    }
    let read = seen[&1].as_ref().unwrap();
    let Answer::Values(values) = &read.answer else { panic!("{read:?}") };
    assert_eq!(values[0].as_ref().unwrap().value, "write");
    let many = seen[&5].as_ref().unwrap();
    assert_eq!(many.answer, Answer::Values(vec![None, values[0].clone()]));
    assert_eq!(many.receipt.index, read.receipt.index);
    assert!(matches!(seen[&6], Err(RequestError::Invalid { .. })), "{:?}", seen[&6]);
    assert!(matches!(seen[&2], Err(RequestError::WrongGroup { .. })));
    assert!(matches!(seen[&3], Err(RequestError::Invalid { .. })));
    assert!(matches!(&seen[&7], Err(RequestError::Invalid { reason }) if reason.contains("newer release")));
}

#[fulcrum_sim_hosts::test]
async fn an_operator_moves_a_primary() {
    let cluster = Cluster::start(3).await;
    cluster.create("users", KeyspaceOptions::of(Mode::Sync, 3)).await;
    cluster.all_in_sync().await;
    let primary = cluster.write("users", "k", "v").await;
    let to = primary % 3 + 1;
    let mut shard = ShardClient::new(channel(cluster.nodes[&primary].local_addr()).await);
    let refused = shard.hand_over(HandOverRequest { group: 1, to: 77 }).await.unwrap_err();
    assert!(matches!(error_from_status(&refused), RequestError::Invalid { .. }));
    shard.hand_over(HandOverRequest { group: 1, to }).await.unwrap();
    eventually!("the chosen replica is primary", cluster.write("users", "k", "w").await == to);
    let refused = shard.hand_over(HandOverRequest { group: 1, to: 0 }).await.unwrap_err();
    assert!(matches!(error_from_status(&refused), RequestError::NotPrimary { .. }));
    let forced = shard.force_start(internal::ForceStartRequest { group: 1, dead: Vec::new() }).await.unwrap_err();
    assert!(matches!(error_from_status(&forced), RequestError::Invalid { .. }));
}

#[fulcrum_sim_hosts::test]
async fn an_async_failover_records_the_lost_writes() {
    let mut cluster = Cluster::start(3).await;
    cluster.create("events", KeyspaceOptions::of(Mode::Async, 3)).await;
    cluster.all_in_sync().await;
    let primary = cluster.write("events", "k", "kept").await;
    let others: Vec<u64> = cluster.nodes.keys().copied().filter(|node| *node != primary).collect();
    let mut kv = cluster.kv(primary).await;
    eventually!("replication has caught up", {
        let status = cluster.status(primary).await;
        status.groups.first()?.replicas.iter().all(|replica| replica.lag_entries == 0).then_some(())
    });
    for other in &others {
        cluster.network.partition_between(primary.into(), (*other).into());
    }
    kv.put(put("events", "k", "lost")).await.unwrap();
    cluster.nodes.remove(&primary).unwrap().crash().await;
    cluster.network.heal();
    cluster.write("events", "after", "crash").await;
    cluster.start_node(primary).await;
    let lost = eventually!("the loss is recorded", {
        let mut shard = ShardClient::new(channel(cluster.nodes[&primary].local_addr()).await);
        let request = CertificatesRequest { group: 0, with_entries: true };
        let parts = shard.certificates(request).await.unwrap().into_inner().parts;
        parts.into_iter().find(|part| part.extent_known)
    });
    assert_eq!((lost.keyspace.as_str(), lost.acknowledged_lost, lost.seen_on), ("events", 1, primary));
    let written: Vec<_> = lost.entries.iter().flat_map(|entry| &entry.writes).map(|write| &*write.key).collect();
    assert!(written.contains(&&b"k"[..]), "{lost:?}");
    let metrics = scrape(cluster.nodes[&primary].metrics_addr().unwrap()).await;
    let line = "fulcrum_shard_node_diverged_entries_total{keyspace=\"events\"} ";
    assert!(metrics.contains(line), "{metrics}");
}

#[fulcrum_sim_hosts::test]
async fn metrics_cover_requests_replicas_and_disks() {
    let cluster = Cluster::start(3).await;
    cluster.create("users", KeyspaceOptions::of(Mode::Sync, 3)).await;
    cluster.all_in_sync().await;
    let primary = cluster.write("users", "k", "v").await;
    cluster.kv(primary).await.get(get("users", "k")).await.unwrap();
    let _ = cluster.kv(primary).await.get(get("users", "")).await;
    let at = cluster.nodes[&primary].metrics_addr().unwrap();
    let metrics = eventually!("all metrics exist", {
        let metrics = scrape(at).await;
        let all = [
            "request_seconds_count{keyspace=\"users\",level=\"linearizable\",mode=\"sync\",operation=\"get\"}",
            "request_seconds_count{keyspace=\"users\",level=\"none\",mode=\"sync\",operation=\"write\"}",
            "errors_total{cause=\"INVALID\",keyspace=\"users\"}",
            "served_staleness_seconds_count{keyspace=\"users\",level=\"linearizable\"}",
            "replication_lag_entries{keyspace=\"users\",peer=",
            "replication_lag_seconds{keyspace=\"users\",peer=",
            "epoch{group=\"1\",keyspace=\"users\"}",
            "replicas{keyspace=\"users\",role=\"primary\"} 1",
            "in_sync_replicas{group=\"1\",keyspace=\"users\"} 3",
            "group_ready{group=\"1\",keyspace=\"users\"} 1",
            "fsync_seconds_count",
            "fsync_operations_count",
            "queue_depth{queue=\"requests\"}",
            "link_up{peer=",
            "peer_messages_sent_total{peer=",
            "metadata_calls_total{operation=\"compare_and_swap\",outcome=\"answered\"}",
            "disk_healthy 1",
        ];
        all.iter().all(|name| metrics.contains(&format!("\nfulcrum_shard_node_{name}"))).then_some(metrics)
    });
    for line in metrics.lines().filter(|line| !line.starts_with('#')) {
        let name = line.split(['{', ' ']).next().unwrap();
        let base = ["_bucket", "_sum", "_count"].iter().find_map(|end| name.strip_suffix(end)).unwrap_or(name);
        let reported = metrics.contains(&format!("# HELP {name} ")) || metrics.contains(&format!("# HELP {base} "));
        assert!(reported, "{name} has no help text");
    }
}

/// The value of a series at a node, if the node exports it.
async fn value_at(cluster: &Cluster, node: u64, series: &str) -> Option<f64> {
    let metrics = scrape(cluster.nodes[&node].metrics_addr().unwrap()).await;
    metrics.lines().find_map(|line| line.strip_prefix(&format!("fulcrum_shard_node_{series} "))?.parse().ok())
}

/// Work takes no simulated time.
#[tokio::test]
async fn the_busy_time_of_the_event_loop_grows_with_work_and_not_with_waiting() {
    let cluster = Cluster::start(1).await;
    let busy = async || value_at(&cluster, 1, "event_loop_busy_seconds_total").await.unwrap();
    eventually!("the start has counted", busy().await > 0.0);
    eventually!("the loop has worked for a part of an idle period", {
        let before = busy().await;
        tokio::time::sleep(std::time::Duration::from_secs(2)).await;
        let worked = busy().await - before;
        worked > 0.0 && worked < 1.5
    });
}

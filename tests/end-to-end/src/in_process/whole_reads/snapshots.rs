//! What the snapshot of a long read shows, which groups it needs, and when it ends.

use super::{
    ACCOUNTS, BALANCE, BANK, account, batch_total, connect, kv, open_accounts, pins, reads_by, scan_total, start,
    start_bank, sum, transfers,
};
use fulcrum_api::task;
use fulcrum_api::wire::status::error_from_status;
use fulcrum_api::wire::v1;
use fulcrum_client::{Client, KeyspaceSpec, Range, Row};
use fulcrum_lab::local_cluster::LocalCluster;
use fulcrum_routing::{Backends, GroupClient, RoutingTable, StreamedGroupClient};
use fulcrum_test_support::eventually;
use fulcrum_types::{
    Fingerprint, KeyWrite, LockPurpose, Mutation, NodeId, Operation, Part, Participant, PrepareRequest, Priority,
    TransactionId, TransactionOperation, WriteOp,
};
use futures::TryStreamExt;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

async fn pauses(cluster: &LocalCluster) -> f64 {
    let mut total = 0.0;
    for node in [1, 2, 3].map(NodeId) {
        total += sum(
            cluster.node_metrics_address(node).unwrap(),
            "fulcrum_shard_node_request_seconds_count",
            &["cut_pause"],
        )
        .await;
    }
    total
}

/// Creates a keyspace with one replica of each of its three groups, and returns a partition key of each node.
async fn spread_bank(client: &Client) -> [String; 3] {
    let spec = KeyspaceSpec { groups: Some(3), replication_factor: Some(1), ..KeyspaceSpec::default() };
    client.admin().create_keyspace(BANK, spec).await.unwrap();
    let mut tags = [const { String::new() }; 3];
    for tag in (0..30).map(|number| format!("{{{number}}}")) {
        let node = client.keyspace(BANK).get(tag.clone()).await.unwrap().receipt.replica;
        tags[node.0 as usize - 1] = tag;
    }
    assert!(tags.iter().all(|tag| !tag.is_empty()));
    tags
}

/// Prepares the write of `key`, in a transaction whose home group owns `home_key`.
async fn prepare(cluster: &LocalCluster, key: &str, home_key: &str) {
    let map = cluster.store().load_map().await.unwrap();
    let keyspace = map.keyspace_by_name(BANK).unwrap();
    let [home, at] = [home_key, key].map(|key| Participant::new(keyspace.id, keyspace.group_of(key.as_bytes())));
    let session =
        kv(cluster.router_address()).open_session(v1::OpenSessionRequest::default()).await.unwrap().into_inner();
    let id = TransactionId { begun_at_ms: session.issued_at_ms, ..TransactionId::default() };
    let request = PrepareRequest {
        id,
        priority: Priority(id),
        fingerprint: Fingerprint(1),
        home,
        purpose: LockPurpose::Vote(Vec::from_iter(BTreeSet::from([home, at]))),
        seen: None,
        votes: Vec::new(),
        part: Part { writes: vec![KeyWrite::new(key.to_owned(), Mutation::put("1"))], ..Part::default() },
        is_limited: false,
    };
    let groups = StreamedGroupClient::new(Arc::new(RoutingTable::new(map.clone())), Backends::default());
    let operation = Operation::Transaction(TransactionOperation::Prepare(Box::new(request)));
    groups.ask(at, operation, Duration::from_secs(1)).await.unwrap();
}

#[fulcrum_sim_hosts::test]
async fn scans_and_counts_see_a_key_that_plain_writes_rename_in_one_group() {
    let cluster = start(3).await;
    let client = connect(&cluster).await;
    super::create(&client, BANK, "sync", 1).await;
    let bank = client.keyspace(BANK);
    open_accounts(&bank, 1_200, 0).await;
    bank.put("z", "job").await.unwrap();

    let renamer = bank.clone();
    let _renames = AbortOnDropHandle::new(task::spawn(async move {
        for (new, old) in [("a", "z"), ("z", "a")].into_iter().cycle() {
            renamer.put(new, "job").await.unwrap();
            renamer.delete(old).await.unwrap();
        }
    }));
    for limit in [1_300, 5_000] {
        let mut rows = std::pin::pin!(bank.scan(Range::all()).limit(limit).rows());
        let mut jobs = 0;
        while let Some(Row { value, .. }) = rows.try_next().await.unwrap() {
            jobs += usize::from(value.value == "job");
        }
        assert!(jobs > 0 && bank.scan(Range::all()).count().await.unwrap() > 1_200);
    }
    assert!(reads_by(&cluster, "pinned").await >= 2.0);
    assert_eq!(pauses(&cluster).await, 0.0);
}

#[fulcrum_sim_hosts::test]
async fn without_a_transaction_in_flight_snapshots_pause_nothing_and_end_with_their_readers() {
    let (mut cluster, client, bank) = start_bank("sync", 1_100, 0).await;
    let transfer = client.commit().increment(BANK, account(0), -1).increment(BANK, account(1), 1);
    assert!(transfer.send().await.unwrap().committed());
    sleep(Duration::from_millis(100)).await;

    // This router has not heard of the transaction.
    let mut router = kv(cluster.add_router().await.unwrap());
    let request = v1::BeginSnapshotRequest { keyspaces: vec![BANK.into()], keep_history: false };
    let snapshot = router.begin_snapshot(request).await.unwrap().into_inner().snapshot;
    router.end_snapshot(v1::EndSnapshotRequest { snapshot }).await.unwrap();
    assert_eq!(scan_total(&bank).await, 1_100 * BALANCE);
    assert_eq!(batch_total(&bank, &Vec::from_iter((0..1_100).map(account)), false).await, (1_100 * BALANCE, true));

    assert_eq!((reads_by(&cluster, "pinned").await, pauses(&cluster).await), (2.0, 0.0));
    sleep(Duration::from_secs(1)).await;
    eventually!("the pins have ended", pins(&cluster).await == 0.0);
}

#[fulcrum_sim_hosts::test]
async fn a_resume_token_serves_only_the_range_for_which_its_snapshot_is_whole() {
    resume_in_a_wider_range().await;
}

async fn resume_in_a_wider_range() {
    let (cluster, _, _) = start_bank("sync", 1_000, 0).await;
    let mut router = kv(cluster.router_address());
    let request = v1::ScanRequest { keyspace: BANK.into(), prefix: ACCOUNTS.into(), ..Default::default() };
    let first = router.scan(request.clone()).await.unwrap().into_inner().message().await.unwrap().unwrap();

    let wider = v1::ScanRequest { prefix: "".into(), resume_token: first.resume_token, ..request };
    let refusal = router.scan(wider).await.unwrap().into_inner().message().await.unwrap_err();
    assert_eq!(error_from_status(&refusal).code(), "INVALID");
    let options = Some(v1::ReadOptions { snapshot: first.snapshot, ..Default::default() });
    let get = v1::GetRequest { keyspace: BANK.into(), key: "other".into(), options };
    assert_eq!(error_from_status(&router.get(get).await.unwrap_err()).code(), "SNAPSHOT_LOST");
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_long_batch_waits_for_no_stopped_group_and_its_later_keys_there_fail_alone() {
    read_beside_a_stopped_group().await;
}

async fn read_beside_a_stopped_group() {
    let mut cluster = start(3).await;
    let client = connect(&cluster).await;
    let [alive, _, dead] = spread_bank(&client).await;
    assert!(cluster.crash_node(NodeId(3)).await);
    sleep(Duration::from_secs(3)).await;

    let mut router = kv(cluster.router_address());
    let keys = vec![alive.into()];
    let request = v1::BatchGetRequest { keyspace: BANK.into(), keys, has_more: true, ..Default::default() };
    let began = Instant::now();
    let moment = router.batch_get(request.clone()).await.unwrap().into_inner().moment;
    assert!(began.elapsed() < Duration::from_millis(500), "{:?}", began.elapsed());

    // The group has no pin, so its return does not help.
    cluster.restart_node(NodeId(3)).await.unwrap();
    client.keyspace(BANK).put(dead.clone(), "1").await.unwrap();
    let keys = vec![request.keys[0].clone(), dead.into()];
    let items = router.batch_get(v1::BatchGetRequest { keys, moment, ..request }).await.unwrap().into_inner().items;
    let has_failed = |item: &v1::batch_get_response::Item| {
        matches!(item.result, Some(v1::batch_get_response::item::Result::Error(_)))
    };
    assert_eq!(Vec::from_iter(items.iter().map(has_failed)), [false, true]);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_transaction_in_doubt_fails_only_the_reads_of_its_own_keys() {
    let mut cluster = start(3).await;
    let client = connect(&cluster).await;
    let [alive, _, dead] = spread_bank(&client).await;
    let bank = client.keyspace(BANK);
    let keys = Vec::from_iter((0..1_100).map(|number| format!("{alive}/account/{number:04}")));
    for keys in keys.chunks(550) {
        let put = |key: &String| WriteOp::new(key.clone(), Mutation::put("0"));
        bank.batch_write(Vec::from_iter(keys.iter().map(put))).await.unwrap();
    }

    // The home group dies before it hears of the transaction.
    let total = format!("{alive}/total");
    assert!(cluster.crash_node(NodeId(3)).await);
    prepare(&cluster, &total, &dead).await;
    sleep(Duration::from_secs(3)).await;
    assert_eq!(bank.get(total.clone()).within(Duration::from_secs(1)).await.unwrap_err().code(), "LOCKED");

    for callers in [0, 8] {
        let _transfers = transfers(&client, &keys, callers);
        sleep(Duration::from_millis(20)).await;
        let rows: Vec<Row> = bank.scan(Range::prefix(format!("{alive}/account/"))).rows().try_collect().await.unwrap();
        assert_eq!((rows.len(), rows.iter().map(|row| super::balance(&row.value.value)).sum()), (1_100, 0_i64));
        assert_eq!(batch_total(&bank, &keys, false).await, (0, true));
    }
    let began = Instant::now();
    let with_total = bank.batch_get([&keys[..], &[total]].concat()).await.unwrap();
    assert!(with_total.items[0].is_ok() && with_total.items[1_100].is_err());
    assert!(began.elapsed() < Duration::from_secs(1), "a pin never learns the decision, so nothing waits for it");
}

#[cfg(planted)]
#[test]
fn the_planted_bugs_of_the_router_are_found() {
    fn fails(bug: &'static str, test: impl AsyncFnOnce() + Send) -> bool {
        let run = || async {
            let _active = fulcrum_types::planted::activate(bug);
            test().await;
        };
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| fulcrum_sim_hosts::run_test(run))).is_err()
    }
    assert!(fails("ScanLeavesItsScope", resume_in_a_wider_range));
    assert!(fails("BatchReadsUnpinnedGroup", read_beside_a_stopped_group));
}

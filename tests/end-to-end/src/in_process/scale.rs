//! The groups of a keyspace split while clients use it.

use crate::in_process::scale_load::{FIXED, NAME, Scene};
use crate::in_process::support::{Transactions, channel, put, writes};
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_api::wire::v1;
use fulcrum_api::wire::v1::kv_client::KvClient;
use fulcrum_client::{
    IdempotencyKey, Level, Mode, Mutation, Outcome, Range, Row, Session, UnfinishedWrite, WriteOp, WriteOutcome,
};
use fulcrum_cluster::limits::MAX_TRANSACTION_AGE;
use fulcrum_os::entropy::random_u64;
use fulcrum_placement::PlacementTimeouts;
use fulcrum_test_support::eventually;
use fulcrum_types::{ClientId, CommitOutcome, CommitRequest, OutcomeRequest, Sequence, TransactionOutcome};
use futures::TryStreamExt;
use std::time::Duration;
use tokio::time::Instant;
use tonic::transport::Channel;

/// Number of keys or requests of one kind. With this many, some of them go to a child.
const SEVERAL: u64 = 24;

async fn rows(scene: &Scene) -> Vec<Row> {
    let scan = scene.client.keyspace(NAME).scan(Range::all());
    scan.rows().try_collect().await.unwrap()
}

async fn scale_under_load(mode: Mode) {
    let scene = Scene::new(3, mode, 2).await;
    let two = scene.slots().await;
    let load = scene.load().await;

    // The second scale splits several groups at once, and also children.
    scene.scale(3).await;
    scene.scale(8).await;
    for slots in scene.slots().await.sets().values() {
        let first = two.sets().values().find(|first| slots.is_subset(first)).expect("slots of two groups have merged");
        assert!(slots.len().abs_diff(first.len() / 4) <= 1, "{} of {} slots", slots.len(), first.len());
    }
    load.finish().await;
    scene.check_rows().await;
}

#[fulcrum_sim_hosts::test]
async fn a_sync_keyspace_scales_without_errors() {
    scale_under_load(Mode::Sync).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn an_async_keyspace_scales_without_errors() {
    scale_under_load(Mode::Async).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_raft_keyspace_scales_without_errors() {
    scale_under_load(Mode::Raft).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_paxos_keyspace_scales_without_errors() {
    scale_under_load(Mode::Paxos).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_leaderless_keyspace_scales_without_errors() {
    scale_under_load(Mode::Leaderless).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn groups_split_for_their_size_without_a_command() {
    let scene = Scene::new(3, Mode::Sync, 1).await;
    let load = scene.load().await;
    let eager = PlacementTimeouts {
        split_min_bytes: 1 << 20,
        rebalance_after: Duration::from_secs(2),
        ..PlacementTimeouts::default()
    };
    scene.cluster.store().set_placement_settings(&eager).await.unwrap();
    for number in 0..96 {
        let value = Vec::from_iter((0..4096).flat_map(|_| random_u64().to_le_bytes()));
        scene.orders.put(format!("large/{number}"), value).await.unwrap();
    }

    eventually!("a half has split again", scene.slots().await.sets().len() > 2);
    load.finish().await;
    scene.check_rows().await;
}

/// Sends writes with fixed idempotency keys. The client library would choose a new key for each call.
struct RepeatedWrites {
    kv: KvClient<Channel>,
    id: v1::OpenSessionResponse,
}

impl RepeatedWrites {
    async fn new(scene: &Scene) -> Self {
        let mut kv = KvClient::new(channel(scene.cluster.router_address()));
        let id = kv.open_session(v1::OpenSessionRequest {}).await.unwrap().into_inner();
        Self { kv, id }
    }

    fn idempotency(&self, sequence: u64) -> IdempotencyKey {
        IdempotencyKey {
            client: ClientId(self.id.client),
            sequence: Sequence(sequence),
            issued_at_ms: self.id.issued_at_ms,
            low_water: Sequence(1),
        }
    }

    async fn put(&self, sequence: u64) -> WriteOutcome {
        let request = v1::PutRequest {
            keyspace: NAME.to_owned(),
            key: format!("single/{sequence}").into(),
            value: Bytes::from_static(b"value"),
            idempotency: Some(self.idempotency(sequence).into()),
            ..v1::PutRequest::default()
        };
        let written = self.kv.clone().put(request).await.unwrap().into_inner();
        written.outcome.unwrap().try_into().unwrap()
    }

    async fn batch(&self) -> Vec<v1::batch_write_response::Item> {
        let value = Mutation::put(Bytes::from_static(b"value"));
        let writes = (0..SEVERAL).map(|number| WriteOp::new(format!("batch/{number}"), value.clone()).into());
        let request = v1::BatchWriteRequest {
            keyspace: NAME.to_owned(),
            writes: writes.collect(),
            idempotency: Some(self.idempotency(SEVERAL + 1).into()),
            session: None,
            write_quorum: 0,
        };
        self.kv.clone().batch_write(request).await.unwrap().into_inner().items
    }

    async fn puts(&self) -> Vec<WriteOutcome> {
        task::join_all((1..=SEVERAL).map(|sequence| self.put(sequence))).await
    }
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn retried_writes_get_their_first_outcome_from_the_child() {
    let scene = Scene::new(3, Mode::Sync, 2).await;
    let repeated = RepeatedWrites::new(&scene).await;
    let (singles, batch) = (repeated.puts().await, repeated.batch().await);
    let before = rows(&scene).await;
    assert_eq!(before.len(), scene.fixed.len() + 2 * SEVERAL as usize);

    for groups in [3, 6] {
        scene.scale(groups).await;
        for (sequence, outcome) in (1..).zip(&singles) {
            let key = format!("single/{sequence}").into();
            let write = UnfinishedWrite::of(NAME, key, repeated.idempotency(sequence));
            let found = scene.client.outcome(&write).await.unwrap();
            assert_eq!(found, Outcome::Known(vec![outcome.clone()]));
        }
        assert_eq!(repeated.puts().await, singles);
        assert_eq!(repeated.batch().await, batch);
    }
    assert!(rows(&scene).await == before, "a retry has changed a row");
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_repeated_commit_gets_its_first_outcome_from_the_child() {
    let scene = Scene::new(3, Mode::Sync, 2).await;
    let transactions = Transactions::at(scene.cluster.router_address());
    let began = Instant::now();
    // Each transaction writes one to three keys, so some of them need only one group.
    let commit = |number| {
        let keys = (0..=number % 3).map(|part| put(NAME, &format!("txn/{number}/{part}"), "value"));
        writes(keys.collect())
    };
    let commits: Vec<CommitRequest> = (0..SEVERAL).map(commit).collect();
    for commit in &commits {
        transactions.commit(commit.clone()).await.unwrap();
    }
    let before = rows(&scene).await;

    for groups in [3, 6] {
        scene.scale(groups).await;
        for commit in &commits {
            let by_id = OutcomeRequest { id: commit.id, ..OutcomeRequest::default() };
            let found = [transactions.outcome(by_id).await, transactions.settle(commit).await];
            let again = transactions.commit(commit.clone()).await;
            // Groups may forget older transactions. They must then reject the commit, which leaves the rows unchanged.
            if began.elapsed() < MAX_TRANSACTION_AGE {
                for found in found.map(|found| found.unwrap().outcome) {
                    assert!(matches!(found, TransactionOutcome::Committed(_)), "{found:?}");
                }
                let again = again.unwrap().outcome;
                let CommitOutcome::Committed { versions, .. } = again else { panic!("{again:?}") };
                let version = |key: &Bytes| before.iter().find(|row| row.key == key).unwrap().value.version;
                let first: Vec<_> = commit.writes.iter().map(|write| version(&write.what.key)).collect();
                assert_eq!(versions, first);
            }
        }
    }
    assert!(rows(&scene).await == before, "a repeated commit has changed a row");
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn scans_resume_and_values_expire_after_a_split() {
    let scene = Scene::new(3, Mode::Sync, 2).await;
    let brief = Mutation::Put { value: Bytes::from_static(b"value"), ttl: Some(Duration::from_secs(3)) };
    let puts = (0..SEVERAL).map(|number| WriteOp::new(format!("brief/{number}"), brief.clone()));
    let written = scene.orders.batch_write(puts.collect::<Vec<_>>()).await.unwrap();
    assert!(written.items.iter().all(Result::is_ok), "{written:?}");
    let scan = scene.orders.scan(Range::prefix(FIXED));
    let mut pages = Box::pin(scan.clone().limit(100).pages());
    let first = pages.try_next().await.unwrap().unwrap();

    scene.scale(3).await;
    let rest: Vec<_> = scan.after(first.resume.unwrap()).rows().try_collect().await.unwrap();
    assert!([first.rows, rest].concat() == scene.fixed);
    // Without writes, a group removes a value only if it has inherited its expiry.
    scene.until_key_count(scene.fixed.len()).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_session_from_before_several_splits_reads_its_writes() {
    let scene = Scene::new(3, Mode::Sync, 1).await;
    let session = Session::new();
    let keys = || (0..SEVERAL).map(|number| format!("key/{number}"));
    let orders = scene.client.keyspace(NAME).in_session(&session).at(Level::Session);
    for (value, groups) in [("first", 4), ("second", 6)] {
        let commit =
            keys().fold(scene.client.commit().in_session(&session), |commit, key| commit.put(NAME, key, value));
        assert!(commit.send().await.unwrap().committed());
        scene.scale(groups).await;
        for item in orders.batch_get(keys()).await.unwrap().items {
            assert_eq!(item.unwrap().unwrap().value, value);
        }
    }
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn commits_of_increments_succeed_once_during_splits() {
    let scene = Scene::new(3, Mode::Sync, 2).await;
    let keys = || (0..8).map(|number| format!("counter/{number}"));
    scene.begin_scale(8).await;
    let mut commits = 0;
    eventually!("the scale has ended", {
        let commit = keys().fold(scene.client.commit(), |commit, key| commit.increment(NAME, key, 1));
        assert!(commit.send().await.unwrap().committed());
        commits += 1;
        scene.slots().await.sets().len() == 8
    });
    for item in scene.client.keyspace(NAME).batch_get(keys()).await.unwrap().items {
        assert_eq!(item.unwrap().unwrap().value, commits.to_string());
    }
}

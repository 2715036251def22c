//! A keyspace gets more and fewer groups while clients use it.

use crate::in_process::scale_load::{FIXED, NAME, Scene, moved};
use crate::in_process::support::{Transactions, put, writes};
use bytes::Bytes;
use fulcrum_api::wire::v1;
use fulcrum_api::wire::v1::kv_client::KvClient;
use fulcrum_client::{
    IdempotencyKey, KeyspaceSpec, Level, Mode, Mutation, Outcome, Range, Row, Session, UnfinishedWrite, WriteOp,
    WriteOutcome,
};
use fulcrum_cluster::limits::MAX_TRANSACTION_AGE;
use fulcrum_test_support::eventually;
use fulcrum_types::{
    ClientId, CommitOutcome, CommitRequest, GroupId, OutcomeRequest, SLOTS, Sequence, TransactionOutcome,
};
use futures::TryStreamExt;
use futures::future::join_all;
use std::time::Duration;
use tokio::time::Instant;
use tonic::transport::Channel;

/// Number of keys or requests of one kind. With this many, some of them are in slots that move.
const SEVERAL: u64 = 24;

async fn groups(scene: &Scene) -> Vec<GroupId> {
    scene.client.admin().show_keyspace(NAME).await.unwrap().groups
}

async fn rows(scene: &Scene) -> Vec<Row> {
    let scan = scene.client.keyspace(NAME).scan(Range::all());
    scan.rows().try_collect().await.unwrap()
}

async fn scale_up_and_down_under_load(mode: Mode) {
    let scene = Scene::new(3, mode, 2).await;
    let (two, old) = (scene.slots().await, groups(&scene).await);
    let load = scene.load().await;

    scene.scale(3).await;
    let three = scene.slots().await;
    let grown = moved(&two, &three);
    assert!(grown.iter().all(|(_, to)| !old.contains(to)), "{grown:?}");
    let share = usize::from(SLOTS) / 3;
    assert!(grown.len().abs_diff(share) < share / 4, "{} slots moved", grown.len());

    scene.scale(2).await;
    let shrunk = moved(&three, &scene.slots().await);
    let emptied = shrunk[0].0;
    assert!(shrunk.iter().all(|(from, _)| *from == emptied), "{shrunk:?}");
    assert!(scene.slots().await.set_of(emptied).is_empty());
    load.finish().await;
    scene.check_rows().await;
}

#[tokio::test]
async fn a_sync_keyspace_scales_without_errors() {
    scale_up_and_down_under_load(Mode::Sync).await;
}

#[tokio::test]
async fn an_async_keyspace_scales_without_errors() {
    scale_up_and_down_under_load(Mode::Async).await;
}

#[tokio::test]
async fn a_raft_keyspace_scales_without_errors() {
    scale_up_and_down_under_load(Mode::Raft).await;
}

#[tokio::test]
async fn a_paxos_keyspace_scales_without_errors() {
    scale_up_and_down_under_load(Mode::Paxos).await;
}

/// Sends writes with fixed idempotency keys. The client library would choose a new key for each call.
struct RepeatedWrites {
    kv: KvClient<Channel>,
    session: v1::OpenSessionResponse,
}

impl RepeatedWrites {
    async fn new(scene: &Scene) -> Self {
        let address = format!("http://{}", scene.cluster.router_address());
        let mut kv = KvClient::connect(address).await.unwrap();
        let session = kv.open_session(v1::OpenSessionRequest {}).await.unwrap().into_inner();
        Self { kv, session }
    }

    fn idempotency(&self, sequence: u64) -> IdempotencyKey {
        IdempotencyKey {
            client: ClientId(self.session.client),
            sequence: Sequence(sequence),
            issued_at_ms: self.session.issued_at_ms,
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
        join_all((1..=SEVERAL).map(|sequence| self.put(sequence))).await
    }
}

#[tokio::test]
async fn retried_writes_get_their_first_outcome_from_the_new_owner() {
    let scene = Scene::new(3, Mode::Sync, 2).await;
    let repeated = RepeatedWrites::new(&scene).await;
    let (singles, batch) = (repeated.puts().await, repeated.batch().await);
    let before = rows(&scene).await;
    assert_eq!(before.len(), scene.fixed.len() + 2 * SEVERAL as usize);

    // The first scale splits the parts of the batch. The second one joins parts from different groups.
    for groups in [3, 1] {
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

#[tokio::test]
async fn a_repeated_commit_gets_its_first_outcome_from_the_new_owner() {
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

    for groups in [3, 1] {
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
                // A repeated commit in several groups may lack the versions.
                assert!(versions == first || versions.is_empty() && first.len() > 1, "{versions:?}, {first:?}");
            }
        }
    }
    assert!(rows(&scene).await == before, "a repeated commit has changed a row");
}

#[tokio::test]
async fn scans_resume_and_values_expire_after_a_move() {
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
    // Without writes, a group removes a value only if the move has also transferred its expiry.
    scene.until_key_count(scene.fixed.len()).await;
}

#[tokio::test]
async fn an_emptied_group_is_removed_and_its_sessions_continue() {
    let scene = Scene::new(3, Mode::Sync, 1).await;
    let (admin, session) = (scene.client.admin(), Session::new());
    let spec = KeyspaceSpec {
        groups: Some(4),
        idempotency_retention: Some(Duration::from_secs(1)),
        ..KeyspaceSpec::default()
    };
    let last = admin.create_keyspace("brief", spec).await.unwrap().groups[3];
    let keys = || (0..64).map(|number| format!("key/{number}"));
    // Transactions need no idempotency key, which could expire on a slow machine.
    let write_all = async |value| {
        let commit = scene.client.commit().in_session(&session);
        let commit = keys().fold(commit, |commit, key| commit.put("brief", key, value));
        assert!(commit.send().await.unwrap().committed());
    };
    write_all("before").await;
    assert!(session.token().groups.contains_key(&last));

    admin.scale_keyspace("brief", 3).await.unwrap();
    eventually!("the group is removed", {
        let groups = admin.status(Some("brief")).await.unwrap().groups;
        groups.iter().all(|group| group.id != last.0)
    });
    let shown = admin.show_keyspace("brief").await.unwrap();
    assert_eq!((shown.options.groups, shown.groups.len(), shown.retired.len()), (3, 3, 0));
    let brief = scene.client.keyspace("brief").in_session(&session).at(Level::Session);
    for item in brief.batch_get(keys()).await.unwrap().items {
        assert_eq!(item.unwrap().unwrap().value, "before");
    }
    write_all("after").await;
}

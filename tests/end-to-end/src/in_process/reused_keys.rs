//! Copies of a client process send different requests under the same idempotency keys, with plain gRPC.

use crate::in_process::pipeline::{Kv, error_of, kv, pipelined};
use crate::in_process::support::{connect, create, start};
use fulcrum_api::wire::v1;
use fulcrum_api::wire::v1::batch_write_response::Item;
use fulcrum_api::wire::v1::pipeline_answer::Answer;
use fulcrum_api::wire::v1::pipeline_op::Op;
use fulcrum_test_support::eventually;
use fulcrum_types::{Mode, Mutation, NodeId, RequestError, WriteOp};

const NAME: &str = "orders";
const BATCH_KEYS: usize = 16;

/// A client id, which all copies share.
struct Process {
    kv: Kv,
    id: v1::OpenSessionResponse,
    mode: Mode,
}

impl Process {
    fn key(&self, sequence: u64) -> Option<v1::IdempotencyKey> {
        let v1::OpenSessionResponse { client, issued_at_ms, .. } = self.id;
        Some(v1::IdempotencyKey { client, sequence, issued_at_ms, low_water: 1, tracked: true })
    }

    /// All these keys are in one slot, so that the puts of a message are coalesced.
    fn put(&self, sequence: u64, key: &str, value: &'static str) -> v1::PutRequest {
        v1::PutRequest {
            keyspace: NAME.into(),
            key: format!("{{put}}{key}").into(),
            value: value.into(),
            idempotency: self.key(sequence),
            ..Default::default()
        }
    }

    /// Writes a batch. Two batches differ only in the value of their first key.
    async fn batch(&self, first_value: &'static str) -> Vec<Item> {
        let value = |number| Mutation::put(if number == 0 { first_value } else { "equal" });
        let writes = (0..BATCH_KEYS).map(|number| WriteOp::new(format!("batch/{number}"), value(number)).into());
        let request = v1::BatchWriteRequest {
            keyspace: NAME.into(),
            writes: writes.collect(),
            idempotency: self.key(2),
            ..Default::default()
        };
        self.kv.clone().batch_write(request).await.unwrap().into_inner().items
    }

    /// The value of a key, or its sorted siblings.
    async fn values(&self, key: &'static str) -> Vec<bytes::Bytes> {
        let request = v1::GetRequest { keyspace: NAME.into(), key: key.into(), options: None };
        let found = self.kv.clone().get(request).await.unwrap().into_inner();
        let mut values = Vec::from_iter(found.value.into_iter().chain(found.siblings).map(|one| one.value));
        values.sort();
        values
    }

    /// Ordered groups reject the requests of a copy. Leaderless groups apply each of them once.
    async fn check_requests_of_copy(&self) {
        let puts = [self.put(1, "b", "copy"), self.put(3, "c", "new"), self.put(1, "a", "copy")];
        let answers = pipelined(&mut self.kv.clone(), &puts.map(|put| Some(Op::Put(put)))).await;
        let items = self.batch("copy").await;
        assert!(matches!(answers[&1], Answer::Write(_)), "a neighbour must not fail: {answers:?}");

        let mut expected = vec!["copy", "first"];
        if self.mode.is_ordered() {
            let reused = RequestError::IdempotencyKeyReused;
            assert!([0, 2].iter().all(|id| error_of(&answers[id]) == reused), "{answers:?}");
            assert_eq!(items, vec![Item::from(&reused); BATCH_KEYS]);
            expected.remove(0);
        }

        // A default read of `async` can go to a backup.
        tokio::time::sleep(std::time::Duration::from_millis(300)).await;
        assert_eq!(self.values("{put}a").await, expected);
        assert_eq!(self.values("batch/0").await, expected);
        assert_eq!(self.values("{put}b").await.is_empty(), self.mode.is_ordered());
    }
}

async fn check(mode: Mode) {
    let mut cluster = start(3).await;
    let client = connect(&cluster).await;
    create(&client, NAME, mode, 1).await;
    let mut kv = kv(cluster.router_address());
    let id = kv.open_session(v1::OpenSessionRequest {}).await.unwrap().into_inner();
    let process = Process { kv: kv.clone(), id, mode };

    let written = kv.put(process.put(1, "a", "first")).await.unwrap().into_inner();
    let items = process.batch("first").await;
    process.check_requests_of_copy().await;

    // The group splits, and loses the node that has answered.
    let receipt = written.receipt.unwrap();
    client.admin().scale_keyspace(NAME, 2).await.unwrap();
    eventually!("both halves serve", {
        let groups = client.admin().status(Some(NAME)).await.unwrap().groups;
        groups.len() == 2 && groups.iter().all(|group| group.ready && group.in_sync.len() == 3)
    });
    cluster.crash_node(NodeId(receipt.replica)).await;

    // The retry of the put has a session token, and is coalesced with another one.
    let mut session = v1::SessionToken { map_version: receipt.map_version, ..Default::default() };
    if mode.is_ordered() {
        session.groups.insert(receipt.group, v1::LogPosition { epoch: receipt.epoch, index: receipt.index });
    }
    let puts = [v1::PutRequest { session: Some(session), ..process.put(1, "a", "first") }, process.put(4, "d", "new")];
    let answers = pipelined(&mut kv, &puts.map(|put| Some(Op::Put(put)))).await;
    let Answer::Write(retried) = &answers[&0] else { panic!("{answers:?}") };
    let retried_items = process.batch("first").await;
    if mode.is_ordered() {
        assert_eq!(retried.outcome, written.outcome);
        assert_eq!(retried_items, items);
    }
    process.check_requests_of_copy().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn sync_tells_a_retry_from_another_request() {
    check(Mode::Sync).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn async_tells_a_retry_from_another_request() {
    check(Mode::Async).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn raft_tells_a_retry_from_another_request() {
    check(Mode::Raft).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn paxos_tells_a_retry_from_another_request() {
    check(Mode::Paxos).await;
}

#[fulcrum_sim_hosts::test]
async fn leaderless_tells_a_retry_from_another_request() {
    check(Mode::Leaderless).await;
}

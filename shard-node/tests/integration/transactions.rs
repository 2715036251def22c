//! Tests of transaction commands over the network. Each node sends its own requests to home groups through the
//! `GroupClient` that the test gives it.

use crate::support::{Cluster, channel, scrape};
use async_trait::async_trait;
use fulcrum_api::wire::batch::BatchBuilder;
use fulcrum_api::wire::internal::shard_client::ShardClient;
use fulcrum_api::wire::shard::{push_request, response_from_wire};
use fulcrum_cluster::KeyspaceOptions;
use fulcrum_os::{Clock, SystemClock};
use fulcrum_routing::GroupClient;
use fulcrum_shard_node::ShardNode;
use fulcrum_test_support::eventually;
use fulcrum_types::*;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const GROUP: GroupId = GroupId(1);
const KEYSPACE: KeyspaceId = KeyspaceId(1);

pub(crate) fn participant(group: GroupId) -> Participant {
    Participant::new(KEYSPACE, group)
}

/// A fake home group that reports every transaction as committed.
#[derive(Default)]
struct Committed {
    asked: Mutex<Vec<(Participant, Operation)>>,
}

const FINGERPRINT: Fingerprint = Fingerprint(7);

#[async_trait]
impl GroupClient for Committed {
    async fn ask(&self, to: Participant, operation: Operation, _deadline: Duration) -> Result<Answered, RequestError> {
        let decision = Decision::Committed { fingerprint: FINGERPRINT, parts: vec![] };
        let answer = TransactionAnswer::State(TransactionState::Decided(decision));
        self.asked.lock().unwrap().push((to, operation));
        let receipt = Receipt {
            mode: Mode::Sync,
            asked: Level::Linearizable,
            achieved: Level::Linearizable,
            lowered: None,
            group: to.group,
            replica: NodeId(9),
            zone: None,
            role: Role::Primary,
            epoch: Epoch(1),
            index: Index(1),
            acknowledged_by: vec![],
            durable: true,
            staleness: None,
            basis: StalenessBasis::None,
            map_version: MapVersion(1),
            rounds: 1,
            elapsed: Duration::ZERO,
            quorum: None,
        };
        let answer = Answer::Transaction(answer);
        Ok(Answered { answer, receipt })
    }
}

/// Groups that cannot be reached.
struct Unreachable;

#[async_trait]
impl GroupClient for Unreachable {
    async fn ask(&self, _: Participant, _: Operation, _: Duration) -> Result<Answered, RequestError> {
        Err(RequestError::Unreachable { reason: "the network is down".into() })
    }
}

/// Starts a node with one keyspace and one group. It uses `groups` for its requests to other groups.
async fn node(groups: Arc<dyn GroupClient>) -> Cluster {
    let mut cluster = Cluster::start(1).await;
    cluster.create("accounts", KeyspaceOptions::of(Mode::Sync, 1)).await;
    let before = cluster.nodes.remove(&1).unwrap();
    before.shutdown().await.unwrap();
    let metadata = Arc::new(cluster.metadata.clone());
    let network = cluster.network.clone();
    let started = ShardNode::start_asking(network, cluster.config(1), metadata, Arc::new(SystemClock), Some(groups));
    cluster.nodes.insert(1, started.await.unwrap());
    cluster.write("accounts", "ready", "yes").await;
    cluster
}

pub(crate) async fn ask(cluster: &Cluster, operation: TransactionOperation) -> Result<TransactionAnswer, RequestError> {
    let request = GroupRequest {
        keyspace: KEYSPACE,
        group: GROUP,
        map_version: MapVersion(1),
        deadline: Duration::from_secs(5),
        operation: Operation::Transaction(operation),
    };
    let mut batch = BatchBuilder::default();
    push_request(&mut batch, 1, &request.as_ref());
    let node = cluster.store.load_map().await.unwrap().replicas(GROUP)[0];
    let mut shard = ShardClient::new(channel(cluster.nodes[&node.0].local_addr()).await);
    let answers = shard.exchange(futures::stream::iter([batch.take()])).await.unwrap();
    let batch = answers.into_inner().message().await.unwrap().unwrap();
    let response = batch.items().next().unwrap().unwrap();
    match response_from_wire(response).unwrap()?.answer {
        Answer::Transaction(answer) => Ok(answer),
        other => panic!("{other:?}"),
    }
}

pub(crate) fn prepare(id: TransactionId) -> TransactionOperation {
    let (here, home) = (participant(GROUP), participant(GroupId(9)));
    let value = "paid".into();
    TransactionOperation::Prepare(Box::new(PrepareRequest {
        id,
        priority: Priority(id),
        fingerprint: FINGERPRINT,
        home,
        participants: vec![home, here],
        seen: None,
        votes: vec![],
        is_limited: false,
        part: Part {
            reads: vec![],
            ranges: vec![],
            conditions: vec![],
            writes: vec![KeyWrite::new("order", Mutation::Put { value, ttl: None })],
        },
    }))
}

pub(crate) fn begun_now() -> TransactionId {
    TransactionId::new(SystemClock.now().wall_ms, 1, 1)
}

#[fulcrum_simulator::test]
async fn a_participant_asks_the_home_group_after_a_coordinator_failure() {
    let home = Arc::new(Committed::default());
    let cluster = node(home.clone()).await;
    let id = begun_now();
    let vote = ask(&cluster, prepare(id)).await.unwrap();
    assert!(matches!(vote, TransactionAnswer::Vote(Vote::Prepared { .. })), "{vote:?}");
    eventually!("the participant resolves on its own", {
        let list = ask(&cluster, TransactionOperation::List { limit: 10 }).await.unwrap();
        list == TransactionAnswer::List(vec![])
    });
    let (_, found) = cluster.read("accounts", "order").await;
    assert_eq!(found.value.unwrap().value, "paid");
    let asked = Operation::Transaction(TransactionOperation::Close(Close {
        id,
        cause: AbortCause::Abandoned,
        home_slot: None,
    }));
    assert!(home.asked.lock().unwrap().contains(&(participant(GroupId(9)), asked)));
    let metrics = scrape(cluster.nodes[&1].metrics_addr().unwrap()).await;
    let line = "fulcrum_shard_node_transaction_in_doubt_seconds_count{by=\"participant\",keyspace=\"accounts\"} 1";
    assert!(metrics.contains(line), "{metrics}");
}

#[fulcrum_simulator::test]
async fn a_read_that_finds_an_intent_asks_the_home_group() {
    let cluster = node(Arc::new(Committed::default())).await;
    ask(&cluster, prepare(begun_now())).await.unwrap();
    let (_, found) = cluster.read("accounts", "order").await;
    assert_eq!(found.value.unwrap().value, "paid", "the read must return the committed intent");
}

#[fulcrum_simulator::test]
async fn a_node_that_cannot_reach_the_home_group_keeps_transactions_prepared() {
    let cluster = node(Arc::new(Unreachable)).await;
    let id = begun_now();
    ask(&cluster, prepare(id)).await.unwrap();
    tokio::time::sleep(Duration::from_millis(1500)).await;
    let TransactionAnswer::List(list) = ask(&cluster, TransactionOperation::List { limit: 10 }).await.unwrap() else {
        panic!()
    };
    assert_eq!((list[0].id, list[0].pending), (id, Pending::InDoubt));
    let verdict = Verdict::recorded_commit(FINGERPRINT);
    let resolve = TransactionOperation::Resolve(vec![Resolution { id, verdict }]);
    let resolved = ask(&cluster, resolve).await.unwrap();
    assert_eq!(resolved, TransactionAnswer::Resolved(vec![Resolved::Now]));
}

//! Tests the gRPC API of `leaderless` keyspaces and of increments and renewals, at a router and at a shard-node.

use crate::in_process::pipeline::{Kv, error_of, kv, pipelined};
use crate::in_process::support::{self, Transactions, channel, start, timed};
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_api::wire::status::{error_from_status, error_from_wire};
use fulcrum_api::wire::v1::admin_client::AdminClient;
use fulcrum_api::wire::v1::pipeline_answer::Answer;
use fulcrum_api::wire::v1::pipeline_op::Op;
use fulcrum_api::wire::v1::{self, batch_get_response, batch_write_response};
use fulcrum_client::{Client, Error};
use fulcrum_lab::local_cluster::LocalCluster;
use fulcrum_test_support::eventually;
use fulcrum_types::{
    Condition, Feature, GroupId, Level, Mode, Mutation, NodeId, Receipt, RequestError, Role, SessionToken, Version,
    WriteOp, WriteOutcome,
};
use std::fmt::Debug;
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Response, Status};

const NAME: &str = "carts";

/// Three nodes with one keyspace, which has one group.
struct World {
    cluster: LocalCluster,
    admin: AdminClient<Channel>,
    kv: Kv,
    group: GroupId,
    /// In the order in which the router prefers them.
    replicas: Vec<NodeId>,
}

impl World {
    async fn new(mode: Mode, change: impl FnOnce(&mut v1::KeyspaceSpec)) -> Self {
        let cluster = start(3).await;
        let mut admin = AdminClient::new(channel(cluster.router_address()));
        let mut spec = v1::KeyspaceSpec { mode: Some(mode.to_string()), groups: Some(1), ..Default::default() };
        change(&mut spec);
        let (name, spec) = (NAME.into(), Some(spec));
        let created = admin.create_keyspace(timed(v1::CreateKeyspaceRequest { name, spec }));
        let group = GroupId(created.await.unwrap().into_inner().groups[0]);
        let mut world = Self {
            kv: kv(cluster.router_address()),
            replicas: cluster.store().load_map().await.unwrap().replicas(group).to_vec(),
            cluster,
            admin,
            group,
        };
        eventually!("all replicas are in sync", {
            let group = world.status().await;
            group.ready && group.in_sync.len() == 3
        });
        world
    }

    async fn status(&mut self) -> v1::status_response::Group {
        let status = self.admin.status(timed(v1::StatusRequest::default())).await;
        status.unwrap().into_inner().groups.remove(0)
    }

    fn at(&self, node: NodeId) -> Kv {
        kv(self.cluster.node_address(node).unwrap())
    }
}

fn put(key: &'static str, value: &'static str, context: &Bytes) -> v1::PutRequest {
    v1::PutRequest {
        keyspace: NAME.into(),
        key: key.into(),
        value: value.into(),
        context: context.clone(),
        ..Default::default()
    }
}

fn blind(key: &'static str, value: &'static str) -> v1::PutRequest {
    put(key, value, &Bytes::new())
}

fn get(key: &'static str) -> v1::GetRequest {
    get_with(key, |_| {})
}

fn get_with(key: &'static str, change: impl FnOnce(&mut v1::ReadOptions)) -> v1::GetRequest {
    let mut options = v1::ReadOptions::default();
    change(&mut options);
    v1::GetRequest { keyspace: NAME.into(), key: key.into(), options: Some(options) }
}

fn increment(key: &'static str, by: i64) -> v1::IncrementRequest {
    v1::IncrementRequest { keyspace: NAME.into(), key: key.into(), by, ..Default::default() }
}

fn batch(ops: impl IntoIterator<Item = WriteOp>) -> v1::BatchWriteRequest {
    v1::BatchWriteRequest {
        keyspace: NAME.into(),
        writes: ops.into_iter().map(Into::into).collect(),
        ..Default::default()
    }
}

fn ok<T>(result: Result<Response<T>, Status>) -> T {
    result.unwrap().into_inner()
}

fn error<T: Debug>(result: Result<T, Status>) -> RequestError {
    error_from_status(&result.unwrap_err())
}

fn receipt(wire: Option<v1::Receipt>) -> Receipt {
    wire.unwrap().try_into().unwrap()
}

fn texts<'a>(values: impl IntoIterator<Item = &'a v1::Value>) -> Vec<&'a str> {
    let text = |value: &'a v1::Value| std::str::from_utf8(&value.value).unwrap();
    let mut texts: Vec<&str> = values.into_iter().map(text).collect();
    texts.sort_unstable();
    texts
}

fn counter(outcome: Option<v1::WriteOutcome>) -> i64 {
    match outcome.unwrap().try_into().unwrap() {
        WriteOutcome::Incremented { value, .. } => value,
        other => panic!("{other:?}"),
    }
}

#[fulcrum_sim_hosts::test]
async fn every_read_returns_siblings_and_a_context_that_replaces_them() {
    let mut world = World::new(Mode::Leaderless, |_| {}).await;
    let mut node = world.at(world.replicas[2]);
    let kv = &mut world.kv;
    let first = receipt(ok(kv.put(timed(blind("two", "a"))).await).receipt);
    assert_eq!((first.mode, first.role), (Mode::Leaderless, Role::Peer));
    assert_eq!(first.quorum.unwrap().required, 2);
    let everywhere = v1::PutRequest { write_quorum: 3, ..blind("two", "b") };
    assert_eq!(receipt(ok(kv.put(timed(everywhere)).await).receipt).acknowledged_by.len(), 3);
    ok(kv.put(timed(blind("one", "c"))).await);

    let keys = ["none", "one", "two"];
    let expected = [(vec![], vec![]), (vec!["c"], vec![]), (vec![], vec!["a", "b"])];
    let answers = pipelined(kv, &keys.map(|key| Some(Op::Get(get(key))))).await;
    for (answer, expected) in answers.values().zip(&expected) {
        let Answer::Get(got) = answer else { panic!("{answer:?}") };
        assert_eq!(&(texts(&got.value), texts(&got.siblings)), expected);
    }
    for (key, expected) in keys.into_iter().zip(&expected) {
        let got = ok(node.get(timed(get(key))).await);
        assert_eq!(&(texts(&got.value), texts(&got.siblings)), expected);
    }
    let many = v1::BatchGetRequest { keyspace: NAME.into(), keys: keys.map(Bytes::from).into(), ..Default::default() };
    let items = ok(kv.batch_get(timed(many)).await).items;
    let results: Vec<_> = items.iter().flat_map(|item| &item.result).collect();
    use batch_get_response::item::Result::{Missing, Siblings, Value};
    let [Missing(_), Value(_), Siblings(siblings)] = results[..] else { panic!("{items:?}") };
    assert_eq!(texts(&siblings.values), ["a", "b"]);
    assert!(!items[2].context.is_empty());
    let scan = v1::ScanRequest { keyspace: NAME.into(), ..Default::default() };
    let rows = ok(kv.scan(timed(scan.clone())).await).message().await.unwrap().unwrap().rows;
    let found = rows.iter().map(|row| (texts(&row.value), texts(&row.siblings)));
    assert_eq!(found.collect::<Vec<_>>(), expected[1..]);

    let delete = v1::DeleteRequest {
        keyspace: NAME.into(),
        key: "one".into(),
        context: rows[0].context.clone(),
        ..Default::default()
    };
    pipelined(kv, &[Op::Delete(delete), Op::Put(put("two", "a+b", &rows[1].context))].map(Some)).await;
    let rows = ok(kv.scan(timed(scan)).await).message().await.unwrap().unwrap().rows;
    assert_eq!((rows.len(), texts(&rows[0].value)), (1, vec!["a+b"]));
    let all = ok(kv.get(timed(get_with("two", |options| options.read_quorum = 3))).await);
    assert_eq!(receipt(all.receipt).acknowledged_by.len(), 3);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn errors_name_the_modes_and_limits_that_apply() {
    let mut world = World::new(Mode::Leaderless, |_| {}).await;
    let mode = Mode::Leaderless;
    let lacks = |feature| RequestError::NotInMode { feature, mode };
    assert!(lacks(Feature::Watches).to_string().contains("sync, async, raft or paxos"));
    let conditional = WriteOp { condition: Condition::Absent, ..WriteOp::new("k", Mutation::put("v")) };
    assert_eq!(error(world.kv.batch_write(batch([conditional])).await), lacks(Feature::Conditions));
    let renewal = WriteOp::renew("k", Version(1), Duration::from_secs(1));
    assert_eq!(error(world.kv.batch_write(batch([renewal])).await), lacks(Feature::Renewals));
    for mut kv in [world.kv.clone(), world.at(world.replicas[0])] {
        let with = |write_quorum| v1::PutRequest { write_quorum, ..blind("k", "v") };
        for quorum in [1, 4] {
            assert!(error(kv.put(with(quorum)).await).to_string().contains("use 2 to 3"));
        }
        assert!(error(kv.increment(increment("k", 1)).await).to_string().contains("conflicts = counter"));
        let expiring = v1::IncrementRequest { ttl_ms: 1, ..increment("k", 1) };
        assert_eq!(error(kv.increment(expiring).await), lacks(Feature::ExpiringCounters));
        let bounded = v1::IncrementRequest { at_least: Some(0), ..increment("k", 1) };
        assert_eq!(error(kv.increment(bounded).await), lacks(Feature::Conditions));
        assert_eq!(error(kv.put(timed(put("k", "v", &"damaged".into()))).await).code(), "INVALID");
        let level = Level::Linearizable;
        let linearizable = get_with("k", |options| options.consistency = Some(level.into()));
        assert_eq!(error(kv.get(timed(linearizable)).await), RequestError::IllegalLevel { level, mode });
        let outcome = v1::GetOutcomeRequest {
            keyspace: NAME.into(),
            key: "k".into(),
            idempotency: Some(v1::IdempotencyKey::default()),
        };
        assert_eq!(error(kv.get_outcome(outcome).await), lacks(Feature::OutcomeLookups));
    }
    let watch = v1::WatchRequest { keyspace: NAME.into(), ..Default::default() };
    assert_eq!(error(world.kv.watch(watch).await), lacks(Feature::Watches));
    let commit = support::writes(vec![support::put(NAME, "k", "v")]);
    let committed = Transactions::at(world.cluster.router_address()).commit(commit).await;
    assert_eq!(committed.unwrap_err().code(), "NO_TRANSACTIONS");
    let (group, node) = (world.group.0, world.replicas[1].0);
    let promoted = error(world.admin.promote(v1::PromoteRequest { group, node }).await);
    let forced = error(world.admin.force_start(v1::ForceStartRequest { group, node }).await);
    assert!(promoted.to_string().contains("has no primary"), "{promoted}");
    assert!(forced.to_string().contains("was not started"), "{forced}");

    let kv = &mut world.kv;
    assert_eq!(ok(kv.get(timed(get("k"))).await).value, None);
    for _ in 0..fulcrum_types::MAX_SIBLINGS {
        ok(kv.put(timed(v1::PutRequest { write_quorum: 3, ..blind("full", "v") })).await);
    }
    assert_eq!(error(kv.put(timed(blind("full", "v"))).await), RequestError::TooManySiblings);
    let answers = pipelined(kv, &["full", "k"].map(|key| Some(Op::Put(blind(key, "v"))))).await;
    assert_eq!(error_of(&answers[&0]), RequestError::TooManySiblings);
    assert!(matches!(answers[&1], Answer::Write(_)), "{answers:?}");

    let (name, force) = (NAME.into(), false);
    ok(world.admin.drop_keyspace(timed(v1::DropKeyspaceRequest { name, force })).await);
    assert_eq!(error(world.kv.get(get("k")).await).code(), "UNKNOWN_KEYSPACE");
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn an_ordered_increment_is_exact_and_its_failure_affects_no_other_write() {
    let mut world = World::new(Mode::Raft, |_| {}).await;
    let kv = &mut world.kv;
    let id = ok(kv.open_session(v1::OpenSessionRequest {}).await);
    let repeated = v1::IncrementRequest {
        idempotency: Some(v1::IdempotencyKey {
            client: id.client,
            sequence: 1,
            issued_at_ms: id.issued_at_ms,
            ..Default::default()
        }),
        ..increment("n", -5)
    };
    for _ in 0..2 {
        assert_eq!(counter(ok(kv.increment(timed(repeated.clone())).await).outcome), -5);
    }
    ok(kv.put(timed(blind("text", "x"))).await);
    let not_a_number = RequestError::NotIncremented { overflow: false };
    let answers = pipelined(kv, &["text", "n"].map(|key| Some(Op::Increment(increment(key, 1))))).await;
    assert_eq!(error_of(&answers[&0]), not_a_number);
    let ops = ["text", "n"].map(|key| WriteOp::new(key, Mutation::increment(1)));
    let items = ok(kv.batch_write(timed(batch(ops))).await).items;
    use batch_write_response::item::Result::{Error, Outcome};
    let (Some(Error(failed)), Some(Outcome(added))) = (items[0].result.clone(), items[1].result.clone()) else {
        panic!("{items:?}")
    };
    assert_eq!((error_from_wire(failed), counter(Some(added))), (not_a_number, -3));
    let overflow = kv.increment(timed(increment("n", i64::MIN))).await;
    assert_eq!(error(overflow), RequestError::NotIncremented { overflow: true });

    let (feature, mode) = (Feature::CausalContexts, Mode::Raft);
    let with_context = kv.put(put("n", "1", &"context".into())).await;
    assert_eq!(error(with_context), RequestError::NotInMode { feature, mode });

    let client = support::connect(&world.cluster).await;
    support::create(&client, "other", Mode::Sync, 1).await;
    transactions_increment_without_reads(&client).await;
    only_a_batch_renews(&client, &world.cluster).await;
}

async fn transactions_increment_without_reads(client: &Client) {
    let value = async |keyspace: &str, key: &str| client.keyspace(keyspace).get(key).await.unwrap().value.unwrap();
    client.keyspace("other").put("from", "20").await.unwrap();
    let transfer = |_| client.commit().increment(NAME, "to", 1).increment_at_least("other", "from", -1, 0).send();
    let done = task::try_join_all((0..24).map(transfer)).await.unwrap();
    assert!(done.iter().all(|one| !one.retries.contains_key("read_invalidated")), "{done:?}");
    let failed: Vec<_> = done.into_iter().filter_map(|one| one.outcome.err()).collect();
    assert!(failed.len() == 4 && failed.iter().all(|one| one.key == "from"), "{failed:?}");
    assert_eq!([value(NAME, "to").await.value, value("other", "from").await.value], ["20", "0"]);

    let combined = client.transaction(async |t| -> Result<_, Error> {
        t.increment(NAME, "to", -5).at_least(15);
        t.increment(NAME, "to", 1);
        t.delete("other", "from");
        t.increment("other", "from", 3).expires_in(Duration::from_secs(600));
        t.get_many([(NAME, "to"), ("other", "from")]).await
    });
    assert_eq!(combined.await.unwrap().outcome, Ok(vec![Some("16".into()), Some("3".into())]));
    assert!(value(NAME, "to").await.value == "16" && value("other", "from").await.expires_at_ms > 0);
    let below = client.commit().put(NAME, "to", "0").increment_at_least(NAME, "to", -1, 0).await.unwrap();
    assert_eq!(below.outcome.unwrap_err().key, "to");

    let no_counter = client.commit().increment("other", "from", 1).increment(NAME, "text", 1).await.unwrap_err();
    assert!(matches!(no_counter, Error::Request(RequestError::NotIncremented { overflow: false })), "{no_counter}");
    assert_eq!([value(NAME, "to").await.value, value("other", "from").await.value], ["16", "3"]);
}

async fn only_a_batch_renews(client: &Client, cluster: &LocalCluster) {
    let other = client.keyspace("other");
    let before = other.get("from").await.unwrap().value.unwrap();
    let renewal = WriteOp::renew("from", before.version, Duration::from_secs(1_200));
    other.batch_write([renewal.clone()]).await.unwrap();
    let after = other.get("from").await.unwrap().value.unwrap();
    assert!(after.version == before.version && after.expires_at_ms >= before.expires_at_ms + 600_000, "{after:?}");
    let mut write = support::put("other", "from", "");
    write.what.mutation = renewal.mutation;
    let committed = Transactions::at(cluster.router_address()).commit(support::writes(vec![write])).await;
    assert!(committed.unwrap_err().to_string().contains("cannot renew"));
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn the_router_avoids_a_silent_node_and_reports_a_missing_quorum() {
    let mut world = World::new(Mode::Leaderless, |spec| spec.conflicts = Some("counter".into())).await;
    let [preferred, second, third] = world.replicas[..] else { panic!("{:?}", world.replicas) };
    ok(world.kv.increment(timed(increment("n", 1))).await);
    world.cluster.network().set_paused(preferred, true);
    assert_ne!(receipt(ok(world.kv.get(timed(get("n"))).await).receipt).replica, preferred);
    // The router never repeats an increment, so each of these would fail if it went to the paused node.
    for _ in 0..3 {
        ok(world.kv.increment(timed(increment("n", 1))).await);
    }
    assert_eq!(texts(&ok(world.kv.get(timed(get("n"))).await).value), ["4"]);
    world.cluster.network().set_paused(preferred, false);
    eventually!(
        "the router prefers the replica again",
        receipt(ok(world.kv.get(timed(get("n"))).await).receipt).replica == preferred
    );

    world.cluster.crash_node(preferred).await;
    assert_eq!(texts(&ok(world.kv.get(timed(get("n"))).await).value), ["4"]);
    let status = world.status().await;
    assert_eq!((status.ready, status.primary, status.write_quorum), (true, None, 2));
    world.cluster.crash_node(second).await;
    let (reachable, required) = (1, 2);
    let no_quorum = RequestError::NoQuorum { reachable, required };
    assert_eq!(error(world.kv.get(timed(get("n"))).await), no_quorum);
    assert_eq!(error(world.kv.increment(timed(increment("n", 1))).await), no_quorum);
    assert!(!world.status().await.ready);
    let eventual = get_with("n", |options| options.consistency = Some(Level::Eventual.into()));
    assert_eq!(receipt(ok(world.kv.get(timed(eventual)).await).receipt).replica, third);
}

#[fulcrum_sim_hosts::test]
async fn a_session_read_goes_to_the_replica_that_has_the_sessions_write() {
    let mut world =
        World::new(Mode::Leaderless, |spec| (spec.write_quorum, spec.read_quorum) = (Some(1), Some(1))).await;
    let isolated = world.replicas[2];
    world.cluster.silence_node(isolated);
    let mut session = SessionToken::default();
    let written = ok(world.at(isolated).put(timed(blind("k", "v"))).await);
    session.observe_receipt(&receipt(written.receipt));
    // The first read has no token, so the router must not coalesce the second one with it.
    let reads = [get("k"), get_with("k", |options| options.session = Some((&session).into()))];
    let answers = pipelined(&mut world.kv, &reads.map(|read| Some(Op::Get(read)))).await;
    let Answer::Get(got) = answers[&1].clone() else { panic!("{answers:?}") };
    assert_eq!((texts(&got.value), receipt(got.receipt.clone()).replica), (vec!["v"], isolated));
}

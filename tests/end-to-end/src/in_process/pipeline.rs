//! Operations in one pipeline message are coalesced. Each must be answered as if it had been sent alone.

use crate::in_process::support::{TIMEOUT, World, channel, scrape};
use crate::in_process::zones::sum;
use bytes::Bytes;
use fulcrum_api::wire::status::error_from_wire;
use fulcrum_api::wire::v1;
use fulcrum_api::wire::v1::consistency as level;
use fulcrum_api::wire::v1::consistency::Level;
use fulcrum_api::wire::v1::kv_client::KvClient;
use fulcrum_api::wire::v1::pipeline_answer::Answer;
use fulcrum_api::wire::v1::pipeline_op::Op;
use fulcrum_cluster::limits::{MAX_BATCH_BYTES, MAX_KEY_BYTES, MAX_MESSAGE_BYTES, MAX_VALUE_BYTES};
use fulcrum_types::RequestError;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use tonic::transport::Channel;

pub type Kv = KvClient<Channel>;

pub fn kv(address: SocketAddr) -> Kv {
    KvClient::new(channel(address))
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

pub fn get(key: impl Into<Bytes>, level: Option<Level>, session: Option<&v1::SessionToken>) -> Op {
    Op::Get(v1::GetRequest {
        keyspace: "accounts".into(),
        key: key.into(),
        options: Some(v1::ReadOptions {
            consistency: level.map(|level| v1::Consistency { level: Some(level) }),
            session: session.cloned(),
            ..Default::default()
        }),
    })
}

/// Sends all operations in one message and returns the answer to each.
pub async fn pipelined(kv: &mut Kv, ops: &[Option<Op>]) -> BTreeMap<u64, Answer> {
    let ops = (0..).zip(ops).map(|(id, op)| v1::PipelineOp {
        id,
        op: op.clone(),
        deadline_ms: u32::try_from(TIMEOUT.as_millis()).unwrap(),
        ..Default::default()
    });
    let message = futures::stream::iter([ops.collect()]);
    let mut answers = kv.pipeline(message).await.unwrap().into_inner();
    let mut seen = BTreeMap::new();
    while let Some(message) = answers.message().await.unwrap() {
        for answer in message.items() {
            let answer = answer.unwrap();
            let before = seen.insert(answer.id, answer.answer.unwrap());
            assert!(before.is_none(), "{} is answered twice", answer.id);
        }
    }
    seen
}

async fn put(kv: &mut Kv, key: String, value: impl Into<Bytes>) -> v1::Receipt {
    kv.put(write("accounts", key, value)).await.unwrap().into_inner().receipt.unwrap()
}

pub fn got(answer: &Answer) -> (Option<&[u8]>, &v1::Receipt) {
    let Answer::Get(got) = answer else { panic!("{answer:?}") };
    let value = got.value.as_ref().map(|value| &value.value[..]);
    (value, got.receipt.as_ref().unwrap())
}

pub fn error_of(answer: &Answer) -> RequestError {
    let Answer::Error(error) = answer else { panic!("{answer:?}") };
    error_from_wire((**error).clone())
}

/// Returns the sum of all series of metric `name` for this operation.
fn count(metrics: &str, name: &str, operation: &str) -> u64 {
    let label = format!("operation=\"{operation}\"");
    let lines = metrics.lines().filter(|line| line.starts_with(&format!("{name}{{")) && line.contains(&label));
    lines.map(|line| line.rsplit_once(' ').unwrap().1.parse::<u64>().unwrap()).sum()
}

/// Returns the number of requests that the nodes have served. A coalesced request counts once there.
async fn requests_at_nodes(world: &World, operation: &str) -> u64 {
    let label = format!("operation=\"{operation}\"");
    let mut requests = 0.0;
    for node in world.cluster.nodes() {
        let address = world.cluster.node_metrics_address(node).unwrap();
        requests += sum(address, "fulcrum_shard_node_request_seconds_count", &[&label]).await;
    }
    requests as u64
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn coalesced_gets_keep_their_own_levels_and_sessions() {
    const KEYS: u64 = 150;
    let world = World::new().await;
    let mut kv = kv(world.cluster.router_address());
    let mut session = v1::SessionToken::default();
    for key in 0..KEYS {
        let receipt = put(&mut kv, format!("k{key}"), format!("v{key}")).await;
        let position = v1::LogPosition { epoch: receipt.epoch, index: receipt.index };
        session.groups.insert(receipt.group, position);
        session.map_version = receipt.map_version;
    }
    assert!(session.groups.len() > 1, "the keys must be in several groups");

    // Every third key does not exist.
    let number = |at: u64| at * 3 / 2;
    let mut ops = Vec::new();
    for at in 0..KEYS {
        let key = format!("k{}", number(at));
        ops.push(Some(match at % 4 {
            0 => get(key, None, None),
            1 => get(key, Some(Level::BoundedMs(60_000)), None),
            2 => get(key, Some(Level::Session(level::Session {})), Some(&session)),
            _ => get(key, Some(Level::Linearizable(level::Linearizable {})), Some(&session)),
        }));
    }
    let good = ops.len() as u64;
    ops.push(Some(get("", None, None)));
    ops.push(Some(get(vec![b'k'; MAX_KEY_BYTES + 1], None, None)));
    ops.push(None);
    ops.push(Some(Op::Get(v1::GetRequest { keyspace: "nowhere".into(), key: "k".into(), options: None })));
    ops.push(Some(Op::Delete(v1::DeleteRequest {
        keyspace: "accounts".into(),
        key: "another".into(),
        ..Default::default()
    })));
    let seen = pipelined(&mut kv, &ops).await;

    assert_eq!(seen.len(), ops.len());
    for at in 0..good {
        let (value, receipt) = got(&seen[&at]);
        let expected = format!("v{}", number(at));
        let expected = (number(at) < KEYS).then_some(expected.as_bytes());
        // A bounded-staleness read may miss the newest write.
        let may_lack_it = at % 4 == 1 && value.is_none();
        assert!(value == expected || may_lack_it, "k{}: {value:?}", number(at));
        let asked = receipt.asked.unwrap().level.unwrap();
        match at % 4 {
            1 => assert_eq!(asked, Level::BoundedMs(60_000)),
            2 => assert!(matches!(asked, Level::Session(_))),
            _ => assert!(matches!(asked, Level::Linearizable(_))),
        }
        assert!(receipt.index >= session.groups[&receipt.group].index || at % 4 == 1);
    }
    for at in [good, good + 1, good + 2] {
        assert!(matches!(error_of(&seen[&at]), RequestError::Invalid { .. }));
    }
    assert!(matches!(error_of(&seen[&(good + 3)]), RequestError::UnknownKeyspace { .. }));
    assert!(matches!(seen[&(good + 4)], Answer::Write(_)));

    let metrics = scrape(world.cluster.router_metrics_address().unwrap()).await;
    let counted = count(&metrics, "fulcrum_router_requests_total", "get");
    assert_eq!(counted, good + 2, "every get is counted, including the two with invalid keys");
    assert_eq!(
        count(&metrics, "fulcrum_router_request_duration_seconds_count", "get"),
        counted,
        "each get has a latency"
    );
    let group_requests = requests_at_nodes(&world, "get").await;
    assert!((1..good / 2).contains(&group_requests), "most were coalesced: {group_requests}");
    assert!(metrics.contains("fulcrum_router_requests_in_flight 0"));
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn gets_with_large_values_are_sent_separately() {
    const TOO_MANY: usize = MAX_BATCH_BYTES / MAX_VALUE_BYTES + 4;
    let world = World::new().await;
    let mut kv = kv(world.cluster.router_address());
    // All keys are in one group.
    let options = fulcrum_client::KeyspaceSpec { groups: Some(1), ..Default::default() };
    world.client.admin().create_keyspace("large", options).await.unwrap();
    let in_large = |op: Op| match op {
        Op::Get(get) => Op::Get(v1::GetRequest { keyspace: "large".into(), ..get }),
        other => other,
    };
    for key in 0..TOO_MANY {
        let value = vec![u8::try_from(key).unwrap(); MAX_VALUE_BYTES];
        kv.put(write("large", format!("k{key}"), value)).await.unwrap();
    }
    let ops: Vec<_> = (0..TOO_MANY + 1).map(|key| Some(in_large(get(format!("k{key}"), None, None)))).collect();
    let seen = pipelined(&mut kv, &ops).await;
    assert_eq!(seen.len(), TOO_MANY + 1);
    for (id, answer) in &seen {
        let (value, _) = got(answer);
        let at = usize::try_from(*id).unwrap();
        let expected = (at < TOO_MANY).then(|| vec![u8::try_from(at).unwrap(); MAX_VALUE_BYTES]);
        assert_eq!(value.map(<[u8]>::len), expected.as_ref().map(Vec::len), "k{at}");
        assert!(value == expected.as_deref(), "k{at} has the value of another key");
    }
    let metrics = scrape(world.cluster.router_metrics_address().unwrap()).await;
    assert_eq!(count(&metrics, "fulcrum_router_requests_total", "get"), seen.len() as u64);
    assert_eq!(count(&metrics, "fulcrum_router_calls_total", "get"), seen.len() as u64);
    assert!(metrics.contains("fulcrum_router_requests_in_flight 0"));
}

fn write(keyspace: &str, key: impl Into<Bytes>, value: impl Into<Bytes>) -> v1::PutRequest {
    v1::PutRequest { keyspace: keyspace.into(), key: key.into(), value: value.into(), ..Default::default() }
}

/// Returns the outcome of a write and its receipt.
fn wrote(answer: &Answer) -> (v1::write_outcome::Outcome, &v1::Receipt) {
    let Answer::Write(wrote) = answer else { panic!("{answer:?}") };
    let outcome = wrote.outcome.clone().and_then(|outcome| outcome.outcome);
    (outcome.unwrap(), wrote.receipt.as_ref().unwrap())
}

fn version(answer: &Answer) -> u64 {
    match wrote(answer).0 {
        v1::write_outcome::Outcome::Applied(applied) => applied.version,
        other => panic!("{other:?}"),
    }
}

#[fulcrum_sim_hosts::test]
async fn coalesced_writes_have_separate_outcomes() {
    const KEYS: u64 = 150;
    let world = World::new().await;
    let mut kv = kv(world.cluster.router_address());
    let requests_before = requests_at_nodes(&world, "write").await;
    let before = scrape(world.cluster.router_metrics_address().unwrap()).await;
    let only_new = |key: String| {
        Op::Put(v1::PutRequest {
            condition: Some(v1::Condition { must: Some(v1::condition::Must::Absent(v1::condition::Absent {})) }),
            ..write("accounts", key, "second")
        })
    };
    let mut ops: Vec<_> =
        (0..KEYS).map(|key| Some(Op::Put(write("accounts", format!("k{key}"), format!("v{key}"))))).collect();
    ops.extend((0..KEYS).map(|key| Some(only_new(format!("k{}", key * 2)))));
    let good = ops.len() as u64;
    ops.push(Some(Op::Put(write("accounts", "", "v"))));
    ops.push(Some(Op::Put(write("accounts", "large", vec![0; MAX_VALUE_BYTES + 1]))));
    ops.push(Some(Op::Put(write("nowhere", "k", "v"))));
    let seen = pipelined(&mut kv, &ops).await;

    assert_eq!(seen.len(), ops.len());
    for key in 0..KEYS {
        let (outcome, receipt) = wrote(&seen[&key]);
        let v1::write_outcome::Outcome::Applied(applied) = outcome else { panic!("k{key}: {outcome:?}") };
        assert!(!applied.existed);
        assert_eq!((applied.version, receipt.acknowledged_by.len()), (receipt.index, 3));
    }
    // These conditional writes follow the plain writes in the message. The first half of them target keys that already
    // exist, so their condition fails.
    for at in 0..KEYS {
        let (outcome, _) = wrote(&seen[&(KEYS + at)]);
        let taken = matches!(outcome, v1::write_outcome::Outcome::ConditionFailed(_));
        assert_eq!(taken, at * 2 < KEYS, "k{}: {outcome:?}", at * 2);
    }
    for at in [good, good + 1] {
        assert!(matches!(error_of(&seen[&at]), RequestError::Invalid { .. }));
    }
    assert!(matches!(error_of(&seen[&(good + 2)]), RequestError::UnknownKeyspace { .. }));

    let ops: Vec<_> = (0..KEYS).map(|key| Some(get(format!("k{key}"), None, None))).collect();
    for (at, answer) in &pipelined(&mut kv, &ops).await {
        assert_eq!(got(answer).0, Some(format!("v{at}").as_bytes()), "k{at}");
    }
    let metrics = scrape(world.cluster.router_metrics_address().unwrap()).await;
    let since = |name| count(&metrics, name, "write") - count(&before, name, "write");
    let counted = since("fulcrum_router_requests_total");
    assert_eq!(counted, good + 2, "every write is counted, including the two invalid ones");
    assert_eq!(since("fulcrum_router_request_duration_seconds_count"), counted, "each write has a latency");
    let group_requests = requests_at_nodes(&world, "write").await - requests_before;
    assert!((1..good / 2).contains(&group_requests), "most were coalesced: {group_requests}");
    assert!(metrics.contains("fulcrum_router_requests_in_flight 0"));
}

#[fulcrum_sim_hosts::test]
async fn writes_of_one_key_are_applied_in_the_order_of_the_message() {
    const ROUNDS: u64 = 40;
    let world = World::new().await;
    let mut kv = kv(world.cluster.router_address());
    let key = |at: u64| format!("k{}", at % 7);
    let ops: Vec<_> = (0..7 * ROUNDS).map(|at| Some(Op::Put(write("accounts", key(at), at.to_string())))).collect();
    let seen = pipelined(&mut kv, &ops).await;
    for at in 7..7 * ROUNDS {
        assert!(version(&seen[&(at - 7)]) < version(&seen[&at]), "{} of {}", at, key(at));
    }
    let ops: Vec<_> = (0..7).map(|at| Some(get(key(at), None, None))).collect();
    for (at, answer) in &pipelined(&mut kv, &ops).await {
        let last = (7 * (ROUNDS - 1) + at).to_string();
        assert_eq!(got(answer).0, Some(last.as_bytes()));
    }
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_retry_of_a_coalesced_write_or_a_batch_is_recognized() {
    let world = World::new().await;
    let mut kv = kv(world.cluster.router_address());
    let identity = kv.open_session(v1::OpenSessionRequest {}).await.unwrap().into_inner();
    let keyed = |number: u64| v1::PutRequest {
        idempotency: Some(v1::IdempotencyKey {
            client: identity.client,
            // The id is a day old, the numbers arrive out of order, and the marks are wrong. None of that matters.
            sequence: 50 - number,
            issued_at_ms: identity.issued_at_ms - 86_400_000,
            low_water: 50 - number,
            tracked: false,
        }),
        ..write("accounts", format!("k{number}"), "v")
    };
    let ops: Vec<_> = (0..50).map(|number| Some(Op::Put(keyed(number)))).collect();
    let first = pipelined(&mut kv, &ops).await;
    let again = pipelined(&mut kv, &ops).await;
    for number in 0..50 {
        assert_eq!(version(&first[&number]), version(&again[&number]), "k{number}");
        let alone = kv.put(keyed(number)).await.unwrap().into_inner();
        let alone = Answer::Write(alone);
        assert_eq!(version(&first[&number]), version(&alone), "k{number}");
    }
    batches_have_the_results_of_their_unary_calls(&mut kv, keyed(50).idempotency).await;
}

async fn batches_have_the_results_of_their_unary_calls(kv: &mut Kv, idempotency: Option<v1::IdempotencyKey>) {
    let keys: Vec<Bytes> = (0..60).map(|number| format!("k{number}").into()).collect();
    let delete = |key: &Bytes| v1::Write {
        key: key.clone(),
        mutation: Some(v1::write::Mutation::Delete(v1::write::Delete {})),
        ..Default::default()
    };
    let writes = keys[..20].iter().map(delete).collect();
    let write = v1::BatchWriteRequest { keyspace: "accounts".into(), writes, idempotency, ..Default::default() };
    let read = v1::BatchGetRequest { keyspace: "accounts".into(), keys, ..Default::default() };
    let misdirected = v1::BatchGetRequest { keyspace: "nowhere".into(), ..read.clone() };
    let seen = pipelined(kv, &[Some(Op::BatchWrite(write.clone())), Some(Op::BatchGet(misdirected))]).await;
    let Answer::BatchWrite(written) = &seen[&0] else { panic!("{seen:?}") };
    assert_eq!(written.items, kv.batch_write(write).await.unwrap().into_inner().items, "the retry is recognized");
    assert_eq!(error_of(&seen[&1]).code(), "UNKNOWN_KEYSPACE");
    let seen = pipelined(kv, &[Some(Op::BatchGet(read.clone()))]).await;
    let Answer::BatchGet(found) = &seen[&0] else { panic!("{seen:?}") };
    assert_eq!(found.items, kv.batch_get(read).await.unwrap().into_inner().items);
}

//! Hostile clients attack a router, a coordinator and the shard-nodes at once. The test watches the memory of every
//! process, and the latency of a keyspace that they do not touch.

use crate::processes::support::{ROUTER, TIMEOUT, World, announced, now, probe};
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_api::wire::batch::PipelineRequest;
use fulcrum_api::wire::v1;
use fulcrum_api::wire::v1::kv_client::KvClient;
use fulcrum_cluster::limits::{MAX_MESSAGE_BYTES, MAX_VALUE_BYTES};
use fulcrum_test_support::eventually;
use fulcrum_test_support::process::Process;
use prost::Message;
use std::cell::Cell;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tonic::transport::Channel;
use tonic::{Code, Request};

/// Growth that no process may exceed. Without the budget, each single attack needs more.
const GROWTH_MIB: u64 = 256;

type Kv = KvClient<Channel>;

fn connect(address: &str) -> Kv {
    let channel = Channel::from_shared(format!("http://{address}")).unwrap();
    KvClient::new(channel.connect_lazy()).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

fn patient<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(TIMEOUT);
    request
}

fn put(keyspace: &str, key: &str, bytes: usize) -> Request<v1::PutRequest> {
    patient(v1::PutRequest {
        keyspace: keyspace.into(),
        key: key.to_owned().into(),
        value: vec![7; bytes].into(),
        ..Default::default()
    })
}

/// Writes the largest value. On a busy machine, replicas can miss each other for seconds, so the write has 3 attempts.
/// A rejection for lack of memory is not retried.
async fn put_large(kv: &mut Kv, keyspace: &str, key: &str) {
    for attempt in 1..=3 {
        let Err(status) = kv.put(put(keyspace, key, MAX_VALUE_BYTES)).await else {
            return;
        };
        let is_outage = matches!(status.code(), Code::Unknown | Code::Unavailable);
        assert!(is_outage && attempt < 3, "{status}");
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
}

fn get(keyspace: &str, key: &str) -> v1::GetRequest {
    v1::GetRequest { keyspace: keyspace.into(), key: key.to_owned().into(), options: None }
}

fn gets(get: &v1::GetRequest, count: u64) -> PipelineRequest {
    let op = |id| v1::PipelineOp {
        id,
        op: Some(v1::pipeline_op::Op::Get(get.clone())),
        deadline_ms: 30_000,
        ..Default::default()
    };
    (0..count).map(op).collect()
}

/// A gRPC message that claims to have `length` bytes.
fn framed(length: usize, content: &[u8]) -> Vec<u8> {
    [&[0][..], &(length as u32).to_be_bytes(), content].concat()
}

/// Opens `calls` streams that each send `data`. The connection never reads, and allows the server no response bytes.
async fn stalled(address: &str, method: &str, calls: u32, data: &[u8], ends: bool) -> TcpStream {
    let mut sent = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    let mut frame = |kind: u8, flags: u8, stream: u32, content: &[u8]| {
        let length = (content.len() as u32).to_be_bytes();
        sent.extend([&length[1..], &[kind, flags], &stream.to_be_bytes(), content].concat());
    };
    // SETTINGS_INITIAL_WINDOW_SIZE = 0
    frame(4, 0, 0, &[0, 4, 0, 0, 0, 0]);
    let path = format!("/fulcrum.v1.{method}");
    let headers = [(":method", "POST"), (":scheme", "http"), (":path", &path), ("content-type", "application/grpc")];
    let literal = |(name, value): (&str, &str)| {
        [&[0, name.len() as u8], name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat()
    };
    let headers = headers.map(literal).concat();
    for stream in (1..).step_by(2).take(calls as usize) {
        frame(1, 4, stream, &headers);
        frame(0, u8::from(ends), stream, data);
    }
    let mut connection = TcpStream::connect(address).await.unwrap();
    connection.write_all(&sent).await.unwrap();
    connection
}

async fn never_reads(address: &str, method: &str, calls: u32, request: impl Message) -> TcpStream {
    let data = framed(request.encoded_len(), &request.encode_to_vec());
    stalled(address, method, calls, &data, true).await
}

/// Clients that ask for 300 MiB each and read nothing, and clients that stop within large requests.
async fn hold_memory(world: &World, coordinator: &str) -> Vec<TcpStream> {
    let (router, node) = (&world.router_address, world.node_address(world.primary().unwrap()));
    let large = get("attacked", "large");
    let batch =
        v1::BatchGetRequest { keyspace: "attacked".into(), keys: vec!["large".into(); 7], ..Default::default() };
    let issued = connect(router).open_session(v1::OpenSessionRequest {}).await;
    let issued = issued.unwrap().into_inner();
    let key = v1::KeyRef { keyspace: "attacked".into(), key: "large".into() };
    let read = v1::TransactionReadRequest {
        id: Some(v1::TransactionId { begun_at_ms: issued.issued_at_ms, client: issued.client, sequence: 1 }),
        keys: vec![key],
        ..Default::default()
    };
    let scan = v1::ScanRequest { keyspace: "attacked".into(), ..Default::default() };
    let watch = v1::WatchRequest { keyspace: "attacked".into(), include_current: true, ..Default::default() };
    let mut held = vec![
        never_reads(router, "Kv/BatchGet", 43, batch).await,
        never_reads(router, "Kv/Scan", 300, scan).await,
        never_reads(router, "Kv/Watch", 300, watch).await,
        never_reads(router, "Kv/Pipeline", 1, gets(&get("siblings", "k"), 300)).await,
        never_reads(coordinator, "Transactions/Read", 300, read).await,
    ];
    held.push(never_reads(router, "Kv/Pipeline", 1, gets(&large, 300)).await);
    for server in [router, &node] {
        held.push(stalled(server, "Kv/Put", 8, &framed(MAX_MESSAGE_BYTES, &[0; 5000]), false).await);
    }
    held
}

/// Small requests that would become large while they are decoded, applied or forwarded.
async fn send_bombs(router: &str) {
    let mut kv = connect(router);
    let batch = |keyspace: &str, write, count| {
        patient(v1::BatchWriteRequest { keyspace: keyspace.into(), writes: vec![write; count], ..Default::default() })
    };
    let undecoded = kv.batch_write(batch("none", v1::Write::default(), 200_000)).await;
    assert!(undecoded.unwrap_err().message().contains("would need more than"));
    let delete = v1::Write {
        key: Bytes::from_static(b"k"),
        mutation: Some(v1::write::Mutation::Delete(v1::write::Delete {})),
        ..Default::default()
    };
    let deleted = kv.batch_write(batch("siblings", delete, 100)).await.unwrap();
    let first = format!("{:?}", deleted.get_ref().items[0]);
    assert!(first.contains("siblings in place"), "{first}");
    let long_range = v1::ScanRequest {
        keyspace: "attacked".into(),
        start: vec![1; MAX_MESSAGE_BYTES - 20].into(),
        ..Default::default()
    };
    let page = async { kv.scan(patient(long_range)).await?.into_inner().message().await };
    assert_eq!(page.await.unwrap_err().code(), Code::InvalidArgument);
}

/// Honest clients write and read more than the budgets hold. The servers must slow them down and not reject them.
async fn use_large_values(router: &str) {
    let kv = connect(router);
    let write_and_read = |number| {
        let (mut kv, key) = (kv.clone(), format!("honest {number}"));
        async move {
            put_large(&mut kv, "attacked", &key).await;
            let read = kv.get(patient(get("attacked", &key))).await.unwrap();
            assert_eq!(read.into_inner().value.unwrap().value.len(), MAX_VALUE_BYTES);
        }
    };
    task::join_all((0..12).map(write_and_read)).await;
}

/// The most memory that a process has had, in MiB.
fn peak_mib(process: &Process) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.pid())).unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kib = peak.unwrap_or_else(|| panic!("the process has ended: {}", process.log()));
    kib.trim_end_matches("kB").trim().parse::<u64>().unwrap() / 1024
}

/// Returns the median latency of small writes. Measures at least 21, and until `is_over`. A failure counts as 30 s.
async fn median_latency(kv: &mut Kv, is_over: &Cell<bool>) -> Duration {
    let mut latencies = Vec::new();
    while latencies.len() < 21 || !is_over.get() {
        let begun = now();
        let written = kv.put(put("innocent", "k", 100)).await;
        latencies.push(written.map_or(TIMEOUT, |_| now().since(begun)));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    latencies.sort_unstable();
    latencies[latencies.len() / 2]
}

/// The highest median latency under attack. `cargo test --release` applies the bound of the scheduler.
fn latency_bound(calm: Duration) -> Duration {
    let program = std::env::current_exe().unwrap();
    if program.parent().unwrap().ends_with("release/deps") {
        return calm + Duration::from_millis(20);
    }
    // Unoptimised programs share the cores with other tests. A request that waits for an eviction takes 2 s.
    3 * calm + Duration::from_millis(750)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn hostile_clients_exhaust_no_process_and_starve_no_other_client() {
    let mut world = World::new();
    world.settings.push(("FULCRUM__SHARD_NODE__MEMORY", "64MiB"));
    world.gate_settings = vec![("FULCRUM__ROUTER__MEMORY", "64MiB")];
    world.start(3);
    world.gate_settings = vec![("FULCRUM__COORDINATOR__MEMORY", "64MiB")];
    let coordinator = world.coordinator();
    let coordinator_address = announced(&coordinator, "address");
    for (name, mode) in [("attacked", "raft"), ("innocent", "raft"), ("siblings", "leaderless")] {
        world.ok(&["keyspace", "create", name, "--mode", mode, "--groups", "1"]);
        let is_ready = || world.fulcrum(&["put", name, "warm", "up"]).status.success();
        eventually!("the keyspace serves", is_ready());
    }
    let mut kv = connect(&world.router_address);
    put_large(&mut kv, "attacked", "large").await;
    put_large(&mut kv, "siblings", "k").await;
    let calm = median_latency(&mut kv, &Cell::new(true)).await;
    assert!(calm < TIMEOUT, "most writes fail without an attack");
    let processes = || world.nodes().chain([world.router(), &coordinator]);
    let before: Vec<u64> = processes().map(peak_mib).collect();

    let _held = hold_memory(&world, &coordinator_address).await;
    let is_over = Cell::new(false);
    let attack = async {
        tokio::join!(send_bombs(&world.router_address), use_large_values(&world.router_address));
        is_over.set(true);
    };
    let (attacked, ()) = tokio::join!(median_latency(&mut kv, &is_over), attack);

    let grown: Vec<u64> = processes().zip(before).map(|(process, before)| peak_mib(process) - before).collect();
    println!("MiB grown at nodes, router and coordinator: {grown:?}; median latency: {calm:?}, then {attacked:?}");
    assert!(grown.iter().all(|mib| *mib <= GROWTH_MIB), "{grown:?}");
    assert!(attacked <= latency_bound(calm), "{calm:?}, then {attacked:?}");
    let metrics = probe(world.metrics(ROUTER), "/metrics").1;
    let evicted = metrics.lines().find(|line| line.starts_with("fulcrum_connections_evicted_total"));
    assert!(!evicted.unwrap().ends_with(" 0"), "the stalled clients never held the memory");
}

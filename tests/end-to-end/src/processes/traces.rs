//! Tests that traces reach from the client to the backup replicas, with real processes and a collector.

mod collector;
mod logs;

use super::support::{TIMEOUT, World};
use collector::{CollectedSpan, Collector};
use fulcrum_api::trace::{self, SpanSide};
use fulcrum_client::{Client, Config, Error, Level, Range, TraceContext, WatchEvent};
use fulcrum_server::telemetry::{self, TelemetryConfig};
use fulcrum_test_support::eventually;
use std::cell::Cell;
use std::collections::BTreeMap;
use tokio::sync::Mutex;
use tokio_stream::StreamExt;

const ROUTER: &str = "fulcrum-router";
const NODE: &str = "fulcrum-shard-node";

/// Serializes the tests. One cluster uses too much disk and CPU for a second one to run concurrently.
static ALONE: Mutex<()> = Mutex::const_new(());

thread_local! {
    /// The current span of the test.
    static CURRENT: Cell<Option<TraceContext>> = const { Cell::new(None) };
}

fn current() -> Option<TraceContext> {
    CURRENT.get()
}

/// Runs `what` in a new trace. Returns the trace's id and the result.
async fn in_a_trace<T>(what: impl Future<Output = T>) -> (u128, T) {
    let span = trace::root(SpanSide::Internal, "test");
    let context = span.context().expect("the test must record traces");
    CURRENT.set(Some(context));
    let done = what.await;
    CURRENT.set(None);
    span.end(None);
    (context.trace, done)
}

async fn cluster(traces: (String, &'static str)) -> World {
    let mut world = World::new();
    world.traces = Some(traces);
    world.start(3);
    for keyspace in ["orders", "stock"] {
        world.ok(&["keyspace", "create", keyspace, "--groups", "1"]);
        world.ok(&["--deadline", "20s", "put", keyspace, "first", "1"]);
    }
    eventually!("all nodes are ready", world.all_ready());
    world
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_traced_request_creates_one_trace_and_others_create_none() {
    let _alone = ALONE.lock().await;
    let (collector, endpoint) = Collector::start().await;
    let world = cluster((endpoint.clone(), "0")).await;
    let config = TelemetryConfig {
        otlp_endpoint: Some(endpoint.clone()),
        // Telemetry is global. It must not log or trace the clusters that other tests run in this process.
        filter: "off".into(),
        trace_ratio: Some(0.0),
        instance: Some("the test".into()),
        ..TelemetryConfig::default()
    };
    let _exports = telemetry::init("test", &config).unwrap();
    let client = Client::connect(Config::new(world.router_address.clone()).trace_parent(current)).await;
    let client = client.unwrap();
    let mut traces = vec![
        a_put(&client, &collector).await,
        a_read(&client, &collector).await,
        a_transaction(&client, &collector).await,
        a_failed_request(&client, &collector).await,
    ];
    traces.extend(two_of_many(&client, &collector).await);
    traces.push(a_pipelined_get(&client, &collector).await);
    traces.extend(a_watch(&client, &collector).await);
    traces.push(a_snapshot(&client, &collector).await);
    traces.push(a_scan(&world, &client, &collector).await);
    traces.push(a_long_scan(&client, &collector).await);
    traces.push(a_command(&world, &collector, &endpoint).await);
    // The sampling ratio is 0, so the collector must have exactly the traces that this test requested. All of them have
    // arrived by now.
    let wanted = traces.iter().map(|id| id.to_be_bytes().to_vec()).collect();
    assert_eq!(collector.traces(), wanted);
}

/// The span of a read that had to wait.
const WAIT: &str = "fulcrum-shard-node wait";

/// Waits until trace `id` has exactly the expected spans. `names` lists each as service, span name and count. Returns
/// all spans of the trace.
async fn seen(collector: &Collector, id: u128, names: &[(&str, &str, usize)]) -> Vec<CollectedSpan> {
    let wanted: BTreeMap<String, usize> =
        names.iter().map(|(service, name, count)| (format!("{service} {name}"), *count)).collect();
    let counted = || {
        let mut counts = BTreeMap::new();
        for seen in collector.trace(id) {
            *counts.entry(seen.named()).or_insert(0) += 1;
        }
        // Ignore `wait` spans. A read has one only if it had to wait, which depends on timing.
        counts.remove(WAIT);
        counts
    };
    eventually!(format!("the spans {:#?} are {wanted:#?}", counted()), counted() == wanted);
    collector.trace(id)
}

fn all<'a>(spans: &'a [CollectedSpan], service: &str, name: &str) -> Vec<&'a CollectedSpan> {
    let named = format!("{service} {name}");
    spans.iter().filter(|seen| seen.named() == named).collect()
}

fn one<'a>(spans: &'a [CollectedSpan], service: &str, name: &str) -> &'a CollectedSpan {
    let found = all(spans, service, name);
    assert_eq!(found.len(), 1, "{service} {name}");
    found[0]
}

/// Checks that each span is a child of the previous one, and begins and ends while that parent is open.
fn chain(spans: &[&CollectedSpan]) {
    for pair in spans.windows(2) {
        let (parent, child) = (pair[0], pair[1]);
        assert!(child.is_child_of(parent), "{} is not a child of {}", child.named(), parent.named());
        assert!(child.is_within(parent), "{child:#?}\nis not within\n{parent:#?}");
    }
}

fn replicate<'a>(spans: &'a [CollectedSpan], write: &CollectedSpan) -> Option<&'a CollectedSpan> {
    all(spans, NODE, "replicate").into_iter().find(|span| span.is_child_of(write))
}

/// Returns the backups' spans for a write.
fn appends<'a>(spans: &'a [CollectedSpan], write: &CollectedSpan) -> Vec<&'a CollectedSpan> {
    let Some(replicate) = replicate(spans, write) else {
        return Vec::new();
    };
    let appends = all(spans, NODE, "append").into_iter();
    appends.filter(|span| span.is_child_of(replicate)).collect()
}

/// Checks the span tree of a write. `write` must be a child of `asked_by`, and its `replicate` span must have `append`
/// spans from two backups on other nodes.
fn written(spans: &[CollectedSpan], asked_by: &CollectedSpan, write: &CollectedSpan) {
    chain(&[asked_by, write]);
    let replicate = replicate(spans, write).unwrap();
    chain(&[write, replicate]);
    let appends = appends(spans, write);
    let mut nodes: Vec<&str> = appends.iter().map(|seen| seen.instance.as_str()).collect();
    nodes.push(&write.instance);
    nodes.sort_unstable();
    assert_eq!(nodes, ["n1", "n2", "n3"]);
    for append in appends {
        chain(&[replicate, append]);
        let index = |seen: &CollectedSpan| seen.attribute("fulcrum.index").unwrap();
        assert_eq!(index(append), index(write));
    }
    for part in ["queue", "propose", "fsync", "apply"] {
        let parts = all(spans, NODE, part).into_iter();
        let parts: Vec<&CollectedSpan> = parts.filter(|span| span.is_child_of(write)).collect();
        assert_eq!(parts.len(), 1, "{part}");
        chain(&[write, parts[0]]);
    }
}

const WRITE: [(&str, &str, usize); 7] = [
    (NODE, "write", 1),
    (NODE, "queue", 1),
    (NODE, "propose", 1),
    (NODE, "fsync", 1),
    (NODE, "replicate", 1),
    (NODE, "apply", 1),
    (NODE, "append", 2),
];

/// The spans of a call that sends `requests` reads to nodes. `node_span` is the name of a read's span at its node.
fn read_spans(
    call: &'static str,
    node_span: &'static str,
    requests: usize,
) -> [(&'static str, &'static str, usize); 6] {
    [
        ("test", "test", 1),
        ("test", call, 1),
        (ROUTER, call, 1),
        (ROUTER, "forward", requests),
        (NODE, node_span, requests),
        (NODE, "queue", requests),
    ]
}

async fn a_put(client: &Client, collector: &Collector) -> u128 {
    let orders = client.keyspace("orders");
    let (id, written_) = in_a_trace(orders.put("k", "v").send()).await;
    let receipt = written_.unwrap().receipt;
    let call = "fulcrum.v1.Kv/Put";
    let others = [("test", "test", 1), ("test", call, 1), (ROUTER, call, 1), (ROUTER, "forward", 1)];
    let spans = seen(collector, id, &[&WRITE[..], &others].concat()).await;
    let forward = one(&spans, ROUTER, "forward");
    chain(&[one(&spans, "test", "test"), one(&spans, "test", call), one(&spans, ROUTER, call), forward]);
    let write = one(&spans, NODE, "write");
    written(&spans, forward, write);
    assert!(one(&spans, "test", "test").span.parent_span_id.is_empty());
    for (name, value) in [
        ("fulcrum.keyspace", "orders".to_owned()),
        ("fulcrum.epoch", receipt.epoch.0.to_string()),
        ("fulcrum.index", receipt.index.0.to_string()),
        ("fulcrum.group", receipt.group.number().to_string()),
        ("fulcrum.outcome", "ok".to_owned()),
    ] {
        assert_eq!(write.attribute(name), Some(value), "{name}");
    }
    assert_eq!(write.instance, receipt.replica.to_string());
    id
}

async fn a_read(client: &Client, collector: &Collector) -> u128 {
    let orders = client.keyspace("orders");
    let (id, got) = in_a_trace(orders.get("k").at(Level::Linearizable).send()).await;
    assert_eq!(got.unwrap().value.unwrap().value, "v");
    let spans = seen(collector, id, &read_spans("fulcrum.v1.Kv/Get", "read", 1)).await;
    let read = one(&spans, NODE, "read");
    chain(&[one(&spans, ROUTER, "forward"), read, one(&spans, NODE, "queue")]);
    assert_eq!(read.attribute("fulcrum.level").as_deref(), Some("linearizable"));
    id
}

/// Checks the trace of a transaction over two groups. The coordinator has measured no round yet, so both prepare at
/// once.
async fn a_transaction(client: &Client, collector: &Collector) -> u128 {
    let commit = client.commit().put("orders", "t", "1").put("stock", "t", "1");
    let (id, done) = in_a_trace(commit.into_future()).await;
    assert!(done.unwrap().outcome.is_ok());
    let call = "fulcrum.v1.Transactions/Commit";
    eventually!("every process has exported its spans", {
        let spans = collector.trace(id);
        // The trace may also contain the replication of a `Forget` command. Therefore look only at these steps.
        let has_ended = |step| {
            let on_backups = all(&spans, NODE, step).into_iter().filter(|write| appends(&spans, write).len() == 2);
            on_backups.count() == 2 && all(&spans, ROUTER, step).len() == 2
        };
        let last_spans = [("test", "test"), (ROUTER, call), (ROUTER, "commit")];
        ["prepare", "resolve"].into_iter().all(has_ended)
            && last_spans.into_iter().all(|(service, name)| !all(&spans, service, name).is_empty())
    });

    let spans = collector.trace(id);
    let commit = one(&spans, ROUTER, "commit");
    chain(&[one(&spans, "test", "test"), one(&spans, "test", call), one(&spans, ROUTER, call), commit]);
    assert_eq!(commit.attribute("fulcrum.participants").as_deref(), Some("2"));
    for step in ["prepare", "resolve"] {
        let mut groups = Vec::new();
        for asked in all(&spans, ROUTER, step) {
            assert!(asked.is_child_of(commit), "{step}");
            // The coordinator resolves the transaction after it responds.
            assert!(step == "resolve" || asked.is_within(commit));
            let served = all(&spans, NODE, step).into_iter().find(|span| span.is_child_of(asked)).unwrap();
            written(&spans, asked, served);
            groups.push(served.attribute("fulcrum.group"));
        }
        assert_ne!(groups[0], groups[1], "{step}");
    }
    id
}

async fn a_failed_request(client: &Client, collector: &Collector) -> u128 {
    let nowhere = client.keyspace("nowhere");
    let (id, refused) = in_a_trace(nowhere.get("k").send()).await;
    assert!(matches!(refused, Err(Error::Request(_))));
    let call = "fulcrum.v1.Kv/Get";
    let spans = seen(collector, id, &[("test", "test", 1), ("test", call, 1), (ROUTER, call, 1)]).await;
    for service in ["test", ROUTER] {
        let span = one(&spans, service, call);
        assert_eq!(span.attribute("error.type").as_deref(), Some("UNKNOWN_KEYSPACE"));
        let status = span.span.status.clone().unwrap();
        assert_eq!((status.code, status.message.contains("nowhere")), (2, true));
    }
    id
}

/// Each operation of a pipeline has its own trace. Its spans name the operation.
async fn two_of_many(client: &Client, collector: &Collector) -> Vec<u128> {
    let pipeline = client.pipeline();
    let orders = client.keyspace("orders");
    let (mut pending, mut followed) = (Vec::new(), Vec::new());
    for number in 0..100 {
        let put = orders.put(format!("many/{number}"), "v").submit(&pipeline);
        let submitted = if number % 50 == 25 {
            let (id, submitted) = in_a_trace(put).await;
            followed.push(id);
            submitted
        } else {
            put.await
        };
        pending.push(submitted.unwrap());
    }
    for written in pending {
        assert!(written.await.unwrap().applied());
    }
    let call = "fulcrum.v1.Kv/Put";
    let others = [("test", "test", 1), ("test", call, 1), (ROUTER, call, 1), (ROUTER, "forward", 1)];
    for id in &followed {
        let spans = seen(collector, *id, &[&WRITE[..], &others].concat()).await;
        let forward = one(&spans, ROUTER, "forward");
        chain(&[one(&spans, "test", call), one(&spans, ROUTER, call), forward]);
        written(&spans, forward, one(&spans, NODE, "write"));
    }
    followed
}

async fn a_pipelined_get(client: &Client, collector: &Collector) -> u128 {
    let pipeline = client.pipeline();
    let orders = client.keyspace("orders");
    let (id, got) = in_a_trace(async { orders.get("k").submit(&pipeline).await.unwrap().await }).await;
    assert_eq!(got.unwrap().value.unwrap().value, "v");

    let spans = seen(collector, id, &read_spans("fulcrum.v1.Kv/Get", "read", 1)).await;
    let served = one(&spans, ROUTER, "fulcrum.v1.Kv/Get");
    assert_eq!(served.attribute("rpc.method").as_deref(), Some("fulcrum.v1.Kv/Get"));
    assert_eq!(served.attribute("rpc.status_code").as_deref(), Some("OK"));
    assert_eq!(served.attribute("db.operation.name").as_deref(), Some("get"));
    id
}

/// Only the start of a watch is traced, not the later events.
async fn a_watch(client: &Client, collector: &Collector) -> [u128; 2] {
    let orders = client.keyspace("orders");
    let mut events = orders.watch().key("watched").events();
    let (id, begun) = in_a_trace(events.next()).await;
    assert!(matches!(begun, Some(Ok(WatchEvent::Progress(_)))), "{begun:?}");
    let call = "fulcrum.v1.Kv/Watch";
    let spans = seen(collector, id, &read_spans(call, "watch", 1)).await;
    let watch = one(&spans, NODE, "watch");
    chain(&[
        one(&spans, "test", "test"),
        one(&spans, "test", call),
        one(&spans, ROUTER, call),
        one(&spans, ROUTER, "forward"),
        watch,
        one(&spans, NODE, "queue"),
    ]);
    assert_eq!(watch.attribute("fulcrum.keyspace").as_deref(), Some("orders"));
    orders.put("watched", "v").await.unwrap();
    let is_change = |event: &Option<Result<WatchEvent, Error>>| matches!(event, Some(Ok(WatchEvent::Change { .. })));
    while !is_change(&events.next().await) {}
    // Trace a later read, to be sure that the watch added no more spans. Processes export spans in order, so any
    // further span of the watch would arrive before the read's spans.
    let later = a_read(client, collector).await;
    assert_eq!(collector.trace(id).len(), spans.len());
    [id, later]
}

/// A consistent read takes two rounds over two groups. The first reads the values, the second validates them.
async fn a_snapshot(client: &Client, collector: &Collector) -> u128 {
    let keys = [("orders", "t"), ("stock", "t")];
    let (id, values) = in_a_trace(client.transactions().snapshot(keys)).await;
    assert!(values.unwrap().values.iter().all(Option::is_some));
    let call = "fulcrum.v1.Transactions/Read";
    let names = [
        ("test", "test", 1),
        ("test", call, 1),
        (ROUTER, call, 1),
        (ROUTER, "read", 1),
        (ROUTER, "transaction_read", 2),
        (ROUTER, "validate", 2),
        (NODE, "transaction_read", 2),
        (NODE, "validate", 2),
        (NODE, "queue", 4),
    ];
    let spans = seen(collector, id, &names).await;
    let read = one(&spans, ROUTER, "read");
    chain(&[one(&spans, "test", "test"), one(&spans, "test", call), one(&spans, ROUTER, call), read]);
    for round in ["transaction_read", "validate"] {
        let mut groups = Vec::new();
        for served in all(&spans, NODE, round) {
            let mut asked = all(&spans, ROUTER, round).into_iter();
            let asked = asked.find(|asked| served.is_child_of(asked)).unwrap();
            chain(&[read, asked, served]);
            assert_eq!(asked.attribute("fulcrum.group"), served.attribute("fulcrum.group"));
            groups.push(served.attribute("fulcrum.group"));
        }
        assert_ne!(groups[0], groups[1], "{round}");
    }
    id
}

/// A scan asks each node once. Each span names the first group of its request.
async fn a_scan(world: &World, client: &Client, collector: &Collector) -> u128 {
    world.ok(&["keyspace", "create", "wide", "--groups", "2"]);
    eventually!("all nodes are ready", world.all_ready());
    let wide = client.keyspace("wide").within(TIMEOUT);
    wide.put("one", "row").await.unwrap();
    let pages = || async { wide.scan(Range::all()).pages().collect::<Result<Vec<_>, _>>().await };
    // Wait until both groups answer.
    pages().await.unwrap();
    let (id, pages) = in_a_trace(pages()).await;
    let page = pages.unwrap().remove(0);
    assert_eq!((page.rows.len(), page.receipts.len()), (1, 2));
    let nodes = if page.receipts[0].replica == page.receipts[1].replica { 1 } else { 2 };
    let call = "fulcrum.v1.Kv/Scan";
    let spans = seen(collector, id, &read_spans(call, "scan", nodes)).await;
    let served = one(&spans, ROUTER, call);
    chain(&[one(&spans, "test", "test"), one(&spans, "test", call), served]);
    assert_eq!(served.attribute("fulcrum.pages").as_deref(), Some("1"));
    let mut groups = Vec::new();
    for scan in all(&spans, NODE, "scan") {
        let mut forwards = all(&spans, ROUTER, "forward").into_iter();
        let forward = forwards.find(|forward| scan.is_child_of(forward)).unwrap();
        chain(&[served, forward, scan]);
        assert_eq!(forward.attribute("db.operation.name").as_deref(), Some("scan"));
        groups.push(scan.attribute("fulcrum.group"));
    }
    groups.dedup();
    assert_eq!(groups.len(), nodes);
    id
}

/// A long scan must create spans only for its first 8 rounds of reads. Later ones only increase the page count in its
/// span.
async fn a_long_scan(client: &Client, collector: &Collector) -> u128 {
    const FOLLOWED: usize = 8;
    let stock = client.keyspace("stock").within(TIMEOUT);
    let value = "v".repeat(600 * 1024);
    for number in 0..2 * FOLLOWED + 2 {
        stock.put(format!("large/{number}"), value.clone()).await.unwrap();
    }
    let range = Range::prefix("large/");
    let pages = async { stock.scan(range).allow_torn().pages().collect::<Result<Vec<_>, _>>().await };
    let (id, pages) = in_a_trace(pages).await;
    let pages = pages.unwrap().len();
    assert!(pages > FOLLOWED, "{pages} pages");
    let call = "fulcrum.v1.Kv/Scan";
    let spans = seen(collector, id, &read_spans(call, "scan", FOLLOWED)).await;
    let served = one(&spans, ROUTER, call);
    assert_eq!(served.attribute("fulcrum.pages"), Some(pages.to_string()));
    assert_eq!(served.attribute("fulcrum.outcome").as_deref(), Some("ok"));
    id
}

/// `fulcrum --trace` prints the id of its trace.
async fn a_command(world: &World, collector: &Collector, endpoint: &str) -> u128 {
    let mut command = world.command(&["--trace", endpoint, "put", "orders", "by-command", "v"]);
    // Run the command on a blocking thread, so that the collector keeps running on the runtime.
    let output = tokio::task::spawn_blocking(move || command.output()).await;
    let output = output.unwrap().unwrap();
    let reported = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{reported}");
    let id = reported.lines().find_map(|line| line.strip_prefix("trace ")).expect(&reported);
    let id = u128::from_str_radix(id, 16).unwrap();
    let call = "fulcrum.v1.Kv/Put";
    let others = [("fulcrum", "fulcrum", 1), ("fulcrum", call, 1), (ROUTER, call, 1), (ROUTER, "forward", 1)];
    let spans = seen(collector, id, &[&WRITE[..], &others].concat()).await;
    written(&spans, one(&spans, ROUTER, "forward"), one(&spans, NODE, "write"));
    id
}

/// Sets the sampling ratio to 1 and starts no collector, so the span queue overflows. Requests must still succeed.
#[tokio::test]
#[ignore = "needs etcd"]
async fn requests_succeed_without_a_collector() {
    let _alone = ALONE.lock().await;
    let world = cluster(("http://127.0.0.1:9".into(), "1")).await;
    let client = Client::connect(Config::new(world.router_address.clone())).await.unwrap();
    let (pipeline, orders) = (client.pipeline(), client.keyspace("orders"));

    // A deadline begins at the submission. One burst of all writes would test the speed of the machine.
    for first in (0..3_000).step_by(100) {
        let mut pending = Vec::new();
        for number in first..first + 100 {
            pending.push(orders.put(format!("{number}"), "v").submit(&pipeline).await.unwrap());
        }
        for written in pending {
            assert!(written.await.unwrap().applied());
        }
    }
    assert_eq!(orders.get("2999").await.unwrap().value.unwrap().value, "v");
}

//! Tests that the log lines and audit lines of a traced request carry its trace id, in every server.

use super::collector::Collector;
use super::{ALONE, CURRENT, ROUTER, current, one};
use crate::processes::support::{TIMEOUT, World, announced};
use crate::processes::tokens::{Tokens, started};
use fulcrum_api::wire::trace::into_metadata;
use fulcrum_api::wire::v1;
use fulcrum_api::wire::v1::admin_client::AdminClient;
use fulcrum_api::wire::v1::kv_client::KvClient;
use fulcrum_api::wire::v1::transactions_client::TransactionsClient;
use fulcrum_client::{Client, Config, Token, TraceContext};
use fulcrum_test_support::eventually;
use serde_json::Value;
use tonic::transport::Channel;
use tonic::{Code, Request};

/// Selects the lines that this test looks for. The level `warn` for all others must not disable spans.
const FILTER: &str = "warn,fulcrum::audit=info,fulcrum_coordinator=debug,fulcrum_shard_node::runtime::effects=debug";

#[tokio::test]
#[ignore = "needs etcd"]
async fn text_lines_of_traced_requests_carry_the_trace_id() {
    check_lines("human", |line| Some(line.rsplit_once(" trace_id=")?.1.to_owned())).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn json_lines_of_traced_requests_carry_the_trace_id() {
    check_lines("json", |line| Some(serde_json::from_str::<Value>(line).ok()?["trace_id"].as_str()?.to_owned())).await;
}

/// A cluster that requires tokens and traces every request without a trace context.
struct LoggingCluster {
    tokens: Tokens,
    collector: Collector,
    /// Returns the trace id of a log line.
    id_of: fn(&str) -> Option<String>,
}

async fn check_lines(format: &'static str, id_of: fn(&str) -> Option<String>) {
    let _alone = ALONE.lock().await;
    let mut world = World::new();
    let (collector, endpoint) = Collector::start().await;
    world.traces = Some((endpoint, "1"));
    world.settings = vec![("FULCRUM__TELEMETRY__FILTER", FILTER), ("FULCRUM__TELEMETRY__FORMAT", format)];
    world.gate_settings = world.settings.clone();
    let cluster = LoggingCluster { tokens: started(world).await, collector, id_of };

    let token = cluster.prepare().await;
    cluster.calls_without_a_token().await;
    cluster.operations_on_streams(&token).await;
    cluster.an_action_that_the_client_traces().await;
    cluster.an_action_that_the_router_traces().await;
}

fn context(trace: u128) -> TraceContext {
    TraceContext { trace, span: 1, sampled: true }
}

fn traced<T>(context: TraceContext, message: T) -> Request<T> {
    let mut request = Request::new(message);
    into_metadata(Some(context), request.metadata_mut());
    request
}

fn channel(address: &str) -> Channel {
    Channel::from_shared(format!("http://{address}")).unwrap().connect_lazy()
}

impl LoggingCluster {
    /// Creates the keyspace `orders`, and returns a token that can only write it.
    async fn prepare(&self) -> String {
        let tokens = &self.tokens;
        let root = tokens.file("root", &tokens.root);
        eventually!("the cluster map has three nodes", {
            tokens.ok(&root, &["status"])["nodes"].as_array().map(Vec::len) == Some(3)
        });
        tokens.ok(&root, &["keyspace", "create", "orders", "--groups", "1"]);
        tokens.ok(&root, &["--deadline", "20s", "put", "orders", "k", "1"]);
        let created = tokens.ok(&root, &["token", "create", "app", "--right", "orders:write"]);
        created["text"].as_str().unwrap().to_owned()
    }

    /// Returns the trace ids of the lines that contain `text`.
    fn ids(&self, log: &str, text: &str) -> Vec<Option<String>> {
        log.lines().filter(|line| line.contains(text)).map(self.id_of).collect()
    }

    /// Waits until a process of the cluster has logged `text` in this trace.
    async fn logged(&self, text: &str, trace: u128) {
        let log = || self.tokens.world.logs();
        let id = Some(context(trace).trace_id());
        eventually!(format!("'{text}' has the id {id:?}: {}", log()), self.ids(&log(), text).contains(&id));
    }

    /// Returns the trace ids of the entries in the audit file for the action `verb`.
    fn audited_ids(&self, verb: &str) -> Vec<Option<String>> {
        let file = std::fs::read_to_string(self.tokens.world.folder().join("audit")).unwrap();
        let entries = file.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        let entries = entries.filter(|entry| entry["verb"] == verb);
        entries.map(|entry| entry["trace_id"].as_str().map(str::to_owned)).collect()
    }

    async fn calls_without_a_token(&self) {
        let world = &self.tokens.world;
        let coordinator = world.coordinator();
        let mut transactions = TransactionsClient::new(channel(&announced(&coordinator, "address")));
        let rejected = transactions.commit(traced(context(1), v1::CommitRequest::default())).await;
        assert_eq!(rejected.unwrap_err().code(), Code::Unauthenticated);

        for (trace, address) in [(2, world.router_address.clone()), (3, world.node_address(1))] {
            let rejected =
                KvClient::new(channel(&address)).get(traced(context(trace), v1::GetRequest::default())).await;
            assert_eq!(rejected.unwrap_err().code(), Code::Unauthenticated);
        }

        for (trace, process) in [(1, &coordinator), (2, world.router()), (3, world.node(1))] {
            let log = process.log();
            assert_eq!(self.ids(&log, "authentication failed"), [Some(context(trace).trace_id())], "{log}");
        }
    }

    /// The operations of one stream belong to different traces.
    async fn operations_on_streams(&self, token: &str) {
        let config = Config::new(self.tokens.world.router_address.clone()).token(Token::new(token).unwrap());
        let client = Client::connect(config.trace_parent(current)).await.unwrap();
        let orders = client.keyspace("orders").within(TIMEOUT);
        let pipeline = client.pipeline();

        CURRENT.set(Some(context(4)));
        orders.put("k", "2").submit(&pipeline).await.unwrap().await.unwrap();
        CURRENT.set(Some(context(5)));
        orders.get("k").submit(&pipeline).await.unwrap().await.unwrap_err();
        CURRENT.set(Some(context(6)));
        assert!(client.commit().put("orders", "k", "3").await.unwrap().committed());
        CURRENT.set(Some(context(7)));
        client.commit().put("stock", "k", "3").await.unwrap_err();
        CURRENT.set(None);

        self.logged("answered", 4).await;
        self.logged("the token lacks a right", 5).await;
        self.logged("transaction ended", 6).await;
        self.logged("the token lacks a right", 7).await;
    }

    async fn an_action_that_the_client_traces(&self) {
        let mut admin = AdminClient::new(channel(&self.tokens.world.router_address));
        for context in [context(8), TraceContext { sampled: false, ..context(9) }] {
            let mut request = traced(context, v1::DropKeyspaceRequest { name: "nowhere".into(), force: false });
            request.metadata_mut().insert("authorization", format!("Bearer {}", self.tokens.root).parse().unwrap());
            admin.drop_keyspace(request).await.unwrap_err();
        }

        // Each action has two entries.
        let id = Some(context(8).trace_id());
        let expected = [id.clone(), id, None, None];
        assert_eq!(self.audited_ids("keyspace.drop"), expected);
        assert_eq!(self.ids(&self.tokens.world.router().log(), "keyspace.drop"), expected);
    }

    /// The id in the audit log leads to the span of the action.
    async fn an_action_that_the_router_traces(&self) {
        let ids = self.audited_ids("keyspace.create");
        assert_eq!(self.ids(&self.tokens.world.router().log(), "keyspace.create"), ids);

        let id = u128::from_str_radix(ids.last().unwrap().as_ref().unwrap(), 16).unwrap();
        eventually!("the router has exported the span", !self.collector.trace(id).is_empty());
        let spans = self.collector.trace(id);
        assert_eq!(one(&spans, ROUTER, "keyspace.create").attribute("fulcrum.outcome").as_deref(), Some("ok"));
    }
}

//! Sends requests to the controls of a real lab, and checks their effect on its cluster.

use super::access::KEY_HEADER;
use super::*;
use axum::body::{Body, to_bytes};
use axum::http::request::{Builder, Request};
use fulcrum_client::PlacementChange;
use fulcrum_test_support::eventually;
use fulcrum_types::{Level, NodeId};
use tokio::time::Instant;
use tonic::codegen::Service;

const HOST: &str = "127.0.0.1:7480";
const ORIGIN: &str = "http://127.0.0.1:7480";
/// The limit is long because test machines can be overloaded.
const WITHIN: Duration = Duration::from_secs(60);
const N1: NodeId = NodeId(1);

/// Starts a lab of 3 nodes with one group for each mode.
async fn start() -> Controls {
    let options = crate::LabOptions { nodes: 3, groups: 1, ..Default::default() };
    Controls::new(Lab::start(options).await.unwrap(), LabKey::random().unwrap())
}

impl Controls {
    async fn send(&self, request: Builder, body: &str) -> (u16, Value) {
        let request = request.header("host", HOST).body(Body::from(body.to_owned()));
        let response = self.routes().call(request.unwrap()).await.unwrap();
        (
            response.status().as_u16(),
            serde_json::from_slice(&to_bytes(response.into_body(), usize::MAX).await.unwrap()).unwrap(),
        )
    }

    async fn post(&self, route: &str, body: &str) -> (u16, Value) {
        let request = Request::post(format!("/{route}")).header("origin", ORIGIN);
        self.send(request.header(KEY_HEADER, self.key.text()), body).await
    }

    async fn apply(&self, route: &str, body: &str) {
        assert_eq!(self.post(route, body).await, (200, json!({})), "{route} {body}");
    }

    /// The labels of the faults that are in effect.
    fn labels(&self) -> Vec<Value> {
        let spans = self.state()["faults"].as_array().unwrap().clone();
        let current = spans.into_iter().filter(|span| span["to_ms"].is_null());
        current.map(|span| span["label"].clone()).collect()
    }
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_rejected_request_changes_nothing() {
    let controls = start().await;
    let (key, kill) = (controls.key.text(), r#"{"do":"kill"}"#);
    let other_key = LabKey::random().unwrap();
    for (method, origin, key, code) in [
        ("GET", Some(ORIGIN), Some(key), "WRONG_METHOD"),
        ("POST", None, Some(key), "WRONG_ORIGIN"),
        ("POST", Some("null"), Some(key), "WRONG_ORIGIN"),
        ("POST", Some("http://127.0.0.1:7481"), Some(key), "WRONG_ORIGIN"),
        ("POST", Some("http://127.0.0.1:7480.example"), Some(key), "WRONG_ORIGIN"),
        ("POST", Some(ORIGIN), None, "WRONG_KEY"),
        ("POST", Some(ORIGIN), Some(&key[..31]), "WRONG_KEY"),
        ("POST", Some(ORIGIN), Some(other_key.text()), "WRONG_KEY"),
    ] {
        let mut request = Request::builder().method(method).uri("/nodes/1");
        for (name, value) in [("origin", origin), (KEY_HEADER, key)] {
            request = value.into_iter().fold(request, |to, value| to.header(name, value));
        }
        let (status, body) = controls.send(request, kill).await;
        assert!(status > 400 && body["error"]["code"] == code, "{code}: {status} {body}");
    }
    for (route, body, status) in [
        ("nodes/4", kill, 404),
        ("scenarios/unknown", "{}", 404),
        ("nodes/1", r#"{"do":"format"}"#, 400),
        ("nodes/1", r#"{"clock_s":-9223372036854775808}"#, 400),
        ("links", r#"{"from":1,"to":1,"cut":true}"#, 400),
        ("links", r#"{"from":1,"to":2,"delay_ms":2001}"#, 400),
        ("links", r#"{"form":1,"cut":true}"#, 400),
        ("load", r#"{"clients":33}"#, 400),
        ("dismiss", "{}", 400),
        ("metadata", "", 400),
        ("ring", r#"{"keyspace":"orders","key":"k","added":4}"#, 400),
        ("ring", r#"{"keyspace":"unknown","key":"k","added":0}"#, 400),
        ("zones/d", r#"{"up":false}"#, 404),
        ("topology", r#"{"id":"two-moons"}"#, 400),
    ] {
        assert_eq!(controls.post(route, body).await.0, status, "{route} {body}");
    }
    let running = controls.exclusive().unwrap();
    for route in ["nodes/1", "tradeoff", "scenarios/lose-a-write"] {
        assert_eq!(controls.post(route, kill).await.0, 409, "{route}");
    }
    drop(running);
    assert_eq!(controls.state()["faults"], json!([]));
    assert!(controls.lab.cluster().await.unwrap().node_address(N1).is_some());

    controls.apply("nodes/1", kill).await;
    assert_eq!(controls.labels(), ["n1 killed"]);
    assert!(controls.lab.cluster().await.unwrap().node_address(N1).is_none());
    controls.lab.stop().await;
}

#[fulcrum_sim_hosts::test]
async fn the_lab_listens_only_on_loopback() {
    let listen = SocketAddr::from(([0, 0, 0, 0], 0));
    let options = crate::LabOptions { listen, ..Default::default() };
    assert!(Lab::start(options).await.is_err_and(|error| error.0.contains("loopback")));
    let lab = start().await.lab;
    let page = LabPage::start(&lab, listen).await;
    assert!(page.is_err_and(|error| error.0.contains("loopback")));
    lab.stop().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn flapping_links_put_their_node_on_probation() {
    let controls = start().await;
    let lab = &controls.lab;
    controls.apply("links", r#"{"from":3,"both":true,"flapping":true}"#).await;
    assert_eq!(controls.labels(), ["links of n3 flapping"]);
    eventually!("n3 is on probation", {
        let groups = lab.status().await.unwrap().groups;
        groups.iter().flat_map(|group| &group.replicas).any(|replica| replica.node == 3 && replica.probation_ms > 0)
    });

    controls.apply("heal", "{}").await;
    lab.settle().await.unwrap();
    lab.stop().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn controls_break_and_heal_the_cluster() {
    let controls = start().await;
    let lab = &controls.lab;
    let read = async |timeout| lab.read_at(N1, "feed", "k", Level::Eventual, None, timeout).await;

    // A write that is acknowledged by a second replica has crossed two slow links.
    controls.apply("links", r#"{"delay_ms":30}"#).await;
    eventually!("a write is acknowledged", {
        let began = Instant::now();
        let write = r#"{"keyspace":"ledger","key":"k","value":"v"}"#;
        let (status, body) = controls.post("write", write).await;
        assert!(began.elapsed() >= Duration::from_millis(60) || status != 200);
        body["receipt"]["mode"] == "raft"
    });

    controls.apply("links", "{}").await;
    controls.apply("nodes/1", r#"{"do":"pause"}"#).await;
    assert_eq!(controls.labels(), ["n1 paused"]);
    assert!(read(Duration::from_millis(300)).await.is_err());
    controls.apply("nodes/1", r#"{"do":"restart"}"#).await;
    eventually!("n1 answers", read(WITHIN).await.is_ok());

    let faults = lab.cluster().await.unwrap().node_faults(N1).unwrap();
    let reaches_store = async || fulcrum_metadata::Metadata::get(&*faults, "k").await.is_ok();
    controls.apply("nodes/1", r#"{"clock_s":3600}"#).await;
    assert!(SystemClock.now().wall_ms + 3_000_000 < faults.now().wall_ms);
    controls.apply("nodes/1", r#"{"do":"isolate"}"#).await;
    assert!(!reaches_store().await && lab.map().await.is_ok());
    controls.apply("nodes/2", r#"{"do":"kill"}"#).await;
    controls.apply("metadata", r#"{"up":false}"#).await;
    assert!(lab.map().await.is_err());
    assert_eq!(controls.post("nodes/2", r#"{"do":"restart"}"#).await.0, 503);
    let labels = ["clock of n1 +1 h", "n1 cut off", "n2 killed", "metadata store down"];
    assert_eq!(controls.labels(), labels);

    controls.apply("heal", "{}").await;
    assert_eq!(controls.labels(), [""; 0]);
    assert!(reaches_store().await && faults.now().wall_ms < SystemClock.now().wall_ms + 600_000);
    eventually!("the primaries of all modes are in one zone", {
        let groups = lab.settle().await.unwrap().groups;
        groups.iter().filter_map(|group| group.primary).all(|node| Zone::of(NodeId(node)) == PRIMARY_ZONE)
    });
    lab.stop().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn healing_returns_replicas_and_primaries_to_a_zone_whose_replicas_were_rebuilt_elsewhere() {
    let options = crate::LabOptions { nodes: 5, groups: 1, ..Default::default() };
    let controls = Controls::new(Lab::start(options).await.unwrap(), LabKey::random().unwrap());
    let (lab, admin) = (&controls.lab, controls.lab.client().admin());
    let rebuild_after = |ms| PlacementChange { rebuild_after_ms: Some(ms), ..PlacementChange::default() };
    let groups_in_zone = async || {
        let map = lab.map().await.unwrap();
        let is_in_zone = |node: &NodeId| Zone::of(*node) == PRIMARY_ZONE;
        map.groups().keys().filter(|group| map.replicas(**group).iter().any(is_in_zone)).count()
    };

    // The default is 5 minutes.
    admin.placement(rebuild_after(1000)).await.unwrap();
    for node in ["nodes/2", "nodes/5"] {
        controls.apply(node, r#"{"do":"kill"}"#).await;
    }
    // The leaderless group keeps its dead replica, which can have the only copy of a write.
    eventually!("rebuilds have moved the other groups", groups_in_zone().await == 1);
    admin.placement(rebuild_after(600_000)).await.unwrap();

    controls.apply("heal", "{}").await;
    let returning = lock(&controls.primary_return_task).take();
    returning.unwrap().await.unwrap();
    assert_eq!(groups_in_zone().await, crate::KEYSPACES.len());
    let groups = lab.settle().await.unwrap().groups;
    assert!(groups.iter().filter_map(|group| group.primary).all(|node| Zone::of(NodeId(node)) == PRIMARY_ZONE));
    assert_eq!(controls.state()["primary_return"], json!({ "running": false, "error": null }));
    let settings = admin.placement(PlacementChange::default()).await.unwrap();
    assert_eq!((settings.rebalance_interval_ms, settings.rebuild_after_ms), (0, 600_000));
    lab.stop().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn healing_keeps_a_drain_and_reports_the_zone_that_it_cannot_fill() {
    let options = crate::LabOptions { nodes: 4, groups: 1, ..Default::default() };
    let controls = Controls::new(Lab::start(options).await.unwrap(), LabKey::random().unwrap());
    let lab = &controls.lab;
    lab.client().admin().drain_node(NodeId(2)).await.unwrap();
    eventually!("the only node of the zone is empty", lab.map().await.unwrap().groups_on(NodeId(2)).next().is_none());

    return_primaries(lab.clone(), controls.primary_return.clone()).await;
    let error = controls.state()["primary_return"]["error"].to_string();
    assert!(error.contains("has no replica in zone b"), "{error}");
    lab.stop().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn the_topology_delays_requests_and_a_lost_zone_loses_no_write() {
    let controls = start().await;
    let lab = &controls.lab;
    let (ledger, far) = (lab.client().keyspace("ledger"), lab.client_in(crate::Zone::C).await.unwrap());
    let group = lab.status().await.unwrap().groups.into_iter().find(|group| group.keyspace == "ledger").unwrap();
    lab.move_primary(fulcrum_types::GroupId(group.id), N1).await.unwrap();
    controls.apply("topology", r#"{"id":"three-regions"}"#).await;
    // The router in c is 80 ms from the primary, which is 30 ms from a majority.
    let (began, far) = (Instant::now(), far.keyspace("ledger").within(WITHIN));
    let receipt = far.put("before", "v").await.unwrap().receipt;
    assert!(receipt.replica != N1 || began.elapsed() >= Duration::from_millis(110));

    controls.apply("zones/a", r#"{"up":false}"#).await;
    assert_eq!(controls.labels(), ["zone a lost"]);
    eventually!("another zone takes over", ledger.put("during", "v").await.is_ok_and(|put| put.receipt.replica != N1));
    controls.apply("zones/a", r#"{"up":true}"#).await;
    for key in ["before", "during"] {
        eventually!("the returned zone has the write", {
            lab.read_at(N1, "ledger", key, Level::Eventual, None, WITHIN).await.is_ok_and(|got| got.value.is_some())
        });
    }
    controls.apply("heal", "{}").await;
    assert_eq!(controls.state()["topology"], "three-regions");
    lab.stop().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn the_workload_uses_every_legal_level_and_its_writes_can_be_read_back() {
    let controls = start().await;
    let (lab, began) = (&controls.lab, Instant::now());
    controls.apply("load", r#"{"clients":8}"#).await;
    eventually!("5 kinds of writes and 18 kinds of reads succeed", {
        let answered = lab.samples(began).into_iter().filter(|sample| sample.receipt.is_some());
        let kinds: std::collections::BTreeSet<_> = answered.map(|sample| (sample.mode, sample.level)).collect();
        kinds.len() == 5 + 18
    });
    lab.finish_load().await;
    let (keyspace, mode) = crate::KEYSPACES[0];
    let mut writes = lab.samples(began);
    writes.retain(|sample| sample.mode == mode && sample.level.is_none() && sample.receipt.is_some());
    let mut keys: Vec<String> = writes.into_iter().map(|write| write.key).collect();
    keys.insert(1, "never written".to_owned());
    eventually!("only one key is missing", {
        let missing = lab.missing(keyspace, &keys).await;
        missing.is_ok_and(|missing| missing == ["never written"])
    });
    lab.stop().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_write_is_recorded_from_the_router_to_every_replica_in_each_mode() {
    use crate::message_recorder::{Kind, Party};
    let controls = start().await;
    let (lab, map) = (&controls.lab, controls.lab.map().await.unwrap());
    for (keyspace, mode) in crate::KEYSPACES {
        let began = Instant::now();
        let group = map.group_of(map.keyspace_by_name(keyspace).unwrap().id, b"k").unwrap();
        controls.apply("record", &json!({ "group": group }).to_string()).await;
        lab.client().keyspace(keyspace).put("k", "v").blind().await.unwrap();
        let copy = if mode.is_ordered() { Kind::Append } else { Kind::Store };
        eventually!("the write, its copies and all responses have arrived", {
            let messages = lab.recorder().messages(began);
            let arrived = |kind| messages.iter().filter(|one| one.kind == kind && one.arrived.is_some()).count();
            arrived(Kind::Reply) >= 1 && arrived(copy) >= 2 && arrived(Kind::Acknowledge) >= 2
        });
        let messages = lab.recorder().messages(began);
        let write = messages.iter().find(|one| one.kind == Kind::Write).unwrap();
        assert!(matches!(write.from, Party::Router(_)) && write.text == "k = v", "{write:?}");
        assert!(messages.iter().all(|one| one.group == group));
    }
    eventually!("the page receives the value of a leaderless replica", {
        let (_, page) = controls.post("events", r#"{"from":0}"#).await;
        let mut events = page["events"].as_array().unwrap().iter();
        events.any(|event| event["type"] == "replica" && event["values"][0]["text"] == "v")
    });
    controls.apply("record", r#"{"group":null}"#).await;
    assert_eq!(controls.state()["recording"]["is_running"], false);
    lab.stop().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_killed_coordinator_leaves_one_transaction_in_the_recorded_group() {
    use crate::message_recorder::Kind;
    let controls = start().await;
    let (lab, map) = (&controls.lab, controls.lab.map().await.unwrap());
    let group = map.group_of(map.keyspace_by_name("stock").unwrap().id, b"k").unwrap();
    let began = Instant::now();
    controls.apply("links", r#"{"from":1,"to":2,"delay_ms":1}"#).await;
    let faults = controls.labels();
    controls.apply("record", &json!({ "group": group }).to_string()).await;
    controls.apply("coordinator", "{}").await;
    assert_eq!(controls.labels(), faults);

    let messages = lab.recorder().messages(began);
    let prepares = Vec::from_iter(messages.iter().filter(|message| message.kind == Kind::Prepare));
    assert!(prepares.len() == 2 && prepares.iter().any(|prepare| prepare.group == group), "{prepares:?}");
    assert!(!messages.iter().any(|message| message.kind == Kind::Resolve), "{messages:?}");
    eventually!("the groups finish without the coordinator", {
        lab.recorder().messages(began).iter().any(|message| message.kind == Kind::Resolve)
    });
    lab.stop().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn the_console_serves_the_labs_page_and_limits_the_bodies_of_its_controls() {
    let lab = start().await.lab;
    let page = LabPage::start(&lab, SocketAddr::from(([127, 0, 0, 1], 0))).await.unwrap();
    let send = async |request: Builder, body: &str| {
        let request = request.header("host", HOST).header("origin", ORIGIN).header(KEY_HEADER, page.key.text());
        let response = fulcrum_sim_hosts::http::send(page.console.address(), request, body).await.unwrap();
        assert_ne!(response.header("content-security-policy"), "");
        response
    };

    for path in ["/lab/main.js", "/dom.js"] {
        assert!(send(Request::get(path), "").await.header("content-type").contains("text/javascript"), "{path}");
    }
    assert_eq!(send(Request::post("/lab/zones/a"), r#"{"up":true}"#).await.status, 200);
    for (request, body, expected) in [
        (Request::get("/"), "", "lab/main.js"),
        (Request::get("/lab/heal"), "", "WRONG_METHOD"),
        (Request::post("/lab/other"), "", "no such control"),
        (Request::post("/lab/write"), &" ".repeat(64 * 1024 + 1), "INVALID_BODY"),
    ] {
        let text = send(request, body).await.text().await.unwrap();
        assert!(text.contains(expected), "{expected} in {text}");
    }
    drop(page);
    lab.stop().await;
}

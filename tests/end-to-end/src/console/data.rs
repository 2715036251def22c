//! The console shows what happens in the cluster.

use super::support::{self, Page, TIMEOUT, find, get, json};
use fulcrum_console::Extension;
use fulcrum_test_support::eventually;
use fulcrum_types::NodeId;
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

fn has_problem(state: &Value, id: &str) -> bool {
    find(&state["problems"], "id", id).is_some()
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_page_shows_a_dead_node_its_failover_and_the_loss_certificate() {
    let mut cluster = support::cluster(3).await;
    let client = support::client(&cluster, None).await;
    support::keyspace(&cluster, &client, "feed", "async").await;
    let console = support::console(&cluster, |_| {}).await;
    let mut page = Page::of(get(&console, "/api/events").await);
    let is_complete = |state: &Value| state["headline"]["in_sync"] == 3 && state["headline"]["writable"] == 1;
    let state = page.until("all replicas are in sync", is_complete).await;
    let old = state["groups"][0]["primary"].as_u64().unwrap();

    cluster.crash_node(NodeId(old)).await;
    let is_down = |state: &Value| has_problem(state, "process-down");
    page.until("the node is a problem", is_down).await;
    let is_timed = |state: &Value| state["certificates"][0]["at_ms"].is_u64() && state["headline"]["writable"] == 1;
    let state = page.until("a certificate has the time of its failover", is_timed).await;
    assert!(state["failovers"][0]["at_ms"].as_u64() <= state["time_ms"].as_u64());

    let has_all_phases = |failover: &Value| failover["to"] != old && failover["first_write_ms"].is_f64();
    let writes = async {
        loop {
            // A write may fail during a failover.
            let _ = client.keyspace("feed").put("k", "w").await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        _ = page.until("the failover has all phases", |state| has_all_phases(&state["failovers"][0])) => {}
        () = writes => {}
    }

    cluster.restart_node(NodeId(old)).await.unwrap();
    let is_known = |state: &Value| state["certificates"][0]["extent_known"] == true && !is_down(state);
    page.until("the extent of the loss is known", is_known).await;

    cluster.stop_metadata();
    let no_store = |state: &Value| has_problem(state, "metadata-unreachable");
    let state = page.until("the store is a problem", no_store).await;
    assert_eq!(state["nodes"][0]["leased"], Value::Null);
    cluster.resume_metadata();
    page.until("the store is back", |state| !no_store(state)).await;
}

#[fulcrum_sim_hosts::test]
async fn keys_come_in_pages_and_their_reads_are_no_traffic() {
    let cluster = support::cluster(1).await;
    let client = support::client(&cluster, None).await;
    support::keyspace(&cluster, &client, "orders", "sync").await;
    let (orders, long) = (client.keyspace("orders"), "x".repeat(70_000));
    for (key, value) in [("a1", "<img onerror=alert(1)>"), ("a2", &long), ("a3", "")] {
        orders.put(key, value.to_owned()).within(TIMEOUT).await.unwrap();
    }
    let console = support::console(&cluster, |_| {}).await;
    let read = async |path: &str| {
        let response = get(&console, path).await;
        assert_eq!(response.header("content-type"), "application/json");
        (response.status == 200).then_some(json(response).await)
    };

    let path = "/api/keys?keyspace=orders&prefix=a&limit=2";
    let first = eventually!("the first page", read(path).await);
    assert_eq!(first["rows"][0]["value"]["text"], "<img onerror=alert(1)>");
    assert_eq!(first["rows"][1]["value"]["text"], long[..256]);
    let path = format!("{path}&after={}", first["next"].as_str().unwrap());
    let second = eventually!("the second page", read(&path).await);
    assert_eq!(second["rows"][0]["key"]["text"], "a3");
    assert_eq!((&second["rows"][1], &second["next"]), (&Value::Null, &Value::Null));

    let mut page = Page::of(get(&console, "/api/events").await);
    let state = page.until("the size", |state| state["keyspaces"][0]["keys"] == 4).await;
    assert!(find(&state["costs"], "level", "eventual").is_none());
    let path = "/api/value?keyspace=orders&key=a2&level=eventual";
    let one = eventually!("the value", read(path).await);
    assert_eq!(one["value"]["text"], long[..65_536]);
    assert_eq!((&one["value"]["length"], &one["receipt"]["asked"]), (&json!(70_000), &json!("eventual")));
    let is_measured = |cost: &Value| cost["answered"].is_f64();
    let has_cost = |state: &Value| find(&state["costs"], "level", "linearizable").is_some_and(is_measured);
    orders.get("a1").within(TIMEOUT).await.unwrap();
    let state = page.until("the cost of the client's read", has_cost).await;
    assert!(find(&state["costs"], "level", "eventual").is_none());

    orders.put((7, "tea"), "").within(TIMEOUT).await.unwrap();
    let tuples = eventually!("the tuple keys", read("/api/keys?keyspace=orders&prefix=(7)").await);
    assert_eq!(tuples["rows"][0]["key"]["text"], r#"(7, "tea")"#);
    let suggests = |page: Value| page["suggestion"] == "(7)";
    eventually!("a suggestion", read("/api/keys?keyspace=orders&prefix=7").await.is_some_and(suggests));

    assert_eq!(get(&console, "/api/value?keyspace=other&key=a").await.status, 404);
    let invalid = get(&console, "/api/value?keyspace=orders&key=a&level=strong").await;
    assert_eq!(invalid.status, 400);
    assert_eq!(json(invalid).await["error"]["action"], "fix_request");
}

/// An extension whose state is the number of polls.
#[derive(Default)]
struct PollCounter(AtomicU64);

impl Extension for PollCounter {
    fn state(&self) -> Value {
        self.0.fetch_add(1, Ordering::Relaxed).into()
    }

    fn routes(&self) -> axum::Router {
        axum::Router::new().route("/x", axum::routing::get("/lab/x"))
    }
}

#[fulcrum_sim_hosts::test]
async fn pages_share_their_polls_and_without_a_page_there_are_none() {
    let cluster = support::cluster(1).await;
    let counter = Arc::new(PollCounter::default());
    let console = support::console(&cluster, |options| options.extension = Some(counter.clone())).await;
    let polls_within_1_s = async || {
        let before = counter.0.load(Ordering::Relaxed);
        tokio::time::sleep(Duration::from_secs(1)).await;
        counter.0.load(Ordering::Relaxed) - before
    };
    assert_eq!(get(&console, "/lab/x").await.text().await.unwrap(), "/lab/x");
    assert_eq!(polls_within_1_s().await, 0);

    let started = tokio::time::Instant::now();
    let mut pages = Vec::new();
    for _ in 0..32 {
        pages.push(Page::of(get(&console, "/api/events").await));
    }
    for page in &mut pages {
        page.until("3 polls", |state| state["lab"].as_u64() >= Some(2)).await;
    }
    // A slow machine can only reduce the number of polls.
    let polls = u128::from(counter.0.load(Ordering::Relaxed));
    assert!(polls <= started.elapsed().as_millis() / 200 + 2, "{polls} polls");

    let rejected = get(&console, "/api/events").await;
    assert_eq!(rejected.status, 503);
    assert_eq!(json(rejected).await["error"]["code"], "TOO_MANY_PAGES");

    drop(pages);
    eventually!("the polls end", polls_within_1_s().await == 0);
    let reopen = async || Some(get(&console, "/api/events").await).filter(|response| response.status == 200);
    let mut page = Page::of(eventually!("a page opens again", reopen().await));
    page.until("a new poll", |state| state["lab"].as_u64() >= Some(3)).await;
}

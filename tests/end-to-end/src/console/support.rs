//! A cluster with a console, and requests to that console.

use fulcrum_client::{Client, Config, KeyspaceSpec, Token};
use fulcrum_console::{Console, ConsoleOptions, RunningConsole};
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions};
use fulcrum_test_support::async_http::{Request, Response};
use serde_json::Value;
use std::time::Duration;

/// The timeout is long because the test machine may be busy.
pub const TIMEOUT: Duration = Duration::from_secs(60);

pub async fn cluster(nodes: u64) -> LocalCluster {
    let options = LocalClusterOptions { nodes, ..LocalClusterOptions::default() };
    LocalCluster::start(options).await.unwrap()
}

/// Starts a console that polls every 200 ms.
pub async fn console(cluster: &LocalCluster, adjust: impl FnOnce(&mut ConsoleOptions)) -> RunningConsole {
    let mut options = ConsoleOptions::new("127.0.0.1:0".parse().unwrap());
    options.interval = Duration::from_millis(200);
    adjust(&mut options);
    Console::start(cluster.router(), options).await.unwrap()
}

pub async fn client(cluster: &LocalCluster, token: Option<&str>) -> Client {
    let mut config = Config::new(cluster.router_address().to_string());
    if let Some(token) = token {
        config = config.token(Token::new(token).unwrap());
    }
    Client::connect(config).await.unwrap()
}

/// Creates a keyspace with one group and a replica on each node, and writes the key `k`.
pub async fn keyspace(cluster: &LocalCluster, client: &Client, name: &str, mode: &str) {
    let spec = KeyspaceSpec {
        mode: Some(mode.to_owned()),
        groups: Some(1),
        replication_factor: Some(cluster.nodes().count() as u32),
        ..KeyspaceSpec::default()
    };
    client.admin().create_keyspace(name, spec).await.unwrap();
    client.keyspace(name).put("k", "v").within(TIMEOUT).await.unwrap();
}

/// Sends a request such as `GET /`, with these header lines.
pub async fn send(console: &RunningConsole, request: &str, headers: &[&str]) -> Response {
    let (method, path) = request.split_once(' ').unwrap();
    let mut request = Request::builder().method(method).uri(path);
    for line in headers {
        let (name, value) = line.split_once(": ").unwrap();
        request = request.header(name, value);
    }
    fulcrum_sim_hosts::http::send(console.address(), request, "").await.unwrap()
}

pub async fn get(console: &RunningConsole, path: &str) -> Response {
    fulcrum_sim_hosts::http::get(console.address(), path).await.unwrap()
}

pub async fn json(response: Response) -> Value {
    response.text().await.unwrap().parse().unwrap()
}

/// An open page: applies events to its state, as the page in a browser does.
pub struct Page {
    events: Response,
    /// The received bytes after the last applied event.
    unread: Vec<u8>,
    state: Value,
}

impl Page {
    pub fn of(events: Response) -> Self {
        assert_eq!(events.status, 200);
        Self { events, unread: Vec::new(), state: Value::Null }
    }

    /// Reads the remaining events to their end.
    pub async fn remaining_text(self) -> String {
        String::from_utf8_lossy(&self.unread).into_owned() + &self.events.text().await.unwrap()
    }

    /// Reads events until the state meets the condition, and returns that state.
    pub async fn until(&mut self, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
        let reading = async {
            while self.state.is_null() || !condition(&self.state) {
                self.apply_next().await;
            }
        };
        let read = tokio::time::timeout(TIMEOUT, reading).await;
        assert!(read.is_ok(), "timed out: {what}; the state is {}", self.state);
        self.state.clone()
    }

    async fn next_event(&mut self) -> String {
        loop {
            if let Some(end) = self.unread.windows(2).position(|pair| pair == b"\n\n") {
                return String::from_utf8(self.unread.drain(..end + 2).collect()).unwrap();
            }
            self.unread.extend(self.events.chunk().await.unwrap().expect("the events ended"));
        }
    }

    async fn apply_next(&mut self) {
        let event = self.next_event().await;
        let (name, data) = event.split_once("\ndata: ").unwrap();
        match (name, data.parse().unwrap()) {
            ("event: state", state) => self.state = state,
            ("event: change", Value::Object(fields)) => fields.into_iter().for_each(|(k, v)| self.change(&k, v)),
            _ => {}
        }
    }

    fn change(&mut self, field: &str, value: Value) {
        if field != "nodes" && field != "groups" {
            self.state[field] = value;
            return;
        }
        let known = self.state[field].as_array_mut().unwrap();
        for new in value.as_array().unwrap() {
            *known.iter_mut().find(|old| old["id"] == new["id"]).unwrap() = new.clone();
        }
    }
}

/// The first element of a list that has this value in this field.
pub fn find<'a>(list: &'a Value, field: &str, value: impl Into<Value>) -> Option<&'a Value> {
    let value = value.into();
    list.as_array()?.iter().find(|element| element[field] == value)
}

//! A cluster with a console, and a small HTTP client.

use fulcrum_client::{Client, Config, KeyspaceSpec, Token};
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions};
use fulcrum_router::console::{Console, ConsoleOptions, RunningConsole};
use serde_json::Value;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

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

/// A response whose body has not been read yet. The client speaks HTTP/1.0, so bodies are not chunked.
pub struct Response {
    pub status: u16,
    pub headers: String,
    body: BufReader<TcpStream>,
}

/// Sends a request such as `GET /`, with these header lines.
pub async fn send(console: &RunningConsole, request: &str, headers: &[&str]) -> Response {
    let mut stream = TcpStream::connect(console.address()).await.unwrap();
    let headers: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
    let request = format!("{request} HTTP/1.0\r\n{headers}\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let (mut body, mut headers) = (BufReader::new(stream), String::new());
    while !headers.ends_with("\r\n\r\n") {
        let read = tokio::time::timeout(TIMEOUT, body.read_line(&mut headers)).await;
        assert_ne!(read.unwrap().unwrap(), 0, "incomplete response: {headers}");
    }
    let status = headers.split(' ').nth(1).unwrap().parse().unwrap();
    Response { status, headers, body }
}

pub async fn get(console: &RunningConsole, path: &str) -> Response {
    send(console, &format!("GET {path}"), &["Host: localhost"]).await
}

impl Response {
    /// Reads the body to its end.
    pub async fn text(mut self) -> String {
        let mut text = String::new();
        let read = tokio::time::timeout(TIMEOUT, self.body.read_to_string(&mut text)).await;
        read.expect("the response does not end").unwrap();
        text
    }

    pub async fn json(self) -> Value {
        self.text().await.parse().unwrap()
    }
}

/// An open page: applies events to its state, as the page in a browser does.
pub struct Page {
    pub events: Response,
    state: Value,
}

impl Page {
    pub fn of(events: Response) -> Self {
        assert_eq!(events.status, 200);
        let state = Value::Null;
        Self { events, state }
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

    async fn apply_next(&mut self) {
        let mut event = String::new();
        while !event.ends_with("\n\n") {
            assert_ne!(self.events.body.read_line(&mut event).await.unwrap(), 0, "the events ended");
        }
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

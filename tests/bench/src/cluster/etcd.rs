//! The etcd cluster that Fulcrum is compared with. It has three members, and acknowledges a put after an fsync on a
//! majority.
//!
//! The callers share 16 connections to the leader, so that no member forwards requests. Reads are linearizable.

use super::driver::{self, CLIENTS, Sample, Turn};
use super::sandbox::{Sandbox, until_ready};
use super::work::{SCAN_ROWS, Work};
use crate::scenario::{self, VALUE};
use anyhow::{Result, bail};
use etcd_client::{Client, GetOptions, KeyValue, KvClient, Txn, TxnOp};
use fastrand::Rng;
use fulcrum_lab::ycsb::Caller;
use fulcrum_test_support::etcd;
use fulcrum_test_support::process::Process;
use futures::future::try_join_all;
use std::path::Path;

/// The error if etcd is not installed.
pub(super) const MISSING: &str =
    "cannot find etcd; run `cargo xtask bench`, which downloads it, or set FULCRUM_ETCD to its path";

const MEMBERS: usize = 3;
/// The quota of 8 GiB holds 10 million keys. The election timeout of 5 s prevents elections while the CPU is saturated.
const SETTINGS: &str = "--logger zap --log-level error --quota-backend-bytes 8589934592 --election-timeout 5000";
/// etcd's default limit of operations in one transaction.
const BATCH: u64 = 128;
const LOADERS: u64 = 8;

/// The processes of an etcd cluster.
struct Members {
    /// The client URL of each member.
    urls: Vec<String>,
    _servers: Vec<Process>,
}

impl Members {
    /// Starts the members, and waits for a leader.
    async fn start(sandbox: &Sandbox, program: &Path) -> Result<Self> {
        let mut members = Vec::new();
        for number in 1..=MEMBERS {
            let url = format!("http://127.0.0.1:{}", sandbox.port()?);
            let peer_url = format!("http://127.0.0.1:{}", sandbox.port()?);
            members.push((format!("etcd-{number}"), url, peer_url));
        }
        let cluster: Vec<String> = members.iter().map(|(name, _, url)| format!("{name}={url}")).collect();
        let cluster = cluster.join(",");
        let (mut urls, mut servers) = (Vec::new(), Vec::new());
        for (member, url, peer_url) in members {
            let mut command = etcd::member(program, &member, Path::new(&member), &url, &peer_url);
            command.args(["--initial-cluster", &cluster]).args(SETTINGS.split_whitespace());
            servers.push(sandbox.start(&member, command)?);
            urls.push(url);
        }
        let members = Self { urls, _servers: servers };
        until_ready("etcd", async || members.leader_url().await.map(drop)).await?;
        Ok(members)
    }

    /// Opens a new connection to the leader.
    async fn leader(&self) -> Result<Client> {
        Ok(Client::connect([self.leader_url().await?], None).await?)
    }

    async fn leader_url(&self) -> Result<&str> {
        for url in &self.urls {
            let mut client = Client::connect([url.as_str()], None).await?;
            let status = client.status().await?;
            if status.header().map(|header| header.member_id()) == Some(status.leader()) {
                return Ok(url);
            }
        }
        bail!("etcd has no leader")
    }
}

/// A running etcd cluster that holds the keys.
pub(super) struct Etcd {
    pub(super) version: String,
    members: Members,
    keys: u64,
}

impl Etcd {
    /// Starts the members and writes the keys.
    pub(super) async fn start(sandbox: &Sandbox, program: &Path, keys: u64) -> Result<Self> {
        let members = Members::start(sandbox, program).await?;
        let mut leader = members.leader().await?;
        let version = leader.status().await?.version().to_owned();
        try_join_all((0..LOADERS).map(|loader| fill(leader.kv_client(), loader, keys))).await?;
        Ok(Self { version, members, keys })
    }

    /// The URL of the current leader.
    pub(super) async fn leader_url(&self) -> Result<String> {
        self.members.leader_url().await.map(str::to_owned)
    }

    /// Returns a client for each caller. The clients share up to 16 new connections.
    async fn clients(&self, callers: usize) -> Result<Vec<KvClient>> {
        let url = self.members.leader_url().await?;
        let mut connections = Vec::new();
        for _ in 0..CLIENTS.min(callers) {
            let mut client = Client::connect([url], None).await?;
            // The client connects at its first call.
            client.status().await?;
            connections.push(client);
        }
        Ok(connections.iter().cycle().take(callers).map(Client::kv_client).collect())
    }

    /// Measures puts, gets or scans.
    pub(super) async fn measure(&self, turn: Turn) -> Result<Sample> {
        let clients = self.clients(turn.callers).await?;
        let callers = clients.into_iter().map(|client| EtcdCaller { client, work: turn.work, keys: self.keys });
        driver::measure(callers.collect::<Vec<_>>(), turn, || None).await
    }
}

/// Writes one loader's share of the keys.
async fn fill(mut client: KvClient, loader: u64, keys: u64) -> Result<()> {
    for first in (loader * BATCH..keys).step_by((LOADERS * BATCH) as usize) {
        let numbers = first..keys.min(first + BATCH);
        let puts = numbers.map(|number| TxnOp::put(scenario::key(number), VALUE, None));
        client.txn(Txn::new().and_then(puts.collect::<Vec<_>>())).await?;
    }
    Ok(())
}

struct EtcdCaller {
    client: KvClient,
    work: Work,
    keys: u64,
}

impl Caller for EtcdCaller {
    async fn call(&mut self, draw: &mut Rng) -> Result<()> {
        if self.work == Work::Scan {
            let first = draw.u64(..self.keys - SCAN_ROWS);
            let range = GetOptions::new().with_range(scenario::key(first + SCAN_ROWS));
            let got = self.client.get(scenario::key(first), Some(range)).await?;
            return scenario::check_values(got.kvs().iter().map(KeyValue::value), SCAN_ROWS);
        }
        let key = scenario::key(draw.u64(..self.keys));
        if self.work.is_get() {
            let got = self.client.get(key, None).await?;
            return scenario::check_values(got.kvs().iter().map(KeyValue::value), 1);
        }
        self.client.put(key, VALUE, None).await?;
        Ok(())
    }
}

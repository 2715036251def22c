//! The etcd cluster that Fulcrum is compared with. It has three members, and acknowledges a put after an fsync on a
//! majority.
//!
//! The callers share 16 connections to the leader, so that no member forwards requests. Gets are linearizable.

use super::driver::{self, CLIENTS, Sample, Turn};
use super::sandbox::{Sandbox, until_ready};
use super::work::Work;
use crate::scenario::{self, VALUE, VALUE_BYTES};
use anyhow::{Result, bail, ensure};
use etcd_client::{Client, KvClient, Txn, TxnOp};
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
        until_ready("etcd", async || members.leader().await.map(drop)).await?;
        Ok(members)
    }

    /// Opens a new connection to the leader.
    async fn leader(&self) -> Result<Client> {
        for url in &self.urls {
            let mut client = Client::connect([url.as_str()], None).await?;
            let status = client.status().await?;
            if status.header().map(|header| header.member_id()) == Some(status.leader()) {
                return Ok(client);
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

    /// Returns a client for each caller. The clients share up to 16 new connections.
    async fn clients(&self, callers: usize) -> Result<Vec<KvClient>> {
        let mut connections = Vec::new();
        for _ in 0..CLIENTS.min(callers) {
            connections.push(self.members.leader().await?);
        }
        Ok(connections.iter().cycle().take(callers).map(Client::kv_client).collect())
    }

    /// Measures puts or gets.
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
        let key = scenario::key(draw.u64(..self.keys));
        if self.work.is_get() {
            let got = self.client.get(key, None).await?;
            let found = got.kvs().first().is_some_and(|pair| pair.value().len() == VALUE_BYTES);
            ensure!(found, "a key has no value of {VALUE_BYTES} bytes");
        } else {
            self.client.put(key, VALUE, None).await?;
        }
        Ok(())
    }
}

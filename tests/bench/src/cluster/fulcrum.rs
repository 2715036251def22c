//! The Fulcrum cluster: three shard-nodes, one router, and one etcd member as the metadata store.
//!
//! All keyspaces have three replicas and the fsync policy `always`. The callers share 16 clients, and each client sends
//! its requests through the router. The services use their default settings, unless the environment overrides them.

use super::ClusterOptions;
use super::driver::{self, CLIENTS, CpuTimes, Sample, Turn};
use super::grpc;
use super::processes::{Processes, ROUTER};
use super::sandbox::{Sandbox, until_ready};
use super::work::{ACCOUNTS, HOT_ACCOUNTS, SCAN_ROWS, Work};
use crate::Plan;
use crate::process::{cpu_seconds, cpu_seconds_of, resident_mib_of};
use crate::scenario::{self, FEW_KEYS, VALUE_BYTES, annotate, balance};
use anyhow::{Result, ensure};
use bytes::Bytes;
use fastrand::Rng;
use fulcrum_client::{Client, Config, Keyspace, Pipeline, Range};
use fulcrum_lab::ycsb::Caller;
use futures::TryStreamExt;
use futures::future::try_join_all;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::Instant;

const NODES: u32 = 3;
const LARGE: &str = "large";
const SMALL: &str = "small";
const DEBIT: &str = "debit";
const CREDIT: &str = "credit";
/// Each keyspace and its number of groups. The two keyspaces that hold the accounts have 8 groups in total.
const KEYSPACES: [(&str, u32); 4] = [(LARGE, 8), (SMALL, 8), (DEBIT, 4), (CREDIT, 4)];

const DEADLINE: Duration = Duration::from_secs(20);
/// Deadline of each attempt to write after a restart. It limits the client's backoff.
const PROBE_WITHIN: Duration = Duration::from_secs(1);
const IDLE_FOR: Duration = Duration::from_secs(5);

/// A running Fulcrum cluster, filled with the benchmark's data: keys for puts and gets, and accounts for transfers.
pub(super) struct Fulcrum {
    /// The client for everything except the measured load.
    control: Client,
    clients: Vec<(Client, Pipeline)>,
    keys: u64,
    pub(super) processes: Processes,
    /// The transactions of each kind of work, by its name.
    attempts: Rc<RefCell<BTreeMap<&'static str, Attempts>>>,
}

/// Counts of committed and aborted attempts of transactions.
#[derive(Default)]
struct Attempts {
    commits: u32,
    /// By the name of the cause.
    aborts: BTreeMap<&'static str, u32>,
}

impl Fulcrum {
    /// Starts the processes, creates the keyspaces and fills them.
    pub(super) async fn start(sandbox: &Sandbox, options: &ClusterOptions, plan: Plan) -> Result<Self> {
        let processes = Processes::start(sandbox, options, NODES).await?;
        let config = Config::new(processes.router_address()).deadline(DEADLINE);
        let control = Client::connect(config.clone()).await?;

        for (name, groups) in KEYSPACES {
            let keyspace = scenario::keyspace(&control, name, plan.mode, NODES, groups).await?;
            match name {
                LARGE => scenario::fill(&keyspace, plan.keys, scenario::value()).await?,
                SMALL => scenario::fill(&keyspace, FEW_KEYS, scenario::value()).await?,
                _ => scenario::fill(&keyspace, ACCOUNTS, Bytes::from_static(b"0")).await?,
            }
        }
        let mut clients = Vec::new();
        for _ in 0..CLIENTS {
            let client = Client::connect(config.clone()).await?;
            let pipeline = client.pipeline();
            clients.push((client, pipeline));
        }
        Ok(Self { control, clients, keys: plan.keys, processes, attempts: Rc::default() })
    }

    /// Measures the workload of `turn`, which can be of any kind. Gets and puts use the large keyspace.
    pub(super) async fn measure(&self, turn: Turn) -> Result<Sample> {
        if matches!(turn.work, Work::GrpcPut | Work::GrpcGet) {
            let callers = grpc::callers(self.processes.router_address(), LARGE, self.keys, turn).await?;
            return driver::measure(callers, turn, || self.cpu_times()).await;
        }
        self.measure_in(LARGE, self.keys, turn).await
    }

    /// Measures gets or puts in the small keyspace.
    pub(super) async fn measure_few_keys(&self, turn: Turn) -> Result<Sample> {
        self.measure_in(SMALL, FEW_KEYS, turn).await
    }

    async fn measure_in(&self, keyspace: &str, keys: u64, turn: Turn) -> Result<Sample> {
        let clients = self.clients.iter().cycle().take(turn.callers);
        let callers = clients.map(|(client, pipeline)| FulcrumCaller {
            client: client.clone(),
            pipeline: pipeline.clone(),
            keyspace: client.keyspace(keyspace),
            value: scenario::value(),
            work: turn.work,
            keys,
            attempts: self.attempts.clone(),
        });
        driver::measure(callers.collect::<Vec<_>>(), turn, || self.cpu_times()).await
    }

    /// Returns the mean number of aborts per commit, by kind of work and by cause.
    pub(super) fn aborts_per_commit(&self) -> BTreeMap<&'static str, BTreeMap<&'static str, f64>> {
        let means = |all: &Attempts| {
            all.aborts.iter().map(|(cause, count)| (*cause, f64::from(*count) / f64::from(all.commits))).collect()
        };
        self.attempts.borrow().iter().map(|(work, all)| (*work, means(all))).collect()
    }

    /// Checks that the balances of all accounts sum to zero.
    pub(super) async fn check_balances(&self) -> Result<()> {
        let mut sum = 0;
        for name in [DEBIT, CREDIT] {
            let mut rows = Box::pin(self.control.keyspace(name).scan(Range::all()).rows());
            while let Some(row) = rows.try_next().await.map_err(annotate)? {
                sum += balance(Some(&row.value.value[..]))?;
            }
        }
        ensure!(sum == 0, "the balances in Fulcrum sum to {sum}, expected 0");
        Ok(())
    }

    /// Returns the resident memory of each node in MiB.
    pub(super) fn resident_mib(&self) -> Option<Vec<f64>> {
        self.processes.node_pids().map(|pid| resident_mib_of(pid).ok()).collect()
    }

    /// Kills all nodes and starts them again. Returns the time from their start until every group has accepted a put.
    pub(super) async fn restart(&mut self) -> Result<Duration> {
        let mut probes = BTreeMap::new();
        for (name, groups) in KEYSPACES {
            let keyspace = self.control.keyspace(name).within(PROBE_WITHIN);
            let (expected, mut number) = (probes.len() + groups as usize, 0_u64);
            while probes.len() < expected {
                let key = format!("probe{number}");
                let got = keyspace.get(&key).within(DEADLINE).send().await.map_err(annotate)?;
                probes.insert((name, got.receipt.group), (keyspace.clone(), key));
                number += 1;
            }
        }
        let nodes = self.processes.cluster.nodes();
        nodes.iter().for_each(|node| self.processes.cluster.kill(*node));
        let begun = Instant::now();
        nodes.iter().try_for_each(|node| self.processes.cluster.start(*node).map(drop))?;
        try_join_all(probes.into_values().map(|(keyspace, key)| first_put(keyspace, key))).await?;
        Ok(begun.elapsed())
    }

    /// Returns the CPU use of all nodes together during 5 s without requests, in percent of one core.
    pub(super) async fn idle_cpu_percent(&self) -> Option<f64> {
        self.processes.settle().await;
        Some(self.processes.busy_cores(IDLE_FOR).await? * 100.0)
    }

    fn cpu_times(&self) -> Option<CpuTimes> {
        Some(CpuTimes {
            client: cpu_seconds() * 1e6,
            router: cpu_seconds_of(self.processes.cluster.pid(ROUTER)?)? * 1e6,
            nodes: self.processes.node_cpu_seconds()? * 1e6,
        })
    }
}

/// Repeats a put until it succeeds. The value is 0, so that the sum of the balances stays the same.
async fn first_put(keyspace: Keyspace, key: String) -> Result<()> {
    until_ready("a restarted group", async || keyspace.put(&key, "0").send().await.map(drop).map_err(annotate)).await
}

struct FulcrumCaller {
    client: Client,
    pipeline: Pipeline,
    keyspace: Keyspace,
    value: Bytes,
    work: Work,
    keys: u64,
    attempts: Rc<RefCell<BTreeMap<&'static str, Attempts>>>,
}

impl Caller for FulcrumCaller {
    async fn call(&mut self, draw: &mut Rng) -> Result<()> {
        match self.work {
            Work::Put => scenario::put(&self.keyspace, draw.u64(..self.keys), self.value.clone()).await,
            Work::Get => scenario::get(&self.keyspace, draw.u64(..self.keys)).await,
            Work::PipelinedPut => self.pipelined_puts(draw).await,
            Work::PipelinedGet => self.pipelined_gets(draw).await,
            Work::GrpcPut | Work::GrpcGet => unreachable!("plain gRPC has its own callers"),
            Work::Scan => self.scan(draw.u64(..self.keys - SCAN_ROWS)).await,
            Work::Transfer | Work::Increments => self.transfer(draw, ACCOUNTS).await,
            Work::HotTransfer | Work::HotIncrements => self.transfer(draw, HOT_ACCOUNTS).await,
        }
    }
}

impl FulcrumCaller {
    async fn pipelined_puts(&self, draw: &mut Rng) -> Result<()> {
        let mut pending = Vec::with_capacity(self.work.depth());
        for _ in 0..self.work.depth() {
            let put = self.keyspace.put(scenario::key(draw.u64(..self.keys)), self.value.clone());
            pending.push(put.submit(&self.pipeline).await.map_err(annotate)?);
        }
        for response in pending {
            let written = response.await.map_err(annotate)?;
            ensure!(written.receipt.durable, "a write is not durable");
        }
        Ok(())
    }

    async fn pipelined_gets(&self, draw: &mut Rng) -> Result<()> {
        let mut pending = Vec::with_capacity(self.work.depth());
        for _ in 0..self.work.depth() {
            let get = self.keyspace.get(scenario::key(draw.u64(..self.keys)));
            pending.push(get.submit(&self.pipeline).await.map_err(annotate)?);
        }
        for response in pending {
            let got = response.await.map_err(annotate)?;
            let found = got.value.is_some_and(|value| value.value.len() == VALUE_BYTES);
            ensure!(found, "a key has no value of {VALUE_BYTES} bytes");
        }
        Ok(())
    }

    async fn scan(&self, first: u64) -> Result<()> {
        let range = Range::between(scenario::key(first), scenario::key(first + SCAN_ROWS));
        let rows: Vec<_> = self.keyspace.scan(range).limit(SCAN_ROWS).rows().try_collect().await.map_err(annotate)?;
        scenario::check_values(rows.iter().map(|row| &row.value.value[..]), SCAN_ROWS)
    }

    /// Draws two of the first `accounts` accounts. Increments both, or reads both in one round and then writes them.
    async fn transfer(&self, draw: &mut Rng, accounts: u64) -> Result<()> {
        let (from, to) = (&scenario::key(draw.u64(..accounts)), &scenario::key(draw.u64(..accounts)));
        let done = self
            .client
            .transactions()
            .attempts(u32::MAX)
            .run(async |t| -> Result<()> {
                if matches!(self.work, Work::Increments | Work::HotIncrements) {
                    t.increment(DEBIT, from, -1);
                    t.increment(CREDIT, to, 1);
                    return Ok(());
                }
                let found = t.get_many([(DEBIT, from), (CREDIT, to)]).await?;
                t.put(DEBIT, from, (balance(found[0].as_deref())? - 1).to_string());
                t.put(CREDIT, to, (balance(found[1].as_deref())? + 1).to_string());
                Ok(())
            })
            .await?;
        let mut attempts = self.attempts.borrow_mut();
        let all = attempts.entry(self.work.name()).or_default();
        all.commits += 1;
        for (cause, count) in done.retries {
            *all.aborts.entry(cause).or_default() += count;
        }
        Ok(())
    }
}

//! Measures a Fulcrum cluster of real processes beside its peers: etcd and Redis Cluster.
//!
//! All systems run during the whole scenario, and take turns within each round. One thread generates the load. A failed
//! operation fails the scenario, but a missed goal does not.
//!
//! Reading order: [`work`] lists the measurements, [`driver`] generates the load, [`processes`] runs Fulcrum, and
//! [`report`] prints the results. Each system has its own module, which states its settings.

pub(crate) mod feeds;
pub(crate) mod growth;
pub(crate) mod long_reads;
pub(crate) mod mirrors;
pub(crate) mod packages;

mod driver;
mod processes;
mod report;
mod sandbox;
mod work;

mod etcd;
mod fulcrum;
mod grpc;
mod postgres;
mod redis;

use crate::Plan;
use anyhow::{Context, Result, anyhow};
use clap::Args;
use driver::{Sample, Turn};
use etcd::Etcd;
use fulcrum::Fulcrum;
use redis::Redis;
use report::{CaseResult, Report};
use sandbox::{Sandbox, find_program};
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::PathBuf;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::LocalSet;
use work::{CASES, Case, System, Work};

/// Options of the scenario `cluster`.
#[derive(Args)]
pub(crate) struct ClusterOptions {
    /// Peers, separated by commas. A peer that is not installed is skipped. Only `packages` and `feeds` run
    /// `postgres`.
    /// `redis` runs valkey-server if it is on PATH, and otherwise redis-server.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', default_value = "etcd,redis,postgres")]
    #[arg(value_parser = ["none", "etcd", "redis", "postgres"])]
    peers: Vec<String>,
    /// Measure only this work in the scenario `cluster`. Repeat the flag to select more.
    #[arg(long, value_name = "NAME", value_enum)]
    work: Vec<Work>,
    /// Directory with fulcrum-shard-node and fulcrum-router. By default, the directory of this program.
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Path of etcd, which is both a peer and Fulcrum's metadata store.
    #[arg(long, value_name = "FILE", env = "FULCRUM_ETCD", default_value = "etcd")]
    etcd: PathBuf,
    /// The setting `memory` of each shard-node, in MiB. `growth` has a default of 1,024.
    #[arg(long, value_parser = clap::value_parser!(u64).range(32..=1 << 20))]
    #[arg(default_value_if("only", "growth", "1024"))]
    memory_mib: Option<u64>,
}

impl ClusterOptions {
    fn has_peer(&self, name: &str) -> bool {
        self.peers.iter().any(|peer| peer == name)
    }

    /// The directory with the programs of the services.
    fn programs(&self) -> Result<PathBuf> {
        match &self.programs {
            Some(directory) => Ok(std::path::absolute(directory)?),
            None => Ok(std::env::current_exe()?.with_file_name("")),
        }
    }
}

/// Runs the scenario and prints its report.
pub(crate) fn run(plan: Plan, options: &ClusterOptions, json: bool) -> Result<()> {
    let report = in_sandbox(async |sandbox| measure_all(sandbox, plan, options).await)?;
    print(&report, json)
}

fn print(report: &(impl Display + Serialize), json: bool) -> Result<()> {
    if json {
        println!("{}", serde_json::to_string_pretty(report)?);
    } else {
        print!("{report}");
    }
    Ok(())
}

/// Runs a scenario. Stops all servers and removes their data before it returns.
fn in_sandbox<T>(scenario: impl AsyncFnOnce(&Sandbox) -> Result<T>) -> Result<T> {
    // The clients use one thread, because moving requests between threads costs CPU time.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, until_signal(scenario))
}

/// Runs a scenario in a new sandbox. Turns a signal into an error, so that the servers and the sandbox are dropped.
async fn until_signal<T>(scenario: impl AsyncFnOnce(&Sandbox) -> Result<T>) -> Result<T> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let sandbox = Sandbox::new()?;
    let name = tokio::select! {
        biased;
        _ = interrupt.recv() => "SIGINT",
        _ = terminate.recv() => "SIGTERM",
        _ = hangup.recv() => "SIGHUP",
        report = Box::pin(scenario(&sandbox)) => return report,
    };
    Err(anyhow!("interrupted by {name}"))
}

async fn measure_all(sandbox: &Sandbox, plan: Plan, options: &ClusterOptions) -> Result<Report> {
    let mut cases = CASES.to_vec();
    cases.retain(|case| options.work.is_empty() || options.work.contains(&case.work));
    let mut systems = Systems::start(sandbox, plan, options, &cases).await?;
    let results = rounds(&systems, plan, &cases).await?;
    systems.fulcrum.check_balances().await?;
    eprintln!("restarting the shard-nodes ...");
    Ok(Report {
        mode: plan.mode.name(),
        keys: plan.keys,
        rounds: plan.rounds,
        round_ms: plan.round.as_millis(),
        results,
        aborts_per_commit: systems.fulcrum.aborts_per_commit(),
        versions: systems.versions(),
        resident_mib: systems.fulcrum.resident_mib(),
        restart_seconds: systems.fulcrum.restart().await?.as_secs_f64(),
        idle_cpu_percent: systems.fulcrum.idle_cpu_percent().await,
        skipped: systems.skipped.clone(),
    })
}

async fn rounds(systems: &Systems, plan: Plan, cases: &[Case]) -> Result<Vec<CaseResult>> {
    let mut samples: Vec<BTreeMap<System, Vec<Sample>>> = vec![BTreeMap::new(); cases.len()];
    let mut seed = 0;
    systems.fulcrum.processes.settle().await;
    for round in 1..=plan.rounds {
        eprintln!("round {round} of {} ...", plan.rounds);
        for (case, samples) in cases.iter().zip(&mut samples) {
            let turn = Turn { work: case.work, callers: case.callers, length: plan.round, seed };
            // Use new seeds for every case in every round. Old seeds would repeat keys that are already cached.
            seed += case.callers;
            let mut order = vec![System::Fulcrum];
            order.extend(case.peers.iter().map(|(peer, _)| *peer));
            if round.is_multiple_of(2) {
                order.reverse();
            }
            for system in order {
                let name = || format!("{}: {}, {} callers", system.name(), case.work.name(), case.callers);
                if let Some(sample) = systems.measure(system, turn).await.with_context(name)? {
                    samples.entry(system).or_default().push(sample);
                }
            }
        }
    }
    let results = cases.iter().zip(&samples);
    Ok(results.map(|(case, samples)| CaseResult::new(case, samples)).collect())
}

/// The running systems, filled with their keys.
struct Systems {
    fulcrum: Fulcrum,
    etcd: Option<Etcd>,
    redis: Option<Redis>,
    /// One line for each selected peer that is not installed.
    skipped: Vec<&'static str>,
}

impl Systems {
    /// Starts Fulcrum, and each selected peer that one of the cases needs.
    async fn start(sandbox: &Sandbox, plan: Plan, options: &ClusterOptions, cases: &[Case]) -> Result<Self> {
        let wanted = |name: &str, system: System| {
            let mut needed = cases.iter().flat_map(|case| case.peers);
            options.has_peer(name) && needed.any(|(peer, _)| *peer == system)
        };
        let etcd = find_program(&options.etcd).context(etcd::MISSING)?;
        let mut systems = Self {
            fulcrum: Fulcrum::start(sandbox, options, plan).await?,
            etcd: None,
            redis: None,
            skipped: Vec::new(),
        };
        if wanted("etcd", System::Etcd) {
            eprintln!("starting etcd ...");
            systems.etcd = Some(Etcd::start(sandbox, &etcd, plan.keys).await?);
        }
        if wanted("redis", System::Redis) {
            eprintln!("starting Redis ...");
            systems.redis = Redis::start(sandbox, plan.keys).await?;
            systems.skipped.extend(systems.redis.is_none().then_some(redis::MISSING));
        }
        Ok(systems)
    }

    /// Measures one system. Returns `None` if the system does not run.
    async fn measure(&self, system: System, turn: Turn) -> Result<Option<Sample>> {
        let sample = match (system, &self.etcd, &self.redis) {
            (System::Fulcrum, ..) => self.fulcrum.measure(turn).await?,
            (System::FewKeys, ..) => self.fulcrum.measure_few_keys(turn).await?,
            (System::Etcd, Some(etcd), _) => etcd.measure(turn).await?,
            (System::Redis, _, Some(redis)) => redis.measure(turn).await?,
            _ => return Ok(None),
        };
        self.fulcrum.processes.settle().await;
        Ok(Some(sample))
    }

    fn versions(&self) -> BTreeMap<&'static str, String> {
        let versions = [
            (System::Etcd, self.etcd.as_ref().map(|etcd| &etcd.version)),
            (System::Redis, self.redis.as_ref().map(|redis| &redis.version)),
        ];
        let running = versions.into_iter().filter_map(|(peer, version)| Some((peer.name(), version?.clone())));
        running.collect()
    }
}

//! Measures the common calls of the packages for Python, TypeScript and Go, each beside the system that a user would
//! choose instead. One [`caller`] runs at a time.
//!
//! Every system has three copies. Fulcrum and its peer take turns within each round. A wrong result fails the scenario.

pub(super) mod caller;
mod report;

use super::etcd::{self, Etcd};
use super::postgres::{self, Postgres};
use super::processes::Processes;
use super::redis::{self, Redis};
use super::sandbox::{Sandbox, find_program};
use super::work::System;
use super::{ClusterOptions, in_sandbox, print};
use crate::Plan;
use crate::scenario::{self, VALUE_BYTES, annotate, balance};
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use caller::{Caller, LANGUAGES, Language};
use clap::Args;
use fulcrum_client::Range;
use futures::TryStreamExt;
use report::{CallResult, Report};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

const NODES: u32 = 3;
const GROUPS: u32 = 8;
const ACCOUNTS: &str = "accounts";
/// Reads two balances in a transaction, and moves 1 from the first half of the accounts to the second.
const TRANSFER: &str = "transfer";

/// Each call: its name for the callers, its name in the report, and its peer.
const CALLS: [(&str, &str, System); 6] = [
    ("get", "get", System::Redis),
    ("put", "durable put", System::Redis),
    ("batch", "batch of 10 gets", System::Redis),
    ("scan", "scan of 100 rows", System::Postgres),
    (TRANSFER, "transfer", System::Postgres),
    ("lock", "free lock and its release", System::Etcd),
];

/// Options of the scenarios `packages` and `mirrors`.
#[derive(Args)]
#[command(next_help_heading = "Options of the scenarios `packages` and `mirrors`")]
pub(crate) struct PackagesOptions {
    /// Directory that `cargo xtask bench --install` has filled. By default, ../bench from this program.
    #[arg(long, value_name = "DIR")]
    callers: Option<PathBuf>,
}

impl PackagesOptions {
    /// The folder of the callers.
    pub(super) fn folder(&self) -> Result<PathBuf> {
        Ok(self.callers.clone().unwrap_or(std::env::current_exe()?.with_file_name("../bench")))
    }
}

/// Runs the scenario and prints its report.
pub(crate) fn run(plan: Plan, cluster: &ClusterOptions, options: &PackagesOptions, json: bool) -> Result<()> {
    let folder = options.folder()?;
    let (installed, missing): (Vec<_>, Vec<_>) = LANGUAGES.iter().partition(|it| it.is_installed(&folder));
    ensure!(!installed.is_empty(), "cannot find a caller in {}; run `cargo xtask bench --install`", folder.display());

    let report = in_sandbox(async |sandbox| {
        let mut systems = Systems::start(sandbox, plan, cluster).await?;
        let mut results = Vec::new();
        for language in installed {
            results.extend(systems.measure(&folder, language, plan).await?);
        }
        systems.check_balances().await?;
        let mut notes = systems.notes;
        notes.extend(missing.iter().map(|it| format!("skipped {}: run `cargo xtask bench --install`", it.name)));
        Ok(Report { results, notes })
    })?;
    print(&report, json)
}

/// The running systems, filled with their keys.
struct Systems {
    fulcrum: Processes,
    postgres: Option<Postgres>,
    _redis: Option<Redis>,
    _etcd: Option<Etcd>,
    /// The name of each running system for the callers, and its address.
    addresses: BTreeMap<System, (&'static str, String)>,
    /// The number of transfers that the callers of each system have reported.
    transfers: BTreeMap<System, i64>,
    notes: Vec<String>,
}

impl Systems {
    async fn start(sandbox: &Sandbox, plan: Plan, options: &ClusterOptions) -> Result<Self> {
        let fulcrum = Processes::start(sandbox, options, NODES).await?;
        for (name, value) in [("records", scenario::value()), (ACCOUNTS, Bytes::from_static(b"0"))] {
            let keyspace = scenario::keyspace(&fulcrum.client, name, plan.mode, NODES, GROUPS).await?;
            scenario::fill(&keyspace, plan.keys, value).await?;
        }
        let mut addresses = BTreeMap::from([(System::Fulcrum, ("fulcrum", fulcrum.router_address().to_owned()))]);
        let Plan { rounds, round, keys, mode } = plan;
        let mut notes = vec![
            format!("Fulcrum: {}, {NODES} replicas, {GROUPS} groups, {keys} keys of {VALUE_BYTES} bytes", mode.name()),
            format!("rounds: {rounds} of {} ms; each time is the median of their mean times", round.as_millis()),
        ];

        eprintln!("starting the peers ...");
        let (mut redis, mut postgres, mut etcd) = (None, None, None);
        if options.has_peer("redis") {
            redis = Redis::start_unsharded(sandbox, keys).await?;
            addresses.extend(redis.as_ref().map(|redis| (System::Redis, ("redis", redis.url()))));
            let version = redis.as_ref().map(|redis| format!("version of Redis: {}", redis.version));
            notes.push(version.unwrap_or(redis::MISSING.to_owned()));
        }
        if options.has_peer("postgres") {
            postgres = Postgres::start(sandbox, keys).await?;
            addresses.extend(postgres.as_ref().map(|it| (System::Postgres, ("postgres", it.url.clone()))));
            let version = postgres.as_ref().map(|it| it.query("show server_version")).transpose()?;
            notes.push(version.map_or(postgres::MISSING.to_owned(), |it| format!("version of PostgreSQL: {it}")));
        }
        if options.has_peer("etcd") {
            let program = find_program(&options.etcd).context(etcd::MISSING)?;
            let etcd = etcd.insert(Etcd::start(sandbox, &program, 0).await?);
            addresses.insert(System::Etcd, ("etcd", etcd.leader_url().await?));
            notes.push(format!("version of etcd: {}; only Go has an official client", etcd.version));
        }
        Ok(Self { fulcrum, postgres, _redis: redis, _etcd: etcd, addresses, transfers: BTreeMap::new(), notes })
    }

    /// Measures all calls of one language.
    async fn measure(&mut self, folder: &Path, language: &Language, plan: Plan) -> Result<Vec<CallResult>> {
        eprintln!("measuring {} ...", language.name);
        let mut callers = BTreeMap::new();
        for (system, (name, address)) in &self.addresses {
            if *system != System::Etcd || language.has_etcd_client {
                callers.insert(*system, Caller::start(folder, language, name, address, plan.keys)?);
            }
        }
        let mut times: BTreeMap<_, Vec<f64>> = BTreeMap::new();
        // Round 0 does not count. In it, the callers start and connect, and Node compiles their code.
        for round in 0..=plan.rounds {
            for (call, _, peer) in CALLS {
                let order = if round.is_multiple_of(2) { [peer, System::Fulcrum] } else { [System::Fulcrum, peer] };
                for system in order {
                    let Some(caller) = callers.get_mut(&system) else { continue };
                    let name = || format!("{}: {call} in {}", system.name(), language.name);
                    let (count, mean_us) = caller.repeat(call, plan.round).await.with_context(name)?;
                    if call == TRANSFER {
                        *self.transfers.entry(system).or_default() += count;
                    }
                    times.entry((call, system)).or_default().extend((round > 0).then_some(mean_us));
                    if system == System::Fulcrum {
                        self.fulcrum.settle().await;
                    }
                }
            }
        }
        let of = |call, system| times.get(&(call, system)).map(Vec::as_slice).unwrap_or_default();
        let result = |(call, title, peer): (_, _, System)| {
            CallResult::new(title, language.name, of(call, System::Fulcrum), peer.name(), of(call, peer))
        };
        Ok(CALLS.map(result).into())
    }

    /// Checks that each reported transfer has changed two balances exactly once.
    async fn check_balances(&self) -> Result<()> {
        let (mut paid, mut received) = (0, 0);
        let mut rows = Box::pin(self.fulcrum.client.keyspace(ACCOUNTS).scan(Range::all()).rows());
        while let Some(row) = rows.try_next().await.map_err(annotate)? {
            let balance = balance(Some(&row.value.value[..]))?;
            paid -= balance.min(0);
            received += balance.max(0);
        }
        self.check_sums(System::Fulcrum, paid, received)?;

        let Some(postgres) = &self.postgres else { return Ok(()) };
        let paid = postgres.query("select -sum(least(balance, 0)) from accounts")?.parse()?;
        let received = postgres.query("select sum(greatest(balance, 0)) from accounts")?.parse()?;
        self.check_sums(System::Postgres, paid, received)
    }

    fn check_sums(&self, system: System, paid: i64, received: i64) -> Result<()> {
        let (name, count) = (system.name(), self.transfers[&system]);
        ensure!([paid, received] == [count; 2], "{count} transfers in {name} paid {paid} and received {received}");
        Ok(())
    }
}

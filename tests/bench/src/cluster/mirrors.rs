//! Measures mirrors: the reads and the load in each package, the cost of idle mirrors, and the share of hits.
//!
//! The packages run as [callers](super::packages::caller), beside one Redis primary with two replicas. A mirror or cache
//! has 10,000 keys, and is filled before each turn. [`cluster_rows`] has the measurements that need only one package.

mod cluster_rows;
pub(crate) mod rust_caller;

use super::packages::PackagesOptions;
use super::packages::caller::{Caller, LANGUAGES, Language, RUST};
use super::processes::Processes;
use super::redis::{self, Redis};
use super::sandbox::Sandbox;
use super::{ClusterOptions, in_sandbox};
use crate::Plan;
use crate::process::{peak_mib_of, resident_mib_of};
use crate::report::{Row, median, table};
use crate::scenario::{self, VALUE_BYTES};
use anyhow::{Context, Result};
use futures::future::try_join_all;
use std::path::PathBuf;
use std::time::Duration;

const NODES: u32 = 3;
const GROUPS: u32 = 8;
const KEYSPACE: &str = "records";
/// The prefix of the first 10,000 keys.
const HOT_PREFIX: &str = "user00000000";
const MAX_STALE: Duration = Duration::from_secs(2);
/// A caller makes one load or scan in this time.
const ONE_CALL: Duration = Duration::from_millis(10);

/// A call on the keys of the mirror.
struct HotCall {
    /// Its name for the callers follows `mirror-`, or `tracked-` for a client of Redis with a cache.
    kind: &'static str,
    title: &'static str,
    processes: usize,
    /// A turn lasts for so many rounds' time. Several processes do not begin at the same moment.
    length: u32,
    /// The greatest share of the time of the plain client, and of that of the client with tracking.
    bounds: Option<[f64; 2]>,
}

const PROCESSES_MAX: usize = 4;
const CALLS: [HotCall; 3] = [
    HotCall { kind: "get", title: "get", processes: 1, length: 1, bounds: Some([0.1, 1.0]) },
    HotCall { kind: "batch", title: "batch of 10", processes: 1, length: 1, bounds: Some([0.2, 1.0]) },
    HotCall { kind: "mix", title: "5 % puts, 4 processes", processes: PROCESSES_MAX, length: 3, bounds: None },
];

/// Runs the scenario. After an error, it prints the rows so far.
pub(crate) fn run(plan: Plan, cluster: &ClusterOptions, options: &PackagesOptions) -> Result<Vec<Row>> {
    let folder = options.folder()?;
    let mut rows = Vec::new();
    let measure =
        async |sandbox: &Sandbox| Systems::start(sandbox, plan, cluster, folder).await?.measure(&mut rows).await;
    in_sandbox(measure).inspect_err(|_| eprint!("{}", table(&rows)))?;
    Ok(rows)
}

/// The running systems, filled with their keys.
struct Systems {
    plan: Plan,
    /// The folder of the callers.
    folder: PathBuf,
    fulcrum: Processes,
    redis: Option<Redis>,
}

impl Systems {
    async fn start(sandbox: &Sandbox, plan: Plan, options: &ClusterOptions, folder: PathBuf) -> Result<Self> {
        let fulcrum = Processes::start(sandbox, options, NODES).await?;
        let keyspace = scenario::keyspace(&fulcrum.client, KEYSPACE, plan.mode, NODES, GROUPS).await?;
        scenario::fill(&keyspace, plan.keys, scenario::value()).await?;
        fulcrum.settle().await;

        let mut redis = None;
        if options.has_peer("redis") {
            redis = Redis::start_unsharded(sandbox, scenario::FEW_KEYS).await?;
            let version = redis.as_ref().map(|redis| format!("version of Redis: {}", redis.version));
            eprintln!("{}", version.as_deref().unwrap_or(redis::MISSING));
        }
        Ok(Self { plan, folder, fulcrum, redis })
    }

    async fn measure(&self, rows: &mut Vec<Row>) -> Result<()> {
        for language in [&RUST].into_iter().chain(&LANGUAGES) {
            if !language.is_installed(&self.folder) {
                eprintln!("skipped {}: run `cargo xtask bench --install`", language.name);
                continue;
            }
            eprintln!("measuring {} ...", language.name);
            rows.extend(self.reads(language).await.context(language.name)?);
            rows.extend(self.load(language).await.context(language.name)?);
        }
        eprintln!("measuring hits ...");
        rows.extend(cluster_rows::hits(&self.fulcrum).await?);
        eprintln!("measuring idle mirrors ...");
        rows.extend(cluster_rows::idle(&self.fulcrum).await?);
        Ok(())
    }

    fn caller(&self, language: &Language, system: &str, address: &str) -> Result<Caller> {
        Caller::start(&self.folder, language, system, address, self.plan.keys)
    }

    /// Compares each of the [`CALLS`] with the plain client of Redis, and with the one with tracking.
    async fn reads(&self, language: &Language) -> Result<Vec<Row>> {
        let start_all = |system: &str, address: &str| -> Result<Vec<Caller>> {
            (0..PROCESSES_MAX).map(|_| self.caller(language, system, address)).collect()
        };
        let mut own = start_all("fulcrum", self.fulcrum.router_address())?;
        let mut peer = self.redis.as_ref().map(|redis| start_all("redis", &redis.url())).transpose()?;

        let mut rows = Vec::new();
        for call in &CALLS {
            let [mut own_us, mut plain_us, mut tracked_us] = [const { Vec::new() }; 3];
            for _ in 0..self.plan.rounds {
                own_us.push(self.turn(&mut own, "mirror", call).await?);
                self.fulcrum.settle().await;
                let Some(peer) = &mut peer else { continue };
                plain_us.push(self.turn(peer, "mirror", call).await?);
                if language.has_tracking_client {
                    tracked_us.push(self.turn(peer, "tracked", call).await?);
                }
            }
            rows.extend(read_rows(call, language.name, own_us, [plain_us, tracked_us]));
        }
        Ok(rows)
    }

    /// Returns the mean time of a call in microseconds.
    async fn turn(&self, callers: &mut [Caller], client: &str, call: &HotCall) -> Result<f64> {
        let (name, length) = (format!("{client}-{}", call.kind), self.plan.round * call.length);
        let turns = callers[..call.processes].iter_mut().map(|caller| caller.repeat(&name, length));
        let results = try_join_all(turns).await.with_context(|| name.clone())?;
        let calls: i64 = results.iter().map(|(count, _)| count).sum();
        Ok(results.iter().map(|(count, mean_us)| *count as f64 * mean_us).sum::<f64>() / calls as f64)
    }

    /// Compares a mirror of all keys with a scan. The memory is what the first load adds to the peak of a new process.
    async fn load(&self, language: &Language) -> Result<[Row; 2]> {
        let mut caller = self.caller(language, "fulcrum", self.fulcrum.router_address())?;
        caller.repeat("get", ONE_CALL).await?;
        let before_mib = resident_mib_of(caller.pid()?)?;
        caller.repeat("load", ONE_CALL).await.context("load")?;
        let added_mib = peak_mib_of(caller.pid()?)? - before_mib;

        let (mut load_ms, mut scan_ms) = (Vec::new(), Vec::new());
        for _ in 0..self.plan.rounds {
            scan_ms.push(caller.repeat("scanall", ONE_CALL).await.context("scanall")?.1 / 1e3);
            load_ms.push(caller.repeat("load", ONE_CALL).await.context("load")?.1 / 1e3);
        }
        let (load_ms, scan_ms, keys) = (median(load_ms), median(scan_ms), self.plan.keys);
        let name = format!("{}: load of {keys} keys", language.name);
        let bytes_max = 3 * (scenario::key(0).len() + VALUE_BYTES) + 200;
        let bytes = added_mib * f64::from(1 << 20) / keys as f64;
        Ok([
            Row::new(&name, load_ms / scan_ms, "of a scan", format!("{load_ms:.0} ms; {scan_ms:.0} ms")).at_most(2.0),
            Row::new(&format!("{name}, memory"), bytes, "B per key", format!("{added_mib:.0} MiB at the peak"))
                .at_most(bytes_max as f64),
        ])
    }
}

/// Returns one row for each client of Redis that has run, or only the mirror's time.
fn read_rows(call: &HotCall, language: &str, own_us: Vec<f64>, peers_us: [Vec<f64>; 2]) -> Vec<Row> {
    let (name, own_us) = (format!("{language}: {}", call.title), median(own_us));
    let mut rows = Vec::new();
    for (index, (peer_us, unit)) in peers_us.into_iter().zip(["of plain", "of tracking"]).enumerate() {
        if !peer_us.is_empty() {
            let peer_us = median(peer_us);
            let row = Row::new(&name, own_us / peer_us, unit, format!("{own_us:.2} us; {peer_us:.2} us"));
            rows.push(Row { bound: call.bounds.map(|bounds| bounds[index]), ..row });
        }
    }
    if rows.is_empty() {
        rows.push(Row::new(&name, own_us, "us", "no peer".to_owned()));
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_client_of_the_peer_has_its_own_bound() {
        let verdicts = |call, peers_us| {
            let rows = read_rows(call, "Go", vec![9.0, 3.0, 1.0], peers_us);
            Vec::from_iter(rows.iter().map(|row| (row.measured, row.passes())))
        };
        assert_eq!(verdicts(&CALLS[0], [vec![60.0], vec![2.0]]), [(0.05, Some(true)), (1.5, Some(false))]);
        assert_eq!(verdicts(&CALLS[2], [vec![1.0], vec![]]), [(3.0, None)]);
        assert_eq!(verdicts(&CALLS[0], [vec![], vec![]]), [(3.0, None)]);
    }
}

//! Compares what a cluster reports about its trade-offs with what its clients measure.
//!
//! Each topology gets its own cluster, with one node and one router in each of three zones. [`choices`] checks the
//! predictions of `fulcrum advise`, and [`staleness`] checks the routers' metrics of staleness.

mod choices;
mod metrics;
mod requests;
mod staleness;

use super::processes::Processes;
use super::sandbox::{KeptLogs, Sandbox};
use super::zones::{A, B, C, RoundTrips, Zone};
use super::{ClusterOptions, until_signal};
use crate::Plan;
use crate::report::{self, Bar, Row};
use anyhow::{Context, Result, bail, ensure};
use clap::{Args, ValueEnum};
use fulcrum_client::Client;
use fulcrum_test_support::cluster::Member;
use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::str::FromStr;

/// The default topologies, in the form of `--topology`.
const TOPOLOGIES: &[&str] = &["regions/30,80,60/b:10/a,c", "city/2,4,4/c:15/a,b,c", "ocean/140,20,150/a:5/b,c"];
/// The node and the router of a zone have the number of that zone.
const ZONES: [Zone; 3] = [A, B, C];
const REPLICAS: u32 = 3;

/// Options of the scenario `advice`.
#[derive(Args)]
#[command(next_help_heading = "Options of the scenario `advice`")]
pub(crate) struct AdviceOptions {
    /// A name, the round trips, the zone of the slow disk with its delay per fsync, and the zones with clients. Times
    /// are in milliseconds. Repeat the flag to run more topologies.
    #[arg(long, value_name = "NAME/AB,AC,BC/ZONE:DELAY/ZONES", default_values = TOPOLOGIES)]
    topology: Vec<Topology>,
    /// What to compare with the clients' measurements, separated by commas. Name `groups` first, because its keyspaces
    /// get equally placed primaries only in an empty cluster.
    #[arg(long, value_name = "NAMES", value_enum, value_delimiter = ',')]
    #[arg(default_value = "groups,choices,stale-reads,visibility")]
    compare: Vec<Part>,
    /// Directory for the output of `fulcrum advise`, all compared values, and the logs of the processes.
    #[arg(long, value_name = "DIR", default_value = "target/advice")]
    advice_out: PathBuf,
}

#[derive(Clone, Copy, ValueEnum)]
enum Part {
    Choices,
    Groups,
    StaleReads,
    Visibility,
}

#[derive(Clone)]
struct Topology {
    name: String,
    round_trips: RoundTrips,
    slow_zone: Zone,
    fsync_delay_ms: u32,
    /// At least one zone. The primaries start in the first.
    client_zones: Vec<Zone>,
}

impl FromStr for Topology {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let [name, round_trips, slow_zone, delay, clients] = text.split(['/', ':']).collect::<Vec<_>>()[..] else {
            bail!("give four parts, such as {}", TOPOLOGIES[0]);
        };
        let zone = |letter: &str| match letter {
            "a" => Ok(A),
            "b" => Ok(B),
            "c" => Ok(C),
            _ => bail!("unknown zone '{letter}'; use a, b or c"),
        };
        Ok(Self {
            name: name.to_owned(),
            round_trips: round_trips.parse()?,
            slow_zone: zone(slow_zone)?,
            fsync_delay_ms: delay.parse()?,
            client_zones: clients.split(',').map(zone).collect::<Result<_>>()?,
        })
    }
}

/// Runs the scenario. Returns a row for each measure and topology, and then the cells that have missed their bounds.
pub(crate) fn run(plan: Plan, cluster: &ClusterOptions, options: &AdviceOptions) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    let mut misses = Vec::new();
    for topology in &options.topology {
        let out = options.advice_out.join(&topology.name);
        fs::create_dir_all(&out).with_context(|| format!("cannot create {}", out.display()))?;
        let measures = crate::runtime()?.block_on(until_signal(async |sandbox: &Sandbox| {
            let _logs = KeptLogs { sandbox, to: &out };
            Site::start(sandbox, cluster, topology, out.clone()).await?.measure(plan, &options.compare).await
        }))?;

        rows.extend(measures.iter().map(|measure| measure.summary(&topology.name)));
        let cells: Vec<Row> = measures.into_iter().flat_map(|measure| measure.cells).collect();
        fs::write(out.join("cells.txt"), report::table(&cells))?;
        for cell in cells.into_iter().filter(|cell| cell.passes() == Some(false)) {
            // Only the summaries decide the exit code.
            misses.push(Row { name: format!("missed in {}: {}", topology.name, cell.name), bar: None, ..cell });
        }
    }
    Ok([rows, misses].concat())
}

/// Comparisons of one kind. Each cell holds an error and its bound.
struct Measure {
    name: String,
    /// The share of the cells that must pass.
    percent_min: f64,
    cells: Vec<Row>,
}

impl Measure {
    fn summary(&self, topology: &str) -> Row {
        let passed = self.cells.iter().filter(|cell| cell.passes() == Some(true)).count();
        let percent = 100.0 * passed as f64 / self.cells.len() as f64;
        let detail = format!("{passed} of {} cells", self.cells.len());
        Row::new(&format!("{topology}: {}", self.name), percent, "%", detail).bar(Bar::AtLeast(self.percent_min))
    }
}

/// The permitted error of a value: a share of the clients' measurement, or an absolute amount if that is more.
struct Tolerance {
    share: f64,
    absolute: f64,
    unit: &'static str,
}

impl Tolerance {
    /// Compares two values. The cell misses its bound if the cluster has reported none.
    fn cell(&self, name: &str, reported: Option<f64>, measured: f64, basis: &str) -> Row {
        let reported = reported.unwrap_or(f64::NAN);
        let bound = (100.0 * self.absolute.max(self.share * measured)).floor() / 100.0;
        let detail = format!("cluster {reported:.1}, clients {measured:.1}; {basis}");
        Row::new(name, (reported - measured).abs(), self.unit, detail).bar(Bar::AtMost(bound))
    }
}

/// The running cluster of a topology.
struct Site {
    topology: Topology,
    processes: Processes,
    /// A client of each zone's router.
    clients: BTreeMap<Zone, Client>,
    out: PathBuf,
}

impl Site {
    async fn start(sandbox: &Sandbox, options: &ClusterOptions, topology: &Topology, out: PathBuf) -> Result<Self> {
        let failpoints = sandbox.path().join("failpoints");
        fs::write(&failpoints, format!("sync delay {}", topology.fsync_delay_ms))?;

        let mut processes = Processes::start_store(sandbox, options, Some(topology.round_trips), None).await?;
        for zone in ZONES {
            let node = processes.add_node(sandbox, options, zone, zone).await?;
            if zone == topology.slow_zone {
                node.environment.push(("FULCRUM__SHARD_NODE__FAILPOINTS", failpoints.clone().into()));
            }
            processes.restart(Member::Node(zone))?;
        }

        let mut clients = BTreeMap::new();
        for zone in ZONES {
            clients.insert(zone, processes.add_router(sandbox, Some(zone)).await?);
        }
        Ok(Self { topology: topology.clone(), processes, clients, out })
    }

    async fn measure(&self, plan: Plan, parts: &[Part]) -> Result<Vec<Measure>> {
        let mut measures = Vec::new();
        for part in parts {
            match part {
                Part::Choices => measures.extend(choices::compare(self, &choices::ONE_GROUP, plan.round).await?),
                Part::Groups => measures.extend(choices::compare(self, &choices::SEVERAL_GROUPS, plan.round).await?),
                Part::StaleReads => measures.push(staleness::compare_stale_reads(self, 5 * plan.round).await?),
                Part::Visibility => measures.push(staleness::compare_visibility(self).await?),
            }
        }
        Ok(measures)
    }

    /// Runs a command line of `fulcrum`, and returns its output. It does not block the thread of the proxies.
    async fn run(&self, line: &str) -> Result<String> {
        let mut command = Command::new(self.processes.cluster.programs.join("fulcrum"));
        command.args(line.split_whitespace().skip(1)).args(["--router", self.processes.router_address()]);
        let output = tokio::task::spawn_blocking(move || command.output()).await?;
        let output = output.with_context(|| format!("cannot start `{line}`"))?;
        let text = String::from_utf8(output.stdout)?;
        ensure!(output.status.success(), "`{line}` failed: {text}{}", String::from_utf8_lossy(&output.stderr));
        Ok(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cell_passes_within_the_larger_tolerance_and_never_without_a_value() {
        let tolerance = Tolerance { share: 0.15, absolute: 2.0, unit: "ms" };
        let passes = |reported, measured| tolerance.cell("", reported, measured, "").passes() == Some(true);
        assert!(passes(Some(2.9), 1.0) && passes(Some(86.0), 100.0));
        assert!(!passes(Some(3.1), 1.0) && !passes(Some(84.0), 100.0) && !passes(None, 0.0));
    }
}

//! The report of the scenario `cluster`, as text of at most 120 columns or as JSON.

use super::driver::{CpuTimes, Sample};
use super::work::{Case, System};
use crate::report::{Ratio, median};
use crate::scenario::VALUE_BYTES;
use fulcrum_terminal::{Paint, Table};
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};

/// All results. Values that come from `/proc` are `None` if it does not exist.
#[derive(Default, Serialize)]
pub(super) struct Report {
    pub(super) mode: &'static str,
    pub(super) keys: u64,
    pub(super) rounds: u32,
    pub(super) round_ms: u128,
    pub(super) results: Vec<CaseResult>,
    /// Mean number of aborts per committed transaction, by kind of work and by cause.
    pub(super) aborts_per_commit: BTreeMap<&'static str, BTreeMap<&'static str, f64>>,
    /// The version of each system that Fulcrum was compared with.
    pub(super) versions: BTreeMap<&'static str, String>,
    /// One line for each system that was selected for comparison but is not installed.
    pub(super) skipped: Vec<&'static str>,
    /// Resident memory of each shard-node after the last round.
    pub(super) resident_mib: Option<Vec<f64>>,
    /// Restart time after all shard-nodes were killed: from their start until every group has accepted a put.
    pub(super) restart_seconds: f64,
    /// Total CPU use of all shard-nodes while they receive no requests, in percent of one core.
    pub(super) idle_cpu_percent: Option<f64>,
}

/// The results of one case.
#[derive(Serialize)]
pub(super) struct CaseResult {
    work: &'static str,
    callers: usize,
    fulcrum: Medians,
    /// Mean CPU time per operation over all rounds. A single round is too short to measure, because `/proc` counts in
    /// steps of 10 ms.
    cpu_us_per_operation: Option<CpuTimes>,
    peers: Vec<PeerResult>,
}

#[derive(Serialize)]
struct PeerResult {
    peer: &'static str,
    #[serde(flatten)]
    medians: Medians,
    /// Fulcrum's rate divided by the peer's rate.
    #[serde(flatten)]
    ratio: Ratio,
    goal: Option<f64>,
}

/// The medians of all rounds of one system.
#[derive(Serialize)]
struct Medians {
    per_second: f64,
    p50_us: f64,
    p99_us: f64,
}

impl Medians {
    fn of(samples: &[Sample]) -> Self {
        let each = |figure: fn(&Sample) -> f64| median(samples.iter().map(figure).collect());
        Self {
            per_second: each(|sample| sample.per_second),
            p50_us: each(|sample| sample.p50_us),
            p99_us: each(|sample| sample.p99_us),
        }
    }
}

impl CaseResult {
    /// Summarises the rounds of a case. Omits the peers that have no samples.
    pub(super) fn new(case: &Case, samples: &BTreeMap<System, Vec<Sample>>) -> Self {
        let own = samples.get(&System::Fulcrum).map(Vec::as_slice).unwrap_or_default();
        let fulcrum = Medians::of(own);
        let rates = |samples: &[Sample]| samples.iter().map(|sample| sample.per_second).collect::<Vec<_>>();
        let peers = case.peers.iter().filter_map(|(peer, goal)| {
            let theirs = samples.get(peer)?;
            let ratio = Ratio::of(&rates(own), &rates(theirs))?;
            Some(PeerResult { peer: peer.name(), medians: Medians::of(theirs), ratio, goal: *goal })
        });
        let peers: Vec<PeerResult> = peers.collect();
        Self {
            work: case.work.name(),
            callers: case.callers,
            fulcrum,
            cpu_us_per_operation: cpu_per_operation(own),
            peers,
        }
    }
}

fn cpu_per_operation(samples: &[Sample]) -> Option<CpuTimes> {
    let operations = samples.iter().map(|sample| sample.answered).sum::<u64>().max(1);
    let times: Vec<CpuTimes> = samples.iter().map(|sample| sample.cpu).collect::<Option<_>>()?;
    let mean = |part: fn(&CpuTimes) -> f64| times.iter().map(part).sum::<f64>() / operations as f64;
    Some(CpuTimes { client: mean(|cpu| cpu.client), router: mean(|cpu| cpu.router), nodes: mean(|cpu| cpu.nodes) })
}

impl Display for Report {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        let (mode, keys) = (self.mode, with_commas(self.keys as f64));
        writeln!(out, "Fulcrum: {mode}, 3 replicas, 8 groups, {keys} keys of {VALUE_BYTES} bytes")?;
        writeln!(out, "rounds: {} of {} ms; rates and latencies are medians", self.rounds, self.round_ms)?;
        writeln!(out)?;
        writeln!(out, "{}", self.ratios().render(Paint::plain()))?;
        writeln!(out, "{}", self.costs().render(Paint::plain()))?;
        self.write_notes(out)
    }
}

impl Report {
    fn ratios(&self) -> Table {
        let own_columns = Table::new(&["work"]).right(&["callers", "Fulcrum op/s"]);
        let mut table =
            own_columns.left(&["peer"]).right(&["peer op/s", "its p99 ms", "ratio", "range"]).left(&["goal", ""]);

        for case in &self.results {
            let own = [case.work.to_owned(), case.callers.to_string(), with_commas(case.fulcrum.per_second)];
            if case.peers.is_empty() {
                table.row(own.clone());
            }
            for peer in &case.peers {
                let goal = peer.goal.map(|goal| goal.to_string()).unwrap_or_default();
                let verdict = match peer.goal {
                    Some(goal) if peer.ratio.ratio >= goal => "met",
                    Some(_) => "missed",
                    None => "",
                };
                let rate = with_commas(peer.medians.per_second);
                let p99 = format!("{:.2}", peer.medians.p99_us / 1e3);
                let [ratio, range] = peer.ratio.cells();
                let theirs = [peer.peer.to_owned(), rate, p99, ratio, range, goal, verdict.to_owned()];
                table.row(own.iter().cloned().chain(theirs));
            }
        }
        table
    }

    fn costs(&self) -> Table {
        let mut table = Table::new(&["Fulcrum"]).right(&["callers", "p50 ms", "p99 ms"]);
        if self.results.iter().any(|case| case.cpu_us_per_operation.is_some()) {
            table = table.right(&["CPU us/op: client", "router", "3 nodes"]);
        }

        for case in &self.results {
            let mut figures = vec![case.fulcrum.p50_us / 1e3, case.fulcrum.p99_us / 1e3];
            if let Some(cpu) = case.cpu_us_per_operation {
                figures.extend([cpu.client, cpu.router, cpu.nodes]);
            }
            let cells = figures.iter().map(|figure| format!("{figure:.2}"));
            table.row([case.work.to_owned(), case.callers.to_string()].into_iter().chain(cells));
        }
        table
    }

    fn write_notes(&self, out: &mut Formatter<'_>) -> fmt::Result {
        for (work, causes) in &self.aborts_per_commit {
            for (cause, mean) in causes {
                writeln!(out, "{work}: {mean:.3} aborts per commit with the cause {cause}")?;
            }
        }
        for (peer, version) in &self.versions {
            writeln!(out, "version of {peer}: {version}")?;
        }
        for line in &self.skipped {
            writeln!(out, "{line}")?;
        }
        if let Some(nodes) = &self.resident_mib {
            let nodes: Vec<String> = nodes.iter().map(|mib| format!("{mib:.0}")).collect();
            writeln!(out, "resident memory of the shard-nodes: {} MiB", nodes.join(", "))?;
        }
        let seconds = self.restart_seconds;
        writeln!(out, "restart of all shard-nodes after SIGKILL, until every group accepts a put: {seconds:.2} s")?;
        if let Some(percent) = self.idle_cpu_percent {
            writeln!(out, "idle CPU of all shard-nodes together: {percent:.1} % of one core")?;
        }
        Ok(())
    }
}

/// Rounds a positive number to an integer, and separates its thousands with commas.
pub(super) fn with_commas(number: f64) -> String {
    let mut text = format!("{number:.0}");
    for at in (1..text.len().saturating_sub(2)).rev().step_by(3) {
        text.insert(at, ',');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::work::CASES;

    /// Returns three rounds with the median rate `per_second`.
    fn samples(per_second: f64, cpu: Option<CpuTimes>) -> Vec<Sample> {
        let sample = |factor: f64| Sample {
            answered: 100,
            per_second: per_second * factor,
            p50_us: 1_500.0,
            p99_us: 4_000.0,
            cpu,
        };
        vec![sample(3.0), sample(1.0), sample(0.5)]
    }

    /// Returns the lines of a report, with repeated spaces collapsed. The report has samples only for Fulcrum, its
    /// small keyspace and etcd.
    fn lines(cpu: Option<CpuTimes>) -> Vec<String> {
        let samples = BTreeMap::from([
            (System::Fulcrum, samples(1_200_000.0, cpu)),
            (System::FewKeys, samples(2_400_000.0, None)),
            (System::Etcd, samples(200_000.0, None)),
        ]);
        let report = Report {
            results: CASES.iter().map(|case| CaseResult::new(case, &samples)).collect(),
            skipped: vec![crate::cluster::redis::MISSING],
            ..Report::default()
        };
        let text = report.to_string();
        assert!(text.lines().all(|line| line.chars().count() <= 120), "{text}");
        let words = text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
        words.map(|words| words.join(" ")).collect()
    }

    #[test]
    fn the_tables_show_ratios_goals_and_cpu_time() {
        let lines = lines(Some(CpuTimes { client: 100.0, router: 250.0, nodes: 900.0 }));
        for expected in [
            "durable put 1 1,200,000 etcd 200,000 4.00 6.00 6.00-6.00",
            "durable put 64 1,200,000 etcd 200,000 4.00 6.00 6.00-6.00 5 met",
            "pipelined put 64 1,200,000 Fulcrum, 10,000 keys 2,400,000 4.00 0.50 0.50-0.50 0.8 missed",
            "transfer 64 1,200,000",
            "transfer 64 1.50 4.00 1.00 2.50 9.00",
        ] {
            assert!(lines.iter().any(|line| line == expected), "{expected} in {lines:#?}");
        }
    }

    #[test]
    fn the_report_omits_cpu_time_without_proc() {
        assert!(!lines(None).iter().any(|line| line.contains("CPU")));
    }

    #[test]
    fn commas_separate_thousands() {
        let numbers = [0.0, 999.4, 999.6, 123_456.0, 1_234_567.0].map(with_commas);
        assert_eq!(numbers, ["0", "999", "1,000", "123,456", "1,234,567"]);
    }
}

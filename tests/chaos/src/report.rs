//! Reports: one line per run, a table at the end, and files with the same content.
//!
//! Each scenario has a file with its latest series of runs. The table is built from all these files, so scenarios can
//! be run in separate invocations. For a failed run, the tool saves the histories, the logs of all members, and the
//! command that repeats the run.

use crate::args::{DEFAULT_NODES, Options};
use crate::measure::{Availability, Share};
use crate::run::{Evidence, RunResult};
use crate::scenario::{ALL, Scenario};
use anyhow::{Context, Result};
use fulcrum_lab::checked_load::judge::Check;
use fulcrum_terminal::{Paint, Table, percent, span};
use serde::{Deserialize, Serialize};
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// All runs of one scenario.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Series {
    /// Name of the scenario.
    pub scenario: String,
    /// The backend.
    pub backend: String,
    /// Number of shard-nodes, or of their pods.
    pub nodes: u64,
    /// The results of the runs.
    pub runs: Vec<RunResult>,
}

/// The statistics of one scenario: one row of the table.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Summary {
    /// Name of the scenario.
    pub scenario: String,
    /// Number of runs.
    pub runs: usize,
    /// Number of runs that passed all checks.
    pub passed: usize,
    /// Number of invalid runs, which prove nothing.
    pub invalid: usize,
    /// Number of operations in all runs.
    pub operations: u64,
    /// Number of local reads in all runs, from the first fault of each.
    pub local_reads: usize,
    /// Number of failovers in all runs.
    pub failovers: u64,
    /// Median time from a fault to the first acknowledged write, for the groups whose primary had the fault.
    pub failover_p50_ms: Option<u64>,
    /// Longest time from a fault to the first acknowledged write, for the groups whose primary had the fault.
    pub failover_worst_ms: Option<u64>,
    /// Longest time without an acknowledged write in any run, in milliseconds.
    pub pause_worst_ms: u64,
    /// Availability after the first fault.
    pub availability: Availability,
    /// Number of violated or undecided checks.
    pub violations: usize,
    /// Number of scenario requirements that the runs did not meet.
    pub missed: usize,
    /// Number of acknowledged writes lost in keyspaces other than `async` ones.
    pub lost_sync: usize,
    /// Number of acknowledged writes that `async` keyspaces lost.
    pub lost_async: usize,
    /// Longest time from the end of the load until no transaction was in doubt, in milliseconds.
    pub certain_worst_ms: u64,
}

impl Series {
    /// Whether these runs fail the command. On a shared machine, a lack of CPU can explain a missed requirement, or a
    /// fault that was not observed in time.
    #[must_use]
    pub fn fails(&self, shared_machine: bool) -> bool {
        if !shared_machine {
            return !self.runs.iter().all(RunResult::holds);
        }
        let is_untested = self.runs.iter().all(|run| run.invalid.is_some());
        is_untested || self.runs.iter().any(|run| run.stalled || !run.checks.iter().all(Check::holds))
    }

    /// Computes the statistics of all runs.
    #[must_use]
    pub fn summary(&self) -> Summary {
        let valid = || self.runs.iter().filter(|run| run.invalid.is_none());
        let mut acks: Vec<u64> = valid().flat_map(|run| run.measured.first_acks_ms.iter().copied()).collect();
        acks.sort_unstable();
        Summary {
            scenario: self.scenario.clone(),
            runs: self.runs.len(),
            passed: self.runs.iter().filter(|run| run.holds()).count(),
            invalid: self.runs.iter().filter(|run| run.invalid.is_some()).count(),
            operations: valid().map(|run| run.measured.operations).sum(),
            local_reads: valid().map(|run| run.local_reads).sum(),
            failovers: valid().map(|run| run.failovers).sum(),
            failover_p50_ms: acks.get(acks.len().saturating_sub(1) / 2).copied(),
            failover_worst_ms: acks.last().copied(),
            pause_worst_ms: valid().map(|run| run.measured.longest_pause_ms).max().unwrap_or_default(),
            availability: valid().fold(Availability::default(), |sum, run| sum.and(run.measured.availability)),
            violations: valid().map(RunResult::violations).sum(),
            missed: valid().map(|run| run.missed.len()).sum(),
            lost_sync: valid().map(|run| run.lost_sync).sum(),
            lost_async: valid().map(|run| run.lost_async).sum(),
            certain_worst_ms: valid().map(|run| run.certain_after_ms).max().unwrap_or_default(),
        }
    }
}

/// The directory of the reports.
pub struct ReportDirectory {
    folder: PathBuf,
    /// The command line flags needed to repeat a run.
    flags: String,
}

impl ReportDirectory {
    /// Creates the report directory for runs with these options.
    #[must_use]
    pub fn new(options: &Options) -> Self {
        let mode = options.mode.map(|mode| format!(" --mode {mode}"));
        let zones = if options.zones { " --zones" } else { "" };
        let nodes = (options.nodes != DEFAULT_NODES).then(|| format!(" --nodes {}", options.nodes));
        let flags = [options.backend.flag(), zones, &mode.unwrap_or_default(), &nodes.unwrap_or_default()].concat();
        Self { folder: options.reports(), flags }
    }

    /// Returns the command that repeats a run.
    #[must_use]
    pub fn replay(&self, scenario: &Scenario, seed: u64) -> String {
        format!("cargo xtask chaos{} --scenario {} --runs 1 --seed {seed}", self.flags, scenario.name)
    }

    fn series_folder(&self) -> PathBuf {
        self.folder.join("scenarios")
    }

    /// Writes the file of a scenario and updates the overall report.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn put(&self, series: &Series) -> Result<()> {
        let folder = self.series_folder();
        std::fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
        write(&folder.join(format!("{}.json", series.scenario)), &serde_json::to_string_pretty(series)?)?;
        let all = self.all()?;
        let summaries: Vec<Summary> = all.iter().map(Series::summary).collect();
        write(&self.folder.join("report.json"), &serde_json::to_string_pretty(&summaries)?)?;
        write(&self.folder.join("report.md"), &markdown(&all, &summaries))
    }

    /// Reads the files of all scenarios, in the order of the scenario list.
    fn all(&self) -> Result<Vec<Series>> {
        let mut all = Vec::new();
        for scenario in ALL {
            let file = self.series_folder().join(format!("{}.json", scenario.name));
            let Ok(bytes) = std::fs::read(&file) else { continue };
            let read = serde_json::from_slice(&bytes);
            all.push(
                read.with_context(|| format!("cannot read {}; delete it to continue without it", file.display()))?,
            );
        }
        Ok(all)
    }

    /// Directory for the data of a failed run.
    #[must_use]
    pub fn failed(&self, scenario: &Scenario, seed: u64) -> PathBuf {
        self.folder.join("failed").join(format!("{}-{seed}", scenario.name))
    }

    /// Saves the data of a failed run, except for the logs.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn keep(&self, scenario: &Scenario, outcome: &RunResult, evidence: Option<&Evidence>) -> Result<PathBuf> {
        let folder = self.failed(scenario, outcome.seed);
        std::fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
        write(&folder.join("outcome.json"), &serde_json::to_string_pretty(outcome)?)?;
        write(&folder.join("replay.txt"), &format!("{}\n", self.replay(scenario, outcome.seed)))?;
        for (keyspace, history) in evidence.iter().flat_map(|evidence| &evidence.histories) {
            write(&folder.join(format!("history-{keyspace}.txt")), history)?;
        }
        Ok(folder)
    }
}

fn write(path: &Path, text: &str) -> Result<()> {
    std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}

fn of(time: Option<u64>) -> String {
    time.map_or("-".to_owned(), |time| span(Duration::from_millis(time)))
}

fn share(share: Share) -> String {
    share.ratio().map_or("-".to_owned(), percent)
}

fn cells(summary: &Summary) -> Vec<String> {
    let available = summary.availability;
    vec![
        summary.scenario.clone(),
        format!("{}/{}", summary.passed, summary.runs),
        summary.operations.to_string(),
        summary.local_reads.to_string(),
        summary.failovers.to_string(),
        of(summary.failover_p50_ms),
        of(summary.failover_worst_ms),
        of(Some(summary.pause_worst_ms)),
        share(available.hit_reads),
        share(available.hit_writes),
        share(available.other_reads.and(available.other_writes)),
        summary.violations.to_string(),
        summary.missed.to_string(),
        summary.lost_sync.to_string(),
        summary.lost_async.to_string(),
        of(Some(summary.certain_worst_ms)),
    ]
}

const COLUMNS: [&str; 16] = [
    "scenario",
    "passed",
    "operations",
    "local reads",
    "failovers",
    "failover p50",
    "worst",
    "pause",
    "reads hit",
    "writes hit",
    "not hit",
    "violations",
    "missed",
    "lost sync",
    "lost async",
    "in doubt",
];

/// Explains the columns of the table.
const LEGEND: &str = "failover: time from a fault to the first write that another node acknowledged, for every group that the target led; \
                      pause: longest time in which a group acknowledged no write; hit: share of successful operations in groups whose primary had a \
                      fault, from the first fault to the end; lost async: lost acknowledged writes, which certificates must list; in doubt: time \
                      after the load until no transaction was in doubt.";

/// Formats the table for the terminal.
#[must_use]
pub fn table(summaries: &[Summary], paint: Paint) -> String {
    let mut table = Table::new(&COLUMNS[..1]).right(&COLUMNS[1..]);
    for summary in summaries {
        table.row(cells(summary));
    }
    format!("{}{}\n", table.render(paint), paint.dim(LEGEND))
}

fn markdown(all: &[Series], summaries: &[Summary]) -> String {
    let histories: usize = summaries.iter().map(|summary| summary.runs - summary.invalid).sum();
    let mut text = format!("# Chaos report\n\n{histories} valid runs.\n\n");
    let row = |cells: &[String]| format!("| {} |\n", cells.join(" | "));
    text += &row(&COLUMNS.map(str::to_owned));
    text += &row(&COLUMNS.map(|_| "---".to_owned()));
    for summary in summaries {
        text += &row(&cells(summary));
    }
    let _ = writeln!(text, "\n{LEGEND}");
    for series in all {
        for run in series.runs.iter().filter(|run| !run.holds()) {
            let _ = writeln!(text, "\n## {} with seed {}\n\n{}", series.scenario, run.seed, reasons(run).join("\n"));
        }
    }
    text
}

/// Returns the reasons why a run failed, one per line.
#[must_use]
pub fn reasons(run: &RunResult) -> Vec<String> {
    let invalid = run.invalid.iter().map(|why| format!("- invalid: {why}"));
    let like = run.failed_like.iter().filter(|_| !run.missed.is_empty());
    let like = like.map(|words| format!("- failed: {words}"));
    let missed = run.missed.iter().map(|what| format!("- missed: {what}")).chain(like);
    let broken = run.checks.iter().filter(|check| !check.holds()).map(|check| {
        let shown = check.shown.first().map_or(String::new(), |shown| format!(": {shown}"));
        format!("- {}: {} violations, {} undecided{shown}", check.name, check.violations, check.undecided)
    });
    invalid.chain(missed).chain(broken).collect()
}

/// Formats the result of one run as a line.
#[must_use]
pub fn line(number: u64, runs: u64, outcome: &RunResult, paint: Paint) -> String {
    let verdict = match (&outcome.invalid, outcome.holds()) {
        _ if outcome.stalled => paint.red("STALLED"),
        (Some(_), _) => paint.yellow("INVALID"),
        (None, true) => paint.green("passed"),
        (None, false) if outcome.checks.iter().all(Check::holds) => paint.yellow("MISSED"),
        (None, false) => paint.red("FAILED"),
    };
    let measured = &outcome.measured;
    format!(
        "  {number}/{runs}  seed {}  {} operations, {} local reads, {} transfers ({} in parallel, {} with the home group last), availability {}, failovers {}, slowest failover {}, longest pause {}, lost writes: {} sync, {} async, {} in certificates  {verdict}",
        outcome.seed,
        measured.operations,
        outcome.local_reads,
        outcome.transfers,
        outcome.schedules.parallel,
        outcome.schedules.home_last,
        share(measured.availability.all()),
        outcome.failovers,
        of(measured.first_acks_ms.last().copied()),
        of(Some(measured.longest_pause_ms)),
        outcome.lost_sync,
        outcome.lost_async,
        outcome.certified,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::measure::Measurements;
    use clap::Parser;

    fn run(seed: u64, acks: &[u64]) -> RunResult {
        let mut run = RunResult::invalid(seed, String::new());
        run.invalid = None;
        run.measured = Measurements { operations: 6_000, first_acks_ms: acks.to_vec(), ..Measurements::default() };
        run
    }

    fn series(runs: Vec<RunResult>) -> Series {
        Series { scenario: "kill-primary".to_owned(), backend: "process".to_owned(), nodes: 5, runs }
    }

    #[test]
    fn the_summary_does_not_count_invalid_runs_as_passed() {
        let mut broken = run(2, &[900]);
        broken.checks.push(Check { undecided: 1, ..Check::default() });
        let runs = vec![run(1, &[1_000, 3_000]), broken, RunResult::invalid(3, "not observed".to_owned())];
        let summary = series(runs).summary();
        assert_eq!((summary.runs, summary.passed, summary.invalid, summary.violations), (3, 1, 1, 1));
        assert_eq!((summary.failover_p50_ms, summary.failover_worst_ms), (Some(1_000), Some(3_000)));
        assert_eq!(summary.operations, 12_000);
    }

    #[test]
    fn a_shared_machine_excuses_neither_violations_nor_stalls_nor_untested_scenarios() {
        let late = RunResult { missed: vec!["late".to_owned()], ..run(1, &[9_000]) };
        let invalid = RunResult::invalid(2, "not observed".to_owned());
        let stalled = RunResult { stalled: true, ..invalid.clone() };
        let violated = RunResult { checks: vec![Check { violations: 1, ..Check::default() }], ..run(3, &[]) };

        assert!(series(vec![late.clone()]).fails(false));
        assert!(!series(vec![late.clone(), invalid.clone()]).fails(true));
        assert!(series(vec![invalid]).fails(true));
        assert!(series(vec![late.clone(), stalled]).fails(true));
        assert!(series(vec![late, violated]).fails(true));
    }

    #[test]
    fn a_run_with_zones_fails_without_local_reads_even_on_a_shared_machine() {
        let with =
            |count| series(vec![RunResult { checks: vec![crate::judge::has_local_reads(count)], ..run(1, &[]) }]);
        assert!(with(0).fails(true));
        assert!(!with(1).fails(true));
    }

    #[test]
    fn reports_keep_all_scenarios_and_the_command_to_repeat_a_failed_run() {
        let folder = tempfile::tempdir().unwrap();
        let output = folder.path().to_str().unwrap();
        let reports = |flags: &[&str]| {
            let options = Options::parse_from([&["x", "--output", output][..], flags].concat());
            ReportDirectory::new(&options)
        };
        let other_options = reports(&["--backend", "kind", "--mode", "raft"]);
        let reports = reports(&[]);
        let failed = RunResult::invalid(7, "the link still delivers data".to_owned());
        reports.put(&series(vec![failed.clone()])).unwrap();
        let other = Series { scenario: "drain".to_owned(), ..series(vec![run(1, &[])]) };
        reports.put(&other).unwrap();
        let text = std::fs::read_to_string(folder.path().join("report.md")).unwrap();
        assert!(text.contains("| kill-primary | 0/1 |") && text.contains("| drain | 1/1 |"), "{text}");
        assert!(text.contains("invalid: the link still delivers data"), "{text}");
        let scenario = Scenario::named("kill-primary").unwrap();
        let kept = reports.keep(&scenario, &failed, None).unwrap();
        let replay = std::fs::read_to_string(kept.join("replay.txt")).unwrap();
        assert_eq!(replay.trim(), "cargo xtask chaos --scenario kill-primary --runs 1 --seed 7");
        assert_eq!(
            other_options.replay(&scenario, 7),
            "cargo xtask chaos --backend kind --mode raft --scenario kill-primary --runs 1 --seed 7"
        );
        assert!(table(&[other.summary()], Paint::plain()).contains("drain"));
    }
}

//! Results of the demo: whether every guarantee was kept, and all measurements as JSON. `report` formats them as text.

use super::bank::BankResults;
use super::incident::Incident;
use super::metrics::mean;
use super::series::SeriesResults;
use super::{RECOVER_WITHIN, keyspace_of};
use crate::recorded::between;
use crate::recorded::health::ClusterHealth;
use crate::recorded::judge::{Check, KeyspaceChecks};
use fulcrum_terminal::count;
use fulcrum_types::Mode;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

const FAILOVER_METRIC: &str = "fulcrum_shard_node_failover_phase_seconds";
/// The phases of a failover in order: their label in the metric, and what happens in them.
pub(super) const PHASES: [(&str, &str); 4] = [
    ("detect", "detect: a backup may campaign"),
    ("fence", "fence: it wins the next epoch"),
    ("catch_up", "catch up: inherited log entries are committed"),
    ("first_acknowledgement", "first acknowledgement of a client's write"),
];

/// The effects of the crash on one keyspace, and its checks.
pub(super) struct KeyspaceResults {
    pub(super) mode: Mode,
    pub(super) judged: KeyspaceChecks,
    /// Number of groups that lost their primary.
    pub(super) groups: usize,
    /// For these groups, the times from the crash to the first acknowledged write, in ascending order.
    pub(super) recoveries: Vec<Duration>,
    /// Mean duration of each of the [`PHASES`].
    pub(super) phases: [Option<Duration>; 4],
    pub(super) certified_lost: u64,
    pub(super) never_acknowledged: u64,
}

impl KeyspaceResults {
    pub(super) fn new(mode: Mode, judged: KeyspaceChecks, incident: &Incident, health: &ClusterHealth) -> Self {
        let name = keyspace_of(mode);
        let led = incident.crash.led.iter().filter(|(_, keyspace)| **keyspace == name);
        let mut recoveries: Vec<_> =
            led.clone().filter_map(|(group, _)| incident.recoveries.get(group).copied()).collect();
        recoveries.sort_unstable();
        let mean_of =
            |phase: &str| mean(FAILOVER_METRIC, &[("keyspace", name.as_str()), ("phase", phase)], &incident.metrics);
        let certificates = health.certificates.iter().filter(|certificate| certificate.keyspace == name);
        Self {
            mode,
            judged,
            groups: led.count(),
            recoveries,
            phases: PHASES.map(|(phase, _)| mean_of(phase)),
            certified_lost: certificates.clone().map(|certificate| certificate.acknowledged_lost).sum(),
            never_acknowledged: certificates.map(|certificate| certificate.never_acknowledged).sum(),
        }
    }

    fn as_json(&self) -> Value {
        let seconds = self.phases.map(|mean| Some(mean?.as_secs_f64()));
        let recoveries: Vec<f64> = self.recoveries.iter().map(Duration::as_secs_f64).collect();
        json!({
            "keyspace": keyspace_of(self.mode),
            "groups": self.groups,
            "mean_phase_seconds": PHASES.iter().map(|(phase, _)| phase).zip(seconds).collect::<BTreeMap<_, _>>(),
            "crash_to_first_acknowledgement_seconds": recoveries,
            "certified_acknowledged_lost": self.certified_lost,
            "certified_never_acknowledged": self.never_acknowledged,
        })
    }
}

/// Everything that the demo has measured and checked.
pub struct DemoResults {
    pub(super) seed: u64,
    pub(super) nodes: usize,
    /// Number of records in the data set.
    pub(super) records: usize,
    pub(super) series: Vec<SeriesResults>,
    pub(super) keyspaces: Vec<KeyspaceResults>,
    pub(super) incident: Incident,
    /// Duration of the wait for the recovery after the load.
    pub(super) recovered_after: Duration,
    /// What was still missing at the end of that wait.
    pub(super) not_recovered: Option<String>,
    pub(super) bank: BankResults,
}

impl DemoResults {
    /// Whether every guarantee was kept and every check reached a decision.
    #[must_use]
    pub fn holds(&self) -> bool {
        self.problems().is_empty()
    }

    /// Lists all problems with their explanations.
    pub(super) fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for (keyspace, check) in self.all_checks().filter(|(_, check)| !check.holds()) {
            problems.push(format!("{keyspace}: {}: {} violations", check.name, check.violations));
            problems.extend_from_slice(&check.shown);
        }
        if let Some(missing) = &self.not_recovered {
            let within = RECOVER_WITHIN.as_secs();
            problems.push(format!("the cluster has not recovered {within} s after the load: {missing}"));
        }
        for group in self.incident.crash.led.keys().filter(|group| !self.incident.recoveries.contains_key(*group)) {
            problems.push(format!("{group} acknowledged no write after the crash"));
        }
        problems
    }

    /// Returns all checks with their keyspace. The checks of the bank cover two keyspaces and are listed as `bank`.
    pub(super) fn all_checks(&self) -> impl Iterator<Item = (String, &Check)> {
        let of_load = self
            .keyspaces
            .iter()
            .flat_map(|keyspace| keyspace.judged.checks.iter().map(move |check| (keyspace_of(keyspace.mode), check)));
        of_load.chain(self.bank.checks.iter().map(|check| ("bank".to_owned(), check)))
    }

    /// Returns all results as JSON.
    #[must_use]
    pub fn as_json(&self) -> Value {
        let Incident { load, crash, outage, restarted_at, .. } = &self.incident;
        let seconds_until = |at| between(load.start, at).as_secs_f64();
        let seconds = seconds_until(load.end);
        json!({
            "seed": self.seed,
            "nodes": self.nodes,
            "records": self.records,
            "seconds": seconds,
            "holds": self.holds(),
            "problems": self.problems(),
            "series": Value::from_iter(self.series.iter().map(|series| series.as_json(seconds))),
            "failovers": Value::from_iter(self.keyspaces.iter().map(KeyspaceResults::as_json)),
            "crash": {
                "node": crash.node.0,
                "at_seconds": seconds_until(crash.at),
                "metadata_store_down_seconds": outage.as_secs_f64(),
                "restarted_at_seconds": seconds_until(*restarted_at),
                "groups": Value::from_iter(crash.led.keys().map(|group| group.0)),
            },
            "healed": {"seconds": self.recovered_after.as_secs_f64(), "missing": self.not_recovered},
            "bank": self.bank.json,
            "checks": Value::from_iter(self.all_checks().map(check_json)),
        })
    }
}

/// Describes what a check has covered, for example "1,200 operations on 12 keys".
pub(super) fn scope(check: &Check) -> String {
    format!("{} {}", count(check.judged as u64), check.unit)
}

fn check_json((keyspace, check): (String, &Check)) -> Value {
    json!({
        "keyspace": keyspace,
        "promise": check.name,
        "judged": scope(check),
        "violations": check.violations,
        "undecided": check.undecided,
        "examples": check.shown,
    })
}

//! Results of the demo: whether every guarantee was kept, and all measurements as JSON. `report` formats them as text.

use super::bank::BankResults;
use super::incident::{Incident, RecoveredCluster};
use super::judge::{Check, KeyspaceChecks};
use super::phases::{FailoverPhases, PHASES};
use super::plan::{MODES, keyspace_of};
use super::series::{SeriesResults, Window};
use fulcrum_checker::staleness::Served;
use fulcrum_types::GroupId;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

/// A row of the results table: what the clients measured and what the checkers found.
pub(super) struct ResultRow {
    pub(super) seen: SeriesResults,
    pub(super) served: Served,
    pub(super) lost: usize,
}

pub(super) struct DemoResults {
    pub(super) seed: u64,
    pub(super) nodes: u64,
    pub(super) records: usize,
    pub(super) run: Window,
    pub(super) lines: Vec<ResultRow>,
    pub(super) judged: Vec<KeyspaceChecks>,
    pub(super) incident: Incident,
    pub(super) recovered: BTreeMap<GroupId, Option<Duration>>,
    pub(super) before: FailoverPhases,
    pub(super) after: FailoverPhases,
    pub(super) healed: RecoveredCluster,
    pub(super) bank: BankResults,
}

impl DemoResults {
    /// Returns whether every guarantee was kept and every check reached a decision.
    pub(super) fn holds(&self) -> bool {
        self.problems().is_empty()
    }

    /// Lists all problems with their explanations.
    pub(super) fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for (keyspace, check) in self.all_checks().iter().filter(|(_, check)| !check.holds()) {
            problems.push(format!("{keyspace}: {}: {} violations", check.name, check.violations));
            problems.extend(check.shown.iter().chain(&check.undecided).cloned());
        }
        if let Some(missing) = &self.healed.missing {
            let within = super::incident::HEAL_WITHIN.as_secs();
            problems.push(format!("the cluster has not recovered {within} s after the load: {missing}"));
        }
        for (group, _) in self.recovered.iter().filter(|(_, took)| took.is_none()) {
            problems.push(format!("{group} acknowledged no write after the crash"));
        }
        problems
    }

    /// Returns all checks with their keyspace. The checks of the bank cover two keyspaces and are listed as `bank`.
    pub(super) fn all_checks(&self) -> Vec<(&'static str, Check)> {
        let of = |judged: &KeyspaceChecks| {
            let keyspace = keyspace_of(judged.mode);
            judged.checks.iter().map(|check| (keyspace, check.clone())).collect::<Vec<_>>()
        };
        let bank = self.bank.checks().map(|check| ("bank", check));
        self.judged.iter().flat_map(of).chain(bank).collect()
    }

    pub(super) fn groups_led(&self, keyspace: &str) -> usize {
        self.incident.led.values().filter(|name| *name == keyspace).count()
    }

    /// Returns the recovery times of the groups in `keyspace` that lost their primary, in ascending order. Each time
    /// runs from the crash to the group's first acknowledged write.
    pub(super) fn recoveries(&self, keyspace: &str) -> Vec<Duration> {
        let of_keyspace = |group: &GroupId| self.incident.led.get(group).is_some_and(|name| name == keyspace);
        let times = self.recovered.iter().filter(|(group, _)| of_keyspace(group));
        let mut times: Vec<Duration> = times.filter_map(|(_, took)| *took).collect();
        times.sort_unstable();
        times
    }

    pub(super) fn as_json(&self) -> Value {
        json!({
            "seed": self.seed,
            "nodes": self.nodes,
            "records": self.records,
            "seconds": self.run.length().as_secs_f64(),
            "holds": self.holds(),
            "problems": self.problems(),
            "series": self.lines.iter().map(|line| line_json(line, self.run)).collect::<Vec<_>>(),
            "failovers": MODES.map(|mode| self.failover_json(keyspace_of(mode))),
            "crash": {
                "node": self.incident.victim.0,
                "at_seconds": seconds_since(self.run.from, self.incident.crashed_at),
                "metadata_store_down_seconds": self.incident.outage.as_secs_f64(),
                "restarted_at_seconds": self.incident.restarted_at.map(|at| seconds_since(self.run.from, at)),
                "groups": self.incident.led.keys().map(|group| group.0).collect::<Vec<_>>(),
            },
            "healed": {
                "seconds": self.healed.took.as_secs_f64(),
                "missing": self.healed.missing,
            },
            "bank": self.bank.as_json(),
            "checks": self.all_checks().iter().map(check_json).collect::<Vec<_>>(),
        })
    }

    fn failover_json(&self, keyspace: &str) -> Value {
        let phases = PHASES.map(|phase| {
            let mean = self.after.mean_since(&self.before, keyspace, phase);
            (phase.to_owned(), mean.map_or(Value::Null, |(mean, _)| mean.as_secs_f64().into()))
        });
        let judged = self.judged.iter().find(|judged| keyspace_of(judged.mode) == keyspace);
        json!({
            "keyspace": keyspace,
            "groups": self.groups_led(keyspace),
            "mean_phase_seconds": Value::Object(phases.into_iter().collect()),
            "crash_to_first_acknowledgement_seconds": self.recoveries(keyspace).iter().map(Duration::as_secs_f64).collect::<Vec<_>>(),
            "certified_acknowledged_lost": judged.map(|judged| judged.certified_lost),
            "certified_never_acknowledged": judged.map(|judged| judged.never_acknowledged),
        })
    }
}

fn seconds_since(began: u64, at: u64) -> f64 {
    Duration::from_nanos(at.saturating_sub(began)).as_secs_f64()
}

fn check_json((keyspace, check): &(&'static str, Check)) -> Value {
    json!({
        "keyspace": keyspace,
        "promise": check.name,
        "judged": check.judged,
        "violations": check.violations,
        "undecided": check.undecided.len(),
        "examples": check.shown,
    })
}

fn line_json(line: &ResultRow, run: Window) -> Value {
    let us = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    let SeriesResults { series, reads, writes, .. } = &line.seen;
    json!({
        "mode": series.mode.name(),
        "level": series.level.to_string(),
        "clients": line.seen.clients,
        "operations": line.seen.answered,
        "operations_per_second": line.seen.answered as f64 / run.length().as_secs_f64().max(f64::MIN_POSITIVE),
        "read_us": {"count": reads.count, "p50": us(reads.p50), "p99": us(reads.p99)},
        "write_us": {"count": writes.count, "p50": us(writes.p50), "p99": us(writes.p99)},
        "available": line.seen.available,
        "available_after_crash": line.seen.available_after,
        "served_staleness_us": {"p50": us(line.served.p50), "p99": us(line.served.p99), "max": us(line.served.max)},
        "proved_staleness_us": {"p50": us(line.served.bound_p50), "max": us(line.served.bound_max)},
        "stale_reads": line.served.stale,
        "acknowledged_writes_lost": line.lost,
        "errors": line.seen.errors,
    })
}

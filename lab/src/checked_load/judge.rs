//! Checks the recorded histories. The checkers trust only what clients observed, not the store.
//!
//! The surviving log is the log that remains after all failovers. The checks derive it from the loss certificates, if
//! there are any. Otherwise they use the log positions that clients received, and assume that each epoch starts at the
//! first index seen in that epoch. This assumption can hide lost writes, which a final read of every key detects. An
//! undecided check does not count as a pass.

mod evidence;
#[cfg(test)]
mod tests;

use super::client::seen;
use super::health::ClusterHealth;
use super::{BOUND, spec};
use anyhow::{Context, Result};
use bytes::Bytes;
use evidence::{losses, surviving_logs};
use fulcrum_checker::receipts::{self, Guarantees};
use fulcrum_checker::{
    History, ObservedValue, SurvivingLog, Violation, durability, epochs, linearizability, sessions, staleness,
};
use fulcrum_client::{Certificate, Client, Range};
use fulcrum_terminal::count;
use fulcrum_types::{ClientId, Fsync, GroupId, Level, Mode};
use futures::TryStreamExt;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of violations that a check describes.
const SHOWN: usize = 3;
/// Receipts must show at least the default `min_in_sync` of a keyspace with this many replicas.
const REPLICAS: u32 = 3;

/// The result of one check.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Check {
    /// The checked guarantee.
    pub name: String,
    /// Number of checked items.
    pub judged: usize,
    /// What `judged` counts, for example "operations on 12 keys".
    pub unit: String,
    /// Number of violations.
    pub violations: usize,
    /// Number of cases that the checker could not decide.
    pub undecided: usize,
    /// The first violations with the operations that prove them, and the undecided cases.
    pub shown: Vec<String>,
}

impl Check {
    /// Creates a check without violations.
    #[must_use]
    pub fn new(name: &str, judged: usize, unit: &str) -> Self {
        Self { name: name.to_owned(), judged, unit: unit.to_owned(), ..Self::default() }
    }

    /// Adds the verdict on one item.
    pub fn note(&mut self, verdict: Result<(), String>) {
        self.judged += 1;
        if let Err(description) = verdict {
            self.add_violation(description);
        }
    }

    /// Adds one violation.
    pub fn add_violation(&mut self, description: String) {
        self.violations += 1;
        if self.shown.len() < SHOWN {
            self.shown.push(description);
        }
    }

    /// Adds violations that refer to the operations of a history.
    fn with_violations_in(self, history: &History, violations: &[Violation]) -> Self {
        self.with_violations(violations.iter().map(|violation| violation.describe(history)))
    }

    /// Adds one violation for each description.
    #[must_use]
    pub fn with_violations(mut self, descriptions: impl ExactSizeIterator<Item = String>) -> Self {
        self.violations += descriptions.len();
        self.shown.extend(descriptions.take(SHOWN.saturating_sub(self.shown.len())));
        self
    }

    /// Adds one undecided case for each description.
    #[must_use]
    pub fn with_undecided(mut self, descriptions: Vec<String>) -> Self {
        self.undecided += descriptions.len();
        self.shown.extend(descriptions);
        self
    }

    /// Whether there are no violations and no undecided cases.
    #[must_use]
    pub fn holds(&self) -> bool {
        self.violations == 0 && self.undecided == 0
    }
}

/// The results for one keyspace.
#[derive(Debug, Default)]
pub struct KeyspaceChecks {
    /// The result of each check.
    pub checks: Vec<Check>,
    /// The client of each acknowledged write that was lost.
    pub lost: Vec<ClientId>,
}

/// Reads every key after the load and all faults have ended, at the strongest level of the keyspace.
///
/// # Errors
/// The keyspace could not be read completely.
pub async fn final_reads(client: &Client, name: &str, mode: Mode) -> Result<BTreeMap<Bytes, ObservedValue>> {
    let mut level = Level::Linearizable;
    if mode.may_lose_writes() {
        level = Level::Bounded(BOUND);
        // After this sleep, even a read that is stale by the full bound sees all writes.
        tokio::time::sleep(BOUND).await;
    }

    let rows = client.keyspace(name).scan(Range::all()).at(level).rows();
    let finals = rows.map_ok(|row| (row.key, seen(Some(&row.value)))).try_collect().await;
    finals.with_context(|| format!("cannot read all keys of {name}"))
}

/// Checks the history of one keyspace. `finals` is the result of [`final_reads`].
#[must_use]
pub fn keyspace(
    name: &str,
    mode: Mode,
    history: &History,
    finals: &BTreeMap<Bytes, ObservedValue>,
    health: &ClusterHealth,
) -> KeyspaceChecks {
    let certificates: Vec<&Certificate> =
        health.certificates.iter().filter(|certificate| certificate.keyspace == name).collect();
    let logs = surviving_logs(name, history, &health.status, &certificates);

    // Check what the reads have returned.
    let mut checks = Vec::new();
    if !mode.may_lose_writes() {
        checks.push(check_linearizability(history));
    }
    checks.push(check_sessions(history, &logs));
    checks.push(check_staleness(history, &logs));

    // Check which writes have survived.
    let report = durability::check(history, mode, &logs, &losses(&certificates));
    let guarantee =
        if mode.may_lose_writes() { "certificates list every loss" } else { "no acknowledged write is lost" };
    let durability = Check::new(guarantee, report.acknowledged, "acknowledged writes");
    checks.push(durability.with_violations_in(history, &report.violations));
    let lost: BTreeSet<usize> = report.lost.into_iter().collect();
    checks.push(check_final_values(history, mode, finals, &lost));

    // Check what the receipts have claimed.
    checks.push(check_receipts(history, mode));
    let primaries = Check::new("one primary per epoch", logs.len(), "groups");
    checks.push(primaries.with_violations_in(history, &epochs::check(history)));

    KeyspaceChecks { checks, lost: lost.iter().map(|index| history.operations()[*index].client).collect() }
}

/// Checks that the writes and the linearizable reads of each key have a valid order.
#[must_use]
pub fn check_linearizability(history: &History) -> Check {
    let report = linearizability::check(history);
    let unit = format!("operations on {} keys", count(report.keys as u64));
    Check::new("linearizable", report.operations, &unit)
        .with_violations_in(history, &report.violations)
        .with_undecided(report.undecided)
}

fn check_sessions(history: &History, logs: &BTreeMap<GroupId, SurvivingLog>) -> Check {
    let report = sessions::check(history, logs);
    let unit = format!("sessions, {} reads, {} writes", count(report.reads as u64), count(report.writes as u64));
    Check::new("session guarantees", report.sessions, &unit).with_violations_in(history, &report.violations)
}

fn check_staleness(history: &History, logs: &BTreeMap<GroupId, SurvivingLog>) -> Check {
    let report = staleness::check(history, logs);
    Check::new("staleness bounds", report.bounded, "reads with a proved bound")
        .with_violations_in(history, &report.violations)
}

/// `lost` holds the indexes of the lost writes in the history. An `async` keyspace may lose writes, so this check
/// ignores them there. In the other modes, a lost write fails both the durability check and this one.
fn check_final_values(
    history: &History,
    mode: Mode,
    finals: &BTreeMap<Bytes, ObservedValue>,
    lost: &BTreeSet<usize>,
) -> Check {
    let must_survive = |index| !(mode.may_lose_writes() && lost.contains(&index));
    let report = durability::check_final(history, finals, must_survive);

    let mut check =
        Check::new("final value of every key", report.keys, "keys").with_violations_in(history, &report.altered);
    for index in report.lost {
        let write = &history.operations()[index];
        check.add_violation(format!("the final value of key {} lacks {write}", write.key.escape_ascii()));
    }
    check
}

fn check_receipts(history: &History, mode: Mode) -> Check {
    let groups = 1;
    let options = spec(mode, groups, REPLICAS).resolve().expect("every mode has defaults for 3 replicas");
    let min_in_sync = options.min_in_sync as usize;
    let report =
        receipts::check(history, &Guarantees { mode, fsync: Fsync::Always, min_in_sync, weaker_accepted: false });
    Check::new("receipts are correct", report.receipts, "receipts").with_violations_in(history, &report.violations)
}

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
use fulcrum_checker::receipts::{self, Promise};
use fulcrum_checker::{History, Seen, Violation, durability, epochs, linearizability, sessions, staleness};
use fulcrum_client::{Certificate, Client, Range};
use fulcrum_terminal::count;
use fulcrum_types::{ClientId, Fsync, Level, Mode};
use futures::TryStreamExt;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of violations that a check describes.
const SHOWN: usize = 3;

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
pub async fn final_reads(client: &Client, name: &str, mode: Mode) -> Result<BTreeMap<Bytes, Seen>> {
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
    finals: &BTreeMap<Bytes, Seen>,
    health: &ClusterHealth,
) -> KeyspaceChecks {
    let certificates: Vec<&Certificate> = health.certificates.iter().filter(|one| one.keyspace == name).collect();
    let logs = surviving_logs(name, history, &health.status, &certificates);
    let check = |name: &str, judged, unit: &str, violations: &[Violation]| {
        Check::new(name, judged, unit).with_violations(violations.iter().map(|violation| violation.describe(history)))
    };
    let mut checks = Vec::new();
    if !mode.may_lose_writes() {
        let report = linearizability::check(history);
        let unit = format!("operations on {} keys", count(report.keys as u64));
        checks
            .push(check("linearizable", report.operations, &unit, &report.violations).with_undecided(report.undecided));
    }
    let report = sessions::check(history, &logs);
    let unit = format!("sessions, {} reads, {} writes", count(report.reads as u64), count(report.writes as u64));
    checks.push(check("session guarantees", report.sessions, &unit, &report.violations));

    let stale = staleness::check(history, &logs);
    let bounded = stale.levels.values().map(|served| served.bounded).sum();
    checks.push(check("staleness bounds", bounded, "reads with a proved bound", &stale.violations));

    let durable = durability::check(history, mode, &logs, &losses(&certificates));
    let promise = if mode.may_lose_writes() { "certificates list every loss" } else { "no acknowledged write is lost" };
    checks.push(check(promise, durable.acknowledged, "acknowledged writes", &durable.violations));

    // An `async` keyspace may lose writes, so the check of its final values ignores the lost ones. In the other modes,
    // a lost write fails both the durability check and the check of the final values.
    let lost: BTreeSet<usize> = durable.lost.into_iter().collect();
    let report = durability::check_final(history, finals, |place| !(mode.may_lose_writes() && lost.contains(&place)));
    let missing = report.lost.iter().map(|place| &history.operations()[*place]);
    let missing = missing.map(|write| format!("the final value of key {} lacks {write}", write.key.escape_ascii()));
    checks.push(check("final value of every key", report.keys, "keys", &report.altered).with_violations(missing));

    let min_in_sync = spec(mode, 1, 3).resolve().unwrap_or_default().min_in_sync as usize;
    let report = receipts::check(history, &Promise { mode, fsync: Fsync::Always, min_in_sync, weaker_accepted: false });
    checks.push(check("receipts are correct", report.receipts, "receipts", &report.violations));
    checks.push(check("one primary per epoch", logs.len(), "groups", &epochs::check(history)));
    KeyspaceChecks { checks, lost: lost.iter().map(|place| history.operations()[*place].client).collect() }
}

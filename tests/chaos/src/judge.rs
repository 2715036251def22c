//! Checks the recorded histories. The checkers trust only what clients observed, not the store.
//!
//! The surviving log is the log that remains after all failovers. The checks derive it from the loss certificates, if
//! there are any. Otherwise they use the log positions that clients received, and assume that each epoch starts at the
//! first index seen in that epoch. This assumption can hide lost writes, which a final read of every key detects. An
//! undecided check does not count as a pass.

mod certificates;
pub mod siblings;
#[cfg(test)]
mod tests;

pub use certificates::certified;

use crate::load::setup::spec;
use crate::load::{BOUND, seen};
use anyhow::{Context, Result};
use bytes::Bytes;
use fulcrum_checker::bank::{self, Ledger};
use fulcrum_checker::durability;
use fulcrum_checker::receipts::{self, Promise};
use fulcrum_checker::{History, Seen, TransactionHistory, Violation};
use fulcrum_checker::{epochs, linearizability, serializability, sessions, staleness};
use fulcrum_cli::evidence::{losses, surviving_logs};
use fulcrum_client::{Certificate, Client, ClusterStatus, Range};
use fulcrum_types::{Fsync, Level, Mode};
use futures::TryStreamExt;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of violations to describe per check.
const SHOWN: usize = 3;

/// The result of one check.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Check {
    /// The name of the checked property and the keyspace it was checked in.
    pub name: String,
    /// Number of items checked, such as operations, keys or transactions.
    pub judged: usize,
    /// Number of violations.
    pub violations: usize,
    /// Some of the violations, with the operations that prove them.
    pub shown: Vec<String>,
    /// Number of cases that the checker could not decide.
    pub undecided: usize,
}

impl Check {
    /// Whether there are no violations and no undecided cases.
    #[must_use]
    pub fn holds(&self) -> bool {
        self.violations == 0 && self.undecided == 0
    }

    /// Creates a check that has not judged anything yet.
    #[must_use]
    pub fn passed(name: String) -> Self {
        Self::new(name, 0, &[], &History::default())
    }

    /// Adds the verdict on one item.
    pub fn note(&mut self, verdict: Result<(), String>) {
        self.judged += 1;
        self.violations += usize::from(verdict.is_err());
        self.shown.extend(verdict.err().filter(|_| self.violations <= SHOWN));
    }

    fn new(name: String, judged: usize, violations: &[Violation], history: &History) -> Self {
        Check {
            name,
            judged,
            violations: violations.len(),
            shown: violations.iter().take(SHOWN).map(|v| v.describe(history)).collect(),
            undecided: 0,
        }
    }
}

/// The results for one keyspace.
#[derive(Clone, Debug, Default)]
pub struct KeyspaceChecks {
    /// The result of each check.
    pub checks: Vec<Check>,
    /// Number of acknowledged writes that were lost.
    pub lost: usize,
}

/// The state of a keyspace after all faults were removed.
#[derive(Clone, Debug)]
pub struct HealedKeyspace<'a> {
    /// Status of the cluster.
    pub status: &'a ClusterStatus,
    /// All loss certificates.
    pub certificates: &'a [Certificate],
    /// The final value of every key.
    pub finals: BTreeMap<Bytes, Seen>,
}

/// Reads every key after all faults were removed, at the strongest consistency level of the keyspace.
///
/// # Errors
/// The keyspace could not be read completely.
pub async fn final_reads(client: &Client, name: &str, mode: Mode) -> Result<BTreeMap<Bytes, Seen>> {
    let level = match mode.may_lose_writes() {
        true => Level::Bounded(BOUND),
        false => Level::Linearizable,
    };
    // All writes have ended. Wait longer than the staleness bound, so that bounded reads return the final values.
    tokio::time::sleep(BOUND).await;
    let mut finals = BTreeMap::new();
    let mut rows = std::pin::pin!(client.keyspace(name).scan(Range::all()).at(level).rows());
    while let Some(row) = rows.try_next().await.with_context(|| format!("cannot read all keys of {name}"))? {
        finals.insert(row.key, seen(Some(&row.value)));
    }
    Ok(finals)
}

/// Checks the history of one keyspace.
#[must_use]
pub fn keyspace(name: &str, mode: Mode, history: &History, healed: &HealedKeyspace<'_>) -> KeyspaceChecks {
    let ours: Vec<&Certificate> = healed.certificates.iter().filter(|c| c.keyspace == name).collect();
    let logs = surviving_logs(name, history, healed.status, &ours);
    let named = |what: &str| format!("{}: {what}", mode.name());
    let mut checks = Vec::new();
    if !mode.may_lose_writes() {
        let report = linearizability::check(history);
        let mut check = Check::new(named("linearizable"), report.operations, &report.violations, history);
        check.undecided = report.undecided.len();
        checks.push(check);
    }
    let report = sessions::check(history, &logs);
    let judged = report.reads + report.writes;
    checks.push(Check::new(named("session guarantees"), judged, &report.violations, history));

    let stale = staleness::check(history, &logs);
    let bounded = stale.levels.values().map(|served| served.bounded).sum();
    checks.push(Check::new(named("staleness bounds"), bounded, &stale.violations, history));

    let durable = durability::check(history, mode, &logs, &losses(&ours));
    let what = match mode.may_lose_writes() {
        true => "certificates list every loss",
        false => "no acknowledged write is lost",
    };
    checks.push(Check::new(named(what), durable.acknowledged, &durable.violations, history));

    let lost: BTreeSet<usize> = durable.lost.iter().copied().collect();
    // An `async` keyspace may lose writes, so the check of its final values ignores the lost ones. In the other modes,
    // a lost write fails both the durability check and the check of the final values.
    let excused = match mode.may_lose_writes() {
        true => lost.clone(),
        false => BTreeSet::new(),
    };
    checks.push(final_check(named("final value of every key"), history, &healed.finals, &excused));

    let report = receipts::check(history, &promise(mode));
    checks.push(Check::new(named("receipts"), report.receipts, &report.violations, history));

    let violations = epochs::check(history);
    checks.push(Check::new(named("one primary per epoch"), logs.len(), &violations, history));
    KeyspaceChecks { checks, lost: lost.len() }
}

/// Checks that the transfers of the bank workload were atomic.
#[must_use]
pub fn money(ledger: &Ledger) -> Check {
    let report = bank::check(ledger);
    let shown = report.violations.iter().take(SHOWN);
    Check {
        name: "bank: transfers are atomic".to_owned(),
        judged: report.statements + report.transfers,
        violations: report.violations.len() + report.more,
        shown: shown.map(|violation| ledger.describe(violation)).collect(),
        undecided: report.undecided.len(),
    }
}

/// Checks that the list-append history is strictly serializable.
#[must_use]
pub fn lists(history: &TransactionHistory) -> Check {
    let report = serializability::check(history);
    let found: usize = report.counts.values().sum();
    let shown = report.violations.iter().take(SHOWN);
    Check {
        name: "lists: strictly serializable".to_owned(),
        judged: report.transactions,
        violations: found.max(report.violations.len()),
        shown: shown.map(|violation| history.describe(violation)).collect(),
        undecided: report.undecided.len(),
    }
}

fn promise(mode: Mode) -> Promise {
    let options = spec(mode, 1, 3).resolve().unwrap_or_default();
    Promise {
        mode,
        fsync: Fsync::Always,
        min_in_sync: usize::try_from(options.min_in_sync).unwrap_or(usize::MAX),
        weaker_accepted: false,
    }
}

/// Checks that the final value of each key is at least as new as its newest acknowledged write. Ignores the writes in
/// `excused`.
fn final_check(name: String, history: &History, finals: &BTreeMap<Bytes, Seen>, excused: &BTreeSet<usize>) -> Check {
    let report = durability::check_final(history, finals, |place| !excused.contains(&place));
    let mut check = Check::new(name, report.keys, &report.altered, history);
    check.violations += report.lost.len();
    let gone = report.lost.iter().filter_map(|place| history.operations().get(*place));
    let gone =
        gone.map(|operation| format!("the final value of key {} lacks {operation}", operation.key.escape_ascii()));
    check.shown.extend(gone.take(SHOWN));
    check
}

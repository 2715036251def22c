//! Checks the responses that clients received against the guarantees of the store.
//!
//! The checkers rely on what clients observed, not on the store's own state. From the store, they need only the loss
//! certificates, which show which log entries survived a failover. If an epoch has no certificate, the checkers assume
//! that it starts at the lowest index that a client saw in it. A final read of every key finds the losses that this
//! assumption hides.

use super::incident::RecoveredCluster;
use super::load::seen;
use super::plan::{BOUND, keyspace_of, spec_of};
use crate::evidence::{losses, surviving_logs};
use crate::exit::CliError;
use crate::render::count;
use bytes::Bytes;
use fulcrum_checker::durability;
use fulcrum_checker::receipts::{self, Promise};
use fulcrum_checker::staleness::{self, Served};
use fulcrum_checker::{History, Seen, Violation, epochs, linearizability, sessions};
use fulcrum_client::{Certificate, Client, Range};
use fulcrum_types::{ClientId, Fsync, Level, Mode};
use futures::TryStreamExt;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of violations that a check describes in detail.
const SHOWN: usize = 3;

/// Result of checking one guarantee.
#[derive(Clone, Debug)]
pub(super) struct Check {
    pub(super) name: &'static str,
    /// What was checked, for example the number of operations.
    pub(super) judged: String,
    pub(super) violations: usize,
    /// Descriptions of the first violations, with the operations involved.
    pub(super) shown: Vec<String>,
    /// Parts of the history for which the checker reached no verdict. Any such part fails the check.
    pub(super) undecided: Vec<String>,
}

impl Check {
    pub(super) fn holds(&self) -> bool {
        self.violations == 0 && self.undecided.is_empty()
    }

    fn new(name: &'static str, judged: String, violations: &[Violation], history: &History) -> Self {
        Check {
            name,
            judged,
            violations: violations.len(),
            shown: violations.iter().take(SHOWN).map(|v| v.describe(history)).collect(),
            undecided: Vec::new(),
        }
    }
}

/// Results for one keyspace.
pub(super) struct KeyspaceChecks {
    pub(super) mode: Mode,
    pub(super) checks: Vec<Check>,
    pub(super) served: BTreeMap<&'static str, Served>,
    /// Number of lost acknowledged writes, by client.
    pub(super) lost: BTreeMap<ClientId, usize>,
    /// Whether the loss certificates list every lost write, and no other.
    pub(super) certificates_match: bool,
    pub(super) certified_lost: u64,
    pub(super) never_acknowledged: u64,
}

/// Reads every key after recovery, at the strongest level that the keyspace supports.
pub(super) async fn final_reads(client: &Client, mode: Mode) -> Result<BTreeMap<Bytes, Seen>, CliError> {
    let name = keyspace_of(mode);
    let mut level = Level::Linearizable;
    if mode.may_lose_writes() {
        level = Level::Bounded(BOUND);
        // The load has ended. After this sleep, even a read that is stale by the full bound sees all writes.
        tokio::time::sleep(BOUND).await;
    }
    let mut finals = BTreeMap::new();
    let mut rows = std::pin::pin!(client.keyspace(name).scan(Range::all()).at(level).rows());
    let refused = |error| CliError::client(format!("cannot read all keys of '{name}'"), &error);
    while let Some(row) = rows.try_next().await.map_err(refused)? {
        finals.insert(row.key, seen(Some(&row.value)));
    }
    Ok(finals)
}

/// Checks the history of one keyspace.
pub(super) fn judge(
    mode: Mode,
    history: &History,
    finals: &BTreeMap<Bytes, Seen>,
    healed: &RecoveredCluster,
) -> KeyspaceChecks {
    let ours: Vec<&Certificate> =
        healed.report.certificates.iter().filter(|certificate| certificate.keyspace == keyspace_of(mode)).collect();
    let logs = surviving_logs(keyspace_of(mode), history, &healed.status, &ours);
    let certificates = losses(&ours);
    let mut checks = Vec::new();
    if !mode.may_lose_writes() {
        let report = linearizability::check(history);
        let judged = format!("{} operations on {} keys", count(report.operations as u64), count(report.keys as u64));
        let mut check = Check::new("linearizable", judged, &report.violations, history);
        check.undecided = report.undecided;
        checks.push(check);
    }
    let report = sessions::check(history, &logs);
    let judged = format!(
        "{} sessions, {} reads, {} writes",
        count(report.sessions as u64),
        count(report.reads as u64),
        count(report.writes as u64)
    );
    checks.push(Check::new("session guarantees", judged, &report.violations, history));

    let stale = staleness::check(history, &logs);
    let bounded: usize = stale.levels.values().map(|served| served.bounded).sum();
    let judged = format!("{} reads with a proved bound", count(bounded as u64));
    checks.push(Check::new("staleness bounds", judged, &stale.violations, history));

    let durable = durability::check(history, mode, &logs, &certificates);
    let lost_places: BTreeSet<usize> = durable.lost.iter().copied().collect();
    let judged = format!("{} acknowledged writes", count(durable.acknowledged as u64));
    let name = match mode.may_lose_writes() {
        false => "no acknowledged write is lost",
        true => "certificates list every loss",
    };
    checks.push(Check::new(name, judged, &durable.violations, history));
    checks.push(final_check(history, finals, &lost_places));

    let report = receipts::check(history, &promise(mode));
    let judged = format!("{} receipts", count(report.receipts as u64));
    checks.push(Check::new("receipts are correct", judged, &report.violations, history));
    let violations = epochs::check(history);
    let judged = format!("{} groups", count(logs.len() as u64));
    checks.push(Check::new("one primary per epoch", judged, &violations, history));

    let mut lost: BTreeMap<ClientId, usize> = BTreeMap::new();
    for place in lost_places {
        if let Some(operation) = history.operations().get(place) {
            *lost.entry(operation.client).or_default() += 1;
        }
    }
    let ours = || healed.report.certificates.iter().filter(|c| c.keyspace == keyspace_of(mode));
    KeyspaceChecks {
        mode,
        checks,
        served: stale.levels,
        lost,
        certificates_match: durable.violations.is_empty() && ours().all(|certificate| certificate.extent_known),
        certified_lost: ours().map(|certificate| certificate.acknowledged_lost).sum(),
        never_acknowledged: ours().map(|certificate| certificate.never_acknowledged).sum(),
    }
}

fn promise(mode: Mode) -> Promise {
    let options = spec_of(mode).resolve().unwrap_or_default();
    Promise {
        mode,
        fsync: Fsync::Always,
        min_in_sync: usize::try_from(options.min_in_sync).unwrap_or(usize::MAX),
        weaker_accepted: false,
    }
}

/// Checks that the final value of every key is the newest acknowledged write that was not lost.
fn final_check(history: &History, finals: &BTreeMap<Bytes, Seen>, lost: &BTreeSet<usize>) -> Check {
    let report = durability::check_final(history, finals, |place| !lost.contains(&place));
    let judged = format!("{} keys", count(report.keys as u64));
    let mut check = Check::new("final value of every key", judged, &report.altered, history);
    check.violations += report.lost.len();
    let gone = report.lost.iter().filter_map(|place| history.operations().get(*place));
    let gone = gone.map(|operation| format!("key {} lacks {operation}", operation.key.escape_ascii()));
    check.shown.extend(gone.take(SHOWN));
    check
}

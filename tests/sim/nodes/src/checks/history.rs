//! Checks a finished run. All checkers examine the responses to clients and the data on the disks.

use crate::checks::convergence;
use crate::checks::disks::Inspection;
use crate::plan::features::Feature;
use crate::plan::{Plan, Profile};
use crate::workloads::splits::judge::JoinedLogs;
use crate::workloads::watches::Watcher;
use crate::world::RunFailure;
use bytes::Bytes;
use fulcrum_checker::durability::Certificates;
use fulcrum_checker::{
    History, ObservedValue, Operation, SurvivingLog, Violation, durability, epochs, linearizability, receipts,
    sessions, staleness,
};
use fulcrum_types::{Epoch, GroupId, LogPosition, Mode, NodeId, StalenessBasis};
use std::collections::{BTreeMap, BTreeSet};

/// The property that a run reports if the checker cannot decide a history.
const UNDECIDED: &str = "linearizability (undecided)";

/// The data that the checkers examine, collected at the end of a run after all faults have ended.
pub struct Evidence<'a> {
    /// The plan.
    pub plan: &'a Plan,
    /// The operations of the clients and their responses.
    pub history: History,
    /// The final value of each key.
    pub final_values: BTreeMap<Bytes, ObservedValue>,
    /// The data on each replica's disk.
    pub disks: BTreeMap<(GroupId, NodeId), Inspection>,
    /// The entries that the loss certificates of all nodes list, each with the epoch that replaced it.
    pub diverged: Vec<(GroupId, Epoch, LogPosition)>,
    /// The primary of each group.
    pub primaries: BTreeMap<GroupId, NodeId>,
    /// Groups in which a replica lost its disk, which may have held the only copy of some data.
    pub wiped: BTreeSet<GroupId>,
    /// The logs of all groups, in runs with splits.
    pub joined: Option<JoinedLogs>,
}

/// Runs all checkers. Returns the number of acknowledged writes that were lost. Loss certificates list all of these
/// writes.
///
/// # Errors
/// The first violation.
pub fn check(evidence: &Evidence) -> Result<u64, RunFailure> {
    let Evidence { plan, history, disks, .. } = evidence;
    let logs = surviving_logs(evidence);

    // If clock rates differ by more than the drift limit, leases guarantee nothing.
    let are_leases_valid = plan.profile != Profile::BeyondBound;
    let without_leases = || history.operations().iter().filter(|read| !has_lease_proof(read)).cloned().collect();
    let checked: &History = if are_leases_valid { history } else { &without_leases() };

    if !plan.mode.may_lose_writes() {
        check_linearizability(checked)?;
    }
    let lost = lost_writes(evidence, &logs)?;
    first_violation(checked, "sessions", sessions::check(checked, &logs).violations)?;
    if are_leases_valid {
        check_staleness(evidence, &logs)?;
    }
    if are_leases_valid || !plan.mode.may_lose_writes() {
        first_violation(history, "epochs", epochs::check(history))?;
    }
    check_receipts(checked, plan)?;

    let states: Vec<_> = disks.iter().map(|((group, node), disk)| disk.state(*group, *node)).collect();
    first_violation(history, "convergence", convergence::check_settled(&states))?;
    Ok(lost)
}

/// Returns the log of each group's last primary.
pub(super) fn surviving_logs(evidence: &Evidence) -> BTreeMap<GroupId, SurvivingLog> {
    let log_at =
        |(group, node): (&GroupId, &NodeId)| Some((*group, evidence.disks.get(&(*group, *node))?.surviving_log()));
    evidence.primaries.iter().filter_map(log_at).chain(evidence.joined.iter().flat_map(JoinedLogs::logs)).collect()
}

fn check_linearizability(history: &History) -> Result<(), RunFailure> {
    let report = linearizability::check(history);
    first_violation(history, "linearizability", report.violations)?;
    report.undecided.first().map_or(Ok(()), |why| Err(RunFailure::new(UNDECIDED, why.clone())))
}

fn check_staleness(evidence: &Evidence, logs: &BTreeMap<GroupId, SurvivingLog>) -> Result<(), RunFailure> {
    let history = &evidence.history;
    let first_unseen = |read: &Operation| evidence.joined.as_ref()?.first_unseen(read);
    let mut violations = staleness::check_with(history, logs, &first_unseen).violations;
    violations.retain(|violation| survived(history, violation, logs));
    first_violation(history, "staleness", violations)
}

fn check_receipts(history: &History, plan: &Plan) -> Result<(), RunFailure> {
    let min_in_sync = plan.options.min_in_sync;
    // The modes of such a run differ only in their read leases, which `local_reads` has compared with the store.
    let mode = if plan.has(Feature::ModeChanges) { Mode::Sync } else { plan.mode };
    let guarantees = receipts::Guarantees { mode, fsync: plan.fsync, min_in_sync, weaker_accepted: false };
    first_violation(history, "receipts", receipts::check(history, &guarantees).violations)
}

/// Checks that each watch received every surviving change once, and nothing else.
///
/// # Errors
/// The first violation.
pub fn check_watches(watchers: &[Watcher], evidence: &Evidence) -> Result<(), RunFailure> {
    for watcher in watchers {
        let primary = evidence.primaries.get(&watcher.group);
        let disk = primary.and_then(|node| evidence.disks.get(&(watcher.group, *node)));
        if let Some(disk) = disk {
            let reported = watcher.check(evidence, &disk.surviving_log());
            reported.map_err(|reason| RunFailure::new("watches", reason))?;
        }
    }
    Ok(())
}

/// Counts acknowledged writes that did not survive. Only `async` may lose any, and loss certificates must list all of
/// them.
fn lost_writes(evidence: &Evidence, logs: &BTreeMap<GroupId, SurvivingLog>) -> Result<u64, RunFailure> {
    let Evidence { plan, history, diverged, final_values, .. } = evidence;
    let mut certificates = Certificates::default();
    for (group, taken_by, at) in diverged {
        // Epoch `taken_by` replaced this entry, but a later failover may have discarded that epoch. The entry does
        // not count as lost if that epoch was discarded and the entry is in the surviving log.
        let is_replacement_final = logs.get(group).is_some_and(|log| log.starts.contains_key(taken_by));
        let survived = logs.get(group).is_some_and(|log| log.contains(*at));
        if is_replacement_final || !survived {
            certificates.lost.insert((*group, at.epoch, at.index));
        }
    }
    // A lost disk can have held the only record of a write, so no certificate need list the losses of its groups.
    certificates.open.clone_from(&evidence.wiped);
    let report = durability::check(history, plan.mode, logs, &certificates);
    first_violation(history, "durability", report.violations)?;
    let known: BTreeSet<usize> = report.lost.iter().copied().collect();
    let last = durability::check_final(history, final_values, |place| !known.contains(&place));
    first_violation(history, "durability of values", last.altered)?;
    if let Some(place) = last.lost.first() {
        return Err(RunFailure::new("durability of values", format!("lost write: {}", history.operations()[*place])));
    }
    Ok(report.lost.len() as u64)
}

/// Returns whether the read in a reported staleness violation was served from a log position that survived all
/// failovers. In `async`, a failover can discard the log that a replica served the read from. A read from such a
/// discarded log may miss a write without violating its staleness bound.
fn survived(history: &History, violation: &Violation, logs: &BTreeMap<GroupId, SurvivingLog>) -> bool {
    let read = violation.operations.first().and_then(|place| history.operations().get(*place));
    let position = read.and_then(Operation::position);
    position.is_none_or(|(group, at)| logs.get(&group).is_none_or(|log| log.contains(at)))
}

fn has_lease_proof(operation: &Operation) -> bool {
    let basis = operation.receipt.as_ref().map(|r| r.basis);
    operation.seen().is_some() && matches!(basis, Some(StalenessBasis::Lease | StalenessBasis::HeartbeatAck))
}

fn first_violation(history: &History, property: &'static str, violations: Vec<Violation>) -> Result<(), RunFailure> {
    match violations.first() {
        None => Ok(()),
        Some(violation) => Err(RunFailure::new(property, violation.describe(history))),
    }
}

//! Checks a finished run. All checkers examine the responses to clients and the data on the disks.

use super::inspect::Inspection;
use super::moves::judge::JoinedLogs;
use super::plan::{Plan, Profile};
use super::watcher::Watcher;
use super::world::RunFailure;
use bytes::Bytes;
use fulcrum_checker::durability::Certificates;
use fulcrum_checker::{
    History, ObservedValue, Operation, SurvivingLog, Violation, convergence, durability, epochs, linearizability,
    receipts, sessions, staleness,
};
use fulcrum_types::{GroupId, NodeId, StalenessBasis};
use std::collections::{BTreeMap, BTreeSet};

/// The property name that a run reports if the checker cannot decide a history. The run counts as failed, although no
/// violation is known.
pub const UNDECIDED: &str = "linearizability (undecided)";

/// The data that the checkers examine, collected at the end of a run after all faults have ended.
pub struct Evidence<'a> {
    /// The plan.
    pub plan: &'a Plan,
    /// The operations of the clients and their responses.
    pub history: History,
    /// The final value of each key.
    pub finals: BTreeMap<Bytes, ObservedValue>,
    /// The data on each replica's disk.
    pub disks: BTreeMap<(GroupId, NodeId), Inspection>,
    /// The primary of each group.
    pub primaries: BTreeMap<GroupId, NodeId>,
    /// Groups in which a replica lost its disk, which may have held the only copy of some data.
    pub wiped: BTreeSet<GroupId>,
    /// The logs of all groups, in runs with slot moves.
    pub joined: Option<JoinedLogs>,
}

/// Runs all checkers. Returns the number of acknowledged writes that were lost. Loss certificates list all of these
/// writes.
///
/// # Errors
/// The first violation.
pub fn judge(evidence: &Evidence) -> Result<u64, RunFailure> {
    let Evidence { plan, history, disks, .. } = evidence;
    let logs: BTreeMap<GroupId, SurvivingLog> = (evidence.primaries.iter())
        .filter_map(|(group, node)| Some((*group, disks.get(&(*group, *node))?.surviving_log())))
        .chain(evidence.joined.iter().flat_map(JoinedLogs::logs))
        .collect();
    // If clock rates differ by more than the drift limit, leases guarantee nothing. Reads that depend on leases are not
    // checked.
    let beyond = plan.profile == Profile::BeyondBound;
    let leaseless =
        beyond.then(|| history.operations().iter().filter(|o| !has_lease_proof(o)).cloned().collect::<History>());
    let judged = leaseless.as_ref().unwrap_or(history);

    if !plan.mode.may_lose_writes() {
        let report = linearizability::check(judged);
        none(judged, "linearizability", report.violations)?;
        if let Some(why) = report.undecided.first() {
            return Err(broken(UNDECIDED, why.clone()));
        }
    }
    let lost = lost_writes(evidence, &logs)?;
    let mut violations = sessions::check(judged, &logs).violations;
    violations.retain(|violation| !is_loss_at_an_earlier_owner(judged, violation, &logs));
    none(judged, "sessions", violations)?;
    if !beyond {
        let first_unseen = |read: &Operation| evidence.joined.as_ref()?.first_unseen(read);
        let mut violations = staleness::check_with(history, &logs, &first_unseen).violations;
        violations.retain(|violation| survived(history, violation, &logs));
        none(history, "staleness", violations)?;
    }
    if !beyond || !plan.mode.may_lose_writes() {
        none(history, "epochs", epochs::check(history))?;
    }
    let promise = receipts::Promise {
        mode: plan.mode,
        fsync: plan.fsync,
        min_in_sync: plan.options.min_in_sync,
        weaker_accepted: false,
    };
    none(judged, "receipts", receipts::check(judged, &promise).violations)?;
    let states: Vec<_> = disks.iter().map(|((group, node), disk)| disk.state(*group, *node)).collect();
    none(history, "convergence", convergence::check_settled(&states))?;
    Ok(lost)
}

/// Checks that each watch received every surviving change once, and nothing else.
///
/// # Errors
/// The first violation.
pub fn watches_reported_all(watchers: &[Watcher], evidence: &Evidence) -> Result<(), RunFailure> {
    for watcher in watchers {
        let primary = evidence.primaries.get(&watcher.group);
        let disk = primary.and_then(|node| evidence.disks.get(&(watcher.group, *node)));
        if let Some(disk) = disk {
            let reported = watcher.judge(evidence, &disk.surviving_log());
            reported.map_err(|reason| broken("watches", reason))?;
        }
    }
    Ok(())
}

/// Counts acknowledged writes that did not survive. Only `async` may lose any, and loss certificates must list all of
/// them.
fn lost_writes(evidence: &Evidence, logs: &BTreeMap<GroupId, SurvivingLog>) -> Result<u64, RunFailure> {
    let Evidence { plan, history, disks, finals, .. } = evidence;
    let mut certificates = Certificates::default();
    for ((group, _), disk) in disks {
        for (taken_by, at) in &disk.diverged {
            // Epoch `taken_by` replaced this entry, but a later failover may have discarded that epoch. The entry does
            // not count as lost if that epoch was discarded and the entry is in the surviving log.
            let final_word = logs.get(group).is_some_and(|log| log.starts.contains_key(taken_by));
            let survived = logs.get(group).is_some_and(|log| log.contains(*at));
            if final_word || !survived {
                certificates.lost.insert((*group, at.epoch, at.index));
            }
        }
    }
    certificates.open.clone_from(&evidence.wiped);
    let report = durability::check(history, plan.mode, logs, &certificates);
    none(history, "durability", report.violations)?;
    let known: BTreeSet<usize> = report.lost.iter().copied().collect();
    let last = durability::check_final(history, finals, |place| !known.contains(&place));
    none(history, "durability of values", last.altered)?;
    if let Some(place) = last.lost.first() {
        return Err(broken("durability of values", format!("lost write: {}", history.operations()[*place])));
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

/// Returns whether a session missed a write that an `async` group lost before the key moved to another group. Only the
/// earlier owner can report that loss. `docs/design/scaling.md` states this limit.
fn is_loss_at_an_earlier_owner(
    history: &History,
    violation: &Violation,
    logs: &BTreeMap<GroupId, SurvivingLog>,
) -> bool {
    let mut positions = (violation.operations.iter()).map(|place| history.operations()[*place].position());
    let (Some(Some((later, _))), Some(Some((earlier, at)))) = (positions.next(), positions.next()) else {
        return false;
    };
    later != earlier && logs.get(&earlier).is_some_and(|log| !log.contains(at))
}

fn has_lease_proof(operation: &Operation) -> bool {
    let basis = operation.receipt.as_ref().map(|r| r.basis);
    operation.seen().is_some() && matches!(basis, Some(StalenessBasis::Lease | StalenessBasis::HeartbeatAck))
}

fn none(history: &History, property: &'static str, violations: Vec<Violation>) -> Result<(), RunFailure> {
    match violations.first() {
        None => Ok(()),
        Some(violation) => Err(broken(property, violation.describe(history))),
    }
}

pub(super) fn broken(property: &'static str, reason: String) -> RunFailure {
    RunFailure { at: 0, property, reason }
}

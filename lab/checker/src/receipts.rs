//! Checks that no receipt claims more than what happened.
//!
//! The checker compares each receipt with the options of the keyspace and with earlier responses to other clients. The
//! [`crate::staleness`] checker verifies staleness bounds.
//!
//! A `place` is the index of an operation in the history.

use crate::history::{Call, Facts, History, Operation};
use crate::violation::Violation;
use bytes::Bytes;
use fulcrum_types::{Fsync, GroupId, Index, Level, Mode, Role, StalenessBasis};
use std::collections::{BTreeMap, BTreeSet};

/// The guarantees of the keyspace.
#[derive(Clone, Copy, Debug)]
pub struct Guarantees {
    /// Replication mode.
    pub mode: Mode,
    /// When acknowledged writes are on disk.
    pub fsync: Fsync,
    /// Minimum number of replicas that must store a write before it is acknowledged. Not used in `async` keyspaces.
    pub min_in_sync: usize,
    /// Whether the requests accepted weaker consistency levels.
    pub weaker_accepted: bool,
}

/// The result of the check, with counts of what was checked.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Number of checked receipts.
    pub receipts: usize,
    /// All violations.
    pub violations: Vec<Violation>,
}

/// Checks all receipts.
#[must_use]
pub fn check(history: &History, guarantees: &Guarantees) -> Report {
    let mut report = Report::default();
    for (place, operation) in history.operations().iter().enumerate() {
        let Some(receipt) = &operation.receipt else {
            continue;
        };
        report.receipts += 1;
        let broken = if receipt.basis == StalenessBasis::ReadLease {
            false_local_claims(operation, receipt, guarantees)
        } else if operation.is_written() {
            false_write_claims(receipt, guarantees)
        } else {
            false_read_claims(operation, receipt, guarantees)
        };
        let broken = broken.into_iter().map(|why| Violation::new("receipts", vec![place], why));
        report.violations.extend(broken.map(|v| v.on_key(&operation.key)));
    }

    // In `async`, the index of an acknowledged entry can be lost and used again.
    if !guarantees.mode.may_lose_writes() {
        report.violations.extend(check_freshness(history));
    }
    report
}

/// Returns a message for each way in which the receipt of a write is false.
fn false_write_claims(receipt: &Facts, guarantees: &Guarantees) -> Vec<String> {
    let mut broken = Vec::new();
    let holders: BTreeSet<_> = receipt.acknowledged_by.iter().collect();

    // Only the primary acknowledges, and it lists each replica that has the write once, including itself.
    if receipt.role != Role::Primary {
        broken.push(format!("a {} acknowledged a write", receipt.role));
    }
    if holders.len() < receipt.acknowledged_by.len() {
        broken.push("the list of acknowledging replicas contains a duplicate".to_owned());
    }
    if !holders.contains(&receipt.replica) {
        broken.push("the list of acknowledging replicas lacks the primary".to_owned());
    }

    // The receipt must match the guarantees of the keyspace.
    if !guarantees.mode.may_lose_writes() && holders.len() < guarantees.min_in_sync {
        broken.push(format!("acknowledged by {} replicas, but {} are required", holders.len(), guarantees.min_in_sync));
    }

    if receipt.durable && guarantees.fsync != Fsync::Always {
        broken.push(format!("claims durability although fsync is {}", guarantees.fsync));
    }
    if receipt.position.index == Index::ZERO {
        broken.push("a write without a log position".to_owned());
    }
    broken
}

/// Returns a message for each way in which the receipt of a local read is false. A read lease proves only a
/// linearizable get at a `sync` backup.
fn false_local_claims(operation: &Operation, receipt: &Facts, guarantees: &Guarantees) -> Vec<String> {
    let mut broken = Vec::new();
    if operation.call != Call::Get(Level::Linearizable) || receipt.achieved != Level::Linearizable {
        broken.push("a read lease as the basis of anything but a linearizable get".to_owned());
    }
    if guarantees.mode != Mode::Sync {
        broken.push(format!("a read lease in the mode {}", guarantees.mode));
    }
    if receipt.role != Role::Backup {
        broken.push(format!("a {} used a read lease", receipt.role));
    }
    broken
}

/// Returns a message for each way in which the receipt of a read or of a failed condition is false.
fn false_read_claims(operation: &Operation, receipt: &Facts, guarantees: &Guarantees) -> Vec<String> {
    let mut broken = Vec::new();
    // Rules for all levels.
    if let Call::Get(asked) = operation.call
        && asked != receipt.achieved
        && !guarantees.weaker_accepted
    {
        broken.push(format!("achieved {} although {asked} was requested", receipt.achieved));
    }
    if receipt.basis == StalenessBasis::None && receipt.staleness.is_some() {
        broken.push("a staleness bound without a basis".to_owned());
    }

    // Without a read lease, a linearizable read needs a strict mode, the primary, and a proof that it still leads.
    if receipt.achieved != Level::Linearizable || !matches!(operation.call, Call::Get(_)) {
        return broken;
    }

    if guarantees.mode.may_lose_writes() {
        broken.push("a linearizable read in an async keyspace".to_owned());
    }
    if receipt.role != Role::Primary {
        broken.push(format!("a {} served a linearizable read", receipt.role));
    }
    if !matches!(receipt.basis, StalenessBasis::Lease | StalenessBasis::ConfirmingRound) {
        broken.push(format!("a linearizable read with the staleness basis {}", receipt.basis.name()));
    }
    broken
}

/// An acknowledged write. Writes sort by `end`, the time of the acknowledgement.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Ack {
    end: u64,
    group: GroupId,
    index: Index,
    place: usize,
}

/// Checks that each linearizable read reflects all entries of its group that were acknowledged before the read started.
/// A local read must reflect only those that wrote its key.
fn check_freshness(history: &History) -> Vec<Violation> {
    let operations = history.operations();
    let mut acks: Vec<Ack> = Vec::new();
    for (place, operation) in operations.iter().enumerate() {
        if let Some(end) = operation.returned
            && let Some((group, position)) = operation.written_position()
        {
            acks.push(Ack { end, group, index: position.index, place });
        }
    }
    acks.sort_unstable();

    // The history is sorted by the start of its operations, so one pass merges it with the acknowledgements.
    let mut ended = acks.into_iter().peekable();
    let mut newest: BTreeMap<GroupId, (Index, usize)> = BTreeMap::new();
    let mut newest_of_key: BTreeMap<(GroupId, &Bytes), (Index, usize)> = BTreeMap::new();
    let mut violations = Vec::new();
    for (place, operation) in operations.iter().enumerate() {
        // Find the newest entry of each group that was acknowledged before this operation began.
        while let Some(Ack { group, index, place: ack, .. }) = ended.next_if(|ack| ack.end < operation.invoked) {
            let known = newest.entry(group).or_insert((index, ack));
            *known = (*known).max((index, ack));

            // An outcome lookup can name a later entry, which wrote another key.
            if operations[ack].receipt.is_some() {
                let known = newest_of_key.entry((group, &operations[ack].key)).or_insert((index, ack));
                *known = (*known).max((index, ack));
            }
        }

        // A linearizable read must have reached that entry.
        if operation.read_level() != Some(Level::Linearizable) {
            continue;
        }
        let Some((group, position)) = operation.position() else {
            continue;
        };
        let is_local = operation.receipt.as_ref().is_some_and(|receipt| receipt.basis == StalenessBasis::ReadLease);
        let required = if is_local { newest_of_key.get(&(group, &operation.key)) } else { newest.get(&group) };
        let Some((index, ack)) = required.filter(|(index, _)| *index > position.index) else {
            continue;
        };

        let why = format!(
            "a linearizable read of {group} reflects only {position}, although index {index} had been acknowledged \
             before"
        );
        violations.push(Violation::new("receipts", vec![place, *ack], why).on_key(&operation.key));
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Condition, ObservedValue, Outcome};
    use crate::testing::*;
    use fulcrum_types::NodeId;
    use std::time::Duration;

    const IN_SYNC: Guarantees =
        Guarantees { mode: Mode::Sync, fsync: Fsync::Always, min_in_sync: 2, weaker_accepted: false };

    const IN_ASYNC: Guarantees = Guarantees { mode: Mode::Async, ..IN_SYNC };

    fn broken(operation: Operation, guarantees: Guarantees) -> usize {
        check(&history([operation]), &guarantees).violations.len()
    }

    fn write() -> Operation {
        put((0, 10), 1, 5).receipt(1, 5)
    }

    fn read(level: Level) -> Operation {
        get_at(level, (0, 10), ObservedValue::Absent).receipt(1, 5)
    }

    #[test]
    fn correct_receipts_pass() {
        assert_eq!(broken(write(), IN_SYNC), 0);
        assert_eq!(broken(read(Level::Linearizable), IN_SYNC), 0);
        let mismatch = Outcome::Mismatch { seen: None };
        let refused = cas((0, 10), Condition::Exists, 1, mismatch).receipt(1, 5);
        assert_eq!(broken(refused, IN_SYNC), 0);
    }

    #[test]
    fn too_few_replicas_are_found() {
        let held_by = |nodes: &[u64]| {
            let nodes: Vec<NodeId> = nodes.iter().copied().map(NodeId).collect();
            write().with(|r| r.acknowledged_by = nodes.into())
        };
        let mode = Mode::Raft;
        assert_eq!(broken(held_by(&[1]), IN_SYNC), 1);
        assert_eq!(broken(held_by(&[1]), Guarantees { mode, ..IN_SYNC }), 1);
        assert_eq!(broken(held_by(&[1]), IN_ASYNC), 0);
        assert_eq!(broken(held_by(&[1, 1, 2]), IN_SYNC), 1, "the list contains a duplicate");
        assert_eq!(broken(held_by(&[2, 3]), IN_SYNC), 1, "the list lacks the primary");
    }

    #[test]
    fn overstated_durability_is_found() {
        for fsync in [Fsync::Interval, Fsync::Never] {
            let guarantees = Guarantees { fsync, ..IN_SYNC };
            assert_eq!(broken(write(), guarantees), 1);
            assert_eq!(broken(write().with(|r| r.durable = false), guarantees), 0);
        }
    }

    #[test]
    fn responses_from_the_wrong_role_are_found() {
        let by_backup = |o: Operation| o.with(|r| r.role = Role::Backup);
        assert_eq!(broken(by_backup(write()), IN_SYNC), 1);
        assert_eq!(broken(by_backup(read(Level::Linearizable)), IN_SYNC), 1);
        assert_eq!(broken(by_backup(read(Level::Eventual)), IN_SYNC), 0);
    }

    #[test]
    fn an_unrequested_weaker_level_is_found() {
        let weaker = || read(Level::Linearizable).with(|r| r.achieved = Level::Eventual);
        let accepted = Guarantees { weaker_accepted: true, ..IN_SYNC };
        assert_eq!(broken(weaker(), IN_SYNC), 1);
        assert_eq!(broken(weaker(), accepted), 0);
    }

    #[test]
    fn claims_without_a_valid_basis_are_found() {
        let acknowledged = read(Level::Linearizable).with(|r| r.basis = StalenessBasis::HeartbeatAck);
        assert_eq!(broken(acknowledged, IN_SYNC), 1);
        assert_eq!(broken(read(Level::Linearizable), IN_ASYNC), 1);
        let no_basis = read(Level::Eventual).with(|r| {
            r.staleness = Some(Duration::ZERO);
            r.basis = StalenessBasis::None;
        });
        assert_eq!(broken(no_basis, IN_SYNC), 1);
    }

    fn local(operation: Operation) -> Operation {
        operation.with(|r| r.role = Role::Backup).with(|r| r.basis = StalenessBasis::ReadLease)
    }

    #[test]
    fn a_read_lease_proves_only_a_linearizable_get_at_a_sync_backup() {
        let legal = || local(read(Level::Linearizable));
        assert_eq!(broken(legal(), IN_SYNC), 0);
        for mode in [Mode::Async, Mode::Raft, Mode::Paxos, Mode::Leaderless] {
            assert_eq!(broken(legal(), Guarantees { mode, ..IN_SYNC }), 1, "{mode}");
        }
        for role in [Role::Primary, Role::Learner, Role::Peer] {
            assert_eq!(broken(legal().with(|r| r.role = role), IN_SYNC), 1, "{role}");
        }
        assert_eq!(broken(legal().with(|r| r.achieved = Level::Session), IN_SYNC), 1);
        assert_eq!(broken(local(read(Level::Eventual)), IN_SYNC), 1);
        assert_eq!(broken(local(write()), IN_SYNC), 1);
    }

    #[test]
    fn a_local_read_may_precede_only_the_writes_of_other_keys() {
        let behind = || local(get((20, 30), ObservedValue::Absent).receipt(1, 4));
        assert_eq!(check(&history([write(), behind().on("other")]), &IN_SYNC).violations, []);
        assert_eq!(check(&history([write(), behind()]), &IN_SYNC).violations[0].operations, [1, 0]);
    }

    #[test]
    fn a_linearizable_read_that_misses_an_acknowledged_write_of_its_group_is_found() {
        let behind = get((20, 30), ObservedValue::Absent).on("other").receipt(1, 4);
        let report = check(&history([write(), behind.clone()]), &IN_SYNC);
        assert_eq!(report.violations[0].operations, [1, 0]);
        let overlapping = Operation { invoked: 10, ..behind };
        assert_eq!(check(&history([write(), overlapping]), &IN_SYNC).violations, []);
    }
}

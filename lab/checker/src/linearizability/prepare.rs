//! Prepares the operations of one key for the search. It assigns versions, ranks writes by version, and removes
//! operations that cannot affect the result.
//!
//! A write with an unknown outcome may take effect at any later time, or never, so each one multiplies the work of the
//! search. This module therefore removes those that no operation depends on, and makes the others interchangeable where
//! possible.

use super::register::Action;
use crate::history::{Call, Condition, ObservedValue, Operation, Outcome, ValueId};
use fulcrum_types::{Index, Level};
use std::collections::{BTreeMap, BTreeSet};

/// One operation of the key.
#[derive(Clone, Debug)]
pub(super) struct Op {
    /// Index in the history.
    pub(super) place: usize,
    /// The time at which the client sent the operation.
    pub(super) invoked: u64,
    /// The time by which the operation must have taken effect. `None` for a write with an unknown outcome.
    pub(super) deadline: Option<u64>,
    pub(super) action: Action,
    /// Index of an earlier identical write, if both writes have an unknown outcome. The two are interchangeable, so the
    /// search applies the earlier one first.
    pub(super) twin: Option<u32>,
}

impl Op {
    fn has_known_outcome(&self) -> bool {
        self.deadline.is_some()
    }
}

/// The operations of one key, sorted by their start time.
pub(super) struct KeyHistory {
    pub(super) ops: Vec<Op>,
    /// Versions of the ranked writes (the writes with a known version), in increasing order.
    pub(super) ranked: Vec<Index>,
}

/// Two writes that have the same version: their indices in the history, and that version.
pub(super) struct SharedVersion {
    /// History index of one write.
    pub(super) first: usize,
    pub(super) second: usize,
    pub(super) version: Index,
}

/// Prepares the operations at the history indices `places` for the search. Skips operations that the linearizability
/// check does not cover.
pub(super) fn prepare(operations: &[Operation], places: &[usize]) -> Result<KeyHistory, SharedVersion> {
    let mut ops: Vec<Op> = places.iter().filter_map(|&place| to_op(place, &operations[place])).collect();

    // Remove the writes with an unknown outcome that no operation depends on.
    let evidence = Evidence::of(&ops);
    ops.retain(|op| op.has_known_outcome() || evidence.can_matter(&op.action));

    // Known versions fix the order of writes, and interchangeable writes need only one order.
    attribute_versions(&mut ops, &evidence);
    let ranked = rank_writes(&mut ops)?;
    merge_unseen_values(&mut ops, &evidence);
    find_twins(&mut ops);
    Ok(KeyHistory { ops, ranked })
}

/// Converts the operation at history index `place`. Returns `None` if the operation says nothing about the order.
fn to_op(place: usize, operation: &Operation) -> Option<Op> {
    // What the call would write. A write without a value is a delete.
    let (condition, value) = match operation.call {
        Call::Get(_) => (None, None),
        Call::Put(value) => (None, Some(value)),
        Call::Delete => (None, None),
        Call::CompareAndSet { condition, value } => (Some(condition), value),
    };
    let written = |version| Action::Write { condition, value, version, rank: None };

    // Only linearizable reads are checked. A failed condition is a read too. A failed call has no effect.
    let action = match (&operation.call, operation.outcome) {
        (Call::Get(_), Outcome::Read(seen)) => {
            if operation.read_level() != Some(Level::Linearizable) {
                return None;
            }
            Action::Observe { seen: Some(seen), refused: None }
        }
        (Call::Get(_), _) | (_, Outcome::Failed | Outcome::Read(_)) => return None,
        (_, Outcome::Mismatch { seen }) => Action::Observe { seen, refused: condition },
        (_, Outcome::Written { version }) => written(version),
        (_, Outcome::Unknown) => written(None),
    };

    // A write with an unknown outcome can take effect after its client has given up.
    let deadline = match operation.outcome {
        Outcome::Unknown => None,
        _ => Some(operation.returned.unwrap_or(u64::MAX)),
    };
    Some(Op { place, invoked: operation.invoked, deadline, action, twin: None })
}

/// What the responses reveal about the writes of a key, and which register states the operations require.
#[derive(Clone, Default, PartialEq, Eq)]
struct Evidence {
    /// The values that operations observed or named in a condition.
    values: BTreeSet<ValueId>,
    /// The value that was observed at each version.
    versions: BTreeMap<Index, ValueId>,
    /// Some operation requires that the key has a value, no matter which.
    needs_presence: bool,
    /// Some operation requires that the key has no value.
    needs_absence: bool,
}

impl Evidence {
    /// Collects the values and versions that operations observed or required. Considers all operations that took
    /// effect, and each unknown-outcome write that another operation may depend on. Ignores all other unknown-outcome
    /// writes, because removing such a write from a valid order leaves the order valid.
    fn of(ops: &[Op]) -> Self {
        let mut evidence = Evidence::collect(ops.iter().filter(|op| op.has_known_outcome()));

        // A write that matters can have a condition, which makes further writes matter. Repeat until nothing is added.
        loop {
            let is_relevant = |op: &&Op| op.has_known_outcome() || evidence.can_matter(&op.action);
            let more = Evidence::collect(ops.iter().filter(is_relevant));
            if more == evidence {
                return evidence;
            }
            evidence = more;
        }
    }

    /// Collects the evidence of exactly these operations.
    fn collect<'a>(ops: impl Iterator<Item = &'a Op>) -> Self {
        let mut evidence = Evidence::default();
        let mut versions_in_conditions = Vec::new();
        let mut versions_of_writes = BTreeSet::new();
        for op in ops {
            match op.action {
                Action::Observe { seen, refused } => evidence.observe(seen, refused),
                Action::Write { condition, version, .. } => {
                    versions_of_writes.extend(version);
                    match condition {
                        None => {}
                        Some(Condition::Absent) => evidence.needs_absence = true,
                        Some(Condition::Exists) => evidence.needs_presence = true,
                        Some(Condition::ValueIs(value)) => {
                            evidence.values.insert(value);
                        }
                        Some(Condition::VersionIs(version)) => versions_in_conditions.push(version),
                    }
                }
            }
        }

        // A condition can name a version that no response explains. Any put may have created it, so all puts matter.
        let known = |v: &Index| versions_of_writes.contains(v) || evidence.versions.contains_key(v);
        evidence.needs_presence |= !versions_in_conditions.iter().all(known);
        evidence
    }

    /// Records what a read has `seen`, or what follows from the condition that the key has `refused`.
    fn observe(&mut self, seen: Option<ObservedValue>, refused: Option<Condition>) {
        if let Some(Condition::ValueIs(value)) = refused {
            self.values.insert(value);
        }
        match (seen, refused) {
            (Some(ObservedValue::Absent), _) | (None, Some(Condition::Exists)) => self.needs_absence = true,
            (Some(ObservedValue::Present { value, version }), _) => {
                self.values.insert(value);
                if let Some(version) = version {
                    self.versions.insert(version, value);
                }
            }
            (None, Some(Condition::Absent)) => self.needs_presence = true,
            // The condition may have failed because the key was absent, or because it had any other value or version.
            (None, _) => {
                self.needs_presence = true;
                self.needs_absence = true;
            }
        }
    }

    /// Whether the verdict could change if the search omitted `action`, an unknown-outcome write.
    fn can_matter(&self, action: &Action) -> bool {
        let Action::Write { value, .. } = action else {
            return true;
        };
        match value {
            Some(value) => self.needs_presence || self.values.contains(value),
            None => self.needs_absence,
        }
    }
}

/// Infers missing versions of writes from reads. If a read returned a value that only one write of unknown version can
/// have produced, that write gets the version of the read.
fn attribute_versions(ops: &mut [Op], evidence: &Evidence) {
    // Collect the versions that writes have reported, and the puts without a version by their values.
    let mut reported: BTreeSet<Index> = BTreeSet::new();
    let mut unversioned_writes: BTreeMap<ValueId, Vec<usize>> = BTreeMap::new();
    for (i, op) in ops.iter().enumerate() {
        match op.action {
            Action::Write { version: Some(v), .. } => {
                reported.insert(v);
            }
            Action::Write { value: Some(value), .. } => unversioned_writes.entry(value).or_default().push(i),
            _ => {}
        }
    }

    // A version that was read but never reported belongs to one of those puts.
    for (read_version, value) in &evidence.versions {
        if reported.contains(read_version) {
            continue;
        }
        let Some([only]) = unversioned_writes.get(value).map(Vec::as_slice) else {
            continue;
        };
        if let Action::Write { version, .. } = &mut ops[*only].action {
            version.get_or_insert(*read_version);
        }
    }
}

/// Numbers the writes with known versions in the order of their versions. Returns these versions.
fn rank_writes(ops: &mut [Op]) -> Result<Vec<Index>, SharedVersion> {
    let mut order: Vec<(Index, usize)> = ops
        .iter()
        .enumerate()
        .filter_map(|(i, op)| match op.action {
            Action::Write { version, .. } => version.map(|v| (v, i)),
            Action::Observe { .. } => None,
        })
        .collect();
    order.sort_unstable();

    // Each write creates a version of its own, so equal versions are a violation.
    for pair in order.windows(2) {
        let (version, first) = pair[0];
        let (next_version, second) = pair[1];
        if version == next_version {
            return Err(SharedVersion { first: ops[first].place, second: ops[second].place, version });
        }
    }

    // The rank of a write is its position in this order.
    for (position, (_, i)) in order.iter().enumerate() {
        if let Action::Write { rank, .. } = &mut ops[*i].action {
            *rank = u32::try_from(position).ok();
        }
    }
    Ok(order.into_iter().map(|(version, _)| version).collect())
}

/// Assigns one shared value to all unknown-outcome writes whose values never appear in a response. The search can then
/// treat these writes as interchangeable.
fn merge_unseen_values(ops: &mut [Op], evidence: &Evidence) {
    let mut unseen = None;
    for op in ops.iter_mut().filter(|op| !op.has_known_outcome()) {
        if let Action::Write { value: Some(value), rank: None, .. } = &mut op.action
            && !evidence.values.contains(value)
        {
            *value = *unseen.get_or_insert(*value);
        }
    }
}

/// Sets [`Op::twin`] of each write whose outcome and version are unknown.
fn find_twins(ops: &mut [Op]) {
    let mut last: BTreeMap<Action, u32> = BTreeMap::new();
    for (i, op) in (0_u32..).zip(ops.iter_mut()) {
        let unranked = matches!(op.action, Action::Write { rank: None, .. });
        if !op.has_known_outcome() && unranked {
            op.twin = last.insert(op.action, i);
        }
    }
}

//! Splits reads by group, and maps the groups' answers to reads and commits back to the client's request.
//!
//! Groups identify a key by its position in their own part of the request.
//!
//! For example, a read of the keys a, b and c can become the parts `[a, c]` and `[b]`. [`Positions`] then remembers
//! that c is key 1 of part 0. For a commit, [`Contents`] derives the same from the cluster map.

use fulcrum_cluster::key::validate_range_count;
use fulcrum_cluster::limits::MAX_TRANSACTION_KEYS;
use fulcrum_cluster::{ClusterMap, Keyspace};
use fulcrum_keys::validate_bounds;
use fulcrum_routing::local_reads::transaction_allows;
use fulcrum_two_phase::{PlannedRead, keyspace_of, place, plan_range, range_rows, session_position};
use fulcrum_types::{
    AbortCause, CommitOutcome, CommitRequest, CommittedPart, Direction, GroupId, InKeyspace, KeyWrite, Locking,
    Observations, Participant, Receipt, RequestError, TransactionRead, TransactionValues, Version,
};
use std::collections::BTreeMap;

/// The place of a key or a range in a read that is split by group.
#[derive(Debug)]
struct Position {
    part: usize,
    /// The index among the keys, or among the ranges, of that part.
    index: usize,
}

/// The places of a range in all its groups.
#[derive(Debug)]
struct RangePositions<'a> {
    keyspace: &'a Keyspace,
    direction: Direction,
    groups: Vec<(GroupId, Position)>,
}

/// The position of each key and range, in the order of the request.
#[derive(Debug, Default)]
pub(crate) struct Positions<'a> {
    keys: Vec<Position>,
    ranges: Vec<RangePositions<'a>>,
}

/// Splits a read by group.
///
/// # Errors
/// A key or a range cannot take part in a transaction, or the read exceeds a limit.
pub(crate) fn split_read<'a>(
    map: &'a ClusterMap,
    read: &TransactionRead,
) -> Result<(Vec<PlannedRead>, Positions<'a>), RequestError> {
    let count = read.keys.len();
    if count > MAX_TRANSACTION_KEYS || count + read.ranges.len() == 0 {
        return Err(invalid(format!("the read has {count} keys; the allowed range is 1 to {MAX_TRANSACTION_KEYS}")));
    }
    validate_range_count(read.ranges.len())?;

    // A group gets its part when the read first names it.
    let mut parts = Vec::new();
    let mut part_indexes: BTreeMap<Participant, usize> = BTreeMap::new();
    let mut part_of = |parts: &mut Vec<PlannedRead>, participant: Participant| {
        *part_indexes.entry(participant).or_insert_with(|| {
            let seen = session_position(map, &read.session, participant);
            let may_be_local = read.locking == Locking::None && transaction_allows(&read.session, participant.group);
            parts.push(PlannedRead {
                participant,
                seen,
                keys: Vec::new(),
                ranges: Vec::new(),
                reservation: None,
                may_be_local,
            });
            parts.len() - 1
        })
    };

    // Add each key and range to its part, and remember where.
    let mut positions = Positions::default();
    for key in &read.keys {
        let (participant, _) = place(map, key)?;
        let part = part_of(&mut parts, participant);
        positions.keys.push(Position { part, index: parts[part].keys.len() });
        parts[part].keys.push(key.what.clone());
    }
    for (number, range) in read.ranges.iter().enumerate() {
        let keyspace = keyspace_of(map, &range.keyspace)?;
        validate_bounds(&range.what.prefix, &range.what.within.start, &range.what.within.end)?;
        let mut groups = Vec::new();
        for (participant, planned) in plan_range(keyspace, &range.what, number)? {
            let part = part_of(&mut parts, participant);
            groups.push((participant.group, Position { part, index: parts[part].ranges.len() }));
            parts[part].ranges.push(planned);
        }
        positions.ranges.push(RangePositions { keyspace, direction: range.what.direction, groups });
    }
    Ok((parts, positions))
}

impl Positions<'_> {
    /// Returns the groups' results in the order of the request.
    ///
    /// # Errors
    /// A group did not answer for every key and range.
    pub(crate) fn arrange(
        &self,
        mut parts: Vec<Observations>,
        receipts: Vec<Receipt>,
    ) -> Result<TransactionValues, RequestError> {
        let mut observed = Vec::with_capacity(self.keys.len());
        for position in &self.keys {
            let value = parts.get(position.part).and_then(|part| part.observed.get(position.index));
            observed.push(value.ok_or_else(missing_result)?.clone());
        }

        let mut ranges = Vec::with_capacity(self.ranges.len());
        for RangePositions { keyspace, direction, groups } in &self.ranges {
            let mut found = Vec::with_capacity(groups.len());
            for (group, position) in groups {
                let rows = parts.get_mut(position.part).and_then(|part| part.ranges.get_mut(position.index));
                found.push((*group, std::mem::take(rows.ok_or_else(missing_result)?)));
            }
            ranges.push(range_rows(keyspace, *direction, found));
        }
        Ok(TransactionValues { observed, ranges, receipts })
    }
}

/// A commit request and the map that assigns its keys to groups, to build its response.
#[derive(Debug)]
pub(crate) struct Contents<'a> {
    pub(crate) map: &'a ClusterMap,
    pub(crate) request: &'a CommitRequest,
}

impl Contents<'_> {
    fn group_of(&self, keyspace: &str, key: &[u8]) -> Option<GroupId> {
        Some(self.map.keyspace_by_name(keyspace)?.group_of(key))
    }

    /// Returns the version of each write, or an empty list if the map is too old to tell which group wrote each key.
    pub(crate) fn versions(&self, parts: &[CommittedPart]) -> Vec<Version> {
        // A commit in one group gives all writes the same version.
        if let [only] = parts {
            return vec![only.version; self.request.writes.len()];
        }
        if !knows_groups(self.map, parts) {
            return Vec::new();
        }

        // Groups may have split since the commit. Of all owners that a key has had, the newest participant wrote it.
        let version = |write: &InKeyspace<KeyWrite>| {
            let keyspace = self.map.keyspace_by_name(&write.keyspace)?;
            let mut owners = keyspace.scaling.lineage(keyspace.group_of(&write.what.key));
            let part = owners.find_map(|owner| parts.iter().find(|part| part.participant.group == owner))?;
            Some(part.version)
        };
        let versions: Option<Vec<_>> = self.request.writes.iter().map(version).collect();
        versions.unwrap_or_default()
    }

    /// Finds the failed condition by its position in the part of its group. The fences follow the conditions, and the
    /// bounds of increments follow those.
    ///
    /// # Errors
    /// That part has no condition at this position, because its group has split since it refused an earlier request.
    /// The client can run the transaction again.
    pub(crate) fn failed_condition(
        &self,
        group: GroupId,
        condition: u32,
        current: Option<Version>,
    ) -> Result<CommitOutcome, RequestError> {
        let CommitRequest { id, conditions, fences, writes, .. } = self.request;

        // List the keys in the order in which a group numbers its conditions.
        let condition_keys = conditions.iter().map(|condition| (&condition.keyspace, &condition.what.key, false));
        // A lock is in the group of its name.
        let lock_names = fences.iter().map(|fence| (&fence.keyspace, &fence.what.name, true));
        let bounded_keys = writes
            .iter()
            .filter(|write| write.what.mutation.is_bounded())
            .map(|write| (&write.keyspace, &write.what.key, false));

        let (keyspace, key, is_fence) = condition_keys
            .chain(lock_names)
            .chain(bounded_keys)
            .filter(|(keyspace, key, _)| self.group_of(keyspace, key) == Some(group))
            .nth(condition as usize)
            .ok_or(RequestError::Aborted { id: *id, cause: AbortCause::NotPrepared { group } })?;
        let key = InKeyspace { keyspace: keyspace.clone(), what: key.clone() };
        Ok(CommitOutcome::ConditionFailed { key, current, is_fence })
    }
}

/// Whether `map` has all groups of a commit.
pub(crate) fn knows_groups(map: &ClusterMap, parts: &[CommittedPart]) -> bool {
    parts.iter().all(|part| map.groups().contains_key(&part.participant.group))
}

fn missing_result() -> RequestError {
    RequestError::Unknown { reason: "internal error: a group did not return a result for every key and range".into() }
}

fn invalid(reason: String) -> RequestError {
    RequestError::Invalid { reason }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_cluster::{ClusterId, KeyspaceOptions, NodeInfo};
    use fulcrum_placement::AddKeyspace;
    use fulcrum_types::{Mode, NodeId};

    #[test]
    fn the_largest_read_spans_any_number_of_groups() {
        let mut map = ClusterMap::new(ClusterId::of_number(1));
        for node in 1..=3 {
            map.set_node(NodeId(node), NodeInfo::new(format!("127.0.0.1:{node}")));
        }
        let names: Vec<_> = (0..9).map(|number| format!("wide{number}")).collect();
        for name in &names {
            map.add_keyspace(name, KeyspaceOptions { groups: 127, ..KeyspaceOptions::of(Mode::Sync, 3) }).unwrap();
        }

        let key = |n: usize| InKeyspace { keyspace: names[n % 9].clone(), what: n.to_string().into() };
        let read = TransactionRead { keys: (0..MAX_TRANSACTION_KEYS).map(key).collect(), ..Default::default() };
        assert!(split_read(&map, &read).unwrap().0.len() > 512);
    }
}

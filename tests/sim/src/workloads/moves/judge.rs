//! Checks a finished run with moves against the joined logs of its groups.
//!
//! - A group changes and serves a key only between its adoption and its seal of the key's slot.
//! - The changes of a key form one history with increasing versions, across all its owners.
//! - Every read returns the state of that history at the read's position.
//! - Every write of a batch is in the history at most once, and exactly once if a response says so.
//! - At the end, the last owner stores the last state of the key, and no other group stores the key.

use super::logs::{Replay, Tenure};
use crate::checks::disks::Inspection;
use crate::run::situations::Situation;
use crate::world::{RunFailure, World};
use bytes::Bytes;
use fulcrum_checker::{Operation, SurvivingLog};
use fulcrum_cluster::ClusterMap;
use fulcrum_types::{
    Answer, Answered, Change, ChangeKind, GroupId, Index, KeyspaceId, LogPosition, MapVersion, NodeId, Receipt,
    ReplicatedTime, Version, VersionedValue, WriteOutcome,
};
use std::collections::{BTreeMap, BTreeSet};

/// The keyspace of single reads and writes, of batches and of scans.
const KEYSPACE: KeyspaceId = KeyspaceId(1);

/// What a group did for a client.
#[derive(Debug)]
pub(super) enum ServedAs {
    Read(Option<VersionedValue>),
    Write(WriteOutcome),
}

/// A successful response, for one key.
#[derive(Debug)]
pub(super) struct Served {
    key: Bytes,
    group: GroupId,
    position: LogPosition,
    map_version: MapVersion,
    what: ServedAs,
}

impl Served {
    pub(super) fn new(key: Bytes, receipt: &Receipt, what: ServedAs) -> Self {
        Self { key, group: receipt.group, position: receipt.position(), map_version: receipt.map_version, what }
    }
}

/// The changes of one key in all groups that have owned it.
struct KeyHistory {
    tenures: Vec<Tenure>,
    /// The changes in order, each with the number of its tenure.
    changes: Vec<(usize, Change)>,
}

/// The replayed logs of all groups, and the history of each key.
pub struct JoinedLogs {
    replays: BTreeMap<GroupId, Replay>,
    keys: BTreeMap<(KeyspaceId, Bytes), KeyHistory>,
}

/// Returns the version that a change writes. An expiry writes none.
fn version_of(change: &Change) -> Option<Version> {
    match &change.kind {
        ChangeKind::Put(value) => Some(value.version),
        ChangeKind::Delete { version } => Some(*version),
        ChangeKind::Expire { .. } => None,
    }
}

fn value_of(change: &Change) -> Option<&VersionedValue> {
    match &change.kind {
        ChangeKind::Put(value) => Some(value),
        _ => None,
    }
}

fn has_expired(value: &VersionedValue, at: ReplicatedTime) -> bool {
    value.expires_at_ms != 0 && value.expires_at_ms <= at.0
}

impl KeyHistory {
    /// Assigns each change to a tenure. A change outside all tenures means that two groups owned the key.
    fn new(tenures: Vec<Tenure>, logged: Vec<(GroupId, &Change)>) -> Result<Self, String> {
        let mut changes = Vec::new();
        for (group, change) in logged {
            // The entry that seals a slot can still expire its values.
            let index = change.position.index;
            let is_own = |tenure: &Tenure| tenure.covers(group, index) || tenure.covers(group, index.prev());
            let Some(number) = tenures.iter().position(is_own) else {
                return Err(format!("{group} logged {change:?}, but the owners were {tenures:?}"));
            };
            changes.push((number, change.clone()));
        }
        changes.sort_by_key(|(number, change)| (*number, change.position.index, change.ordinal));
        Ok(Self { tenures, changes })
    }

    /// Checks that versions increase, that each removal removes the current value, and that no expiry is missing.
    fn check_order(&self, replays: &BTreeMap<GroupId, Replay>) -> Result<(), String> {
        let (mut current, mut newest): (Option<&VersionedValue>, _) = (None, Version::default());
        let mut written_in = 0;
        for (tenure, change) in &self.changes {
            let fits = match &change.kind {
                ChangeKind::Put(value) => value.version > newest,
                ChangeKind::Delete { version } => *version > newest && current.is_some(),
                ChangeKind::Expire { version } => {
                    // Each later owner has converted the expiry to its own time.
                    let importers = &self.tenures[written_in + 1..=*tenure];
                    let advance_ms: u64 = importers.iter().map(|owner| replays[&owner.group].advance_ms()).sum();
                    let writers_time = ReplicatedTime(change.time.0 + advance_ms);
                    current.is_some_and(|value| value.version == *version && has_expired(value, writers_time))
                }
            };
            if !fits {
                return Err(format!("{change:?} follows {current:?} with the last version {newest:?}"));
            }
            (current, newest) = (value_of(change), version_of(change).unwrap_or(newest));
            written_in = *tenure;
        }
        match current.filter(|value| value.expires_at_ms != 0) {
            None => Ok(()),
            Some(value) => Err(format!("the last owner never removes {value:?} after its expiry")),
        }
    }

    /// Returns the number of the tenure that covers an index of a group, and the number of changes up to that index.
    fn locate(&self, group: GroupId, index: Index) -> Option<(usize, usize)> {
        let tenure = self.tenures.iter().position(|tenure| tenure.covers(group, index))?;
        let is_applied = |(number, change): &(usize, Change)| (*number, change.position.index) <= (tenure, index);
        Some((tenure, self.changes.partition_point(is_applied)))
    }

    /// Returns the value after the first `count` changes, as its writer has stored it.
    fn value_after(&self, count: usize) -> Option<&VersionedValue> {
        value_of(&self.changes[..count].last()?.1)
    }
}

impl JoinedLogs {
    /// Returns the surviving logs of all groups, including removed ones.
    pub(crate) fn logs(&self) -> impl Iterator<Item = (GroupId, SurvivingLog)> {
        self.replays.iter().map(|(group, replay)| (*group, replay.log.clone()))
    }

    /// Returns the version of the first change of a read's key after the read's position, at any owner.
    pub(crate) fn first_unseen(&self, read: &Operation) -> Option<Index> {
        let (receipt, of_key) = (read.receipt.as_ref()?, self.keys.get(&(KEYSPACE, read.key.clone()))?);
        let (_, count) = of_key.locate(receipt.group, receipt.position.index)?;
        let next = of_key.changes[count..].iter().find_map(|(_, change)| version_of(change));
        Some(Index(next.map_or(u64::MAX, |version| version.0)))
    }

    fn survived(&self, group: GroupId, position: LogPosition) -> bool {
        self.replays.get(&group).is_some_and(|replay| replay.log.contains(position))
    }

    /// Returns what a group can show for a key at an index. Each owner after the writer has converted the expiry by the
    /// shift of one of its imports. Unless the groups' times have differed, there is thus one result.
    fn possible_values(&self, history: &KeyHistory, group: GroupId, index: Index) -> Vec<Option<VersionedValue>> {
        let Some((tenure, count)) = history.locate(group, index) else { return vec![None] };
        let Some(value) = history.value_after(count) else { return vec![None] };
        if value.expires_at_ms == 0 {
            return vec![Some(value.clone())];
        }

        let (written_in, _) = history.changes[count - 1];
        let mut expiries = BTreeSet::from([value.expires_at_ms]);
        for importer in &history.tenures[written_in + 1..=tenure] {
            let shifts = &self.replays[&importer.group].shifts_ms;
            let convert = |expiry: u64| shifts.iter().map(move |shift| expiry.saturating_add_signed(*shift));
            if !shifts.is_empty() {
                expiries = expiries.into_iter().flat_map(convert).collect();
            }
        }

        let time = self.replays[&group].time_at(index);
        let converted = expiries.into_iter().map(|expires_at_ms| VersionedValue { expires_at_ms, ..value.clone() });
        converted.map(|value| (!has_expired(&value, time)).then_some(value)).collect()
    }

    /// Checks one response. Returns whether it repeats the outcome of a write at an earlier owner.
    fn check_served(&self, served: &Served) -> Result<bool, RunFailure> {
        let history = &self.keys[&(KEYSPACE, served.key.clone())];
        let tenures = &history.tenures;
        let Some((tenure, _)) = history.locate(served.group, served.position.index) else {
            return Err(RunFailure::new("moves (one owner)", format!("{served:?}, but the owners were {tenures:?}")));
        };
        if served.map_version < tenures[tenure].map_version {
            let reason = format!("the map of {served:?} does not name the owner; the owners were {tenures:?}");
            return Err(RunFailure::new("moves (map of the receipt)", reason));
        }
        match &served.what {
            ServedAs::Read(found) => {
                let expected = self.possible_values(history, served.group, served.position.index);
                if expected.contains(found) {
                    Ok(false)
                } else {
                    Err(RunFailure::new("moves (reads)", format!("{served:?}, but the logs give {expected:?}")))
                }
            }
            ServedAs::Write(WriteOutcome::Applied { version, .. }) => {
                let mut earlier = history.changes.iter().take_while(|(number, _)| *number < tenure);
                Ok(earlier.any(|(_, change)| version_of(change) == Some(*version)))
            }
            ServedAs::Write(WriteOutcome::ConditionFailed { .. }) => Ok(false),
            ServedAs::Write(other) => {
                Err(RunFailure::new("moves (writes)", format!("a put or delete returned {other:?}")))
            }
        }
    }

    /// Checks that each group serves the slots that the map assigns to it, and stores exactly the last state of their
    /// keys.
    fn check_stored(&self, map: &ClusterMap, has_renewals: bool) -> Result<(), String> {
        for (group, replay) in &self.replays {
            let assigned = map.keyspaces()[&replay.keyspace].slots.set_of(*group);
            if let Some(served) = replay.served.filter(|served| *served != assigned) {
                return Err(format!("{group} serves {served:?}, but the map assigns {assigned:?} to it"));
            }
            for ((_, key), history) in self.keys.iter().filter(|((keyspace, _), _)| *keyspace == replay.keyspace) {
                let stored = replay.stored.get(key);
                let count = history.locate(*group, replay.log.last).map(|(_, count)| count);
                // A renewal extends an expiry without a change.
                let last = count.and_then(|count| history.value_after(count));
                if let (true, Some(Some(stored)), Some(last)) = (has_renewals, stored, last)
                    && (stored.version, &stored.value) == (last.version, &last.value)
                    && (1..stored.expires_at_ms).contains(&last.expires_at_ms)
                {
                    continue;
                }
                let expected = self.possible_values(history, *group, replay.log.last);
                if !expected.contains(stored.unwrap_or(&None)) || (count.is_none() && stored.is_some()) {
                    return Err(format!("{group} stores {stored:?} for {key:?}, but the logs give {expected:?}"));
                }
            }
        }
        Ok(())
    }
}

impl World {
    /// Records a response to a session for the final checks.
    pub(crate) fn note_served(&mut self, session: usize, answered: &Answered) {
        let Some(key) = self.sessions[session].key().filter(|_| self.plan.moves.is_some()) else {
            return;
        };
        let what = match (&answered.answer, answered.answer.written()) {
            (Answer::Values(values), _) => ServedAs::Read(values.first().cloned().flatten()),
            (Answer::Written(_), Some([outcome])) => ServedAs::Write(outcome.clone()),
            _ => return,
        };
        self.moves.served.push(Served::new(key.clone(), &answered.receipt, what));
    }

    /// Joins the logs of all groups and runs the checks of moves. Returns `None` in runs without moves.
    pub(crate) fn check_moves(
        &mut self,
        disks: &BTreeMap<(GroupId, NodeId), Inspection>,
    ) -> Result<Option<JoinedLogs>, RunFailure> {
        if self.plan.moves.is_none() {
            return Ok(None);
        }
        let replays = self.replay_all(disks).map_err(|why| RunFailure::new("moves (replay)", why))?;
        let joined = self.join(replays).map_err(|why| RunFailure::new("moves (one owner)", why))?;
        for history in joined.keys.values() {
            history.check_order(&joined.replays).map_err(|why| RunFailure::new("moves (history of a key)", why))?;
            for tenure in 1..history.tenures.len() {
                let count = history.changes.partition_point(|(number, _)| *number < tenure);
                if history.value_after(count).is_some() {
                    self.record.count(Situation::KeyMoved);
                }
            }
        }
        self.check_batches(&joined).map_err(|why| RunFailure::new("moves (exactly once)", why))?;
        for served in &self.moves.served {
            if joined.survived(served.group, served.position) && joined.check_served(served)? {
                self.record.count(Situation::RetryAnsweredFromMovedOutcome);
            }
        }
        joined
            .check_stored(&self.plan.map, self.plan.applications)
            .map_err(|why| RunFailure::new("moves (stored keys)", why))?;
        for ((group, node), disk) in disks {
            if disk.state(*group, *node).checksum != joined.replays[group].checksum {
                let reason = format!("the state of {group} on {node} differs from the result of its log");
                return Err(RunFailure::new("moves (replay)", reason));
            }
        }
        Ok(Some(joined))
    }

    fn replay_all(&self, disks: &BTreeMap<(GroupId, NodeId), Inspection>) -> Result<BTreeMap<GroupId, Replay>, String> {
        let replay = |group, keyspace, log| self.replay(group, keyspace, log).map_err(|why| format!("{group}: {why}"));
        let mut replays = BTreeMap::new();
        for (group, removed) in &self.moves.removed {
            replays.insert(*group, replay(*group, removed.keyspace, removed.log.clone())?);
        }
        for plan in &self.plan.groups {
            let (group, node) = (plan.group, plan.replicas[0]);
            let disk = &disks[&(group, node)];
            replays.insert(group, replay(group, plan.keyspace, disk.surviving_log())?);
        }
        Ok(replays)
    }

    fn join(&self, replays: BTreeMap<GroupId, Replay>) -> Result<JoinedLogs, String> {
        let mut logged: BTreeMap<(KeyspaceId, Bytes), Vec<(GroupId, &Change)>> = BTreeMap::new();
        for (group, replay) in &replays {
            for change in &replay.changes {
                let of_key = logged.entry((replay.keyspace, change.key.clone())).or_default();
                of_key.push((*group, change));
            }
            for key in replay.stored.keys() {
                logged.entry((replay.keyspace, key.clone())).or_default();
            }
        }
        for served in &self.moves.served {
            logged.entry((KEYSPACE, served.key.clone())).or_default();
        }
        let mut keys = BTreeMap::new();
        for ((keyspace, key), changes) in logged {
            let slot = self.plan.map.keyspaces()[&keyspace].slot_of(&key);
            let history = KeyHistory::new(self.tenures(&replays, keyspace, slot)?, changes)?;
            keys.insert((keyspace, key), history);
        }
        Ok(JoinedLogs { replays, keys })
    }

    /// Checks that all surviving responses to a write agree with each other and with the history of the key.
    fn check_batches(&self, joined: &JoinedLogs) -> Result<(), String> {
        let may_lose_writes = self.plan.mode.may_lose_writes();
        let batches = self.moves.batches.sent.iter();
        for (op, responses) in batches.flat_map(|batch| batch.ops.iter().zip(&batch.outcomes)) {
            let stands = |receipt: &Receipt| !may_lose_writes || joined.survived(receipt.group, receipt.position());
            let mut outcomes = responses.iter().filter(|(_, at)| stands(at)).map(|(outcome, _)| outcome);
            let first = outcomes.next();
            if let Some(other) = outcomes.find(|other| Some(*other) != first) {
                return Err(format!("{op:?} returned {first:?}, and its retry returned {other:?}"));
            }
            let (Some(value), Some(history)) = (op.mutation.value(), joined.keys.get(&(KEYSPACE, op.key.clone())))
            else {
                continue;
            };
            let puts = history.changes.iter().filter_map(|(_, change)| value_of(change));
            let versions: BTreeSet<Version> = puts.filter(|put| put.value == value).map(|put| put.version).collect();
            let fits = match first {
                Some(WriteOutcome::Applied { version, .. }) => versions == BTreeSet::from([*version]),
                Some(WriteOutcome::ConditionFailed { .. }) => versions.is_empty(),
                Some(_) => false,
                None => versions.len() <= 1,
            };
            if !fits {
                return Err(format!("{op:?} returned {first:?}, but the logs have it at {versions:?}"));
            }
        }
        Ok(())
    }
}

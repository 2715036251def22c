//! Checks a finished run with splits against the joined logs of its groups.
//!
//! - A group changes and serves a key only between its fork and its seal of the key's slot.
//!   Only an eventual read without a staleness bound may follow the seal. It returns the state at the seal.
//! - The changes of a key form one history with increasing versions, across all its owners.
//! - Every read returns the state of that history at the read's position.
//! - Every write of a batch is in the history at most once, and exactly once if a response says so.
//! - At the end, the last owner stores the last state of the key, and no other group stores the key.

use super::logs::Replay;
use crate::checks::disks::Inspection;
use crate::run::situations::Situation;
use crate::world::{RunFailure, World};
use bytes::Bytes;
use fulcrum_checker::{Operation, SurvivingLog};
use fulcrum_cluster::ClusterMap;
use fulcrum_types::{
    Answer, Answered, Change, ChangeKind, GroupId, Index, KeyspaceId, Level, LogPosition, MapVersion, NodeId, Receipt,
    ReplicatedTime, Slot, Version, VersionedValue, WriteOutcome,
};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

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
    may_follow_seal: bool,
    what: ServedAs,
}

impl Served {
    pub(super) fn new(key: Bytes, receipt: &Receipt, what: ServedAs) -> Self {
        let may_follow_seal =
            matches!(what, ServedAs::Read(_)) && receipt.achieved == Level::Eventual && receipt.staleness.is_none();
        Self {
            key,
            group: receipt.group,
            position: receipt.position(),
            map_version: receipt.map_version,
            may_follow_seal,
            what,
        }
    }
}

/// A group that has owned a slot.
#[derive(Debug)]
struct SlotOwner {
    group: GroupId,
    /// The first map that names the group as the owner.
    map_version: MapVersion,
    /// The group served the slot after it had applied one of these entries. The range ends at its seal.
    served: Range<Index>,
}

/// The changes of one key in all groups that have owned it. The indices continue from each owner to the next.
struct KeyHistory {
    owners: Vec<SlotOwner>,
    changes: Vec<(GroupId, Change)>,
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
        ChangeKind::Renew { .. } => panic!("an unrequested renewal"),
        ChangeKind::Expire { .. } => None,
    }
}

pub(super) fn value_of(change: &Change) -> Option<&VersionedValue> {
    match &change.kind {
        ChangeKind::Put(value) => Some(value),
        _ => None,
    }
}

fn has_expired(value: &VersionedValue, at: ReplicatedTime) -> bool {
    value.expires_at_ms != 0 && value.expires_at_ms <= at.0
}

impl KeyHistory {
    /// Returns a group as the owner of the key at an index. An error means that two groups owned the key.
    fn owner_at(&self, group: GroupId, index: Index) -> Result<&SlotOwner, String> {
        let owner = self.owners.iter().find(|owner| owner.group == group && owner.served.contains(&index));
        owner.ok_or_else(|| format!("{group} had the key at {index}, but the owners were {:?}", self.owners))
    }

    /// Checks that only owners change the key, that versions increase, that each removal removes the current value, and
    /// that no expiry is missing.
    fn check_order(&self) -> Result<(), String> {
        let (mut current, mut newest): (Option<&VersionedValue>, _) = (None, Version::default());
        for (group, change) in &self.changes {
            // The entry that seals a slot can still expire its values.
            let index = change.position.index;
            let owner = self.owner_at(*group, index.prev()).or_else(|_| self.owner_at(*group, index));
            owner.map_err(|why| format!("{change:?}: {why}"))?;

            let fits = match &change.kind {
                ChangeKind::Put(value) => value.version > newest,
                ChangeKind::Delete { version } => *version > newest && current.is_some(),
                ChangeKind::Renew { .. } => panic!("an unrequested renewal"),
                ChangeKind::Expire { version } => {
                    current.is_some_and(|value| value.version == *version && has_expired(value, change.time))
                }
            };
            if !fits {
                return Err(format!("{change:?} follows {current:?} with the last version {newest:?}"));
            }
            (current, newest) = (value_of(change), version_of(change).unwrap_or(newest));
        }
        match current.filter(|value| value.expires_at_ms != 0) {
            None => Ok(()),
            Some(value) => Err(format!("the last owner never removes {value:?} after its expiry")),
        }
    }

    /// Returns the value after the entry at `index`, even if it has expired.
    fn value_at(&self, index: Index) -> Option<&VersionedValue> {
        value_of(&self.changes.iter().rfind(|(_, change)| change.position.index <= index)?.1)
    }
}

impl JoinedLogs {
    /// Returns the surviving logs of all groups.
    pub(crate) fn logs(&self) -> impl Iterator<Item = (GroupId, SurvivingLog)> {
        self.replays.iter().map(|(group, replay)| (*group, replay.log.clone()))
    }

    /// Returns the version of the first change of a read's key after the read's position, at any owner.
    pub(crate) fn first_unseen(&self, read: &Operation) -> Option<Index> {
        let (receipt, of_key) = (read.receipt.as_ref()?, self.keys.get(&(KEYSPACE, read.key.clone()))?);
        let mut later = of_key.changes.iter().filter(|(_, change)| change.position.index > receipt.position.index);
        let next = later.find_map(|(_, change)| version_of(change));
        Some(Index(next.map_or(u64::MAX, |version| version.0)))
    }

    fn survived(&self, group: GroupId, position: LogPosition) -> bool {
        self.replays.get(&group).is_some_and(|replay| replay.log.contains(position))
    }

    /// Checks one response. Returns whether it repeats the outcome of a write at an earlier owner.
    fn check_served(&self, served: &Served) -> Result<bool, RunFailure> {
        let failure = |property, why: String| RunFailure::new(property, format!("{served:?}: {why}"));
        let history = &self.keys[&(KEYSPACE, served.key.clone())];
        let index = served.position.index;
        let has_sealed = |owner: &&SlotOwner| owner.group == served.group && owner.served.end <= index;
        let owner = match history.owners.iter().find(has_sealed) {
            Some(parent) if served.may_follow_seal => parent,
            _ => history.owner_at(served.group, index).map_err(|why| failure("splits (one owner)", why))?,
        };
        if served.map_version < owner.map_version {
            return Err(failure("splits (map of the receipt)", format!("the map does not name {owner:?}")));
        }

        match &served.what {
            ServedAs::Read(found) => {
                let time = self.replays[&served.group].time_at(index);
                let expected = history.value_at(index.min(owner.served.end)).filter(|value| !has_expired(value, time));
                if expected != found.as_ref() {
                    return Err(failure("splits (reads)", format!("the logs give {expected:?}")));
                }
                Ok(false)
            }
            ServedAs::Write(WriteOutcome::Applied { version, .. }) => {
                let mut earlier = history.changes.iter().filter(|(group, _)| *group < served.group);
                Ok(earlier.any(|(_, change)| version_of(change) == Some(*version)))
            }
            ServedAs::Write(WriteOutcome::ConditionFailed { .. }) => Ok(false),
            ServedAs::Write(other) => {
                Err(RunFailure::new("splits (writes)", format!("a put or delete returned {other:?}")))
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
                let is_owner = history.owner_at(*group, replay.log.last).is_ok();
                // A renewal extends an expiry without a change.
                let last = history.value_at(replay.log.last).filter(|_| is_owner);
                if let (true, Some(Some(stored)), Some(last)) = (has_renewals, stored, last)
                    && (stored.version, &stored.value) == (last.version, &last.value)
                    && (1..stored.expires_at_ms).contains(&last.expires_at_ms)
                {
                    continue;
                }
                let expected = last.filter(|value| !has_expired(value, replay.time_at(replay.log.last)));
                if expected != stored.and_then(Option::as_ref) || (!is_owner && stored.is_some()) {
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
        let Some(key) = self.sessions[session].key().filter(|_| self.plan.splits.is_some()) else {
            return;
        };
        let what = match (&answered.answer, answered.answer.written()) {
            (Answer::Values(values), _) => ServedAs::Read(values.first().cloned().flatten()),
            (Answer::Written(_), Some([outcome])) => ServedAs::Write(outcome.clone()),
            _ => return,
        };
        self.splits.served.push(Served::new(key.clone(), &answered.receipt, what));
    }

    /// Joins the logs of all groups and runs the checks of splits. Returns `None` in runs without splits.
    pub(crate) fn check_splits(
        &mut self,
        disks: &BTreeMap<(GroupId, NodeId), Inspection>,
    ) -> Result<Option<JoinedLogs>, RunFailure> {
        if self.plan.splits.is_none() {
            return Ok(None);
        }
        let replays = self.replay_all(disks).map_err(|why| RunFailure::new("splits (replay)", why))?;
        let joined = self.join(replays);
        for history in joined.keys.values() {
            history.check_order().map_err(|why| RunFailure::new("splits (history of a key)", why))?;
            if history.owners.iter().any(|owner| history.value_at(owner.served.start).is_some()) {
                self.record.count(Situation::KeyInherited);
            }
        }
        self.check_keyspace_watches(&joined).map_err(|why| RunFailure::new("splits (watches)", why))?;
        self.check_batches(&joined).map_err(|why| RunFailure::new("splits (exactly once)", why))?;
        for served in &self.splits.served {
            if joined.survived(served.group, served.position) && joined.check_served(served)? {
                self.record.count(Situation::RetryAnsweredByChild);
            }
        }
        joined
            .check_stored(&self.plan.map, self.plan.applications)
            .map_err(|why| RunFailure::new("splits (stored keys)", why))?;
        for ((group, node), disk) in disks {
            if disk.state(*group, *node).checksum != joined.replays[group].checksum {
                let reason = format!("the state of {group} on {node} differs from the result of its log");
                return Err(RunFailure::new("splits (replay)", reason));
            }
        }
        Ok(Some(joined))
    }

    pub(super) fn replay_all(
        &self,
        disks: &BTreeMap<(GroupId, NodeId), Inspection>,
    ) -> Result<BTreeMap<GroupId, Replay>, String> {
        let mut replays = BTreeMap::new();
        for plan in &self.plan.groups {
            let group = plan.group;
            let parents = &self.plan.map.keyspaces()[&plan.keyspace].scaling.parents;
            let parent = parents.get(&group).map(|parent| &replays[parent]);
            let log = disks[&(group, plan.replicas[0])].surviving_log();
            let replay = self.replay(plan, parent, log).map_err(|why| format!("{group}: {why}"))?;
            if replay.splits.len() != parents.values().filter(|parent| **parent == group).count() {
                return Err(format!("{group} has settled {:?}, but the parents are {parents:?}", replay.splits));
            }
            replays.insert(group, replay);
        }
        Ok(replays)
    }

    /// Follows a slot through all versions of the map.
    fn owners_of(&self, replays: &BTreeMap<GroupId, Replay>, keyspace: KeyspaceId, slot: Slot) -> Vec<SlotOwner> {
        let mut owners: Vec<SlotOwner> = Vec::new();
        for map in &self.splits.maps.stored {
            let group = map.keyspaces()[&keyspace].slots.group_of(slot);
            let seal = replays[&group].forked_at;
            match owners.last_mut() {
                Some(last) if last.group == group => continue,
                Some(parent) => parent.served.end = seal,
                None => {}
            }
            owners.push(SlotOwner { group, map_version: map.version(), served: seal..Index(u64::MAX) });
        }
        owners
    }

    fn join(&self, replays: BTreeMap<GroupId, Replay>) -> JoinedLogs {
        // A child has a higher id than its parent, so the changes of each key are in order.
        let mut logged: BTreeMap<(KeyspaceId, Bytes), Vec<(GroupId, Change)>> = BTreeMap::new();
        for (group, replay) in &replays {
            for change in &replay.changes {
                logged.entry((replay.keyspace, change.key.clone())).or_default().push((*group, change.clone()));
            }
            for key in replay.stored.keys() {
                logged.entry((replay.keyspace, key.clone())).or_default();
            }
        }
        for served in &self.splits.served {
            logged.entry((KEYSPACE, served.key.clone())).or_default();
        }
        let mut keys = BTreeMap::new();
        for ((keyspace, key), changes) in logged {
            let slot = self.plan.map.keyspaces()[&keyspace].slot_of(&key);
            keys.insert((keyspace, key), KeyHistory { owners: self.owners_of(&replays, keyspace, slot), changes });
        }
        JoinedLogs { replays, keys }
    }

    fn check_keyspace_watches(&mut self, joined: &JoinedLogs) -> Result<(), String> {
        for watch in &mut self.splits.watches {
            if watch.has_ended && self.plan.mode.may_lose_writes() {
                if watch.began_at.iter().any(|(group, position)| !joined.survived(*group, *position)) {
                    continue;
                }
                watch.received.retain(|(group, change)| joined.survived(*group, change.position));
            }
            let mut keys = joined.keys.iter().filter(|((keyspace, _), _)| *keyspace == KEYSPACE);
            keys.try_for_each(|((_, key), history)| watch.check(key, &history.changes))?;
        }
        Ok(())
    }

    /// Checks that all surviving responses to a write agree with each other and with the history of the key.
    fn check_batches(&self, joined: &JoinedLogs) -> Result<(), String> {
        let may_lose_writes = self.plan.mode.may_lose_writes();
        let batches = self.splits.batches.sent.iter();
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

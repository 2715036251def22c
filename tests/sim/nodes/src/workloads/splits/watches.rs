//! Watches that follow a keyspace or one key across splits, with the token of a router.
//!
//! For each key, a watch must receive exactly the changes of the joined logs, in their order. A watch that
//! begins at a snapshot must receive those after the value that the snapshot has shown.

use super::SplitEvent;
use super::judge::value_of;
use crate::environment::time::MS;
use crate::plan::Plan;
use crate::plan::features::Feature;
use crate::run::situations::Situation;
use crate::world::World;
use crate::world::group_calls::Owner;
use bytes::Bytes;
use fulcrum_checker::snapshots::Snapshot;
use fulcrum_cluster::locks::is_watched;
use fulcrum_types::{
    Answer, Answered, Change, ChangesQuery, GroupId, KeyspaceId, Level, LogPosition, Operation, Participant, Query,
    ReadRequest, RequestError, Selection, SnapshotToken, VersionedValue, WatchPosition, WatchState,
};
use std::collections::BTreeMap;
use std::time::Duration;

const KEYSPACE: KeyspaceId = KeyspaceId(1);
/// A watch ends after this many `Compacted` errors. Another replica can still have the entries.
const COMPACTED_ERRORS_MAX: u32 = 20;
/// Maximum number of watches in a run. Snapshots with committed intents are rare, and can add as many again.
const WATCHES_MAX: usize = 8;

/// A watch that begins at a snapshot, or before the first entry of each log.
pub(super) struct Watch {
    /// The positions of the snapshot. Empty without one.
    pub(super) began_at: Vec<(GroupId, LogPosition)>,
    /// The values of the snapshot.
    loaded: BTreeMap<Bytes, VersionedValue>,
    selection: Selection,
    token: WatchState,
    pub(super) received: Vec<(GroupId, Change)>,
    compacted_errors: u32,
    /// Whether the watch has lost its place in a log.
    pub(super) has_ended: bool,
}

impl Watch {
    fn new(selection: Selection, token: WatchState) -> Self {
        Self {
            began_at: Vec::new(),
            loaded: BTreeMap::new(),
            selection,
            token,
            received: Vec::new(),
            compacted_errors: 0,
            has_ended: false,
        }
    }

    pub(super) fn all_of(plan: &Plan) -> Vec<Self> {
        let Some(keyspace) = plan.map.keyspace(KEYSPACE).filter(|_| plan.has(Feature::KeyspaceWatches)) else {
            return Vec::new();
        };
        let watch = |selection, slot, groups: Vec<GroupId>| {
            let groups = groups.into_iter().map(|group| (group, WatchPosition::default())).collect();
            let token = WatchState { groups, slot, ..WatchState::default() };
            Self::new(selection, token)
        };

        let mut watches = vec![watch(Selection::All, None, plan.map.groups_of(KEYSPACE).collect())];
        if let Some(key) = plan.groups[0].keys.first() {
            watches.push(watch(Selection::Key(key.clone()), Some(keyspace.slot_of(key)), vec![keyspace.group_of(key)]));
        }
        watches
    }

    /// Checks that the watch has received the changes of a key up to its cursor.
    pub(super) fn check(&self, key: &Bytes, logged: &[(GroupId, Change)]) -> Result<(), String> {
        if self.began_at.is_empty() {
            return self.check_received(key, logged);
        }

        // A key without a value fits several points of its history. A renewal changes an expiry without a change.
        let loaded = self.loaded.get(key);
        let fits = |start: &usize| match (loaded, logged[..*start].last().and_then(|(_, change)| value_of(change))) {
            (Some(loaded), Some(put)) => loaded.version == put.version && loaded.value == put.value,
            (Some(_), None) => false,
            (None, put) => put.is_none_or(|put| put.expires_at_ms != 0),
        };
        let verdicts = (0..=logged.len()).filter(fits).map(|start| self.check_received(key, &logged[start..]));
        let verdict = verdicts.reduce(Result::or).unwrap_or_else(|| Err("no log has that value".to_owned()));
        verdict.map_err(|why| format!("the snapshot at {:?} had {loaded:?} for {key:?}: {why}", self.began_at))
    }

    fn check_received(&self, key: &Bytes, logged: &[(GroupId, Change)]) -> Result<(), String> {
        let mut logged = logged.iter().filter(|_| is_watched(&self.selection, key));
        for received in self.received.iter().filter(|(_, change)| change.key == key) {
            let expected = logged.next();
            if expected != Some(received) {
                return Err(format!("a watch received {received:?} instead of {expected:?}"));
            }
        }

        let is_ahead = |group, index| self.token.groups.get(group).is_some_and(|at| at.cursor.position.index < index);
        let missed = logged.next().filter(|(group, next)| !self.has_ended && !is_ahead(group, next.position.index));
        missed.map_or(Ok(()), |missed| Err(format!("a watch at {:?} has missed {missed:?}", self.token)))
    }
}

impl World {
    /// Starts a watch at a snapshot whose groups were all read.
    pub(crate) fn watch_after_snapshot(&mut self, snapshot: &SnapshotToken, seen: &Snapshot) {
        let token = WatchState::after(snapshot, self.plan.map.groups_of(KEYSPACE));
        let number = self.splits.watches.len();
        let limit = if token.included.is_empty() { WATCHES_MAX } else { 2 * WATCHES_MAX };
        if !self.plan.has(Feature::KeyspaceWatches) || token.groups.is_empty() || number >= limit {
            return;
        }

        let began_at = token.groups.iter().map(|(group, at)| (*group, at.cursor.position)).collect();
        let reads = seen.reads().iter().filter(|(key, _)| key.keyspace == KEYSPACE);
        let loaded = reads.filter_map(|(key, read)| Some((key.key.clone(), read.found.clone()?))).collect();
        self.splits.watches.push(Watch { began_at, loaded, ..Watch::new(Selection::All, token) });
        self.record.count(Situation::WatchAfterSnapshot);
        self.poll_watch(number);
    }

    /// Polls one of the groups of a watch, at any of its replicas.
    pub(super) fn poll_watch(&mut self, number: usize) {
        let watch = &self.splits.watches[number];
        let rng = &mut self.splits.rng;
        let (group, position) = rng.one_of(&Vec::from_iter(&watch.token.groups));
        let query = ChangesQuery {
            after: Some(position.cursor),
            selection: watch.selection.clone(),
            max_bytes: rng.range(1, 20_000) as u32,
            wait: Duration::from_millis(rng.one_of(&[0, 30])),
            through: None,
        };
        let read = Operation::Read(ReadRequest::new(Level::Eventual, Query::Changes(query)));
        self.call_group(Owner::Watch(number), Participant::new(KEYSPACE, *group), read, 200 * MS);
    }

    pub(crate) fn on_poll_response(&mut self, number: usize, group: GroupId, result: Result<Answered, RequestError>) {
        let watch = &mut self.splits.watches[number];
        match result.map(|answered| answered.answer) {
            Ok(Answer::Changes { mut changes, reached, split, .. }) => {
                if watch.token.drop_included(group, &mut changes) {
                    self.record.count(Situation::WatchSkippedIncluded);
                }
                watch.received.extend(changes.into_iter().map(|change| (group, change)));
                watch.token.groups.insert(group, WatchPosition::at(reached));
                if let Some(split) = split {
                    watch.token.pass_split(group, reached.position, &split, watch.token.slot);
                    self.record.count(Situation::WatchPassedSplit);
                }
            }
            Err(RequestError::Compacted { .. }) if watch.compacted_errors < COMPACTED_ERRORS_MAX => {
                watch.compacted_errors += 1;
            }
            Err(error @ RequestError::HistoryLost { .. }) if !self.plan.mode.may_lose_writes() => {
                return self.fail("splits (watches)", error.to_string());
            }
            Err(RequestError::Compacted { .. } | RequestError::HistoryLost { .. }) => watch.has_ended = true,
            Ok(other) => return self.fail("splits (watches)", format!("unexpected response to a poll: {other:?}")),
            Err(_) => {}
        }

        if !watch.has_ended && self.has_watches {
            let at = self.now + self.splits.rng.skewed(MS, 50 * MS);
            self.schedule_split_event(self.plan.after_idle_period(at), SplitEvent::Poll(number));
        }
    }

    pub(super) fn have_watches_caught_up(&self) -> bool {
        let end_of = |group| Some(self.status(group, self.newest_configuration(group).primary?)?.last);
        let running = self.splits.watches.iter().filter(|watch| !watch.has_ended);
        let mut positions = running.flat_map(|watch| &watch.token.groups);
        positions.all(|(group, at)| at.cursor.part.is_none() && Some(at.cursor.position) == end_of(*group))
    }
}

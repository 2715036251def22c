//! Watches that follow a keyspace or one key across splits, with the token of a router.
//!
//! For each key, a watch must receive exactly the changes of the joined logs, in their order.

use super::SplitEvent;
use crate::environment::time::MS;
use crate::plan::Plan;
use crate::plan::features::Feature;
use crate::run::situations::Situation;
use crate::world::World;
use crate::world::group_calls::Owner;
use bytes::Bytes;
use fulcrum_cluster::lock_queue::is_watched;
use fulcrum_types::{
    Answer, Answered, Change, ChangesQuery, GroupId, KeyspaceId, Level, Operation, Participant, Query, ReadRequest,
    RequestError, Selection, WatchPosition, WatchToken,
};
use std::time::Duration;

const KEYSPACE: KeyspaceId = KeyspaceId(1);
/// A watch ends after this many `Compacted` errors. Another replica can still have the entries.
const COMPACTED_ERRORS_MAX: u32 = 20;

/// A watch that begins before the first entry of each log.
pub(super) struct Watch {
    selection: Selection,
    token: WatchToken,
    pub(super) received: Vec<(GroupId, Change)>,
    compacted_errors: u32,
    /// Whether the watch has lost its place in a log.
    pub(super) has_ended: bool,
}

impl Watch {
    pub(super) fn all_of(plan: &Plan) -> Vec<Self> {
        let Some(keyspace) = plan.map.keyspace(KEYSPACE).filter(|_| plan.has(Feature::KeyspaceWatches)) else {
            return Vec::new();
        };
        let watch = |selection, slot, groups: Vec<GroupId>| {
            let groups = groups.into_iter().map(|group| (group, WatchPosition::default())).collect();
            let token = WatchToken { groups, slot, ..WatchToken::default() };
            Self { selection, token, received: Vec::new(), compacted_errors: 0, has_ended: false }
        };

        let mut watches = vec![watch(Selection::All, None, plan.map.groups_of(KEYSPACE).collect())];
        if let Some(key) = plan.groups[0].keys.first() {
            watches.push(watch(Selection::Key(key.clone()), Some(keyspace.slot_of(key)), vec![keyspace.group_of(key)]));
        }
        watches
    }

    /// Checks that the watch has received the changes of a key up to its cursor.
    pub(super) fn check(&self, key: &Bytes, logged: &[(GroupId, Change)]) -> Result<(), String> {
        let mut logged = logged.iter().filter(|_| is_watched(&self.selection, key));
        for received in self.received.iter().filter(|(_, change)| change.key == key) {
            let expected = logged.next();
            if expected != Some(received) {
                return Err(format!("a watch received {received:?} instead of {expected:?}"));
            }
        }

        let is_ahead = |group, index| self.token.groups.get(group).is_some_and(|at| at.cursor.position.index < index);
        let missed = logged.next().filter(|(group, next)| !self.has_ended && !is_ahead(group, next.position.index));
        missed.map_or(Ok(()), |missed| Err(format!("a watch at {} has missed {missed:?}", self.token)))
    }
}

impl World {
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
        };
        let read = Operation::Read(ReadRequest::new(Level::Eventual, Query::Changes(query)));
        self.call_group(Owner::Watch(number), Participant::new(KEYSPACE, *group), read, 200 * MS);
    }

    pub(crate) fn on_poll_response(&mut self, number: usize, group: GroupId, result: Result<Answered, RequestError>) {
        let watch = &mut self.splits.watches[number];
        match result.map(|answered| answered.answer) {
            Ok(Answer::Changes { changes, reached, split, .. }) => {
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

        if !watch.has_ended {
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

//! Long polls for watches. A poll waits until there are changes or its wait time ends.
//!
//! **Guarantees.** A watch is a cursor over the group's log. The group keeps no state for a watch between two polls, so
//! a slow watcher costs nothing and any replica can serve the next poll. Watches see applied entries only. A poll fails
//! if the log no longer holds the cursor's position, or if a failover lost it. No change is skipped silently.
//!
//! **Protocol.** A poll searches the log alone until it reaches the applied index. Each iteration of the event loop
//! continues a limited number of these polls, each for a bounded part of the log. The poll then joins an index of
//! selections. The replica searches each new entry once for all indexed polls, so their number does not slow writes.
//!
//! A poll that finds a change or times out becomes a read at its requested level. Like any other read, it proves its
//! staleness bound and rejects histories that contradict the session. An empty response thus proves that nothing has
//! changed.
//!
//! **Transactions.** A watch sees the changes of a cross-group transaction at the entry that resolves the transaction
//! in this group, because that entry makes them visible.
//!
//! **Slot moves.** A response ends at an entry that releases or adopts slots, whatever the poll selects. It ends before
//! that entry's changes of keys, because they can concern the adopted slots. Imports and purges make no changes. A
//! poll fails with `Compacted` at an entry that corrects the owned slots after a forced start.
//!
//! **Log retention.** A watched group keeps more log on disk than replication needs, for watchers that are slow or
//! reconnect. A group without watches keeps no extra log.

use super::KeyValueService;
use super::read_table::{Read, ReadKind};
use crate::context::NodeContext;
use crate::event::RequestId;
use crate::kv::state_machine::{ApplyError, changes_of, ownership_change_of, resets_slots};
use crate::log::ReplicaFault;
use fulcrum_cluster::lock_queue::is_watched;
use fulcrum_storage::Fetch;
use fulcrum_types::{
    Answer, Change, ChangesQuery, Cursor, Index, LogPosition, Mono, Now, OwnershipChange, Query, ReplicatedTime,
    RequestError, SelectionIndex,
};
use std::collections::{BTreeMap, BTreeSet};

/// About how many bytes of log one poll searches at a time.
const LOG_BYTES_PER_SEARCH: usize = 512 * 1024;
/// How many entries one poll searches at a time.
const ENTRIES_PER_SEARCH: usize = 2_048;
/// Fixed overhead in bytes that a log search adds to the size of each entry and each change when it checks its size
/// limits.
const OVERHEAD_BYTES: usize = 64;

/// A poll that has not found a change yet.
struct WatchPoll {
    /// The read that answers the poll.
    read: Read,
    query: ChangesQuery,
    wait_until: Mono,
    /// The log contains no change for this poll up to and including this index.
    examined: Index,
    /// Whether the search for the indexed polls has found a change for this one.
    has_change: bool,
}

/// The polls that wait at a replica.
#[derive(Default)]
pub(super) struct Watches {
    polls: BTreeMap<RequestId, WatchPoll>,
    /// The polls that are not indexed, ordered by their `examined` index.
    order: BTreeSet<(Index, RequestId)>,
    indexed: SelectionIndex,
    /// The cursor of all indexed polls. It replaces their own when they leave the index.
    indexed_at: Cursor,
    waits: BTreeSet<(Mono, RequestId)>,
    /// The time until which the group counts as watched and retains extra log for watches.
    watched_until: Option<Mono>,
}

impl Watches {
    pub(super) fn len(&self) -> usize {
        self.polls.len()
    }

    /// Whether any poll has not yet searched the log up to the index `applied`.
    pub(super) fn is_behind(&self, applied: Index) -> bool {
        self.order.first().is_some_and(|(examined, _)| *examined < applied) || self.is_index_behind(applied)
    }

    fn is_index_behind(&self, applied: Index) -> bool {
        !self.indexed.is_empty() && self.indexed_at.position.index < applied
    }

    pub(super) fn forget(&mut self, id: RequestId) {
        self.take(id);
    }

    pub(super) fn take_all(&mut self) -> Vec<RequestId> {
        self.order.clear();
        self.indexed = SelectionIndex::default();
        self.waits.clear();
        std::mem::take(&mut self.polls).into_keys().collect()
    }

    fn insert(&mut self, id: RequestId, poll: WatchPoll, applied: LogPosition) {
        if self.indexed.is_empty() {
            self.indexed_at = Cursor::behind(applied);
        }
        if poll.query.after == Some(self.indexed_at) {
            self.indexed.insert((&poll.query.selection).into(), id.0);
        } else {
            self.order.insert((poll.examined, id));
        }
        self.waits.insert((poll.wait_until, id));
        self.polls.insert(id, poll);
    }

    /// Makes an indexed poll continue alone.
    fn unindex(&mut self, id: RequestId, has_change: bool) {
        if let Some(poll) = self.polls.get_mut(&id)
            && self.indexed.remove((&poll.query.selection).into(), id.0)
        {
            poll.query.after = Some(self.indexed_at);
            poll.examined = self.indexed_at.position.index;
            poll.has_change = has_change;
            self.order.insert((poll.examined, id));
        }
    }

    fn unindex_all(&mut self) {
        for id in self.indexed.ids().collect::<Vec<_>>() {
            self.unindex(RequestId(id), false);
        }
    }

    /// Advances the indexed polls over a part of the log, except those that select one of its changes.
    fn advance_index(&mut self, found: &FoundChanges) {
        for Change { key, .. } in &found.changes {
            let candidates = self.indexed.hashes_of(key).flat_map(|hash| self.indexed.ids_of(hash)).map(RequestId);
            let matching: Vec<_> = candidates.filter(|id| is_watched(&self.polls[id].query.selection, key)).collect();
            matching.into_iter().for_each(|id| self.unindex(id, true));
        }
        self.indexed_at = found.reached;
    }

    fn take(&mut self, id: RequestId) -> Option<WatchPoll> {
        self.unindex(id, false);
        let poll = self.polls.remove(&id)?;
        self.order.remove(&(poll.examined, id));
        self.waits.remove(&(poll.wait_until, id));
        Some(poll)
    }

    /// Removes and returns one poll that has applied entries left to search.
    fn take_behind(&mut self, applied: Index) -> Option<(RequestId, WatchPoll)> {
        let (_, id) = *self.order.first().filter(|(examined, _)| *examined < applied)?;
        self.take(id).map(|poll| (id, poll))
    }

    /// Removes and returns one poll whose wait time has ended.
    fn take_overdue(&mut self, now: Mono) -> Option<(RequestId, WatchPoll)> {
        let (_, id) = *self.waits.first().filter(|(until, _)| *until <= now)?;
        self.take(id).map(|poll| (id, poll))
    }
}

/// The result of searching a part of the log.
struct FoundChanges {
    changes: Vec<Change>,
    reached: Cursor,
    /// Replicated time of the last entry searched.
    time: ReplicatedTime,
    /// Set if the search stopped because the entry at `reached` released or adopted slots.
    ownership: Option<Box<OwnershipChange>>,
    /// The entry after `reached`, if no watch may pass it. See [`resets_slots`].
    reset_at: Option<Index>,
}

impl KeyValueService {
    /// Starts a poll of a watch.
    pub(super) fn admit_poll(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        id: RequestId,
        read: Read,
        query: ChangesQuery,
    ) -> Result<(), ReplicaFault> {
        if self.watches.len() >= node.settings.watches_a_group {
            node.reply(id, Err(RequestError::Overloaded));
            return Ok(());
        }
        self.count_as_watched(node, now);
        node.requests.insert(id, self.id, read.deadline);
        let poll = WatchPoll {
            wait_until: now.mono + query.wait,
            examined: query.after.map(|after| first_of(after).prev()).unwrap_or_default(),
            has_change: false,
            read,
            query,
        };
        if poll.query.after.is_none() || poll.query.wait.is_zero() {
            return self.read_changes(node, now, id, poll);
        }
        self.watches.insert(id, poll, self.applied());
        Ok(())
    }

    /// Marks the group as watched after a restart, if its log still has entries that were retained for watches.
    pub(super) fn resume_watches(&mut self, node: &NodeContext, now: Now) {
        if self.log.kept_after() < self.log.base().position.index {
            self.count_as_watched(node, now);
        }
    }

    /// Makes the group retain extra log for watches, for the next `watched_for`.
    pub(super) fn count_as_watched(&mut self, node: &NodeContext, now: Now) {
        if self.watches.watched_until.is_none() {
            self.log.keep_for_watches(node.settings.watch_log_bytes);
        }
        self.watches.watched_until = Some(now.mono + node.settings.watched_for);
    }

    /// Continues the log search of the indexed polls, and of up to `watch_steps_per_iteration` other polls.
    pub(super) fn poll_watches(&mut self, node: &mut NodeContext, now: Now) -> Result<(), ReplicaFault> {
        if self.watches.is_index_behind(self.applied().index) {
            match self.search(node, &mut Fetch::default(), self.watches.indexed_at, u32::MAX, |_| true)? {
                Some(found) => self.watches.advance_index(&found),
                None => self.watches.unindex_all(),
            }
        }
        for _ in 0..node.settings.watch_steps_per_iteration {
            let Some((id, poll)) = self.watches.take_behind(self.applied().index) else {
                break;
            };
            self.continue_poll(node, now, id, poll)?;
        }
        Ok(())
    }

    /// Answers the polls whose wait time has ended, with the log position that each has reached.
    pub(super) fn end_overdue_polls(&mut self, node: &mut NodeContext, now: Now) -> Result<(), ReplicaFault> {
        while let Some((id, poll)) = self.watches.take_overdue(now.mono) {
            self.read_changes(node, now, id, poll)?;
        }
        if self.watches.watched_until.is_some_and(|until| until <= now.mono) {
            self.watches.watched_until = None;
            self.log.keep_for_watches(0);
        }
        Ok(())
    }

    fn continue_poll(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        id: RequestId,
        mut poll: WatchPoll,
    ) -> Result<(), ReplicaFault> {
        if poll.has_change {
            return self.read_changes(node, now, id, poll);
        }
        let after = poll.query.after.unwrap_or_default();
        let found = self.search(node, &mut poll.read.fetch, after, 1, |key| is_watched(&poll.query.selection, key))?;
        let Some(found) = found.filter(|found| found.changes.is_empty()) else {
            return self.read_changes(node, now, id, poll);
        };
        poll.examined = found.reached.position.index;
        poll.query.after = Some(found.reached);
        self.watches.insert(id, poll, self.applied());
        Ok(())
    }

    /// Searches the log for waiting polls. Returns `None` if they must become reads. Only a read can wait for the disk,
    /// or report a change of slot ownership, damage, or a cursor that was compacted or lost in a failover.
    fn search(
        &self,
        node: &NodeContext,
        fetch: &mut Fetch,
        after: Cursor,
        max_bytes: u32,
        selects: impl Fn(&[u8]) -> bool,
    ) -> Result<Option<FoundChanges>, ReplicaFault> {
        if !self.log.history().holds(after.position) || first_of(after) <= self.log.kept_after() {
            return Ok(None);
        }
        match fetch.attempt(|| self.find(node, after, max_bytes, selects)) {
            None | Some(Err(ReplicaFault::Unreadable(_))) => Ok(None),
            Some(Ok(found)) if found.ownership.is_some() || found.reset_at.is_some() => Ok(None),
            Some(found) => found.map(Some),
        }
    }

    fn read_changes(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        id: RequestId,
        poll: WatchPoll,
    ) -> Result<(), ReplicaFault> {
        let WatchPoll { mut read, query, .. } = poll;
        read.seen = query.after.map(|after| after.position).or(read.seen);
        read.kind = ReadKind::Query(Query::Changes(query));
        self.start_read(node, now, id, read)
    }

    /// Evaluates a watch poll: returns the changes after its cursor.
    pub(super) fn changes(
        &self,
        node: &NodeContext,
        query: &ChangesQuery,
    ) -> Result<Result<Answer, RequestError>, ReplicaFault> {
        let applied = self.machine.applied();
        let Some(after) = query.after else {
            return Ok(Ok(Answer::Changes {
                changes: Vec::new(),
                reached: Cursor::behind(applied.position),
                time: applied.time,
                ownership: None,
            }));
        };
        if first_of(after) <= self.log.kept_after() {
            return Ok(Err(RequestError::Compacted {
                group: self.id,
                after: after.position,
                kept_after: self.log.kept_after(),
            }));
        }
        let found = self.find(node, after, query.max_bytes, |key| is_watched(&query.selection, key))?;
        if let (Some(kept_after), true) = (found.reset_at, found.changes.is_empty()) {
            return Ok(Err(RequestError::Compacted { group: self.id, after: after.position, kept_after }));
        }
        Ok(Ok(Answer::Changes {
            changes: found.changes,
            reached: found.reached,
            time: found.time,
            ownership: found.ownership,
        }))
    }

    /// Searches the log after a cursor. Stops when the response is full, when the bounds of one search are reached, or
    /// at a change of slot ownership.
    fn find(
        &self,
        node: &NodeContext,
        after: Cursor,
        max_bytes: u32,
        selects: impl Fn(&[u8]) -> bool,
    ) -> Result<FoundChanges, ReplicaFault> {
        let applied = self.machine.applied();
        let mut found =
            FoundChanges { changes: Vec::new(), reached: after, time: applied.time, ownership: None, reset_at: None };
        let first = first_of(after);
        let last = applied.position.index.min(Index(first.0 + ENTRIES_PER_SEARCH as u64 - 1));
        if first > last {
            return Ok(found);
        }
        let (mut searched, mut bytes) = (0, 0);
        for noted in self.log.entries(&node.io, first, last)? {
            let noted = noted?;
            let position = noted.entry.position;
            let index = position.index;
            let damaged = |error| ApplyError::Command { index, error };
            if resets_slots(&noted).map_err(damaged)? {
                found.reset_at = Some(index);
                break;
            }
            found.time = noted.entry.time;
            let sent = after.part.filter(|_| index == after.position.index);
            if sent.is_none()
                && let Some(ownership) = ownership_change_of(&noted).map_err(damaged)?
            {
                found.reached = Cursor::within(position);
                found.ownership = Some(Box::new(ownership));
                break;
            }
            let changes = changes_of(&noted, self.machine.version_bases()).map_err(damaged)?;
            for change in changes.into_iter().skip(sent.unwrap_or(0) as usize) {
                if selects(&change.key) {
                    bytes += change.bytes() + OVERHEAD_BYTES;
                    found.changes.push(change);
                }
            }
            found.reached = Cursor::behind(position);
            searched += noted.entry.size() + OVERHEAD_BYTES;
            if bytes >= max_bytes as usize || searched >= LOG_BYTES_PER_SEARCH {
                break;
            }
        }
        Ok(found)
    }
}

/// The first entry to search. If only some changes of the cursor's entry were sent, the search starts with that entry.
fn first_of(after: Cursor) -> Index {
    match after.part {
        Some(_) => after.position.index.max(Index(1)),
        None => after.position.index.next(),
    }
}

//! Long polls for watches. A poll waits until there are changes or its wait time ends.
//!
//! **Guarantees.** A watch is a cursor over the group's log. The group keeps no state for a watch between two polls, so
//! a slow watcher costs nothing and any replica can serve the next poll. Watches see applied entries only. A poll fails
//! if the log no longer holds the cursor's position, or if a failover lost it. No change is skipped silently.
//!
//! **Protocol.** Each waiting poll stores the index up to which it has searched the log without a match. At the end of
//! each event loop iteration, the replica continues a limited number of polls that are behind the applied index. Each
//! of these polls searches a bounded part of the log. A poll that finds a change or times out becomes a read at its
//! requested level. Like any other read, it proves its staleness bound and rejects histories that contradict the
//! session. An empty response thus proves that nothing has changed.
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
use fulcrum_cluster::lock_queue;
use fulcrum_types::{
    Answer, Change, ChangeKind, ChangesQuery, Cursor, Index, Mono, Now, OwnershipChange, Query, ReplicatedTime,
    RequestError, Selection,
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
}

/// The polls that wait at a replica.
#[derive(Default)]
pub(super) struct Watches {
    polls: BTreeMap<RequestId, WatchPoll>,
    /// The polls, ordered by their `examined` index.
    order: BTreeSet<(Index, RequestId)>,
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
        self.order.first().is_some_and(|(examined, _)| *examined < applied)
    }

    pub(super) fn forget(&mut self, id: RequestId) {
        self.take(id);
    }

    pub(super) fn take_all(&mut self) -> Vec<RequestId> {
        self.order.clear();
        self.waits.clear();
        std::mem::take(&mut self.polls).into_keys().collect()
    }

    fn insert(&mut self, id: RequestId, poll: WatchPoll) {
        self.order.insert((poll.examined, id));
        self.waits.insert((poll.wait_until, id));
        self.polls.insert(id, poll);
    }

    fn take(&mut self, id: RequestId) -> Option<WatchPoll> {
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
            read,
            query,
        };
        if poll.query.after.is_none() || poll.query.wait.is_zero() {
            return self.read_changes(node, now, id, poll);
        }
        self.watches.insert(id, poll);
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

    /// Continues the log search of up to `watch_steps_per_iteration` polls.
    pub(super) fn poll_watches(&mut self, node: &mut NodeContext, now: Now) -> Result<(), ReplicaFault> {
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
        let after = poll.query.after.unwrap_or_default();
        if !self.log.history().holds(after.position) || first_of(after) <= self.log.kept_after() {
            // The cursor's log position was lost in a failover or compacted. Start the read anyway: the read detects
            // the problem and returns the error to the client.
            return self.read_changes(node, now, id, poll);
        }
        let first_only = ChangesQuery { after: Some(after), max_bytes: 1, ..poll.query.clone() };
        let found = match poll.read.fetch.attempt(|| self.find(node, after, &first_only)) {
            // A read can wait for the disk, and can report damage.
            None | Some(Err(ReplicaFault::Unreadable(_))) => return self.read_changes(node, now, id, poll),
            Some(found) => found?,
        };
        if !found.changes.is_empty() || found.ownership.is_some() || found.reset_at.is_some() {
            return self.read_changes(node, now, id, poll);
        }
        poll.examined = found.reached.position.index;
        poll.query.after = Some(found.reached);
        self.watches.insert(id, poll);
        Ok(())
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
        let found = self.find(node, after, query)?;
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
    fn find(&self, node: &NodeContext, after: Cursor, query: &ChangesQuery) -> Result<FoundChanges, ReplicaFault> {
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
                if is_selected(&query.selection, &change.key) {
                    bytes += size(&change);
                    found.changes.push(change);
                }
            }
            found.reached = Cursor::behind(position);
            searched += noted.entry.size() + OVERHEAD_BYTES;
            if bytes >= query.max_bytes as usize || searched >= LOG_BYTES_PER_SEARCH {
                break;
            }
        }
        Ok(found)
    }
}

/// Whether a watch reports `key`. An entry of a lock's queue appears only in a watch of that one key.
fn is_selected(selection: &Selection, key: &[u8]) -> bool {
    selection.matches(key) && (matches!(selection, Selection::Key(_)) || !lock_queue::is_entry(key))
}

/// The first entry to search. If only some changes of the cursor's entry were sent, the search starts with that entry.
fn first_of(after: Cursor) -> Index {
    match after.part {
        Some(_) => after.position.index.max(Index(1)),
        None => after.position.index.next(),
    }
}

fn size(change: &Change) -> usize {
    let value = match &change.kind {
        ChangeKind::Put(value) => value.value.len(),
        _ => 0,
    };
    change.key.len() + value + OVERHEAD_BYTES
}

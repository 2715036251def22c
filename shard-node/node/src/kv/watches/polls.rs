//! The polls that wait for a change at one replica.
//!
//! A poll asks for the changes of a *selection* (a key, a prefix or all keys) after a *cursor* (a position in the log).
//! When it has found a change or its wait has ended, it leaves this table and becomes a read.
//!
//! A poll that has searched the whole log is *indexed* by its selection, and shares one cursor with all such polls.
//! Any other poll searches alone, from its own cursor.

use super::search::{FoundChanges, first_index_after, search_in_memory};
use crate::context::NodeContext;
use crate::event::RequestId;
use crate::kv::replica::LocalReplica;
use crate::kv::requests::{Read, ReadKind};
use crate::log::ReplicaFault;
use fulcrum_cluster::locks::is_watched;
use fulcrum_storage::Fetch;
use fulcrum_types::{Change, ChangesQuery, Cursor, Index, LogPosition, Mono, Query, SelectionIndex};
use std::collections::{BTreeMap, BTreeSet};

/// A poll that has not found a change yet.
pub(crate) struct WatchPoll {
    /// The read that answers the poll.
    read: Read,
    query: ChangesQuery,
    wait_until: Mono,
    /// The log contains no change for this poll up to and including this index.
    searched_through: Index,
    /// Whether the search for the indexed polls has found a change for this one.
    has_change: bool,
}

impl WatchPoll {
    pub(crate) fn new(now: Mono, read: Read, query: ChangesQuery) -> Self {
        let searched_through = query.after.map(|after| first_index_after(after).prev()).unwrap_or_default();
        Self { read, wait_until: now + query.wait, query, searched_through, has_change: false }
    }

    /// Searches the next part of the log. Returns whether the poll must become a read now.
    pub(crate) fn search(&mut self, replica: &LocalReplica, node: &NodeContext) -> Result<bool, ReplicaFault> {
        if self.has_change {
            return Ok(true);
        }

        // The first change is enough, because the read searches again.
        let max_bytes = 1;
        let after = self.query.after.unwrap_or_default();
        let selects = |key: &[u8]| is_watched(&self.query.selection, key);
        match search_in_memory(replica, node, &mut self.read.fetch, after, max_bytes, selects)? {
            Some(found) if found.changes.is_empty() => {
                self.searched_through = found.reached.position.index;
                self.query.after = Some(found.reached);
                Ok(false)
            }
            _ => Ok(true),
        }
    }

    /// Returns the read that answers the poll. It fails if the replica's history lacks the cursor.
    pub(crate) fn into_read(self) -> Read {
        let Self { mut read, query, .. } = self;
        if let Some(after) = query.after {
            read.seen = Some(after.position);
        }
        read.kind = ReadKind::Query(Query::Changes(query));
        read
    }
}

/// The polls that wait at a replica.
#[derive(Default)]
pub(crate) struct Watches {
    polls: BTreeMap<RequestId, WatchPoll>,
    /// The polls that are not indexed, ordered by their `searched_through` index.
    unindexed: BTreeSet<(Index, RequestId)>,
    indexed: SelectionIndex,
    /// The cursor of all indexed polls. It replaces their own when they leave the index.
    shared_cursor: Cursor,
    /// All polls, by the end of their wait.
    waits: BTreeSet<(Mono, RequestId)>,
}

impl Watches {
    pub(crate) fn len(&self) -> usize {
        self.polls.len()
    }

    /// Whether any poll has not yet searched the log up to the index `applied`.
    pub(crate) fn is_behind(&self, applied: Index) -> bool {
        self.unindexed.first().is_some_and(|(searched_through, _)| *searched_through < applied)
            || self.is_index_behind(applied)
    }

    fn is_index_behind(&self, applied: Index) -> bool {
        !self.indexed.is_empty() && self.shared_cursor.position.index < applied
    }

    pub(crate) fn forget(&mut self, id: RequestId) {
        self.take(id);
    }

    pub(crate) fn take_all(&mut self) -> Vec<RequestId> {
        self.unindexed.clear();
        self.indexed = SelectionIndex::default();
        self.waits.clear();
        std::mem::take(&mut self.polls).into_keys().collect()
    }

    /// Adds a poll. It joins the index if its cursor equals the shared one.
    pub(crate) fn insert(&mut self, id: RequestId, poll: WatchPoll, applied: LogPosition) {
        if self.indexed.is_empty() {
            self.shared_cursor = Cursor::behind(applied);
        }
        if poll.query.after == Some(self.shared_cursor) {
            self.indexed.insert((&poll.query.selection).into(), id.0);
        } else {
            self.unindexed.insert((poll.searched_through, id));
        }

        self.waits.insert((poll.wait_until, id));
        self.polls.insert(id, poll);
    }

    /// Makes a poll continue alone. Returns it if it was indexed.
    fn unindex(&mut self, id: RequestId) -> Option<&mut WatchPoll> {
        let poll = self.polls.get_mut(&id)?;
        let was_indexed = self.indexed.remove((&poll.query.selection).into(), id.0);
        if !was_indexed {
            return None;
        }

        poll.query.after = Some(self.shared_cursor);
        poll.searched_through = self.shared_cursor.position.index;
        self.unindexed.insert((poll.searched_through, id));
        Some(poll)
    }

    /// Searches the new entries once for all indexed polls.
    pub(crate) fn search_for_indexed(
        &mut self,
        replica: &LocalReplica,
        node: &NodeContext,
    ) -> Result<(), ReplicaFault> {
        // One iteration can apply more entries than one search covers.
        for _ in 0..node.settings.watch_steps_per_iteration {
            if !self.is_index_behind(replica.applied().index) {
                break;
            }
            match search_in_memory(replica, node, &mut Fetch::default(), self.shared_cursor, u32::MAX, |_| true)? {
                Some(found) => self.advance_index(&found),
                None => self.unindex_all(),
            }
        }
        Ok(())
    }

    fn unindex_all(&mut self) {
        for id in self.indexed.ids().collect::<Vec<_>>() {
            self.unindex(RequestId(id));
        }
    }

    /// Advances the indexed polls over a part of the log, except those that select one of its changes.
    fn advance_index(&mut self, found: &FoundChanges) {
        for Change { key, .. } in &found.changes {
            // The index holds only hashes of the selections, so each candidate needs a check.
            let candidates = self.indexed.hashes_of(key).flat_map(|hash| self.indexed.ids_of(hash)).map(RequestId);
            let matching: Vec<_> = candidates.filter(|id| is_watched(&self.polls[id].query.selection, key)).collect();
            for id in matching {
                if let Some(poll) = self.unindex(id) {
                    poll.has_change = true;
                }
            }
        }
        self.shared_cursor = found.reached;
    }

    fn take(&mut self, id: RequestId) -> Option<WatchPoll> {
        self.unindex(id);
        let poll = self.polls.remove(&id)?;
        self.unindexed.remove(&(poll.searched_through, id));
        self.waits.remove(&(poll.wait_until, id));
        Some(poll)
    }

    /// Removes and returns one poll that has applied entries left to search.
    pub(crate) fn take_behind(&mut self, applied: Index) -> Option<(RequestId, WatchPoll)> {
        let (_, id) = *self.unindexed.first().filter(|(searched_through, _)| *searched_through < applied)?;
        self.take(id).map(|poll| (id, poll))
    }

    /// Removes and returns one poll whose wait time has ended.
    pub(crate) fn take_overdue(&mut self, now: Mono) -> Option<(RequestId, WatchPoll)> {
        let (_, id) = *self.waits.first().filter(|(until, _)| *until <= now)?;
        self.take(id).map(|poll| (id, poll))
    }

    /// When the first wait time ends.
    pub(crate) fn next_overdue(&self) -> Option<Mono> {
        self.waits.first().map(|(until, _)| *until)
    }
}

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
//! **Splits.** A response ends at an entry that gives slots to a child, whatever the poll selects. A poll fails with
//! `Compacted` at an entry that corrects the owned slots after a forced start.
//!
//! **Change history.** The log stays on disk for longer than replication needs it (`retention`). A replica copies the
//! parts that it lacks from its peers (`backfill`).

mod backfill;
mod polls;
mod retention;
pub(super) mod search;

pub(crate) use backfill::{Backfill, BackfillMessage, HistoryTransfer, MissingEntries};
pub(super) use polls::Watches;
pub(super) use retention::{ChangeHistory, Watched};

use super::KeyValueService;
use super::admission::Arrival;
use super::read_table::Read;
use crate::context::NodeContext;
use crate::log::ReplicaFault;
use fulcrum_types::{ChangesQuery, Now, RequestError};
use polls::WatchPoll;

impl KeyValueService {
    /// Starts a poll of a watch.
    pub(super) fn admit_poll(
        &mut self,
        node: &mut NodeContext,
        arrival: &Arrival,
        read: Read,
        query: ChangesQuery,
    ) -> Result<(), ReplicaFault> {
        if self.watches.len() >= node.settings.watches_a_group {
            return arrival.reject(node, RequestError::Overloaded);
        }
        let Arrival { id, now, deadline } = *arrival;
        self.change_history().note_poll(node, now.mono);
        node.requests.insert(id, self.replica.id, deadline);

        // The first poll of a watch asks only for a cursor.
        let may_wait = query.after.is_some() && query.through.is_none() && !query.wait.is_zero();
        let poll = WatchPoll::new(now.mono, read, query);
        if !may_wait {
            return self.start_read(node, now, id, poll.into_read());
        }
        self.watches.insert(id, poll, self.replica.applied());
        Ok(())
    }

    /// Continues the log search of the indexed polls, and of up to `watch_steps_per_iteration` other polls.
    pub(super) fn poll_watches(&mut self, node: &mut NodeContext, now: Now) -> Result<(), ReplicaFault> {
        self.watches.search_for_indexed(&self.replica, node)?;

        for _ in 0..node.settings.watch_steps_per_iteration {
            let Some((id, mut poll)) = self.watches.take_behind(self.replica.applied().index) else { break };
            let has_answer = poll.search(&self.replica, node)?;
            if has_answer {
                self.start_read(node, now, id, poll.into_read())?;
            } else {
                self.watches.insert(id, poll, self.replica.applied());
            }
        }
        Ok(())
    }

    /// Answers the polls whose wait time has ended, with the log position that each has reached.
    pub(super) fn end_overdue_polls(&mut self, node: &mut NodeContext, now: Now) -> Result<(), ReplicaFault> {
        while let Some((id, poll)) = self.watches.take_overdue(now.mono) {
            self.start_read(node, now, id, poll.into_read())?;
        }
        Ok(())
    }
}

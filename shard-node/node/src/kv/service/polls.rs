//! Starts the polls of watches, and turns each into a read when it has a change or has timed out.

use super::KeyValueService;
use crate::context::NodeContext;
use crate::kv::requests::{Arrival, Read};
use crate::kv::watches::WatchPoll;
use crate::log::ReplicaFault;
use fulcrum_types::{ChangesQuery, Now, RequestError};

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
        // Most iterations have nothing to search, and the setup of the loops below is costly.
        if !self.watches.is_behind(self.replica.applied().index) {
            return Ok(());
        }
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

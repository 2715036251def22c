//! Deletes the keys of other groups after a move. They would otherwise reappear if their slots returned.
//!
//! The source purges the slots that it has given away. The destination purges only what it has imported for a cancelled
//! move. The group's first replica writes the deletes, a bounded number per request of the move's driver. They
//! replicate like any other write.

use super::super::LeaderlessService;
use super::{Attempt, Outcome, Task, done, has_ended};
use crate::context::NodeContext;
use crate::log::ReplicaFault;
use bytes::Bytes;
use fulcrum_types::{MoveRequest, MoveState, MoveStep, SlotSet};

impl LeaderlessService {
    /// Ends the move, or continues its purge. Each step first passes a barrier. The first replica then has every key,
    /// and all replicas have the deletes of the previous step.
    pub(super) fn purge(&mut self, node: &mut NodeContext, attempt: &Attempt) -> Result<Outcome, ReplicaFault> {
        // A purge follows only an ended move, and only in a group that may hold foreign keys.
        let id = attempt.slot_move.id;
        if !has_ended(attempt.slot_move) {
            return Ok(done(MoveState::NotBegun));
        }
        if !self.must_purge(attempt) {
            self.moves.task = None;
            return Ok(done(MoveState::Ended));
        }

        // The purge replaces the group's task as source or destination. `End` does nothing more.
        let cursor = match &self.moves.task {
            Some((_, Task::Purge(cursor))) => cursor.clone(),
            _ => Some(Bytes::new()),
        };
        self.moves.task = Some((id, Task::Purge(cursor.clone())));
        let MoveRequest::Step(MoveStep::Purge { budget }) = attempt.request else {
            return Ok(done(MoveState::Purging));
        };

        // The second run of the step deletes the next keys. Without a cursor, the previous step has deleted the last
        // ones.
        if !attempt.is_confirmed {
            return Ok(Outcome::AwaitsReplicas);
        }
        let Some(start) = cursor else {
            return Ok(done(MoveState::Ended));
        };

        // Replacing an object by no values deletes its key.
        let foreign = SlotSet::ALL - self.mapped_slots;
        let (keys, next) = self.select_keys(node, foreign, &start, *budget)?;
        for key in keys {
            self.with_core(node, |core, store| {
                core.replace(attempt.now, &key, Vec::new(), attempt.slot_move.from, store)
            })?;
        }
        self.moves.task = Some((id, Task::Purge(next)));
        Ok(done(MoveState::Purging))
    }

    /// Whether the group may hold keys of other groups, and is not about to be retired with all its data.
    fn must_purge(&self, attempt: &Attempt) -> bool {
        let slot_move = attempt.slot_move;
        let has_slots = !self.mapped_slots.is_empty();
        if slot_move.from == self.id {
            return slot_move.decided.is_some() && has_slots;
        }

        // A destination has foreign keys only after a cancelled move. A running scale will repeat that move.
        let is_repeated = attempt.keyspace.scaling.running().is_some_and(|scale| !scale.cancelled);
        !slot_move.remaining.is_empty() && (has_slots || is_repeated)
    }
}

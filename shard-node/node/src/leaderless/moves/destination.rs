//! The first replica of a destination. It replaces the object of each imported key by a write of its own.
//!
//! The move's driver transfers one batch of slots per round, and *decides* a round by assigning the batch to this group
//! in the cluster map. It sends these steps:
//!
//! | step | effect |
//! | --- | --- |
//! | `Open` | starts the move, in round 0 only |
//! | `Import` | stores a page that the source has read, if the page is the next in order |
//! | `Seal` | closes the round, so that the replica refuses further pages |
//!
//! The other replicas serve a batch as soon as their maps show the decision. The first replica may learn it later, and
//! a late copy of a page would then overwrite the writes of clients. The driver therefore closes the round before it
//! decides. The first replica accepts pages again when its map shows a later round, and thus which slots remain.

use super::super::LeaderlessService;
use super::page::{Content, decode_records};
use super::{Attempt, Outcome, Task, done, failed};
use crate::context::NodeContext;
use crate::log::ReplicaFault;
use bytes::Bytes;
use fulcrum_types::{
    Adoption, Index, MovePage, MoveRequest, MoveStartId, MoveState, MoveStep, ReplicatedTime, RequestError,
};

/// The progress of a move into this group.
pub(super) struct Incoming {
    /// Identifies the source's beginning of the move.
    begun: MoveStartId,
    /// The key at which the copy continues. `None` if the copy is complete.
    copy_start: Option<Bytes>,
    /// The source's last change number when it read the newest imported page. The move protocol carries it as an index.
    imported: Index,
    /// The replica refuses pages in this round and in earlier ones.
    closed_round: u64,
}

impl LeaderlessService {
    /// Performs a step, and reports the progress. A step that does not fit that progress has no effect.
    pub(super) fn serve_as_destination(
        &mut self,
        node: &mut NodeContext,
        attempt: &Attempt,
    ) -> Result<Outcome, ReplicaFault> {
        let slot_move = attempt.slot_move;
        // After round 0, the group may hold imports that this replica has forgotten.
        if let MoveRequest::Step(MoveStep::Open { begun, .. }) = attempt.request
            && self.moves.task.is_none()
            && slot_move.round == 0
        {
            let incoming =
                Incoming { begun: *begun, copy_start: Some(Bytes::new()), imported: Index::ZERO, closed_round: 0 };
            self.moves.task = Some((slot_move.id, Task::Destination(Box::new(incoming))));
        }
        let Some((_, Task::Destination(incoming))) = &mut self.moves.task else {
            return Ok(done(MoveState::NotBegun));
        };

        match attempt.request {
            // This is the second run of the request, after all replicas have confirmed the effect of the first.
            _ if attempt.is_confirmed => {}
            MoveRequest::Step(MoveStep::Seal { round, .. }) => {
                incoming.closed_round = incoming.closed_round.max(*round);
                return Ok(Outcome::AwaitsReplicas);
            }
            MoveRequest::Step(MoveStep::Import { page, copy_start, after }) => {
                // Store only the page that continues the progress, and only in an open round.
                let is_open = slot_move.round > incoming.closed_round && !slot_move.cancelled;
                let is_in_order = (*after..=page.read_at.index).contains(&incoming.imported);
                if is_open && is_in_order && incoming.copy_start == *copy_start {
                    return self.import(node, attempt, page, copy_start.is_some());
                }
            }
            _ => {}
        }

        // Every other step only reports the progress. An import counts as stored once all replicas have confirmed it.
        Ok(done(MoveState::Destination {
            begun: incoming.begun,
            time: ReplicatedTime(self.core.group_time_ms(attempt.now)),
            copy_start: incoming.copy_start.clone(),
            imported: incoming.imported,
            stored: attempt.is_confirmed,
            adoption: slot_move.decided.map(|_| Adoption::default()),
        }))
    }

    /// Stores a page. The response waits for all replicas, which also limits the rate of the copy.
    fn import(
        &mut self,
        node: &mut NodeContext,
        attempt: &Attempt,
        page: &MovePage,
        is_copy: bool,
    ) -> Result<Outcome, ReplicaFault> {
        // Decode the page. Keys of slots that no longer move must not overwrite the writes of clients.
        if !node.may_import(self.id, attempt.now.mono) {
            return Ok(failed(RequestError::Overloaded));
        }
        let Content { mut objects, marks } = match decode_records(page.records.clone()) {
            Ok(content) => content,
            Err(error) => {
                let reason = format!("the page of a slot move is damaged: {error}");
                return Ok(failed(RequestError::Invalid { reason }));
            }
        };
        objects.retain(|(key, _)| attempt.slot_move.remaining.contains(self.keyspace.slot_of(key)));

        // A restart with a map of round 0 would otherwise open the move again.
        self.raise_oldest_map(node, node.map_version());
        for (key, values) in objects {
            self.with_core(node, |core, store| core.replace(attempt.now, &key, values, attempt.slot_move.from, store))?;
        }
        self.with_core(node, |core, store| core.import_marks(attempt.now, &marks, store))?;

        // Record the progress, which tells the next page from a repeated one.
        if let Some((_, Task::Destination(incoming))) = &mut self.moves.task {
            incoming.imported = page.read_at.index;
            // Copy the key, because it shares the memory of the whole page.
            incoming.copy_start = if is_copy { page.next.as_deref().map(Bytes::copy_from_slice) } else { None };
        }
        Ok(Outcome::AwaitsReplicas)
    }
}

//! Slot moves at a replica of a leaderless group.
//!
//! A move transfers slots from a source group to a destination group. Its *driver* sends requests to both, one at a
//! time. Before a batch of slots changes its owner, the driver *seals* it: the source stops serving the batch.
//!
//! **Guarantees.** When the source confirms a seal, no replica serves the sealed slots, and the first replica has all
//! their acknowledged writes. When the destination confirms a seal, every replica has all imports on disk.
//!
//! **Protocol.** The cluster map holds the group's slots and its seal. The group's first replica answers the driver. It
//! reads pages as the [`source`], stores them as the [`destination`], and deletes keys in a [`purge`]. Imports and
//! deletes are ordinary writes, which the core replicates. A [`barrier`] makes a step wait for all replicas.
//!
//! **Faults.** The first replica keeps its progress only in memory. If it restarts, the driver notices the loss and
//! cancels the move. The cluster map cancels the move if the replicas of the group change.
//!
//! **Waiting.** A request that needs a barrier runs twice. The first run returns [`Outcome::AwaitsReplicas`]. When the
//! barrier is passed, the request runs again as *confirmed*, and its result goes to the driver.

mod barrier;
mod destination;
mod page;
mod purge;
mod source;
mod touched;

pub(super) use touched::TouchedKeys;

use super::LeaderlessService;
use crate::context::NodeContext;
use crate::event::RequestId;
use crate::log::ReplicaFault;
use barrier::{Barrier, PendingProbe};
use bytes::Bytes;
use destination::Incoming;
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_replication::leaderless::Table;
use fulcrum_types::{
    MapVersion, Mono, MoveAnswer, MoveId, MoveOperation, MoveRequest, MoveState, MoveStep, Now, RequestError, SlotMove,
    SlotSet,
};
use page::{Budget, decode_records};
use source::Outgoing;

/// Maximum number of records of an ended move that one tick deletes.
const DELETES_PER_TICK: usize = 1_000;

/// A replica's part in slot moves.
#[derive(Default)]
pub(super) struct Moves {
    /// The replica serves nothing with an older cluster map. The value is on disk, because a node can start with an
    /// outdated map.
    oldest_map: MapVersion,
    /// The move that this replica leads for its group, and its progress.
    task: Option<(MoveId, Task)>,
    waiting: Option<WaitingStep>,
    /// The newest probe that this replica has not answered yet.
    probe: Option<PendingProbe>,
}

/// A request of the driver that waits for all replicas.
struct WaitingStep {
    id: RequestId,
    operation: MoveOperation,
    barrier: Barrier,
}

/// Whether all replicas have passed a barrier for a request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Confirmation {
    Missing,
    Complete,
}

/// The role of the first replica in the current move.
enum Task {
    Source(Box<Outgoing>),
    Destination(Box<Incoming>),
    /// The move has ended. Holds the key at which the purge continues, or `None` if all deletes are written.
    Purge(Option<Bytes>),
}

/// What a step does next.
#[expect(clippy::large_enum_variant, reason = "a move has one such value at a time")]
enum Outcome {
    Done(Result<MoveState, RequestError>),
    /// The step continues when all replicas have passed a barrier.
    AwaitsReplicas,
}

/// One attempt to perform a step, with the move as the node's cluster map shows it.
struct Attempt<'a> {
    now: Now,
    keyspace: &'a Keyspace,
    slot_move: &'a SlotMove,
    request: &'a MoveRequest,
    /// Whether all replicas have passed a barrier for this request.
    is_confirmed: bool,
}

fn has_ended(slot_move: &SlotMove) -> bool {
    slot_move.cancelled || slot_move.remaining.is_empty()
}

fn done(state: MoveState) -> Outcome {
    Outcome::Done(Ok(state))
}

fn failed(error: RequestError) -> Outcome {
    Outcome::Done(Err(error))
}

impl LeaderlessService {
    /// Loads the records that a request of a driver will need into memory. The request reads them again, so the results
    /// are dropped.
    pub(super) fn prefetch_move(&mut self, node: &mut NodeContext, request: &MoveRequest) -> Result<(), ReplicaFault> {
        match (request, &self.moves.task) {
            (MoveRequest::Pull { pull, budget }, Some((_, Task::Source(_)))) => {
                let moving = self.keyspace.scaling.current.as_ref().map(|slot_move| slot_move.remaining);
                self.select_page(node, moving.unwrap_or_default(), pull, &mut Budget::new(*budget)).map(drop)
            }
            (MoveRequest::Step(MoveStep::Purge { budget }), Some((_, Task::Purge(Some(start))))) => {
                self.select_keys(node, SlotSet::ALL - self.mapped_slots, start, *budget).map(drop)
            }
            (MoveRequest::Step(MoveStep::Import { page, .. }), Some((_, Task::Destination(_)))) => {
                let objects = decode_records(page.records.clone()).map(|content| content.objects).unwrap_or_default();
                self.with_core(node, |_, store| {
                    objects.iter().try_for_each(|(key, _)| store.get(Table::Objects, key).map(drop))
                })
            }
            _ => Ok(()),
        }
    }

    /// Performs a request of a driver.
    pub(super) fn admit_move(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        id: RequestId,
        deadline: Mono,
        operation: MoveOperation,
    ) -> Result<(), ReplicaFault> {
        let outcome = self.perform_request(node, now, &operation, Confirmation::Missing)?;
        if let Outcome::Done(result) = outcome {
            self.reply_to_driver(node, now, id, result);
            return Ok(());
        }

        // A driver has one request in flight, so it has given up any earlier one.
        self.fail_waiting_step(node, RequestError::NotReady);
        let barrier = Barrier::new(node, self.id, self.core.clock().clone(), deadline);
        self.moves.waiting = Some(WaitingStep { id, operation, barrier });
        Ok(())
    }

    /// Answers the probe and the step that wait, as far as that is possible now.
    pub(super) fn continue_moves(&mut self, node: &mut NodeContext, now: Now) -> Result<(), ReplicaFault> {
        self.send_probes(node, now.mono);
        self.prepare_probe_reply(node);

        // Once all replicas have passed the barrier, the step runs a second time. It must not need another barrier.
        let Some(waiting) = self.moves.waiting.take() else { return Ok(()) };
        let result = match waiting.barrier.result(now.mono, self.core.clock()) {
            None => {
                self.moves.waiting = Some(waiting);
                return Ok(());
            }
            Some(Err(error)) => Err(error),
            Some(Ok(())) => match self.perform_request(node, now, &waiting.operation, Confirmation::Complete)? {
                Outcome::Done(result) => result,
                Outcome::AwaitsReplicas => Err(RequestError::NotReady),
            },
        };
        self.reply_to_driver(node, now, waiting.id, result);
        Ok(())
    }

    /// Forgets a move that has ended, and deletes some of its records.
    pub(super) fn clean_up_ended_move(&mut self, node: &mut NodeContext) -> Result<(), ReplicaFault> {
        let current = self.keyspace.scaling.current.as_ref().map(|slot_move| slot_move.id);
        self.moves.task.take_if(|(id, _)| Some(*id) != current);
        if !matches!(self.moves.task, Some((_, Task::Source(_)))) {
            self.records.touched.stop_listing();
            self.records.touched.delete_entries(&mut node.io.store, DELETES_PER_TICK)?;
        }
        Ok(())
    }

    /// Fails the driver's request that waits for the replicas. The driver may repeat every request.
    pub(super) fn fail_waiting_step(&mut self, node: &mut NodeContext, error: RequestError) {
        if let Some(WaitingStep { id, .. }) = self.moves.waiting.take() {
            node.reply(id, Err(error));
        }
    }

    /// Passes a request to the role that this group has in the move.
    fn perform_request(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        operation: &MoveOperation,
        confirmation: Confirmation,
    ) -> Result<Outcome, ReplicaFault> {
        // Only the group's first replica answers. The error sends the driver there.
        let map = node.map.as_ref();
        let first = map.and_then(|map| map.replicas(self.id).first().copied());
        let keyspace = match map.and_then(|map| map.keyspace_of(self.id)) {
            Some(keyspace) if first == Some(node.io.node) => keyspace.clone(),
            _ => return Ok(failed(RequestError::NotPrimary { hint: first })),
        };

        // A move that the cluster map no longer shows has ended. The task of an earlier move is obsolete.
        let Some(slot_move) = keyspace.scaling.current.as_ref().filter(|slot_move| slot_move.id == operation.id) else {
            return Ok(done(MoveState::Ended));
        };
        self.moves.task.take_if(|(id, _)| *id != slot_move.id);

        let is_confirmed = confirmation == Confirmation::Complete;
        let attempt = Attempt { now, keyspace: &keyspace, slot_move, request: &operation.request, is_confirmed };
        match operation.request {
            MoveRequest::Step(MoveStep::End { .. } | MoveStep::Purge { .. }) => self.purge(node, &attempt),
            _ if !self.core.is_ready() => Ok(failed(RequestError::NotReady)),
            _ if slot_move.from == self.id => self.serve_as_source(node, &attempt),
            _ if slot_move.to == self.id => self.serve_as_destination(node, &attempt),
            _ => Ok(done(MoveState::NotBegun)),
        }
    }

    fn reply_to_driver(
        &self,
        node: &mut NodeContext,
        now: Now,
        id: RequestId,
        result: Result<MoveState, RequestError>,
    ) {
        let answer = |state| MoveAnswer { state, added: self.records.added(), time: None };
        let result = result.map(|state| self.move_response(node, now.mono, answer(state)));
        node.reply(id, result);
    }
}

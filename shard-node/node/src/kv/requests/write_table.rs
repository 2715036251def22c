//! A replica's unanswered writes and other commands.
//!
//! A write is first *queued*, then *ordered* at a position in the log, and *complete* once it is both acknowledged and
//! applied. These two can happen in either order.

use crate::context::{NodeContext, RequestProgress};
use crate::event::RequestId;
use crate::kv::state_machine::{Command, Transactions};
use bytes::Bytes;
use foldhash::fast::RandomState;
use fulcrum_cluster::limits::{MAX_TRANSACTION_BYTES, MAX_TRANSACTION_KEYS};
use fulcrum_replication::{Proposal, ProposalId};
use fulcrum_types::{Answer, Index, LogPosition, Mono, NodeId, RequestError, Resolution};
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// Maximum size of the commands that wait for the end of a pause. The senders of further ones retry.
const PAUSED_BYTES_MAX: usize = 1024 * 1024;

/// The nodes on which a write is durable, and how long the acknowledgement is valid.
#[derive(Clone)]
pub(crate) struct Acknowledgement {
    pub(crate) by: Arc<[NodeId]>,
    /// Whether the commit has waited for another replica.
    pub(crate) has_waited: bool,
    /// If the response is sent at or after this time, the primary must check its lease again first. `None` if no check
    /// is needed.
    pub(crate) recheck_before: Option<Mono>,
}

/// A write that has a position in the log.
pub(crate) struct PendingWrite {
    pub(crate) id: RequestId,
    pub(crate) arrived: Mono,
    pub(crate) position: LogPosition,
}

/// A write that is in the log and still waits to be acknowledged, applied, or both.
struct OrderedWrite {
    write: PendingWrite,
    acknowledgement: Option<Acknowledgement>,
    outcome: Option<Result<Answer, RequestError>>,
}

/// A write that is acknowledged and applied.
pub(crate) struct CompleteWrite {
    pub(crate) write: PendingWrite,
    pub(crate) acknowledgement: Acknowledgement,
    pub(crate) outcome: Result<Answer, RequestError>,
}

/// The writes of a replica that are not answered yet.
#[derive(Default)]
pub(crate) struct Writes {
    /// Commands to propose at the end of this iteration of the event loop.
    queue: Vec<Proposal>,
    /// Commands that the pause of a cut has rejected, and their size. They count as unordered.
    paused: Vec<Proposal>,
    paused_bytes: usize,
    /// Arrival time of each request that has no log position yet.
    unordered: HashMap<RequestId, Mono, RandomState>,
    ordered: BTreeMap<Index, OrderedWrite>,
    /// The index of each ordered write.
    indexes: HashMap<RequestId, Index, RandomState>,
    /// Writes that are answered at the end of this iteration, if the lease is still valid.
    awaiting_lease_check: VecDeque<CompleteWrite>,
}

impl Writes {
    /// Whether any command waits to be proposed.
    pub(crate) fn is_queued(&self) -> bool {
        !self.queue.is_empty()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
            && self.unordered.is_empty()
            && self.ordered.is_empty()
            && self.awaiting_lease_check.is_empty()
    }

    /// Queues the command of a request. All commands of one event loop iteration are proposed together.
    pub(crate) fn queue(&mut self, id: RequestId, arrived: Mono, command: Bytes) {
        self.queue_proposal(arrived, proposal(id, command));
    }

    /// Like [`Writes::queue`], but the core orders the command even if fewer than `min_in_sync` replicas are in sync.
    /// Commands that end in-doubt transactions need this.
    pub(crate) fn queue_ending_doubt(&mut self, id: RequestId, arrived: Mono, command: Bytes) {
        self.queue_proposal(arrived, Proposal { ends_doubt: true, ..proposal(id, command) });
    }

    fn queue_proposal(&mut self, arrived: Mono, proposal: Proposal) {
        self.unordered.insert(RequestId(proposal.id.0), arrived);
        self.queue.push(proposal);
    }

    pub(crate) fn has_paused(&self) -> bool {
        !self.paused.is_empty()
    }

    pub(crate) fn may_pause(&self) -> bool {
        self.paused_bytes < PAUSED_BYTES_MAX
    }

    /// Keeps the command of the write at `index`, which has changed nothing, for [`Writes::queue_paused`].
    pub(crate) fn pause(&mut self, index: Index, command: Bytes) {
        debug_assert!(self.ordered.contains_key(&index), "only an ordered write can meet a pause");
        let Some(write) = self.take(index) else { return };
        self.unordered.insert(write.id, write.arrived);
        self.paused_bytes += command.len();
        self.paused.push(proposal(write.id, command));
    }

    /// Queues the kept commands whose requests still wait.
    pub(crate) fn queue_paused(&mut self) {
        let paused = std::mem::take(&mut self.paused).into_iter();
        self.queue.extend(paused.filter(|proposal| self.unordered.contains_key(&RequestId(proposal.id.0))));
        self.paused_bytes = 0;
    }

    /// Queues a command for a background task, not for a client request. If the core rejects the command, the task
    /// retries later.
    pub(crate) fn queue_own(&mut self, node: &mut NodeContext, command: &Command) {
        let id = node.next_internal_id();
        // No other group or client relies on a sweep, so it follows the rules of a write.
        let is_sweep = matches!(command, Command::Sweep { .. });
        self.queue.push(Proposal {
            id,
            command: command.encode(),
            ends_doubt: !is_sweep,
            transactional: !is_sweep,
            protected: matches!(command, Command::Split(_)),
        });
    }

    /// Queues `Resolve` commands, split over as many entries as needed. One entry resolves at most
    /// [`MAX_TRANSACTION_BYTES`] bytes of writes and [`MAX_TRANSACTION_KEYS`] transactions.
    pub(crate) fn queue_resolutions(
        &mut self,
        node: &mut NodeContext,
        transactions: &Transactions,
        resolutions: Vec<Resolution>,
    ) {
        let mut entry = Vec::new();
        let mut entry_bytes = 0;
        for resolution in resolutions {
            let bytes = transactions.find_prepared(resolution.id).map_or(0, |prepared| prepared.bytes);
            let is_full = entry_bytes + bytes > MAX_TRANSACTION_BYTES as u64 || entry.len() == MAX_TRANSACTION_KEYS;
            if is_full && !entry.is_empty() {
                self.queue_own(node, &Command::Resolve(std::mem::take(&mut entry)));
                entry_bytes = 0;
            }
            entry_bytes += bytes;
            entry.push(resolution);
        }

        if !entry.is_empty() {
            self.queue_own(node, &Command::Resolve(entry));
        }
    }

    /// Removes the queued commands. Their requests wait until the core has ordered or rejected them.
    pub(crate) fn take_proposals(&mut self) -> Vec<Proposal> {
        std::mem::take(&mut self.queue)
    }

    /// Records the position that the core has given to a proposal.
    pub(crate) fn note_ordered(&mut self, id: RequestId, position: LogPosition) {
        debug_assert!(!self.ordered.contains_key(&position.index), "another write still waits at this index");
        let Some(arrived) = self.remove_unordered(id) else { return };
        let write = PendingWrite { id, arrived, position };
        self.indexes.insert(id, position.index);
        self.ordered.insert(position.index, OrderedWrite { write, acknowledgement: None, outcome: None });
    }

    /// Removes a proposed request, and returns when it arrived. Returns `None` if no request waits for the proposal.
    pub(crate) fn remove_unordered(&mut self, id: RequestId) -> Option<Mono> {
        self.unordered.remove(&id)
    }

    /// Acknowledges the writes at these indexes. Returns whether one of them had no acknowledgement yet.
    pub(crate) fn acknowledge(&mut self, indexes: RangeInclusive<Index>, acknowledgement: &Acknowledgement) -> bool {
        let mut is_any_new = false;
        for (_, ordered) in self.ordered.range_mut(indexes) {
            if ordered.acknowledgement.is_none() {
                ordered.acknowledgement = Some(acknowledgement.clone());
                is_any_new = true;
            }
        }
        is_any_new
    }

    /// The position at which the core has ordered the write at `index`.
    pub(crate) fn position_at(&self, index: Index) -> Option<LogPosition> {
        self.ordered.get(&index).map(|ordered| ordered.write.position)
    }

    /// Records the outcome of applying the write at `index`.
    pub(crate) fn set_outcome(&mut self, index: Index, outcome: Result<Answer, RequestError>) {
        if let Some(ordered) = self.ordered.get_mut(&index) {
            debug_assert!(ordered.outcome.is_none(), "a write must be applied only once");
            ordered.outcome = Some(outcome);
        }
    }

    /// Keeps a complete write until the lease has been checked again.
    pub(crate) fn await_lease_check(&mut self, write: CompleteWrite) {
        self.awaiting_lease_check.push_back(write);
    }

    pub(crate) fn next_for_lease_check(&mut self) -> Option<CompleteWrite> {
        self.awaiting_lease_check.pop_front()
    }

    /// Removes a write. Returns how far it had progressed, or `None` if the write is unknown.
    pub(crate) fn forget(&mut self, id: RequestId) -> Option<RequestProgress> {
        if self.unordered.remove(&id).is_some() {
            self.queue.retain(|queued| queued.id.0 != id.0);
            return Some(RequestProgress::NotOrdered);
        }

        if let Some(place) = self.awaiting_lease_check.iter().position(|complete| complete.write.id == id) {
            self.awaiting_lease_check.remove(place);
            return Some(RequestProgress::Ordered);
        }

        let index = self.indexes.remove(&id)?;
        self.ordered.remove(&index);
        Some(RequestProgress::Ordered)
    }

    /// Removes all requests without a log position. They were not applied.
    pub(crate) fn take_unordered(&mut self) -> Vec<RequestId> {
        self.queue.clear();
        let mut taken: Vec<RequestId> = self.unordered.drain().map(|(id, _)| id).collect();
        // Sort the ids, because hash map order is random and simulations must be deterministic.
        taken.sort_unstable();
        taken
    }

    /// Removes all requests with a log position. They may have been applied.
    pub(crate) fn take_ordered(&mut self) -> Vec<RequestId> {
        let mut taken = self.take_ordered_from(Index::ZERO);
        taken.extend(self.awaiting_lease_check.drain(..).map(|complete| complete.write.id));
        taken
    }

    /// Removes the incomplete writes at `from` and later.
    pub(crate) fn take_ordered_from(&mut self, from: Index) -> Vec<RequestId> {
        let taken = self.ordered.split_off(&from).into_values();
        let taken: Vec<RequestId> = taken.map(|ordered| ordered.write.id).collect();
        for id in &taken {
            self.indexes.remove(id);
        }
        taken
    }

    /// Removes the writes up to and including `through` that have no acknowledgement.
    pub(crate) fn take_unacknowledged(&mut self, through: Index) -> Vec<RequestId> {
        let mut taken = Vec::new();
        for (_, ordered) in self.ordered.extract_if(..=through, |_, ordered| ordered.acknowledgement.is_none()) {
            self.indexes.remove(&ordered.write.id);
            taken.push(ordered.write.id);
        }
        taken
    }

    /// Removes the write at `index`, whatever its progress.
    pub(crate) fn take(&mut self, index: Index) -> Option<PendingWrite> {
        self.remove(index).map(|ordered| ordered.write)
    }

    fn remove(&mut self, index: Index) -> Option<OrderedWrite> {
        debug_assert!(self.indexes.len() == self.ordered.len(), "each ordered write must have one index");
        let ordered = self.ordered.remove(&index)?;
        self.indexes.remove(&ordered.write.id);
        Some(ordered)
    }

    /// Removes a write if it is acknowledged and applied.
    pub(crate) fn take_complete(&mut self, index: Index) -> Option<CompleteWrite> {
        let ordered = self.ordered.get(&index)?;
        if ordered.acknowledgement.is_none() || ordered.outcome.is_none() {
            return None;
        }
        let ordered = self.remove(index)?;
        Some(CompleteWrite {
            write: ordered.write,
            acknowledgement: ordered.acknowledgement?,
            outcome: ordered.outcome?,
        })
    }

    /// The lowest log index of a write that is not yet both acknowledged and applied.
    pub(crate) fn first(&self) -> Option<Index> {
        self.ordered.first_key_value().map(|(index, _)| *index)
    }

    /// The log position of a write. `None` if the write is not in the log yet, or is already acknowledged and applied.
    pub(crate) fn ordered_at(&self, id: RequestId) -> Option<LogPosition> {
        self.position_at(*self.indexes.get(&id)?)
    }
}

fn proposal(id: RequestId, command: Bytes) -> Proposal {
    Proposal {
        id: ProposalId(id.0),
        transactional: Command::is_transactional(&command),
        protected: false,
        command,
        ends_doubt: false,
    }
}

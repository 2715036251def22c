//! A replica's unanswered writes and other commands.

use crate::event::RequestId;
use foldhash::fast::RandomState;
use fulcrum_replication::Proposal;
use fulcrum_types::{Answer, Index, LogPosition, Mono, NodeId, RequestError};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// The nodes on which a write is durable, and how long the acknowledgement is valid.
#[derive(Clone)]
pub(super) struct Acknowledged {
    pub(super) by: Arc<[NodeId]>,
    /// Whether the commit has waited for another replica.
    pub(super) has_waited: bool,
    /// If the response is sent at or after this time, the primary must check its lease again first. `None` if no check
    /// is needed.
    pub(super) recheck_before: Option<Mono>,
}

/// A write that has a position in the log.
pub(super) struct PendingWrite {
    pub(super) id: RequestId,
    pub(super) arrived: Mono,
    pub(super) position: LogPosition,
}

/// A write that is in the log and still waits to be acknowledged, applied, or both.
pub(super) struct OrderedWrite {
    pub(super) write: PendingWrite,
    pub(super) acknowledged: Option<Acknowledged>,
    pub(super) outcome: Option<Result<Answer, RequestError>>,
}

/// A write that is acknowledged and applied.
pub(super) struct CompleteWrite {
    pub(super) write: PendingWrite,
    pub(super) acknowledged: Acknowledged,
    pub(super) outcome: Result<Answer, RequestError>,
}

/// The writes of a replica that are not answered yet.
#[derive(Default)]
pub(super) struct Writes {
    /// Commands to propose at the end of this iteration of the event loop.
    pub(super) queue: Vec<Proposal>,
    /// Arrival time of each request that has no log position yet.
    pub(super) unordered: HashMap<RequestId, Mono, RandomState>,
    pub(super) ordered: BTreeMap<Index, OrderedWrite>,
    /// The index of each ordered write.
    places: HashMap<RequestId, Index, RandomState>,
    /// Writes that are answered at the end of this iteration, if the lease is still valid.
    pub(super) complete: Vec<CompleteWrite>,
}

impl Writes {
    pub(super) fn is_queued(&self) -> bool {
        !self.queue.is_empty()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.unordered.is_empty() && self.ordered.is_empty() && self.complete.is_empty()
    }

    /// Removes a write. Returns whether the write had entered the log, or `None` if the write is unknown.
    pub(super) fn forget(&mut self, id: RequestId) -> Option<bool> {
        if self.unordered.remove(&id).is_some() {
            self.queue.retain(|queued| queued.id.0 != id.0);
            return Some(false);
        }
        let complete = self.complete.len();
        self.complete.retain(|complete| complete.write.id != id);
        if self.complete.len() < complete {
            return Some(true);
        }
        let index = self.places.remove(&id)?;
        self.ordered.remove(&index);
        Some(true)
    }

    pub(super) fn take_unordered(&mut self) -> Vec<RequestId> {
        self.queue.clear();
        let mut taken: Vec<RequestId> = self.unordered.drain().map(|(id, _)| id).collect();
        // Sort the ids, because hash map order is random and simulations must be deterministic.
        taken.sort_unstable();
        taken
    }

    pub(super) fn take_ordered(&mut self) -> Vec<RequestId> {
        let mut taken = self.take_ordered_from(Index::ZERO);
        taken.extend(self.complete.drain(..).map(|complete| complete.write.id));
        taken
    }

    pub(super) fn take_ordered_from(&mut self, from: Index) -> Vec<RequestId> {
        let taken = self.ordered.split_off(&from).into_values();
        let taken: Vec<RequestId> = taken.map(|ordered| ordered.write.id).collect();
        for id in &taken {
            self.places.remove(id);
        }
        taken
    }

    pub(super) fn insert(&mut self, ordered: OrderedWrite) {
        let PendingWrite { id, position, .. } = ordered.write;
        self.places.insert(id, position.index);
        self.ordered.insert(position.index, ordered);
    }

    pub(super) fn remove(&mut self, index: Index) -> Option<OrderedWrite> {
        let ordered = self.ordered.remove(&index)?;
        self.places.remove(&ordered.write.id);
        Some(ordered)
    }

    /// Removes a write if it is acknowledged and applied.
    pub(super) fn take_complete(&mut self, index: Index) -> Option<CompleteWrite> {
        let ordered = self.ordered.get(&index)?;
        if ordered.acknowledged.is_none() || ordered.outcome.is_none() {
            return None;
        }
        let ordered = self.remove(index)?;
        Some(CompleteWrite { write: ordered.write, acknowledged: ordered.acknowledged?, outcome: ordered.outcome? })
    }

    /// The lowest log index of a write that is not yet both acknowledged and applied.
    pub(super) fn first(&self) -> Option<Index> {
        self.ordered.first_key_value().map(|(index, _)| *index)
    }

    /// The log position of a write. `None` if the write is not in the log yet, or is already acknowledged and applied.
    pub(super) fn ordered_at(&self, id: RequestId) -> Option<LogPosition> {
        let ordered = self.ordered.get(self.places.get(&id)?)?;
        Some(ordered.write.position)
    }
}

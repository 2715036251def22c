//! The reads of a replica that are not answered yet.

use crate::event::RequestId;
use crate::kv::state_machine::Intent;
use bytes::Bytes;
use foldhash::fast::RandomState;
use fulcrum_replication::ReadPermit;
use fulcrum_storage::Fetch;
use fulcrum_types::budget::Share;
use fulcrum_types::{
    Answer, IdempotencyKey, Index, Level, LogPosition, Mode, Mono, MoveId, Pull, Query, RangeCheck, RangeQuery,
    ReadCheck, RequestError, Role, Slot, SlotSet, TransactionId,
};
use std::collections::{BTreeSet, HashMap};

/// What a read evaluates.
#[derive(Debug)]
pub(super) enum ReadKind {
    Query(Query),
    /// The outcome of an earlier write to a key in this slot.
    Outcome(IdempotencyKey, Slot),
    /// A page of a slot move.
    Pull {
        id: MoveId,
        pull: Box<Pull>,
        budget: u32,
    },
    Transactional(TransactionRead),
}

/// A read that is part of the transaction protocol.
#[derive(Debug)]
pub(super) enum TransactionRead {
    /// The state of a transaction. If a slot is given, the group must serve it.
    LookUp(TransactionId, Option<Slot>),
    /// Values with their versions.
    Observe { begun_at_ms: u64, keys: Vec<Bytes>, ranges: Vec<RangeQuery> },
    /// Checks whether the transaction's earlier reads are still valid.
    Validate { begun_at_ms: u64, reads: Vec<ReadCheck>, ranges: Vec<RangeCheck> },
    /// The pending transactions.
    List { limit: u32 },
}

/// A read that is not answered yet.
#[derive(Debug)]
pub(super) struct Read {
    pub(super) arrived: Mono,
    pub(super) deadline: Mono,
    /// The level that the client asked for.
    pub(super) level: Level,
    /// The newest position that the client's session has seen.
    pub(super) seen: Option<LogPosition>,
    /// The slots that the sender expects the group to serve.
    pub(super) slots: Option<Box<SlotSet>>,
    pub(super) kind: ReadKind,
    /// Whether the read ignores intents. Set once this group has resolved all committed transactions that the read must
    /// see.
    pub(super) past_intents: bool,
    /// Number of evaluations during which the lease expired or the staleness bound was exceeded.
    pub(super) tries: u32,
    /// Number of message rounds that the read has needed so far.
    pub(super) rounds: u32,
    pub(super) permit: Option<ReadPermit>,
    pub(super) fetch: Fetch,
}

impl Read {
    pub(super) fn new(arrived: Mono, deadline: Mono, level: Level, kind: ReadKind) -> Self {
        Self {
            arrived,
            deadline,
            level,
            seen: None,
            slots: None,
            kind,
            past_intents: false,
            tries: 0,
            rounds: 0,
            permit: None,
            fetch: Fetch::default(),
        }
    }
}

/// Whether keyspaces of this mode serve reads at this level.
pub(super) const fn is_legal(level: Level, mode: Mode) -> bool {
    !(matches!(level, Level::Linearizable) && mode.may_lose_writes())
}

/// The part of a read's result that an intent can change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Spot {
    /// The value of the key at this index in the request.
    Key(usize),
    /// The row of this key.
    Row(Bytes),
    /// Some rows of a transaction's range. The intent stands for all of its transaction there, and has no value.
    Range,
}

/// The intents that can affect the result of a read.
#[derive(Debug, Default)]
pub(super) struct FoundIntents(pub(super) Vec<(Spot, Intent)>);

impl FoundIntents {
    /// The transaction of the first intent.
    pub(super) fn first(&self) -> Option<TransactionId> {
        self.0.first().map(|(_, intent)| intent.id)
    }
}

/// A read that was evaluated and not answered yet.
pub(super) struct EvaluatedRead {
    pub(super) id: RequestId,
    pub(super) read: Read,
    pub(super) permit: ReadPermit,
    pub(super) answer: Result<Answer, RequestError>,
    pub(super) at: LogPosition,
    /// The role of this replica when the read was evaluated. It may have changed since.
    pub(super) role: Role,
    /// Intents that can affect the answer. The read is answered only after their decisions are known.
    pub(super) intents: FoundIntents,
    /// Whether the lease check for this read has already passed. The check is not repeated after the read has waited
    /// for transaction decisions.
    pub(super) is_checked: bool,
    /// Counts a large answer against the node's limit.
    pub(super) _share: Option<Share>,
}

/// Pending reads, indexed by request id. The newest read is stored outside the map, because most reads are answered
/// before the next one arrives.
#[derive(Default)]
pub(super) struct ReadTable {
    newest: Option<(RequestId, Read)>,
    others: HashMap<RequestId, Read, RandomState>,
}

impl ReadTable {
    fn get(&self, id: RequestId) -> Option<&Read> {
        let newest = self.newest.as_ref().filter(|(newest, _)| *newest == id);
        newest.map(|(_, read)| read).or_else(|| self.others.get(&id))
    }

    pub(super) fn insert(&mut self, id: RequestId, read: Read) {
        if let Some((id, older)) = self.newest.replace((id, read)) {
            self.others.insert(id, older);
        }
    }

    pub(super) fn remove(&mut self, id: RequestId) -> Option<Read> {
        match self.newest.take_if(|(newest, _)| *newest == id) {
            Some((_, read)) => Some(read),
            None => self.others.remove(&id),
        }
    }

    fn take_all(&mut self) -> impl Iterator<Item = (RequestId, Read)> {
        self.newest.take().into_iter().chain(self.others.drain())
    }
}

/// The reads of a replica that are not answered yet.
#[derive(Default)]
pub(super) struct Reads {
    /// Reads that wait for a permit, or for the replica to apply the permit's index.
    pub(super) waiting: ReadTable,
    /// Reads with a permit, by the index that must be applied first. They may also wait for a later iteration.
    pub(super) due: BTreeSet<(Index, RequestId)>,
    /// Like `due`, for reads that wait for the disk.
    pub(super) parked: Vec<(Index, RequestId)>,
    /// Evaluated reads. They are answered when their lease has been checked again.
    pub(super) evaluated: Vec<EvaluatedRead>,
    /// The work of the reads that were evaluated in this iteration of the event loop.
    pub(super) work: usize,
}

impl Reads {
    /// Whether a read waits for a permit or for its index.
    pub(super) fn is_waiting(&self, id: RequestId) -> bool {
        self.waiting.get(id).is_some()
    }

    /// Makes the parked reads due whose fetches have ended.
    pub(super) fn unpark(&mut self) {
        self.parked.retain(|(at, id)| {
            let is_pending = self.waiting.get(*id).map(|read| read.fetch.is_pending());
            self.due.extend((is_pending == Some(false)).then_some((*at, *id)));
            is_pending == Some(true)
        });
    }

    /// Whether any evaluated read is not answered yet.
    pub(super) fn is_evaluated(&self) -> bool {
        !self.evaluated.is_empty()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.newest.is_none() && self.waiting.others.is_empty() && self.evaluated.is_empty()
    }

    pub(super) fn forget(&mut self, id: RequestId) {
        if let Some(permit) = self.waiting.remove(id).and_then(|read| read.permit) {
            self.due.remove(&(permit.at, id));
        }
        self.evaluated.retain(|read| read.id != id);
    }

    pub(super) fn take_all(&mut self) -> Vec<RequestId> {
        self.due.clear();
        let mut ids: Vec<RequestId> = self.waiting.take_all().map(|(id, _)| id).collect();
        // Sort the ids, because hash map order is random and simulations must be deterministic.
        ids.sort_unstable();
        ids.extend(self.evaluated.drain(..).map(|read| read.id));
        ids
    }
}

//! The reads of a replica that are not answered yet.
//!
//! A *permit* from the replication core allows a read once the replica has applied a given index. A read passes through
//! these stages:
//!
//! | stage | waits for | enters by | leaves by |
//! | --- | --- | --- | --- |
//! | new | its permit | [`Reads::ask_permit`] | [`Reads::take`] |
//! | due | its index, and a budget of work | [`Reads::await_turn`] | [`Reads::take_due`] |
//! | parked | the disk. It is then due again | [`Reads::await_turn`] | [`Reads::begin_iteration`] |
//! | evaluated | a second check of the lease | [`Reads::push_evaluated`] | [`Reads::pop_evaluated`] |
//!
//! Most reads go directly from the first stage to the last.

use crate::context::NodeContext;
use crate::event::RequestId;
use crate::kv::state_machine::{Intent, RangeWalks};
use crate::log::ReplicatedLog;
use bytes::Bytes;
use foldhash::fast::RandomState;
use fulcrum_replication::{ReadId, ReadPermit, ReadWanted};
use fulcrum_storage::Fetch;
use fulcrum_types::budget::Share;
use fulcrum_types::{
    Answer, CutPin, IdempotencyKey, Index, LastTransaction, Level, LogPosition, Mono, Query, RangeCheck, RangeQuery,
    ReadCheck, RequestError, Role, Slot, SlotSet, TransactionId,
};
use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap, VecDeque};

/// A replica stops evaluating reads after this much work in one iteration of the event loop. A small record counts 1,
/// and so does each KiB. One commit or one confirming round can make thousands of reads due at once.
const WORK_PER_ITERATION: usize = 4_096;

/// What a read evaluates.
#[derive(Debug)]
pub(crate) enum ReadKind {
    Query(Query),
    /// The outcome of an earlier write to a key in this slot.
    Outcome(IdempotencyKey, Slot),
    Transactional(TransactionRead),
    /// A pin at this replica alone.
    Pin(Box<CutPin>),
}

/// A read that is part of the transaction protocol.
#[derive(Debug)]
pub(crate) enum TransactionRead {
    /// The state of a transaction. If a slot is given, the group must serve it.
    LookUp(TransactionId, Option<Slot>),
    /// Values with their versions.
    Observe { begun_at_ms: u64, keys: Vec<Bytes>, ranges: Vec<RangeQuery> },
    /// Checks whether the transaction's earlier reads are still valid. `walks` keeps the progress of its evaluations.
    Validate { begun_at_ms: u64, reads: Vec<ReadCheck>, ranges: Vec<RangeCheck>, walks: RefCell<RangeWalks> },
    /// The pending transactions.
    List { limit: u32 },
}

/// A read that is not answered yet.
#[derive(Debug)]
pub(crate) struct Read {
    pub(crate) arrived: Mono,
    pub(crate) deadline: Mono,
    /// The level that the client asked for.
    pub(crate) level: Level,
    /// Whether a backup may serve this read of keys under a read lease.
    pub(crate) is_local: bool,
    /// The newest position that the client's session has seen.
    pub(crate) seen: Option<LogPosition>,
    /// The slots that the sender expects the group to serve.
    pub(crate) slots: Option<Box<SlotSet>>,
    pub(crate) kind: ReadKind,
    pub(crate) intents: IntentRule,
    /// Number of evaluations during which the lease expired or the staleness bound was exceeded.
    pub(crate) tries: u32,
    /// Number of message rounds that the read has needed so far.
    pub(crate) rounds: u32,
    /// The permit of a read that waits for its turn.
    permit: Option<ReadPermit>,
    /// Loads the blocks that the last evaluation has missed.
    pub(crate) fetch: Fetch,
}

impl Read {
    pub(crate) fn new(arrived: Mono, deadline: Mono, level: Level, kind: ReadKind) -> Self {
        Self {
            arrived,
            deadline,
            level,
            is_local: false,
            seen: None,
            slots: None,
            kind,
            intents: IntentRule::LookUp,
            tries: 0,
            rounds: 0,
            permit: None,
            fetch: Fetch::default(),
        }
    }
}

/// What the next evaluation of a read does about the intents on its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IntentRule {
    /// It asks for their decisions, if its level requires that.
    LookUp,
    /// This group has resolved all committed transactions that the read must see.
    Ignore,
}

/// The part of a read's result that an intent can change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum IntentTarget {
    /// The value of the key at this index in the request.
    Key(usize),
    /// The row of this key.
    Row(Bytes),
    /// Rows of a range that a transaction reads. One intent without a value represents all of its writer's intents in
    /// that range.
    Range,
}

/// An intent that can affect the result of a read.
#[derive(Debug)]
pub(crate) struct FoundIntent {
    pub(crate) target: IntentTarget,
    pub(crate) intent: Intent,
}

/// A read that may be evaluated once the replica has applied the index of its permit.
pub(crate) struct PermittedRead {
    pub(crate) id: RequestId,
    pub(crate) read: Read,
    pub(crate) permit: ReadPermit,
}

/// A read that was evaluated and not answered yet.
pub(crate) struct EvaluatedRead {
    pub(crate) id: RequestId,
    pub(crate) read: Read,
    pub(crate) permit: ReadPermit,
    pub(crate) answer: Result<Answer, RequestError>,
    /// The position for the receipt.
    pub(crate) position: LogPosition,
    /// The role of this replica when the read was evaluated. It may have changed since.
    pub(crate) role: Role,
    /// Intents that can affect the answer. The read is answered only after their decisions are known.
    pub(crate) intents: Vec<FoundIntent>,
    /// For the receipt.
    pub(crate) last_transaction: Option<LastTransaction>,
    /// Counts a large answer against the node's limit.
    pub(crate) _share: Option<Share>,
}

/// Pending reads, indexed by request id. The newest read is stored outside the map, because most reads are answered
/// before the next one arrives.
#[derive(Default)]
struct ReadTable {
    newest: Option<(RequestId, Read)>,
    others: HashMap<RequestId, Read, RandomState>,
}

impl ReadTable {
    fn get(&self, id: RequestId) -> Option<&Read> {
        match &self.newest {
            Some((newest, read)) if *newest == id => Some(read),
            _ => self.others.get(&id),
        }
    }

    fn insert(&mut self, id: RequestId, read: Read) {
        if let Some((id, older)) = self.newest.replace((id, read)) {
            self.others.insert(id, older);
        }
    }

    fn remove(&mut self, id: RequestId) -> Option<Read> {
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
pub(crate) struct Reads {
    /// Reads that wait for a permit, or for the replica to apply the permit's index.
    waiting: ReadTable,
    /// Reads with a permit, by the index that must be applied first. They may also wait for a later iteration.
    due: BTreeSet<(Index, RequestId)>,
    /// Like `due`, for reads that wait for the disk.
    parked: Vec<(Index, RequestId)>,
    /// Evaluated reads. They are answered when their lease has been checked again.
    evaluated: VecDeque<EvaluatedRead>,
    /// The work of the reads that were evaluated in this iteration of the event loop.
    work: usize,
}

impl Reads {
    /// Whether a read waits for a permit or for its index.
    pub(crate) fn is_waiting(&self, id: RequestId) -> bool {
        self.waiting.get(id).is_some()
    }

    /// Asks the core for a permit. The caller must then call `run_core` to process the core's answer.
    pub(crate) fn ask_permit(&mut self, log: &mut ReplicatedLog, id: RequestId, mut read: Read) {
        let wanted = match read.level {
            // Returning the outcome of an earlier write amounts to acknowledging that write. Only a primary with a
            // valid lease may do that, even in `async`.
            _ if matches!(read.kind, ReadKind::Outcome(..)) => ReadWanted::Linearizable,
            Level::Linearizable if read.is_local => ReadWanted::Local,
            Level::Linearizable => ReadWanted::Linearizable,
            Level::Bounded(bound) => ReadWanted::Bounded(bound),
            Level::Session => ReadWanted::Session(read.seen),
            Level::Eventual | Level::Snapshot => ReadWanted::Eventual,
        };

        // A new permit proves nothing about the steps that a validation took under the last one.
        if let ReadKind::Transactional(TransactionRead::Validate { walks, .. }) = &mut read.kind {
            walks.take();
        }
        read.permit = None;
        self.waiting.insert(id, read);
        log.ask_read(ReadId(id.0), wanted);
    }

    /// Removes a read that has waited for its permit.
    pub(crate) fn take(&mut self, id: RequestId) -> Option<Read> {
        self.waiting.remove(id)
    }

    /// Queues a read until its index is applied, its blocks are in memory, and an iteration has room for its work.
    pub(crate) fn await_turn(&mut self, permitted: PermittedRead) {
        let PermittedRead { id, mut read, permit } = permitted;
        if read.fetch.is_pending() {
            self.parked.push((permit.at, id));
        } else {
            self.due.insert((permit.at, id));
        }
        read.permit = Some(permit);
        self.waiting.insert(id, read);
    }

    /// Whether a read waits only for its turn to be evaluated.
    pub(crate) fn has_due(&self, applied: Index) -> bool {
        self.due.first().is_some_and(|(index, _)| *index <= applied)
    }

    /// Removes the next read whose index is applied.
    pub(crate) fn take_due(&mut self, applied: Index) -> Option<PermittedRead> {
        while self.has_due(applied) {
            let (_, id) = self.due.pop_first()?;
            let Some(mut read) = self.waiting.remove(id) else { continue };
            if let Some(permit) = read.permit.take() {
                return Some(PermittedRead { id, read, permit });
            }
        }
        None
    }

    /// Whether this iteration of the event loop has room for another evaluation.
    pub(crate) fn may_evaluate(&self, node: &NodeContext) -> bool {
        node.allows_work(self.work, WORK_PER_ITERATION)
    }

    /// Counts the work of an evaluation against the limits of the replica and of the node.
    pub(crate) fn add_work(&mut self, node: &mut NodeContext, work: usize) {
        self.work += work;
        node.work += work;
    }

    /// Leaves the rest of this iteration to the other replicas of the node.
    pub(crate) fn end_turn(&mut self) {
        self.work = self.work.max(WORK_PER_ITERATION);
    }

    /// Renews the limit of work, and makes the parked reads due whose fetches have ended.
    pub(crate) fn begin_iteration(&mut self) {
        self.work = 0;
        if self.parked.is_empty() {
            return;
        }

        self.parked.retain(|(_, id)| self.waiting.get(*id).is_some());

        let is_fetched = |id| self.waiting.get(id).is_some_and(|read| !read.fetch.is_pending());
        self.due.extend(self.parked.extract_if(.., |(_, id)| is_fetched(*id)));
    }

    pub(crate) fn push_evaluated(&mut self, read: EvaluatedRead) {
        self.evaluated.push_back(read);
    }

    pub(crate) fn pop_evaluated(&mut self) -> Option<EvaluatedRead> {
        self.evaluated.pop_front()
    }

    /// Whether any evaluated read is not answered yet.
    pub(crate) fn has_evaluated(&self) -> bool {
        !self.evaluated.is_empty()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.newest.is_none() && self.waiting.others.is_empty() && self.evaluated.is_empty()
    }

    /// Removes a read without answering it.
    pub(crate) fn forget(&mut self, id: RequestId) {
        if let Some(permit) = self.waiting.remove(id).and_then(|read| read.permit) {
            self.due.remove(&(permit.at, id));
        }
        self.evaluated.retain(|read| read.id != id);
    }

    /// Removes all reads, and returns their ids.
    pub(crate) fn take_all(&mut self) -> Vec<RequestId> {
        self.due.clear();
        let mut ids: Vec<RequestId> = self.waiting.take_all().map(|(id, _)| id).collect();
        // Sort the ids, because hash map order is random and simulations must be deterministic.
        ids.sort_unstable();
        ids.extend(self.evaluated.drain(..).map(|read| read.id));
        ids
    }
}

/// The result of a read.
pub(crate) struct ReadResult {
    pub(crate) answer: Result<Answer, RequestError>,
    /// The intents that can still change the answer.
    pub(crate) intents: Vec<FoundIntent>,
}

impl ReadResult {
    pub(crate) fn rejected(error: RequestError) -> Self {
        Self { answer: Err(error), intents: Vec::new() }
    }
}

//! The participant: the production state machine of a group, on a store in memory.
//!
//! The replica has no backups, so an entry commits at once. Where a primary lets a command wait for a lock, the replica
//! answers `LOCKED`. A state machine cannot be cloned, so a clone of a replica replays the log.

use super::shared::Shared;
use bytes::Bytes;
use fulcrum_cluster::slot_of;
use fulcrum_node::state_machine::{
    ApplyOutcome, ApplyRejection, Command, Intent, Limits, PinnedState, StateMachine, TransactionEvent,
    TransactionReadError, TransactionRecord, queries,
};
use fulcrum_storage::{Generation, MemoryDisk, Reader, Space, Store, group_range};
use fulcrum_types::{
    AbortCause, Answer, Close, ClusterVersion, CutStep, Decision, Entry, Fingerprint, GroupId, KeyRange,
    LastTransaction, LogPosition, MapVersion, Observed, Participant, Payload, RangeCheck, RangeQuery, ReplicatedTime,
    RequestError, Resolution, ScanQuery, Slot, SlotSet, SplitPlan, SplitStep, Tally, TransactionAnswer, TransactionId,
    TransactionOperation, Version, VersionedValue,
};
use std::cell::{RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

const GENERATION: Generation = Generation(1);
const CACHE_BYTES: usize = 10_000;

pub fn place(group: u64) -> Participant {
    Participant::new(1, group)
}

pub fn slot(key: &[u8]) -> Slot {
    slot_of(key, Limits::default().partitioning)
}

/// An input of a replica.
#[derive(Clone, Debug)]
pub enum Operation {
    Transaction(TransactionOperation),
    Cut(CutStep),
    /// Reads keys for a whole batch.
    Get(Vec<Bytes>),
    /// Reads a page for a whole scan.
    Scan(ScanQuery),
    /// Reads keys as a cut does, with the versions of the intents that had committed.
    ReadPin(Vec<Bytes>, Vec<Version>),
    /// Seals the slot of a key for a child. The result is an error if the slot has locks.
    Seal(Bytes, u64),
    /// Turns the sealed state into that of the parent or of the child.
    Settle(Bytes, u64),
    /// Removes expired records.
    Sweep,
    /// Begins an epoch with a state machine that knows only the store.
    Restart,
}

#[derive(Clone, Debug)]
pub struct Response {
    pub result: Result<Answer, RequestError>,
    /// The group's log index when it answered.
    pub index: u64,
    /// The intents that a read has found, each with the position of its key in the request.
    pub intents: Vec<(usize, Intent)>,
    /// What a `Get` or a `Scan` has found.
    pub page: Option<Page>,
}

/// A response to a whole read.
#[derive(Clone, Debug)]
pub struct Page {
    /// The keys that were asked for, or that have a value or an intent.
    pub rows: Vec<(Bytes, Option<VersionedValue>)>,
    pub next: Option<Bytes>,
    pub position: LogPosition,
    pub last_transaction: Option<LastTransaction>,
}

impl Response {
    pub fn failed(error: RequestError) -> Shared<Self> {
        Shared::new(Self { result: Err(error), index: 0, intents: Vec::new(), page: None })
    }

    /// Replaces the value at a position by a committed intent.
    pub fn merge(&mut self, position: usize, intent: Intent) {
        if let Some(page) = &mut self.page {
            page.rows[position].1 = intent.becomes.value;
            page.last_transaction = Some(LastTransaction::Unresolved);
        } else if let Ok(Answer::Transaction(TransactionAnswer::Observations(values))) = &mut self.result {
            values.observed[position] = intent.becomes;
        }
    }
}

/// A transaction that is in doubt or unresolved, with the call by which the group finishes it.
#[derive(Clone)]
pub struct OpenTransaction {
    pub id: TransactionId,
    /// The group's own vote, if the transaction is in doubt.
    pub tally: Option<Shared<Tally>>,
    pub call: Shared<Operation>,
    /// The groups that need an unresolved commit.
    pub to: Vec<u64>,
}

/// Everything that the group ever applied and decided. Only the checks read it.
#[derive(Clone, Debug, Default)]
pub struct History {
    pub applied: BTreeMap<(TransactionId, Fingerprint), Version>,
    /// Whether the first decision of each transaction was a commit.
    decisions: BTreeMap<TransactionId, bool>,
    /// The successive values of each key.
    pub values: BTreeMap<Bytes, Vec<VersionedValue>>,
    pub broken: Vec<String>,
}

struct Machine {
    group: GroupId,
    store: Store,
    state: StateMachine,
}

/// Holds the state machine once it is needed. A clone is empty.
#[derive(Default)]
struct LazyMachine(RefCell<Option<Machine>>);

impl Clone for LazyMachine {
    fn clone(&self) -> Self {
        Self::default()
    }
}

#[derive(Clone)]
pub struct Replica {
    me: Participant,
    max_age: Duration,
    version: ClusterVersion,
    log: Vec<Entry>,
    /// The parent of a child, and the length of its log at the seal.
    pub fork: Option<(GroupId, usize)>,
    /// The key that a split has given to the child.
    pub moved: Option<Bytes>,
    machine: LazyMachine,
    pub history: History,

    // These fields describe the state after the last entry, so that reading them needs no replay.
    pub open: Vec<OpenTransaction>,
    pub locked_keys: usize,
    pub next_expiry_ms: u64,
}

/// Identifies the state. The memory of a state machine depends on its store, and perhaps on when it was opened.
impl fmt::Debug for Replica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let machine = self.machine();
        let checksum = machine.state.checksum(&machine.store).unwrap();
        let restart = self.log.iter().rposition(|entry| entry.payload == Payload::Noop);
        let last_in = |key| machine.state.last_transaction_in_keys(std::slice::from_ref(key));
        let recent = Vec::from_iter(self.history.values.keys().filter_map(last_in));
        write!(f, "{} {checksum} {restart:?} {recent:?} {:?}", self.me.group, self.history)
    }
}

impl Replica {
    pub fn new(group: u64, max_age_ms: u64, version: ClusterVersion) -> Self {
        Self {
            me: place(group),
            max_age: Duration::from_millis(max_age_ms),
            version,
            log: Vec::new(),
            fork: None,
            moved: None,
            machine: LazyMachine::default(),
            history: History::default(),
            open: Vec::new(),
            locked_keys: 0,
            next_expiry_ms: u64::MAX,
        }
    }

    /// Opens a state machine that keeps a commit no longer than it must, so that tests reach the end of that time.
    fn open_state(&self, store: &Store, group: GroupId) -> StateMachine {
        let limits = Limits {
            max_transaction_age: self.max_age,
            retention: Duration::ZERO,
            initial_version: self.version,
            ..Limits::default()
        };
        StateMachine::open(store, group, GENERATION, limits, CACHE_BYTES).unwrap()
    }

    /// Opens a state machine on a copy of another group's state, or on an empty store.
    fn new_machine(&self, group: GroupId, parent: Option<&Machine>) -> Machine {
        let (backend, _) = MemoryDisk::new().open(Arc::new(|_| {}));
        let mut store = Store::new(Box::new(backend));
        if let Some(parent) = parent {
            let range = group_range(parent.group);
            for (key, value) in parent.store.range(Space::State, &range.start, &range.end).map(Result::unwrap) {
                store.put(Space::State, [&group.0.to_be_bytes(), &key[8..]].concat().into(), value);
            }
        }
        Machine { group, state: self.open_state(&store, group), store }
    }

    fn replay(&self, entries: &[Entry]) -> Machine {
        let mut machine = self.new_machine(self.fork.map_or(self.me.group, |(parent, _)| parent), None);
        for (done, entry) in (1..).zip(entries) {
            self.apply(&mut machine, entry);
            if self.fork.is_some_and(|(_, sealed_at)| sealed_at == done) {
                machine = self.new_machine(self.me.group, Some(&machine));
            }
        }
        machine
    }

    /// Ends a split in a sealed replica, which becomes the group `number`.
    fn settle(&mut self, key: &Bytes, number: u64, now_ms: u64) -> Result<Answer, RequestError> {
        let is_child = place(number) != self.me;
        self.moved = Some(key.clone());
        self.history.values.retain(|stored, _| (stored == key) == is_child);
        if !is_child {
            let owned = SlotSet::ALL - SlotSet::from_iter([slot(key)]);
            let step = SplitStep { owned, map_version: MapVersion(3), plan: None, seals: false };
            return self.propose(Some(Command::Split(Box::new(step))), now_ms);
        }

        self.fork = Some((self.me.group, self.log.len()));
        self.me = place(number);
        self.machine = LazyMachine::default();
        self.history.applied.clear();
        self.propose(None, now_ms)
    }

    fn apply(&self, machine: &mut Machine, entry: &Entry) -> (ApplyOutcome, Vec<TransactionEvent>) {
        if entry.payload == Payload::Noop {
            machine.state = self.open_state(&machine.store, machine.group);
        }
        let outcome = machine.state.apply(&mut machine.store, entry).unwrap();
        (outcome, machine.state.take_events())
    }

    fn machine(&self) -> RefMut<'_, Machine> {
        RefMut::map(self.machine.0.borrow_mut(), |machine| machine.get_or_insert_with(|| self.replay(&self.log)))
    }

    pub fn value(&self, key: &Bytes) -> Observed {
        let Machine { store, state, .. } = &mut *self.machine();
        state.observe(store, key).unwrap()
    }

    pub fn record(&self, id: TransactionId) -> Option<TransactionRecord> {
        let Machine { store, state, .. } = &*self.machine();
        state.transactions().record(store, id).unwrap()
    }

    /// Returns the check of a range that was read after the entry `index`.
    pub fn range_at(&self, index: usize, range: KeyRange) -> Option<RangeCheck> {
        let Machine { store, state, .. } = self.replay(self.log.get(..index)?);
        let found = state.observe_range(&store, &RangeQuery::new(range, SlotSet::ALL), &mut Default::default());
        Some(found.unwrap().check(SlotSet::ALL))
    }

    /// Executes an operation. A new entry gets the replicated time `now_ms`.
    pub fn execute(&mut self, operation: &Operation, now_ms: u64) -> Response {
        let mut intents = Vec::new();
        let result = match operation {
            Operation::Get(keys) => return self.get(keys),
            Operation::Scan(scan) => return self.scan(scan),
            Operation::Transaction(read) if read.is_read() => self.read(read, &mut intents).map(Answer::Transaction),
            Operation::Transaction(write) => self.propose(Some(self.command_of(write.clone())), now_ms),
            Operation::Cut(step) => self.propose(Some(Command::Cut(step.clone())), now_ms),
            Operation::Seal(key, child) => {
                let plan = Some(SplitPlan { child: GroupId(*child), slots: SlotSet::from_iter([slot(key)]) });
                let step = SplitStep { owned: SlotSet::ALL, map_version: MapVersion(2), plan, seals: true };
                self.propose(Some(Command::Split(Box::new(step))), now_ms)
            }
            Operation::Settle(key, number) => self.settle(key, *number, now_ms),
            Operation::Sweep => self.propose(Some(Command::Sweep { retry_clock_ms: 0 }), now_ms),
            Operation::Restart => self.propose(None, now_ms),
            Operation::ReadPin(keys, committed) => {
                let Machine { store, state, .. } = &*self.machine();
                let pin = PinnedState::open(store, self.me.group, GENERATION, state.time(), committed).unwrap();
                Ok(Answer::Values(pin.get(keys).unwrap()))
            }
        };
        Response { result, index: self.log.len() as u64, intents, page: None }
    }

    /// The position of the last entry.
    pub fn position(&self) -> LogPosition {
        self.log.last().map(|entry| entry.position).unwrap_or_default()
    }

    fn get(&self, keys: &[Bytes]) -> Response {
        if self.moved.as_ref().is_some_and(|moved| keys.iter().any(|key| (key == moved) != self.fork.is_some())) {
            return Response::clone(&Response::failed(RequestError::WrongGroup { map_version: MapVersion(3) }));
        }
        let last_transaction = self.machine().state.last_transaction_in_keys(keys);
        self.page_of(keys.to_vec(), None, last_transaction)
    }

    fn scan(&self, scan: &ScanQuery) -> Response {
        let machine = self.machine();
        let Machine { store, state, .. } = &*machine;
        let page = state.scan(store, scan, None).unwrap();
        let covered = scan.range.covered(scan.direction, page.next.as_ref());
        let intents = state.intents_between(store, &covered, scan.direction, usize::MAX).unwrap();
        let keys = page.rows.into_iter().map(|(key, _)| key).chain(intents.into_iter().map(|(key, _)| key));
        let last_transaction = state.last_transaction_in_range(&covered);
        drop(machine);
        self.page_of(BTreeSet::from_iter(keys).into_iter().collect(), page.next, last_transaction)
    }

    fn page_of(&self, keys: Vec<Bytes>, next: Option<Bytes>, last_transaction: Option<LastTransaction>) -> Response {
        let Machine { store, state, .. } = &mut *self.machine();
        let mut page = Page { rows: Vec::new(), next, position: self.position(), last_transaction };
        let mut intents = Vec::new();
        for (position, key) in keys.into_iter().enumerate() {
            intents.extend(state.intent_on(store, &key).unwrap().map(|intent| (position, intent)));
            let value = state.get(store, &key).unwrap();
            page.rows.push((key, value));
        }
        let result = Ok(Answer::Transaction(TransactionAnswer::Done));
        Response { result, index: page.position.index.0, intents, page: Some(page) }
    }

    fn command_of(&self, operation: TransactionOperation) -> Command {
        match operation {
            TransactionOperation::Transact(request) => Command::Transact { at: self.me, request },
            TransactionOperation::Prepare(request) => {
                assert!(request.home == self.me || !request.decides(), "only the home group must receive votes");
                Command::Prepare { at: self.me, request, give_way: None }
            }
            TransactionOperation::Close(close) => Command::Close(close),
            TransactionOperation::Resolve(resolutions) => Command::Resolve(resolutions),
            TransactionOperation::Forget(ids) => Command::Forget(ids),
            read => unreachable!("{} is a read", read.name()),
        }
    }

    fn read(
        &self,
        operation: &TransactionOperation,
        intents: &mut Vec<(usize, Intent)>,
    ) -> Result<TransactionAnswer, RequestError> {
        let Machine { store, state, .. } = &mut *self.machine();
        let answer = match operation {
            TransactionOperation::LookUp(id) | TransactionOperation::LookUpBySlot { id, .. } => {
                Ok(TransactionAnswer::State(state.state_of(store, *id).unwrap()))
            }
            TransactionOperation::Read { keys, ranges, .. } => {
                for (position, key) in keys.iter().enumerate() {
                    intents.extend(state.intent_on(store, key).unwrap().map(|intent| (position, intent)));
                }
                queries::observe(state, store, keys, ranges)
            }
            TransactionOperation::Validate { reads, ranges, .. } => {
                queries::validate(state, store, reads, ranges, &mut Default::default())
                    .map(TransactionAnswer::Validation)
            }
            _ => Ok(TransactionAnswer::Done),
        };
        answer.map_err(|error| match error {
            TransactionReadError::Rejected(error) => error,
            other => panic!("the read has failed: {other:?}"),
        })
    }

    /// Appends and applies an entry. An entry without a command begins an epoch.
    fn propose(&mut self, command: Option<Command>, now_ms: u64) -> Result<Answer, RequestError> {
        let last = self.log.last();
        let epoch = last.map_or(1, |entry| entry.position.epoch.0) + u64::from(command.is_none());
        let entry = Entry {
            position: LogPosition::new(epoch, self.log.len() as u64 + 1),
            time: ReplicatedTime(now_ms.max(last.map_or(0, |entry| entry.time.0))),
            payload: command.as_ref().map_or(Payload::Noop, |command| Payload::Command(command.encode())),
        };

        let transactions = self.open.iter().filter_map(|open| Some((open.id, self.prepared_as(open.id)?)));
        let prepared: BTreeMap<_, _> = transactions.collect();
        let (outcome, events) = self.apply(&mut self.machine(), &entry);
        let version = Version(entry.position.index.0);
        self.log.push(entry);
        for event in events {
            self.history.note(event, command.as_ref(), version, &prepared);
        }
        self.describe_state();

        match outcome {
            ApplyOutcome::Transaction(answer) => Ok(Answer::Transaction(answer)),
            ApplyOutcome::Cut(answer) => Ok(Answer::Cut(answer)),
            ApplyOutcome::Noop if matches!(&command, Some(Command::Split(step)) if step.seals) => {
                Err(RequestError::SlotMoving)
            }
            // Without a record of another plan, the slot has moved. The map of a real node shows that.
            ApplyOutcome::Rejected(ApplyRejection::SlotMoving)
                if !command.as_ref().and_then(id_of).is_some_and(|id| prepared.contains_key(&id)) =>
            {
                Err(RequestError::WrongGroup { map_version: MapVersion(3) })
            }
            ApplyOutcome::Rejected(rejection) => Err(rejection.into()),
            ApplyOutcome::Blocked { by } => Err(RequestError::Locked { by }),
            _ => Ok(Answer::Transaction(TransactionAnswer::Done)),
        }
    }

    fn prepared_as(&self, id: TransactionId) -> Option<(Fingerprint, Version)> {
        let machine = self.machine();
        let (_, prepared) = machine.state.transactions().prepared().find(|(other, _)| *other == id)?;
        Some((prepared.fingerprint, prepared.version))
    }

    /// Updates the fields that describe the state, and adds new values to the history.
    fn describe_state(&mut self) {
        let Some(Machine { store, state, .. }) = self.machine.0.get_mut() else { return };
        let transactions = state.transactions();
        self.locked_keys = transactions.locked_keys();
        self.next_expiry_ms = transactions.next_expiry_ms();

        self.open.clear();
        for (id, prepared) in transactions.prepared() {
            let close = Close { id, cause: AbortCause::Abandoned, home_slot: None };
            let call = Shared::new(Operation::Transaction(TransactionOperation::Close(close)));
            let tally = Some(Shared::new(Tally::beginning_with(self.me, prepared.state(), None)));
            self.open.push(OpenTransaction { id, tally, call, to: Vec::new() });
        }
        for (id, commit) in transactions.unresolved() {
            let (groups, decision) = commit.announcement();
            let to = groups.iter().filter(|group| **group != self.me).map(|other| other.group.0).collect();
            self.open.push(OpenTransaction { id, tally: None, call: resolve(id, decision), to });
        }

        let all = ScanQuery::new(KeyRange::default(), u32::MAX, u32::MAX);
        for (key, value) in state.scan(store, &all, None).unwrap().rows {
            if self.moved.as_ref().is_some_and(|moved| (*moved == key) != self.fork.is_some()) {
                continue;
            }
            let values = self.history.values.entry(key).or_default();
            if values.last() != Some(&value) {
                values.push(value);
            }
        }
    }
}

fn id_of(command: &Command) -> Option<TransactionId> {
    match command {
        Command::Transact { request, .. } => Some(request.id),
        Command::Prepare { request, .. } => Some(request.id),
        _ => None,
    }
}

pub fn resolve(id: TransactionId, decision: Decision) -> Shared<Operation> {
    Shared::new(Operation::Transaction(TransactionOperation::Resolve(vec![Resolution::new(id, decision)])))
}

impl History {
    /// Records an event of the entry with `version`. `prepared` has the transactions that were prepared before it.
    fn note(
        &mut self,
        event: TransactionEvent,
        command: Option<&Command>,
        version: Version,
        prepared: &BTreeMap<TransactionId, (Fingerprint, Version)>,
    ) {
        match event {
            TransactionEvent::Committed(id) => {
                let fingerprint = match command {
                    Some(Command::Transact { request, .. }) => request.fingerprint,
                    Some(Command::Prepare { request, .. }) => request.fingerprint,
                    // The home group was prepared, and has reported `Released` too.
                    _ => return,
                };
                self.note_applied(id, (fingerprint, version));
            }
            TransactionEvent::Released { id, committed: true } => self.note_applied(id, prepared[&id]),
            TransactionEvent::Refused(id, _) => self.note_decision(id, false),
            TransactionEvent::InvalidAbort(id) => {
                self.broken.push(format!("a group has received an abort of the committed {id}"))
            }
            _ => {}
        }
    }

    fn note_decision(&mut self, id: TransactionId, is_commit: bool) {
        if *self.decisions.entry(id).or_insert(is_commit) != is_commit {
            self.broken.push(format!("a group has both committed and aborted {id}"));
        }
    }

    fn note_applied(&mut self, id: TransactionId, (fingerprint, version): (Fingerprint, Version)) {
        self.note_decision(id, true);
        if self.applied.insert((id, fingerprint), version).is_some() {
            self.broken.push(format!("a group has applied {id} twice"));
        }
    }
}

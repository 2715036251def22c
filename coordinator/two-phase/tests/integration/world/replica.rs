//! The participant: the production state machine of a group, on a store in memory.
//!
//! The replica has no backups, so an entry commits at once. Where a primary lets a command wait for a lock, the replica
//! answers `LOCKED`. A state machine cannot be cloned, so a clone of a replica replays the log.

use super::shared::Shared;
use bytes::Bytes;
use fulcrum_node::state_machine::{
    ApplyOutcome, Command, Intent, Limits, PinnedState, StateMachine, TransactionEvent, TransactionReadError,
    TransactionRecord, queries,
};
use fulcrum_storage::{Generation, MemoryDisk, Store};
use fulcrum_types::{
    AbortCause, Answer, CutStep, Decide, Entry, Fingerprint, KeyRange, LogPosition, Observed, Participant, Payload,
    RangeCheck, RangeQuery, ReplicatedTime, RequestError, Resolution, ScanQuery, SlotSet, TransactionAnswer,
    TransactionId, TransactionOperation, Verdict, Version, VersionedValue,
};
use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

const GENERATION: Generation = Generation(1);
const CACHE_BYTES: usize = 10_000;

pub fn place(group: u64) -> Participant {
    Participant::new(1, group)
}

/// An input of a replica.
#[derive(Clone, Debug)]
pub enum Operation {
    Transaction(TransactionOperation),
    Cut(CutStep),
    /// Reads keys as a cut does, with the versions of the intents that had committed.
    ReadPin(Vec<Bytes>, Vec<Version>),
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
}

impl Response {
    pub fn failed(error: RequestError) -> Shared<Self> {
        Shared::new(Self { result: Err(error), index: 0, intents: Vec::new() })
    }
}

/// A transaction that is in doubt or unresolved, with the call by which the group finishes it.
#[derive(Clone)]
pub struct OpenTransaction {
    pub id: TransactionId,
    pub is_in_doubt: bool,
    pub call: Shared<Operation>,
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
    log: Vec<Entry>,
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
        write!(f, "{} {checksum} {restart:?} {:?}", self.me.group, self.history)
    }
}

impl Replica {
    pub fn new(group: u64, max_age_ms: u64) -> Self {
        Self {
            me: place(group),
            max_age: Duration::from_millis(max_age_ms),
            log: Vec::new(),
            machine: LazyMachine::default(),
            history: History::default(),
            open: Vec::new(),
            locked_keys: 0,
            next_expiry_ms: u64::MAX,
        }
    }

    /// Opens a state machine that keeps a commit no longer than it must, so that tests reach the end of that time.
    fn open_state(&self, store: &Store) -> StateMachine {
        let limits = Limits { max_transaction_age: self.max_age, retention: Duration::ZERO, ..Limits::default() };
        StateMachine::open(store, self.me.group, GENERATION, limits, CACHE_BYTES).unwrap()
    }

    fn replay(&self, entries: &[Entry]) -> Machine {
        let (backend, _) = MemoryDisk::new().open(Arc::new(|_| {}));
        let store = Store::new(Box::new(backend));
        let mut machine = Machine { state: self.open_state(&store), store };
        for entry in entries {
            self.apply(&mut machine, entry);
        }
        machine
    }

    fn apply(&self, machine: &mut Machine, entry: &Entry) -> (ApplyOutcome, Vec<TransactionEvent>) {
        if entry.payload == Payload::Noop {
            machine.state = self.open_state(&machine.store);
        }
        let outcome = machine.state.apply(&mut machine.store, entry).unwrap();
        (outcome, machine.state.take_events())
    }

    fn machine(&self) -> RefMut<'_, Machine> {
        RefMut::map(self.machine.0.borrow_mut(), |machine| machine.get_or_insert_with(|| self.replay(&self.log)))
    }

    pub fn value(&self, key: &Bytes) -> Observed {
        let Machine { store, state } = &mut *self.machine();
        state.observe(store, key).unwrap()
    }

    pub fn record(&self, id: TransactionId) -> Option<TransactionRecord> {
        let Machine { store, state } = &*self.machine();
        state.transactions().record(store, id).unwrap()
    }

    /// Returns the check of a range that was read after the entry `index`.
    pub fn range_at(&self, index: usize, range: KeyRange) -> Option<RangeCheck> {
        let Machine { store, state } = self.replay(self.log.get(..index)?);
        let found = state.observe_range(&store, &RangeQuery::new(range, SlotSet::ALL), &mut Default::default());
        Some(found.unwrap().check(SlotSet::ALL))
    }

    /// Executes an operation. A new entry gets the replicated time `now_ms`.
    pub fn execute(&mut self, operation: &Operation, now_ms: u64) -> Response {
        let mut intents = Vec::new();
        let result = match operation {
            Operation::Transaction(read) if read.is_read() => self.read(read, &mut intents).map(Answer::Transaction),
            Operation::Transaction(write) => self.propose(Some(self.command_of(write.clone())), now_ms),
            Operation::Cut(step) => self.propose(Some(Command::Cut(step.clone())), now_ms),
            Operation::Sweep => self.propose(Some(Command::Sweep { retry_clock_ms: 0 }), now_ms),
            Operation::Restart => self.propose(None, now_ms),
            Operation::ReadPin(keys, committed) => {
                let Machine { store, state } = &*self.machine();
                let pin = PinnedState::open(store, self.me.group, GENERATION, state.time(), committed).unwrap();
                Ok(Answer::Values(pin.get(keys).unwrap()))
            }
        };
        Response { result, index: self.log.len() as u64, intents }
    }

    fn command_of(&self, operation: TransactionOperation) -> Command {
        match operation {
            TransactionOperation::Transact(request) => Command::Transact { at: self.me, request },
            TransactionOperation::Prepare(request) => {
                assert_eq!(request.home == self.me, request.decides(), "only the home group must receive votes");
                Command::Prepare { at: self.me, request, give_way: None }
            }
            TransactionOperation::Decide(decide) => Command::Decide(decide),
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
        let Machine { store, state } = &mut *self.machine();
        let answer = match operation {
            TransactionOperation::LookUp(id) => queries::look_up(state, store, *id, None),
            TransactionOperation::LookUpBySlot { id, home_slot } => {
                queries::look_up(state, store, *id, Some(*home_slot))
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
        let Some(Machine { store, state }) = self.machine.0.get_mut() else { return };
        let transactions = state.transactions();
        self.locked_keys = transactions.locked_keys();
        self.next_expiry_ms = transactions.next_expiry_ms();

        self.open.clear();
        for (id, prepared) in transactions.prepared() {
            let fingerprint = Some(prepared.fingerprint);
            let decide = Decide { id, fingerprint, cause: AbortCause::Abandoned, home_slot: None };
            let call = Shared::new(Operation::Transaction(TransactionOperation::Decide(decide)));
            self.open.push(OpenTransaction { id, is_in_doubt: true, call, to: vec![prepared.home.group.0] });
        }
        for (id, commit) in transactions.unresolved() {
            let others = commit.parts.iter().filter(|part| part.participant != self.me);
            let to = others.map(|part| part.participant.group.0).collect();
            let call = resolve(id, Verdict::Commit(commit.fingerprint));
            self.open.push(OpenTransaction { id, is_in_doubt: false, call, to });
        }

        let all = ScanQuery::new(KeyRange::default(), u32::MAX, u32::MAX);
        for (key, value) in state.scan(store, &all, None).unwrap().rows {
            let values = self.history.values.entry(key).or_default();
            if values.last() != Some(&value) {
                values.push(value);
            }
        }
    }
}

pub fn resolve(id: TransactionId, verdict: Verdict) -> Shared<Operation> {
    Shared::new(Operation::Transaction(TransactionOperation::Resolve(vec![Resolution { id, verdict }])))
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
                    _ => unreachable!("{command:?} cannot commit"),
                };
                self.note_decision(id, true);
                self.note_applied(id, (fingerprint, version));
            }
            TransactionEvent::Released { id, committed: true } => self.note_applied(id, prepared[&id]),
            // `Expired` is no decision. The group may have deleted the record of a commit.
            TransactionEvent::Aborted(id, cause) if cause != AbortCause::Expired => self.note_decision(id, false),
            _ => {}
        }
    }

    fn note_decision(&mut self, id: TransactionId, is_commit: bool) {
        if *self.decisions.entry(id).or_insert(is_commit) != is_commit {
            self.broken.push(format!("a group has both committed and aborted {id}"));
        }
    }

    fn note_applied(&mut self, id: TransactionId, (fingerprint, version): (Fingerprint, Version)) {
        if self.applied.insert((id, fingerprint), version).is_some() {
            self.broken.push(format!("a group has applied {id} twice"));
        }
    }
}

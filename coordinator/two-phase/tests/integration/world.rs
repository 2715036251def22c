//! Simulated coordinators and groups, and the calls between them. A script or a seed decides which calls are lost,
//! delayed, duplicated or reordered.

pub mod group;
pub mod show;

use fulcrum_two_phase::{CallId, Coordinate, Effect, Input, Options, Reply, RequestId, TwoPhase};
use fulcrum_types::{
    AbortCause, Answer, Answered, Decide, Decision, Epoch, Index, Level, MapVersion, Mode, Mono, NodeId, Receipt,
    RequestError, Resolution, Resolved, Role, StalenessBasis, TransactionAnswer, TransactionId, TransactionOperation,
    TransactionState, Verdict, in_doubt,
};
use group::{Group, Outcome, Record, intended, place, values};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The timeouts of the groups, in milliseconds.
const IN_DOUBT_TIMEOUT: u64 = in_doubt::IN_DOUBT_TIMEOUT.as_millis() as u64;
const IN_DOUBT_MAX: u64 = in_doubt::IN_DOUBT_MAX.as_millis() as u64;
const HOME_TIMEOUT: u64 = in_doubt::RESEND_COMMIT_AFTER.as_millis() as u64;
/// The time at which a simulation starts, in milliseconds.
const EPOCH_MS: u64 = 1_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// A coordinator, with the number of its incarnation.
    Core(char, u32),
    /// A group that calls another one, and the transaction that the call is about.
    Group(u64, TransactionId),
}

/// A call in flight, with the group's answer once there is one.
#[derive(Clone, Debug)]
pub struct Flight {
    pub from: Source,
    pub call: CallId,
    pub to: u64,
    pub operation: TransactionOperation,
    pub deadline_ms: u64,
    pub answer: Option<Outcome>,
    /// The group's log index when it answered.
    pub index: u64,
}

#[derive(Default)]
pub struct Core {
    pub two_phase: Option<TwoPhase>,
    pub incarnation: u32,
}

pub struct World {
    pub now_ms: u64,
    pub cores: BTreeMap<char, Core>,
    pub groups: BTreeMap<u64, Group>,
    pub flights: Vec<Flight>,
    pub options: Options,
    pub trace: Vec<String>,
    /// Disables the trace.
    pub silent: bool,
    /// The responses to clients.
    pub reported: Vec<(RequestId, Result<Reply, RequestError>)>,
    /// If set, the number of effects left until a coordinator crashes.
    pub effects_left: Option<u64>,
    /// Number of coordinator crashes just before each kind of effect.
    pub crashes: BTreeMap<&'static str, u64>,
}

impl World {
    pub fn new(groups: u64, max_age_ms: u64) -> Self {
        Self {
            now_ms: EPOCH_MS,
            cores: BTreeMap::new(),
            groups: (1..=groups).map(|g| (g, Group::new(g, max_age_ms))).collect(),
            flights: Vec::new(),
            // Scripts expect a `Forget` with the next tick.
            options: Options { forget_every: std::time::Duration::ZERO, ..Options::default() },
            trace: Vec::new(),
            silent: false,
            reported: Vec::new(),
            effects_left: None,
            crashes: BTreeMap::new(),
        }
    }

    fn note(&mut self, line: impl FnOnce() -> String) {
        if !self.silent {
            self.trace.push(line());
        }
    }

    pub fn mono(&self) -> Mono {
        Mono(self.now_ms * 1_000_000)
    }

    pub fn start(&mut self, name: char) {
        let two_phase = TwoPhase::new(self.options);
        let core = self.cores.entry(name).or_default();
        core.two_phase = Some(two_phase);
        core.incarnation += 1;
    }

    pub fn crash(&mut self, name: char) {
        self.note(|| format!("{name} crashes"));
        if let Some(core) = self.cores.get_mut(&name) {
            core.two_phase = None;
        }
    }

    /// Feeds one input to a coordinator and executes its effects. The simulation may crash the coordinator between two
    /// effects.
    pub fn step(&mut self, name: char, input: Input) {
        let now = self.mono();
        let Some(core) = self.cores.get_mut(&name) else { return };
        let incarnation = core.incarnation;
        let Some(two_phase) = &mut core.two_phase else { return };
        let mut effects = Vec::new();
        two_phase.step(now, input, &mut effects);
        for effect in effects {
            if let Some(left) = &mut self.effects_left {
                *left = left.saturating_sub(1);
                if *left == 0 {
                    self.effects_left = None;
                    *self.crashes.entry(show::kind(&effect)).or_default() += 1;
                    self.crash(name);
                    return;
                }
            }
            self.run(name, incarnation, effect);
        }
    }

    fn run(&mut self, name: char, incarnation: u32, effect: Effect) {
        self.trace.extend(if self.silent { None } else { show::effect(name, &effect) });
        match effect {
            Effect::Call { call, to, operation, deadline, request: _ } => self.flights.push(Flight {
                from: Source::Core(name, incarnation),
                call,
                to: to.group.0,
                operation,
                deadline_ms: deadline.0 / 1_000_000,
                answer: None,
                index: 0,
            }),
            Effect::Reply { request, result } => self.reported.push((request, result)),
            Effect::Observed(_) => {}
        }
    }

    /// Executes a call at its group. The call stays in flight until [`Self::pass`] delivers the response.
    pub fn apply(&mut self, at: usize) {
        if at >= self.flights.len() {
            return;
        }
        let mut flight = self.flights.remove(at);
        let answer = self.execute(flight.to, &flight.operation);
        self.note(|| {
            let (from, to) = (show::source(flight.from), show::group(flight.to));
            format!("{to} answers {from} with {}", show::answer(&answer))
        });
        flight.index = self.groups.get(&flight.to).map_or(0, |group| group.index);
        flight.answer = Some(answer);
        self.flights.insert(at, flight);
    }

    /// Delivers the response of the call at index `at` to its caller. If the call has no response, the caller receives
    /// `UNKNOWN`.
    pub fn pass(&mut self, at: usize) {
        if at >= self.flights.len() {
            return;
        }
        let mut flight = self.flights.remove(at);
        let unknown = || Err(RequestError::Unknown { reason: "no response".into() });
        let answer = flight.answer.take().unwrap_or_else(unknown);
        match flight.from {
            Source::Core(name, incarnation) => {
                if self.cores.get(&name).is_some_and(|core| core.incarnation == incarnation) {
                    let receipt = receipt(flight.to, flight.index);
                    let result = answer.map(|answer| Answered { answer: Answer::Transaction(answer), receipt });
                    self.step(name, Input::Answered { call: flight.call, result });
                }
            }
            Source::Group(group, id) => self.group_answered(group, id, &flight, answer),
        }
    }

    pub fn deliver(&mut self, at: usize) {
        self.apply(at);
        self.pass(at);
    }

    /// Delivers all calls and responses until none is in flight.
    pub fn settle(&mut self) {
        let mut steps = 0;
        while !self.flights.is_empty() && steps < 10_000 {
            let at = 0;
            if self.flights.first().is_some_and(|flight| flight.answer.is_some()) {
                self.pass(at);
            } else {
                self.deliver(at);
            }
            steps += 1;
        }
    }

    /// Advances time by 25 ms: expires calls, ticks the coordinators and checks the groups' timeouts.
    pub fn tick(&mut self) {
        self.now_ms += 25;
        let late = |flight: &Flight, now: u64| flight.deadline_ms <= now;
        while let Some(at) = self.flights.iter().position(|flight| late(flight, self.now_ms)) {
            if let Some(flight) = self.flights.get_mut(at) {
                flight.answer = None;
            }
            self.pass(at);
        }
        let names: Vec<_> = self.cores.keys().copied().collect();
        for name in names {
            self.step(name, Input::Tick);
        }
        let groups: Vec<_> = self.groups.keys().copied().collect();
        for group in groups {
            self.check_timeouts(group);
        }
    }

    /// Starts the calls that a group makes when transactions have been in doubt or unresolved for too long.
    fn check_timeouts(&mut self, number: u64) {
        let now = self.now_ms;
        let mut calls = Vec::new();
        let Some(group) = self.groups.get_mut(&number) else {
            return;
        };
        group.sweep(now);
        if !group.up {
            return;
        }
        for (id, record) in &group.records {
            if !record.is_open() || group.asking.contains(id) {
                continue;
            }
            match record {
                Record::Prepared(held) if now >= (held.heard_ms + IN_DOUBT_TIMEOUT).min(held.at_ms + IN_DOUBT_MAX) => {
                    let decide = Decide {
                        id: *id,
                        fingerprint: Some(held.fingerprint),
                        cause: AbortCause::Abandoned,
                        home_slot: None,
                    };
                    calls.push((*id, held.home, TransactionOperation::Decide(decide)));
                }
                Record::Committed { fingerprint, parts, unresolved: true, at_ms } if now >= at_ms + HOME_TIMEOUT => {
                    let all = parts.iter().map(|part| part.participant).filter(|p| *p != group.me);
                    let others = group.unresolved.entry(*id).or_insert_with(|| all.collect());
                    for other in others.iter() {
                        let verdict = Verdict::Commit(*fingerprint);
                        let operation = TransactionOperation::Resolve(vec![Resolution { id: *id, verdict }]);
                        calls.push((*id, *other, operation));
                    }
                }
                _ => {}
            }
        }
        group.asking.extend(calls.iter().map(|(id, ..)| *id));
        for (id, to, operation) in calls {
            self.note(|| format!("g{number} asks g{} to {}", to.group.0, show::operation(&operation)));
            self.flights.push(Flight {
                from: Source::Group(number, id),
                call: CallId(0),
                to: to.group.0,
                operation,
                deadline_ms: now + 500,
                answer: None,
                index: 0,
            });
        }
    }

    fn group_answered(&mut self, number: u64, id: TransactionId, flight: &Flight, answer: Outcome) {
        let now = self.now_ms;
        let Some(group) = self.groups.get_mut(&number) else {
            return;
        };
        group.asking.remove(&id);
        if !group.up {
            return;
        }
        match (&flight.operation, answer) {
            (TransactionOperation::Decide(decide), Ok(TransactionAnswer::Decision(decision))) => {
                let verdict = match decision {
                    Decision::Committed { fingerprint, .. } => Verdict::Commit(fingerprint),
                    Decision::Aborted(cause) => Verdict::Abort { of: decide.fingerprint, cause },
                };
                group.resolve(&Resolution { id, verdict }, now);
            }
            (TransactionOperation::Resolve(_), Ok(TransactionAnswer::Resolved(_))) => {
                let others = group.unresolved.entry(id).or_default();
                others.remove(&place(flight.to));
                if others.is_empty() {
                    group.unresolved.remove(&id);
                    group.forget(id);
                }
            }
            _ => {}
        }
    }

    fn execute(&mut self, number: u64, operation: &TransactionOperation) -> Outcome {
        let now = self.now_ms;
        if let TransactionOperation::Read { keys, ranges, .. } = operation {
            return self.read(number, keys, ranges);
        }
        let group = self.groups.get_mut(&number).ok_or(RequestError::NotReady)?;
        if !group.up {
            return Err(RequestError::NotReady);
        }
        if !operation.is_read() {
            group.index += 1;
        }
        group.sweep(now);
        match operation {
            TransactionOperation::Transact(transact) => group.transact(transact, now),
            TransactionOperation::Prepare(prepare) => group.prepare(prepare, now),
            TransactionOperation::Decide(decide) => group.decide(decide, now),
            TransactionOperation::Resolve(batch) => {
                let found: Vec<Resolved> = batch.iter().map(|one| group.resolve(one, now)).collect();
                Ok(TransactionAnswer::Resolved(found))
            }
            TransactionOperation::Forget(ids) => {
                ids.iter().for_each(|id| group.forget(*id));
                Ok(TransactionAnswer::Done)
            }
            TransactionOperation::Heartbeat(ids) => {
                for id in ids {
                    if let Some(Record::Prepared(held)) = group.records.get_mut(id) {
                        held.heard_ms = now;
                    }
                }
                Ok(TransactionAnswer::Done)
            }
            TransactionOperation::LookUp(id) | TransactionOperation::LookUpBySlot { id, .. } => {
                group.look_up(*id, now).map(TransactionAnswer::State)
            }
            TransactionOperation::Validate { reads, ranges, .. } => {
                Ok(TransactionAnswer::Validation(group.validate(reads, ranges)))
            }
            TransactionOperation::Read { .. } | TransactionOperation::List { .. } => Err(RequestError::NotReady),
        }
    }

    /// Reads keys in group `number`. If a key has an intent, looks up the decision in the home group of the intent's
    /// transaction.
    fn read(&mut self, number: u64, keys: &[bytes::Bytes], ranges: &[fulcrum_types::RangeQuery]) -> Outcome {
        let group = self.groups.get(&number).filter(|group| group.up).ok_or(RequestError::NotReady)?;
        let mut observed: Vec<_> = keys.iter().map(|key| group.value(key)).collect();
        let intents = group.intents(|key| keys.contains(key));
        let found_intents = !intents.is_empty();
        for (id, held) in intents {
            let home = self.groups.get(&held.home.group.0).filter(|home| home.up);
            let state = home.ok_or(RequestError::Locked { by: id })?.look_up(id, self.now_ms)?;
            let TransactionState::Decided(Decision::Committed { fingerprint, .. }) = state else {
                continue;
            };
            if fingerprint != held.fingerprint {
                continue;
            }
            for (key, seen) in keys.iter().zip(&mut observed) {
                if let Some(value) = intended(held, key) {
                    *seen = value;
                }
            }
        }
        Ok(values(observed, ranges.iter().map(|query| group.range(&query.range)).collect(), found_intents))
    }

    /// Returns transactions that are in doubt or unresolved in any group.
    pub fn unfinished(&self) -> BTreeSet<TransactionId> {
        let records = self.groups.values().flat_map(|group| &group.records);
        records.filter(|(_, record)| record.is_open()).map(|(id, _)| *id).collect()
    }

    pub fn deadline(&self, ms: u64) -> Mono {
        self.mono() + Duration::from_millis(ms)
    }
}

pub fn receipt(group: u64, index: u64) -> Receipt {
    Receipt {
        mode: Mode::Sync,
        asked: Level::Linearizable,
        achieved: Level::Linearizable,
        lowered: None,
        group: place(group).group,
        replica: NodeId(1),
        zone: None,
        role: Role::Primary,
        epoch: Epoch(1),
        index: Index(index),
        acknowledged_by: Vec::new(),
        durable: true,
        staleness: None,
        basis: StalenessBasis::None,
        map_version: MapVersion(1),
        rounds: 0,
        elapsed: Duration::ZERO,
        quorum: None,
    }
}

//! The simulation of one seed: clients, faults, and the recovery at the end.

mod judge;

use crate::world::replica::place;
use crate::world::{Source, World};
use bytes::Bytes;
use fulcrum_test_support::Rng;
use fulcrum_two_phase::{Coordinate, Input, Plan, PlannedPart, PlannedRead, Reply, RequestId};
use fulcrum_types::{
    AbortCause, Condition, Fingerprint, KeyCondition, KeyWrite, Mutation, Observations, Observed, Part, Priority,
    RequestError, TransactionId,
};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

/// A maximum transaction age short enough to elapse within a simulation, in milliseconds.
const SHORT_MAX_AGE: u64 = 2_500;

/// What a simulated client requested. `LookUp` is an outcome lookup, with the transaction id and the queried group.
enum RequestKind {
    Commit(Plan),
    LookUp(TransactionId, u64),
    Values {
        counter: usize,
        consistent: bool,
    },
    /// Asks whether these earlier reads form one consistent snapshot.
    Validity(Vec<Option<Bytes>>),
}

struct Request {
    core: (char, u32),
    kind: RequestKind,
    cancelled: bool,
    reported: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Figures {
    pub committed: u64,
    pub aborted: u64,
    pub unknown: u64,
    pub other: u64,
    pub reads: u64,
    /// Number of coordinator crashes just before each kind of effect.
    pub crashes: BTreeMap<&'static str, u64>,
}

pub struct Simulation {
    rng: Rng,
    pub world: World,
    names: Vec<char>,
    /// Probability in percent, per 25 ms step, that a group without a primary regains one.
    recovery: u64,
    /// The groups that store each counter.
    counters: Vec<Vec<u64>>,
    plans: Vec<Plan>,
    /// Transactions built so that their condition can fail only if their read is stale. The coordinator must never
    /// report a failed condition for them.
    tests: BTreeSet<TransactionId>,
    requests: BTreeMap<RequestId, Request>,
    /// Delayed commits, each with the time at which to send it.
    later: Vec<(u64, Plan)>,
    sequence: u64,
    seen: usize,
    pub broken: Vec<String>,
    pub figures: Figures,
}

fn key(counter: usize) -> Bytes {
    Bytes::from(format!("c{counter}"))
}

fn number(value: Option<&Bytes>) -> u64 {
    let text = value.and_then(|value| std::str::from_utf8(value).ok());
    text.and_then(|text| text.parse().ok()).unwrap_or_default()
}

fn value_of(seen: &Observed) -> Option<Bytes> {
    seen.value.as_ref().map(|value| value.value.clone())
}

impl Simulation {
    pub fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let groups = 2 + rng.below(3);
        let max_age = if rng.chance(25) { SHORT_MAX_AGE } else { 30_000 };
        let mut world = World::new(groups, max_age);
        world.silent = true;
        world.options.linger = Duration::from_secs(3);
        world.options.forget_batch = 1 + rng.index(8);
        if world.options.forget_batch > 4 {
            world.options.forget_every = fulcrum_two_phase::Options::default().forget_every;
        }
        if rng.chance(30) {
            for group in world.groups.values_mut() {
                group.ahead_ms = rng.below(max_age / 2);
            }
        }
        let names: Vec<char> = ['a', 'b', 'c'].into_iter().take(1 + rng.index(3)).collect();
        let all: Vec<u64> = (1..=groups).collect();
        let mut counters = vec![vec![1], vec![1, 2], all.clone()];
        counters.extend(all.windows(2).map(<[u64]>::to_vec));
        let recovery = if rng.chance(40) { 1 } else { 8 };
        Self {
            rng,
            world,
            names,
            recovery,
            counters,
            plans: Vec::new(),
            tests: BTreeSet::new(),
            requests: BTreeMap::new(),
            later: Vec::new(),
            sequence: 0,
            seen: 0,
            broken: Vec::new(),
            figures: Figures::default(),
        }
    }

    pub fn run(&mut self) {
        for name in self.names.clone() {
            self.world.start(name);
        }
        for _ in 0..160 {
            self.iterate();
        }
        self.heal();
        self.judge();
    }

    /// Simulates 25 ms with faults.
    fn iterate(&mut self) {
        self.world.tick();
        self.faults();
        self.clients();
        for _ in 0..self.rng.below(12) {
            self.travel();
        }
        self.listen();
    }

    fn faults(&mut self) {
        if self.world.effects_left.is_none() && self.rng.chance(6) {
            self.world.effects_left = Some(1 + self.rng.below(12));
        }
        for name in self.names.clone() {
            let dead = self.world.cores.get(&name).is_none_or(|core| core.two_phase.is_none());
            if dead && self.rng.chance(15) {
                self.world.start(name);
            }
        }
        for group in self.world.groups.values_mut() {
            if group.up && self.rng.chance(1) {
                group.up = false;
            } else if !group.up && self.rng.chance(self.recovery) {
                group.up = true;
            }
        }
    }

    fn clients(&mut self) {
        let now = self.world.now_ms;
        if self.rng.chance(22) {
            let plan = if self.rng.chance(15) { self.test_plan() } else { None };
            let plan = plan.unwrap_or_else(|| self.plan());
            self.plans.push(plan.clone());
            let copies = if self.rng.chance(35) { 2 } else { 1 };
            for _ in 0..copies {
                let delay = self.delay();
                self.later.push((now + delay, plan.clone()));
            }
        }
        let (due, later) = std::mem::take(&mut self.later).into_iter().partition(|(at, _)| *at <= now);
        self.later = later;
        let due: Vec<(u64, Plan)> = due;
        for (_, plan) in due {
            self.commit(plan);
        }
        if self.rng.chance(8) {
            self.read();
        }
        if self.rng.chance(5) {
            self.look_up();
        }
        if self.rng.chance(4) {
            self.cancel();
        }
    }

    /// Delay of a commit. Most are sent at once. Some arrive late, near or beyond the maximum transaction age.
    fn delay(&mut self) -> u64 {
        match self.rng.below(10) {
            0..6 => 0,
            6..8 => SHORT_MAX_AGE - 300 + self.rng.below(900),
            _ => self.rng.below(1_500),
        }
    }

    /// Builds a transaction that increments a counter in all groups that store it, provided that the values read are
    /// unchanged.
    fn plan(&mut self) -> Plan {
        let reuse = self.rng.chance(6);
        let counter = self.rng.index(self.counters.len());
        let groups = self.counters.get(counter).cloned().unwrap_or_default();
        let known = self.plans.len();
        let id = match self.plans.get(self.rng.index(known)) {
            Some(plan) if reuse && !self.tests.contains(&plan.id) => plan.id,
            _ => {
                self.sequence += 1;
                TransactionId::new(self.world.now_ms, 1, self.sequence)
            }
        };
        let key = key(counter);
        let mut parts = Vec::new();
        for number_of_group in groups {
            let Some(group) = self.world.groups.get(&number_of_group) else {
                continue;
            };
            let seen = group.replica.value(&key);
            let next = number(value_of(&seen).as_ref()) + 1;
            let mut part = Part { reads: vec![seen.check(key.clone())], ..Part::default() };
            part.writes.push(KeyWrite::new(key.clone(), Mutation::put(Bytes::from(next.to_string()))));
            if self.rng.chance(10) {
                part.conditions.push(KeyCondition {
                    key: key.clone(),
                    condition: if self.rng.chance(50) { Condition::Exists } else { Condition::Absent },
                });
            }
            parts.push(PlannedPart { participant: place(number_of_group), seen: None, part, is_limited: false });
        }
        let mut hash = DefaultHasher::new();
        format!("{parts:?}").hash(&mut hash);
        let home = self.rng.index(parts.len());
        let home = parts.get(home).map(|planned| planned.participant).unwrap_or_default();
        home.hash(&mut hash);
        Plan {
            id,
            priority: Priority(id),
            fingerprint: Fingerprint(hash.finish().into()),
            home,
            home_slot: None,
            parts,
        }
    }

    /// Builds a transaction that reads a counter in one group and has a condition on a second group's copy of that
    /// counter. The condition requires the value that was read, so it holds whenever the read is valid. The transaction
    /// writes a key that no transaction reads.
    fn test_plan(&mut self) -> Option<Plan> {
        let counter = 1 + self.rng.index(self.counters.len() - 1);
        let groups = self.counters.get(counter)?.clone();
        let first = self.rng.index(groups.len());
        let read_at = *groups.get(first)?;
        let tested_at = *groups.get((first + 1) % groups.len())?;
        let key = key(counter);
        let seen = self.world.groups.get(&read_at)?.replica.value(&key);
        let condition = value_of(&seen).map_or(Condition::Absent, Condition::ValueIs);
        self.sequence += 1;
        let id = TransactionId::new(self.world.now_ms, 3, self.sequence);
        self.tests.insert(id);
        let mut parts: BTreeMap<u64, Part> = BTreeMap::new();
        parts.entry(read_at).or_default().reads = vec![seen.check(key.clone())];
        parts.entry(tested_at).or_default().conditions = vec![KeyCondition { key, condition }];
        let home = 1 + self.rng.below(self.world.groups.len() as u64);
        parts.entry(home).or_default().writes = vec![KeyWrite::new(Bytes::from_static(b"out"), Mutation::Delete)];
        let mut hash = DefaultHasher::new();
        format!("{parts:?}").hash(&mut hash);
        let planned = parts.into_iter().map(|(group, part)| PlannedPart {
            participant: place(group),
            seen: None,
            part,
            is_limited: false,
        });
        Some(Plan {
            id,
            priority: Priority(id),
            fingerprint: Fingerprint(hash.finish().into()),
            home: place(home),
            home_slot: None,
            parts: planned.collect(),
        })
    }

    fn send(&mut self, kind: RequestKind, input: impl FnOnce(&Self, RequestId) -> Input) {
        let at = self.rng.index(self.names.len());
        let Some(name) = self.names.get(at).copied() else {
            return;
        };
        let Some(incarnation) = self.world.cores.get(&name).map(|core| core.incarnation) else {
            return;
        };
        let request = RequestId(self.requests.len() as u64);
        let input = input(self, request);
        let known = Request { core: (name, incarnation), kind, cancelled: false, reported: false };
        self.requests.insert(request, known);
        self.world.step(name, input);
    }

    fn commit(&mut self, plan: Plan) {
        let time = 100 + self.rng.below(3_000);
        self.send(RequestKind::Commit(plan.clone()), |this, request| Input::Commit {
            request,
            plan,
            deadline: this.world.deadline(time),
        });
    }

    fn read(&mut self) {
        let counter = self.rng.index(self.counters.len());
        let consistent = self.rng.chance(60);
        let time = 100 + self.rng.below(2_000);
        let groups = self.counters.get(counter).cloned().unwrap_or_default();
        let parts = groups.into_iter().map(|group| PlannedRead {
            participant: place(group),
            seen: None,
            keys: vec![key(counter)],
            ranges: Vec::new(),
            reservation: None,
        });
        let parts = parts.collect();
        self.send(RequestKind::Values { counter, consistent }, |this, request| Input::Read {
            request,
            id: this.new_id(),
            parts,
            consistent,
            deadline: this.world.deadline(time),
        });
    }

    fn new_id(&self) -> TransactionId {
        TransactionId::new(self.world.now_ms, 2, self.requests.len() as u64)
    }

    fn look_up(&mut self) {
        let at = self.rng.index(self.plans.len());
        let Some(plan) = self.plans.get(at).cloned() else {
            return;
        };
        let settle = self.rng.chance(50).then_some(AbortCause::Client);
        // Sometimes the client mistakes another participant for the home group.
        let astray = self.rng.index(plan.parts.len());
        let astray = plan.parts.get(astray).filter(|_| self.rng.chance(30));
        let home = astray.map_or(plan.home, |planned| planned.participant);
        let kind = RequestKind::LookUp(plan.id, home.group.0);
        self.send(kind, |this, request| Input::LookUp {
            request,
            id: plan.id,
            places: vec![home],
            home_slot: None,
            settle,
            deadline: this.world.deadline(1_000),
        });
    }

    fn cancel(&mut self) {
        self.listen();
        let open = self.requests.iter().filter(|(_, request)| !request.reported && !request.cancelled);
        let open: Vec<_> = open.map(|(request, known)| (*request, known.core.0)).collect();
        let Some((request, name)) = open.get(self.rng.index(open.len())).copied() else {
            return;
        };
        if let Some(known) = self.requests.get_mut(&request) {
            known.cancelled = true;
        }
        self.world.step(name, Input::Cancelled { request });
    }

    /// Advances, loses or duplicates one random call in flight.
    fn travel(&mut self) {
        let at = self.rng.index(self.world.flights.len());
        let Some(flight) = self.world.flights.get(at) else {
            return;
        };
        let is_answered = flight.response.is_some();
        match self.rng.below(100) {
            0..6 => self.world.lose(at),
            // Duplicates the call. The copy can arrive at any later time, and its response is discarded.
            6..10 => {
                if let Source::Core(..) = flight.from {
                    self.world.copy(at).deadline_ms += self.rng.below(3_000);
                }
            }
            10..14 if is_answered => self.world.apply_again(at),
            _ if is_answered => self.world.pass(at),
            _ => self.world.apply(at),
        }
    }

    /// Ends all faults and checks the recovery. After 5 s, no transaction may be in doubt, no coordinator may have work
    /// in flight, and new transactions must commit.
    fn heal(&mut self) {
        self.world.effects_left = None;
        self.later.clear();
        for name in self.names.clone() {
            if self.world.cores.get(&name).is_none_or(|core| core.two_phase.is_none()) {
                self.world.start(name);
            }
        }
        self.world.groups.values_mut().for_each(|group| group.up = true);
        self.pass_time(200);
        let open = self.world.unfinished();
        if !open.is_empty() {
            self.broken.push(format!("transactions unfinished 5 s after healing: {open:?}"));
        }
        self.pass_time(20);
        for (name, core) in &self.world.cores {
            let status = core.two_phase.as_ref().map(|core| core.status()).unwrap_or_default();
            if status != fulcrum_two_phase::Status::default() {
                self.broken.push(format!("{name} still has work in flight: {status:?}"));
            }
        }
        let ahead = self.world.groups.values().map(|group| group.ahead_ms).max();
        for counter in 0..self.counters.len() {
            let mut plan = self.plan_of(counter);
            plan.id.begun_at_ms += ahead.unwrap_or_default() / 2;
            self.plans.push(plan.clone());
            let before = self.figures.committed;
            self.commit(plan);
            self.pass_time(4);
            if self.figures.committed == before {
                self.broken.push(format!("no commit to counter {counter} succeeded after healing"));
            }
        }
    }

    fn plan_of(&mut self, counter: usize) -> Plan {
        let counters = self.counters.get(counter).cloned().unwrap_or_default();
        let all = std::mem::replace(&mut self.counters, vec![counters]);
        let known = std::mem::take(&mut self.plans);
        let mut plan = self.plan();
        self.counters = all;
        self.plans = known;
        // The call to `plan` above saw a `counters` list with only this counter, so it used the key of counter 0.
        // Replace that key with this counter's real key.
        for planned in &mut plan.parts {
            let key = key(counter);
            let group = self.world.groups.get(&planned.participant.group.0);
            let seen = group.map(|group| group.replica.value(&key)).unwrap_or_default();
            let next = Bytes::from((number(value_of(&seen).as_ref()) + 1).to_string());
            planned.part.reads = vec![seen.check(key.clone())];
            planned.part.conditions.clear();
            let mutation = Mutation::Put { value: next, ttl: None };
            planned.part.writes = vec![KeyWrite { key, mutation }];
        }
        plan
    }

    fn pass_time(&mut self, iterations: u64) {
        for _ in 0..iterations {
            self.world.tick();
            self.world.settle();
            self.listen();
        }
    }

    /// Checks new responses to clients. Checks that need the final state run at the end of the simulation.
    fn listen(&mut self) {
        while let Some((request, result)) = self.world.reported.get(self.seen).cloned() {
            let result = &*result;
            self.seen += 1;
            let Some(known) = self.requests.get_mut(&request) else {
                continue;
            };
            if std::mem::replace(&mut known.reported, true) || known.cancelled {
                self.broken.push(format!("{request:?} received an unexpected response: {result:?}"));
            }
            if let (RequestKind::Validity(values), Ok(Reply::Committed { .. })) = (&known.kind, result)
                && values.windows(2).any(|two| two.first() != two.last())
            {
                self.broken.push(format!("{request:?} validated inconsistent values: {values:?}"));
            }
            if let (RequestKind::Values { counter, consistent }, Ok(Reply::Values { parts, .. })) =
                (&known.kind, result)
            {
                let (counter, consistent) = (*counter, *consistent);
                self.figures.reads += 1;
                self.values_read(request, counter, consistent, parts);
            }
            match result {
                Ok(Reply::Committed { parts, .. }) if !parts.is_empty() => self.figures.committed += 1,
                Err(RequestError::Aborted { .. }) | Ok(Reply::ConditionFailed { .. }) => self.figures.aborted += 1,
                Err(RequestError::Unknown { .. }) => self.figures.unknown += 1,
                _ => self.figures.other += 1,
            }
        }
    }

    fn values_read(&mut self, request: RequestId, counter: usize, consistent: bool, parts: &[Observations]) {
        let seen: Vec<_> = parts.iter().filter_map(|part| part.observed.first().cloned()).collect();
        let values: Vec<_> = seen.iter().map(value_of).collect();
        if consistent {
            if values.windows(2).any(|two| two.first() != two.last()) {
                self.broken.push(format!("the consistent read {request:?} returned inconsistent values: {values:?}"));
            }
            return;
        }
        let groups = self.counters.get(counter).cloned().unwrap_or_default();
        let parts = groups.into_iter().zip(&seen).map(|(group, seen)| PlannedPart {
            participant: place(group),
            seen: None,
            part: Part { reads: vec![seen.check(key(counter))], ..Part::default() },
            is_limited: false,
        });
        let plan = Plan {
            id: self.new_id(),
            priority: Priority::default(),
            fingerprint: Fingerprint(0),
            home: place(1),
            home_slot: None,
            parts: parts.collect(),
        };
        self.send(RequestKind::Validity(values), |this, request| Input::Commit {
            request,
            plan,
            deadline: this.world.deadline(1_000),
        });
    }
}

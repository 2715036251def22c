//! Coordinators, groups and a router, and the calls between them. A script or the exhaustive search decides
//! which calls are lost, delayed, duplicated or reordered.

mod checks;
pub mod cut;
mod primary;
pub mod replica;
pub mod shared;
pub mod show;
pub mod whole_read;

use cut::{CutOutput, RunningCut};
use fulcrum_two_phase::cut::CutAttempt;
use fulcrum_two_phase::{CallId, Effect, Input, Observation, Options, Reply, RequestId, TwoPhase};
use fulcrum_types::{
    Answered, ClusterVersion, Epoch, Index, Level, MapVersion, Mode, Mono, NodeId, Receipt, RequestError, Role,
    StalenessBasis, TransactionId, TransactionOperation,
};
use primary::Group;
use replica::{Operation, Replica, Response, place, slot};
use shared::{Shared, Transitions, hash};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use whole_read::RunningRead;

/// The time at which a simulation starts, in milliseconds.
const EPOCH_MS: u64 = 1_000_000;

pub type ClientResult = Result<Reply, RequestError>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// A coordinator, with the number of its incarnation.
    Core(char, u32),
    /// A group that calls another one, and the transaction that the call is about.
    Group(u64, TransactionId),
    /// The router that makes a cut.
    Router,
    /// A router that serves the whole read with this id.
    Reader(RequestId),
}

/// A call in flight, with the group's response once there is one.
#[derive(Clone)]
pub struct Flight {
    pub from: Source,
    pub call: CallId,
    pub to: u64,
    pub operation: Shared<Operation>,
    pub deadline_ms: u64,
    pub response: Option<Shared<Response>>,
    /// Whether the call is a duplicate, whose response is discarded.
    pub is_copy: bool,
}

impl Flight {
    fn new(from: Source, call: CallId, to: u64, operation: Shared<Operation>, deadline_ms: u64) -> Self {
        Self { from, call, to, operation, deadline_ms, response: None, is_copy: false }
    }

    /// Omits the deadline, because the exhaustive search can lose a call at any time.
    fn key(&self) -> u64 {
        let caller = match self.from {
            _ if self.is_copy => 0,
            Source::Core(name, incarnation) => hash(&[1, name.into(), incarnation.into(), self.call.0]),
            Source::Group(number, id) => hash(&[2, number, id.sequence.0]),
            Source::Router => hash(&[3, self.call.0]),
            Source::Reader(request) => hash(&[4, request.0, self.call.0]),
        };
        hash(&[caller, self.to, self.operation.key(), self.response.as_ref().map_or(0, Shared::key)])
    }
}

#[derive(Clone, Default)]
pub struct Core {
    pub two_phase: Option<Shared<TwoPhase>>,
    pub incarnation: u32,
    /// How far the coordinator's clock is ahead of the simulation's clock, in milliseconds.
    pub ahead_ms: u64,
}

/// An effect of a coordinator, in a form that is cheap to copy.
#[derive(Clone)]
pub enum Output {
    Call { call: CallId, to: u64, operation: Shared<Operation>, deadline_ms: u64 },
    Reply(RequestId, Shared<ClientResult>),
    Observed(Observation),
}

impl From<Effect> for Output {
    fn from(effect: Effect) -> Self {
        match effect {
            Effect::Call { call, to, operation, deadline, request: _ } => {
                let operation = Shared::new(Operation::Transaction(operation));
                Self::Call { call, to: to.group.0, operation, deadline_ms: deadline.0 / 1_000_000 }
            }
            Effect::Reply { request, result } => Self::Reply(request, Shared::new(result)),
            Effect::Observed(observation) => Self::Observed(observation),
        }
    }
}

/// A client's request that [`World::check`] judges.
#[derive(Clone)]
pub struct Request {
    /// Below 64.
    pub id: RequestId,
    pub at: Source,
    /// A commit or a read. The router serves a read from a cut.
    pub input: Shared<Input>,
    /// A bit for each request that had succeeded when this one began.
    pub predecessors: u64,
}

/// The transitions that the copies of a world have computed.
#[derive(Default)]
pub struct Cache {
    cores: Transitions<TwoPhase, Rc<[Output]>>,
    replicas: Transitions<Replica, Shared<Response>>,
    cuts: Transitions<CutAttempt, CutOutput>,
}

#[derive(Clone)]
pub struct World {
    pub now_ms: u64,
    pub cores: BTreeMap<char, Core>,
    pub groups: BTreeMap<u64, Group>,
    pub cut: Option<RunningCut>,
    pub whole_reads: BTreeMap<RequestId, Shared<RunningRead>>,
    pub flights: Vec<Flight>,
    pub options: Options,
    /// Whether a coordinator ticks after every input.
    pub is_eager: bool,
    pub cache: Option<Rc<Cache>>,

    // What has happened.
    pub requests: Vec<Request>,
    /// The responses to clients.
    pub reported: Vec<(RequestId, Shared<ClientResult>)>,
    /// The guarantees that groups have broken.
    pub broken: Vec<String>,
    /// The names of notable events.
    pub situations: Vec<&'static str>,
    pub trace: Vec<String>,
    /// Disables the trace.
    pub silent: bool,

    /// If set, the number of effects left until a coordinator crashes.
    pub effects_left: Option<u64>,
}

impl World {
    pub fn new(groups: u64, max_age_ms: u64, version: ClusterVersion) -> Self {
        Self {
            now_ms: EPOCH_MS,
            cores: BTreeMap::new(),
            groups: (1..=groups).map(|g| (g, Group::new(g, max_age_ms, version))).collect(),
            cut: None,
            whole_reads: BTreeMap::new(),
            flights: Vec::new(),
            // Scripts expect a `Forget` with the next tick.
            options: Options { forget_every: Duration::ZERO, ..Options::default() },
            is_eager: false,
            cache: None,
            requests: Vec::new(),
            reported: Vec::new(),
            broken: Vec::new(),
            situations: Vec::new(),
            trace: Vec::new(),
            silent: false,
            effects_left: None,
        }
    }

    /// Hashes all that affects later steps and checks while the clock stands still. The order of calls does not count.
    pub fn key(&self) -> u64 {
        let mut sum = self.cut.as_ref().map_or(0, |cut| cut.attempt.key());
        let mut add = |key: u64| sum = sum.wrapping_add(key);
        for (name, core) in &self.cores {
            let state = core.two_phase.as_ref().map_or(0, |state| state.key() ^ core.ahead_ms);
            add(hash(&[(*name).into(), core.incarnation.into(), state]));
        }
        for group in self.groups.values() {
            add(group.key());
        }
        for (request, read) in &self.whole_reads {
            add(hash(&[request.0, read.key()]));
        }
        for flight in &self.flights {
            add(flight.key());
        }
        for request in &self.requests {
            add(hash(&[request.input.key(), request.predecessors]));
        }
        for (request, result) in &self.reported {
            add(hash(&[request.0, result.key()]));
        }
        sum
    }

    fn note(&mut self, line: impl FnOnce() -> String) {
        if !self.silent {
            self.trace.push(line());
        }
    }

    pub fn start(&mut self, name: char) {
        let two_phase = Shared::new(TwoPhase::new(self.options));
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

    /// Returns `false` for a coordinator that has crashed, even if it has restarted since.
    pub fn is_running(&self, source: Source) -> bool {
        let Source::Core(name, incarnation) = source else { return true };
        self.cores.get(&name).is_some_and(|core| core.incarnation == incarnation && core.two_phase.is_some())
    }

    /// Sends a client's request, and remembers it for [`World::check`].
    pub fn request(&mut self, mut request: Request) {
        let succeeded = self.reported.iter().filter(|(_, result)| result.is_ok());
        request.predecessors = succeeded.fold(0, |bits, (id, _)| bits | 1 << id.0);
        match (request.at, &*request.input) {
            (Source::Core(name, _), input) => self.step_with(name, || request.input.key(), || input.clone()),
            (Source::Reader(_), Input::Read { parts, .. }) => self.begin_whole_read(request.id, parts),
            (_, Input::Read { parts, .. }) => self.begin_cut(request.id, parts),
            (_, input) => unreachable!("only a coordinator handles {input:?}"),
        }
        self.requests.push(request);
    }

    /// Feeds one input to a coordinator and executes its effects.
    pub fn step(&mut self, name: char, input: Input) {
        let input = Shared::new(input);
        self.step_with(name, || input.key(), || Input::clone(&input));
    }

    /// Builds the input only if the cache lacks the step. A script may crash the coordinator between two effects.
    fn step_with(&mut self, name: char, input_key: impl FnOnce() -> u64, input: impl FnOnce() -> Input) {
        let Some(core) = self.cores.get_mut(&name) else { return };
        let Some(two_phase) = &mut core.two_phase else { return };
        let from = Source::Core(name, core.incarnation);
        let now = Mono((self.now_ms + core.ahead_ms) * 1_000_000);
        let cache = self.cache.as_ref().map(|cache| &cache.cores);
        let input_key = || hash(&[now.0, input_key()]);
        let outputs = two_phase.change(cache, input_key, |two_phase| {
            let mut effects = Vec::new();
            two_phase.step(now, input(), &mut effects);
            if self.is_eager {
                two_phase.step(now, Input::Tick, &mut effects);
            }
            effects.into_iter().map(Output::from).collect()
        });

        for output in outputs.iter() {
            if let Some(left) = &mut self.effects_left {
                *left = left.saturating_sub(1);
                if *left == 0 {
                    self.effects_left = None;
                    return self.crash(name);
                }
            }
            if !self.silent {
                self.trace.extend(show::output(name, output));
            }
            match output.clone() {
                Output::Call { call, to, operation, deadline_ms } => {
                    self.flights.push(Flight::new(
                        from,
                        call,
                        self.owner_of_home_slot(to, &operation),
                        operation,
                        deadline_ms,
                    ));
                }
                Output::Reply(request, result) => self.reported.push((request, result)),
                Output::Observed(_) => {}
            }
        }
    }

    /// Returns the group to which a router would send a call for the group `to` now.
    fn owner_of_home_slot(&self, to: u64, operation: &Operation) -> u64 {
        let Operation::Transaction(TransactionOperation::Close(close)) = operation else { return to };
        let owns_slot = |replica: &Replica| {
            replica.fork.is_some_and(|(parent, _)| parent.0 == to)
                && replica.moved.as_deref().map(slot) == close.home_slot
        };
        self.groups.iter().find(|(_, group)| owns_slot(&group.replica)).map_or(to, |(child, _)| *child)
    }

    /// Executes a call at its group. The call stays in flight until [`Self::pass`] delivers the response.
    pub fn apply(&mut self, at: usize) {
        let Flight { from, to, operation, .. } = self.flights[at].clone();
        let response = self.execute(to, &operation);
        let owner = self.owner_of_home_slot(to, &operation);
        if owner != to && response.result.is_err() {
            self.flights[at].to = owner;
            return self.apply(at);
        }
        self.note(|| format!("g{to} answers {} with {}", show::source(from), show::answer(&response.result)));
        self.flights[at].response = Some(response);
    }

    /// Returns the response of the replica to a call, without executing the call.
    pub fn preview(&self, flight: &Flight) -> Shared<Response> {
        let group = &self.groups[&flight.to];
        execute(&self.cache, &mut group.replica.clone(), &flight.operation, self.now_ms + group.ahead_ms)
    }

    /// Executes an answered call a second time. The first response counts.
    pub fn apply_again(&mut self, at: usize) {
        let first = self.flights[at].response.take();
        self.apply(at);
        self.flights[at].response = first;
    }

    /// Delivers the response of the call at index `at` to its caller. If the call has no response, the caller receives
    /// `UNKNOWN`.
    pub fn pass(&mut self, at: usize) {
        let mut flight = self.flights.remove(at);
        if flight.is_copy || !self.is_running(flight.from) {
            return;
        }
        let unknown = || Response::failed(RequestError::Unknown { reason: "no response".into() });
        let response = flight.response.take().unwrap_or_else(unknown);
        match flight.from {
            Source::Core(name, _) => {
                let input = || {
                    let receipt = receipt(flight.to, response.index);
                    let result = response.result.clone().map(|answer| Answered { answer, receipt });
                    Input::Answered { call: flight.call, result }
                };
                self.step_with(name, || hash(&[flight.call.0, flight.to, response.key()]), input);
            }
            Source::Group(number, id) => self.group_answered(number, id, flight.to, &response),
            Source::Router => self.router_answered(&flight, &response),
            Source::Reader(request) => self.reader_answered(request, &flight, &response),
        }
    }

    pub fn deliver(&mut self, at: usize) {
        self.apply(at);
        self.pass(at);
    }

    /// Loses a call or its response.
    pub fn lose(&mut self, at: usize) {
        self.flights[at].response = None;
        self.pass(at);
    }

    /// Adds a duplicate of a call, and returns it.
    pub fn copy(&mut self, at: usize) -> &mut Flight {
        let copy = Flight { response: None, is_copy: true, ..self.flights[at].clone() };
        self.flights.push_mut(copy)
    }

    /// Delivers a call and its response, and leaves a duplicate in flight.
    pub fn repeat(&mut self, at: usize) {
        self.copy(at);
        self.deliver(at);
    }

    /// Delivers all calls and responses until none is in flight. A call that meets a lock is repeated at once, so the
    /// number of calls has a limit.
    pub fn settle(&mut self) {
        for _ in 0..100 {
            match self.flights.first() {
                Some(Flight { response: Some(_), .. }) => self.pass(0),
                Some(_) => self.deliver(0),
                None => return,
            }
        }
    }

    /// Advances time by 25 ms: expires calls, ticks the coordinators and checks the groups' timeouts.
    pub fn tick(&mut self) {
        self.now_ms += 25;
        while let Some(at) = self.flights.iter().position(|flight| flight.deadline_ms <= self.now_ms) {
            self.lose(at);
        }
        for name in Vec::from_iter(self.cores.keys().copied()) {
            self.step(name, Input::Tick);
        }
        for number in 1..=self.groups.len() as u64 {
            self.sweep(number);
            self.check_timeouts(number);
        }
    }

    /// Advances only the clock of one coordinator, and ticks it.
    pub fn jump_core(&mut self, name: char, ms: u64) {
        self.cores.entry(name).or_default().ahead_ms += ms;
        self.step(name, Input::Tick);
    }

    /// Advances only the replicated time of one group, with an entry that removes the expired records.
    pub fn jump_group(&mut self, number: u64, ms: u64) {
        self.group(number).ahead_ms += ms;
        self.execute(number, &Shared::new(Operation::Sweep));
    }

    pub fn deadline(&self, ms: u64) -> Mono {
        Mono((self.now_ms + ms) * 1_000_000)
    }
}

fn execute(
    cache: &Option<Rc<Cache>>,
    replica: &mut Shared<Replica>,
    operation: &Shared<Operation>,
    now_ms: u64,
) -> Shared<Response> {
    let cache = cache.as_ref().map(|cache| &cache.replicas);
    replica.change(
        cache,
        || hash(&[now_ms, operation.key()]),
        |replica| Shared::new(replica.execute(operation, now_ms)),
    )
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
        is_whole: false,
        last_transaction: None,
    }
}

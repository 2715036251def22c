//! The states of the exhaustive search, and the actions between them. Each action is one command of a script.
//!
//! The clock stands still, and coordinators are *eager*: they retry and forget without a pause. A delay of the call has
//! the same effect as that pause. Timeouts are faults that can occur at any time.
//!
//! A call that would be rejected for a lock, a pause, another plan or a missing vote *waits* instead, unless the
//! rejection counts as a fault. Otherwise its retries would never end.

use crate::script::{Script, flight_name, group_and_key};
use crate::world::cut::PAUSE_MS;
use crate::world::replica::{Operation, Response};
use crate::world::shared::hash;
use crate::world::{Flight, Request, Source, World, show};
use fulcrum_test_support::golden::Script as _;
use fulcrum_test_support::search::Model;
use fulcrum_two_phase::{Input, Reply, Status};
use fulcrum_types::{Answer, RequestError, TransactionAnswer, TransactionId, TransactionOperation, TransactionState};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

/// A coordinator's clock jumps to the end of the votes, or beyond the client's deadline. Two of the longer jumps make
/// it abandon a transaction.
const CORE_JUMPS_MS: [u16; 2] = [3_000, 10_000];
const PAST_THE_PAUSE_MS: u16 = PAUSE_MS as u16 + 1;
const PAST_THE_MAXIMUM_AGE_MS: u16 = 30_001;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A call is lost. Or its response is delayed, and then arrives or is lost.
    Loss,
    /// A group executes a call, and a duplicate arrives at any later time.
    Duplicate,
    /// A group rejects a call that could have waited.
    Rejection,
    /// A coordinator crashes. Each of its calls can still arrive.
    Crash,
    /// A group gets a new primary.
    Failover,
    /// The timers of a coordinator expire.
    Timeout,
    /// A group recovers a transaction whose coordinator is alive.
    Doubt,
    /// The time of a paused group passes the end of the pause.
    Lapse,
    /// The time of a group passes the maximum age of all transactions.
    Expiry,
}

/// The bounds of a search.
#[derive(Clone, Copy)]
pub struct Scope {
    pub name: &'static str,
    pub groups: u64,
    /// Commands of scripts. Each request begins at any time.
    pub requests: &'static [&'static str],
    /// A key whose slot moves to a new group at any time. Requests that name that group begin afterwards.
    pub split: Option<&'static str>,
    /// The highest number of faults in a run.
    pub budget: u8,
    pub faults: &'static [Fault],
    /// The situations that the search must reach.
    pub reaches: &'static [&'static str],
}

impl Scope {
    fn has_whole_read(&self) -> bool {
        self.requests.iter().any(|request| request.starts_with("whole"))
    }

    /// The commands that create the first state.
    pub fn setup(&self) -> Vec<String> {
        // The recent transactions of version 2 add states, and change only whole reads.
        let version = if self.has_whole_read() { " upgraded" } else { "" };
        let mut commands = vec![format!("groups {} eager{version}", self.groups)];
        for name in ["b", "c"] {
            if self.requests.iter().any(|request| request.split(' ').nth(1) == Some(name)) {
                commands.push(format!("coordinator {name}"));
            }
        }
        commands
    }
}

/// The fields are small, because the search keeps an action for each state.
#[derive(Clone, Copy, Debug)]
pub struct Action {
    step: Step,
    is_fault: bool,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    /// Sends the request with this index in the scope.
    Begin(u8),
    Split,
    // These five steps have the index of a call in flight.
    Deliver(u8),
    Apply(u8),
    Pass(u8),
    Lose(u8),
    Repeat(u8),
    Crash(char),
    JumpCore(char, u16),
    FailOver(u8),
    JumpGroup(u8, u16),
    /// A group, and the index of one of its open transactions.
    Recover(u8, u8),
    Check,
}

#[derive(Clone)]
pub struct State {
    scope: &'static Scope,
    /// The parsed requests of the scope.
    requests: Rc<[Request]>,
    pub world: World,
    faults_left: u8,
}

impl State {
    pub fn first(scope: &'static Scope) -> Self {
        let mut script = Script::default();
        for command in scope.setup() {
            script.run(&command).unwrap();
        }
        let requests = scope.requests.iter().map(|command| script.parse_request(command).unwrap()).collect();
        let world = World { silent: true, cache: Some(Rc::default()), ..script.world().unwrap().clone() };
        Self { scope, requests, world, faults_left: scope.budget }
    }

    /// Returns the command of a script that performs an action in this state.
    pub fn command(&self, action: &Action) -> String {
        let flight = |at: u8| flight_name(&self.world, at.into());
        match action.step {
            Step::Begin(request) => self.scope.requests[usize::from(request)].into(),
            Step::Split => format!("split {}", self.scope.split.unwrap_or_default()),
            Step::Deliver(at) => format!("deliver {}", flight(at)),
            Step::Apply(at) => format!("apply {}", flight(at)),
            Step::Pass(at) => format!("pass {}", flight(at)),
            Step::Lose(at) if self.world.flights[usize::from(at)].response.is_some() => {
                format!("loseanswer {}", flight(at))
            }
            Step::Lose(at) => format!("lose {}", flight(at)),
            Step::Repeat(at) => format!("repeat {}", flight(at)),
            Step::Crash(name) => format!("crash {name}"),
            Step::JumpCore(name, ms) => format!("jump {name} {ms}"),
            Step::FailOver(group) => format!("failover g{group}"),
            Step::JumpGroup(group, ms) => format!("jump g{group} {ms}"),
            Step::Recover(group, open) => {
                let id = self.world.groups[&group.into()].replica.open[usize::from(open)].id;
                format!("recover g{group} {}", show::id(id))
            }
            Step::Check => "check".into(),
        }
    }

    fn offer_requests(&self, offers: &mut Offers) {
        for (index, request) in (0..).zip(self.requests.iter()) {
            let has_begun = self.world.requests.iter().any(|begun| begun.id == request.id);
            let child = format!(" g{}.", self.world.groups.len() + 1);
            let awaits_split = self.scope.requests[usize::from(index)].contains(&child);
            if !has_begun && !awaits_split && self.world.is_running(request.at) {
                offers.free(Step::Begin(index));
            }
        }

        if let Ok((parent, key)) = group_and_key(self.scope.split.as_ref())
            && self.world.groups.len() as u64 == self.scope.groups
            && self.world.can_split(parent, &key)
        {
            offers.free(Step::Split);
        }
    }

    fn offer_calls(&self, offers: &mut Offers) {
        for (at, flight) in (0..).zip(&self.world.flights) {
            // `Apply` has paid for the fault.
            if flight.response.is_some() {
                offers.free(Step::Pass(at));
                offers.free(Step::Lose(at));
                continue;
            }
            if flight.is_copy {
                offers.free(Step::Deliver(at));
                continue;
            }
            // The free loss stands for a crash between two effects.
            if !self.world.is_running(flight.from) {
                offers.free(Step::Deliver(at));
                offers.free(Step::Lose(at));
                offers.fault(Fault::Duplicate, Step::Repeat(at));
                continue;
            }

            offers.fault(Fault::Loss, Step::Lose(at));
            // The delivery repeats a panic, and the search then reports it with its trace.
            let Ok(response) = catch_unwind(AssertUnwindSafe(|| self.world.preview(flight))) else {
                offers.free(Step::Deliver(at));
                continue;
            };
            if matches!(response.result, Err(RequestError::TransactionsPaused)) {
                offers.when_idle.push(Step::JumpGroup(flight.to as u8, PAST_THE_PAUSE_MS));
            }
            if would_wait(flight, &response) {
                offers.fault(Fault::Rejection, Step::Deliver(at));
            } else {
                offers.free(Step::Deliver(at));
                offers.fault(Fault::Loss, Step::Apply(at));
                offers.fault(Fault::Duplicate, Step::Repeat(at));
            }
        }
    }

    fn coordinators_of(&self, id: TransactionId) -> impl Iterator<Item = Source> {
        self.world.requests.iter().filter_map(move |request| match &*request.input {
            Input::Commit { plan, .. } if plan.id == id => Some(request.at),
            _ => None,
        })
    }

    fn offer_faults_of_cores(&self, offers: &mut Offers) {
        for (&name, core) in &self.world.cores {
            let Some(two_phase) = &core.two_phase else { continue };
            let is_caller = self.world.flights.iter().any(|flight| flight.from == Source::Core(name, core.incarnation));
            if is_caller {
                offers.fault(Fault::Crash, Step::Crash(name));
            }
            if two_phase.status() != Status::default() {
                CORE_JUMPS_MS.into_iter().for_each(|ms| offers.fault(Fault::Timeout, Step::JumpCore(name, ms)));
            }
        }
    }

    fn offer_steps_of_groups(&self, offers: &mut Offers) {
        for (number, group) in (1..).zip(self.world.groups.values()) {
            for (index, open) in (0..).zip(&group.replica.open) {
                if !self.world.can_recover(number.into(), open.id) {
                    continue;
                }
                if self.coordinators_of(open.id).any(|coordinator| !self.world.is_running(coordinator)) {
                    offers.free(Step::Recover(number, index));
                } else {
                    offers.fault(Fault::Doubt, Step::Recover(number, index));
                    offers.when_idle.push(Step::Recover(number, index));
                }
            }

            let loses_recent_keys = self.scope.has_whole_read() && !group.replica.history.applied.is_empty();
            if !group.replica.open.is_empty() || group.pin.is_some() || loses_recent_keys {
                offers.fault(Fault::Failover, Step::FailOver(number));
            }
            if group.pin.is_some() && group.ahead_ms == 0 {
                offers.fault(Fault::Lapse, Step::JumpGroup(number, PAST_THE_PAUSE_MS));
            }
            if group.ahead_ms < PAST_THE_MAXIMUM_AGE_MS.into() {
                offers.fault(Fault::Expiry, Step::JumpGroup(number, PAST_THE_MAXIMUM_AGE_MS));
            }
        }
    }

    /// Names the outcomes of a finished run.
    fn note_outcomes(&mut self) {
        let world = &mut self.world;
        let applied = world.groups.values().map(|group| group.replica.history.applied.len());
        world.situations.push(["no commit", "one commit", "two commits"][applied.max().unwrap_or(0)]);
        world.situations.extend(world.reported.iter().map(|(_, result)| match &**result {
            Ok(Reply::ConditionFailed { .. }) => "condition_failed",
            Ok(Reply::Values { parts, .. }) if parts.iter().any(|part| part.met_intents) => "read of an intent",
            Ok(_) => "success",
            Err(RequestError::Aborted { cause, .. }) => cause.name(),
            Err(error) => error.code(),
        }));
    }
}

fn would_wait(flight: &Flight, response: &Response) -> bool {
    match (&*flight.operation, &response.result) {
        (_, Err(RequestError::Locked { .. } | RequestError::TransactionsPaused | RequestError::SlotMoving)) => true,
        // A reader repeats the lookup of an intent.
        (
            Operation::Transaction(TransactionOperation::LookUp(_)),
            Ok(Answer::Transaction(TransactionAnswer::State(TransactionState::NotSeen))),
        ) => true,
        _ => false,
    }
}

/// Collects the actions of a state.
struct Offers {
    faults: &'static [Fault],
    actions: Vec<Action>,
    /// The timeouts that cost nothing if no other free action remains.
    when_idle: Vec<Step>,
}

impl Offers {
    fn free(&mut self, step: Step) {
        self.actions.push(Action { step, is_fault: false });
    }

    fn fault(&mut self, fault: Fault, step: Step) {
        if self.faults.contains(&fault) {
            self.actions.push(Action { step, is_fault: true });
        }
    }
}

impl Model for State {
    type Action = Action;

    fn actions(&self) -> Vec<Action> {
        let faults = if self.faults_left > 0 { self.scope.faults } else { &[] };
        let mut offers = Offers { faults, actions: Vec::new(), when_idle: Vec::new() };
        self.offer_requests(&mut offers);
        self.offer_calls(&mut offers);
        self.offer_steps_of_groups(&mut offers);
        if self.faults_left > 0 {
            self.offer_faults_of_cores(&mut offers);
        }

        // Every run ends with the check.
        if offers.actions.iter().all(|action| action.is_fault) {
            if offers.when_idle.is_empty() {
                offers.free(Step::Check);
            }
            std::mem::take(&mut offers.when_idle).into_iter().for_each(|step| offers.free(step));
        }
        offers.actions
    }

    fn after(&self, action: &Action) -> Result<Self, String> {
        let mut next = self.clone();
        next.faults_left -= u8::from(action.is_fault);
        let world = &mut next.world;
        world.situations.clear();
        match action.step {
            Step::Begin(request) => world.request(self.requests[usize::from(request)].clone()),
            Step::Split => {
                let (parent, key) = group_and_key(self.scope.split.as_ref())?;
                world.split(parent, &key);
            }
            Step::Deliver(at) => world.deliver(at.into()),
            Step::Apply(at) => world.apply(at.into()),
            Step::Pass(at) => world.pass(at.into()),
            Step::Lose(at) => world.lose(at.into()),
            Step::Repeat(at) => world.repeat(at.into()),
            Step::Crash(name) => world.crash(name),
            Step::JumpCore(name, ms) => world.jump_core(name, ms.into()),
            Step::FailOver(group) => world.fail_over(group.into()),
            Step::JumpGroup(group, ms) => world.jump_group(group.into(), ms.into()),
            Step::Recover(group, open) => {
                let id = world.group(group.into()).replica.open[usize::from(open)].id;
                world.recover(group.into(), id);
            }
            Step::Check => {
                world.check()?;
                next.note_outcomes();
            }
        }
        next.world.broken.pop().map_or(Ok(next), Err)
    }

    fn key(&self) -> u64 {
        hash(&[self.world.key(), self.faults_left.into()])
    }

    fn situations(&self) -> Vec<&'static str> {
        self.world.situations.clone()
    }
}

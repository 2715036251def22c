//! Simulated processes around the production driver, and the faults that hit its steps.
//!
//! A node runs a driver while it believes that it leads the source of the move in its map. The driver dies with the
//! node. A fault can also start a rival driver outside the cluster's partitions.

use super::MoveEvent;
use crate::environment::network::Endpoint;
use crate::environment::time::{MS, SEC, Time};
use crate::plan::Plan;
use crate::run::situations::Situation;
use crate::world::World;
use crate::world::group_calls::Owner;
use fulcrum_cluster::ClusterMap;
use fulcrum_replication::slot_move::{CALL_TIMEOUT, Driver, Effect, Input};
use fulcrum_types::{
    Answer, Answered, BootId, GroupId, KeyspaceId, Mono, MoveAssignment, MoveChange, MoveId, MoveOperation,
    MoveRequest, MoveStep, NodeId, Operation, Participant, Pull, RequestError, Role,
};
use std::collections::{BTreeMap, VecDeque};

/// The endpoint of rival drivers and of duplicated requests.
const OUTSIDE: Endpoint = Endpoint::Client(9_001);
/// The number under which duplicated requests are sent. No driver has it.
const NO_DRIVER: u64 = 0;
/// Duration of a fault that a test has scheduled.
pub const SCRIPTED_FAULT_LASTS: Time = SEC;

/// A fault that concerns one move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MoveFault {
    /// The driver loses its state, and its node starts a new one.
    DriverDies,
    /// The source's primary crashes, and with it the driver.
    SourceDies,
    /// The destination's primary crashes.
    DestinationDies,
    /// The operator cancels the scale.
    Cancel,
    /// No process can reach the metadata store.
    StoreAway,
    /// The source's primary is partitioned from its backups. In `async`, the source then loses the tail of its log.
    SourceCutOff,
    /// A second driver starts.
    Rival,
}

impl MoveFault {
    /// All faults.
    pub const ALL: [MoveFault; 7] = [
        MoveFault::DriverDies,
        MoveFault::SourceDies,
        MoveFault::DestinationDies,
        MoveFault::Cancel,
        MoveFault::StoreAway,
        MoveFault::SourceCutOff,
        MoveFault::Rival,
    ];
}

/// A fault that a test has scheduled for the next effect with a given name.
#[derive(Clone, Copy, Debug)]
pub struct ScriptedFault {
    /// The name of the effect, from [`STEPS`].
    pub step: &'static str,
    /// Whether the fault occurs after the effect was applied, just before the driver learns the result. Otherwise it
    /// occurs just before the effect starts.
    pub after: bool,
    /// The fault.
    pub fault: MoveFault,
}

/// The names of a driver's effects, in the order of a move.
pub const STEPS: [&str; 20] = [
    "claim",
    "begin",
    "open",
    "pull copy",
    "confirm",
    "import copy",
    "pull changes",
    "import changes",
    "seal",
    "last pull",
    "last import",
    "unseal",
    "decide",
    "adopt",
    "release",
    "end source",
    "purge source",
    "end destination",
    "purge destination",
    "finish",
];

/// A driver's change on its way to the metadata store.
#[derive(Clone, Debug)]
pub struct StoreRequest {
    keyspace: KeyspaceId,
    id: MoveId,
    round: u64,
    change: MoveChange,
    /// The driver that receives the response, and when.
    answer: Option<(u64, Time)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    /// The driver runs in this incarnation of a node.
    Node(NodeId, BootId),
    /// The driver is a rival that runs until this time.
    Outside(Time),
}

impl Place {
    fn endpoint(self) -> Endpoint {
        match self {
            Place::Node(node, _) => Endpoint::Node(node),
            Place::Outside(_) => OUTSIDE,
        }
    }
}

struct RunningDriver {
    driver: Driver,
    place: Place,
    id: MoveId,
    source: Participant,
    destination: GroupId,
    /// The name of the effect in flight.
    step: Option<&'static str>,
    /// Whether the driver is copying the last changes of sealed slots.
    is_sealed: bool,
}

/// The running drivers, by number.
pub(super) struct Drivers {
    running: BTreeMap<u64, RunningDriver>,
    last: u64,
    script: VecDeque<ScriptedFault>,
}

impl Drivers {
    pub(super) fn new(plan: &Plan) -> Self {
        Self {
            running: BTreeMap::new(),
            last: NO_DRIVER,
            script: plan.moves.iter().flat_map(|moves| &moves.script).copied().collect(),
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.running.is_empty()
    }

    pub(super) fn describe(&self) -> impl Iterator<Item = String> {
        self.running.iter().map(|(number, one)| {
            let (place, step, progress) = (one.place, one.step, one.driver.progress());
            format!("driver {number} of {} at {place:?}, step {step:?}: {progress:?}\n", one.id)
        })
    }
}

impl RunningDriver {
    /// Returns the name of the next effect. Effects without a response have no name.
    fn name_of(&self, effect: &Effect) -> Option<&'static str> {
        let (to, request) = match effect {
            Effect::Call { to, operation } => (*to, &operation.request),
            Effect::Store { change, .. } => {
                return Some(match change {
                    MoveChange::Claim { .. } => "claim",
                    MoveChange::Seal(_) => "seal in the map",
                    MoveChange::Decide(_) => "decide",
                    MoveChange::Cancel => "cancel",
                    MoveChange::Finish => "finish",
                });
            }
            Effect::Send { .. } | Effect::Sleep(_) | Effect::Done => return None,
        };
        let (is_sealed, at_source) = (self.is_sealed, to == self.source.group);
        Some(match request {
            MoveRequest::Pull { pull, .. } => match pull {
                Pull::Copy { .. } => "pull copy",
                Pull::Changes { .. } if is_sealed => "last pull",
                Pull::Changes { .. } => "pull changes",
            },
            MoveRequest::Step(step) => match step {
                MoveStep::Begin { .. } => "begin",
                MoveStep::Open { .. } => "open",
                MoveStep::Confirm { .. } => "confirm",
                MoveStep::Import { copy_start, .. } if copy_start.is_some() => "import copy",
                MoveStep::Import { .. } if is_sealed => "last import",
                MoveStep::Import { .. } => "import changes",
                MoveStep::Seal { .. } => "seal",
                MoveStep::Unseal { .. } => "unseal",
                MoveStep::Adopt { .. } => "adopt",
                MoveStep::Release { .. } => "release",
                MoveStep::End { .. } if at_source => "end source",
                MoveStep::End { .. } => "end destination",
                MoveStep::Purge { .. } if at_source => "purge source",
                MoveStep::Purge { .. } => "purge destination",
            },
        })
    }
}

/// Returns the move with this id, if it is in progress.
fn assignment(map: &ClusterMap, keyspace: KeyspaceId, id: MoveId) -> Option<MoveAssignment> {
    let found = map.keyspace(keyspace)?.assignment();
    found.filter(|assignment| assignment.record.id == id)
}

impl World {
    /// Starts and stops the drivers of a node, according to the node's map and roles.
    pub(crate) fn host_drivers(&mut self, node: NodeId) {
        if self.plan.moves.is_none() || self.hosts[&node].paused_until > self.now {
            return;
        }
        let mut numbers = self.moves.drivers.running.keys().copied();
        if let Some(ended) = numbers.find(|number| !self.is_driver_running(*number)) {
            self.moves.drivers.running.remove(&ended);
        }
        let place = Place::Node(node, self.hosts[&node].boot);
        for keyspace in self.map_at(Endpoint::Node(node)).keyspaces().values() {
            let leads = |group| self.status(group, node).is_some_and(|status| status.role == Role::Primary);
            let wanted = keyspace.scaling.current.as_ref().filter(|record| leads(record.from));
            let is_here = |one: &RunningDriver| one.place == place && one.source.keyspace == keyspace.id;
            let running = &mut self.moves.drivers.running;
            running.retain(|_, one| !is_here(one) || wanted.is_some_and(|record| record.id == one.id));
            if wanted.is_some()
                && !running.values().any(is_here)
                && let Some(assignment) = keyspace.assignment()
            {
                self.start_driver(place, keyspace.id, assignment);
            }
        }
    }

    fn start_driver(&mut self, place: Place, keyspace: KeyspaceId, assignment: MoveAssignment) {
        let Some(plan) = &self.plan.moves else { return };
        let drivers = &mut self.moves.drivers;
        let record = &assignment.record;
        let (id, source, destination) = (record.id, Participant::new(keyspace, record.from), record.to);
        if drivers.running.values().any(|one| one.source == source) {
            self.record.count(Situation::TwoDrivers);
        }
        drivers.last += 1;
        let number = drivers.last;
        let one = RunningDriver {
            driver: Driver::new(number, assignment, plan.settings),
            place,
            id,
            source,
            destination,
            step: None,
            is_sealed: false,
        };
        drivers.running.insert(number, one);
        self.record.event(self.now, &[number], || format!("driver {number} of {id} starts at {place:?}"));
        self.step_driver(number, Input::Wake);
    }

    pub(super) fn show_map_to_drivers(&mut self, process: Endpoint, map: &ClusterMap) {
        let running = self.moves.drivers.running.values_mut();
        for one in running.filter(|one| one.place.endpoint() == process) {
            if let Some(assignment) = assignment(map, one.source.keyspace, one.id) {
                one.driver.observe(&assignment);
            }
        }
    }

    /// Returns whether a driver still runs. The sender of duplicates always does.
    pub(crate) fn is_driver_running(&self, number: u64) -> bool {
        match self.moves.drivers.running.get(&number).map(|one| one.place) {
            Some(Place::Node(node, boot)) => self.hosts[&node].is_running(boot),
            Some(Place::Outside(until)) => self.now < until,
            None => number == NO_DRIVER,
        }
    }

    /// Passes a group's response to a driver.
    pub(crate) fn driver_is_answered(&mut self, number: u64, result: Result<Answered, RequestError>) {
        let result = match result.map(|answered| answered.answer) {
            Ok(Answer::Move(answer)) => Ok(*answer),
            Ok(other) => return self.fail("moves", format!("unexpected response to a driver: {other:?}")),
            Err(error) => Err(error),
        };
        self.step_driver(number, Input::Answered(result));
    }

    /// Passes an input to a driver and starts the resulting effect.
    pub(super) fn step_driver(&mut self, number: u64, input: Input) {
        if matches!(input, Input::Answered(Ok(_)) | Input::Stored(_)) {
            self.inject_scripted_fault(number, true);
        }
        if !self.is_driver_running(number) {
            return;
        }
        let Some(one) = self.moves.drivers.running.get_mut(&number) else {
            return;
        };
        let now = match one.place {
            Place::Node(node, _) if self.hosts[&node].paused_until > self.now => {
                let at = self.hosts[&node].paused_until;
                return self.schedule_move_event(at, MoveEvent::Input(number, Box::new(input)));
            }
            Place::Node(node, _) => self.hosts[&node].now(self.now).mono,
            Place::Outside(_) => Mono(self.now),
        };
        let effect = one.driver.step(now, input);
        if let Some(step) = one.name_of(&effect) {
            one.step = Some(step);
            one.is_sealed =
                step == "seal" || (one.is_sealed && ["last pull", "confirm", "last import"].contains(&step));
            self.inject_scripted_fault(number, false);
        }
        self.record.event(self.now, &[number], || format!("driver {number}: {effect:?}"));
        if self.is_driver_running(number) {
            self.start_effect(number, effect);
        }
    }

    fn start_effect(&mut self, number: u64, effect: Effect) {
        let (Some(one), Some(plan)) = (self.moves.drivers.running.get(&number), &self.plan.moves) else {
            return;
        };
        let (from, keyspace, id) = (one.place.endpoint(), one.source.keyspace, one.id);
        let rng = &mut self.moves.rng;
        let again_at = (self.injects_faults && rng.ppm(plan.duplicate_ppm)).then(|| self.now + rng.skewed(MS, SEC));
        if self.injects_faults && rng.ppm(plan.fault_ppm) {
            let fault = MoveEvent::Fault(rng.one_of(&MoveFault::ALL), one.source, one.destination);
            let at = self.now + rng.skewed(0, 20 * MS);
            self.schedule_move_event(at, fault);
        }
        match effect {
            Effect::Call { to, operation } => {
                let (to, operation) = (Participant::new(keyspace, to), Box::new(operation));
                if let Some(at) = again_at {
                    self.schedule_move_event(at, MoveEvent::Duplicate(to, operation.clone()));
                }
                let span = CALL_TIMEOUT.as_nanos() as Time;
                self.call_group(Owner::Driver(number, from), to, Operation::Move(operation), span);
            }
            Effect::Send { to, operation } => {
                let operation = Operation::Move(Box::new(operation));
                let span = CALL_TIMEOUT.as_nanos() as Time;
                self.call_group(Owner::Driver(NO_DRIVER, from), Participant::new(keyspace, to), operation, span);
                self.schedule_move_event(self.now, MoveEvent::Input(number, Box::new(Input::Wake)));
            }
            Effect::Store { round, change } => {
                let request = StoreRequest { keyspace, id, round, change, answer: None };
                if let Some(at) = again_at {
                    self.schedule_move_event(at, MoveEvent::Store(Box::new(request.clone())));
                }
                self.send_change(number, from, request);
            }
            Effect::Sleep(pause) => {
                let at = self.now + pause.as_nanos() as Time;
                self.schedule_move_event(at, MoveEvent::Input(number, Box::new(Input::Wake)));
            }
            Effect::Done => drop(self.moves.drivers.running.remove(&number)),
        }
    }

    pub(super) fn send_duplicate(&mut self, to: Participant, operation: Box<MoveOperation>) {
        // A request that arrived after the load has stopped would be too late for the final checks.
        if self.has_load {
            self.record.count(Situation::DriverRequestDuplicated);
            self.call_group(Owner::Driver(NO_DRIVER, OUTSIDE), to, Operation::Move(operation), 100 * MS);
        }
    }

    fn send_change(&mut self, number: u64, from: Endpoint, request: StoreRequest) {
        let reaches = !self.network.is_partitioned(from, Endpoint::Metadata);
        let hears = !self.network.is_partitioned(Endpoint::Metadata, from);
        let delivery = self.store_delivery(from, (reaches, hears));
        if let Some(at) = delivery.arrives_at {
            let answer = delivery.is_answered.then_some((number, delivery.ends_at));
            self.schedule_move_event(at, MoveEvent::Store(Box::new(StoreRequest { answer, ..request })));
        }
        if !delivery.is_answered {
            self.record.count(Situation::MoveChangeWithUnknownOutcome);
            self.schedule_move_event(delivery.ends_at, MoveEvent::Input(number, Box::new(Input::StoreFailed)));
        }
    }

    /// Executes a driver's change that reached the store.
    pub(super) fn store_change(&mut self, request: &StoreRequest) {
        let (keyspace, id, change) = (request.keyspace, request.id, &request.change);
        let mut map = ClusterMap::clone(&self.plan.map);
        let record = map.keyspace(keyspace).and_then(|found| found.scaling.current.as_ref());
        let was_cancelled = record.is_some_and(|record| record.cancelled);
        if map.change_move(keyspace, id, request.round, change) {
            self.record.count(match change {
                MoveChange::Claim { .. } => Situation::MoveClaimed,
                MoveChange::Seal(_) => Situation::BatchSealedInMap,
                MoveChange::Decide(_) => Situation::BatchDecided,
                MoveChange::Cancel => Situation::MoveCancelledByDriver,
                MoveChange::Finish if was_cancelled => Situation::MoveCancelled,
                MoveChange::Finish => Situation::MoveFinished,
            });
            self.store_map(map, || format!("{change:?} of {id}"));
        }
        if let Some((number, at)) = request.answer {
            let stored = Input::Stored(assignment(&self.plan.map, keyspace, id));
            self.schedule_move_event(at, MoveEvent::Input(number, Box::new(stored)));
        }
    }

    fn inject_scripted_fault(&mut self, number: u64, after: bool) {
        let drivers = &mut self.moves.drivers;
        let Some(one) = drivers.running.get(&number) else {
            return;
        };
        let is_due = |next: &ScriptedFault| Some(next.step) == one.step && next.after == after;
        let Some(next) = drivers.script.front().copied().filter(is_due) else {
            return;
        };
        drivers.script.pop_front();
        let (source, destination) = (one.source, one.destination);
        self.record.count(Situation::ScriptedMoveFault);
        self.inflict_on_move(next.fault, source, destination, SCRIPTED_FAULT_LASTS);
    }

    pub(super) fn hit_move(&mut self, fault: MoveFault, source: Participant, destination: GroupId) {
        if self.injects_faults {
            let lasts = self.moves.rng.skewed(20 * MS, self.plan.fault_max);
            self.inflict_on_move(fault, source, destination, lasts);
        }
    }

    fn inflict_on_move(&mut self, fault: MoveFault, source: Participant, destination: GroupId, lasts: Time) {
        self.record.event(self.now, &[fault as u64], || {
            format!("FAULT {fault:?} in the move from {} to {destination}", source.group)
        });
        let group = match fault {
            MoveFault::DestinationDies => destination,
            _ => source.group,
        };
        let configuration = self.newest_configuration(group);
        match (fault, configuration.primary) {
            (MoveFault::DriverDies, _) => self.moves.drivers.running.retain(|_, one| one.source != source),
            (MoveFault::Cancel, _) => self.cancel_scale(source.keyspace),
            (MoveFault::StoreAway, _) => self.metadata_outage(lasts),
            (MoveFault::Rival, _) => {
                if let Some(assignment) = self.plan.map.keyspaces()[&source.keyspace].assignment() {
                    self.start_driver(Place::Outside(self.now + lasts), source.keyspace, assignment);
                }
            }
            (MoveFault::SourceDies | MoveFault::DestinationDies, Some(primary)) => self.crash(primary, lasts),
            (MoveFault::SourceCutOff, Some(primary)) => {
                let backups = configuration.replicas.iter().filter(|node| **node != primary);
                let others = backups.map(|node| Endpoint::Node(*node)).chain([Endpoint::Metadata]);
                let one = Endpoint::Node(primary);
                self.partition(others.flat_map(|other| [(one, other), (other, one)]).collect(), lasts);
            }
            (_, None) => {}
        }
    }
}

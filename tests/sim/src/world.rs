//! The simulated cluster in one thread: a queue of future events, and the code that executes each of them.
//!
//! The simulation uses no real time, no threads and no randomness except from the seed. Each node runs the production
//! [`Node`](fulcrum_node::Node). The simulated clocks, network, disks, metadata store and clients produce
//! its events and receive its outputs.

use super::applications::Applications;
use super::client::{Lane, Process};
use super::connections::Reconnect;
use super::faults::Fault;
use super::host::{Caller, Host, LaneAttempt};
use super::lasting_faults::LastingFault;
use super::leaderless::{Leaderless, LeaderlessEvent};
use super::metadata::{Change, MetadataStore};
use super::moves::{MoveEvent, Moves};
use super::nemesis::FaultEnd;
use super::network::{Delivery, Endpoint, Network};
use super::plan::Plan;
use super::queue::Queue;
use super::record::RunRecord;
use super::rng::Rng;
use super::time::{MS, NodeClock, Time, US, WALL_ORIGIN_MS};
use super::transactions::{TransactionSimEvent, Transactions};
use super::watcher::Watcher;
use super::without_store::WithoutStore;
use crate::invariants::InvariantChecker;
use fulcrum_node::event::RequestId;
use fulcrum_replication::{CasId, CasOutcome, Message};
use fulcrum_types::{
    Answered, BootId, ClientId, ConfigVersion, GroupConfiguration, GroupId, GroupRequest, NodeId, RequestError,
};
use std::collections::BTreeMap;

/// Maximum number of scheduled events. The limit ends a run in which the number of messages grows without bound.
const MOST_PLANNED: usize = 100_000;

/// A compare-and-swap on its way to the metadata store.
#[derive(Clone, Debug)]
pub struct Swap {
    /// The requesting node.
    pub by: NodeId,
    /// Incarnation of the requesting node.
    pub boot: BootId,
    /// The group.
    pub group: GroupId,
    /// The id that the protocol core assigned to this request.
    pub attempt: CasId,
    /// The version that the configuration must still have.
    pub expected: ConfigVersion,
    /// The new configuration.
    pub proposal: GroupConfiguration,
    /// When the response arrives, if it does.
    pub answer_at: Option<Time>,
}

/// Everything that can be scheduled.
#[derive(Debug)]
pub enum SimulationEvent {
    /// The timer of a node.
    Tick(NodeId, BootId),
    /// An iteration of a node's event loop starts.
    Iteration(NodeId, BootId),
    /// A stalled iteration ends.
    EndIteration(NodeId, BootId),
    /// A disk completes a batch.
    DiskDone(NodeId, BootId),
    /// A machine starts.
    Start(NodeId),
    /// A drained node stops.
    Stop(NodeId, BootId),
    /// A message between replicas arrives.
    Peer {
        /// The sender.
        from: NodeId,
        /// The receiver.
        to: NodeId,
        /// The group.
        group: GroupId,
        /// The message.
        message: Message,
    },
    /// A request arrives.
    Request {
        /// The receiving node.
        to: NodeId,
        /// The caller.
        caller: Caller,
        /// The request.
        request: GroupRequest,
    },
    /// A node's response arrives.
    Reply {
        /// The responding node.
        from: NodeId,
        /// The caller.
        caller: Caller,
        /// The response.
        result: Result<Answered, RequestError>,
    },
    /// The buffered writes of a group are submitted as one coalesced request.
    Coalesced(NodeId, BootId, GroupId),
    /// A client session (a lane) starts its next operation.
    Next(usize),
    /// A client session (a lane) retries its current operation.
    Again(usize),
    /// A lane (a client session) gets no response to an attempt in time.
    Silence(LaneAttempt),
    /// A compare-and-swap reaches the metadata store.
    Swap(Box<Swap>),
    /// The result of a compare-and-swap reaches the node.
    Swapped {
        /// The node.
        node: NodeId,
        /// The incarnation that sent the request.
        boot: BootId,
        /// The group.
        group: GroupId,
        /// The id of the request.
        attempt: CasId,
        /// The result.
        outcome: CasOutcome,
    },
    /// A node reads a configuration, for the first time or again.
    Lookup(NodeId, BootId, GroupId),
    /// A configuration reaches a node.
    Configuration(NodeId, BootId, GroupId, GroupConfiguration),
    /// A random fault starts.
    Strike,
    /// A node is partitioned for this duration.
    Isolate(NodeId, Time),
    /// A node tries to open a closed connection again.
    Reconnect(Reconnect),
    /// A fault ends.
    Relief(FaultEnd),
    /// An event of the transaction simulation.
    Transactions(TransactionSimEvent),
    /// An event of the simulation of slot moves.
    Moves(MoveEvent),
    /// The operator or a router takes a step in a change of the mode.
    ChangeModes,
    /// A node loses its connection to the metadata store for good.
    LoseStore,
    /// An operator repairs that connection.
    RegainStore,
    /// The processes relay calls to the metadata store and exchange their maps.
    ShareMetadata,
    /// An event of the simulation of leaderless keyspaces.
    Leaderless(LeaderlessEvent),
}

/// Why a run failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunFailure {
    /// The simulated time.
    pub at: Time,
    /// The violated property.
    pub property: &'static str,
    /// A description of the violation.
    pub reason: String,
}

/// The simulated cluster, its clients and its environment.
pub struct World {
    /// The plan. In runs with moves, its map and its groups follow the metadata store.
    pub plan: Plan,
    /// The true time.
    pub now: Time,
    /// The scheduled events.
    pub queue: Queue<SimulationEvent>,
    /// The network.
    pub network: Network,
    /// The metadata store.
    pub metadata: MetadataStore,
    /// The machines.
    pub hosts: BTreeMap<NodeId, Host>,
    /// The client sessions.
    pub lanes: Vec<Lane>,
    /// The simulated watches. As callers, they are numbered after the client sessions in `lanes`.
    pub watchers: Vec<Watcher>,
    /// The client processes that own the sessions in `lanes`.
    pub processes: Vec<Process>,
    /// Coordinators, their clients, and all calls to groups.
    pub transactions: Transactions,
    /// Cluster maps, drivers of slot moves, and batch clients.
    pub moves: Moves,
    /// The clients that use ranges, counters and locks.
    pub applications: Applications,
    /// The clients and the ledger of a leaderless keyspace.
    pub leaderless: Leaderless,
    /// Random numbers for faults.
    pub nemesis: Rng,
    /// Random numbers for everything else.
    pub rng: Rng,
    /// Whether new faults can start.
    pub hostile: bool,
    /// Whether client sessions start new operations.
    pub load: bool,
    /// The record of the run.
    pub record: RunRecord,
    /// The invariants that are checked continuously.
    pub watch: InvariantChecker,
    /// The first violation.
    pub failure: Option<RunFailure>,
    /// Successful changes of configurations.
    pub changes: Vec<Change>,
    pub(super) without_store: WithoutStore,
    /// The nodes outside the core, during the check of liveness.
    pub(super) lasting_faults: BTreeMap<NodeId, LastingFault>,
    /// When those faults began.
    pub(super) lasting_faults_since: Time,
    pub(super) boots: u64,
    /// When each group last got a new primary.
    pub(super) took_over: BTreeMap<GroupId, Time>,
}

impl World {
    /// Creates the simulation of a plan at time 0. All machines are off.
    #[must_use]
    pub fn new(plan: Plan, trace: bool) -> World {
        let mut rng = Rng::new(plan.seed ^ 0x5eed);
        let configurations = plan.groups.iter().map(|g| {
            let first = GroupConfiguration {
                version: ConfigVersion(1),
                replicas: g.replicas.clone(),
                ..GroupConfiguration::default()
            };
            (g.group, first)
        });
        let metadata = MetadataStore::new(rng.fork(), plan.manners, configurations.collect());
        let hosts = plan.nodes.iter().map(|id| {
            let clock = NodeClock::new(rng.range(0, 1 << 40), rate(&mut rng, plan.rate_ppm));
            (*id, Host::new(*id, clock, rng.fork()))
        });
        let hosts = hosts.collect();
        let processes = (0..plan.load.processes).map(|number| {
            let careful = !rng.percent(plan.load.careless);
            Process::new(ClientId(number + 1), WALL_ORIGIN_MS, careful)
        });
        let processes = processes.collect();
        let mut chance = Rng::new(plan.seed ^ 0x3a7c4);
        let watched = plan.groups.iter().flat_map(|g| (0..plan.watchers).map(|_| g.group));
        let watchers = watched.map(|group| Watcher::new(group, chance.fork())).collect();
        let lanes = (0..plan.load.processes * plan.load.lanes)
            .map(|number| Lane::new(number + 1, (number / plan.load.lanes) as usize, rng.fork()))
            .collect();
        let transactions = Transactions::new(&plan);
        let mut network = Network::new(rng.fork(), plan.quality);
        network.zones = plan.zones.unwrap_or_default();
        World {
            transactions,
            moves: Moves::new(&plan),
            applications: Applications::new(&plan),
            leaderless: Leaderless::new(&plan),
            network,
            nemesis: rng.fork(),
            metadata,
            hosts,
            lanes,
            watchers,
            processes,
            plan,
            now: 0,
            queue: Queue::default(),
            hostile: true,
            load: true,
            record: RunRecord::new(trace),
            watch: InvariantChecker::default(),
            failure: None,
            changes: Vec::new(),
            without_store: WithoutStore::default(),
            lasting_faults: BTreeMap::new(),
            lasting_faults_since: 0,
            boots: 0,
            took_over: BTreeMap::new(),
            rng,
        }
    }

    /// Starts all machines, clients and faults.
    pub fn begin(&mut self) {
        for node in self.plan.nodes.clone() {
            let at = self.rng.range(0, 50 * MS);
            self.queue.at(at, SimulationEvent::Start(node));
        }
        for lane in 0..self.lanes.len() {
            let at = self.rng.range(0, 200 * MS);
            self.queue.at(at, SimulationEvent::Next(lane));
        }
        for watcher in 0..self.watchers.len() {
            self.queue.at(MS, SimulationEvent::Again(self.lanes.len() + watcher));
        }
        self.begin_transactions();
        self.begin_moves();
        self.begin_applications();
        self.change_modes();
        self.begin_leaderless();
        self.begin_store_loss();
        if !self.plan.faults.is_empty() {
            let at = self.nemesis.range(0, self.plan.fault_every);
            self.queue.at(at, SimulationEvent::Strike);
        }
    }

    /// Executes all events up to this time, or until the first violation.
    pub fn run_until(&mut self, until: Time) {
        while self.failure.is_none() {
            let Some((at, event)) = self.queue.next(until) else {
                self.now = until.max(self.now);
                return;
            };
            self.now = at.max(self.now);
            self.moves.entries.set_true_time(self.now);
            self.happen(event);
            if self.queue.len() > MOST_PLANNED {
                let reason =
                    format!("{} events are queued; they probably create each other in a loop", self.queue.len());
                self.fail("bounded (messages in flight)", reason);
            }
        }
    }

    fn happen(&mut self, event: SimulationEvent) {
        match event {
            SimulationEvent::Tick(node, boot) => self.tick(node, boot),
            SimulationEvent::Iteration(node, boot) => self.iterate(node, boot),
            SimulationEvent::EndIteration(node, boot) => self.end_iteration(node, boot),
            SimulationEvent::DiskDone(node, boot) => self.disk_done(node, boot),
            SimulationEvent::Start(node) => self.start(node),
            SimulationEvent::Peer { from, to, group, message } => self.peer(from, to, group, message),
            SimulationEvent::Request { to, caller, request } => self.request(to, caller, request),
            SimulationEvent::Reply { from, caller, result } => self.reply(from, caller, &result),
            SimulationEvent::Coalesced(node, boot, group) if self.hosts[&node].is_running(boot) => {
                self.submit_coalesced(node, group)
            }
            SimulationEvent::Coalesced(..) => {}
            SimulationEvent::Next(lane) => self.next_operation(lane),
            SimulationEvent::Again(lane) => self.attempt(lane),
            SimulationEvent::Silence(caller) => self.silence(caller),
            SimulationEvent::Swap(swap) => self.swap(*swap),
            SimulationEvent::Swapped { node, boot, group, attempt, outcome } => {
                self.swapped(node, boot, group, attempt, outcome);
            }
            SimulationEvent::Lookup(node, boot, group) => self.look_up(node, boot, group),
            SimulationEvent::Configuration(node, boot, group, configuration) => {
                self.configuration(node, boot, group, configuration);
            }
            SimulationEvent::Strike => self.strike(),
            SimulationEvent::Stop(node, boot) => self.stop(node, boot),
            SimulationEvent::Isolate(node, lasts) if self.hostile => self.isolate(node, lasts),
            SimulationEvent::Isolate(..) => {}
            SimulationEvent::Reconnect(attempt) => self.reconnect(attempt),
            SimulationEvent::Relief(relief) => self.relieve(relief),
            SimulationEvent::Transactions(step) => self.transaction_step(step),
            SimulationEvent::Moves(event) => self.move_event(event),
            SimulationEvent::ChangeModes => self.change_modes(),
            SimulationEvent::LoseStore => self.lose_store(),
            SimulationEvent::RegainStore => self.regain_store(),
            SimulationEvent::ShareMetadata => self.share_metadata(),
            SimulationEvent::Leaderless(event) => self.leaderless_event(event),
        }
    }

    /// Records a violation, which ends the run.
    pub fn fail(&mut self, property: &'static str, reason: impl Into<String>) {
        let reason = reason.into();
        let at = self.now;
        self.record.event(at, &[99], || format!("FAILED {property}: {reason}"));
        self.failure.get_or_insert(RunFailure { at, property, reason });
    }

    /// Records a violation if the check failed.
    pub fn must(&mut self, property: &'static str, result: Result<(), String>) {
        if let Err(reason) = result {
            self.fail(property, reason);
        }
    }

    /// Ends all faults and starts all machines that are off.
    pub fn heal(&mut self) {
        self.hostile = false;
        self.network.heal();
        self.network.zones = self.plan.zones.unwrap_or_default();
        self.metadata.heal();
        self.record.event(self.now, &[98], || "all faults end".into());
        let within = u64::from(self.plan.options.drift_ppm) * 49 / 100;
        for host in self.hosts.values_mut() {
            host.paused_until = 0;
            host.stalled_until = 0;
            host.slow = 1;
            host.clock.set_wall_offset(0);
            let rate = rate(&mut host.rng, within);
            host.clock.set_rate(self.now, rate);
            if host.at_disk.is_some() {
                self.queue.at(self.now + MS, SimulationEvent::DiskDone(host.id, host.boot));
            }
        }
        for node in self.plan.nodes.clone() {
            self.queue.at(self.now + US, SimulationEvent::Start(node));
        }
        self.heal_coordinators();
    }

    /// Returns how far the groups' replicated time is ahead of true time. This is 0 unless the plan has clock steps.
    pub fn ids_ahead_ms(&self) -> u64 {
        if !self.plan.clock_steps {
            return 0;
        }
        let times = self.hosts.values().filter_map(|host| {
            let now = host.clock.read(self.now);
            host.node.as_ref()?.group_times(now.mono)
        });
        let newest = times.map(|(_, newest)| newest).max().unwrap_or_default();
        newest.saturating_sub(WALL_ORIGIN_MS + self.now / MS)
    }

    /// Counts a fault that took effect and adds it to the trace.
    pub fn struck(&mut self, fault: Fault, describe: impl FnOnce() -> String) {
        self.record.fault(fault);
        self.record.event(self.now, &[97, fault as u64], || format!("FAULT {fault}: {}", describe()));
    }

    /// Sends a message over the simulated network, which may drop or duplicate it. `copy` is called to create the event
    /// for each delivery. It can return `None` to suppress a duplicate.
    pub(super) fn transmit(&mut self, from: Endpoint, to: Endpoint, mut copy: impl FnMut() -> Option<SimulationEvent>) {
        let arrivals = match self.network.send(self.now, from, to) {
            Delivery::Partitioned => return self.record.reached("message dropped by a partition"),
            Delivery::Lost => return self.record.reached("message lost"),
            Delivery::Once(at) => [Some(at), None],
            Delivery::Twice(first, second) => {
                self.record.reached("message duplicated");
                [Some(first), Some(second)]
            }
        };
        for at in arrivals.into_iter().flatten() {
            if let Some(event) = copy() {
                self.queue.at(at, event);
            }
        }
    }

    /// Removes and returns the caller that waits for the response to a request.
    pub(super) fn caller(&mut self, node: NodeId, id: RequestId) -> Option<Caller> {
        self.hosts.get_mut(&node)?.callers.remove(&id)
    }
}

/// Returns a random deviation of a clock's rate, within `ppm` in both directions.
pub fn rate(rng: &mut Rng, ppm: u64) -> i64 {
    rng.range(0, 2 * ppm) as i64 - ppm as i64
}

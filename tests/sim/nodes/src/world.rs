//! The simulated cluster in one thread: a queue of future events, and the code that executes each of them.
//!
//! Each node runs the production [`Node`](fulcrum_node::Node). The simulated clocks, network, disks, metadata store and
//! clients produce its events and receive its outputs.

pub mod coalescing;
pub mod connections;
pub mod group_calls;

mod events;
mod nodes;
mod outputs;
mod requests;
mod scripts;
mod state;
mod swaps;

pub use events::{SimulationEvent, Swap};
pub use scripts::SCRIPT_TIMEOUT;

use crate::checks::invariants::InvariantChecker;
use crate::checks::local_reads::LocalReads;
use crate::environment::host::Host;
use crate::environment::metadata::MetadataStore;
use crate::environment::network::{Delivery, Endpoint, Network};
use crate::environment::queue::Queue;
use crate::environment::rng::Rng;
use crate::environment::time::{MS, NodeClock, Time, WALL_ORIGIN_MS};
use crate::faults::lasting::LastingFault;
use crate::faults::lasting::waits::WaitCauses;
use crate::faults::limited_disks::LimitedDisks;
use crate::faults::read_leases::Holder;
use crate::faults::without_store::WithoutStore;
use crate::plan::Plan;
use crate::plan::features::Feature;
use crate::run::record::RunRecord;
use crate::run::situations::Situation;
use crate::workloads::applications::Applications;
use crate::workloads::cuts::Cuts;
use crate::workloads::leaderless::Leaderless;
use crate::workloads::single_keys::{Process, Session};
use crate::workloads::splits::Splits;
use crate::workloads::transactions::Transactions;
use crate::workloads::watches::Watcher;
use crate::workloads::whole_reads::WholeReads;
use fulcrum_types::{ClientId, ConfigVersion, GroupConfiguration, GroupId, NodeId};
use group_calls::GroupCalls;
use scripts::ScriptRequests;
use std::collections::BTreeMap;

/// Maximum number of scheduled events. The limit ends a run in which the number of messages grows without bound.
const QUEUED_MAX: usize = 100_000;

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

impl RunFailure {
    /// Creates the failure of a checker, which does not know the time.
    #[must_use]
    pub fn new(property: &'static str, reason: String) -> Self {
        Self { at: 0, property, reason }
    }

    /// Returns whether a checker could not decide the history. The run fails, although no violation is known.
    #[must_use]
    pub fn is_undecided(&self) -> bool {
        self.property.ends_with("(undecided)")
    }
}

/// The simulated cluster, its clients and its environment.
pub struct World {
    /// The plan. In runs with splits, its map and its groups follow the metadata store.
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
    /// Number of node starts so far.
    boots: u64,
    /// Random numbers for everything that has none of its own.
    pub(crate) rng: Rng,

    /// Whether clients start new operations.
    pub has_load: bool,
    /// Whether watches send further polls.
    pub(crate) has_watches: bool,
    /// The sessions of the clients of single keys.
    pub sessions: Vec<Session>,
    /// The client processes that own the sessions.
    pub(crate) processes: Vec<Process>,
    /// The watches. As callers, they are numbered after the sessions.
    pub(crate) watchers: Vec<Watcher>,
    /// Coordinators and their clients.
    pub transactions: Transactions,
    /// Backups and snapshots.
    pub(crate) cuts: Cuts,
    pub(crate) whole_reads: WholeReads,
    /// Cluster maps, splits, and their clients.
    pub(crate) splits: Splits,
    /// The clients that use ranges, counters and locks.
    pub(crate) applications: Applications,
    /// The clients and the ledger of a leaderless keyspace.
    pub(crate) leaderless: Leaderless,
    /// The calls to groups that are in flight.
    pub group_calls: GroupCalls,
    script_requests: ScriptRequests,

    /// Whether random faults can start.
    pub(crate) injects_faults: bool,
    /// Random numbers for faults.
    pub(crate) fault_rng: Rng,
    pub(crate) without_store: WithoutStore,
    pub(crate) disks: LimitedDisks,
    /// The nodes outside the core, during the check of liveness.
    pub(crate) lasting_faults: BTreeMap<NodeId, LastingFault>,
    /// When those faults began.
    pub(crate) lasting_faults_since: Time,
    /// The nodes that have detected their lasting hanging disk, and whether a group depended on them by then.
    pub(crate) detected_hangs: BTreeMap<NodeId, bool>,
    pub(crate) wait_causes: WaitCauses,
    /// A backup whose primary has just restarted.
    pub(crate) orphaned_holder: Option<Holder>,

    /// The record of the run.
    pub record: RunRecord,
    pub(crate) invariants: InvariantChecker,
    pub(crate) local_reads: LocalReads,
    /// When each group last got a new primary.
    pub(crate) took_over: BTreeMap<GroupId, Time>,
    /// When each replica last discarded its state, or replaced it by a copy.
    pub(crate) rebuilt: BTreeMap<(GroupId, NodeId), Time>,
    /// The first violation.
    pub failure: Option<RunFailure>,
}

impl World {
    /// Creates the simulation of a plan at time 0. All machines are off.
    #[must_use]
    pub fn new(plan: Plan, trace: bool) -> World {
        let mut record = RunRecord::new(trace);
        for feature in plan.features.iter() {
            record.count(feature);
        }

        let mut rng = Rng::new(plan.seed ^ 0x5eed);
        World {
            metadata: MetadataStore::new(rng.fork(), plan.store_quality, first_configurations(&plan)),
            hosts: create_hosts(&plan, &mut rng),
            processes: create_processes(&plan, &mut rng),
            sessions: create_sessions(&plan, &mut rng),
            network: Network::new(rng.fork(), plan.quality, plan.zones.unwrap_or_default()),
            fault_rng: rng.fork(),
            rng,
            now: 0,
            queue: Queue::default(),
            boots: 0,
            has_load: true,
            has_watches: true,
            watchers: Watcher::all_of(&plan),
            transactions: Transactions::new(&plan),
            cuts: Cuts::new(&plan),
            whole_reads: WholeReads::new(&plan),
            splits: Splits::new(&plan),
            applications: Applications::new(&plan),
            leaderless: Leaderless::new(&plan),
            group_calls: GroupCalls::new(Rng::named(plan.seed, "group calls")),
            script_requests: ScriptRequests::default(),
            injects_faults: true,
            without_store: WithoutStore::default(),
            disks: LimitedDisks::new(&plan),
            lasting_faults: BTreeMap::new(),
            lasting_faults_since: 0,
            detected_hangs: BTreeMap::new(),
            wait_causes: WaitCauses::default(),
            orphaned_holder: None,
            record,
            invariants: InvariantChecker::default(),
            local_reads: LocalReads::default(),
            took_over: BTreeMap::new(),
            rebuilt: BTreeMap::new(),
            failure: None,
            plan,
        }
    }

    /// Starts all machines, clients and faults.
    pub fn begin(&mut self) {
        for node in &self.plan.nodes {
            self.queue.at(self.rng.range(0, 50 * MS), SimulationEvent::Start(*node));
        }
        for session in 0..self.sessions.len() {
            self.queue.at(self.rng.range(0, 200 * MS), SimulationEvent::NextOperation(session));
        }
        for watcher in 0..self.watchers.len() {
            self.queue.at(Watcher::start_time(&self.plan), SimulationEvent::NextAttempt(self.sessions.len() + watcher));
        }

        self.begin_transactions();
        self.begin_cuts();
        self.begin_whole_reads();
        self.begin_splits();
        self.begin_applications();
        self.change_modes();
        self.begin_leaderless();
        self.begin_store_loss();
        self.tend_disks();
        self.begin_random_faults();
    }

    /// Executes all events up to this time, or until the first violation.
    pub fn run_until(&mut self, until: Time) {
        while self.failure.is_none() {
            let Some((at, event)) = self.queue.next(until) else {
                self.now = until.max(self.now);
                return;
            };
            self.now = at.max(self.now);
            self.splits.entries.set_true_time(self.now);
            self.dispatch(event);

            if self.queue.len() > QUEUED_MAX {
                let reason = format!("over {QUEUED_MAX} events are queued; they probably create each other in a loop");
                self.fail("bounded (messages in flight)", reason);
            }
        }
    }

    /// Records a violation, which ends the run.
    pub fn fail(&mut self, property: &'static str, reason: impl Into<String>) {
        let reason = reason.into();
        self.record.event(self.now, &[], || format!("FAILED {property}: {reason}"));
        self.failure.get_or_insert(RunFailure { at: self.now, property, reason });
    }

    /// Records a violation if the check failed.
    pub(crate) fn require(&mut self, property: &'static str, verdict: Result<(), impl ToString>) {
        if let Err(reason) = verdict {
            self.fail(property, reason.to_string());
        }
    }

    /// Returns a machine.
    pub(crate) fn host_mut(&mut self, node: NodeId) -> &mut Host {
        self.hosts.get_mut(&node).expect("every node has a machine")
    }

    /// Returns how far the groups' replicated time is ahead of true time. Client ids take their issue time from it, as
    /// with real servers. This is 0 without [`Feature::ClockSteps`].
    pub(crate) fn ids_ahead_ms(&self) -> u64 {
        if !self.plan.has(Feature::ClockSteps) {
            return 0;
        }

        let times = self.hosts.values().filter_map(|host| host.node.as_ref()?.group_times(host.now(self.now).mono));
        let newest = times.map(|(_, newest)| newest).max().unwrap_or_default();
        newest.saturating_sub(WALL_ORIGIN_MS + self.now / MS)
    }

    /// Sends a message over the simulated network, which may drop or duplicate it. `arrival` is the event at `to`.
    pub(crate) fn transmit(&mut self, from: Endpoint, to: Endpoint, arrival: SimulationEvent) {
        match self.network.send(self.now, from, to) {
            Delivery::Partitioned => self.record.count(Situation::MessageDroppedByPartition),
            Delivery::Lost => self.record.count(Situation::MessageLost),
            Delivery::Once(at) => self.queue.at(at, arrival),
            Delivery::Twice(first, second) => {
                let duplicate = arrival.duplicate();
                self.queue.at(first, arrival);
                if let Some(duplicate) = duplicate {
                    self.record.count(Situation::MessageDuplicated);
                    self.queue.at(second, duplicate);
                }
            }
        }
    }
}

fn first_configurations(plan: &Plan) -> BTreeMap<GroupId, GroupConfiguration> {
    let first = |replicas| GroupConfiguration { version: ConfigVersion(1), replicas, ..GroupConfiguration::default() };
    plan.groups.iter().map(|group| (group.group, first(group.replicas.clone()))).collect()
}

fn create_hosts(plan: &Plan, rng: &mut Rng) -> BTreeMap<NodeId, Host> {
    let create = |node: &NodeId| (*node, Host::new(*node, NodeClock::random(rng, plan.rate_ppm), rng.fork()));
    plan.nodes.iter().map(create).collect()
}

fn create_processes(plan: &Plan, rng: &mut Rng) -> Vec<Process> {
    let create = |id| Process::new(ClientId(id), WALL_ORIGIN_MS, !rng.percent(plan.load.without_keys));
    (1..=plan.load.processes).map(create).collect()
}

fn create_sessions(plan: &Plan, rng: &mut Rng) -> Vec<Session> {
    let create = |number: u64| Session::new(number + 1, (number / plan.load.sessions) as usize, rng.fork());
    (0..plan.load.processes * plan.load.sessions).map(create).collect()
}

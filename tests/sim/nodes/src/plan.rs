//! The plan of a run. The seed determines [`features`], topology, limits, timing, load and possible faults before the
//! first event.
//!
//! Each seed enables a random subset of the faults ("swarm testing", Groce et al. 2012). A run with only a few kinds of
//! faults can reach states that a run with all kinds would miss.

pub mod features;
pub(crate) mod parameters;
pub mod zones;

use crate::environment::host::EngineFactory;
use crate::environment::metadata::MetadataQuality;
use crate::environment::network::{Quality, Zones};
use crate::environment::time::{MS, SEC, Time};
use crate::faults::Fault;
use crate::workloads::leaderless::plan::LeaderlessPlan;
use crate::workloads::splits::plan::SplitSettings;
use crate::workloads::transactions::plan::TransactionPlan;
use crate::workloads::{applications, leaderless, splits, transactions};
use bytes::Bytes;
use features::{Feature, Features};
use fulcrum_cluster::keyspace::KeyspaceOptions;
use fulcrum_cluster::map::ClusterMap;
use fulcrum_node::state_machine::Limits;
use fulcrum_node::{NodeSettings, ScrubSettings};
use fulcrum_replication::Options;
use fulcrum_types::{ClusterVersion, Fsync, GroupId, KeyspaceId, Mode, NodeId};
use std::sync::Arc;
use std::time::Duration;

/// The settings of [`Feature::Scrubs`]. A pass needs several ranges.
const FREQUENT_SCRUBS: ScrubSettings =
    ScrubSettings { every: Duration::from_millis(50), timeout: Duration::from_millis(400), range_records: 8 };

/// The kinds of faults in a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[derive(clap::ValueEnum, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum Profile {
    /// One of the other profiles, selected by the seed.
    #[default]
    Mixed,
    /// No faults.
    Calm,
    /// A random subset of all faults.
    Swarm,
    /// Lost messages and partitions.
    Network,
    /// Crashes, pauses and disk faults.
    Crash,
    /// Faults of the metadata store.
    Metadata,
    /// Planned transfers of the primary role, each of which can be followed immediately by a partition.
    HandOver,
    /// Clock rates that differ by more than the drift limit. Guarantees that depend on leases are not checked.
    BeyondBound,
}

/// What the clients of a run do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Workload {
    /// They read and write single keys.
    #[default]
    SingleKeys,
    /// They run transactions. No keyspace uses `async`.
    Transactions,
    /// They use single keys or transactions, while groups split.
    Splits,
    /// They use ranges, counters and locks, with transactions and splits.
    Applications,
}

/// Settings that the caller can choose. The seed determines the rest.
#[derive(Clone, Copy, Debug, Default)]
pub struct PlanOptions {
    /// What the clients do.
    pub workload: Workload,
    /// The replication mode of the first keyspace.
    pub mode: Option<Mode>,
    /// The kinds of faults.
    pub profile: Profile,
    /// Features that every seed has, if they apply to its run.
    pub with: Features,
    /// Features that no seed draws.
    pub without: Features,
}

impl PlanOptions {
    /// Returns options that select only the workload.
    #[must_use]
    pub fn of(workload: Workload) -> Self {
        Self { workload, ..Self::default() }
    }

    /// Returns the options of a cluster for a script, which has no random faults and no features.
    #[must_use]
    pub fn scripted(workload: Workload, mode: Mode) -> Self {
        Self::of(workload).in_mode(mode).in_profile(Profile::Calm).with_only(Features::default())
    }

    /// Selects the mode.
    #[must_use]
    pub fn in_mode(self, mode: Mode) -> Self {
        Self { mode: Some(mode), ..self }
    }

    /// Selects the profile.
    #[must_use]
    pub fn in_profile(self, profile: Profile) -> Self {
        Self { profile, ..self }
    }

    /// Forces a feature on.
    #[must_use]
    pub fn with(mut self, feature: Feature) -> Self {
        self.with.insert(feature);
        self
    }

    /// Forces a feature off.
    #[must_use]
    pub fn without(mut self, feature: Feature) -> Self {
        self.without.insert(feature);
        self
    }

    /// Forces these features on, and all others off.
    #[must_use]
    pub fn with_only(self, features: Features) -> Self {
        Self { with: features, without: features.complement(), ..self }
    }
}

/// What is decided before the parameters of a plan are drawn.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Selection {
    pub(crate) mode: Option<Mode>,
    pub(crate) profile: Profile,
    pub(crate) features: Features,
}

/// The plan of one shard group.
#[derive(Clone, Debug)]
pub struct GroupPlan {
    /// The group's keyspace.
    pub keyspace: KeyspaceId,
    /// Id of the group.
    pub group: GroupId,
    /// Replicas of the group.
    pub replicas: Vec<NodeId>,
    /// The keys that clients use in this group.
    pub keys: Vec<Bytes>,
}

/// Speed of the disks.
#[derive(Clone, Copy, Debug)]
pub struct DiskSpeed {
    /// Minimum duration of a disk sync.
    pub sync_min: Time,
    /// Maximum duration of a disk sync without disk faults.
    pub sync_max: Time,
}

/// The load of the clients of single keys.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// Number of client processes.
    pub processes: u64,
    /// Number of sessions per process. They share the process's client id and sequence numbers.
    pub sessions: u64,
    /// Longest pause between two operations of a session.
    pub think_max: Time,
    /// Timeout of an operation.
    pub timeout: Time,
    /// Percentage of reads.
    pub reads: u32,
    /// Maximum size of a value, in bytes.
    pub value_max: u64,
    /// Percentage of processes without idempotency keys.
    pub without_keys: u32,
}

/// The plan of one run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed.
    pub seed: u64,
    /// The features.
    pub features: Features,
    /// The kinds of faults. Never `Mixed`.
    pub profile: Profile,

    /// The replication mode of the first keyspace. See [`Plan::mode_of`].
    pub mode: Mode,
    /// Whether acknowledged writes are synced at once or at intervals.
    pub fsync: Fsync,
    /// The nodes.
    pub nodes: Vec<NodeId>,
    /// The cluster map.
    pub map: Arc<ClusterMap>,
    /// The groups.
    pub groups: Vec<GroupPlan>,
    /// Options that all replicas share. Each node fills in the group id and node id of its replicas.
    pub options: Options,
    /// Interval between ticks.
    pub tick: Time,

    /// Maximum deviation of a clock's rate, in parts per million.
    pub rate_ppm: u64,
    /// Nodes whose wall clocks can jump by hours. They are a minority in each ordered group, because a group adopts the
    /// time of its majority.
    pub jumping_clocks: Vec<NodeId>,
    /// The delays between the zones, with [`Feature::Zones`].
    pub zones: Option<Zones>,
    /// Quality of the network in the safety phase.
    pub quality: Quality,
    /// Quality of the connections to the metadata store in the safety phase.
    pub store_quality: MetadataQuality,
    /// Whether the processes relay calls to the store and exchange their maps. Without that, the checks of progress
    /// must fail with [`Feature::StoreLoss`].
    pub has_relays: bool,
    /// Speed of the disks.
    pub disk: DiskSpeed,
    /// Puts the real storage engine on each disk.
    pub engine: Option<EngineFactory>,

    /// Faults that can occur.
    pub faults: Vec<Fault>,
    /// Longest pause between two faults.
    pub fault_every: Time,
    /// Longest duration of a fault.
    pub fault_max: Time,
    /// Event loop iterations that stall, per million.
    pub iteration_stall_ppm: u32,
    /// Duration of the safety phase, in which faults start at random.
    pub safety_phase: Time,
    /// Time limit for the recovery after all faults have ended.
    pub recovery_limit: Time,

    /// The load of the clients of single keys.
    pub load: Load,
    /// Coordinators and their clients, in runs with transactions.
    pub transactions: Option<TransactionPlan>,
    /// Placement and its faults, in runs with splits.
    pub splits: Option<SplitSettings>,
    /// Whether the clients are [`applications`].
    pub applications: bool,
    /// The clients and the placement, in runs in the mode `leaderless`.
    pub leaderless: Option<LeaderlessPlan>,
}

impl Plan {
    /// Returns the plan of a seed.
    #[must_use]
    pub fn of(seed: u64, options: PlanOptions) -> Plan {
        let features = Features::draw(seed, &options);
        let mode = match options.mode {
            None if features.contains(Feature::Raft) => Some(Mode::Raft),
            None if features.contains(Feature::Paxos) => Some(Mode::Paxos),
            // Changes of the mode begin in a voting mode.
            None if features.contains(Feature::LocalReads) && features.contains(Feature::ModeChanges) => {
                Some(Mode::Raft)
            }
            None if features.contains(Feature::LocalReads) => Some(Mode::Sync),
            selected => selected,
        };
        let selection = Selection { mode, profile: options.profile, features };

        let mut plan = match options.workload {
            Workload::Splits => splits::plan::draw(seed, selection, features.contains(Feature::Transactions)),
            _ if mode == Some(Mode::Leaderless) => leaderless::plan::draw(seed, selection),
            Workload::SingleKeys => parameters::draw(seed, selection),
            Workload::Transactions => transactions::plan::draw(seed, selection),
            Workload::Applications => applications::draw_plan(seed, selection),
        };
        for feature in features.iter() {
            if plan.can_use(feature) {
                plan.prepare_for(feature);
            } else {
                plan.features.remove(feature);
            }
        }
        plan
    }

    /// Returns whether the drawn parameters allow a feature.
    fn can_use(&self, feature: Feature) -> bool {
        let has_faults = self.profile != Profile::Calm;
        match feature {
            Feature::Drains | Feature::SwapTimeouts | Feature::FlappingMembers | Feature::StarvedNodes => has_faults,
            // A single node has no relay.
            Feature::StoreLoss => has_faults && self.nodes.len() > 1,
            Feature::ModeChanges => self.mode.is_voting(),
            Feature::Watches => self.profile != Profile::BeyondBound,
            // In `async`, only a lease keeps an old primary from making a cut.
            Feature::Snapshots => self.profile != Profile::BeyondBound || !self.mode.may_lose_writes(),
            Feature::ClockSteps => self.profile == Profile::Swarm,
            Feature::Backups | Feature::ReadLocks | Feature::LimitedLocks | Feature::WholeReads => {
                self.transactions.is_some()
            }
            Feature::CompetingCuts => self.has(Feature::Backups) && !self.has_only_distance(),
            Feature::Footprint => self.has(Feature::LimitedDisks),
            Feature::PartialCuts => self.has(Feature::Backups),
            _ => true,
        }
    }

    /// Changes the parameters that a feature depends on.
    fn prepare_for(&mut self, feature: Feature) {
        match feature {
            Feature::SwapTimeouts => {
                let mut rng = feature.rng(self.seed).fork();
                self.store_quality.swap_timeout_ppm = rng.range(200_000, 600_000) as u32;
            }
            // Groups with short timeouts never become quiescent.
            Feature::IdleClients => self.options.silent_after = self.options.silent_after.max(self.options.lease),
            // After many failovers, the default of 30 s would exceed the time limit.
            Feature::LastingFaults => self.options.failover_pause_max = Duration::from_secs(4),
            // Jumps become as likely as all other faults together.
            Feature::ClockSteps => self.faults.extend(vec![Fault::WallJump; self.faults.len().max(1)]),
            Feature::History => self.set_history(feature.rng(self.seed).fork().one_of(&[0, 0, 0, 20_000])),
            Feature::LimitedDisks => self.scale_to_small_disks(),
            Feature::LocalReads => self.aim_at_read_leases(),
            Feature::WholeReads => {
                let mut rng = feature.rng(self.seed).fork();
                let has_new_keyspaces = rng.percent(50);
                let version = if rng.percent(75) { ClusterVersion::THIRD } else { ClusterVersion::SECOND };
                self.use_version(version, has_new_keyspaces);
            }
            _ => {}
        }
    }

    /// The groups upgrade beside the first transactions, unless their keyspaces are new.
    fn use_version(&mut self, version: ClusterVersion, has_new_keyspaces: bool) {
        let map = Arc::make_mut(&mut self.map);
        map.cluster_version = version;
        if !has_new_keyspaces {
            return;
        }
        for keyspace in map.keyspaces().clone().into_values() {
            let mut keyspace = Arc::unwrap_or_clone(keyspace);
            keyspace.initial_cluster_version = Some(version);
            map.insert_keyspace(keyspace);
        }
    }

    /// Adds gets, and the faults of read leases. Leases are short, so the run can be short too.
    fn aim_at_read_leases(&mut self) {
        if self.profile != Profile::Calm {
            self.faults.extend([Fault::HolderCutOff, Fault::QuickRestart]);
        }
        if let Some(transactions) = &mut self.transactions {
            transactions.plain = 40;
        }
        self.load.reads = self.load.reads.max(60);

        match &mut self.splits {
            Some(splits) => splits.groups_max = splits.groups_max.min(self.groups.len() + 2),
            None => self.safety_phase = self.safety_phase.min(3 * SEC + 5 * self.travel()),
        }
    }

    /// Keeps logs and values small beside the reserve, and shortens the run and the retention of outcomes.
    fn scale_to_small_disks(&mut self) {
        self.options.append_bytes = self.options.append_bytes.min(2_000);
        self.options.in_flight_bytes = self.options.in_flight_bytes.min(16_000);
        self.options.retain_bytes = self.options.retain_bytes.min(4_000);
        self.load.value_max = self.load.value_max.min(100);
        // Quiescent groups make the wait for the retentions cheap.
        self.options.silent_after = self.options.silent_after.max(self.options.lease);
        self.safety_phase = self.safety_phase.min(3 * SEC + 10 * self.travel());

        let needs_long_retention = self.profile == Profile::BeyondBound || !self.mode.is_ordered();
        let retention = Duration::from_secs(if needs_long_retention { 60 } else { 3 });
        self.change_keyspaces(|options| options.idempotency_retention = retention);
    }

    fn set_history(&mut self, bytes: u64) {
        self.change_keyspaces(|options| {
            options.history = Duration::from_secs(86_400);
            options.history_bytes = bytes;
        });
    }

    fn change_keyspaces(&mut self, change: impl Fn(&mut KeyspaceOptions)) {
        let map = Arc::make_mut(&mut self.map);
        for mut keyspace in map.keyspaces().clone().into_values().map(Arc::unwrap_or_clone) {
            change(&mut keyspace.options);
            map.insert_keyspace(keyspace);
        }
    }

    /// Returns whether no change reaches a limit of the history. With clock steps, a run can last for days.
    pub(crate) fn keeps_all_history(&self) -> bool {
        let has_byte_limit = self.map.keyspaces()[&KeyspaceId(1)].options.history_bytes > 0;
        self.has(Feature::History) && !has_byte_limit && !self.has(Feature::ClockSteps)
    }

    /// Returns whether the run has a feature.
    #[must_use]
    pub fn has(&self, feature: Feature) -> bool {
        self.features.contains(feature)
    }

    /// Returns whether the run has zones and no faults.
    #[must_use]
    pub fn has_only_distance(&self) -> bool {
        self.zones.is_some() && self.profile == Profile::Calm
    }

    /// Returns the time that simulated clients add to their timeouts for the distance.
    #[must_use]
    pub fn travel(&self) -> Time {
        if self.zones.is_some() { 4 * zones::LONGEST_ROUND_TRIP } else { 0 }
    }

    /// Returns the replication mode of a group. With [`Feature::ModeChanges`], returns its first mode.
    #[must_use]
    pub fn mode_of(&self, group: GroupId) -> Mode {
        match self.map.keyspace_of(group) {
            Some(keyspace) if self.has(Feature::ModeChanges) => keyspace.initial_mode(),
            Some(keyspace) => keyspace.options.mode,
            None => self.mode,
        }
    }

    /// Returns the groups at the start of the run, with the keys that clients use.
    #[must_use]
    pub fn first_groups(&self) -> &[GroupPlan] {
        self.splits.as_ref().map_or(&self.groups, |splits| &splits.first_groups)
    }

    /// Returns the limits of a group's state machines, which a node derives from the keyspace.
    #[must_use]
    pub fn limits(&self, group: GroupId) -> Limits {
        // The map can lack the child of a split.
        let keyspace = self.map.keyspace_of(group).unwrap_or(&self.map.keyspaces()[&KeyspaceId(1)]);
        Limits {
            retention: keyspace.options.idempotency_retention,
            tombstones: keyspace.options.tombstone_retention,
            initial_version: keyspace.initial_cluster_version.unwrap_or(ClusterVersion::FIRST),
            ..Limits::default()
        }
    }

    /// Returns the settings of a node.
    #[must_use]
    pub fn settings(&self, node: NodeId) -> NodeSettings {
        let mut settings = NodeSettings::new(node);
        let replicas = self.groups.iter().filter(|plan| plan.replicas.contains(&node)).count();
        settings.log_bytes = self.options.retain_bytes * replicas.max(1);
        settings.resume_every = Duration::from_secs(3);

        if let Some(leaderless) = &self.leaderless {
            settings.leaderless = leaderless.options.clone();
        }
        if self.has(Feature::IdleClients) {
            settings.quiesce_after = self.options.heartbeat;
        }
        if self.has(Feature::Scrubs) {
            settings.scrub = FREQUENT_SCRUBS;
        }
        if self.has(Feature::LogEviction) {
            settings.log_bytes_max = 0;
        }
        if self.has(Feature::LimitedDisks) {
            settings.watch_log_bytes = 32 * 1024;
            settings.quiesce_after = settings.quiesce_after.min(self.options.lease);
        }
        settings
    }

    /// Returns when a client that is ready at `ready` sends its next request. See [`Feature::IdleClients`].
    #[must_use]
    pub fn after_idle_period(&self, ready: Time) -> Time {
        if self.has(Feature::IdleClients) { ready.max(ready - ready % (2 * SEC) + 1_200 * MS) } else { ready }
    }

    /// Duration of a sync above which the disk counts as unhealthy.
    #[must_use]
    pub fn sync_overdue(&self) -> Time {
        self.options.lease.as_nanos() as Time
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_plan_has_valid_options_and_enough_replicas() {
        let single_keys = PlanOptions::default();
        let transactions = PlanOptions::of(Workload::Transactions);
        for options in [single_keys, transactions, single_keys.in_mode(Mode::Raft), transactions.in_mode(Mode::Paxos)] {
            for seed in 0..100 {
                let plan = Plan::of(seed, options);
                plan.options.validate().unwrap();
                assert!(plan.options.min_in_sync <= plan.groups[0].replicas.len(), "seed {seed}");
            }
        }
    }
}

//! The plan of a run. The seed determines topology, limits, timing, load and possible faults before the first event.
//!
//! Each seed enables a random subset of the faults ("swarm testing", Groce et al. 2012). A run with only a few kinds of
//! faults can reach states that a run with all kinds would miss.

use super::distance::{self, LONGEST_ROUND_TRIP};
use super::faults::Fault;
use super::host::EngineFactory;
use super::leaderless::plan::LeaderlessPlan;
use super::metadata::MetadataQuality;
use super::moves::plan::MovePlan;
use super::network::{Quality, Zones};
use super::rng::Rng;
use super::time::{MS, SEC, Time, US};
use super::transactions::plan::TransactionPlan;
use super::without_store::StoreLoss;
use bytes::Bytes;
use fulcrum_cluster::keyspace::{KeyspaceOptions, RATE_DRIFT_PPM, Timing};
use fulcrum_cluster::limits::MAX_TRANSACTION_AGE;
use fulcrum_cluster::map::{ClusterId, ClusterMap, NodeInfo};
use fulcrum_node::state_machine::Limits;
use fulcrum_node::{NodeSettings, ScrubSettings};
use fulcrum_replication::Options;
use fulcrum_types::{Fsync, GroupId, KeyspaceId, MapVersion, Mode, NodeId};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

/// A time that no run reaches.
const NEVER: Duration = Duration::from_secs(365 * 86_400);

/// The kinds of faults in a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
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

impl Profile {
    /// All profiles with their names.
    pub const ALL: [(&'static str, Profile); 8] = [
        ("mixed", Profile::Mixed),
        ("calm", Profile::Calm),
        ("swarm", Profile::Swarm),
        ("network", Profile::Network),
        ("crash", Profile::Crash),
        ("metadata", Profile::Metadata),
        ("hand-over", Profile::HandOver),
        ("beyond-bound", Profile::BeyondBound),
    ];
}

impl fmt::Display for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(Self::ALL.iter().find(|(_, p)| p == self).map_or("", |(name, _)| name))
    }
}

impl FromStr for Profile {
    type Err = String;
    fn from_str(s: &str) -> Result<Self, String> {
        let found = Self::ALL.iter().find(|(name, _)| *name == s);
        found.map(|(_, p)| *p).ok_or_else(|| {
            let names: Vec<&str> = Self::ALL.iter().map(|(name, _)| *name).collect();
            format!("unknown profile '{s}'; use one of {}", names.join(", "))
        })
    }
}

/// Settings that the caller can choose. The seed determines the rest.
#[derive(Clone, Copy, Debug, Default)]
pub struct PlanOptions {
    /// The replication mode. With transactions, the mode of the first keyspace.
    pub mode: Option<Mode>,
    /// The kinds of faults.
    pub profile: Profile,
    /// Whether clients run transactions. If so, no keyspace uses `async` mode.
    pub transactions: bool,
    /// Whether keyspaces grow and shrink during the run.
    pub moves: bool,
    /// Whether clients use ranges, counters and locks. Such runs always have transactions, and most have moves.
    pub applications: bool,
    /// Whether the processes are spread over [zones](distance). Runs with applications never are.
    pub distant: bool,
}

impl PlanOptions {
    /// Returns the prefix of regression seeds that run with these settings: `a` with applications, otherwise `m` with
    /// moves, `t` with transactions, `r` for `raft`, `p` for `paxos`, `l` for `leaderless`, and none for other plans.
    #[must_use]
    pub fn seed_prefix(self) -> &'static str {
        match self.mode {
            _ if self.applications => "a",
            _ if self.moves => "m",
            _ if self.transactions => "t",
            Some(Mode::Raft) => "r",
            Some(Mode::Paxos) => "p",
            Some(Mode::Leaderless) => "l",
            _ => "",
        }
    }
}

/// The simulation's plan for one shard group: its keyspace, replicas and keys.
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

/// The load of the clients.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// Number of client processes.
    pub processes: u64,
    /// Number of sessions per process. They share the process's client id and sequence numbers.
    pub lanes: u64,
    /// Longest pause between two operations of a session.
    pub think_max: Time,
    /// Timeout of an operation.
    pub timeout: Time,
    /// Percentage of reads.
    pub reads: u32,
    /// Maximum size of a value, in bytes.
    pub value_max: u64,
    /// Percentage of processes without idempotency keys.
    pub careless: u32,
}

/// The plan of one run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed.
    pub seed: u64,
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
    /// Nodes whose wall clocks can jump by hours. These nodes are a minority in each group, because a group would adopt
    /// a wrong time if a majority of its replicas showed that time.
    pub odd_clocks: Vec<NodeId>,
    /// Whether all wall clocks jump together by hours. The clocks are corrected when all faults end. With this option,
    /// client ids take their issue time from the groups' replicated time, as with real servers. Only tests enable this
    /// option, so that existing seeds produce the same runs.
    pub clock_steps: bool,
    /// The delays between the zones, in runs with [`distance`].
    pub zones: Option<Zones>,
    /// Quality of the network in the safety phase.
    pub quality: Quality,
    /// Quality of the connections to the metadata store in the safety phase.
    pub manners: MetadataQuality,
    /// Speed of the disks.
    pub disk: DiskSpeed,
    /// The load of the clients.
    pub load: Load,
    /// Whether writes are coalesced.
    pub coalesces_writes: bool,
    /// Number of watches per group. Only tests enable watches, so that existing seeds produce the same runs.
    pub watchers: u64,
    /// Whether the clients pause together at regular intervals, and idle groups become quiescent. Only tests enable
    /// this option, so that existing seeds produce the same runs.
    pub quiescence: bool,
    /// Whether the first keyspace changes between `raft`, `paxos` and `sync`. It must start in `raft` or `paxos`. Only
    /// tests enable this option, so that existing seeds produce the same runs.
    pub mode_changes: bool,
    /// The settings of the scrub of ordered groups. Without them, no scrub runs. Only tests set this field and the next
    /// two, so that existing seeds produce the same runs.
    pub scrub: Option<ScrubSettings>,
    /// Whether some faults [remain](super::lasting_faults) after the safety phase.
    pub lasting_faults: bool,
    /// Puts the real storage engine on each disk.
    pub engine: Option<EngineFactory>,
    /// Faults that can occur.
    pub faults: Vec<Fault>,
    /// Whether a quarter of the faults are drains.
    pub drains: bool,
    /// Whether one node loses its connection to the metadata store for good.
    pub store_loss: StoreLoss,
    /// Longest pause between two faults.
    pub fault_every: Time,
    /// Longest duration of a fault.
    pub fault_max: Time,
    /// Event loop iterations that stall, per million.
    pub iteration_stall_ppm: u32,
    /// Duration of the safety phase.
    pub safety: Time,
    /// Time limit for the recovery after all faults have ended.
    pub healing: Time,
    /// Coordinators and their clients, in runs with transactions.
    pub transactions: Option<TransactionPlan>,
    /// The operator and the drivers, in runs with slot moves.
    pub moves: Option<MovePlan>,
    /// Whether the clients are [applications](super::applications).
    pub applications: bool,
    /// The clients and the placement, in runs in the mode `leaderless`.
    pub leaderless: Option<LeaderlessPlan>,
}

impl Plan {
    /// Returns the plan of a seed.
    #[must_use]
    pub fn of(seed: u64, choice: PlanOptions) -> Plan {
        if choice.mode == Some(Mode::Leaderless) {
            return super::leaderless::plan::of(seed, choice);
        }
        if choice.applications {
            return super::applications::plan(seed, choice);
        }
        if choice.moves {
            return super::moves::plan::of(seed, choice);
        }
        if choice.transactions {
            return super::transactions::plan::of(seed, choice);
        }
        let mut rng = Rng::new(seed);
        let profile = match choice.profile {
            Profile::Mixed => match rng.below(100) {
                0..5 => Profile::Calm,
                5..60 => Profile::Swarm,
                60..72 => Profile::Network,
                72..84 => Profile::Crash,
                84..90 => Profile::Metadata,
                90..95 => Profile::HandOver,
                _ => Profile::BeyondBound,
            },
            fixed => fixed,
        };
        let drawn = if rng.percent(65) { Mode::Sync } else { Mode::Async };
        let mode = choice.mode.or_else(|| voting_mode(seed)).unwrap_or(drawn);
        let (nodes, factor) = sizes(&mut rng, mode);
        let nodes: Vec<NodeId> = (1..=nodes).map(NodeId).collect();
        let options = options(&mut rng, mode, factor);
        let mut options = if choice.distant { distance::with_default_timers(&options) } else { options };
        if evicts(seed) {
            options.catch_up_bytes = 4_000;
        }
        // Voting groups always sync before they respond.
        let fsync = if rng.percent(8) && !mode.is_voting() { Fsync::Interval } else { Fsync::Always };
        let beyond = profile == Profile::BeyondBound;
        let keyspace = keyspace(&mut rng, beyond, factor, fsync, &options);
        let map = Arc::new(cluster_map(&nodes, keyspace));
        let groups = groups(&map, KeyspaceId(1), rng.range(1, 6) as usize);
        // Each clock may deviate by about half of the drift limit, because one clock can be fast while another is slow.
        // Use 49 %: at exactly 50 %, the two rates would differ by slightly more than the limit.
        let within = u64::from(options.drift_ppm) * 49 / 100;
        let heartbeat = options.heartbeat.as_nanos() as Time;
        let plan = Plan {
            seed,
            profile,
            mode,
            fsync,
            tick: heartbeat / 4,
            odd_clocks: odd_clocks(seed, &nodes, factor),
            clock_steps: false,
            rate_ppm: if beyond { rng.range(100_000, 600_000) } else { within },
            zones: None,
            quality: quality(&mut rng, profile, heartbeat),
            manners: manners(&mut rng, profile, heartbeat),
            disk: disk(&mut rng),
            load: load(&mut rng, &options),
            // Enable coalescing based on the seed number. No regression seed in `seeds.txt` enables it, so those seeds
            // still reproduce their bugs.
            coalesces_writes: seed % 5 == 2,
            watchers: 0,
            quiescence: false,
            mode_changes: false,
            scrub: None,
            lasting_faults: false,
            engine: None,
            faults: faults(&mut rng, profile),
            // Enable drains based on the seed number. No regression seed in `seeds.txt` enables them, so those seeds
            // still reproduce their bugs.
            drains: seed % 11 == 6 && profile != Profile::Calm,
            store_loss: if seed % 16 == 9 && profile != Profile::Calm && nodes.len() > 1 {
                StoreLoss::OneNode
            } else {
                StoreLoss::None
            },
            fault_every: rng.range(200 * MS, 2 * SEC),
            fault_max: rng.one_of(&[4, 10, 30]) * options.grace.as_nanos() as Time / 4,
            iteration_stall_ppm: rng.one_of(&[0, 200, 1_000, 3_000]),
            safety: rng.range(8, 14) * SEC,
            healing: 20 * SEC,
            transactions: None,
            moves: None,
            applications: false,
            leaderless: None,
            nodes,
            map,
            groups,
            options,
        };
        if choice.distant { plan.in_zones() } else { plan }
    }

    /// Spreads the processes over zones, and gives the clients and the recovery more time.
    fn in_zones(mut self) -> Plan {
        self.zones = Some(distance::zones(self.seed));
        self.load.timeout = 5 * SEC;
        self.fault_every *= 2;
        self.fault_max = self.fault_max.max(3 * SEC);
        self.healing *= 3;
        if self.profile == Profile::Calm {
            self.iteration_stall_ppm = 0;
        } else {
            self.faults.extend([Fault::LostZone, Fault::OneWayDelay]);
        }
        self
    }

    /// Returns whether the run has zones and no faults.
    #[must_use]
    pub fn has_only_distance(&self) -> bool {
        self.zones.is_some() && self.profile == Profile::Calm
    }

    /// Returns the time that simulated clients add to their timeouts for the distance.
    #[must_use]
    pub fn travel(&self) -> Time {
        if self.zones.is_some() { 4 * LONGEST_ROUND_TRIP } else { 0 }
    }

    /// Returns the replication mode of a group. With [`Plan::mode_changes`], returns its first mode.
    #[must_use]
    pub fn mode_of(&self, group: GroupId) -> Mode {
        let removed = || {
            let mut groups = self.moves.as_ref()?.removed_groups.iter();
            self.map.keyspace(groups.find(|plan| plan.group == group)?.keyspace)
        };
        let keyspace = self.map.keyspace_of(group).or_else(removed);
        keyspace.map_or(
            self.mode,
            |keyspace| if self.mode_changes { keyspace.initial_mode() } else { keyspace.options.mode },
        )
    }

    /// Returns the groups at the start of the run, with the keys that clients use.
    #[must_use]
    pub fn first_groups(&self) -> &[GroupPlan] {
        self.moves.as_ref().map_or(&self.groups, |moves| &moves.first_groups)
    }

    /// Returns the limits of the state machines, which a node derives from the keyspace.
    #[must_use]
    pub fn limits(&self) -> Limits {
        let keyspace = self.map.keyspace(KeyspaceId(1)).map(|k| k.options.clone()).unwrap_or_default();
        Limits {
            retention: keyspace.idempotency_retention,
            tombstones: keyspace.tombstone_retention,
            ..Limits::default()
        }
    }

    /// Returns the settings of a node.
    #[must_use]
    pub fn settings(&self, node: NodeId) -> NodeSettings {
        let mut defaults = NodeSettings::new(node);
        if let Some(chosen) = &self.leaderless {
            defaults.leaderless = chosen.options.clone();
        }
        NodeSettings {
            quiesce_after: self.quiescence.then_some(self.options.heartbeat),
            scrub: self.scrub.unwrap_or(ScrubSettings { timeout: NEVER, ..defaults.scrub }),
            resume_every: Duration::from_secs(3),
            log_bytes_max: if evicts(self.seed) { 0 } else { defaults.log_bytes_max },
            ..defaults
        }
    }

    /// Returns when a client that is ready at `ready` sends its next request. With `quiescence`, all clients pause for
    /// the first 1.2 s of every 2 s.
    #[must_use]
    pub fn after_common_pause(&self, ready: Time) -> Time {
        if self.quiescence { ready.max(ready - ready % (2 * SEC) + 1_200 * MS) } else { ready }
    }

    /// Duration of a sync above which the disk counts as unhealthy.
    #[must_use]
    pub fn sync_overdue(&self) -> Time {
        self.options.lease.as_nanos() as Time
    }
}

/// Returns `raft` or `paxos` if the seed number selects one of them. No regression seed selects either, so the
/// regression seeds still reproduce their bugs.
fn voting_mode(seed: u64) -> Option<Mode> {
    match seed % 18 {
        10 | 11 => Some(Mode::Raft),
        17 => Some(Mode::Paxos),
        _ => None,
    }
}

/// Returns the number of nodes, and the number of replicas in each group. Voting groups have an odd number of replicas.
fn sizes(rng: &mut Rng, mode: Mode) -> (u64, usize) {
    if mode.is_voting() {
        let nodes: u64 = rng.one_of(&[1, 3, 3, 3, 3, 4, 5, 5, 7]);
        let factor = rng.one_of(&[3, 3, 3, 5, 7]).min(nodes as usize);
        return (nodes, (factor - 1) / 2 * 2 + 1);
    }
    let nodes: u64 = rng.one_of(&[1, 2, 3, 3, 3, 3, 4, 5, 5]);
    (nodes, rng.one_of(&[1, 2, 3, 3, 3, 3, 4, 5]).min(nodes as usize))
}

/// Creates a cluster map with one keyspace. The production code places its groups.
pub(super) fn cluster_map(nodes: &[NodeId], keyspace: KeyspaceOptions) -> ClusterMap {
    let mut map = ClusterMap::new(ClusterId::new("simulation").expect("the name is valid"));
    for node in nodes {
        map.set_node(*node, NodeInfo::new(format!("{node}")));
    }
    map.add_keyspace("simulation", keyspace).expect("the keyspace options are valid");
    map.with_version(MapVersion(1))
}

fn keyspace(rng: &mut Rng, beyond: bool, factor: usize, fsync: Fsync, options: &Options) -> KeyspaceOptions {
    // If the clock rates exceed the drift limit, replicated time can run ahead by seconds. In that case, keep
    // idempotency records for at least 60 s, so that they do not expire too early.
    let least = Duration::from_secs(if beyond { 60 } else { 0 });
    // In modes that support transactions, keep tombstones for at least twice the maximum transaction age. A key's
    // version must not be reused during the lifetime of a transaction.
    let shortest = if options.mode.may_lose_writes() { Duration::ZERO } else { 2 * MAX_TRANSACTION_AGE };
    KeyspaceOptions {
        groups: rng.one_of(&[1, 1, 2, 3]),
        min_in_sync: options.min_in_sync as u32,
        fsync,
        idempotency_retention: Duration::from_secs(rng.one_of(&[3, 60, 600])).max(least),
        tombstone_retention: Duration::from_secs(rng.one_of(&[1, 60])).max(shortest),
        timing: Timing { heartbeat: options.heartbeat, lease: options.lease, grace: options.grace },
        ..KeyspaceOptions::of(options.mode, factor as u32)
    }
}

fn odd_clocks(seed: u64, nodes: &[NodeId], factor: usize) -> Vec<NodeId> {
    let first = (seed % nodes.len() as u64) as usize;
    nodes.iter().cycle().skip(first).take(factor / 2).copied().collect()
}

/// Returns the groups of a keyspace, each with `keys` keys.
pub(super) fn groups(map: &ClusterMap, keyspace: KeyspaceId, keys: usize) -> Vec<GroupPlan> {
    let of = |group| {
        let names = (0..).map(|number| Bytes::from(format!("key {number}")));
        names.filter(|name| map.group_of(keyspace, name) == Some(group)).take(keys).collect()
    };
    let groups = map.groups_of(keyspace);
    groups.map(|group| GroupPlan { keyspace, group, replicas: map.replicas(group).to_vec(), keys: of(group) }).collect()
}

/// Whether the nodes always lack memory, and keep entries and snapshots for absent peers. No regression seed does.
fn evicts(seed: u64) -> bool {
    matches!(seed % 29, 17 | 21)
}

fn options(rng: &mut Rng, mode: Mode, replicas: usize) -> Options {
    let heartbeat = Duration::from_millis(rng.range(20, 60));
    let lease = heartbeat * rng.range(4, 10) as u32;
    let slack = heartbeat * rng.range(1, 4) as u32;
    let mut options = Options::new(GroupId::ZERO, NodeId::ZERO, mode);
    options.reads_before_swap = false;
    options.heartbeat = heartbeat;
    options.lease = lease;
    options.drift_ppm = RATE_DRIFT_PPM;
    options.grace = options.stretched(lease) + slack;
    options.silent_after = lease * rng.range(2, 6) as u32 / 4;
    options.lag_after = lease * rng.range(1, 6) as u32;
    options.lag_entries = rng.one_of(&[8, 64, 20_000]);
    options.acknowledge_within = lease * rng.range(1, 4) as u32;
    options.retry_after = heartbeat * rng.range(1, 4) as u32;
    options.append_bytes = rng.one_of(&[200, 2_000, 512 * 1024]);
    options.in_flight_bytes = options.append_bytes * rng.range(1, 8) as usize;
    // Limit the retained log, so that a learner can copy all of it within the run's recovery time. A learner copies one
    // send window per round trip.
    let copied_in_time = options.in_flight_bytes * 200;
    options.retain_bytes = rng.one_of(&[0, 500, 4_000, 4 * 1024 * 1024]).min(copied_in_time);
    options.waiting_max = rng.one_of(&[4, 32, 10_000]);
    // Let a backup that was removed for being slow return after 2 s. The default of 30 s exceeds the run's recovery
    // time limit.
    options.slow.return_after = Duration::from_secs(2);
    options.min_in_sync = match mode {
        Mode::Sync => rng.range(1, (replicas as u64 / 2 + 1).max(1)) as usize,
        Mode::Async | Mode::Leaderless => 1,
        Mode::Raft | Mode::Paxos => replicas / 2 + 1,
    };
    options
}

fn quality(rng: &mut Rng, profile: Profile, heartbeat: Time) -> Quality {
    let delay_max = rng.range(MS, heartbeat / 4);
    if matches!(profile, Profile::Calm) || rng.percent(20) {
        return Quality { delay_max, ..Quality::GOOD };
    }
    Quality {
        loss_ppm: rng.one_of(&[0, 1_000, 20_000, 100_000]),
        duplicate_ppm: rng.one_of(&[0, 5_000, 50_000]),
        straggler_ppm: rng.one_of(&[0, 2_000, 20_000, 60_000]),
        delay_min: rng.range(50 * US, MS),
        delay_max,
        straggler_max: heartbeat * rng.range(2, 60),
        fifo: rng.percent(25),
    }
}

fn manners(rng: &mut Rng, profile: Profile, heartbeat: Time) -> MetadataQuality {
    let delay_max = rng.range(MS, heartbeat);
    if matches!(profile, Profile::Calm) || (profile != Profile::Metadata && rng.percent(30)) {
        return MetadataQuality { delay_max, ..MetadataQuality::GOOD };
    }
    MetadataQuality {
        delay_max,
        timeout: heartbeat * rng.range(4, 20),
        answer_lost_ppm: rng.one_of(&[0, 20_000, 200_000]),
        request_lost_ppm: rng.one_of(&[0, 20_000, 200_000]),
        late_ppm: rng.one_of(&[0, 20_000, 150_000]),
        late_max: heartbeat * rng.range(4, 80),
        watch_max: heartbeat * rng.range(1, 30),
        watch_twice_ppm: rng.one_of(&[0, 100_000]),
    }
}

fn disk(rng: &mut Rng) -> DiskSpeed {
    let sync_min = rng.one_of(&[20 * US, 200 * US, 2 * MS]);
    DiskSpeed { sync_min, sync_max: sync_min * rng.range(1, 10) }
}

fn load(rng: &mut Rng, options: &Options) -> Load {
    let lease = options.lease.as_nanos() as Time;
    Load {
        processes: rng.range(2, 5),
        lanes: rng.range(1, 3),
        think_max: rng.one_of(&[20, 60, 120]) * MS,
        timeout: lease * rng.range(2, 8),
        reads: rng.range(20, 70) as u32,
        value_max: rng.one_of(&[16, 16, 100, 3_000]),
        careless: rng.one_of(&[0, 0, 20]),
    }
}

fn faults(rng: &mut Rng, profile: Profile) -> Vec<Fault> {
    let network = [Fault::Isolate, Fault::Split, Fault::OneWay, Fault::Link, Fault::Storm];
    let crash = [Fault::Crash, Fault::CrashAll, Fault::Wipe, Fault::Pause, Fault::DiskStall, Fault::DiskSlow];
    let metadata = [Fault::MetadataOutage, Fault::MetadataPartition, Fault::Crash, Fault::Isolate, Fault::Pause];
    let candidates: &[Fault] = match profile {
        Profile::Calm => &[],
        Profile::Network => &network,
        Profile::Crash => &crash,
        Profile::Metadata => &metadata,
        Profile::HandOver => &[Fault::HandOver, Fault::HandOver, Fault::Isolate, Fault::Pause],
        _ => &Fault::ALL,
    };
    candidates.iter().copied().filter(|_| rng.percent(60)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::run::{REGRESSIONS, seeds_of};

    #[test]
    fn every_plan_has_valid_options_and_enough_replicas() {
        for (mode, transactions) in [(None, false), (None, true), (Some(Mode::Raft), false), (Some(Mode::Paxos), true)]
        {
            let choice = PlanOptions { mode, transactions, ..PlanOptions::default() };
            for seed in 0..2_000 {
                let plan = Plan::of(seed, choice);
                plan.options.validate().unwrap();
                assert!(plan.options.min_in_sync <= plan.groups[0].replicas.len(), "seed {seed}");
            }
        }
    }

    #[test]
    fn seeds_that_found_bugs_keep_their_modes() {
        for (prefix, transactions) in [("", false), ("t", true)] {
            let choice = PlanOptions { transactions, ..PlanOptions::default() };
            for seed in seeds_of(REGRESSIONS, prefix) {
                assert!(!Plan::of(seed, choice).mode.is_voting(), "seed {prefix}{seed}");
            }
        }
    }
}

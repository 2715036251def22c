//! The scenarios: which faults they inject and when, and what they require in addition to the general checks.
//!
//! The seed determines the planned faults and their times, which vary slightly between seeds. It does not determine the
//! scheduling of processes and threads. Repeating a run with the same seed usually reproduces a failure.

mod plans;

pub use plans::PARTIAL_LINKS_LAST;

use crate::backend::Ability;
use crate::faults::FaultTarget;
use crate::load::changes::Change;
use fastrand::Rng;
use fulcrum_lab::fault::Fault;
use fulcrum_types::Mode;
use plans::*;
use std::time::Duration;

/// A planned fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Event {
    /// When to inject the fault, measured from the start of the load.
    pub at: Duration,
    /// The fault.
    pub fault: Fault,
    /// The cluster members into which the fault is injected.
    pub target: FaultTarget,
    /// How long the fault lasts. `None` means until the end of the load.
    pub lasts: Option<Duration>,
}

/// The plan of one run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The faults, sorted by time.
    pub events: Vec<Event>,
    /// Minimum duration of the load.
    pub load: Duration,
}

/// The requirements of a scenario in addition to the general checks.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Requirements {
    /// Maximum time from a fault to the first acknowledged write, for every group whose primary had the fault.
    pub first_ack: Option<Duration>,
    /// Maximum time in which a group acknowledges no write.
    pub pause: Option<Duration>,
    /// Like `pause`, from the start of the last fault on.
    pub last_pause: Option<Duration>,
    /// Whether all requests must succeed.
    pub no_failure: bool,
    /// Maximum time from the first fault to the start of a request that fails. If it is set, the run adds clients that
    /// prefer the first router. A balancer assigns about half of them to it.
    pub last_failure: Option<Duration>,
    /// Whether all groups must keep their primary.
    pub no_failover: bool,
    /// Code of an error that at least one client must receive. If it is set, the run adds clients that use only the
    /// first router to the regular clients.
    pub error: Option<&'static str>,
    /// Code of an error that no client may receive, in any keyspace.
    pub forbidden_error: Option<&'static str>,
    /// Whether `raft` groups must stay without a primary until the fault ends. If true, the `first_ack` limit applies
    /// only to `paxos`.
    pub stalls_raft: bool,
}

/// A scenario.
#[derive(Clone, Copy)]
pub struct Scenario {
    /// Name of the scenario on the command line.
    pub name: &'static str,
    /// Description in one line.
    pub about: &'static str,
    /// The faults that a backend must be able to inject.
    pub needs: &'static [Ability],
    /// Requirements that every run must meet.
    pub bars: Requirements,
    plan: fn(&mut Rng, &PlanParameters) -> Plan,
    /// Whether the scenario destroys disks. Loss certificates may then be unable to state which entries were lost.
    pub loses_disks: bool,
    /// Whether the scenario applies only to `raft` and `paxos` keyspaces.
    pub needs_votes: bool,
    /// Replication factor of the keyspaces.
    pub replicas: u32,
    /// The change of the keyspaces that the run repeats during the faults.
    pub change: Option<Change>,
    /// Whether further clients read from mirrors.
    pub has_mirrors: bool,
}

/// Parameters of a plan.
#[derive(Clone, Copy, Debug)]
pub struct PlanParameters {
    /// Number of shard-nodes.
    pub nodes: u64,
    /// Duration of the load, if it was given on the command line.
    pub run_time: Option<Duration>,
    /// Mode of all keyspaces, if it was given on the command line.
    pub mode: Option<Mode>,
    /// Whether the cluster has distant zones, so that `sync` backups serve local reads.
    pub has_zones: bool,
}

const fn ms(time: u64) -> Duration {
    Duration::from_millis(time)
}

const NONE: Requirements = Requirements {
    first_ack: None,
    pause: None,
    last_pause: None,
    no_failure: false,
    last_failure: None,
    no_failover: false,
    error: None,
    forbidden_error: None,
    stalls_raft: false,
};
const NO_FAILOVER: Requirements = Requirements { no_failover: true, ..NONE };
const AFTER_KILL: Requirements = Requirements { first_ack: Some(ms(3_000)), ..NONE };
const AFTER_SILENCE: Requirements = Requirements { first_ack: Some(ms(5_000)), ..NONE };

/// All scenarios.
pub const ALL: &[Scenario] = &[
    scenario("kill-primary", "SIGKILL of a primary, restarted after 4 s", &[], AFTER_KILL, kill_primary),
    scenario("pause-long", "SIGSTOP of a primary for longer than its lease", &[], AFTER_SILENCE, pause_long),
    scenario(
        "short-stalls",
        "repeated SIGSTOP of all nodes in turn, shorter than the lease",
        &[],
        NO_FAILOVER,
        short_stalls,
    ),
    scenario("blackhole", "a primary is partitioned from all other members", PARTITION, AFTER_SILENCE, blackhole),
    scenario(
        "partition-peers",
        "a primary is partitioned from the other nodes, but not from etcd and the routers",
        PARTITION,
        // This scenario sets no `first_ack` limit. An `async` primary keeps serving until its lease expires, so the
        // outage has no exact start time.
        Requirements { pause: Some(ms(5_000)), ..NONE },
        partition_peers,
    ),
    scenario(
        "partition-some",
        "a primary is partitioned from some of the other nodes",
        PARTITION,
        NONE,
        partition_some,
    ),
    scenario(
        "one-way",
        "a primary can only send to the other nodes, or only receive from them",
        PARTITION,
        NONE,
        one_way,
    ),
    scenario(
        "flapping-link",
        "a node is partitioned from the other nodes for 2 s in every 4, six times",
        PARTITION,
        // Without a probation, each partition would stop `sync` writes for 1 s.
        Requirements { pause: Some(ms(5_000)), last_pause: Some(ms(800)), ..NONE },
        flapping_link,
    ),
    scenario("partition-etcd", "a primary is partitioned only from etcd", PARTITION, NO_FAILOVER, partition_etcd),
    scenario("partition-routers", "a primary is partitioned only from the routers", PARTITION, NONE, partition_routers),
    scenario(
        "cut-off-router",
        "a router is partitioned from all other members for 15 s, but not from its clients",
        PARTITION,
        // The router is not ready after 3 s, and leaves a Service 5 s later. It retires its last connections within 2 s.
        Requirements { last_failure: Some(ms(10_000)), ..NONE },
        cut_off_router,
    ),
    scenario(
        "etcd-down",
        "etcd is down for 60 s",
        &[],
        Requirements { no_failure: true, no_failover: true, ..NONE },
        etcd_down,
    ),
    Scenario {
        needs_votes: true,
        replicas: 5,
        ..scenario(
            "etcd-down-failover",
            "etcd is down for 60 s; meanwhile SIGKILL of a primary, twice",
            &[],
            AFTER_KILL,
            etcd_down_failover,
        )
    },
    Scenario {
        needs_votes: true,
        replicas: 5,
        ..scenario(
            "partial-links",
            "SIGKILL of a primary; only a node that lacks the last writes reaches the others",
            PARTITION,
            Requirements { stalls_raft: true, ..AFTER_SILENCE },
            partial_links,
        )
    },
    Scenario {
        needs_votes: true,
        ..scenario(
            "minority-side",
            "a primary and a router are partitioned from all other members",
            PARTITION,
            Requirements { error: Some("NO_MAJORITY"), ..AFTER_SILENCE },
            minority_side,
        )
    },
    scenario(
        "disk-full",
        "the disk of a primary is full",
        &[Ability::Fill],
        Requirements {
            first_ack: Some(ms(10_000)),
            pause: Some(ms(10_000)),
            forbidden_error: Some("DISK_FULL"),
            ..NONE
        },
        disk_full,
    ),
    scenario("fsync-stall", "the fsyncs of a primary hang for 4 s", FAILPOINTS, AFTER_SILENCE, fsync_stall),
    scenario("fsync-error", "an fsync of a primary fails", FAILPOINTS, AFTER_SILENCE, fsync_error),
    scenario("slow-links", "all links of a primary are slow", &[Ability::Delay], NONE, slow_links),
    scenario("clock-jump", "the wall clock of a primary jumps by hours and back", FAILPOINTS, NO_FAILOVER, clock_jump),
    scenario("drain", "SIGTERM of a primary, which transfers its groups", &[], PLANNED, drain),
    scenario("rolling-restart", "SIGTERM and restart of each node in turn", &[], PLANNED, rolling_restart),
    scenario(
        "kill-catching-up",
        "SIGKILL of a backup while it catches up, then of a primary",
        &[],
        NONE,
        kill_catching_up,
    ),
    scenario("kill-router", "SIGKILL of a router with its coordinator during commits, twice", &[], NONE, kill_router),
    scenario(
        "async-tail",
        "a primary is partitioned from its backups for 80 ms, then killed",
        PARTITION,
        AFTER_KILL,
        async_tail,
    ),
    Scenario {
        loses_disks: true,
        ..scenario(
            "lost-disk",
            "SIGKILL of a primary, restarted after 4 s with an empty disk",
            &[],
            AFTER_KILL,
            lost_disk,
        )
    },
    Scenario {
        has_mirrors: true,
        ..scenario("random", "random faults at random times, some simultaneous", RANDOM, NONE, random)
    },
    Scenario {
        change: Some(Change::Split),
        ..scenario("split", "groups of all keyspaces split during random faults", RANDOM, NONE, random_with_gaps)
    },
    Scenario {
        change: Some(Change::Alter),
        ..scenario("alter", "keyspaces change their mode during random faults", RANDOM, NONE, random)
    },
    scenario("machine-pause", "the machine of a primary is paused", MACHINES, AFTER_SILENCE, machine_pause),
    scenario(
        "machine-restart",
        "the machine of a primary is killed and restarted",
        MACHINES,
        AFTER_SILENCE,
        machine_restart,
    ),
    scenario(
        "machine-drain",
        "the machine of a primary is drained, as before maintenance",
        MACHINES,
        Requirements { no_failure: true, ..NONE },
        machine_drain,
    ),
    scenario(
        "rollout",
        "`helm upgrade` replaces all nodes and then all routers, one after another",
        &[Ability::Rollouts],
        PLANNED,
        rollout,
    ),
];

/// Requirements for planned maintenance.
const PLANNED: Requirements = Requirements { pause: Some(ms(200)), no_failure: true, ..NONE };
const PARTITION: &[Ability] = &[Ability::Partition];
const FAILPOINTS: &[Ability] = &[Ability::Failpoints];
const RANDOM: &[Ability] = &[Ability::Partition, Ability::Failpoints];
const MACHINES: &[Ability] = &[Ability::Machines];

const fn scenario(
    name: &'static str,
    about: &'static str,
    needs: &'static [Ability],
    bars: Requirements,
    plan: fn(&mut Rng, &PlanParameters) -> Plan,
) -> Scenario {
    Scenario {
        name,
        about,
        needs,
        bars,
        plan,
        loses_disks: false,
        needs_votes: false,
        replicas: 3,
        change: None,
        has_mirrors: false,
    }
}

impl Scenario {
    /// Returns the scenario with this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        ALL.iter().find(|scenario| scenario.name == name).copied()
    }

    /// Returns the plan for a seed.
    #[must_use]
    pub fn plan(&self, seed: u64, parameters: &PlanParameters) -> Plan {
        let mut plan = (self.plan)(&mut Rng::with_seed(seed), parameters);
        plan.events.sort_by_key(|event| event.at);
        plan
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    const SHAPE: PlanParameters = PlanParameters { nodes: 5, run_time: None, mode: None, has_zones: false };

    #[test]
    fn a_plan_depends_only_on_its_seed() {
        for scenario in ALL {
            assert_eq!(scenario.plan(7, &SHAPE), scenario.plan(7, &SHAPE), "{}", scenario.name);
            assert_ne!(scenario.plan(7, &SHAPE), scenario.plan(8, &SHAPE), "{}", scenario.name);
        }
    }

    #[test]
    fn every_fault_starts_during_the_load_and_names_are_unique() {
        let names: BTreeSet<&str> = ALL.iter().map(|scenario| scenario.name).collect();
        assert_eq!(names.len(), ALL.len());
        for (scenario, seed) in ALL.iter().flat_map(|scenario| (0..50).map(move |seed| (scenario, seed))) {
            let plan = scenario.plan(seed, &SHAPE);
            assert!(!plan.events.is_empty(), "{} {seed}", scenario.name);
            for event in &plan.events {
                assert!(event.at < plan.load, "{} {seed}: {event:?}", scenario.name);
            }
        }
    }

    fn abilities_for(fault: Fault) -> &'static [Ability] {
        match fault {
            Fault::Kill | Fault::LoseDisk | Fault::Pause | Fault::Drain => &[],
            Fault::KillUnheard | Fault::Partition(..) | Fault::KillLeavingHub | Fault::Minority => PARTITION,
            Fault::Delay(..) => &[Ability::Delay],
            Fault::FillDisk => &[Ability::Fill],
            Fault::StallSync | Fault::FailSync | Fault::JumpClock(_) => FAILPOINTS,
            Fault::Machine(_) => MACHINES,
            Fault::RollOut => &[Ability::Rollouts],
            _ => panic!("no backend can inject this fault: {fault}"),
        }
    }

    #[test]
    fn a_scenario_needs_exactly_the_abilities_for_its_faults() {
        for scenario in ALL {
            let events = (0..100).flat_map(|seed| scenario.plan(seed, &SHAPE).events);
            let needed = events.flat_map(|event| abilities_for(event.fault)).copied();
            let needed: BTreeSet<Ability> = needed.collect();
            let listed: BTreeSet<Ability> = scenario.needs.iter().copied().collect();
            assert_eq!(listed, needed, "{}", scenario.name);
        }
    }

    #[test]
    fn the_run_time_option_extends_the_plan() {
        let parameters = PlanParameters { run_time: Some(Duration::from_secs(600)), ..SHAPE };
        let plan = Scenario::named("short-stalls").unwrap().plan(1, &parameters);
        assert!(plan.events.len() > 300 && plan.load.as_secs() == 600);
        let long = ms(700);
        assert!(plan.events.iter().all(|event| event.lasts.is_some_and(|lasts| lasts < long)));
    }
}

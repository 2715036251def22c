//! Scenarios that show what a mode does not promise.
//!
//! A scenario is a script that runs in a small simulated cluster (`harness`). The script returns the anomaly, or `None`
//! if the group kept the property. A mode that does not promise the property must show the anomaly. A mode that
//! promises the property must never show the anomaly, whatever the seed.

mod cluster;
mod describe;
mod failovers;
mod harness;
mod leaderless;
mod partitions;
mod timing;
mod transactions;

use fulcrum_types::{Conflicts, Mode};
use harness::Harness;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// An anomaly that a scenario has shown.
#[derive(Clone, Debug)]
pub struct Anomaly {
    /// What happened.
    pub what: String,
    /// The receipt, certificate or error that reports the anomaly.
    pub reported_by: String,
}

/// The anomaly, or `None` if there was none. An error means that the script could not run to its end.
pub type Outcome = Result<Option<Anomaly>, String>;

/// A scenario.
pub struct Scenario {
    /// The name on the command line and in the matrix.
    pub id: &'static str,
    /// The anomaly that the scenario shows.
    pub title: &'static str,
    /// The nodes of each group.
    groups: &'static [&'static [u64]],
    /// The conflict option, W and R, if the scenario is for the mode `leaderless`.
    leaderless: Option<(Conflicts, u32, u32)>,
    script: fn(&mut Harness) -> Outcome,
}

/// One run of a scenario.
pub struct ScenarioRun {
    /// The printed transcript of the run: topology, requests, responses and faults.
    pub lines: Vec<String>,
    /// The result.
    pub outcome: Outcome,
}

const THREE_REPLICAS: &[&[u64]] = &[&[1, 2, 3]];

/// The scenarios of the ordered modes.
static ORDERED: [Scenario; 10] = [
    Scenario {
        id: "old-value",
        title: "after a failover, a client reads an older value than another client before",
        groups: THREE_REPLICAS,
        leaderless: None,
        script: failovers::old_value,
    },
    Scenario {
        id: "two-of-four",
        title: "two of four replicas crash",
        groups: &[&[1, 2, 3, 4]],
        leaderless: None,
        script: failovers::two_of_four,
    },
    Scenario {
        id: "late-votes",
        title: "an adversary delays every vote until its election is over",
        groups: THREE_REPLICAS,
        leaderless: None,
        script: failovers::late_votes,
    },
    Scenario {
        id: "minority-side",
        title: "clients write on both sides of a partition",
        groups: THREE_REPLICAS,
        leaderless: None,
        script: partitions::minority_side,
    },
    Scenario {
        id: "partial-links",
        title: "only one replica reaches the others, and it lacks the last write",
        groups: &[&[1, 2, 3, 4, 5]],
        leaderless: None,
        script: partitions::partial_links,
    },
    Scenario {
        id: "slow-replica",
        title: "a backup stops responding",
        groups: THREE_REPLICAS,
        leaderless: None,
        script: timing::slow_replica,
    },
    Scenario {
        id: "slow-clock",
        title: "the clock of a partitioned primary is slower than the drift bound allows",
        groups: THREE_REPLICAS,
        leaderless: None,
        script: timing::slow_clock,
    },
    Scenario {
        id: "txn-rejected",
        title: "a client commits a transaction",
        groups: THREE_REPLICAS,
        leaderless: None,
        script: transactions::txn_rejected,
    },
    Scenario {
        id: "blocked-2pc",
        title: "the coordinator crashes, and the home group cannot be reached",
        groups: &[&[1, 2, 3], &[4, 5, 6]],
        leaderless: None,
        script: transactions::blocked_2pc,
    },
    Scenario {
        id: "phantom",
        title: "a key appears in a range that a transaction has read",
        groups: &[&[1, 2, 3], &[1, 2, 3]],
        leaderless: None,
        script: transactions::phantom,
    },
];

/// Returns the scenarios that can run in a mode. Some ids name an ordered and a leaderless scenario.
#[must_use]
pub fn of(mode: Mode) -> &'static [Scenario] {
    if mode.is_ordered() { &ORDERED } else { &leaderless::ALL }
}

/// Returns the scenario with this id for a mode.
#[must_use]
pub fn find(id: &str, mode: Mode) -> Option<&'static Scenario> {
    of(mode).iter().find(|scenario| scenario.id == id)
}

impl Scenario {
    /// Plays the scenario in a new cluster.
    #[must_use]
    pub fn play(&self, mode: Mode, seed: u64) -> ScenarioRun {
        let mut harness = Harness::new(mode, seed, self);
        let ended = catch_unwind(AssertUnwindSafe(|| {
            harness.start()?;
            (self.script)(&mut harness)
        }));
        let outcome = match (ended, &harness.world.failure) {
            (Err(_), _) => Err("the code under test has panicked".to_owned()),
            (Ok(_), Some(failure)) => Err(format!("{}: {}", failure.property, failure.reason)),
            (Ok(outcome), None) => outcome,
        };
        ScenarioRun { lines: harness.into_lines(), outcome }
    }
}

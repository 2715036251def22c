//! Guided scenarios. Each one injects faults into the lab and shows one concept of distributed systems.
//!
//! A scenario is one [`Scenario`] value in a module of its own. The page and `fulcrum lab run` play the same value. A
//! scenario checks its own effect, so its text cannot become wrong unnoticed.
//!
//! - `report` defines what a run reports.
//! - `stage` runs a script between two recoveries of the cluster, and records its steps and its diagrams.
//! - `target` selects the groups that a script uses, and sends requests to their replicas.
//! - `peers` does the same for a leaderless group.
//! - `bank` has the two accounts of the scenarios with two-phase commit.
//! - `words` formats durations and receipts.

mod bank;
mod peers;
mod report;
mod stage;
mod target;
#[cfg(test)]
mod tests;
mod words;

mod add_a_group;
mod blocked_commit;
mod both_sides_write;
mod coordinator_dies;
mod even_replicas;
mod eventually;
mod failover_without_etcd;
mod fast_clock;
mod lamport_time;
mod local_read;
mod lose_a_region;
mod lose_a_write;
mod minority_side;
mod not_linearizable;
mod old_epoch;
mod own_write;
mod raft_stalls;
mod read_in_time;
mod siblings;
mod slow_replica;
mod split_vote;
mod stale_read;
mod wait_die;
mod write_skew;

pub use report::{Curve, Outcome, Point, Report, StepReport, Verdict};
pub(crate) use target::new_key;

use crate::lab::Lab;
use serde::Serialize;
use stage::{Script, Stage};

static ALL: [Scenario; 24] = [
    add_a_group::SCENARIO,
    slow_replica::SCENARIO,
    lose_a_write::SCENARIO,
    failover_without_etcd::SCENARIO,
    old_epoch::SCENARIO,
    even_replicas::SCENARIO,
    lose_a_region::SCENARIO,
    raft_stalls::SCENARIO,
    split_vote::SCENARIO,
    not_linearizable::SCENARIO,
    minority_side::SCENARIO,
    both_sides_write::SCENARIO,
    read_in_time::SCENARIO,
    local_read::SCENARIO,
    own_write::SCENARIO,
    stale_read::SCENARIO,
    lamport_time::SCENARIO,
    fast_clock::SCENARIO,
    siblings::SCENARIO,
    eventually::SCENARIO,
    write_skew::SCENARIO,
    coordinator_dies::SCENARIO,
    blocked_commit::SCENARIO,
    wait_die::SCENARIO,
];

/// Returns all scenarios, in the order of a course: each builds on the earlier ones.
#[must_use]
pub fn all() -> &'static [Scenario] {
    &ALL
}

/// Returns the scenario with this id.
#[must_use]
pub fn find(id: &str) -> Option<&'static Scenario> {
    ALL.iter().find(|scenario| scenario.id == id)
}

/// A sequence of faults and requests that shows one concept. [`Scenario::play`] runs it.
#[derive(Debug, Serialize)]
pub struct Scenario {
    /// The name in commands and addresses.
    pub id: &'static str,
    /// The heading.
    pub title: &'static str,
    /// The topic that the concept belongs to.
    pub chapter: Chapter,
    /// The concept, in one or two words.
    pub concept: &'static str,
    /// A few sentences that tie the scenario to the concept.
    pub text: &'static str,
    /// What the scenario does, in order.
    pub steps: &'static [&'static str],
    /// The effect that a run must show.
    pub expected: &'static str,
    /// Minimum number of nodes.
    pub nodes: usize,
    #[serde(skip)]
    script: Script,
}

impl Scenario {
    /// Heals the lab, restores the options of its keyspaces, plays the scenario, and heals the lab again, whatever the
    /// outcome. `observer` receives the report after each change.
    ///
    /// If the caller drops the future, the script's keyspaces stay, and its faults stay until [`Lab::heal`].
    pub async fn play(&self, lab: &Lab, observer: impl Fn(&Report) + Send + Sync) -> Report {
        Stage::new(lab, self.id, self.steps, &observer).play(self.script, self.nodes).await
    }
}

/// A topic of the course. Most are from *Distributed systems for fun and profit* by Mikito Takada.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, strum::IntoStaticStr, strum::VariantArray)]
#[serde(into = "&'static str")]
pub enum Chapter {
    /// Partitioning and replication.
    Basics,
    /// Primary/backup and consensus.
    Replication,
    /// Assumptions about nodes, links and time.
    #[strum(to_string = "System models")]
    SystemModels,
    /// The impossibility of consensus under every schedule.
    #[strum(to_string = "FLP")]
    Flp,
    /// Consistency or availability during a partition.
    #[strum(to_string = "CAP")]
    Cap,
    /// Clocks and the order of events.
    #[strum(to_string = "Time and order")]
    TimeAndOrder,
    /// Replicas that accept conflicting writes.
    #[strum(to_string = "Weak consistency")]
    WeakConsistency,
    /// Isolation, two-phase commit and locks.
    Transactions,
}

impl Chapter {
    /// All topics, in the order of the course.
    pub const ALL: &[Self] = <Self as strum::VariantArray>::VARIANTS;

    /// The heading of the topic.
    #[must_use]
    pub fn title(self) -> &'static str {
        self.into()
    }
}

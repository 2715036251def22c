//! Guided scenarios. Each one injects faults into the lab and shows one concept of distributed systems.
//!
//! A scenario is one [`Scenario`] value in a module of its own. The page and `fulcrum lab run` play the same value. A
//! scenario checks its own effect, so its text cannot become wrong unnoticed.
//!
//! - `report` defines what a run reports.
//! - `stage` runs a script between two recoveries of the cluster, and records its steps.
//! - `target` selects the groups that a script uses, and sends requests to their replicas.
//! - `peers` does the same for a leaderless group.
//! - `bank` has the accounts and transfers of the scenarios with transactions.
//! - `words` formats durations and receipts.

mod bank;
mod peers;
mod report;
mod stage;
mod target;
mod words;

mod both_sides_write;
mod coordinator_dies;
mod eventually;
mod failover_without_etcd;
mod fast_clock;
mod lose_a_write;
mod minority_side;
mod own_write;
mod raft_stalls;
mod siblings;
mod slow_replica;
mod split_vote;
mod stale_read;
mod wait_die;

pub use report::{Outcome, Report, StepReport, Verdict};

use futures::future::BoxFuture;
use serde::{Serialize, Serializer};
use stage::{Failure, Stage};

static ALL: [Scenario; 14] = [
    lose_a_write::SCENARIO,
    minority_side::SCENARIO,
    both_sides_write::SCENARIO,
    siblings::SCENARIO,
    slow_replica::SCENARIO,
    coordinator_dies::SCENARIO,
    own_write::SCENARIO,
    stale_read::SCENARIO,
    fast_clock::SCENARIO,
    eventually::SCENARIO,
    failover_without_etcd::SCENARIO,
    raft_stalls::SCENARIO,
    split_vote::SCENARIO,
    wait_die::SCENARIO,
];

/// Returns all scenarios, in a good order for a first visit.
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
    /// The part of the book that explains the concept.
    pub chapter: Chapter,
    /// The concept, in one or two words.
    pub concept: &'static str,
    /// Two or three sentences that tie the scenario to the concept.
    pub text: &'static str,
    /// What the scenario does, in order.
    pub steps: &'static [&'static str],
    /// The effect that a run must show.
    pub expected: &'static str,
    /// Minimum number of nodes.
    pub nodes: usize,
    /// Performs the steps. Returns the effect with its measured values.
    #[serde(skip)]
    script: for<'a> fn(&'a Stage<'a>) -> BoxFuture<'a, Result<String, Failure>>,
}

/// A topic of *Distributed systems for fun and profit* by Mikito Takada.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Chapter {
    /// Assumptions about nodes, links and time.
    SystemModels,
    /// Consistency or availability during a partition.
    Cap,
    /// The impossibility of consensus under every schedule.
    Flp,
    /// Clocks and the order of events.
    TimeAndOrder,
    /// Primary/backup, two-phase commit and consensus.
    Replication,
    /// Replicas that accept conflicting writes.
    WeakConsistency,
}

impl Chapter {
    /// All topics.
    pub const ALL: [Self; 6] =
        [Self::SystemModels, Self::Cap, Self::Flp, Self::TimeAndOrder, Self::Replication, Self::WeakConsistency];

    /// The heading of the topic.
    #[must_use]
    pub const fn title(self) -> &'static str {
        match self {
            Self::SystemModels => "System models",
            Self::Cap => "CAP",
            Self::Flp => "FLP",
            Self::TimeAndOrder => "Time and order",
            Self::Replication => "Replication",
            Self::WeakConsistency => "Weak consistency",
        }
    }
}

impl Serialize for Chapter {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.title())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Lab, LabOptions};
    use fulcrum_types::Role;
    use std::time::Duration;
    use tokio::time::Instant;

    /// Plays a scenario that must fail with `reason`, and checks that the cluster is healthy afterwards. An overloaded
    /// machine can fail an earlier step, so the function repeats the run.
    async fn fails_with(scenario: &Scenario, reason: &str, interfere: fn(&Lab)) {
        let options = LabOptions { nodes: 3, groups: 1, ..LabOptions::default() };
        let lab = Lab::start(options).await.unwrap();
        let until = Instant::now() + Duration::from_secs(120);
        loop {
            let outcome = scenario.play(&lab, |_| interfere(&lab)).await.outcome.unwrap();
            assert_eq!(outcome.verdict, Verdict::NotShown, "{outcome:?}");
            if outcome.text.contains(reason) {
                break;
            }
            assert!(Instant::now() < until, "{outcome:?}");
        }
        let status = lab.settle().await.unwrap();
        assert!(status.nodes.iter().all(|node| node.reachable));
        lab.stop().await;
    }

    #[tokio::test]
    async fn a_scenario_fails_if_its_fault_ends_early_and_still_heals_the_cluster() {
        let reason = "elected a primary despite the delays";
        fails_with(&split_vote::SCENARIO, reason, |lab| lab.delay_votes(false)).await;
    }

    #[tokio::test]
    async fn a_dead_backup_does_not_show_that_its_group_has_no_primary() {
        async fn script(stage: &Stage<'_>) -> Result<String, Failure> {
            let (_, [ledger]) = stage.arrange([("ledger", Role::Primary)]).await?;
            stage.lab.kill(ledger.backups[0]).await;
            ledger.stays_without_primary(Duration::from_secs(1)).await?;
            Ok(String::new())
        }
        let scenario = Scenario { script: |stage| Box::pin(script(stage)), ..split_vote::SCENARIO };
        fails_with(&scenario, "is down", |_| {}).await;
    }

    /// An overloaded machine can fail a step, so the test repeats a scenario that has broken no guarantee.
    #[tokio::test]
    async fn the_leaderless_scenarios_show_their_effects() {
        let lab = crate::tradeoff::start_lab().await.unwrap();
        let until = Instant::now() + Duration::from_secs(240);
        for id in ["both-sides-write", "siblings", "fast-clock", "eventually"] {
            loop {
                let outcome = find(id).unwrap().play(&lab, |_| {}).await.outcome.unwrap();
                if outcome.verdict == Verdict::Shown {
                    break;
                }
                let may_repeat = outcome.verdict == Verdict::NotShown && Instant::now() < until;
                assert!(may_repeat, "{id}: {outcome:?}");
            }
        }
        lab.stop().await;
    }

    #[tokio::test]
    async fn concurrent_writes_are_not_shown_without_a_partition() {
        fails_with(&siblings::SCENARIO, "despite the partition", |lab| {
            lab.set_links(lab.all_links(), crate::Link::Open);
        })
        .await;
    }

    #[test]
    fn the_concepts_page_has_the_command_of_each_scenario_in_its_chapter() {
        let page = include_str!("../../docs/explanations/concepts.md");
        for scenario in all() {
            let heading = format!("{}\n", scenario.chapter.title());
            let section = page.split("\n## ").find(|section| section.starts_with(&heading));
            let command = format!("`fulcrum lab run {}`", scenario.id);
            assert!(section.is_some_and(|text| text.contains(&command)), "{command}");
        }
    }
}

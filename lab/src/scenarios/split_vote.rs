//! `split-vote`: delayed messages alone keep a `raft` group without a primary.

use super::stage::{Failure, Stage, Wait};
use super::target::Target;
use super::words::{list, span};
use super::{Chapter, Scenario};
use crate::fault::Fault;
use crate::lab::faults::Part;
use fulcrum_types::{NodeId, Role};
use tokio::time::Instant;

pub(super) const SCENARIO: Scenario = Scenario {
    id: "split-vote",
    title: "A split vote",
    chapter: Chapter::Flp,
    concept: "FLP",
    text: "FLP assumes that every message arrives but can take any time, that nodes have no clocks, and that one node \
           may crash. Then no deterministic protocol can guarantee that consensus terminates. Fulcrum uses timeouts, \
           and terminates once messages arrive in time. Here each request for a vote arrives after its election is \
           over. The group stays safe: it accepts no writes, and loses none.",
    steps: &[
        "Select the primary of a group of ledger (raft)",
        "Delay every request for a vote, and kill the primary",
        "Deliver the requests in time again",
    ],
    expected: "Elections fail for as long as the delays last. Then the group elects a primary, and has lost nothing.",
    nodes: 3,
    script: |stage| Box::pin(script(stage)),
};

/// Number of elections that must fail before the delays stop.
const FAILED_ELECTIONS: u64 = 3;

async fn script(stage: &Stage<'_>) -> Result<String, Failure> {
    stage.next_step();
    let (node, [ledger]) = stage.arrange([("ledger", Role::Primary)]).await?;

    stage.next_step();
    stage.open_diagram_here();
    stage.lab.begin(Fault::DelayVotes, Part::Nodes).await;
    let killed = Instant::now();
    stage.lab.begin(Fault::Kill, node).await;
    let last_failed = watch_elections(stage, &ledger, killed).await?;
    let stalled = killed.elapsed();

    stage.next_step();
    stage.lab.end(Fault::DelayVotes, Part::Nodes);
    let took = ledger.lossless_failover(stage, killed, "1").await?;

    Ok(format!(
        "The elections for the epochs {} to {last_failed} failed in {}, although a majority was alive and connected. \
         The group accepted writes {} after the delays stopped.",
        ledger.epoch.0 + 1,
        span(stalled),
        span(took.saturating_sub(stalled))
    ))
}

/// Reports each new epoch until enough epochs have ended without a primary. Returns the last of them.
async fn watch_elections(stage: &Stage<'_>, ledger: &Target, killed: Instant) -> Result<u64, Failure> {
    let wait = Wait::new(format!("{FAILED_ELECTIONS} failed elections in {ledger}"));
    let mut newest_epoch = ledger.epoch.0;
    while newest_epoch <= ledger.epoch.0 + FAILED_ELECTIONS {
        wait.pause().await?;
        let status = stage.lab.status().await?;
        let Some(group) = status.groups.iter().find(|group| group.id == ledger.group.0) else {
            continue;
        };
        if group.ready {
            return Err(Failure::not_shown(format!("{ledger} elected a primary despite the delays")));
        }

        if group.epoch > newest_epoch {
            newest_epoch = group.epoch;
            let candidates = group.replicas.iter().filter(|replica| replica.epoch == newest_epoch);
            let elapsed = span(killed.elapsed());
            let candidates = list(candidates.map(|replica| NodeId(replica.node)));
            stage.note(format!("after {elapsed}: election for epoch {newest_epoch}, begun by {candidates}"));
        }
    }

    // The election of the newest epoch has not failed yet.
    Ok(newest_epoch - 1)
}

//! `both-sides-write`: a `leaderless` keyspace accepts writes on both sides of a partition, and `raft` on one.

use super::peers::Peers;
use super::stage::{Failure, Stage};
use super::words::{self, span};
use super::{Chapter, Scenario};
use crate::fault::Fault;
use bytes::Bytes;
use fulcrum_types::Role;
use tokio::time::Instant;

pub(super) const SCENARIO: Scenario = Scenario {
    id: "both-sides-write",
    title: "Both sides write",
    chapter: Chapter::Cap,
    concept: "Availability",
    text: "With a write quorum of 1, any leaderless replica acknowledges a write alone. It is AP: both sides of a \
           partition stay available, and each misses the writes of the other. raft is CP: it stays consistent, and \
           acknowledges no write on the smaller side.",
    steps: &[
        "Select a node with replicas of carts (leaderless) and ledger (raft)",
        "Cut the node off, and write to carts on both sides",
        "Write to ledger at the isolated node",
        "Heal the network, and read at every replica of carts",
    ],
    expected: "carts acknowledges a write on each side, and every replica has both after the partition. ledger \
               acknowledges no write at the isolated node.",
    nodes: 3,
    script: |stage| Box::pin(script(stage)),
};

async fn script(stage: &Stage<'_>) -> Result<String, Failure> {
    // One node has a replica of both keyspaces.
    stage.next_step();
    let carts = Peers::select(stage, "carts").await?;
    let (node, [ledger]) = stage.arrange_among(&carts.replicas, [("ledger", Role::Primary)]).await?;
    let other = if node == carts.chosen { carts.other } else { carts.chosen };

    // `leaderless` stays available on both sides, which then differ.
    stage.next_step();
    stage.open_diagram_here();
    stage.lab.begin(Fault::ISOLATE, node).await;
    let cut = Instant::now();
    carts.write(node, "milk", &Bytes::new()).await?;
    carts.write(other, "eggs", &Bytes::new()).await?;
    let took = span(cut.elapsed());
    tokio::try_join!(carts.keeps_only(node, "milk"), carts.keeps_only(other, "eggs"))?;
    stage.conclude(node, "each side has only its own write");

    // `raft` has no majority at the isolated node.
    stage.next_step();
    let Err(error) = ledger.write_at(node, &ledger.key, "2").await else {
        return Err(Failure::broken(format!("the isolated {node} acknowledged a write to {ledger}")));
    };
    stage.note(format!("{ledger}: the write fails with {}", words::error(&error)));

    // Repair gives every replica both writes, as siblings.
    stage.next_step();
    stage.recover().await?;
    carts.until_everywhere(&["eggs", "milk"]).await?;

    Ok(format!(
        "carts acknowledged a write on each side within {took} of the cut, and kept both. ledger acknowledged none \
         at the isolated {node}."
    ))
}

//! `even-replicas`: a partition can leave 4 replicas without a majority on either side, but never 3 or 5.
//!
//! The groups are leaderless, with majority quorums, because `raft` and `paxos` refuse an even number of replicas.

use super::peers::Peers;
use super::stage::{Failure, Stage};
use super::words::{self, list};
use super::{Chapter, Scenario};
use crate::Link;
use crate::lab::spec;
use fulcrum_client::KeyspaceSpec;
use fulcrum_types::{Mode, NodeId};
use std::time::Duration;

pub(super) const SCENARIO: Scenario = Scenario {
    id: "even-replicas",
    title: "Four replicas are no better than three",
    chapter: Chapter::Replication,
    concept: "Majorities",
    text: "A majority of 4 replicas is 3, so 4 replicas survive only one failure, as 3 do. They can also split into \
           two halves, and then neither side has a majority. An odd number always leaves a majority on one of two \
           sides.",
    steps: &[
        "Create three groups with 4, 3 and 5 replicas, whose writes need a majority",
        "Cut two nodes off from the rest, and write on both sides",
        "Try to create a raft keyspace with 4 replicas",
    ],
    expected: "With 4 replicas, neither side acknowledges a write. With 3 or 5, one side does. raft refuses 4 \
               replicas.",
    nodes: 5,
    script: |stage| Box::pin(script(stage)),
};

const KEYSPACES: [(&str, u32); 3] = [("four", 4), ("three", 3), ("five", 5)];
/// Deadline of a write. The side with a majority needs one round trip.
const WRITE_WITHIN: Duration = Duration::from_secs(2);

async fn script(stage: &Stage<'_>) -> Result<String, Failure> {
    let lab = stage.lab;
    stage.next_step();
    for (name, replicas) in KEYSPACES {
        let majority = Some(replicas / 2 + 1);
        let options =
            KeyspaceSpec { replication_factor: Some(replicas), write_quorum: majority, ..spec(Mode::Leaderless, 1) };
        stage.create(name, options).await?;
    }
    let four = Peers::select(stage, "four").await?;
    let three = Peers::select(stage, "three").await?;
    let five = Peers::select(stage, "five").await?;

    stage.next_step();
    stage.moment();
    let half = [four.chosen, four.other];
    let mut links = lab.all_links();
    links.retain(|(from, to)| half.contains(from) != half.contains(to));
    lab.set_links(links, Link::Cut);
    let (of_four, of_three, of_five) = tokio::try_join!(
        writable_sides(stage, &four, half),
        writable_sides(stage, &three, half),
        writable_sides(stage, &five, half)
    )?;
    let sides = format!("{of_four} sides acknowledged with 4 replicas, {of_three} with 3, and {of_five} with 5");
    if (of_four, of_three, of_five) != (0, 1, 1) {
        return Err(Failure::not_shown(sides));
    }

    stage.next_step();
    let options = KeyspaceSpec { replication_factor: Some(4), ..spec(Mode::Raft, 1) };
    let refusal = match stage.create("raft-4", options).await {
        Err(error) if error.to_string().contains("replication_factor") => error,
        created => return Err(Failure::not_shown(format!("raft did not refuse 4 replicas: {created:?}"))),
    };
    stage.note(words::refused(&refusal));
    Ok(format!(
        "With {} and {} cut off, the 4 replicas were split in half and acknowledged no write. The groups with 3 and \
         5 replicas acknowledged writes on one side.",
        half[0], half[1]
    ))
}

/// Writes on each side of the partition that has a replica. Returns the number of acknowledged writes.
async fn writable_sides(stage: &Stage<'_>, peers: &Peers<'_>, half: [NodeId; 2]) -> Result<usize, Failure> {
    let (inside, outside): (Vec<_>, Vec<_>) = peers.replicas.iter().copied().partition(|node| half.contains(node));
    let (one, other) = tokio::try_join!(write(stage, peers, &inside, "a"), write(stage, peers, &outside, "b"))?;
    Ok(usize::from(one) + usize::from(other))
}

/// Writes at the first replica of `side`. Returns whether the write was acknowledged.
async fn write(stage: &Stage<'_>, peers: &Peers<'_>, side: &[NodeId], value: &str) -> Result<bool, Failure> {
    let Some(node) = side.first() else { return Ok(false) };
    let written = stage.lab.write_at(*node, peers.keyspace, &peers.key, value, WRITE_WITHIN).await;
    let replicas = format!("{} of {} replicas ({})", side.len(), peers.replicas.len(), list(side));
    match &written {
        Ok(_) if side.len() * 2 <= peers.replicas.len() => {
            return Err(Failure::broken(format!("{replicas} acknowledged a write that needs a majority")));
        }
        Ok(_) => stage.note(format!("{replicas} acknowledge the write")),
        Err(error) => stage.note(format!("{replicas} answer {}", error.code())),
    }
    Ok(written.is_ok())
}

//! `raft-stalls`: under partial connectivity, `raft` elects no primary and `paxos` does.
//!
//! The effect needs five replicas. With three, the two survivors form the only majority, and either can lead it.
//!
//! The *hub* is the only replica that still reaches all others.

use super::stage::{Failure, Stage};
use super::words::{self, list, span};
use super::{Chapter, Scenario};
use crate::fault::{Direction, Fault, Peers};
use crate::lab::faults::Part;
use crate::lab::spec;
use crate::message_recorder::{Kind, Message};
use fulcrum_client::KeyspaceSpec;
use fulcrum_types::{Mode, Role};
use std::time::Duration;
use tokio::time::Instant;

pub(super) const SCENARIO: Scenario = Scenario {
    id: "raft-stalls",
    title: "Raft stalls, Paxos continues",
    chapter: Chapter::SystemModels,
    concept: "Partial connectivity",
    text: "Single links can fail, so a network does not always split into two sides. Here only one node reaches all \
           others, and it lacks the last write. raft never elects such a replica. paxos elects it and lets it fetch \
           the write.",
    steps: &[
        "Create a paxos and a raft group with 5 replicas each",
        "Cut one backup off from the primary, and write to both groups",
        "Kill the primary, and cut all links except those of that backup",
        "Open the links again",
    ],
    expected: "paxos accepts writes during the fault, and raft only after it. Both keep the last write.",
    nodes: 5,
    script: |stage| Box::pin(script(stage)),
};

const KEYSPACES: [(&str, Mode); 2] = [("paxos-5", Mode::Paxos), ("raft-5", Mode::Raft)];
/// How long the fault lasts after `paxos` has recovered. Every `raft` replica gets a turn to campaign.
const FAULT_CONTINUES: Duration = Duration::from_secs(2);

async fn script(stage: &Stage<'_>) -> Result<String, Failure> {
    let lab = stage.lab;
    // Both groups have the same primary, and share the backup that becomes the hub.
    stage.next_step();
    for (name, mode) in KEYSPACES {
        stage.create(name, KeyspaceSpec { replication_factor: Some(5), ..spec(mode, 1) }).await?;
    }
    let (old_primary, [paxos, raft]) = stage.arrange(KEYSPACES.map(|(name, _)| (name, Role::Primary))).await?;
    let hub = raft.backups.iter().copied().find(|node| paxos.backups.contains(node));
    let hub = hub.ok_or_else(|| Failure::not_shown("the groups share no backup; start the lab with 5 nodes"))?;

    // The hub misses the last write, so its log is shorter than those of the other backups.
    stage.next_step();
    lab.begin(Fault::Partition(Peers::Node(hub), Direction::Both), old_primary).await;
    for target in [&raft, &paxos] {
        let receipt = words::write_receipt(&target.write("2").await?);
        stage.note(format!("{target} acknowledges a write that {hub} lacks ({receipt})"));
    }

    // Only the hub can still collect a majority of votes.
    stage.next_step();
    lab.cut_links(|from, to| from != hub && to != hub);
    let killed = Instant::now();
    lab.begin(Fault::Kill, old_primary).await;
    let others = lab.nodes().into_iter().filter(|node| ![old_primary, hub].contains(node));
    stage.note(format!("{} reach only {hub}", list(others)));

    // `paxos` elects the hub, which fetches the write. `raft` voters refuse a candidate with a shorter log.
    let paxos_took = paxos.lossless_failover(stage, killed, "2").await?;
    let is_campaign = |message: &Message| message.group == paxos.group && message.kind == Kind::RequestVote;
    stage.open_diagram_at("a request for a vote", is_campaign).await?;

    raft.stays_without_primary(FAULT_CONTINUES).await?;
    let fault = span(killed.elapsed());
    stage.note(format!("{raft} has had no primary for {fault}"));

    // With all links back, `raft` can elect a replica that has the write.
    stage.next_step();
    lab.end(Fault::Partition(Peers::Nodes, Direction::Both), Part::Nodes);
    let raft_took = raft.lossless_failover(stage, killed, "2").await?;

    Ok(format!(
        "paxos elected {hub} and accepted writes after {}. raft had no primary during the fault of {fault}, and \
         accepted writes after {}. Both kept the last write.",
        span(paxos_took),
        span(raft_took)
    ))
}

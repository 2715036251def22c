//! `add-a-group`: a group splits, and no key of another group changes its owner.

use super::stage::{Failure, Stage, Wait};
use super::words::{self, span};
use super::{Chapter, Scenario};
use crate::lab::spec;
use crate::message_recorder::{Kind, Message};
use crate::ring::Ring;
use fulcrum_api::task;
use fulcrum_client::{Keyspace, KeyspaceSpec};
use fulcrum_types::{GroupId, Mode};
use tokio::time::Instant;

pub(super) const SCENARIO: Scenario = Scenario {
    id: "add-a-group",
    title: "A group splits",
    chapter: Chapter::Basics,
    concept: "Consistent hashing",
    text: "A key's hash selects one of 1,024 slots on a ring, and each slot belongs to a group. A split gives half of \
           one group's slots to a new group, and all other keys stay. The new group begins on the same nodes, so no \
           data is copied. With the hash modulo the number of groups, most keys would change their group.",
    steps: &["Create a keyspace with 2 groups, and write some keys", "Split one of the groups", "Read every key again"],
    expected: "Only keys of the split group move, and modulo N would move far more. Every key keeps its value.",
    nodes: 3,
    script: |stage| Box::pin(script(stage)),
};

const KEYSPACE: &str = "parts";
const KEYS: usize = 40;

async fn script(stage: &Stage<'_>) -> Result<String, Failure> {
    stage.next_step();
    // A third replica would only repeat the messages of the second one.
    stage.create(KEYSPACE, KeyspaceSpec { replication_factor: Some(2), ..spec(Mode::Sync, 2) }).await?;
    stage.lab.settle().await?;
    let created = layout(stage).await?;
    stage.draw_ring(&created, &created);

    let parts = stage.lab.client().keyspace(KEYSPACE);
    let keys: Vec<String> = (0..KEYS).map(|number| format!("part-{number}")).collect();
    let mut writes = Vec::new();
    for key in &keys {
        writes.push(parts.put(key, key).send());
    }
    task::try_join_all(writes).await?;

    stage.next_step();
    stage.linger().await;
    let (parent, child) = split(stage, &created).await?;

    stage.next_step();
    let current = layout(stage).await?;
    for (key, group) in keys.iter().zip(groups_of(&parts, &keys).await?) {
        let old = created.group_of(key.as_bytes());
        if group != current.group_of(key.as_bytes()) || (group != old && (old, group) != (parent, child)) {
            return Err(Failure::broken(format!("{parent} has split, but {key} went from {old} to {group}")));
        }
    }

    // The shares are those of the ring. A count among a few keys would differ from them by chance.
    let [moved, by_modulo] = Ring::between(&created, &current, &[]).moved_percent();
    let [kept, given] = [parent, child].map(|group| current.slots.set_of(group).len());
    if kept.abs_diff(given) > 1 || by_modulo < 2.0 * moved {
        return Err(Failure::not_shown(format!("{parent} kept {kept} slots, and gave {given} to {child}")));
    }
    Ok(format!(
        "{parent} gave half of its slots to {child}, which moves {moved} % of the keys. Hashing modulo N would move \
         {by_modulo} %. Every key kept its value."
    ))
}

/// Returns the keyspace as the cluster map has it now.
async fn layout(stage: &Stage<'_>) -> Result<fulcrum_cluster::Keyspace, Failure> {
    let map = stage.lab.map().await?;
    let found = map.keyspace_by_name(KEYSPACE).ok_or_else(|| Failure::not_shown(format!("{KEYSPACE} was dropped")))?;
    Ok(fulcrum_cluster::Keyspace::clone(found))
}

/// Requests a third group, and draws the split. Returns the parent and the child.
async fn split(stage: &Stage<'_>, created: &fulcrum_cluster::Keyspace) -> Result<(GroupId, GroupId), Failure> {
    // The recording must begin before the child exists. The child gets the next id.
    let mut groups: Vec<GroupId> = created.slots.sets().keys().copied().collect();
    groups.extend(groups.last().map(|last| last.next()));
    stage.draw(&groups);

    let began = Instant::now();
    stage.lab.client().admin().scale_keyspace(KEYSPACE, 3).await?;
    let is_seal = |message: &Message| message.kind == Kind::Append && message.text == "seal";
    stage.open_diagram_at("a seal", is_seal).await?;

    let wait = Wait::new("a decision of the split");
    loop {
        let current = layout(stage).await?;
        if let Some((&child, &parent)) = current.scaling.parents.first_key_value() {
            let slots = current.slots.set_of(child).len();
            stage.note(format!("{child} has {slots} slots of {parent} after {}", span(began.elapsed())));
            stage.draw_ring(created, &current);
            return Ok((parent, child));
        }
        wait.pause().await?;
    }
}

/// Reads the keys and checks their values. Returns the group that has answered for each key.
async fn groups_of(parts: &Keyspace, keys: &[String]) -> Result<Vec<GroupId>, Failure> {
    let mut reads = Vec::new();
    for key in keys {
        reads.push(parts.get(key).send());
    }
    let reads = task::try_join_all(reads).await?;
    if let Some((key, got)) = keys.iter().zip(&reads).find(|(key, got)| words::value(got) != **key) {
        return Err(Failure::broken(format!("after the split, {key} has {}", words::value(got))));
    }
    Ok(reads.iter().map(|got| got.receipt.group).collect())
}

//! `add-a-group`: a new group takes its share of the keys, and no key moves between the old groups.

use super::stage::{Failure, Stage, Wait};
use super::words::{self, span};
use super::{Chapter, Scenario};
use crate::lab::spec;
use crate::recorder::{Kind, Message};
use fulcrum_client::{Keyspace, KeyspaceSpec};
use fulcrum_cluster::{Partitioning, slot_of};
use fulcrum_types::{GroupId, Mode};
use futures::future::try_join_all;
use tokio::time::Instant;

pub(super) const SCENARIO: Scenario = Scenario {
    id: "add-a-group",
    title: "Keys move to a new group",
    chapter: Chapter::Basics,
    concept: "Consistent hashing",
    text: "A key's hash selects one of 1,024 slots, and each slot belongs to a group. With consistent hashing, a new \
           group takes only its share of the slots, and all other keys stay. With the hash modulo the number of \
           groups, most keys would move. Slots move in batches: copy, seal, adopt, release.",
    steps: &[
        "Create a keyspace with 2 groups of 1 replica, and write 120 keys",
        "Add a third group",
        "Read every key again",
    ],
    expected: "About a third of the keys move, all to the new group. Every key keeps its value.",
    nodes: 3,
    script: |stage| Box::pin(script(stage)),
};

const KEYSPACE: &str = "parts";
const KEYS: usize = 120;

async fn script(stage: &Stage<'_>) -> Result<String, Failure> {
    stage.next_step();
    // Backups would only add their appends to the diagram.
    stage.create(KEYSPACE, KeyspaceSpec { replication_factor: Some(1), ..spec(Mode::Raft, 2) }).await?;
    stage.lab.settle().await?;

    let parts = stage.lab.client().keyspace(KEYSPACE);
    let keys: Vec<String> = (0..KEYS).map(|number| format!("part-{number}")).collect();
    let mut writes = Vec::new();
    for key in &keys {
        writes.push(parts.put(key, key).send());
    }
    let before: Vec<GroupId> = try_join_all(writes).await?.into_iter().map(|written| written.receipt.group).collect();

    stage.next_step();
    let began = Instant::now();
    let groups = stage.lab.client().admin().scale_keyspace(KEYSPACE, 3).await?.groups;
    let [first, second, new] = groups[..] else {
        return Err(Failure::not_shown(format!("{KEYSPACE} has {} groups instead of 3", groups.len())));
    };
    stage.draw(&[first, second, new]);
    follow_scale(stage, new).await?;
    let took = span(began.elapsed());
    stage.open_diagram_at("a seal", |message: &Message| message.kind == Kind::Move && message.text == "seal").await?;

    stage.next_step();
    let after = groups_of(&parts, &keys).await?;
    for group in groups {
        let had = before.iter().filter(|owner| **owner == group).count();
        let has = after.iter().filter(|owner| **owner == group).count();
        stage.note(format!("{group} had {had} keys and has {has}"));
    }

    // The new group must have about a third of the keys, and no other key may have moved.
    let moved = before.iter().zip(&after).filter(|(old, new)| old != new).count();
    let at_new = after.iter().filter(|group| **group == new).count();
    if moved != at_new || !(KEYS / 5..KEYS / 2).contains(&moved) {
        return Err(Failure::not_shown(format!("{moved} of {KEYS} keys moved, {at_new} of them to {new}")));
    }

    let slots = keys.iter().map(|key| slot_of(key.as_bytes(), Partitioning::default()).0);
    let by_modulo = slots.filter(|slot| slot % 2 != slot % 3).count();

    Ok(format!(
        "{moved} of {KEYS} keys moved in {took}, all to {new}, and every key kept its value. The hash modulo the \
         number of groups would have moved {by_modulo}."
    ))
}

/// Waits until the scale has ended. Marks in the diagram how the new group grows.
async fn follow_scale(stage: &Stage<'_>, new: GroupId) -> Result<(), Failure> {
    let condition = "progress of the scale";
    let mut wait = Wait::new(condition);
    let mut slots = 0;
    loop {
        let has_ended = stage.lab.client().admin().show_keyspace(KEYSPACE).await?.scaling.is_none();
        let map = stage.lab.map().await?;
        let keyspace = map.keyspace_of(new).ok_or_else(|| Failure::not_shown(format!("{new} was removed")))?;
        let owned = keyspace.slots.slots_of(new).count();

        // Progress restarts the time limit.
        if owned > slots {
            for node in map.replicas(new).iter() {
                stage.mark(*node, format!("{new} owns {owned} slots"));
            }
            wait = Wait::new(condition);
            slots = owned;
        }

        if has_ended {
            stage.note(format!("{new} has {slots} of 1,024 slots"));
            return Ok(());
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
    let reads = try_join_all(reads).await?;
    if let Some((key, got)) = keys.iter().zip(&reads).find(|(key, got)| words::value(got) != **key) {
        return Err(Failure::broken(format!("after the scale, {key} has {}", words::value(got))));
    }
    Ok(reads.iter().map(|got| got.receipt.group).collect())
}

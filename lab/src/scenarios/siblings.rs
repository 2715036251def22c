//! `siblings`: concurrent writes of one key become siblings, and a write with their context replaces them.

use super::peers::Peers;
use super::stage::{Failure, Stage};
use super::{Chapter, Scenario};
use crate::fault::Fault;
use bytes::Bytes;

pub(super) const SCENARIO: Scenario = Scenario {
    id: "siblings",
    title: "Siblings and their merge",
    chapter: Chapter::WeakConsistency,
    concept: "Vector clocks",
    text: "A read returns a context: the vector clock of the writes that it has seen. A write replaces only the values \
           that its context covers. Two writes that have not seen each other both stay, as siblings, until a client \
           merges them.",
    steps: &[
        "Write a key of carts (leaderless), and read its context",
        "Cut one replica off, and change the key on both sides with that context",
        "Heal the network, and read the key at every replica",
        "Write the merged value with the context of that read",
    ],
    expected: "Every replica returns both new values and not the old one. After the merge, one value remains.",
    nodes: 3,
    script: |stage| Box::pin(script(stage)),
};

async fn script(stage: &Stage<'_>) -> Result<String, Failure> {
    // All replicas start with one value.
    stage.next_step();
    let carts = Peers::select(stage, "carts").await?;
    let isolated = carts.chosen;
    let other = carts.other;
    carts.write(isolated, "tea", &Bytes::new()).await?;
    let first_context = carts.until_everywhere(&["tea"]).await?;

    // Both writes have the same context. Each replaces the old value, and neither covers the other.
    stage.next_step();
    stage.open_diagram_here();
    stage.lab.begin(Fault::ISOLATE, isolated).await;
    carts.write(isolated, "tea+milk", &first_context).await?;
    carts.write(other, "tea+eggs", &first_context).await?;
    tokio::try_join!(carts.keeps_only(isolated, "tea+milk"), carts.keeps_only(other, "tea+eggs"))?;

    // Repair exchanges the two writes.
    stage.next_step();
    stage.lab.heal().await?;
    carts.until_at(isolated, &["tea+eggs", "tea+milk"]).await?;
    stage.conclude(isolated, "both writes stay, as siblings");
    let siblings_context = carts.until_everywhere(&["tea+eggs", "tea+milk"]).await?;

    // The context of that read covers both siblings.
    stage.next_step();
    carts.write(other, "tea+eggs+milk", &siblings_context).await?;
    carts.until_everywhere(&["tea+eggs+milk"]).await?;
    Ok("Both writes replaced tea, and stayed as the siblings tea+eggs and tea+milk. One write with their context left \
        only tea+eggs+milk."
        .to_owned())
}

//! `old-epoch`: a write of a replaced primary arrives after the election, and the replicas reject it.

use super::stage::{Failure, Stage};
use super::words::{self, span};
use super::{Chapter, Scenario};
use crate::fault::{Direction, Fault, Peers};
use crate::message_recorder::{Kind, Message, Party};
use crate::timers::OLD_EPOCH_DELAY;
use fulcrum_types::{Level, Role};
use std::time::Duration;
use tokio::time::Instant;

pub(super) const SCENARIO: Scenario = Scenario {
    id: "old-epoch",
    title: "A message from an old epoch",
    chapter: Chapter::Replication,
    concept: "Epochs",
    text: "A slow primary looks like a dead one, so the other replicas replace it while its messages are still in \
           flight. Each election begins a higher epoch, and each message carries the epoch of its sender. Replicas \
           reject a lower epoch, so a late write cannot replace a newer one.",
    steps: &[
        "Select the primary of a group of ledger (raft)",
        "Delay its messages by 3 s, and write 2 there",
        "Write 3 at the new primary",
        "Wait until the old write arrives, and read the key",
    ],
    expected: "The late message is rejected for its epoch. The write of 2 is never acknowledged, and the key keeps 3.",
    nodes: 3,
    script: |stage| Box::pin(script(stage)),
};

async fn script(stage: &Stage<'_>) -> Result<String, Failure> {
    let lab = stage.lab;
    stage.next_step();
    let (old_primary, [ledger]) = stage.arrange([("ledger", Role::Primary)]).await?;

    stage.next_step();
    lab.begin(Fault::Delay(Peers::Nodes, Direction::Out, OLD_EPOCH_DELAY), old_primary).await;
    let sent = Instant::now();

    // The third step runs while the old primary's write is still in flight.
    let write_at_new_primary = async {
        let (new_primary, _) = ledger.failover(stage, sent).await?;
        stage.open_diagram_here();
        stage.next_step();
        Ok::<_, Failure>(ledger.write_at(new_primary, &ledger.key, "3").await?)
    };
    let (late_write, new_write) = tokio::join!(ledger.write_at(old_primary, &ledger.key, "2"), write_at_new_primary);
    let Err(error) = late_write else {
        return Err(Failure::not_shown(format!("the write of {old_primary} arrived before the election")));
    };
    let new_receipt = new_write?;
    stage.note(format!("the write of 2 at {old_primary} fails with {}", error.code()));

    stage.next_step();
    // The recording shows whether the new primary has rejected the late write.
    let is_late_write = |message: &Message| {
        message.kind == Kind::Append
            && message.from == Party::Node(old_primary)
            && message.to == Party::Node(new_receipt.replica)
            && message.text.ends_with(" = 2")
    };
    let late = stage.arrival("the old write at the new primary", is_late_write).await?;
    let flight = span(Duration::from_micros(late.arrived.map_or(0, |arrived| arrived.at_us - late.sent.at_us)));
    if !late.is_rejected {
        return Err(Failure::not_shown(format!("the write of {old_primary} arrived before the election")));
    }
    stage.conclude(new_receipt.replica, "the old write has no effect");

    // The rejected write must not have changed the key.
    let got = ledger.read_at(new_receipt.replica, Level::Linearizable, None).await?;
    stage.note(words::read(&got));
    if words::value(&got) != "3" {
        return Err(Failure::broken(format!("after the write of 3, a {}", words::read(&got))));
    }

    Ok(format!(
        "The write of {old_primary} arrived after {flight}, with epoch {}. {} was the primary of epoch {} by then \
         and rejected it. The key still has 3.",
        late.epoch, new_receipt.replica, new_receipt.epoch.0
    ))
}

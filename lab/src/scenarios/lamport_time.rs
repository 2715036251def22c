//! `lamport-time`: Lamport times order all writes, and vector clocks only those of which one has seen the other.

use super::peers::Peers;
use super::stage::{Failure, Stage};
use super::words::list;
use super::{Chapter, Scenario};
use crate::fault::Fault;
use crate::lab::spec;
use crate::message_recorder::{Kind, Message, Party};
use fulcrum_types::{DataId, Level, Mode, NodeId, Receipt, VersionVector};

pub(super) const SCENARIO: Scenario = Scenario {
    id: "lamport-time",
    title: "Lamport time and vector clocks",
    chapter: Chapter::TimeAndOrder,
    concept: "Logical clocks",
    text: "A Lamport clock is one counter per node, which jumps beyond the time of each arriving message. A cause \
           always has a lower time than its effect, but a lower time proves no cause. A vector clock has one counter \
           per replica. If each of two vectors is ahead somewhere, their writes are concurrent.",
    steps: &[
        "Create the keyspace notes (leaderless), and cut one replica off",
        "Write A. Read it at a second replica, and write B there",
        "Write C at the isolated replica, and compare the clocks",
    ],
    expected: "Both clocks put A before B. Lamport time also orders B and C, but their vector clocks show that they \
               are concurrent.",
    nodes: 3,
    script: |stage| Box::pin(script(stage)),
};

const KEYSPACE: &str = "notes";

/// A write with both of its logical times.
struct TimedWrite {
    lamport: u64,
    /// The write itself, and the writes that its client had read.
    vector: VersionVector,
    /// The name of the accepting replica in vector clocks.
    actor: DataId,
}

async fn script(stage: &Stage<'_>) -> Result<String, Failure> {
    stage.next_step();
    // The counters of a new keyspace begin at 0, and the workload does not raise them.
    stage.create(KEYSPACE, spec(Mode::Leaderless, 1)).await?;
    let notes = Peers::select(stage, KEYSPACE).await?;
    let [first, second, isolated] = notes.replicas[..] else {
        return Err(Failure::not_shown(format!("{KEYSPACE} needs 3 replicas")));
    };
    stage.lab.recorder().show_lamport();
    stage.lab.begin(Fault::ISOLATE, isolated).await;

    stage.next_step();
    stage.open_diagram_here();
    let a = read_and_write(stage, &notes, first, "A").await?;
    notes.until_at(second, &["A"]).await?;
    let b = read_and_write(stage, &notes, second, "B").await?;
    notes.until_at(first, &["B"]).await?;

    stage.next_step();
    let c = read_and_write(stage, &notes, isolated, "C").await?;

    // Each vector lists the counters of the three replicas, in the order in which they wrote.
    let clocks_of = |write: &TimedWrite| {
        let vector = list([&a, &b, &c].map(|column| write.vector.get(column.actor)));
        format!("time {}, vector [{vector}]", write.lamport)
    };
    let clocks = format!("A has {}. B has {}. C has {}.", clocks_of(&a), clocks_of(&b), clocks_of(&c));

    let precedes = |earlier: &TimedWrite, later: &TimedWrite| later.vector.covers_all(&earlier.vector);
    if !precedes(&a, &b) || precedes(&b, &a) || a.lamport >= b.lamport {
        return Err(Failure::broken(format!("B has read A, but the clocks do not show it. {clocks}")));
    }
    if precedes(&b, &c) || precedes(&c, &b) || c.lamport >= b.lamport {
        return Err(Failure::not_shown(format!("C was expected to be concurrent and to look earlier. {clocks}")));
    }
    stage.conclude(isolated, format!("C has time {} and B has {}, but C did not cause B", c.lamport, b.lamport));

    Ok(format!(
        "{clocks} Lamport time puts C before B, although C was written last. Only the vectors show that neither has \
         seen the other."
    ))
}

/// Reads the key at a replica, and replaces what that read has returned.
async fn read_and_write(
    stage: &Stage<'_>,
    notes: &Peers<'_>,
    node: NodeId,
    value: &str,
) -> Result<TimedWrite, Failure> {
    let read = notes.read(node, Level::Eventual).await?;
    let mut vector = clock(&notes.write(node, value, &read.context).await?);
    let dot = vector.actors().next().ok_or_else(|| Failure::not_shown("the receipt of a write has no clock"))?;

    // Add the writes that the read has seen. `actors` skips the entry for retired replicas, which stands for no write.
    for read_dot in clock(&read.receipt).actors() {
        vector.observe(read_dot);
    }

    let is_request = |message: &Message| message.kind == Kind::Write && message.to == Party::Node(node);
    let request = stage.arrival("the write in the diagram", is_request).await?;
    Ok(TimedWrite { lamport: request.arrived.map_or(0, |stamp| stamp.lamport), vector, actor: dot.actor })
}

fn clock(receipt: &Receipt) -> VersionVector {
    receipt.quorum.as_ref().map(|quorum| quorum.clock.clone()).unwrap_or_default()
}

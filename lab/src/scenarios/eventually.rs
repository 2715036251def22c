//! `eventually`: measures how long a write needs to reach a replica, without a fault, over slow links and across a
//! partition.

use super::peers::{Peers, values};
use super::stage::{Failure, Stage};
use super::words::{self, list, span};
use super::{Chapter, Scenario};
use crate::Link;
use bytes::Bytes;
use fulcrum_types::Level;
use std::time::Duration;
use tokio::time::Instant;

pub(super) const SCENARIO: Scenario = Scenario {
    id: "eventually",
    title: "How long is eventually",
    chapter: Chapter::WeakConsistency,
    concept: "Convergence",
    text: "Eventual consistency promises that replicas become equal, but not when. It usually takes one message, and \
           has no limit during a partition. A bounded read sets a limit, and fails if the replica cannot prove it.",
    steps: &[
        "Write a key of carts (leaderless), and poll another replica for it",
        "Delay the links to that replica by 300 ms, and repeat this",
        "Cut the replica off, write, and read there: eventual and bounded:500ms",
        "Heal the network, and wait until repair delivers the write",
    ],
    expected: "The write arrives after one message, after the delay, and after the end of the partition. The isolated \
               replica rejects the bounded read.",
    nodes: 3,
    script: |stage| Box::pin(script(stage)),
};

const DELAY: Duration = Duration::from_millis(300);
/// The bound is shorter than the time for which [`Peers::keeps_only`] waits.
const BOUND: Level = Level::Bounded(Duration::from_millis(500));

async fn script(stage: &Stage<'_>) -> Result<String, Failure> {
    // Without a fault, a write needs one message.
    stage.next_step();
    let carts = Peers::select(stage, "carts").await?;
    let reader = carts.chosen;
    let (healthy, context) = measure_propagation(stage, &carts, "1", &Bytes::new()).await?;

    // Slow links add their delay.
    stage.next_step();
    stage.open_diagram_here();
    stage.lab.set_links(stage.lab.links_to(reader), Link::Slow(DELAY));
    let (slow, context) = measure_propagation(stage, &carts, "2", &context).await?;
    if slow < DELAY {
        return Err(Failure::not_shown(format!("the write arrived after {} despite the delay", span(slow))));
    }

    // During a partition, the replica keeps the old value. It cannot prove a bound, so it rejects the bounded read.
    stage.next_step();
    stage.lab.isolate(reader);
    let sent = Instant::now();
    carts.write(carts.other, "3", &context).await?;
    carts.keeps_only(reader, "2").await?;
    match carts.read(reader, BOUND).await {
        Err(error) => stage.note(format!("{BOUND} read at {reader} fails with {}", words::error(&error))),
        Ok(read) => {
            let found = list(values(&read));
            return Err(Failure::broken(format!("a {BOUND} read at the isolated {reader} returned {found}")));
        }
    }

    // The message of the write is lost, so repair must deliver it.
    stage.next_step();
    stage.lab.heal().await?;
    let healed = Instant::now();
    carts.until_at(reader, &["3"]).await?;
    let cut = span(sent.elapsed());
    let repair = span(healed.elapsed());
    let healthy = span(healthy);
    let slow = span(slow);
    stage.note(format!("{reader} returns 3, {repair} after the end of the partition"));

    Ok(format!(
        "{reader} returned a new value after {healthy} without a fault, after {slow} over slow links, and after {cut} \
         with a partition. Repair needed {repair} of that."
    ))
}

/// Writes a value at one replica. Returns the time until the chosen replica returns it, and its context.
async fn measure_propagation(
    stage: &Stage<'_>,
    carts: &Peers<'_>,
    value: &str,
    context: &Bytes,
) -> Result<(Duration, Bytes), Failure> {
    let sent = Instant::now();
    carts.write(carts.other, value, context).await?;
    let context = carts.until_at(carts.chosen, &[value]).await?;
    let took = sent.elapsed();
    stage.note(format!("{} returns {value} after at most {}", carts.chosen, span(took)));
    Ok((took, context))
}

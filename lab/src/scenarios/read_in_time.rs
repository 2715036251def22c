//! `read-in-time`: the same read gets different levels, depending on what can arrive within its latency target.

use super::stage::{Caller, Failure, Stage, Wait};
use super::target::{POLL, Target};
use super::words::{self, span};
use super::{Chapter, Scenario};
use crate::fault::{Fault, ZoneFault};
use crate::lab::faults::Part;
use crate::local_cluster::{Topology, Zone};
use fulcrum_client::{Error, GetResult};
use fulcrum_types::{Level, LoweredBy, Role};
use std::time::Duration;
use tokio::time::Instant;

pub(super) const SCENARIO: Scenario = Scenario {
    id: "read-in-time",
    title: "The strongest read in time",
    chapter: Chapter::Cap,
    concept: "Latency target",
    text: "Consistency costs latency even without a partition. Each read here has the options `--level linearizable \
           --accept bounded:1s --accept eventual --within 20ms`. The router returns the strongest level that can \
           arrive in time. The receipt says why it was lowered: distance, silence or lag. The target is no \
           deadline, so a response can be later.",
    steps: &[
        "Move the zones 30 to 80 ms apart, with a primary of ledger (raft) in b",
        "Read near the primary in b, and far from it in c",
        "Cut zone b off, and read there again",
    ],
    expected: "The near client gets linearizable, and the far client gets bounded. In the partition, the near client \
               gets eventual instead of an error.",
    nodes: 3,
    script: |stage| Box::pin(script(stage)),
};

const LATENCY_TARGET: Duration = Duration::from_millis(20);
const BOUNDED: Level = Level::Bounded(Duration::from_secs(1));

async fn script(stage: &Stage<'_>) -> Result<String, Failure> {
    let lab = stage.lab;
    // The primary is in the zone of the near client.
    stage.next_step();
    let (_, [ledger]) = stage.arrange_among(&lab.nodes_in(Zone::B), [("ledger", Role::Primary)]).await?;
    let [near, far] = stage.callers(["near client", "far client"]).await?;
    lab.set_topology(Topology::ThreeRegions);

    // Only the near client reaches the primary within the latency target.
    stage.next_step();
    stage.open_diagram_here();
    let near_result = read_until(stage, &near, &ledger, |got| got.receipt.achieved == Level::Linearizable).await?;
    stage.mark(near.party, &near_result);
    let is_too_far = |got: &GetResult| {
        got.receipt.achieved.name() == BOUNDED.name() && got.receipt.lowered == Some(LoweredBy::Distance)
    };
    let far_result = read_until(stage, &far, &ledger, is_too_far).await?;
    stage.mark(far.party, &far_result);

    // Without the other zones, the primary loses its lease, and soon cannot prove a bound either.
    stage.next_step();
    lab.begin(Fault::Zone(ZoneFault::Partitioned), Part::Zone(Zone::B)).await;
    let cut_off = read_until(stage, &near, &ledger, |got| got.receipt.achieved == Level::Eventual).await?;
    stage.conclude(near.party, &cut_off);

    Ok(format!(
        "The near client got {near_result}. The far client got {far_result}. In the partition, the near client \
         got {cut_off}. No read failed."
    ))
}

/// Repeats the read until it has the expected level, and describes that response. A router must first measure its
/// distances, and a lease must end. The diagram hides the reads during this wait. No read may fail.
async fn read_until(
    stage: &Stage<'_>,
    caller: &Caller,
    ledger: &Target,
    is_expected: impl Fn(&GetResult) -> bool,
) -> Result<String, Failure> {
    let poll_key = ledger.new_key(POLL);
    let wait = Wait::new("a read at the expected level");
    loop {
        wait.pause().await?;
        if !is_expected(&read(caller, ledger, &poll_key).await?) {
            continue;
        }

        // Repeat the read with the key that the diagram shows.
        let began = Instant::now();
        let got = read(caller, ledger, &ledger.key).await?;
        if is_expected(&got) {
            let took = span(began.elapsed());
            let reason = got.receipt.lowered.map(|reason| format!(", lowered by {reason}")).unwrap_or_default();
            stage.note(words::read(&got));
            return Ok(format!("{} in {took}{reason}", got.receipt.achieved.name()));
        }
    }
}

/// Reads `key` with the options that the scenario's text names.
async fn read(caller: &Caller, ledger: &Target, key: &str) -> Result<GetResult, Error> {
    let keyspace = caller.client.keyspace(ledger.keyspace.clone());
    keyspace
        .get(key)
        .at(Level::Linearizable)
        .or_at(BOUNDED)
        .or_at(Level::Eventual)
        .latency_target(LATENCY_TARGET)
        .send()
        .await
}

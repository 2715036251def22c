//! `fast-clock`: under `last_writer_wins`, a replica whose wall clock is ahead wins against a later write.

use super::peers::Peers;
use super::stage::{Failure, Stage};
use super::words::span;
use super::{Chapter, Scenario};
use crate::fault::Fault;
use crate::lab::spec;
use bytes::Bytes;
use fulcrum_client::KeyspaceSpec;
use fulcrum_types::Mode;
use std::time::Duration;
use tokio::time::Instant;

pub(super) const SCENARIO: Scenario = Scenario {
    id: "fast-clock",
    title: "A fast clock wins",
    chapter: Chapter::TimeAndOrder,
    concept: "Wall clocks",
    text: "With last_writer_wins, wall clocks order concurrent writes, and only the last one stays. A clock that is \
           ahead makes an earlier write look later, so the replicas drop the write that really was the last. This \
           keyspace has 2 replicas, because a majority of 3 would correct the clock.",
    steps: &[
        "Create the keyspace prices (leaderless, last_writer_wins, 2 replicas)",
        "Cut a replica off. Write there, and 1 s later on the other side. Heal",
        "Set the clock of that replica 1 h ahead, and repeat this",
    ],
    expected: "With correct clocks, the later write wins. With the fast clock, the earlier write wins.",
    nodes: 3,
    script: |stage| Box::pin(script(stage)),
};

const KEYSPACE: &str = "prices";
const CLOCK_JUMP_S: i64 = 3600;

async fn script(stage: &Stage<'_>) -> Result<String, Failure> {
    // Two replicas have no majority that could correct a clock.
    stage.next_step();
    let options = KeyspaceSpec {
        conflicts: Some("last_writer_wins".to_owned()),
        replication_factor: Some(2),
        ..spec(Mode::Leaderless, 1)
    };
    stage.create(KEYSPACE, options).await?;
    let prices = Peers::select(stage, KEYSPACE).await?;

    // With correct clocks, the later write (11) wins.
    stage.next_step();
    write_on_both_sides(stage, &prices, ["10", "11"], &Bytes::new()).await?;
    stage.lab.heal().await?;
    let context = prices.until_everywhere(&["11"]).await?;

    // With the fast clock, the earlier write (20) has the higher timestamp.
    stage.next_step();
    stage.open_diagram_here();
    stage.lab.begin(Fault::JumpClock(CLOCK_JUMP_S), prices.chosen).await;
    let later_by = write_on_both_sides(stage, &prices, ["20", "21"], &context).await?;
    stage.lab.heal().await?;
    prices.until_at(prices.other, &["20"]).await?;
    stage.conclude(prices.other, "21 was written later, and is lost");
    prices.until_everywhere(&["20"]).await?;

    Ok(format!(
        "With correct clocks, the later write won. With the clock of {} 1 h ahead, every replica dropped an \
         acknowledged write that was {} later.",
        prices.chosen,
        span(later_by)
    ))
}

/// Isolates the chosen replica, writes there, and then writes on the other side. Returns the time between the writes.
async fn write_on_both_sides(
    stage: &Stage<'_>,
    prices: &Peers<'_>,
    [earlier, later]: [&str; 2],
    context: &Bytes,
) -> Result<Duration, Failure> {
    stage.lab.begin(Fault::ISOLATE, prices.chosen).await;
    prices.write(prices.chosen, earlier, context).await?;
    let acknowledged = Instant::now();
    prices.keeps_only(prices.chosen, earlier).await?;
    let later_by = acknowledged.elapsed();
    prices.write(prices.other, later, context).await?;
    prices.until_at(prices.other, &[later]).await?;
    Ok(later_by)
}

//! `stale-read`: a backup proves a staleness bound, whatever its wall clock shows.

use super::stage::{Failure, Stage};
use super::target::Target;
use super::words::{self, span};
use super::{Chapter, Scenario};
use crate::fault::{Direction, Fault, Peers};
use fulcrum_types::{Level, NodeId, Role};
use std::time::Duration;

pub(super) const SCENARIO: Scenario = Scenario {
    id: "stale-read",
    title: "A stale read and its receipt",
    chapter: Chapter::TimeAndOrder,
    concept: "Time",
    text: "A bounded read accepts a value up to a given age, so a backup can answer it alone. Its receipt states how \
           old the value can be. The backup measures that with its monotonic clock, so a wrong time of day adds \
           nothing. The bound varies with the time since the last message from the primary.",
    steps: &[
        "Delay the link to a backup of feed (async) by 150 ms",
        "Write a key, and read it from that backup at the level bounded:500ms",
        "Set the wall clock of the backup 1 h ahead, and repeat both",
    ],
    expected: "Both reads return an old value. Both receipts state an age of at most 500 ms, and the measured age is \
               within it.",
    nodes: 3,
    script: |stage| Box::pin(script(stage)),
};

const DELAY: Duration = Duration::from_millis(150);
const BOUND: Duration = Duration::from_millis(500);
/// Time between the write and the read. It makes the value measurably stale.
const READ_AFTER: Duration = Duration::from_millis(50);
const CLOCK_JUMP_S: i64 = 3600;

async fn script(stage: &Stage<'_>) -> Result<String, Failure> {
    stage.next_step();
    let (backup, [feed]) = stage.arrange([("feed", Role::Backup)]).await?;
    stage.open_diagram_here();
    stage.lab.begin(Fault::Delay(Peers::Node(backup), Direction::Out, DELAY), feed.primary).await;

    stage.next_step();
    let (value, bound_before_jump) = read_old_value(stage, &feed, backup, 1).await?;

    stage.next_step();
    stage.lab.begin(Fault::JumpClock(CLOCK_JUMP_S), backup).await;
    let (_, bound_after_jump) = read_old_value(stage, &feed, backup, value).await?;

    Ok(format!(
        "Both reads returned an old value. The receipt proved at most {} with a correct clock, and at most {} with a \
         clock that was 1 h ahead.",
        span(bound_before_jump),
        span(bound_after_jump)
    ))
}

/// Reads a stale value and checks its receipt. Returns the newest value and the proved bound.
async fn read_old_value(
    stage: &Stage<'_>,
    feed: &Target,
    backup: NodeId,
    last_value: u64,
) -> Result<(u64, Duration), Failure> {
    // After this pause, the backup's proof consists only of heartbeats that were sent after the last fault began.
    stage.linger().await;
    let stale = feed.stale_read(backup, Level::Bounded(BOUND), last_value, READ_AFTER).await?;
    let new = stale.new_value;
    let age = span(stale.age);
    let read = words::read(&stale.got);
    stage.note(format!("the client sets {} to {new} ({})", feed.key, words::write_receipt(&stale.write_receipt)));
    stage.note(format!("{age} later, a {read}"));

    // The proved bound must cover the measured age, and stay within the requested bound.
    match stale.got.receipt.staleness {
        Some(bound) if (stale.age..=BOUND).contains(&bound) => {
            stage.mark(backup, format!("receipt: at most {} old", span(bound)));
            Ok((new, bound))
        }
        _ => Err(Failure::broken(format!("{age} after the client wrote {new}, a {read}"))),
    }
}

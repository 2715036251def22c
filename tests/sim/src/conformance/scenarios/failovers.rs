//! Scenarios in which replicas crash.

use super::harness::{FAILOVER_MAX, Harness};
use super::{Anomaly, Outcome};
use crate::environment::network::Quality;
use crate::environment::time::{MS, SEC, Time};
use crate::world::{SimulationEvent, World};
use fulcrum_replication::ordered::Body;
use fulcrum_types::Level;
use std::time::Duration;

/// How long the `late_votes` scenario keeps delaying votes.
const VOTES_DELAYED_FOR: Time = 20 * SEC;

/// One client reads a newly written value. After a failover, a second client reads the previous value of the same key.
pub(super) fn old_value(harness: &mut Harness) -> Outcome {
    let bounded = Level::Bounded(Duration::from_secs(1));
    let old = harness.primary()?;
    harness.isolate(old);
    harness.write(old, "2")?;
    let (first, receipt) = harness.read(old, bounded)?;
    harness.crash(old);
    let new = harness.await_new_primary(old)?;
    let (second, _) = harness.read(new, bounded)?;
    if first != "2" || second != "1" {
        return Ok(None);
    }

    let Err(level_error) = harness.try_read(new, Level::Linearizable, None) else {
        return Err("a linearizable read succeeded, although the mode cannot promise it".into());
    };
    let Err(session_error) = harness.try_read(new, bounded, Some(receipt.position())) else {
        return Err("the first client can continue its session, although its history is lost".into());
    };
    Ok(Some(Anomaly {
        what: "the second client reads 1 after the first client has read 2".into(),
        reported_by: format!(
            "{} for the first client's session, and {} for linearizable reads",
            session_error.code(),
            level_error.code()
        ),
    }))
}

/// Two of a group's four replicas crash at once. Groups have four replicas while one replica is being replaced.
pub(super) fn two_of_four(harness: &mut Harness) -> Outcome {
    let old = harness.primary()?;
    let backup = harness.last_backup()?;
    let survivor = harness.other_replicas(old)[0];
    harness.crash(old);
    harness.crash(backup);
    if harness.accepts_writes_within(FAILOVER_MAX) {
        return Ok(None);
    }

    let response = harness.try_write_to(0, survivor, "2", SEC);
    harness.restart(backup);
    harness.expect_recovery(response, "two of four replicas are no majority")
}

/// Delays every vote until the candidate has begun its next election. No message is lost.
pub(super) fn late_votes(harness: &mut Harness) -> Outcome {
    let old = harness.primary()?;
    let backup = harness.last_backup()?;

    // Delay messages by at least 2 ms, so that they are still queued when `delay_votes` inspects the queue.
    harness.world.network.quality = Quality { delay_min: 2 * MS, delay_max: 4 * MS, ..Quality::GOOD };
    harness.crash(old);
    harness.log("from now on, every vote arrives after its election has timed out");
    let until = harness.world.now + VOTES_DELAYED_FOR;
    while harness.world.now < until && harness.world.failure.is_none() {
        delay_votes(&mut harness.world);
    }

    let group = harness.world.plan.groups[0].group;
    let epoch = harness.world.status(group, backup).map_or(0, |status| status.epoch.0);
    harness.log(format!("epoch {epoch} has begun"));
    if harness.primary().is_ok() {
        return Ok(None);
    }

    let response = harness.try_write_to(0, backup, "2", 500 * MS);
    harness.log("votes arrive in time again");
    harness.expect_recovery(response, "no election succeeds while all votes are late")
}

/// Runs the simulation for one millisecond. Delays each vote until its candidate has moved on to a later epoch.
fn delay_votes(world: &mut World) {
    let end = world.now + MS;
    let due: Vec<_> = std::iter::from_fn(|| world.queue.next(end)).collect();
    for (at, event) in due {
        let is_delayed = match &event {
            SimulationEvent::Peer { to, group, message, .. } if matches!(message.body, Body::Vote { .. }) => {
                let candidate = world.status(*group, *to);
                candidate.is_some_and(|status| status.epoch <= message.header.epoch)
            }
            _ => false,
        };
        world.queue.at(if is_delayed { at + 100 * MS } else { at }, event);
    }
    world.run_until(end);
}

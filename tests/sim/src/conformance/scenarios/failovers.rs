//! Scenarios in which replicas crash.

use super::stage::{FAILOVER_MAX, RECOVERED_WITHIN, Stage};
use super::{Anomaly, Outcome};
use crate::environment::network::Quality;
use crate::environment::time::{MS, SEC, Time};
use crate::world::{SimulationEvent, World};
use fulcrum_replication::ordered::Body;
use fulcrum_types::{Level, LogPosition, NodeId};
use std::time::Duration;

/// How long the `late_votes` scenario keeps delaying votes.
const VOTES_DELAYED_FOR: Time = 20 * SEC;

/// The primary acknowledges a write that no backup receives, and crashes.
pub(super) fn lost_tail(stage: &mut Stage) -> Outcome {
    let old = stage.primary()?;
    stage.isolate(old);
    let lost = stage.write(old, "2")?.position();
    stage.crash(old);
    let new = stage.next_primary(old)?;
    let (value, _) = stage.read(new, Level::Session)?;
    if value == "2" {
        return Ok(None);
    }
    stage.restore();
    stage.log(format!("{old} starts again"));
    let start = SimulationEvent::Start(old);
    stage.world.queue.at(stage.world.now + MS, start);
    let due = stage.world.now + RECOVERED_WITHIN;
    while stage.world.now < due && stage.world.failure.is_none() {
        stage.pass(10 * MS);
        if let Some(reported_by) = certificate(&stage.world, old, lost) {
            let what = format!("the value is {value}, although a client was told that 2 is written");
            return Ok(Some(Anomaly { what, reported_by }));
        }
    }
    Err(format!("no loss certificate lists entry {lost}"))
}

/// Describes the loss certificate on a node that lists this entry.
fn certificate(world: &World, node: NodeId, lost: LogPosition) -> Option<String> {
    let certificates = world.hosts[&node].node.as_ref()?.certificates().ok()?;
    let mut diverged = certificates.iter().flat_map(|certificate| &certificate.diverged);
    let record = diverged.find(|record| record.entries.iter().any(|entry| entry.position == lost))?;
    let from = record.old_epoch;
    let to = record.new_epoch;
    Some(format!("loss certificate on {node}: the failover from {from} to {to} lost entry {lost}"))
}

/// One client reads a newly written value. After a failover, a second client reads the previous value of the same key.
pub(super) fn old_value(stage: &mut Stage) -> Outcome {
    let bounded = Level::Bounded(Duration::from_secs(1));
    let old = stage.primary()?;
    stage.isolate(old);
    stage.write(old, "2")?;
    let (first, receipt) = stage.read(old, bounded)?;
    stage.crash(old);
    let new = stage.next_primary(old)?;
    let (second, _) = stage.read(new, bounded)?;
    if (first.as_str(), second.as_str()) != ("2", "1") {
        return Ok(None);
    }
    let strict = stage.try_read(new, Level::Linearizable, None);
    let Err(illegal) = strict else {
        return Err("a linearizable read succeeded, although the mode cannot promise it".into());
    };
    let Err(lost) = stage.try_read(new, bounded, Some(receipt.position())) else {
        return Err("the first client can continue its session, although its history is lost".into());
    };
    Ok(Some(Anomaly {
        what: "the second client reads 1 after the first client has read 2".into(),
        reported_by: format!(
            "{} for the first client's session, and {} for linearizable reads",
            lost.code(),
            illegal.code()
        ),
    }))
}

/// The primary crashes while no node reaches the metadata store.
pub(super) fn store_outage(stage: &mut Stage) -> Outcome {
    let old = stage.primary()?;
    let backup = stage.last_backup()?;
    stage.log("the metadata store fails");
    stage.world.metadata.is_unreachable = true;
    stage.crash(old);
    if stage.accepts_writes_within(FAILOVER_MAX) {
        return Ok(None);
    }
    let response = stage.try_write_to(0, backup, "2", SEC);
    stage.log("the metadata store works again");
    stage.world.metadata.is_unreachable = false;
    stage.recover(response, "no failover until the metadata store is back")
}

/// Two of a group's four replicas crash at once. Groups have four replicas while one replica is being replaced.
pub(super) fn two_of_four(stage: &mut Stage) -> Outcome {
    let old = stage.primary()?;
    let backup = stage.last_backup()?;
    let left = stage.others(old)[0];
    stage.crash(old);
    stage.crash(backup);
    if stage.accepts_writes_within(FAILOVER_MAX) {
        return Ok(None);
    }
    let response = stage.try_write_to(0, left, "2", SEC);
    stage.log(format!("{backup} starts again"));
    let start = SimulationEvent::Start(backup);
    stage.world.queue.at(stage.world.now + MS, start);
    stage.recover(response, "two of four replicas are no majority")
}

/// Delays every vote until the candidate has begun its next election. No message is lost.
pub(super) fn late_votes(stage: &mut Stage) -> Outcome {
    let old = stage.primary()?;
    let backup = stage.last_backup()?;
    // Delay messages by at least 2 ms, so that they are still queued when `delay_votes` inspects the queue.
    stage.world.network.quality = Quality { delay_min: 2 * MS, delay_max: 4 * MS, ..Quality::GOOD };
    stage.crash(old);
    stage.log("from now on, every vote arrives after its election has timed out");
    let until = stage.world.now + VOTES_DELAYED_FOR;
    while stage.world.now < until && stage.world.failure.is_none() {
        delay_votes(&mut stage.world);
    }
    let group = stage.world.plan.groups[0].group;
    let epoch = stage.world.status(group, backup).map_or(0, |status| status.epoch.0);
    stage.log(format!("epoch {epoch} has begun"));
    if stage.primary().is_ok() {
        return Ok(None);
    }
    let response = stage.try_write_to(0, backup, "2", 500 * MS);
    stage.log("votes arrive in time again");
    stage.recover(response, "no election succeeds while all votes are late")
}

/// Runs the simulation for one millisecond. Delays each vote until its candidate has moved on to a later epoch.
fn delay_votes(world: &mut World) {
    let end = world.now + MS;
    let due: Vec<_> = std::iter::from_fn(|| world.queue.next(end)).collect();
    for (at, event) in due {
        let waits = match &event {
            SimulationEvent::Peer { to, group, message, .. } if matches!(message.body, Body::Vote { .. }) => {
                let candidate = world.status(*group, *to);
                candidate.is_some_and(|status| status.epoch <= message.header.epoch)
            }
            _ => false,
        };
        world.queue.at(if waits { at + 100 * MS } else { at }, event);
    }
    world.run_until(end);
}

//! Scenarios in which links fail.

use super::stage::{FAILOVER_MAX, Stage};
use super::{Anomaly, Outcome};
use crate::environment::time::{MS, SEC};
use fulcrum_types::Level;

/// A client reads at a backup that is partitioned from its primary.
pub(super) fn stale_read(stage: &mut Stage) -> Outcome {
    let primary = stage.primary()?;
    let backup = stage.last_backup()?;
    stage.isolate(backup);
    stage.write(primary, "2")?;
    let acknowledged = stage.world.now;
    stage.pass(200 * MS);
    let age = u128::from((stage.world.now - acknowledged) / MS);
    let (value, receipt) = stage.read(backup, Level::Eventual)?;
    if value == "2" {
        return Ok(None);
    }
    let reported_by = match receipt.staleness.map(|bound| bound.as_millis()) {
        Some(bound) if bound < age => {
            return Err(format!("the receipt says {bound} ms, but the value is stale for {age} ms"));
        }
        Some(bound) => format!("receipt: the value may be {bound} ms old"),
        None => "receipt: the age of the value is unknown".to_owned(),
    };
    Ok(Some(Anomaly { what: format!("the value is {value}, {age} ms after 2 was written"), reported_by }))
}

/// A partition isolates the primary. The other replicas elect a new primary.
pub(super) fn minority_side(stage: &mut Stage) -> Outcome {
    let old = stage.primary()?;
    stage.isolate(old);
    let new = stage.next_primary(old)?;
    let minority = stage.try_write_to(0, old, "2", SEC);
    stage.write(new, "3")?;
    Ok(minority.err().map(|error| Anomaly {
        what: format!("only the majority accepts writes; {old} does not"),
        reported_by: format!("the error {} to the client of {old}", error.code()),
    }))
}

/// The primary crashes. Of the other four replicas, only one (the hub) still reaches the rest. The hub lacks the last
/// write.
pub(super) fn partial_links(stage: &mut Stage) -> Outcome {
    let old = stage.primary()?;
    let hub = stage.last_backup()?;
    stage.cut(old, hub);
    stage.log(format!("the link between {old} and {hub} fails"));
    // Ignore the result. In `sync` mode, the write never completes: the primary waits for an acknowledgement from the
    // disconnected `hub` node until the primary crashes.
    let _ = stage.try_write_to(0, old, "2", 300 * MS);
    let leaves: Vec<_> = stage.others(old).into_iter().filter(|node| *node != hub).collect();
    for (number, leaf) in leaves.iter().enumerate() {
        for other in &leaves[number + 1..] {
            stage.cut(*leaf, *other);
        }
    }
    stage.log(format!("of the other nodes, only {hub} reaches all others"));
    stage.crash(old);
    if stage.accepts_writes_within(FAILOVER_MAX) {
        return Ok(None);
    }
    let response = stage.try_write_to(0, hub, "3", SEC);
    stage.restore();
    stage.recover(response, "no primary while one replica connects the others")
}

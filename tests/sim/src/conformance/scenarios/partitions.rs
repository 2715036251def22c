//! Scenarios in which links fail.

use super::harness::{FAILOVER_MAX, Harness};
use super::{Anomaly, Outcome};
use crate::environment::time::{MS, SEC};
use fulcrum_types::Level;

/// A client reads at a backup that is partitioned from its primary.
pub(super) fn stale_read(harness: &mut Harness) -> Outcome {
    let primary = harness.primary()?;
    let backup = harness.last_backup()?;
    harness.isolate(backup);
    harness.write(primary, "2")?;
    let acknowledged = harness.world.now;
    harness.run_for(200 * MS);

    let age = u128::from((harness.world.now - acknowledged) / MS);
    let (value, receipt) = harness.read(backup, Level::Eventual)?;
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
pub(super) fn minority_side(harness: &mut Harness) -> Outcome {
    let old = harness.primary()?;
    harness.isolate(old);
    let new = harness.await_new_primary(old)?;
    let minority = harness.try_write_to(0, old, "2", SEC);
    harness.write(new, "3")?;
    Ok(minority.err().map(|error| Anomaly {
        what: format!("only the majority accepts writes; {old} does not"),
        reported_by: format!("the error {} to the client of {old}", error.code()),
    }))
}

/// The primary crashes. Of the other four replicas, only one (the hub) still reaches the rest. The hub lacks the last
/// write.
pub(super) fn partial_links(harness: &mut Harness) -> Outcome {
    let old = harness.primary()?;
    let hub = harness.last_backup()?;
    harness.cut_link(old, hub);
    harness.log(format!("the link between {old} and {hub} fails"));
    // Ignore the result. In `sync` mode, the write never completes: the primary waits for an acknowledgement from the
    // disconnected `hub` node until the primary crashes.
    let _ = harness.try_write_to(0, old, "2", 300 * MS);

    let leaves: Vec<_> = harness.other_replicas(old).into_iter().filter(|node| *node != hub).collect();
    for (number, leaf) in leaves.iter().enumerate() {
        for other in &leaves[number + 1..] {
            harness.cut_link(*leaf, *other);
        }
    }
    harness.log(format!("of the other nodes, only {hub} reaches all others"));
    harness.crash(old);
    if harness.accepts_writes_within(FAILOVER_MAX) {
        return Ok(None);
    }

    let response = harness.try_write_to(0, hub, "3", SEC);
    harness.heal_links();
    harness.expect_recovery(response, "no primary while one replica connects the others")
}

//! Scenarios in which links fail.

use super::harness::{FAILOVER_MAX, Harness};
use super::{Anomaly, Outcome};
use crate::environment::time::{MS, SEC};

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

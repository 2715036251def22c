//! Scenarios of the ordered modes.

use super::harness::{FAILOVER_MAX, Harness};
use super::{Anomaly, Outcome, SLOW_CLOCK_PPM, Scenario};
use crate::environment::time::{MS, SEC};
use crate::plan::Profile;
use fulcrum_types::Level;
use std::time::Duration;

/// The scenarios of the ordered modes.
pub(super) static ALL: [Scenario; 4] = [
    Scenario {
        id: "old-value",
        title: "after a failover, a client reads an older value than another client before",
        replicas: 3,
        quorums: None,
        script: old_value,
    },
    Scenario {
        id: "two-of-four",
        title: "two of four replicas crash",
        replicas: 4,
        quorums: None,
        script: two_of_four,
    },
    Scenario {
        id: "partial-links",
        title: "only one replica reaches the others, and it lacks the last write",
        replicas: 5,
        quorums: None,
        script: partial_links,
    },
    Scenario {
        id: "slow-clock",
        title: "the clock of a partitioned primary is slower than the drift bound allows",
        replicas: 3,
        quorums: None,
        script: slow_clock,
    },
];

/// One client reads a newly written value. After a failover, a second client reads the previous value of the same key.
fn old_value(harness: &mut Harness) -> Outcome {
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
fn two_of_four(harness: &mut Harness) -> Outcome {
    let old = harness.primary()?;
    let backup = harness.last_backup()?;
    let survivor = harness.other_replicas(old)[0];
    harness.crash(old);
    harness.crash(backup);
    if harness.accepts_writes_within(FAILOVER_MAX) {
        return Ok(None);
    }

    let response = harness.try_write(survivor, "2", SEC);
    harness.restart(backup);
    harness.expect_recovery(response, "two of four replicas are no majority")
}

/// The primary crashes. Of the other four replicas, only one (the hub) still reaches the rest. The hub lacks the last
/// write.
fn partial_links(harness: &mut Harness) -> Outcome {
    let old = harness.primary()?;
    let hub = harness.last_backup()?;
    harness.cut_link(old, hub);
    harness.log(format!("the link between {old} and {hub} fails"));
    // Ignore the result. In `sync` mode, the write never completes: the primary waits for an acknowledgement from the
    // disconnected `hub` node until the primary crashes.
    let _ = harness.try_write(old, "2", 300 * MS);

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

    let response = harness.try_write(hub, "3", SEC);
    harness.heal_links();
    harness.expect_recovery(response, "no primary while one replica connects the others")
}

/// A partitioned primary has a very slow clock. It therefore still considers its lease valid after a new primary has
/// begun to serve.
fn slow_clock(harness: &mut Harness) -> Outcome {
    let old = harness.primary()?;
    harness.isolate(old);

    // This scenario deliberately makes two primaries hold a lease at once. Switch to the profile in which the
    // simulation does not report that as a violation.
    harness.world.plan.profile = Profile::BeyondBound;
    if let Some(host) = harness.world.hosts.get_mut(&old) {
        host.clock.set_rate(harness.world.now, SLOW_CLOCK_PPM);
    }
    harness.log(format!("the clock of {old} runs at a tenth of its speed"));

    let new = harness.await_new_primary(old)?;
    harness.write(new, "2")?;
    harness.run_for(200 * MS);

    let level = if harness.world.plan.mode.may_lose_writes() {
        Level::Bounded(Duration::from_millis(100))
    } else {
        Level::Linearizable
    };
    let (value, receipt) = harness.read(old, level)?;
    if value == "2" {
        return Ok(None);
    }

    Ok(Some(Anomaly {
        what: format!("a {} read returns {value} after 2 was written", level.name()),
        reported_by: format!(
            "nothing: the receipt claims a valid {}, which assumes that clock rates differ by at most 1 %",
            receipt.basis.name()
        ),
    }))
}

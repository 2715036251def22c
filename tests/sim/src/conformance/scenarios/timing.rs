//! Scenarios with slow machines and clocks.

use super::harness::Harness;
use super::{Anomaly, Outcome};
use crate::environment::time::{MS, SEC, Time};
use crate::plan::Profile;
use fulcrum_types::Level;
use std::time::Duration;

/// How long the scenario keeps writing after it has paused a backup.
const WRITES_FOR: Time = 3 * SEC;
/// A write that takes longer than this counts as delayed. The limit is half the time after which a silent backup is
/// removed from the in-sync set.
pub(super) const WRITE_DELAY_MAX: Time = 500 * MS;
/// Rate error of the slow clock, in ppm: it runs at a tenth of normal speed. The drift bound allows only 10,000 ppm
/// between two clocks.
pub(super) const SLOW_CLOCK_PPM: i64 = -900_000;

/// A backup is paused, as by SIGSTOP, while a client writes.
pub(super) fn slow_replica(harness: &mut Harness) -> Outcome {
    let primary = harness.primary()?;
    let slow = harness.last_backup()?;
    harness.world.pause(slow, 3_600 * SEC);
    harness.log(format!("{slow} is paused; a client writes for {} s", WRITES_FOR / SEC));

    let until = harness.world.now + WRITES_FOR;
    let mut longest = 0;
    while harness.world.now < until && harness.world.failure.is_none() {
        longest = longest.max(harness.time_write(primary, "2")?);
        harness.run_for(20 * MS);
    }
    harness.log(format!("the slowest write took {} ms", longest / MS));
    if longest <= WRITE_DELAY_MAX {
        return Ok(None);
    }

    let receipt = harness.write(primary, "3")?;
    if receipt.acknowledged_by.contains(&slow) {
        return Err(format!("a receipt names {slow}, which is paused"));
    }
    Ok(Some(Anomaly {
        what: format!("a write waited {} ms for {slow}", longest / MS),
        reported_by: format!("receipts, which no longer name {slow}"),
    }))
}

/// A partitioned primary has a very slow clock. It therefore still considers its lease valid after a new primary has
/// begun to serve.
pub(super) fn slow_clock(harness: &mut Harness) -> Outcome {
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

//! Scenarios with slow machines and clocks.

use super::stage::Stage;
use super::{Anomaly, Outcome};
use crate::environment::time::{MS, SEC, Time};
use crate::plan::Profile;
use fulcrum_types::Level;
use std::time::Duration;

/// How long the scenario keeps writing after it has paused a backup.
const WRITES_FOR: Time = 3 * SEC;
/// A write that takes longer than this counts as delayed. The limit is half the time after which a silent backup is
/// removed from the in-sync set.
pub(super) const DELAYED_ABOVE: Time = 500 * MS;
/// Rate error of the slow clock, in ppm: it runs at a tenth of normal speed. The drift bound allows only 10,000 ppm
/// between two clocks.
pub(super) const SLOW_PPM: i64 = -900_000;

/// A backup is paused, as by SIGSTOP, while a client writes.
pub(super) fn slow_replica(stage: &mut Stage) -> Outcome {
    let primary = stage.primary()?;
    let slow = stage.last_backup()?;
    stage.world.pause(slow, 3_600 * SEC);
    stage.log(format!("{slow} is paused; a client writes for {} s", WRITES_FOR / SEC));
    let until = stage.world.now + WRITES_FOR;
    let mut longest = 0;
    while stage.world.now < until && stage.world.failure.is_none() {
        longest = longest.max(stage.time_write(primary, "2")?);
        stage.pass(20 * MS);
    }
    stage.log(format!("the slowest write took {} ms", longest / MS));
    if longest <= DELAYED_ABOVE {
        return Ok(None);
    }
    let receipt = stage.write(primary, "3")?;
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
pub(super) fn slow_clock(stage: &mut Stage) -> Outcome {
    let old = stage.primary()?;
    stage.isolate(old);
    // This scenario deliberately makes two primaries hold a lease at once. Switch to the profile in which the
    // simulation does not report that as a violation.
    stage.world.plan.profile = Profile::BeyondBound;
    if let Some(host) = stage.world.hosts.get_mut(&old) {
        host.clock.set_rate(stage.world.now, SLOW_PPM);
    }
    stage.log(format!("the clock of {old} runs at a tenth of its speed"));
    let new = stage.next_primary(old)?;
    stage.write(new, "2")?;
    stage.pass(200 * MS);
    let level = if stage.world.plan.mode.may_lose_writes() {
        Level::Bounded(Duration::from_millis(100))
    } else {
        Level::Linearizable
    };
    let (value, receipt) = stage.read(old, level)?;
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

//! Runs whose processes are spread over three zones, with round trips of up to 150 ms.
//!
//! Such a run uses the default timers of the product. Each direction between two zones has its own delay, and the
//! network adds its usual jitter. Two further faults occur: a lost zone, and a long delay in one direction.
//!
//! Distance is no fault. In the profile `calm`, the run therefore fails on a failover, a removed backup, a timeout, or
//! a linearizable read that needs a confirming round.

use super::{Plan, Profile};
use crate::environment::network::{ZONES, Zones};
use crate::environment::rng::Rng;
use crate::environment::time::{MS, SEC, Time};
use crate::faults::Fault;
use fulcrum_replication::Options;

/// The longest round trip between two zones, without jitter.
pub const LONGEST_ROUND_TRIP: Time = 150 * MS;
/// Time after which a cluster or a new group must have finished its start.
pub const WARM_UP: Time = 3 * SEC;

/// Spreads the processes over zones, and gives the clients and the recovery more time.
pub(super) fn spread(mut plan: Plan) -> Plan {
    plan.zones = Some(draw_delays(plan.seed));
    plan.load.timeout = 5 * SEC;
    plan.fault_every *= 2;
    plan.fault_max = plan.fault_max.max(3 * SEC);
    plan.recovery_limit *= 3;

    if plan.profile == Profile::Calm {
        plan.iteration_stall_ppm = 0;
    } else {
        plan.faults.extend([Fault::LostZone, Fault::OneWayDelay]);
    }
    plan
}

/// Draws the delays. One direction of a link takes between 20 % and 80 % of its round trip.
fn draw_delays(seed: u64) -> Zones {
    let mut rng = Rng::new(seed ^ 0xd157_a4ce);
    let mut round_trips = match rng.below(4) {
        0 => [30 * MS, 60 * MS, 80 * MS],
        1 => [LONGEST_ROUND_TRIP; 3],
        2 => [2 * MS, LONGEST_ROUND_TRIP, LONGEST_ROUND_TRIP],
        _ => std::array::from_fn(|_| rng.range(MS, LONGEST_ROUND_TRIP)),
    };
    rng.shuffle(&mut round_trips);
    let mut delays = [[0; ZONES]; ZONES];
    for (from, round_trip) in round_trips.into_iter().enumerate() {
        let to = (from + 1) % ZONES;
        delays[from][to] = round_trip * rng.range(20, 80) / 100;
        delays[to][from] = round_trip - delays[from][to];
    }
    Zones { delays, store: rng.index(ZONES) }
}

/// Replaces the drawn timers by the defaults. Small messages and a short retained log stay, so snapshots still occur.
#[must_use]
pub fn with_default_timers(drawn: &Options) -> Options {
    let mut options = Options::new(drawn.group, drawn.node, drawn.mode);
    options.min_in_sync = drawn.min_in_sync;
    options.drift_ppm = drawn.drift_ppm;
    options.append_bytes = drawn.append_bytes;
    options.retain_bytes = drawn.retain_bytes;
    options.slow.return_after = drawn.slow.return_after;
    options
}

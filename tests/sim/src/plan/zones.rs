//! Runs whose processes are spread over three zones, with round trips of up to 150 ms.
//!
//! Such a run uses the default timers of the product. Each direction between two zones has its own delay, and the
//! network adds its usual jitter. Two further faults occur: a lost zone, and a long delay in one direction.
//!
//! Distance is no fault. In the profile `calm`, the run therefore fails on a failover, a removed backup, a timeout, or
//! a linearizable read that needs a confirming round.

use super::network::{ZONES, Zones};
use super::rng::Rng;
use super::time::{MS, SEC, Time};
use fulcrum_replication::Options;

/// The longest round trip between two zones, without jitter.
pub const LONGEST_ROUND_TRIP: Time = 150 * MS;
/// Time after which a cluster or a new group must have finished its start.
pub const WARM_UP: Time = 3 * SEC;
/// The property that a run without faults violates if it treats distance as a fault.
pub const LIVENESS: &str = "liveness at a distance";

/// Returns whether a seed runs in zones without being asked to. No seed that is known to find a bug does.
#[must_use]
pub fn is_distant(seed: u64) -> bool {
    matches!(seed % 41, 12 | 17 | 25 | 37)
}

/// Draws the delays. One direction of a link takes between 20 % and 80 % of its round trip.
#[must_use]
pub fn zones(seed: u64) -> Zones {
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
    Zones { delays, store: rng.below(ZONES as u64) as usize }
}

/// Replaces the drawn timers by the defaults. Small messages and a short retained log stay, so snapshots still occur.
#[must_use]
pub fn with_default_timers(drawn: &Options) -> Options {
    let mut options = Options::new(drawn.group, drawn.node, drawn.mode);
    options.min_in_sync = drawn.min_in_sync;
    options.drift_ppm = drawn.drift_ppm;
    options.reads_before_swap = drawn.reads_before_swap;
    options.append_bytes = drawn.append_bytes;
    options.retain_bytes = drawn.retain_bytes;
    options.slow.return_after = drawn.slow.return_after;
    options
}

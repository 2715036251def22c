//! The limits on waiting. They come from the timers in `internals`, and use no constant or result of the product.

use crate::site::ms;
use fulcrum_types::Mode::{self, Async, Leaderless, Sync};
use std::time::Duration;
use strum::{Display, EnumIter};

// From failover.md.
const HEARTBEAT: Duration = ms(100);
const PROMISE: Duration = ms(225);
const LEASE: Duration = ms(1_000);
const GRACE: Duration = ms(1_300);
const REPEATED_STEP: Duration = ms(200);
const ROUTER_RETRY: Duration = ms(100);

// From requests.md.
const ATTEMPT: Duration = ms(900);
const CLIENT_RETRY: Duration = ms(200);
const SILENT_ROUTER: Duration = ms(2_000);

/// All hops within zones, and the fsyncs.
const LOCAL_WORK: Duration = ms(50);
/// A slow host runs once in this time.
const CPU_PERIOD: Duration = ms(100);
/// A flapping part may cost its first pause and those of three relapses.
const FLAPS_NOTICED: u32 = 4;

/// The part with the fault. `leaderless` has no roles: its "primary" is the replica in the application's zone.
#[derive(Clone, Copy, Debug, PartialEq, Display, EnumIter)]
#[strum(serialize_all = "lowercase")]
pub enum Victim {
    Primary,
    Backup,
    Router,
    Etcd,
}

#[derive(Clone, Copy, Debug, PartialEq, Display, EnumIter)]
#[strum(serialize_all = "lowercase")]
pub enum Ailment {
    Dead,
    Frozen,
    /// All links of the host fail for 2 s in every 4.
    Flapping,
    /// The host has a tenth of a CPU.
    Slow,
}

/// The limits of one cell of the table.
pub struct Limits {
    pub longest: Duration,
    pub without_service: Duration,
}

/// The longest path of a healthy call: to a far router, to a far primary, and to its backups.
fn call(round_trip: Duration) -> Duration {
    3 * round_trip + LOCAL_WORK
}

/// A longer wait counts as time without service. A call visits a slow host up to three times.
pub fn tolerated(round_trip: Duration) -> Duration {
    call(round_trip) + 3 * CPU_PERIOD
}

pub fn limits(mode: Mode, victim: Victim, ailment: Ailment, round_trip: Duration) -> Limits {
    let Some(pause) = pause(mode, victim, ailment, round_trip) else {
        let longest = if ailment == Ailment::Slow { tolerated(round_trip) } else { call(round_trip) };
        return Limits { longest, without_service: Duration::ZERO };
    };
    let longest = pause + call(round_trip);
    let pauses = if ailment == Ailment::Flapping { FLAPS_NOTICED } else { 1 };
    Limits { longest, without_service: pauses * longest }
}

/// How long a fault may stop the service. `None` if the mode promises that it does not.
fn pause(mode: Mode, victim: Victim, ailment: Ailment, round_trip: Duration) -> Option<Duration> {
    let promise = PROMISE + 2 * round_trip;
    // A canvass, a vote or compare-and-swap, and the first commit. One step may be repeated.
    let election = 3 * round_trip + REPEATED_STEP + ROUTER_RETRY;
    // TCP, the settings of HTTP/2, and the stream.
    let new_connection = CLIENT_RETRY + 3 * round_trip;

    Some(match (victim, ailment, mode) {
        (Victim::Etcd, ..) | (_, Ailment::Slow, _) => return None,

        (Victim::Primary, Ailment::Dead, Leaderless) => ROUTER_RETRY,
        (Victim::Primary, _, Leaderless) => ATTEMPT + ROUTER_RETRY,
        (Victim::Primary, Ailment::Dead, Async) => GRACE + election,
        (Victim::Primary, Ailment::Dead, _) => promise + election,
        (Victim::Primary, ..) => GRACE + election,

        (Victim::Backup, Ailment::Dead, Sync) => promise + ROUTER_RETRY,
        (Victim::Backup, _, Sync) => LEASE + HEARTBEAT + ROUTER_RETRY,
        (Victim::Backup, ..) => return None,

        (Victim::Router, Ailment::Dead, _) => new_connection,
        (Victim::Router, ..) => SILENT_ROUTER + new_connection,
    })
}

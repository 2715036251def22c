//! How long groups wait for the coordinator of a transaction. The timers of coordinators must stay below these times.

use std::time::Duration;

/// A participant closes the other votes after this time without a heartbeat of the coordinator.
pub const IN_DOUBT_TIMEOUT: Duration = Duration::from_secs(1);
/// A participant closes them this long after its prepare, even if heartbeats arrive.
pub const IN_DOUBT_MAX: Duration = Duration::from_secs(4);
/// A group that keeps a commit sends it out if the coordinator has not resolved it within this time.
pub const RESEND_COMMIT_AFTER: Duration = Duration::from_secs(2);

const _: () = assert!(IN_DOUBT_TIMEOUT.as_millis() < IN_DOUBT_MAX.as_millis(), "heartbeats must extend the wait");

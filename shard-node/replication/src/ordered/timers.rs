//! The timers that are multiples of an interval in the [`Options`](crate::Options), and their relations.
//!
//! [`Options::validate`](crate::Options::validate) checks the relations of the intervals themselves.

// ---- multiples of `heartbeat` ----

/// After a new configuration, a backup waits for at least this many heartbeat intervals before it campaigns.
pub(super) const RENEWAL_HEARTBEATS: u32 = 2;
/// An idle replica resumes if a peer is silent for this many heartbeat intervals. A primary adds two round trips.
pub(super) const SILENT_HEARTBEATS: u32 = 3;
/// A peer answers promptly if it does so within this many heartbeat intervals.
pub(super) const PROMPT_HEARTBEATS: u32 = 4;
/// A primary has lapsed itself if it hears no peer for this many heartbeat intervals.
pub(super) const OWN_LAPSE_HEARTBEATS: u32 = 6;
/// Length of a window of round-trip samples, in heartbeat intervals.
pub(super) const WINDOW_HEARTBEATS: u32 = 5;

const _: () = assert!(RENEWAL_HEARTBEATS >= 2, "one late heartbeat must not start a campaign");
const _: () = assert!(SILENT_HEARTBEATS > 2, "one lost heartbeat must not resume an idle replica");
const _: () = assert!(PROMPT_HEARTBEATS > SILENT_HEARTBEATS, "the peers of a quiescent primary must count as prompt");

// ---- multiples of `retry_after` ----

/// A response of the store shows for this many `retry_after` periods that the replica hears the store.
pub(super) const RESPONSE_LIFETIME_RETRIES: u32 = 2;
/// A compare-and-swap without a response for this many `retry_after` periods has an unknown outcome.
pub(super) const ATTEMPT_TIMEOUT_RETRIES: u32 = 10;
/// A candidate leaves another one this many `retry_after` periods to take over.
pub(super) const TURN_RETRIES: u32 = 2;
/// The winner of a `paxos` election waits for this many `retry_after` periods for the next batch of entries.
pub(super) const BATCH_TIMEOUT_RETRIES: u32 = 2;

const _: () = assert!(RESPONSE_LIFETIME_RETRIES > 1, "a response must count until the next read is allowed");
const _: () = assert!(
    ATTEMPT_TIMEOUT_RETRIES > RESPONSE_LIFETIME_RETRIES,
    "after a compare-and-swap without a response, a removal must wait for a new response of the store"
);
const _: () = assert!(TURN_RETRIES >= 2, "a turn must cover a canvass, whose answers can take two periods");

// ---- multiples of `grace` ----

/// For this many `grace` periods after a restart, every voter waits for all other voters before it votes.
pub(super) const AWAIT_VOTERS_GRACES: u32 = 4;
/// A restarted candidate waits for this many `grace` periods for the answers to its canvass.
pub(super) const RESTART_ANSWER_GRACES: u32 = 2;
/// After a restart, the replicas need up to this many `grace` periods to report their logs.
pub(super) const REPORTS_DUE_GRACES: u32 = 4;
/// The status shows a report for this many `grace` periods.
pub(super) const REPORT_LIFETIME_GRACES: u32 = 2;
/// Number of `grace` periods that a voter waits before it votes for a candidate that needs a snapshot. The wait starts
/// when the voter begins to suspect the primary.
pub(super) const GRACES_BEFORE_SNAPSHOT: u32 = 2;
/// A replica that answers the primary has this many `grace` periods to fill its placeholder.
pub(super) const PLACEHOLDER_GRACES: u32 = 3;
/// A full primary begins a hand-over at most once in this many `grace` periods. A failed one stops reads for one period.
pub(super) const FULL_HAND_OVER_GRACES: u32 = 3;
/// A peer's reading of its wall clock counts for this many `grace` periods.
pub(super) const READING_GRACES: u32 = 4;
/// A candidate with a suspect wall clock waits for this many more `grace` periods.
pub(super) const SUSPECT_CLOCK_GRACES: u32 = 4;

const _: () = assert!(
    RESTART_ANSWER_GRACES < AWAIT_VOTERS_GRACES && RESTART_ANSWER_GRACES < REPORTS_DUE_GRACES,
    "the status must not report a wait or a forced start before the first canvass after a restart has ended"
);

// ---- multiples of `silent_after` ----

/// Finding and removing a slow member takes `remove_after`, and up to this many `silent_after` periods.
pub(super) const SLOW_REMOVAL_SILENCES: u32 = 4;

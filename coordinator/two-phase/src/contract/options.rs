//! Timeouts and limits of a coordinator's core.

use fulcrum_types::in_doubt::{IN_DOUBT_MAX, IN_DOUBT_TIMEOUT, RESEND_COMMIT_AFTER};
use std::time::Duration;

/// Options of a core. They do not change while it runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// Interval between heartbeats to participants that hold locks.
    pub heartbeat: Duration,
    /// Maximum time to collect votes, even if the client's deadline is later. Other transactions wait for the locks
    /// meanwhile.
    pub prepare_max: Duration,
    /// The time before the client's deadline that is reserved for recording the decision.
    pub decide_reserve: Duration,
    /// Pause before a failed call is repeated.
    pub pause: Duration,
    /// How long the coordinator keeps working on a transaction after it has responded to the client. After that time,
    /// the groups finish the transaction.
    pub linger: Duration,
    /// Batch size for `Forget`. The coordinator sends `Forget` to a group immediately once this many resolved
    /// transactions are queued for it. A smaller batch waits for `forget_every`.
    pub forget_batch: usize,
    /// Interval at which the coordinator sends smaller batches of `Forget`, and repeats failed ones. Each batch costs
    /// the group an fsync.
    pub forget_every: Duration,
    /// Limit on requests in flight, and separately on transactions in flight. Further requests fail as overloaded.
    pub open_max: usize,
    /// A read fails as soon as the values and rows from its groups exceed this many bytes.
    pub read_bytes_max: usize,
}

impl Options {
    const DEFAULT: Self = Self {
        heartbeat: Duration::from_millis(300),
        prepare_max: Duration::from_secs(3),
        decide_reserve: Duration::from_millis(200),
        pause: Duration::from_millis(50),
        linger: Duration::from_secs(10),
        forget_batch: 64,
        forget_every: Duration::from_millis(250),
        open_max: 10_000,
        read_bytes_max: usize::MAX,
    };
}

impl Default for Options {
    fn default() -> Self {
        Self::DEFAULT
    }
}

// Production runs with these timers. Other values cause needless aborts and calls, but no wrong outcome.
const _: () = {
    let Options { heartbeat, prepare_max, decide_reserve, pause, forget_every, .. } = Options::DEFAULT;
    assert!(3 * heartbeat.as_millis() < IN_DOUBT_TIMEOUT.as_millis(), "a prepare must survive two lost heartbeats");
    assert!(
        prepare_max.as_millis() + decide_reserve.as_millis() < IN_DOUBT_MAX.as_millis(),
        "participants must wait until the votes are collected and the decision is recorded"
    );
    assert!(pause.as_millis() < decide_reserve.as_millis(), "the reserve must allow a repeated call");
    assert!(
        2 * forget_every.as_millis() < RESEND_COMMIT_AFTER.as_millis(),
        "a repeated `Forget` must arrive before the home group resends the commit"
    );
};

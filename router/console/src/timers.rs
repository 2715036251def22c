//! The timers of the polls that depend on each other, and an assertion of their relation.

use std::time::Duration;

/// How long a poll waits for the answers. It uses the previous answer of a slower source.
pub(crate) const ANSWER_WAIT: Duration = Duration::from_millis(300);
/// A node or the metadata store counts as unreachable after this time without an answer.
pub(crate) const SILENCE_TIMEOUT: Duration = Duration::from_secs(1);
/// Polls do not start at exact intervals. A request that is due within this time starts now.
pub(crate) const JITTER: Duration = Duration::from_millis(100);

const _: () = assert!(
    ANSWER_WAIT.as_millis() + JITTER.as_millis() < SILENCE_TIMEOUT.as_millis(),
    "a source that misses one poll must not count as unreachable"
);

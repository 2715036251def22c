//! Inputs and effects of a [`Driver`](crate::slot_move::Driver), and its report of progress.

use fulcrum_types::{GroupId, MoveAnswer, MoveAssignment, MoveChange, MoveOperation, RequestError};
use std::time::Duration;

/// Time limit for one [`Effect::Call`] or [`Effect::Store`].
pub const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of the driver's last effect.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "a move has one such value at a time")]
pub enum Input {
    /// The first input, and the result of [`Effect::Send`] and [`Effect::Sleep`].
    Wake,
    /// The result of [`Effect::Call`].
    Answered(Result<MoveAnswer, RequestError>),
    /// The result of [`Effect::Store`]: the move as the metadata store holds it afterwards, whether or not the change
    /// was applied. `None` if the store no longer holds a move with this id.
    Stored(Option<MoveAssignment>),
    /// The metadata store did not answer [`Effect::Store`]. The change may have been applied.
    StoreFailed,
}

/// The next action of a driver. The caller runs it and passes the result to the next step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Send a request to a group of the keyspace. Follow redirects and retry for at most [`CALL_TIMEOUT`].
    Call {
        /// The source or the destination.
        to: GroupId,
        /// The request.
        operation: MoveOperation,
    },
    /// Like [`Effect::Call`], but continue at once and ignore the response. A request that is lost or overtaken only
    /// costs time.
    Send {
        /// The source or the destination.
        to: GroupId,
        /// The request.
        operation: MoveOperation,
    },
    /// Change the record of the move in the cluster map, if the record is still in `round`.
    Store {
        /// The round that the driver knows.
        round: u64,
        /// The change.
        change: MoveChange,
    },
    /// Wait.
    Sleep(Duration),
    /// The move is over. Drop the driver.
    Done,
}

/// What a move is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[derive(strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Phase {
    /// The driver prepares both groups.
    #[default]
    Starting,
    /// The driver copies the keys of all moving slots.
    Copying,
    /// The driver transfers the slots in batches.
    Switching,
    /// The groups delete the keys that they do not own.
    Cleaning,
}

impl Phase {
    /// The name in status reports and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The progress of one driver. The counters start at 0 when another driver takes over.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The current phase.
    pub phase: Phase,
    /// Number of keys that the destination has imported.
    pub keys: u64,
    /// Size of the records that the destination has imported, in bytes.
    pub bytes: u64,
    /// Number of the source's keys that the copy has examined, including those of slots that stay.
    pub examined: u64,
    /// Why the move makes no progress. `None` while it does.
    pub waiting: Option<String>,
    /// For how long the move has made no progress, whatever the reasons were.
    pub waiting_for: Duration,
}

//! The contract between the coordinator's core and the code that runs it: the event loop or a simulation.

mod effect;
mod input;
mod options;
mod plan;
mod status;

pub use effect::{Effect, Ending, Observation, Phase, Reply};
pub use input::{CallId, Input, RequestId};
pub use options::Options;
pub(crate) use plan::TransactionKey;
pub use plan::{Plan, PlannedPart, PlannedRange, PlannedRead, Schedule, Shape};
pub use status::Status;

use fulcrum_types::Mono;

/// The core of a coordinator. It runs many transactions concurrently. They are independent, except for the limit on
/// their number.
pub trait Coordinate {
    /// Handles one input and appends the resulting effects in order. `now` must never decrease.
    fn step(&mut self, now: Mono, input: Input, effects: &mut Vec<Effect>);

    /// Returns what is in flight, for metrics.
    fn status(&self) -> Status;

    /// Checks every invariant that one coordinator can verify:
    /// - Every open request belongs to exactly one transaction, read or lookup, and vice versa.
    /// - Every open call belongs to a transaction, read or lookup. Every waiting operation has a call or a timer that
    ///   advances it.
    /// - The core requests a commit only after every other participant voted yes for the plan's fingerprint.
    /// - Participants and clients receive an abort only if there is proof that the attempt cannot commit.
    /// - No request is answered twice.
    ///
    /// # Errors
    /// The description of the broken invariant.
    fn check_invariants(&self) -> Result<(), BrokenInvariant>;
}

/// Describes an invariant that does not hold.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct BrokenInvariant(pub(crate) String);

/// Returns a [`BrokenInvariant`] with this message unless the condition holds.
macro_rules! ensure {
    ($holds:expr, $($message:tt)+) => {
        if !$holds {
            return Err($crate::contract::BrokenInvariant(format!($($message)+)));
        }
    };
}
pub(crate) use ensure;

//! The contract between the coordinator's core and the code that runs it: the event loop or a simulation.

mod effect;
mod input;
mod options;
mod plan;
mod status;

pub use effect::{Effect, Ending, Observation, Phase, Reply};
pub use fulcrum_types::BrokenInvariant;
pub(crate) use fulcrum_types::ensure;
pub use input::{CallId, Input, RequestId};
pub use options::Options;
pub(crate) use plan::TransactionKey;
pub use plan::{Plan, PlannedPart, PlannedRange, PlannedRead, Schedule, Shape};
pub use status::Status;

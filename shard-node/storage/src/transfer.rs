//! The parts of a [snapshot](super::snapshot), and the transfer of a large one from tables to tables.

mod blocks;
mod incoming;
mod part;
mod receiver;

pub(crate) use blocks::BlockSource;
pub use blocks::StoredState;
pub(crate) use incoming::Arrival;
pub use incoming::{IncomingTables, StagingProgress};
pub(crate) use part::{Item, MARKER, put_record};
pub(crate) use receiver::ReceiverThread;

/// The most runs that a snapshot can have. Its tree then has room for a few checkpoints.
const RUNS_MAX: usize = 20;

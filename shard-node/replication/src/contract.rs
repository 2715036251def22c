//! The contract between a protocol core and its runner.
//!
//! The runner passes each event to [`Replica::step`] as an [`Input`], and executes the resulting [`Effect`]s.

pub(crate) mod body;
mod effect;
mod input;
mod message;
mod options;
mod probation;
mod quiescence;
mod rooms;
mod snapshot;
mod stalls;
mod status;

pub use body::Seal;
pub use effect::{Divergence, Effect, LogChange, ProposalError, ReadAnswer, ReadError, ReadPermit};
pub use fulcrum_types::BrokenInvariant;
pub(crate) use fulcrum_types::ensure;
pub use input::{CasId, CasOutcome, Input, Proposal, ProposalId, ReadId, ReadWanted, RestoredState};
pub use message::{Header, Message};
pub use options::{Options, RETAIN_BYTES, SlowLimits, StallAllowance};
pub(crate) use probation::Lapse;
pub use probation::{Probation, ProbationCause, Probations};
pub use quiescence::{Contact, Idle, IdleState, ListedGroup, NodeHeartbeat};
pub use rooms::{Room, Rooms};
pub use snapshot::{SnapshotChunk, SnapshotMeta, SnapshotOffer, TransferId};
pub use status::{HardState, PeerStatus, ReportedLog, Status};

use fulcrum_types::{Mono, NodeId, Now, ReplicatedTime};
use std::time::Duration;

/// The smallest jump of replicated time after a primary has set it. A smaller lag is corrected gradually. The state
/// machine relies on this to keep jumps from shortening the leases of clients.
pub const TIME_JUMP_MIN: Duration = Duration::from_secs(5);

/// One replica of one group, under any replication protocol.
pub trait Replica {
    /// Processes one input and appends the resulting effects to `effects`. The runner must execute them in order.
    ///
    /// # Panics
    /// Panics if the step has broken an invariant that holds for any input. All builds check that, in constant time.
    fn step(&mut self, now: Now, input: Input, effects: &mut Vec<Effect>);

    /// The replica's view of itself and its group. Used for metrics, `fulcrum status` and routing.
    fn status(&self, now: Now) -> Status;

    /// The group's current replicated time. None until this replica has led the group or received a heartbeat.
    fn replicated_time(&self, now: Mono) -> Option<ReplicatedTime>;

    /// Size of the entries that the replica holds in memory, in bytes. See [`Input::Evict`].
    fn log_bytes(&self) -> usize;

    /// Size of the snapshot chunks or evicted entries that a peer has not confirmed yet, in bytes.
    fn unconfirmed_bytes(&self, peer: NodeId) -> usize;

    /// Whether more chunks of the staged snapshot can follow. Otherwise the runner may discard the staged chunks, once
    /// it has executed all effects.
    fn is_receiving_snapshot(&self) -> bool;

    /// When the replica needs its next tick, unless another input arrives. A healthy replica needs few ticks, because
    /// only heartbeats are due. The runner must not skip a tick that reports an unhealthy disk.
    fn next_tick(&self, now: Mono) -> Mono;

    /// Describes the replica if it has nothing to do except exchange heartbeats. The runner may then stop sending
    /// ticks, and exchange [`NodeHeartbeat`]s for the replica.
    fn idle(&self, now: Now) -> Option<Idle>;

    /// Checks the invariants that take longer, or that assume correct peers. Tests and debug builds call this.
    ///
    /// # Errors
    /// Describes the broken invariant.
    fn check_invariants(&self) -> Result<(), BrokenInvariant>;
}

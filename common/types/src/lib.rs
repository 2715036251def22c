//! Shared types of Fulcrum. They use no I/O, no clock and no async runtime.
//!
//! Every crate uses these types, and the protocol cores depend on nothing else. Suggested reading order:
//!
//! - [`ids`] - identifiers.
//! - [`time`] - the clock readings that a protocol core receives.
//! - [`mode`] - replication modes, durability and consistency levels.
//! - [`configuration`] - membership of a group, as the metadata store holds it.
//! - [`entry`] - entries of a group's log, and the [`command`]s in them.
//! - [`certificate`] - which former primary must report the losses of a failover.
//! - [`causal`] - causality and siblings in `leaderless` keyspaces.
//! - [`data_size`] - amount of data in a replica.
//! - [`traffic`] - request rates and hot slots.
//! - [`heavy_hitters`] - the most frequent items of a stream.
//! - [`write`](mod@write) - the write of one key, and versions.
//! - [`operation`], [`transaction`] and [`error`]: requests to a group, and why they fail.
//! - [`query`] - what a read asks for.
//! - [`range`] - ranges of keys, and the direction of a scan.
//! - [`receipt`] and [`session`]: the proof in a response, and the token that a client carries.
//! - [`watch`] - watch requests and their responses.
//! - [`slots`] and [`split`]: sets of slots, and how a new group takes them over.
//! - [`transaction_request`] - transactions as clients see them, without groups.
//! - [`in_doubt`] - how long groups wait for a coordinator.
//! - [`range_read`] - range reads in transactions.
//! - [`whole_read`] - the proof that a batch or a scan shows no part of a transaction.
//! - [`window`] - the congestion window of floods, scans and rebuilds.
//! - [`budget`] - a limit on the bytes in a queue.
//! - [`codec`] - the binary encoding of all these types.
//! - [`splitmix`] - a hash of one number.
//! - [`release`] - releases, and the cluster versions that they support.

pub mod ids;
pub mod time;

pub mod append;
mod attempt;
pub mod budget;
pub mod causal;
pub mod certificate;
pub mod codec;
pub mod command;
pub mod configuration;
pub mod cut;
pub mod data_size;
pub mod entry;
pub mod error;
pub mod heavy_hitters;
pub mod in_doubt;
mod invalid_input;
mod invariant;
pub mod mode;
pub mod operation;
pub mod query;
pub mod range;
pub mod range_read;
pub mod receipt;
pub mod release;
pub mod right;
pub mod session;
mod size;
pub mod slots;
pub mod split;
pub mod splitmix;
pub mod trace;
pub mod traffic;
pub mod transaction;
pub mod transaction_request;
pub mod watch;
mod watch_state;
pub mod whole_read;
pub mod window;
pub mod write;
mod write_fingerprint;

pub use attempt::AttemptError;
pub use causal::{Dot, MAX_SIBLINGS, Sibling, Siblings, VersionVector};
pub use certificate::LossReports;
pub use command::Command;
pub use configuration::{GroupConfiguration, Member, ModeChange};
pub use cut::{
    Cut, CutAnswer, CutId, CutOperation, CutPause, CutPin, CutPoint, CutRead, CutRetention, CutScope, CutStep,
    CutTransaction, CutVerdict, GroupCut, PAUSE_FOREVER, PausedGroup, PinnedGroup, SnapshotToken,
};
pub use data_size::{DataSize, SlotSizes};
pub use entry::{Entry, LogPosition, Payload};
pub use error::{ErrorAction, RequestError};
pub use ids::*;
pub use invalid_input::InvalidInput;
pub use invariant::BrokenInvariant;
pub use mode::{Conflicts, Feature, Fsync, Level, Mode};
pub use operation::node_scan::{GroupPage, NodeScan, ScanSource, ScannedGroup};
pub use operation::{
    Answer, Answered, GroupRequest, IdempotencyKey, Operation, READ_LEASE_DEMAND_HEARTBEATS, ReadRequest,
    RecordedOutcome, WriteRequest,
};
pub use query::{ChangesQuery, Query, ScanQuery};
pub use range::{Direction, KeyRange};
pub use range_read::{ObservedRange, RangeCheck, RangeQuery, RangeRead, RangeRows, RangeToken, RowDigest};
pub use receipt::{LoweredBy, QuorumReceipt, Receipt, Role, StalenessBasis};
pub use release::{ClusterVersion, Release, UnsupportedVersion};
pub use right::Right;
pub use session::SessionToken;
pub use slots::SlotSet;
pub use split::{Split, SplitPlan, SplitStep};
pub use time::{Mono, Now, ReplicatedTime};
pub use trace::TraceContext;
pub use traffic::{Rate, Traffic};
pub use transaction::{
    AbortCause, Close, CommittedPart, Decision, Fingerprint, IntentSeen, KeyCondition, KeyWrite, LockPurpose,
    Observations, Observed, Part, Participant, Pending, PlanDigest, PlanOutline, PrepareRequest, Priority, ReadCheck,
    Reservation, Resolution, Resolved, Tally, Transact, TransactionAnswer, TransactionId, TransactionInfo,
    TransactionOperation, TransactionState, Validation, Vote,
};
pub use transaction_request::{
    CommitOutcome, CommitRequest, Committed, Fence, InDoubt, InKeyspace, KeyspaceReadCheck, ListInDoubt, Locking,
    NamedKey, OutcomeRequest, OutcomeResponse, ResolveRequest, TransactionOutcome, TransactionRead, TransactionValues,
};
pub use watch::{Change, ChangeKind, Cursor, KeyFilter, Selection, SelectionHash, SelectionIndex, WatchPosition};
pub use watch_state::WatchState;
pub use whole_read::{AppliedPositions, LastTransaction, ReadMoment, WholeRead, Wholeness};
pub use write::{Condition, Increment, Mutation, Version, VersionedValue, WriteOp, WriteOutcome};
pub use write_fingerprint::WriteFingerprint;

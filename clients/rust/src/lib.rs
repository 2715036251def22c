//! The Rust client of Fulcrum.
//!
//! - A [`Client`] sends all requests through routers. It connects on first use.
//! - A [`Keyspace`] creates requests. Awaiting a request sends it. Every response carries a [`Receipt`] that proves its
//!   consistency level and shows its cost.
//! - A [`TypedKeyspace`] converts values with a [`Codec`]. Keys are text, bytes or [tuples](TupleKey).
//! - A [`Session`] remembers what the client has seen, so that no replica returns older data.
//! - A [`Pipeline`] carries many small requests on one stream.
//! - A [`Watch`] streams changes.
//! - A [`Mirror`] serves reads of a prefix from memory, with a proven age.
//! - [`Keyspace::update`] reads, merges and writes a key. It resolves the siblings of a leaderless keyspace.
//! - [`Client::transaction`] reads and writes many keys atomically.
//! - [`Keyspace::lock`] and [`Keyspace::campaign`] return a [`Lock`]. A [`Lease`] keeps any keys alive.
//! - [`Admin`] is for operators. A [`Cut`] is the consistent state from which backups are made.
//!
//! ```no_run
//! use fulcrum_client::{Client, Condition, Config, Level, Session};
//!
//! # async fn example() -> Result<(), fulcrum_client::Error> {
//! let client = Client::connect(Config::new("http://127.0.0.1:7400")).await?;
//! let session = Session::new();
//! let carts = client.keyspace("carts").in_session(&session);
//!
//! let written = carts.put("cart:7", "apples").only_if(Condition::Absent).await?;
//! let version = written.version().unwrap();
//! // Any replica that has seen the write can answer:
//! let got = carts.get("cart:7").at(Level::Session).await?;
//! assert_eq!(got.value.unwrap().version, version);
//! let won = carts.compare_and_set("cart:7", version, "apples, pears").await?.applied();
//! # Ok(()) }
//! ```
//!
//! # Retries, connections and memory
//!
//! A write is never applied twice. [`Error::action`] tells what to do about an error. After [`Error::Unknown`],
//! [`Client::outcome`] tells whether the write was applied. After [`Error::UnknownTransaction`],
//! [`Client::transaction_outcome`] tells whether the transaction committed.
//!
//! Gets, puts and deletes that wait at the same time share messages on one stream. Clients with equal settings on the
//! same tokio runtime also share their connections.
//!
//! Only a mirror keeps values. The client remembers up to 16 MiB of causal contexts for each leaderless keyspace.

#![warn(clippy::missing_errors_doc)]

// The modules form layers. Each uses only the earlier ones, and `timers`. A layer can add methods to the types of
// earlier layers, such as `Keyspace::lock`.
//
// Throughout the crate, `deadline` is a time limit, and `until` is the instant at which it ends.
mod timers;

// 1. Keys, values, responses and errors.
mod values;

// 2. Single attempts at a router.
mod connection;

// 3. Retries.
mod dispatch;

// 4. `Client` and `Keyspace`.
mod handles;

// 5. Gets, writes, scans and pipelines.
mod requests;

// 6. Transactions, locks, watches, mirrors, typed values and the calls for operators.
mod features;

pub use connection::config::{Config, Tls};
pub use connection::token::Token;
pub use features::admin::{Admin, Certificate, FailoverReport, KeyspaceInfo, LostEntry, NewToken};
pub use features::backup::{Cut, CutGroup, CutPages};
pub use features::held_locks::HeldLock;
pub use features::lease::Lease;
pub use features::lock::{Lock, LockRequest};
pub use features::mirror::{Mirror, MirrorScan, OpenMirror};
pub use features::snapshot::{Snapshot, SnapshotKeyspace};
pub use features::transaction::{
    Commit, ConditionFailed, Increment, PhaseTimes, Put, Transaction, TransactionLookUp, TransactionResult,
    TransactionScan, TransactionSnapshot, Transactions, TypedTransaction,
};
pub use features::typed::{
    Entry, Typed, TypedEvent, TypedEvents, TypedKeyspace, TypedMirror, TypedPage, TypedSnapshotKeyspace,
};
pub use features::watch::{Watch, WatchEvent, WatchEvents, WatchProgress};
pub use fulcrum_keys::{Float, IntoBytes, InvalidTuple, KeyPart, Part, Partition, Timestamp, TupleKey, Uuid};
pub use handles::client::Client;
pub use handles::keyspace::Keyspace;
pub use requests::batch_write::BatchWrite;
pub use requests::delete_range::{DeleteProgress, DeleteRange};
pub use requests::get::{BatchGet, BatchGetSiblings, Get, GetSiblings};
pub use requests::outside::outside_transaction;
pub use requests::pipeline::{PendingResponse, Pipeline};
pub use requests::scan::{Page, Range, Row, Scan};
pub use requests::write::append::{Append, Appended};
pub use requests::write::{ConditionalWrite, Write};
pub use values::answer::{
    BatchGetResult, BatchSiblingsResult, ConditionalWriteResult, GetResult, Outcome, WriteResult,
};
pub use values::batch_outcomes::BatchWriteResult;
pub use values::codec::{Codec, CodecError, Json, Text};
pub use values::error::Error;
pub use values::session::Session;
pub use values::siblings::SiblingsResult;
pub use values::unfinished::{UnfinishedTransaction, UnfinishedWrite};

pub use bytes::Bytes;
pub use fulcrum_api::watch_token::WatchToken;
pub use fulcrum_api::wire::v1::status_response::{Group as GroupStatus, Node as NodeStatus, Replica as ReplicaStatus};
pub use fulcrum_api::wire::v1::{
    self, PlacementRequest as PlacementChange, PlacementSettings, PromoteResponse as GroupPrimary,
    RepairMetadataResponse as MetadataRepair, StatusResponse as ClusterStatus, Token as TokenInfo,
};
pub use fulcrum_cluster::keyspace::{KeyspaceOptions, KeyspaceSpec, Timing};
pub use fulcrum_cluster::rights::{Grant, Scope};
pub use fulcrum_types::{
    AbortCause, Change, ChangeKind, CommittedPart, Condition, Conflicts, Direction, ErrorAction, Feature, Fsync,
    GroupId, IdempotencyKey, InDoubt, Level, ListInDoubt, LoweredBy, Mode, Mutation, NodeId,
    Pending as PendingTransaction, QuorumReceipt, RangeRead, Rate, Receipt, RequestError, Right, Role, SessionToken,
    Sibling, Siblings, StalenessBasis, TraceContext, Traffic, TransactionId, TransactionInfo, TransactionOutcome,
    Version, VersionedValue, WatchPosition, WatchState, WriteOp, WriteOutcome,
};

/// Compiles the examples in the guides as doctests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
#[doc = include_str!("../../../docs/guides/transactions.md")]
#[doc = include_str!("../../../docs/guides/locks.md")]
struct Documents;

//! The Rust client of Fulcrum.
//!
//! - A [`Client`] sends all requests through routers. It connects on first use.
//! - A [`Keyspace`] creates requests. Awaiting a request sends it. Every response carries a [`Receipt`] that proves its
//!   consistency level and shows its cost.
//! - A [`TypedKeyspace`] converts values with a [`Codec`]. Keys are text, bytes or [tuples](TupleKey).
//! - A [`Session`] remembers what the client has seen, so that no replica returns older data.
//! - A [`Pipeline`] carries many small requests on one stream.
//! - A [`Watch`] streams changes.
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
//! # Path of a request
//!
//! - `get` and `write` build the request. `causal` adds the context of a write to a leaderless keyspace.
//! - `client` sends it and retries as the decision table in `retry` says. Writes carry an idempotency key from
//!   `client_id`.
//! - `routers` chooses the `link` to a router, whose connection `transport` implements.
//! - `rpc` defines the methods. `calls` has the streams that gets, puts, deletes and transactions share. `pages`
//!   handles the streams of scans and cuts.
//! - `answer` defines the responses.
//!
//! A write is never applied twice. [`Error::action`] tells what to do about an error. After [`Error::Unknown`],
//! [`Client::outcome`] tells whether the write was applied. After [`Error::UnknownTransaction`],
//! [`Client::transaction_outcome`] tells whether the transaction committed.
//!
//! Gets, puts and deletes that wait at the same time share messages on one stream. Clients with equal settings on the
//! same tokio runtime also share their connections.
//!
//! The client does not cache values. It remembers up to 16 MiB of causal contexts for each leaderless keyspace.

#![warn(clippy::missing_errors_doc)]

// Keys and values.
mod codec;
mod into_bytes;
mod tuple_key;
mod typed;

// Requests.
mod batch_write;
mod delete_range;
mod get;
mod keyspace;
mod lease;
mod lock;
mod options;
mod pages;
mod pipeline;
mod scan;
mod transaction;
mod update;
mod watch;
mod write;

// Attempts and retries.
mod backoff;
mod calls;
mod causal;
mod client;
mod client_id;
mod repeats;
mod retry;

// Connections.
mod link;
mod routers;
mod rpc;
mod transport;

// Responses.
mod answer;
mod session;

// Operators, settings and errors.
mod admin;
mod backup;
mod config;
#[cfg(feature = "tracing-opentelemetry")]
mod current_span;
mod error;
mod token;
mod tokens;

pub use admin::{Admin, Certificate, FailoverReport, KeyspaceInfo, LostEntry};
pub use answer::{
    BatchGetResult, BatchSiblingsResult, BatchWriteResult, GetResult, Outcome, SiblingsResult, WriteResult,
};
pub use backup::{Cut, CutGroup, CutPages};
pub use batch_write::BatchWrite;
pub use client::Client;
pub use codec::{Codec, CodecError, Json, Text};
pub use config::{Config, Tls};
pub use delete_range::{DeleteProgress, DeleteRange};
pub use error::{Error, UnfinishedWrite};
pub use get::{BatchGet, BatchGetSiblings, Get, GetSiblings};
pub use into_bytes::IntoBytes;
pub use keyspace::Keyspace;
pub use lease::Lease;
pub use lock::{Lock, LockRequest};
pub use pipeline::{PendingResponse, Pipeline};
pub use scan::{Page, Range, Row, Scan};
pub use session::Session;
pub use token::Token;
pub use tokens::NewToken;
pub use transaction::{
    Commit, ConditionFailed, Increment, PhaseTimes, Put, Snapshot, Transaction, TransactionLookUp, TransactionResult,
    TransactionScan, Transactions, TypedTransaction, UnfinishedTransaction,
};
pub use tuple_key::{KeyPart, Part, Partition, TupleKey};
pub use typed::{Entry, Typed, TypedEvent, TypedEvents, TypedKeyspace, TypedPage};
pub use watch::{Watch, WatchEvent, WatchEvents, WatchProgress};
pub use write::Write;

pub use bytes::Bytes;
pub use fulcrum_api::wire::v1::list_moves_response::{Move as MoveInfo, Report as ScaleReport};
pub use fulcrum_api::wire::v1::status_response::{Group as GroupStatus, Node as NodeStatus, Replica as ReplicaStatus};
pub use fulcrum_api::wire::v1::{
    self, PlacementRequest as PlacementChange, PlacementSettings, PromoteResponse as GroupPrimary,
    RepairMetadataResponse as MetadataRepair, Scale as ScaleInfo, StatusResponse as ClusterStatus, Token as TokenInfo,
};
pub use fulcrum_cluster::keyspace::{KeyspaceOptions, KeyspaceSpec, Timing};
pub use fulcrum_cluster::rights::{Grant, Scope};
pub use fulcrum_types::{
    AbortCause, Change, ChangeKind, CommittedPart, Condition, Conflicts, Direction, ErrorAction, Feature, Fsync,
    GroupId, IdempotencyKey, InDoubt, Level, ListInDoubt, LoweredBy, Mode, Mutation, NodeId,
    Pending as PendingTransaction, QuorumReceipt, RangeRead, Rate, Receipt, RequestError, Right, Role, SessionToken,
    Sibling, Siblings, StalenessBasis, TraceContext, Traffic, TransactionId, TransactionInfo, TransactionOutcome,
    Version, VersionedValue, WatchPosition, WatchToken, WriteOp, WriteOutcome,
};

/// Compiles the examples in the guides as doctests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
#[doc = include_str!("../../../docs/guides/transactions.md")]
#[doc = include_str!("../../../docs/guides/locks.md")]
struct Documents;

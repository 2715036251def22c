//! Requests to one shard group, and their responses.

pub mod node_scan;

use crate::causal::{Siblings, VersionVector};
use crate::cut::{CutAnswer, CutOperation};
use crate::entry::LogPosition;
use crate::error::RequestError;
use crate::ids::{ClientId, GroupId, KeyspaceId, MapVersion, Sequence, Slot};
use crate::mode::Level;
use crate::query::Query;
use crate::receipt::Receipt;
use crate::slots::SlotSet;
use crate::split::Split;
use crate::time::ReplicatedTime;
use crate::transaction::{TransactionAnswer, TransactionId, TransactionOperation};
use crate::watch::{Change, Cursor};
use crate::write::{Version, VersionedValue, WriteOp, WriteOutcome};
use crate::write_fingerprint::WriteFingerprint;
use bytes::Bytes;
use node_scan::{GroupPage, NodeScan};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// After a [local read](ReadRequest::is_local), a backup requests read leases for this many heartbeat intervals.
pub const READ_LEASE_DEMAND_HEARTBEATS: u32 = 100;

/// Makes retries of a write safe. The state machine stores the outcome under this key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct IdempotencyKey {
    /// Id of the client.
    pub client: ClientId,
    /// The client's number for this request.
    pub sequence: Sequence,
    /// Time at which a server issued the client's id, in milliseconds since the Unix epoch. The client supplies it, so
    /// it must never decide how long a group stores something.
    pub issued_at_ms: u64,
    /// The low-water mark. All requests of this client with a lower sequence number have completed. Their outcomes are
    /// dropped, and retries of them are rejected. A client that sends a mark must also renew its id. 0 means no mark.
    pub low_water: Sequence,
}

/// A read with its consistency level.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadRequest {
    /// The requested level.
    pub level: Level,
    /// The newest log position of this group that the client has seen. For a [`Level::Session`] read, a replica either
    /// waits until it has reached this position or redirects the read. At every level, a replica whose history
    /// conflicts with this position returns an error.
    pub seen: Option<LogPosition>,
    /// The slots that the sender expects the group to serve. `None` means the slots in the node's cluster map.
    ///
    /// A scan returns only rows of these slots, and fails unless the group serves them all. A watch poll without a
    /// cursor fails unless the group serves exactly these slots. Other queries ignore this field.
    pub slots: Option<Box<SlotSet>>,
    /// In `leaderless`: the number of replicas that must answer. 0 means the default of the level.
    pub quorum: u32,
    /// In `leaderless`: the writes of this group that the client has seen. It takes the place of `seen`.
    pub seen_clock: VersionVector,
    /// Whether this is a local read: the sender has chosen a backup because it is much nearer than the primary. Only a
    /// linearizable [`Query::Get`] with this flag is served under a read lease, or makes a backup request one. A
    /// primary ignores the flag.
    pub is_local: bool,
    /// What to read.
    pub query: Query,
}

impl ReadRequest {
    /// Creates a read at `level` with no session position (`seen`).
    #[must_use]
    pub fn new(level: Level, query: Query) -> Self {
        Self { level, seen: None, slots: None, quorum: 0, seen_clock: VersionVector::new(), is_local: false, query }
    }
}

/// An operation on one group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Reads data.
    Read(ReadRequest),
    /// Write requests of clients, in one log entry.
    ///
    /// A single request waits if one of its keys is locked. Several requests form a coalesced request: each has its own
    /// result, and no key occurs twice. In a coalesced request, a write to a locked key fails at once with
    /// [`RequestError::Locked`], so that it does not delay the other requests.
    Write(#[serde(deserialize_with = "crate::codec::non_empty")] Vec<WriteRequest>),
    /// Looks up the outcome of an earlier write.
    Outcome {
        /// The idempotency key of the write.
        key: IdempotencyKey,
        /// The slot of a key that it wrote. Only the owner of that slot knows the outcome.
        slot: Slot,
    },
    /// A step of a transaction.
    Transaction(TransactionOperation),
    /// A step of a consistent cut.
    Cut(CutOperation),
    /// A scan of this group, and of further groups on the same node.
    Scan(Box<NodeScan>),
}

/// Writes that a client sent in one request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteRequest {
    /// Makes retries safe, whether or not the request is coalesced. Without this key, the outcome is unknown if the
    /// response is lost.
    pub idempotency: Option<IdempotencyKey>,
    /// Covers the client's whole request. `ops` can be only this group's part of it.
    pub fingerprint: WriteFingerprint,
    /// The newest position of this group that the client has seen. A replica whose history lacks this position rejects
    /// the request.
    pub seen: Option<LogPosition>,
    /// The writes, applied in this order. Each has its own condition.
    pub ops: Vec<WriteOp>,
    /// In `leaderless`: the number of replicas that must store the writes. 0 means the keyspace's `write_quorum`.
    pub quorum: u32,
}

impl WriteRequest {
    /// Creates a whole request with no session position (`seen`).
    #[must_use]
    pub fn new(idempotency: Option<IdempotencyKey>, ops: Vec<WriteOp>) -> Self {
        Self { idempotency, fingerprint: WriteFingerprint::of(&ops), seen: None, ops, quorum: 0 }
    }
}

impl Operation {
    /// Number of client requests that the operation serves. Only coalesced operations serve more than one.
    #[must_use]
    pub fn requests(&self) -> usize {
        match self {
            Operation::Read(ReadRequest { query: Query::Get { keys, coalesced: true }, .. }) => keys.len(),
            Operation::Write(requests) => requests.len(),
            _ => 1,
        }
    }

    /// The writes of all requests. Other operations have none.
    pub fn write_ops(&self) -> impl Iterator<Item = &WriteOp> {
        let requests = match self {
            Operation::Write(requests) => &requests[..],
            _ => &[],
        };
        requests.iter().flat_map(|request| &request.ops)
    }
}

/// A request to one group. `O` is the operation or a reference to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupRequest<O = Operation> {
    /// The keyspace.
    pub keyspace: KeyspaceId,
    /// The group that owns the keys, according to the sender's map.
    pub group: GroupId,
    /// Version of the sender's cluster map.
    pub map_version: MapVersion,
    /// Time left until the client's deadline.
    pub deadline: Duration,
    /// The requested operation.
    pub operation: O,
}

impl GroupRequest {
    /// A copy that borrows the operation.
    #[must_use]
    pub fn as_ref(&self) -> GroupRequest<&Operation> {
        GroupRequest {
            keyspace: self.keyspace,
            group: self.group,
            map_version: self.map_version,
            deadline: self.deadline,
            operation: &self.operation,
        }
    }
}

/// Response of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// For [`Query::Get`]: the value of each key, or `None`.
    Values(Vec<Option<VersionedValue>>),
    /// For [`Query::Scan`] and [`Query::Current`].
    Rows {
        /// In the direction of the scan.
        rows: Vec<(Bytes, VersionedValue)>,
        /// The [boundary](crate::range) at which the page ends, or `None` if it covers the whole range. A replica
        /// limits its work for one page, so even a page without rows can have more after it.
        next: Option<Bytes>,
    },
    /// For [`Query::Get`] in a `leaderless` group: the siblings of each key.
    Objects(Vec<Siblings>),
    /// For [`Query::Scan`] in a `leaderless` group.
    ObjectRows {
        /// In the direction of the scan.
        rows: Vec<(Bytes, Siblings)>,
        /// The [boundary](crate::range) at which the page ends, or `None` if it covers the whole range. A replica
        /// limits its work for one page, so even a page without rows can have more after it.
        next: Option<Bytes>,
    },
    /// For [`Query::Changes`].
    Changes {
        /// The changes in log order.
        changes: Vec<Change>,
        /// The response contains all changes up to `reached`. `reached` is never before the cursor in the request.
        reached: Cursor,
        /// Replicated time of the last entry that was examined.
        time: ReplicatedTime,
        /// Replicated time at which the poll arrived. It tells the age of the changes without a wall clock.
        polled_at: ReplicatedTime,
        /// Set if the entry at `reached` gave slots to a child. A response always ends at such an entry.
        split: Option<Box<Split>>,
        /// With `ChangesQuery::through`: the transactions whose intents became values, with the version of these.
        resolved: Box<[(Version, TransactionId)]>,
        /// The intents on selected keys, each as the hash of a selection and the version of the intent. They can belong
        /// to acknowledged commits. `None` if the replica cannot name all writes that its log still lacks. The field
        /// travels in the envelope of the response, which a router of cluster version 2 can read too.
        #[serde(skip)]
        intents: Option<Box<[(u32, Version)]>>,
    },
    /// For [`Operation::Write`]: one result per request, either the outcomes of its writes or its error. If the
    /// operation has only one request, an error fails the whole operation and does not appear here.
    Written(Vec<Result<Vec<WriteOutcome>, RequestError>>),
    /// For [`Operation::Outcome`].
    Outcome(RecordedOutcome),
    /// For [`Operation::Transaction`].
    Transaction(TransactionAnswer),
    /// For [`Operation::Cut`].
    Cut(CutAnswer),
    /// For [`Operation::Scan`]: the pages of the groups that have not failed, in ascending order of the groups.
    Pages(Vec<GroupPage>),
    /// For [`Query::Count`].
    Count {
        /// Number of rows in the page.
        keys: u32,
        /// The [boundary](crate::range) at which the page ends, or `None` if it covers the whole range.
        next: Option<Bytes>,
    },
}

impl Operation {
    /// Returns the query of an ordinary read, or of the read of a cut.
    pub fn query_mut(&mut self) -> Option<&mut Query> {
        match self {
            Operation::Read(read) => Some(&mut read.query),
            Operation::Cut(CutOperation::Read(read)) => Some(&mut read.query),
            _ => None,
        }
    }
}

impl Answer {
    /// Returns the outcomes of the writes if the response is for exactly one write request.
    #[must_use]
    pub fn written(&self) -> Option<&[WriteOutcome]> {
        match self {
            Answer::Written(results) => match &results[..] {
                [Ok(outcomes)] => Some(outcomes),
                _ => None,
            },
            _ => None,
        }
    }
}

/// Recorded outcome of an earlier write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecordedOutcome {
    /// The write was applied, with these outcomes.
    Known(Vec<WriteOutcome>),
    /// The write has not been applied yet. If it is still in flight, it can be applied later.
    NotSeen,
    /// The outcome has expired and is no longer stored.
    Expired,
}

/// A response with its receipt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answered {
    /// The response.
    pub answer: Answer,
    /// Proof of the consistency level that the response achieved.
    pub receipt: Receipt,
}

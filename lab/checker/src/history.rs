//! Records the operations of clients: what they requested, when, and what the responses were.
//!
//! Each client writes to its own [`ClientLog`], so recording needs no locks. [`History::merge`] combines the logs at
//! the end. An operation is recorded when it starts and completed when its response arrives. An operation without a
//! response stays [`Outcome::Unknown`], for example because its client has crashed. All times are in nanoseconds, from
//! one clock that all clients share.
//!
//! Values are stored as 64-bit fingerprints. Workloads should write a different value each time. A checker can then
//! tell which write a read has seen.

use bytes::Bytes;
use fulcrum_types::{ClientId, GroupId, Index, Level, LogPosition, NodeId, Receipt, Role, StalenessBasis};
use std::collections::HashMap;
use std::fmt;
use std::time::Duration;

/// Fingerprint of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ValueId(pub u64);

impl ValueId {
    /// Computes the fingerprint of a value. The result is the same in every process.
    #[must_use]
    pub fn of(value: &[u8]) -> Self {
        ValueId(xxhash_rust::xxh3::xxh3_64(value))
    }
}

impl fmt::Display for ValueId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

/// The condition of a compare-and-set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Condition {
    /// The key has no value.
    Absent,
    /// The key has a value.
    Exists,
    /// The key has a value with this version.
    VersionIs(Index),
    /// The key has this value.
    ValueIs(ValueId),
}

/// The requested operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    /// Read at this level.
    Get(Level),
    /// Write a value unconditionally.
    Put(ValueId),
    /// Delete the value unconditionally.
    Delete,
    /// Write or delete a value if a condition holds.
    CompareAndSet {
        /// The condition.
        condition: Condition,
        /// The new value. `None` deletes the value.
        value: Option<ValueId>,
    },
}

impl Call {
    /// The value that this call writes if it succeeds: `Some(None)` for a deletion, `None` for a read.
    #[must_use]
    pub const fn writes(&self) -> Option<Option<ValueId>> {
        match self {
            Call::Get(_) => None,
            Call::Put(value) => Some(Some(*value)),
            Call::Delete => Some(None),
            Call::CompareAndSet { value, .. } => Some(*value),
        }
    }
}

/// The state of a key, as a client saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ObservedValue {
    /// The key had no value.
    Absent,
    /// The key had a value.
    Present {
        /// The value.
        value: ValueId,
        /// The version of the value, if the response contained it.
        version: Option<Index>,
    },
}

impl ObservedValue {
    /// The version of the value, if there was one and the response contained its version.
    #[must_use]
    pub const fn version(&self) -> Option<Index> {
        match self {
            ObservedValue::Absent => None,
            ObservedValue::Present { version, .. } => *version,
        }
    }
}

/// The result of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Result of a read.
    Read(ObservedValue),
    /// The write was applied.
    Written {
        /// Version of the write, if the response contained it.
        version: Option<Index>,
    },
    /// The condition of a compare-and-set did not hold, so nothing was written.
    Mismatch {
        /// The state of the key, if the response contained it.
        seen: Option<ObservedValue>,
    },
    /// The operation was not applied and never will be.
    Failed,
    /// The operation may have been applied, may still be applied later, or may never be.
    Unknown,
}

/// The parts of a receipt that the checkers verify.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Facts {
    /// The group that answered.
    pub group: GroupId,
    /// The node that answered.
    pub replica: NodeId,
    /// The role of the replica that answered.
    pub role: Role,
    /// Consistency level achieved.
    pub achieved: Level,
    /// Log position of the write. For a read, position of the last applied entry.
    pub position: LogPosition,
    /// Replicas that had stored the write when it was acknowledged.
    pub acknowledged_by: Box<[NodeId]>,
    /// Whether the write was on disk at each of these replicas.
    pub durable: bool,
    /// Upper bound of the staleness.
    pub staleness: Option<Duration>,
    /// How the staleness bound was proved.
    pub basis: StalenessBasis,
}

impl From<&Receipt> for Facts {
    fn from(receipt: &Receipt) -> Self {
        Facts {
            group: receipt.group,
            replica: receipt.replica,
            role: receipt.role,
            achieved: receipt.achieved,
            position: receipt.position(),
            acknowledged_by: receipt.acknowledged_by.as_slice().into(),
            durable: receipt.durable,
            staleness: receipt.staleness,
            basis: receipt.basis,
        }
    }
}

/// One operation of one client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The client. Each client is one session.
    pub client: ClientId,
    /// The key.
    pub key: Bytes,
    /// The requested operation.
    pub call: Call,
    /// When the request was sent.
    pub invoked: u64,
    /// When the response arrived, if one did.
    pub returned: Option<u64>,
    /// The result.
    pub outcome: Outcome,
    /// The receipt, if the response had one.
    pub receipt: Option<Facts>,
    /// Position of a write whose response was lost, as returned by an outcome lookup.
    pub found_at: Option<(GroupId, LogPosition)>,
}

impl Operation {
    /// Whether this operation ended before `other` started. If the end and the start fall on the same instant, the
    /// operations count as overlapping.
    #[must_use]
    pub fn precedes(&self, other: &Operation) -> bool {
        self.returned.is_some_and(|end| end < other.invoked)
    }

    /// The state of the key that the operation observed.
    #[must_use]
    pub const fn seen(&self) -> Option<ObservedValue> {
        match self.outcome {
            Outcome::Read(seen) => Some(seen),
            Outcome::Mismatch { seen } => seen,
            _ => None,
        }
    }

    /// The consistency level of a successful read: the achieved level, or the requested one if there is no receipt.
    #[must_use]
    pub fn read_level(&self) -> Option<Level> {
        match (&self.call, &self.outcome) {
            (Call::Get(asked), Outcome::Read(_)) => Some(self.receipt.as_ref().map_or(*asked, |r| r.achieved)),
            _ => None,
        }
    }

    /// The version of an acknowledged write, if the response contained it.
    #[must_use]
    pub const fn written_version(&self) -> Option<Index> {
        match self.outcome {
            Outcome::Written { version } => version,
            _ => None,
        }
    }

    /// Whether the operation was acknowledged as applied.
    #[must_use]
    pub const fn is_written(&self) -> bool {
        matches!(self.outcome, Outcome::Written { .. })
    }

    /// Group and log position, from the receipt or from an outcome lookup.
    #[must_use]
    pub fn position(&self) -> Option<(GroupId, LogPosition)> {
        let receipt = self.receipt.as_ref().map(|r| (r.group, r.position));
        receipt.or(self.found_at)
    }

    /// Group and log position, if the operation is an acknowledged write.
    pub(crate) fn written_position(&self) -> Option<(GroupId, LogPosition)> {
        if self.is_written() { self.position() } else { None }
    }
}

/// `tests/chaos/porcupine` parses this form, including the debug form of the condition.
impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Call::Get(level) => write!(f, "get at {level}"),
            Call::Put(value) => write!(f, "put {value}"),
            Call::Delete => f.write_str("delete"),
            Call::CompareAndSet { condition, value: Some(value) } => write!(f, "cas if {condition:?} put {value}"),
            Call::CompareAndSet { condition, value: None } => write!(f, "cas if {condition:?} delete"),
        }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The client and the interval, for example `c1 [10..25]`. An unknown end is `?`.
        write!(f, "{} [{}..", self.client, self.invoked)?;
        match self.returned {
            Some(end) => write!(f, "{end}] ")?,
            None => f.write_str("?] ")?,
        }

        write!(f, "{}", self.call)?;

        // The response.
        match &self.outcome {
            Outcome::Read(seen) => write!(f, " -> {seen}")?,
            Outcome::Written { version: Some(v) } => write!(f, " -> written at {v}")?,
            Outcome::Written { version: None } => f.write_str(" -> written")?,
            Outcome::Mismatch { seen: Some(seen) } => write!(f, " -> mismatch, found {seen}")?,
            Outcome::Mismatch { seen: None } => f.write_str(" -> mismatch")?,
            Outcome::Failed => f.write_str(" -> failed")?,
            Outcome::Unknown => f.write_str(" -> unknown")?,
        }

        // Where the operation took effect, if a lookup or a receipt says so.
        if let Some((group, at)) = self.found_at {
            write!(f, " (looked up in {group}: {at})")?;
        }
        let Some(r) = &self.receipt else {
            return Ok(());
        };
        write!(f, " ({} {} {} {})", r.group, r.replica, r.role, r.position)
    }
}

impl fmt::Display for ObservedValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ObservedValue::Absent => f.write_str("absent"),
            ObservedValue::Present { value, version: Some(v) } => write!(f, "{value} at {v}"),
            ObservedValue::Present { value, version: None } => write!(f, "{value}"),
        }
    }
}

/// The operations of one client. Only that client writes to this log.
#[derive(Clone, Debug)]
pub struct ClientLog {
    client: ClientId,
    operations: Vec<Operation>,
}

/// Identifies a started operation until its result is recorded.
#[derive(Debug)]
#[must_use = "an operation without a recorded outcome counts as unknown"]
pub struct Ticket(usize);

impl ClientLog {
    /// An empty log.
    #[must_use]
    pub const fn new(client: ClientId) -> Self {
        ClientLog { client, operations: Vec::new() }
    }

    /// The client that owns this log.
    #[must_use]
    pub const fn client(&self) -> ClientId {
        self.client
    }

    /// Records the start of an operation.
    pub fn begin(&mut self, now: u64, key: Bytes, call: Call) -> Ticket {
        self.operations.push(Operation {
            client: self.client,
            key,
            call,
            invoked: now,
            returned: None,
            outcome: Outcome::Unknown,
            receipt: None,
            found_at: None,
        });
        Ticket(self.operations.len() - 1)
    }

    /// Records the result of an operation.
    pub fn end(&mut self, ticket: Ticket, now: u64, outcome: Outcome, receipt: Option<Facts>) {
        let operation = &mut self.operations[ticket.0];
        operation.returned = (outcome != Outcome::Unknown).then_some(now);
        operation.outcome = outcome;
        operation.receipt = receipt;
    }

    /// Records the outcome and the log position of a write whose response was lost. The client obtained both from an
    /// outcome lookup.
    pub fn find(&mut self, ticket: Ticket, now: u64, outcome: Outcome, at: (GroupId, LogPosition)) {
        let place = ticket.0;
        self.end(ticket, now, outcome, None);
        self.operations[place].found_at = Some(at);
    }

    /// Number of started operations.
    #[must_use]
    pub fn len(&self) -> usize {
        self.operations.len()
    }

    /// Whether no operation has started.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.operations.is_empty()
    }
}

/// All operations of all clients on one keyspace, sorted by their start time.
#[derive(Clone, Debug, Default)]
pub struct History {
    operations: Vec<Operation>,
}

impl History {
    /// Merges the logs of all clients.
    #[must_use]
    pub fn merge(logs: impl IntoIterator<Item = ClientLog>) -> Self {
        logs.into_iter().flat_map(|log| log.operations).collect()
    }

    /// The operations, sorted by their start time.
    #[must_use]
    pub fn operations(&self) -> &[Operation] {
        &self.operations
    }

    /// Returns each key with the history indices of its operations, sorted by key.
    #[must_use]
    pub fn by_key(&self) -> Vec<(&Bytes, Vec<usize>)> {
        let mut slots: HashMap<&Bytes, usize> = HashMap::new();
        let mut keys: Vec<(&Bytes, Vec<usize>)> = Vec::new();
        for (place, operation) in self.operations.iter().enumerate() {
            let slot = *slots.entry(&operation.key).or_insert(keys.len());
            if slot == keys.len() {
                keys.push((&operation.key, Vec::new()));
            }
            keys[slot].1.push(place);
        }

        keys.sort_unstable_by_key(|(key, _)| *key);
        keys
    }
}

impl FromIterator<Operation> for History {
    fn from_iter<T: IntoIterator<Item = Operation>>(iter: T) -> Self {
        let mut operations: Vec<Operation> = iter.into_iter().collect();
        operations.sort_by_key(|o| (o.invoked, o.returned.unwrap_or(u64::MAX), o.client));
        History { operations }
    }
}

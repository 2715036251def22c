//! Classifies requests by the two properties that [`Attempts`](super::Attempts) needs to know.

use fulcrum_types::{CutOperation, Level, LogPosition, NodeId, Operation, RequestError, TransactionOperation};

/// Determines which replicas of an ordered group can serve a request, and whether it can be repeated. Every replica of
/// a `leaderless` group serves every kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// A read that any replica may serve at this level.
    Read(Level),
    /// A read that only the primary can serve at this level.
    ReadAtPrimary(Level),
    /// A linearizable read of keys that asks only this backup. See [`local_reads`](crate::local_reads).
    LocalRead(NodeId),
    /// A write.
    Write {
        /// Whether the write can be retried safely, because the group detects duplicates (for example by an idempotency
        /// key).
        idempotent: bool,
    },
}

impl RequestKind {
    /// Returns which replicas can serve an operation and whether it can be repeated.
    #[must_use]
    pub fn of(operation: &Operation) -> Self {
        match operation {
            Operation::Read(read) => Self::of_read(read.level, read.seen),
            // One group without a position makes a session read need the primary.
            Operation::Scan(scan) => Self::of_read(
                scan.level,
                scan.groups.iter().map(|group| group.source.seen()).min_by_key(Option::is_some).flatten(),
            ),
            Operation::Outcome { .. } => Self::ReadAtPrimary(Level::Linearizable),
            Operation::Write(requests) => {
                Self::Write { idempotent: requests.iter().all(|request| request.idempotency.is_some()) }
            }

            // Any replica may report a decision. A replica that does not know the decision redirects to the primary.
            Operation::Transaction(TransactionOperation::LookUp(_) | TransactionOperation::LookUpBySlot { .. }) => {
                Self::Read(Level::Eventual)
            }
            Operation::Transaction(step) if step.is_read() => Self::ReadAtPrimary(Level::Linearizable),

            // Any replica with the pin can serve the read.
            Operation::Cut(CutOperation::Read(_)) => Self::Read(Level::Snapshot),

            // The group detects duplicates by the id of the transaction or the cut.
            Operation::Transaction(_) | Operation::Cut(CutOperation::Step(_)) => Self::Write { idempotent: true },
        }
    }

    /// Returns the kind of a read at `level` by a client that has seen the group at position `seen`.
    ///
    /// If `seen` is `None`, a session read needs the primary, because a backup cannot prove that it has the client's
    /// earlier writes.
    #[must_use]
    pub fn of_read(level: Level, seen: Option<LogPosition>) -> Self {
        match level {
            Level::Linearizable => RequestKind::ReadAtPrimary(level),
            Level::Session if seen.is_none() => RequestKind::ReadAtPrimary(level),
            _ => RequestKind::Read(level),
        }
    }

    /// Returns the level of a read, or `None` for a write.
    #[must_use]
    pub fn read_level(self) -> Option<Level> {
        match self {
            RequestKind::Read(level) | RequestKind::ReadAtPrimary(level) => Some(level),
            RequestKind::LocalRead(_) => Some(Level::Linearizable),
            RequestKind::Write { .. } => None,
        }
    }

    /// Converts an error into the error that the caller receives. A read changes nothing, so it never reports an
    /// unknown outcome.
    #[must_use]
    pub fn final_error(self, error: RequestError) -> RequestError {
        match self {
            RequestKind::Read(_) | RequestKind::ReadAtPrimary(_) | RequestKind::LocalRead(_) => error.of_read(),
            RequestKind::Write { .. } => error,
        }
    }

    /// Returns whether the request may be sent again after an attempt with an unknown outcome.
    #[must_use]
    pub fn may_repeat(self) -> bool {
        !matches!(self, RequestKind::Write { idempotent: false })
    }

    /// Returns whether this is a local read.
    #[must_use]
    pub fn is_local(self) -> bool {
        matches!(self, RequestKind::LocalRead(_))
    }

    /// Returns whether only the primary of an ordered group can serve the request.
    #[must_use]
    pub fn needs_primary(self) -> bool {
        !matches!(self, RequestKind::Read(_) | RequestKind::LocalRead(_))
    }
}

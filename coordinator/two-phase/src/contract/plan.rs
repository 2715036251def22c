//! A client's request, split by group. The caller builds the plan from the request and the cluster map.

use bytes::Bytes;
use fulcrum_types::{
    AbortCause, Decision, Fingerprint, LockPurpose, LogPosition, Mutation, Observed, Part, Participant, PrepareRequest,
    Priority, RangeCheck, RangeQuery, Reservation, Resolution, Slot, TransactionId, TransactionOperation,
};

/// A transaction to commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The id of this attempt.
    pub id: TransactionId,
    /// Priority in lock conflicts (wait-die). It is the id of the first attempt, so all attempts share it.
    pub priority: Priority,
    /// Hash of the whole request.
    pub fingerprint: Fingerprint,
    /// The home group: the group of the first written key, or of the first condition if nothing is written. It has no
    /// meaning in a read-only plan.
    pub home: Participant,
    /// The slot of the key that determines the home group. Another coordinator may plan the same attempt with other
    /// groups, but it also needs the owner of this slot. `None` is safe only if groups never split.
    pub home_slot: Option<Slot>,
    /// One part for each group, ordered by group. Not empty. The home group has a part, too.
    pub parts: Vec<PlannedPart>,
    /// The schedule that the caller prefers. The core uses `Parallel` only if the plan [allows](Self::allows_parallel) it.
    pub schedule: Schedule,
}

/// The order in which the participants vote. Coordinators can run the same commit with different schedules.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::IntoStaticStr, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum Schedule {
    /// All participants prepare at once. It takes one round of replication.
    Parallel,
    /// The home group gets the other votes, and commits without locks. It takes two rounds, and one log entry less.
    #[default]
    HomeLast,
    /// Like `HomeLast`, but the other participants get only a digest of their list. Needs cluster version 2.
    #[strum(serialize = "home_last")]
    HomeLastByDigest,
}

impl Schedule {
    /// The labels of all schedules.
    pub const NAMES: &[&str] = <Self as strum::VariantNames>::VARIANTS;

    /// The label in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The part of one group in a commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedPart {
    /// The group.
    pub participant: Participant,
    /// The newest log position of the group that the client has seen. A replica whose history lacks this position
    /// rejects the request.
    pub seen: Option<LogPosition>,
    /// The reads, conditions and writes.
    pub part: Part,
    /// See [`PrepareRequest::is_limited`].
    pub is_limited: bool,
    /// Whether a near backup may validate the reads, if the commit needs no prepare here.
    pub may_be_local: bool,
}

/// The part of one group in a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedRead {
    /// The group.
    pub participant: Participant,
    /// The newest log position of the group that the client has seen. A replica whose history lacks this position
    /// rejects the request.
    pub seen: Option<LogPosition>,
    /// The keys.
    pub keys: Vec<Bytes>,
    /// The ranges, in the order of their numbers.
    pub ranges: Vec<PlannedRange>,
    /// The contended ones among the keys. [`KeyQueues::add_reservations`](crate::KeyQueues::add_reservations) sets it.
    pub reservation: Option<Box<Reservation>>,
    /// Whether a near backup may read and validate the keys. See [`TransactionOperation::is_local`].
    pub may_be_local: bool,
}

/// The part of one group in a range of a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedRange {
    /// The position of the range in the request. The parts of one range differ only in their slots.
    pub number: usize,
    /// The whole range, with the limit for the rows of all its groups.
    pub query: RangeQuery,
}

impl PlannedRead {
    /// Returns the request that takes read locks on the keys and ranges. `id` names the locks.
    #[must_use]
    pub fn lock(&self, id: TransactionId, priority: Priority, is_limited: bool) -> TransactionOperation {
        let unchecked = |PlannedRange { query, .. }: &PlannedRange| RangeCheck {
            range: query.range.clone(),
            slots: query.slots,
            ..RangeCheck::default()
        };
        let part = Part {
            reads: self.keys.iter().map(|key| Observed::default().check(key.clone())).collect(),
            ranges: self.ranges.iter().map(unchecked).collect(),
            ..Part::default()
        };

        // The group is the home of its own locks, so it can release them without a coordinator.
        TransactionOperation::Prepare(Box::new(PrepareRequest {
            id,
            priority,
            fingerprint: Fingerprint::READ_LOCKS,
            home: self.participant,
            purpose: LockPurpose::ReadLocks(self.participant),
            seen: None,
            votes: Vec::new(),
            part,
            is_limited,
        }))
    }

    /// Returns the request that releases the read locks `ids`. Their markers also reject lock requests in flight.
    /// A client chooses an id, so the fingerprint must protect a prepared transaction with the same id.
    #[must_use]
    pub fn unlock(ids: &[TransactionId]) -> TransactionOperation {
        let abort = |id: &TransactionId| Resolution::abort(*id, Fingerprint::READ_LOCKS, AbortCause::Client);
        TransactionOperation::Resolve(ids.iter().map(abort).collect())
    }
}

/// How a plan is executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// No writes and no conditions. The reads are validated and nothing is locked.
    ReadOnly,
    /// One group. The transaction is a single log entry.
    OneGroup,
    /// Several groups, with two-phase commit.
    Spanning,
}

impl Plan {
    /// Returns whether the plan has no writes and no conditions, so that it takes no locks.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.shape() == Shape::ReadOnly
    }

    /// Returns whether an earlier attempt preceded this one.
    pub(crate) fn is_retry(&self) -> bool {
        self.priority.0 != self.id
    }

    /// Returns whether the client may hold read locks, which only a later attempt with reads takes.
    #[must_use]
    pub fn may_hold_read_locks(&self) -> bool {
        let has_reads = |planned: &PlannedPart| !planned.part.reads.is_empty() || !planned.part.ranges.is_empty();
        self.is_retry() && self.parts.iter().any(has_reads)
    }

    /// Returns whether the plan increments a counter.
    pub(crate) fn has_increments(&self) -> bool {
        self.mutations().any(Mutation::is_increment)
    }

    fn mutations(&self) -> impl Iterator<Item = &Mutation> {
        self.parts.iter().flat_map(|planned| &planned.part.writes).map(|write| &write.mutation)
    }

    /// Returns whether all participants may prepare at once. An increment can wait for older transactions, which would
    /// deadlock if the home group held locks meanwhile. An internal attempt and an append also need the home
    /// group's last vote.
    #[must_use]
    pub fn allows_parallel(&self) -> bool {
        let needs_last_vote = self.has_increments() || self.mutations().any(Mutation::is_append);
        self.shape() == Shape::Spanning && self.parts.len() <= PrepareRequest::PARALLEL_MAX && !needs_last_vote
    }

    pub(crate) fn key(&self) -> TransactionKey {
        TransactionKey { id: self.id, fingerprint: self.fingerprint }
    }

    /// Returns how the plan is executed.
    #[must_use]
    pub fn shape(&self) -> Shape {
        let needs_locks = |part: &Part| !part.writes.is_empty() || !part.conditions.is_empty();
        if !self.parts.iter().any(|planned| needs_locks(&planned.part)) {
            Shape::ReadOnly
        } else if self.parts.len() == 1 {
            Shape::OneGroup
        } else {
            Shape::Spanning
        }
    }
}

/// Identifies a transaction in flight. If a client uses an id twice, the fingerprint distinguishes the two
/// transactions. The coordinator runs both and lets the groups reject one, because it cannot know whether either has
/// already committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TransactionKey {
    pub(crate) id: TransactionId,
    pub(crate) fingerprint: Fingerprint,
}

impl TransactionKey {
    /// Returns the resolution of this transaction. Its abort must spare another one with the same id.
    pub(crate) fn resolution(self, decision: Decision) -> Resolution {
        match decision {
            Decision::Aborted(cause) => Resolution::abort(self.id, self.fingerprint, cause),
            commit => Resolution::new(self.id, commit),
        }
    }
}

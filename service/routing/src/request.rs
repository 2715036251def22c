//! A request to one group: how the calls of the public API create it, and how it adapts to a split.

use crate::read_options::known_position;
use crate::{
    Fallback, ReadConsistency, ReplicaWait, RequestKind, RoutingView, ends_scan, has_moved, local_reads, requires_split,
};
use fulcrum_api::wire::kv::SingleKeyWrite;
use fulcrum_api::wire::shard::Reply;
use fulcrum_api::wire::v1;
use fulcrum_cluster::Keyspace;
use fulcrum_cluster::key::{LimitError, validate_keys, validate_writes};
use fulcrum_cluster::limits::MAX_KEY_BYTES;
use fulcrum_server::metrics::RequestMetrics;
use fulcrum_types::{
    Answer, GroupId, Level, NodeId, Operation, Participant, Query, ReadRequest, RequestError, SessionToken, Slot,
    TraceContext, WriteRequest,
};
use std::sync::Arc;
use tokio::time::Instant;

/// A request to a group. It keeps this form until an attempt encodes it for a node.
#[derive(Clone)]
pub struct RoutedRequest {
    /// The keyspace, as the cluster map showed it when the group was chosen.
    pub keyspace: Arc<Keyspace>,
    /// The group that receives the request.
    pub group: GroupId,
    /// The operation to perform.
    pub operation: Operation,
    /// Determines which replicas can serve the request and whether it can be repeated.
    pub kind: RequestKind,
    /// Set if no other node can serve the request, because it reads several groups of this one.
    pub only_node: Option<NodeId>,
    /// Set if the request repeats its part of a node scan.
    pub failed_attempt: Option<Box<FailedAttempt>>,
    /// What the request is for.
    pub purpose: RequestPurpose,
    /// The deadline.
    pub until: Instant,
    /// Whether this is a client's get, put, delete or increment, or several coalesced ones. A part of a batch is not.
    pub is_one_key: bool,
    /// Whether an attempt may have been applied. Updated when the request completes. If a coalesced request is split,
    /// its operations inherit the value.
    pub in_doubt: bool,
    /// Whether this is a read of keys that a near backup may serve in `sync`. The advice needs it in all modes. Reads
    /// that need the newest position of the group must not set it.
    pub may_be_local: bool,
    /// How long a read of removed data waits for silent replicas.
    pub replica_wait: ReplicaWait,
    /// Whether an attempt may take 20 s, even beyond `until`. A retry would discard the progress of a slow response.
    pub is_patient: bool,
    /// The client's session. A one-key request takes the child's position from it after a split.
    pub session: Option<Arc<SessionToken>>,
    /// Set if this is a read that accepts weaker levels.
    pub fallback: Option<Arc<Fallback>>,
    /// The span that runs the request, if the trace is recorded.
    pub trace: Option<TraceContext>,
}

/// What a request to a group is for. Its [`Operation`] does not tell, because a watch or a lock also sends reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestPurpose {
    /// A client's get, or several coalesced ones.
    Get,
    /// One group's part of a batch of gets.
    BatchGet,
    /// One or several writes.
    Write,
    /// A page of a scan.
    Scan,
    /// The lookup of a write's outcome.
    GetOutcome,
    /// A step of a client's wait for a lock.
    AwaitLock,
    /// A read of a watch.
    Watch,
    /// A call through a [`GroupClient`](crate::GroupClient), such as a step of a transaction.
    Call,
}

impl RequestPurpose {
    /// The name of the operation in metrics, spans and logs.
    #[must_use]
    #[inline]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::BatchGet => "batch_get",
            Self::Write => "write",
            Self::Scan => "scan",
            Self::GetOutcome => "get_outcome",
            Self::AwaitLock => "await_lock",
            Self::Watch => "watch",
            Self::Call => "call",
        }
    }
}

/// An attempt that another request has made on behalf of this one.
#[derive(Clone, Copy, Debug)]
pub struct FailedAttempt {
    /// Its node, if that has not responded.
    pub silent_node: Option<NodeId>,
}

impl RoutedRequest {
    /// Creates a request without a session or a trace.
    #[must_use]
    pub fn new(
        purpose: RequestPurpose,
        kind: RequestKind,
        keyspace: Arc<Keyspace>,
        group: GroupId,
        operation: Operation,
        until: Instant,
    ) -> Self {
        Self {
            replica_wait: ReplicaWait::of(&operation),
            is_patient: false,
            keyspace,
            group,
            operation,
            kind,
            purpose,
            until,
            is_one_key: false,
            only_node: None,
            failed_attempt: None,
            in_doubt: false,
            may_be_local: false,
            session: None,
            fallback: None,
            trace: None,
        }
    }

    /// Creates a write. It is safe to retry, because the router adds an idempotency key if the client has sent none.
    /// [`Self::adapt_to_mode`] makes the exceptions for `leaderless` groups.
    #[must_use]
    pub fn write(keyspace: Arc<Keyspace>, group: GroupId, operation: Operation, until: Instant) -> Self {
        Self::new(RequestPurpose::Write, RequestKind::Write { idempotent: true }, keyspace, group, operation, until)
    }

    /// Creates the request of a put, delete or increment.
    ///
    /// # Errors
    /// The request is malformed, or its keyspace does not exist.
    pub fn single_write(
        view: &RoutingView,
        request: impl TryInto<SingleKeyWrite, Error = RequestError>,
        until: Instant,
    ) -> Result<Self, RequestError> {
        let write = request.try_into()?;
        write.op.mutation.check_version(view.map.cluster_version)?;
        Ok(Self::decoded_write(find_keyspace(view, &write.keyspace)?, write, until))
    }

    /// Like [`Self::single_write`], for a decoded write.
    #[must_use]
    pub fn decoded_write(keyspace: &Arc<Keyspace>, write: SingleKeyWrite, until: Instant) -> Self {
        let group = keyspace.group_of(&write.op.key);
        let (operation, session) = write.into_operation(keyspace, group);
        Self {
            is_one_key: true,
            session: session.map(Arc::new),
            ..Self::write(keyspace.clone(), group, operation, until)
        }
    }

    /// Creates the request of a get.
    ///
    /// # Errors
    /// The read options are invalid, or the keyspace does not exist.
    pub fn get(view: &RoutingView, request: v1::GetRequest, until: Instant) -> Result<Self, RequestError> {
        let keyspace = find_keyspace(view, &request.keyspace)?;
        let consistency = ReadConsistency::decode(keyspace, request.options)?;

        let group = keyspace.group_of(&request.key);
        let operation = consistency.request(keyspace, group, Query::get(vec![request.key]));
        let kind = RequestKind::of(&operation);
        Ok(Self {
            is_one_key: true,
            may_be_local: consistency.may_be_local(group),
            session: consistency.session.map(Arc::new),
            fallback: consistency.fallback,
            ..Self::new(RequestPurpose::Get, kind, keyspace.clone(), group, operation, until)
        })
    }

    /// Creates the request for the stored outcome of a write.
    ///
    /// # Errors
    /// The idempotency key is missing or malformed, or the keyspace does not exist.
    pub fn outcome(view: &RoutingView, request: v1::GetOutcomeRequest, until: Instant) -> Result<Self, RequestError> {
        let keyspace = find_keyspace(view, &request.keyspace)?;
        let Some(key) = request.idempotency else {
            let reason = "the `idempotency` field is missing; set it to the write's idempotency key".into();
            return Err(RequestError::Invalid { reason });
        };

        let kind = RequestKind::ReadAtPrimary(Level::Linearizable);
        let operation = Operation::Outcome { key: key.try_into()?, slot: keyspace.slot_of(&request.key) };
        Ok(Self::new(
            RequestPurpose::GetOutcome,
            kind,
            keyspace.clone(),
            keyspace.group_of(&request.key),
            operation,
            until,
        ))
    }

    /// Rejects a request that exceeds a size limit. Every group would reject it, so it is not sent.
    ///
    /// # Errors
    /// Names the limit.
    pub fn check_limits(&self) -> Result<(), RequestError> {
        match &self.operation {
            Operation::Write(requests) => validate_writes(requests.iter().flat_map(|request| &request.ops))?,
            Operation::Read(read) => match &read.query {
                Query::Get { keys, .. } => validate_keys(keys)?,
                Query::Scan(scan) | Query::Current(scan) | Query::Count(scan) => {
                    validate_bound(&scan.range.start)?;
                    validate_bound(&scan.range.end)?;
                }
                Query::Changes(_) => {}
            },
            Operation::Scan(scan) => {
                validate_bound(&scan.query.range.start)?;
                validate_bound(&scan.query.range.end)?;
            }
            Operation::Transaction(_) | Operation::Outcome { .. } | Operation::Cut(_) => {}
        }
        Ok(())
    }

    /// Returns whether `view` assigns a slot of the request to another group.
    #[must_use]
    pub fn has_moved(&self, view: &RoutingView) -> bool {
        has_moved(&view.map, Participant::new(self.keyspace.id, self.group), &self.operation)
    }

    /// Returns the slot of a request for one key.
    fn slot(&self) -> Option<Slot> {
        match &self.operation {
            Operation::Read(ReadRequest { query: Query::Get { keys, .. }, .. }) if keys.len() == 1 => {
                Some(self.keyspace.slot_of(&keys[0]))
            }
            Operation::Write(requests) => match &requests[..] {
                [WriteRequest { ops, .. }] if ops.len() == 1 => Some(self.keyspace.slot_of(&ops[0].key)),
                _ => None,
            },
            Operation::Outcome { slot, .. } => Some(*slot),
            _ => None,
        }
    }

    /// Addresses a one-key request to the owner of its slot in `view`. Returns whether that is another group.
    pub fn follow_slot(&mut self, view: &RoutingView) -> bool {
        let Some(slot) = self.slot() else { return false };
        let Some(keyspace) = view.map.keyspace(self.keyspace.id) else { return false };
        let group = keyspace.slots.group_of(slot);
        if group == self.group {
            return false;
        }
        self.keyspace = keyspace.clone();
        self.group = group;

        let seen = known_position(keyspace, group, self.session.as_deref());
        match &mut self.operation {
            Operation::Read(read) => {
                let clock = self.session.as_ref().and_then(|token| token.clocks.get(&group));
                read.seen = seen;
                read.seen_clock = clock.cloned().unwrap_or_default();
                read.is_local = false;
                self.kind = RequestKind::of_read(read.level, seen);
                self.may_be_local &= local_reads::session_allows(self.session.as_deref(), group);
            }
            Operation::Write(requests) => requests.iter_mut().for_each(|request| request.seen = seen),
            _ => {}
        }
        true
    }

    /// Addresses a linearizable read of keys to `backup` as a local read, or else to the primary.
    pub fn set_backup(&mut self, backup: Option<NodeId>) {
        match &mut self.operation {
            Operation::Read(read) => {
                debug_assert!(read.level == Level::Linearizable && matches!(read.query, Query::Get { .. }));
                read.is_local = backup.is_some();
            }
            Operation::Transaction(step) => step.set_local(backup.is_some()),
            _ => return,
        }
        self.kind = backup.map_or(RequestKind::ReadAtPrimary(Level::Linearizable), RequestKind::LocalRead);
    }

    /// Counts the result of a local read. After an error, the request continues at the primary.
    pub fn count_local_read(&self, metrics: &RequestMetrics, error: Option<&RequestError>) {
        let outcome = match error {
            None => "served",
            Some(error) if local_reads::is_dirty(error) => "dirty",
            Some(RequestError::NotPrimary { .. }) => "no_lease",
            Some(_) => "failed",
        };
        metrics.record_local_reads(&self.keyspace, outcome, self.operation.requests() as u64);
    }

    /// Rejects a request that the mode of its group cannot serve. Forbids retries that a `leaderless` group could
    /// apply again.
    ///
    /// # Errors
    /// The mode lacks a feature of the request, or an earlier owner of the slot may have applied it.
    pub fn adapt_to_mode(&mut self) -> Result<(), RequestError> {
        self.keyspace.check_operation(&self.operation)?;
        let options = &self.keyspace.options;
        if options.mode.is_ordered() || self.operation.write_ops().all(|op| options.may_repeat(op)) {
            return Ok(());
        }

        self.kind = RequestKind::Write { idempotent: false };
        if self.in_doubt {
            // The slot's earlier owner may have applied the write. The client is told that the outcome is unknown.
            Err(RequestError::SlotMoving)
        } else {
            Ok(())
        }
    }

    /// Whether the request contains several client requests.
    #[must_use]
    pub fn is_coalesced(&self) -> bool {
        self.operation.requests() > 1
    }

    /// Returns whether this is a coalesced request or a node scan that must be split after this result. Its parts are
    /// then sent alone.
    #[must_use]
    pub fn must_split(&self, result: &Result<Reply, RequestError>) -> bool {
        let Err(error) = result else { return false };
        if matches!(self.operation, Operation::Scan(_)) {
            return !ends_scan(error);
        }
        self.is_coalesced() && (requires_split(error) || (self.kind.is_local() && local_reads::is_dirty(error)))
    }

    /// Fails each one-key write whose outcome stands for an error, such as an overflow. A batch keeps such outcomes.
    pub(crate) fn outcomes_to_errors(&self, mut reply: Reply) -> Result<Reply, RequestError> {
        let (true, Answer::Written(results)) = (self.is_one_key, &mut reply.answer) else {
            return Ok(reply);
        };
        for result in results.iter_mut() {
            if let Ok([outcome]) = result.as_deref()
                && let Err(error) = outcome.clone().into_result()
            {
                *result = Err(error);
            }
        }
        if let [Err(error)] = &results[..] {
            return Err(error.clone());
        }
        Ok(reply)
    }

    /// Converts `IllegalLevel` to a retryable error if the keyspace's mode has changed since the router chose the read
    /// level. If the client relies on the default level, its retry uses the new default. If the client specified the
    /// level explicitly, its retry fails with a final error.
    #[must_use]
    pub fn retryable_after_mode_change(&self, error: RequestError) -> RequestError {
        match error {
            RequestError::IllegalLevel { level, mode } if mode != self.keyspace.options.mode => {
                RequestError::CannotServe { level, bound: None, hint: None }
            }
            error => error,
        }
    }
}

/// Returns the keyspace with this name.
///
/// # Errors
/// The keyspace does not exist, or this process cannot read it.
pub fn find_keyspace<'a>(view: &'a RoutingView, name: &str) -> Result<&'a Arc<Keyspace>, RequestError> {
    view.map.keyspace_by_name(name).ok_or_else(|| view.map.missing_keyspace(name))
}

/// Checks an end of a range, which goes to every group. The successor of the longest key is one byte longer.
///
/// # Errors
/// The bound is too long.
pub fn validate_bound(bound: &[u8]) -> Result<(), LimitError> {
    if bound.len() > MAX_KEY_BYTES + 1 { Err(LimitError::KeyTooLong(bound.len())) } else { Ok(()) }
}

//! Sends one request to a group until it is answered, fails with a final error, or its deadline passes.

use super::backends::{Attempt, Backends, OnSilence, Outcome};
use crate::pools::{Account, Allowance};
use crate::routing::{AttemptError, Attempts, Next, RequestKind, RoutingTable, RoutingView, has_moved};
use fulcrum_api::wire::shard::Reply;
use fulcrum_api::wire::v1;
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_cluster::limits::{LARGE_BYTES, MAX_ACCEPTABLE_LEVELS, MAX_CLOCK_ACTORS};
use fulcrum_types::{
    Answered, GroupId, GroupRequest, Level, LogPosition, LoweredBy, MapVersion, NodeId, Operation, Participant, Query,
    ReadRequest, RequestError, SessionToken, SlotSet, TraceContext, VersionVector,
};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// First timeout of an attempt of a request that is safe to retry. It limits the wait for a paused or partitioned node.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(900);
/// The same for a large request. It may be queued behind others of its size, and each retry would lengthen that queue.
const LARGE_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(2500);

/// The weaker levels that a read accepts, and its latency target.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Fallback {
    /// The levels, in order of preference.
    pub levels: Vec<Level>,
    /// The latency target.
    pub within: Option<Duration>,
    /// The level to which an earlier read of the same scan was lowered, and why. The read starts at this level.
    pub lowered_to: Option<(Level, LoweredBy)>,
}

/// The decoded read options of a request.
#[derive(Clone, Debug)]
pub struct ReadConsistency {
    /// The requested level.
    pub level: Level,
    /// Set if the client accepts weaker levels. Only routers use it.
    pub fallback: Option<Arc<Fallback>>,
    /// The positions that the client's session has seen.
    pub session: Option<SessionToken>,
    /// See [`ReadRequest::quorum`].
    pub quorum: u32,
}

impl ReadConsistency {
    /// Decodes the options of a read in `keyspace`.
    ///
    /// # Errors
    /// A level is malformed, or there are too many levels or actors.
    pub fn decode(keyspace: &Keyspace, options: Option<v1::ReadOptions>) -> Result<Self, RequestError> {
        let options = options.unwrap_or_default();
        if options.acceptable.len() > MAX_ACCEPTABLE_LEVELS {
            let reason = format!("a read accepts at most {MAX_ACCEPTABLE_LEVELS} weaker levels; shorten `acceptable`");
            return Err(RequestError::Invalid { reason });
        }
        let mut clocks = options.session.iter().flat_map(|token| token.clocks.values());
        if clocks.any(|clock| clock.dots.len() > MAX_CLOCK_ACTORS) {
            let reason = format!("a clock of the session has more than {MAX_CLOCK_ACTORS} actors; start a new session");
            return Err(RequestError::Invalid { reason });
        }
        let level = options.consistency.map(TryInto::try_into).transpose()?;
        let level = level.unwrap_or(keyspace.options.default_level);
        let mut levels = Vec::new();
        for acceptable in options.acceptable {
            let acceptable: Level = acceptable.try_into()?;
            if acceptable != level && !levels.contains(&acceptable) {
                levels.push(acceptable);
            }
        }
        let within = (options.within_us > 0).then(|| Duration::from_micros(options.within_us));
        Ok(Self {
            level,
            fallback: (!levels.is_empty()).then(|| Arc::new(Fallback { levels, within, lowered_to: None })),
            session: options.session.map(Into::into),
            quorum: options.read_quorum,
        })
    }

    fn read(&self, group: GroupId, query: Query) -> ReadRequest {
        ReadRequest {
            level: self.level,
            seen: self.seen(group),
            slots: None,
            quorum: self.quorum,
            seen_clock: self.seen_clock(group),
            query,
        }
    }

    /// Returns the writes of a `leaderless` group that the session has seen.
    #[must_use]
    pub fn seen_clock(&self, group: GroupId) -> VersionVector {
        let clock = self.session.as_ref().and_then(|token| token.clocks.get(&group));
        clock.cloned().unwrap_or_default()
    }

    /// Returns the read operation for one group.
    #[must_use]
    pub fn request(&self, group: GroupId, query: Query) -> Operation {
        Operation::Read(self.read(group, query))
    }

    /// Returns the read operation for one group that must serve `slots`. See [`ReadRequest::slots`].
    #[must_use]
    pub fn request_of_slots(&self, group: GroupId, slots: SlotSet, query: Query) -> Operation {
        Operation::Read(ReadRequest { slots: Some(Box::new(slots)), ..self.read(group, query) })
    }

    /// Returns the request kind, which determines the replicas of `group` that can serve the read.
    #[must_use]
    pub fn kind(&self, group: GroupId) -> RequestKind {
        RequestKind::of_read(self.level, self.seen(group))
    }

    /// Returns the newest position of a group that the session has seen.
    #[must_use]
    pub fn seen(&self, group: GroupId) -> Option<LogPosition> {
        self.session.as_ref().and_then(|token| token.groups.get(&group).copied())
    }
}

/// A request to a group, with its deadline.
#[derive(Clone, Copy, Debug)]
pub struct RoutedRequestRef<'a> {
    /// The group that receives the request.
    pub to: Participant,
    /// The operation to perform.
    pub operation: &'a Operation,
    /// Determines which replicas can serve the request and whether it can be repeated.
    pub kind: RequestKind,
    /// The deadline of the request.
    pub until: Instant,
    /// Whether the shard-node should encode the response as a message of the public API. The router then forwards it to
    /// the client unchanged.
    pub passthrough: bool,
    /// The span that runs the request, if the trace is recorded.
    pub trace: Option<TraceContext>,
}

impl<'a> RoutedRequestRef<'a> {
    /// Creates the next attempt, which starts at `now` and uses the cluster map of the given version.
    #[must_use]
    pub(super) fn attempt(
        &self,
        attempts: &Attempts,
        map_version: MapVersion,
        is_leaderless: bool,
        now: Instant,
    ) -> Attempt<'a> {
        let left = self.until.saturating_duration_since(now);
        let repeatable = !matches!(self.kind, RequestKind::Write { idempotent: false });
        // A step of a move can be large, and repeating it would only add load.
        let is_limited = repeatable && !matches!(self.operation, Operation::Move(_));
        let deadline = match is_limited {
            true if self.operation.bytes() >= LARGE_BYTES => left.min(attempts.timeout(LARGE_ATTEMPT_TIMEOUT)),
            true => left.min(attempts.timeout(ATTEMPT_TIMEOUT)),
            false => left,
        };
        let request = GroupRequest {
            keyspace: self.to.keyspace,
            group: self.to.group,
            map_version,
            deadline,
            operation: self.operation,
        };
        Attempt {
            request,
            passthrough: self.passthrough,
            give_up: now + deadline,
            on_silence: match (is_leaderless || self.is_read_at_any_replica(), is_limited) {
                (false, _) => OnSilence::Wait,
                (true, false) => OnSilence::Suspect,
                (true, true) => OnSilence::Leave,
            },
            trace: self.trace,
        }
    }

    /// Whether this is a get or scan that any replica can serve. The poll of a watch waits on purpose, so its silence
    /// shows no fault.
    fn is_read_at_any_replica(&self) -> bool {
        matches!(self.kind, RequestKind::Read(_))
            && matches!(self.operation, Operation::Read(ReadRequest { query: Query::Get { .. } | Query::Scan(_), .. }))
    }

    /// Tells `attempts` which replicas are suspected or too stale now.
    pub(super) fn advise(
        &self,
        table: &RoutingTable,
        backends: &Backends,
        view: &RoutingView,
        attempts: &mut Attempts,
    ) {
        if matches!(self.kind, RequestKind::Read(_)) || view.map.is_leaderless(self.to.group) {
            attempts.avoid(backends.suspects(view.map.replicas(self.to.group)));
            attempts.avoid_stale(table);
        }
    }

    /// Returns the first step, or the step after a pause.
    pub fn next(&self, table: &RoutingTable, backends: &Backends, attempts: &mut Attempts) -> Next {
        let view = table.view();
        self.advise(table, backends, &view, attempts);
        attempts.next(&view)
    }

    /// Returns the step after a failed attempt, and records what the failure shows about the replica.
    pub(super) fn after(
        &self,
        (table, backends): (&RoutingTable, &Backends),
        attempts: &mut Attempts,
        node: NodeId,
        failure: AttemptError,
        spent: Duration,
    ) -> Next {
        if let AttemptError::Rejected(error) = &failure {
            table.learn_staleness(self.to.group, node, error);
        }
        let view = table.view();
        self.advise(table, backends, &view, attempts);
        attempts.after(&view, node, failure, spent)
    }

    /// Sends and retries the request, starting with the step `next`, until it succeeds, fails with a final error or
    /// reaches its deadline. The current [`Account`] pays for the response.
    ///
    /// # Errors
    /// The request failed with an error that is not retried, or its deadline passed. `WrongGroup` means that the
    /// request [has moved](has_moved). An earlier attempt may then have been applied: check [`Attempts::is_in_doubt`].
    pub async fn run(
        &self,
        table: &RoutingTable,
        backends: &Backends,
        attempts: &mut Attempts,
        next: Next,
        started: Instant,
    ) -> Result<Reply, RequestError> {
        self.run_observed(table, backends, attempts, next, started, |_| {}).await
    }

    /// Like [`Self::run`], and shows each failed attempt to `observe`.
    ///
    /// # Errors
    /// See [`Self::run`].
    pub async fn run_observed(
        &self,
        table: &RoutingTable,
        backends: &Backends,
        attempts: &mut Attempts,
        mut next: Next,
        started: Instant,
        observe: impl Fn(&AttemptError),
    ) -> Result<Reply, RequestError> {
        let (mut changes, account) = (table.changes(), Account::current());
        loop {
            // Do this before the view is read, so that every later change ends the next pause.
            changes.mark_unchanged();
            if !matches!(next, Next::Fail(_)) {
                self.check_owner(table)?;
            }
            next = match next {
                Next::Send(_) if Instant::now() >= self.until || account.is_evicted() => {
                    return Err(attempts.out_of_time());
                }
                Next::Send(node) => {
                    let allowance = self.allowance(&account, attempts).await?;
                    let outcome = self.send(table, backends, attempts, node, allowance).await;
                    match outcome.inspect_err(&observe) {
                        Ok(reply) => {
                            table.learn_primary(&reply);
                            return Ok(reply);
                        }
                        Err(failure) => self.after((table, backends), attempts, node, failure, started.elapsed()),
                    }
                }
                Next::Pause(pause) if Instant::now() + pause >= self.until => return Err(attempts.out_of_time()),
                Next::Pause(pause) => {
                    let _ = tokio::time::timeout(pause, changes.changed()).await;
                    self.next(table, backends, attempts)
                }
                Next::Fail(error) => return Err(error),
            };
        }
    }

    fn check_owner(&self, table: &RoutingTable) -> Result<(), RequestError> {
        let map = &table.view().map;
        if has_moved(map, self.to, self.operation) {
            let map_version = map.version();
            return Err(RequestError::WrongGroup { map_version });
        }
        Ok(())
    }

    /// Returns the allowance for the next attempt. Waits for it if a node has named the size of the response.
    async fn allowance(&self, account: &Account, attempts: &Attempts) -> Result<Option<Allowance>, RequestError> {
        let Some(bytes) = attempts.needed_bytes() else {
            return Ok(account.guess_allowance(self.operation));
        };
        let reserved = tokio::time::timeout_at(self.until, account.allowance(self.operation, bytes)).await;
        reserved.unwrap_or(Err(RequestError::Overloaded))
    }

    async fn send(
        &self,
        table: &RoutingTable,
        backends: &Backends,
        attempts: &Attempts,
        node: NodeId,
        allowance: Option<Allowance>,
    ) -> Outcome {
        let view = table.view();
        let address = view.map.address(node).ok_or_else(|| not_in_map(node))?;
        let is_leaderless = view.map.is_leaderless(self.to.group);
        let attempt = self.attempt(attempts, view.map.version(), is_leaderless, Instant::now());
        backends.call(node, address, attempt, allowance).await
    }
}

/// Creates the error for a node that is not in the cluster map. The request was not sent.
#[must_use]
pub fn not_in_map(node: NodeId) -> AttemptError {
    AttemptError::NotSent(format!("{node} is not in the cluster map"))
}

/// Returns the decoded response.
///
/// # Errors
/// The response is encoded for passthrough to a client, so this server cannot use it.
pub fn understood(reply: Reply) -> Result<Answered, RequestError> {
    match reply {
        Reply::Answered(answered) => Ok(*answered),
        Reply::Passthrough { .. } | Reply::PassthroughMany { .. } => Err(RequestError::Unknown {
            reason: "internal error: the shard-node encoded its response for a client, not for this server".into(),
        }),
    }
}

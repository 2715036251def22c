//! The coordinator's API: reads, commits, lookups and operator commands.

use crate::contents::{Contents, SplitRead, place};
use crate::effects::Effects;
use crate::event::{ClientRequest, Event, Wanted};
use crate::event_loop::EventLoop;
use crate::metrics::Metrics;
use crate::plan::plan;
use fulcrum_common::budget::Budget;
use fulcrum_common::limits::MAX_TRANSACTION_AGE;
use fulcrum_common::routing::{GroupClient, RoutingTable};
use fulcrum_common::{Clock, ClusterMap};
use fulcrum_two_phase::{Options, Reply, RequestId, TwoPhase};
use fulcrum_types::{
    AbortCause, CommitRequest, Committed, GroupId, OutcomeRequest, OutcomeResponse, Participant, RequestError,
    ResolveRequest, SessionToken, TraceContext, TransactionId, TransactionOutcome, TransactionRead, TransactionValues,
};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

/// Capacity of the event loop's queue, in events.
const INBOX: usize = 1024;

/// Average number of concurrent group calls allowed per transaction. Most transactions touch few groups. The limit on
/// all calls in flight is this value times [`Bounds::transactions_max`]. Calls beyond the limit fail as overloaded, and
/// the core retries them after a pause.
const CALLS_PER_TRANSACTION: usize = 8;

/// Time limit for looking up a transaction in all groups. This lookup runs before an operator's abort is recorded.
const LOOK_BEFORE_RESOLVE: Duration = Duration::from_secs(2);

/// Maximum number of concurrent requests to list in-doubt transactions. Each request queries all groups.
const LISTS: usize = 4;

/// Limits on a coordinator's load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// Limit on requests in flight, and separately on transactions in flight. Further requests fail as overloaded.
    pub transactions_max: usize,
    /// Limit on the total bytes of keys and values in requests in flight. At this limit, further requests fail as
    /// overloaded.
    pub bytes_max: usize,
}

impl Default for Bounds {
    fn default() -> Self {
        Self {
            transactions_max: 4_000,
            bytes_max: 256 * 1024 * 1024,
        }
    }
}

/// A running coordinator. Clones share the same instance.
/// It stops when the last clone is dropped. The groups then finish the transactions in flight.
#[derive(Clone)]
pub struct Coordinator(Arc<Inner>);

struct Inner {
    events: mpsc::Sender<Event>,
    groups: Arc<dyn GroupClient>,
    table: Arc<RoutingTable>,
    clock: Arc<dyn Clock>,
    budget: Budget,
    lists: Semaphore,
    last: AtomicU64,
    _task: AbortOnDropHandle<()>,
}

/// Notifies the event loop when a caller stops waiting before the response arrives.
struct CancelGuard<'a> {
    events: &'a mpsc::Sender<Event>,
    request: Option<RequestId>,
}

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        if let Some(request) = self.request {
            // If the queue is full, the cancellation is dropped and the request runs until its deadline.
            let _ = self.events.try_send(Event::Gone(request));
        }
    }
}

impl Coordinator {
    /// Starts a coordinator on the current Tokio runtime. The coordinator looks up each key's group in `table`, which
    /// the caller must keep up to date.
    #[must_use]
    pub fn start(
        groups: Arc<dyn GroupClient>,
        table: Arc<RoutingTable>,
        clock: Arc<dyn Clock>,
        bounds: Bounds,
        metrics: Metrics,
    ) -> Self {
        let (events, inbox) = mpsc::channel(INBOX);
        let options = Options {
            open_max: bounds.transactions_max,
            ..Options::default()
        };
        let calls_max = bounds.transactions_max.saturating_mul(CALLS_PER_TRANSACTION);
        let effects = Effects::new(groups.clone(), Arc::new(metrics), calls_max);
        let event_loop = EventLoop::new(TwoPhase::new(options), effects, inbox, clock.clone());
        Self(Arc::new(Inner {
            events,
            groups,
            table,
            clock,
            budget: Budget::new(bounds.bytes_max),
            lists: Semaphore::new(LISTS),
            last: AtomicU64::new(0),
            _task: AbortOnDropHandle::new(tokio::spawn(event_loop.run())),
        }))
    }

    /// Reads keys and returns their values with versions.
    ///
    /// # Errors
    /// The values could not be read. A read takes no locks, so nothing needs to be released.
    pub async fn read(&self, read: TransactionRead, until: Instant) -> Result<TransactionValues, RequestError> {
        self.read_traced(read, until, None).await
    }

    /// Like [`Self::read`], with `trace` as the parent span if the request is traced.
    pub(crate) async fn read_traced(
        &self,
        read: TransactionRead,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> Result<TransactionValues, RequestError> {
        let values = self.read_values(read, until, trace).await;
        values.map_err(RequestError::of_read)
    }

    async fn read_values(
        &self,
        read: TransactionRead,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> Result<TransactionValues, RequestError> {
        self.check_not_of_the_future(read.id)?;
        let map = self.map_for(&read.session, until).await?;
        let (id, consistent) = (read.id, read.consistent);
        let bytes = read.keys.iter().map(|key| key.what.len()).sum();
        let (parts, positions) = SplitRead::new(&map, read)?.into_parts();
        let wanted = Wanted::Read { id, parts, consistent };
        match self.ask(wanted, bytes, until, trace).await? {
            Reply::Values { parts, receipts } => Ok(TransactionValues {
                observed: SplitRead::values(&positions, parts)?,
                receipts,
            }),
            other => Err(unfit(&other)),
        }
    }

    /// Commits all writes of a transaction, or none.
    /// The commit continues if the caller drops this future. A client that lost its connection repeats the commit under
    /// the same id.
    ///
    /// # Errors
    /// The transaction was not applied, unless the error is [`RequestError::Unknown`], which leaves the outcome
    /// unknown.
    pub async fn commit(&self, request: CommitRequest, until: Instant) -> Result<Committed, RequestError> {
        self.commit_traced(request, until, None).await
    }

    /// Like [`Self::commit`], with `trace` as the parent span if the request is traced.
    pub(crate) async fn commit_traced(
        &self,
        request: CommitRequest,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> Result<Committed, RequestError> {
        let (id, writes) = (request.id, !request.writes.is_empty());
        let committed = self.commit_or_not(request, until, trace).await;
        committed.map_err(|error| if writes { named(id, error) } else { error.of_read() })
    }

    async fn commit_or_not(
        &self,
        request: CommitRequest,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> Result<Committed, RequestError> {
        self.check_not_of_the_future(request.id)?;
        let map = self.map_for(&request.session, until).await?;
        let contents = Contents::of(map.clone(), &request);
        let bytes = size(&request);
        let plan = plan(&map, request)?;
        match self.ask(Wanted::Commit(plan), bytes, until, trace).await? {
            Reply::Committed {
                parts,
                receipts,
                rounds,
            } => Ok(Committed {
                outcome: contents.committed(&parts, rounds)?,
                receipts,
            }),
            Reply::ConditionFailed {
                group,
                condition,
                current,
                receipts,
            } => Ok(Committed {
                outcome: contents.failed(group, condition, current)?,
                receipts,
            }),
            other => Err(unfit(&other)),
        }
    }

    /// Looks up the outcome of a transaction. `verified` means that `first_written` was taken from the commit request
    /// itself, so its group is certainly the home group.
    ///
    /// # Errors
    /// The outcome could not be determined.
    pub async fn outcome(
        &self,
        request: OutcomeRequest,
        verified: bool,
        until: Instant,
    ) -> Result<OutcomeResponse, RequestError> {
        let map = self.map();
        let id = request.id;
        self.check_not_of_the_future(id)?;
        match (&request.first_written, request.settle) {
            (Some(key), true) if !verified => self.settle(id, place(&map, key)?, until).await,
            (Some(key), settle) => {
                let cause = settle.then_some(AbortCause::Client);
                self.look_up(id, vec![place(&map, key)?], cause, until).await
            }
            (None, settle) => {
                let response = self
                    .look_up(id, map.transactional_groups().collect(), None, until)
                    .await?;
                match &response.outcome {
                    // A participant has prepared the transaction, but there is no decision. The receipt identifies the
                    // home group, which must record the abort.
                    TransactionOutcome::Undecided if settle => {
                        let home = self.participant(response.receipt.group)?;
                        self.look_up(id, vec![home], Some(AbortCause::Client), until).await
                    }
                    TransactionOutcome::NotSeen if settle => Err(RequestError::Invalid {
                        reason: format!(
                            "no group has seen transaction {id}, so its home group is unknown; nothing was changed; \
                             to abort the transaction, set `first_written` to the first key that it writes, and set \
                             `first_written_verified` to true"
                        ),
                    }),
                    _ => Ok(response),
                }
            }
        }
    }

    /// Aborts a transaction unless it is decided. `named` is the client's unverified guess at the home group. Only an
    /// abort record in the real home group prevents a commit, so this function first queries all groups to find the
    /// home group. If no group has seen the transaction, nothing is aborted and the result is `NotSeen`: a commit can
    /// still arrive. Once such a transaction is 30 s old, groups reject it and the result is `Expired`.
    async fn settle(
        &self,
        id: TransactionId,
        named: Participant,
        until: Instant,
    ) -> Result<OutcomeResponse, RequestError> {
        let all = self.map().transactional_groups().collect();
        let response = self.look_up(id, all, None, until).await?;
        if response.outcome != TransactionOutcome::Undecided {
            return Ok(response);
        }
        let home = self.participant(response.receipt.group)?;
        // The client's write right was checked only for the keyspace of the key that it named, so do not abort in
        // another keyspace.
        if home.keyspace != named.keyspace {
            let reason = format!(
                "`first_written` names the wrong keyspace; {id} is undecided and was not aborted; specify the \
                 first key that the transaction writes"
            );
            return Err(RequestError::Invalid { reason });
        }
        self.look_up(id, vec![home], Some(AbortCause::Client), until).await
    }

    /// Aborts an undecided transaction on an operator's command.
    /// If the home group was removed, the command can also commit the transaction.
    ///
    /// # Errors
    /// The command is invalid, or the outcome could not be determined.
    pub async fn resolve(&self, request: ResolveRequest, until: Instant) -> Result<OutcomeResponse, RequestError> {
        let id = request.id;
        self.check_not_of_the_future(id)?;
        if self.map().is_removed(request.home) {
            return self.end_without_home(request, until).await;
        }
        if request.commit {
            let reason = format!(
                "the home group of {id} still exists, so only that group can commit the transaction; nothing was \
                 changed; --abort aborts the transaction unless it is already committed"
            );
            return Err(RequestError::Invalid { reason });
        }
        let mut home = self.participant(request.home)?;
        // Search all groups for the home group, because the operator may have named the wrong group. The search has its
        // own timeout, so that a group without a primary cannot block the abort.
        let soon = until.min(Instant::now() + LOOK_BEFORE_RESOLVE);
        let all = self.map().transactional_groups().collect();
        if let Ok(response) = self.look_up(id, all, None, soon).await {
            match response.outcome {
                TransactionOutcome::Undecided => home = self.participant(response.receipt.group)?,
                TransactionOutcome::NotSeen | TransactionOutcome::Expired => {}
                TransactionOutcome::Committed(_) | TransactionOutcome::Aborted(_) => return Ok(response),
            }
        }
        self.look_up(id, vec![home], Some(AbortCause::Operator), until).await
    }

    async fn look_up(
        &self,
        id: TransactionId,
        places: Vec<Participant>,
        settle: Option<AbortCause>,
        until: Instant,
    ) -> Result<OutcomeResponse, RequestError> {
        if places.is_empty() {
            let reason =
                "no keyspace of this cluster supports transactions; create a sync, raft or paxos keyspace".into();
            return Err(RequestError::Invalid { reason });
        }
        let wanted = Wanted::LookUp { id, places, settle };
        match self.ask(wanted, 0, until, None).await {
            Ok(Reply::State { state, receipt }) => Ok(OutcomeResponse {
                outcome: state.into(),
                receipt,
            }),
            Ok(other) => Err(unfit(&other)),
            Err(error) if settle.is_some() => Err(named(id, error)),
            // Without `settle`, the lookup is read-only, so its error must not report an unknown outcome.
            Err(error) => Err(error.of_read()),
        }
    }

    /// Rejects a transaction id whose start time is more than 30 s ahead of the groups' replicated time. Groups would
    /// otherwise keep the transaction's records until that future time. This check runs before any call to a group.
    fn check_not_of_the_future(&self, id: TransactionId) -> Result<(), RequestError> {
        let max_age = u64::try_from(MAX_TRANSACTION_AGE.as_millis()).unwrap_or(u64::MAX);
        if id.begun_at_ms > self.0.clock.now().wall_ms.saturating_add(max_age) {
            return Err(RequestError::Invalid {
                reason: format!(
                    "`begun_at_ms` of {id} is more than {} s ahead of the cluster's clock; nothing was applied; \
                     set it to `issued_at_ms` from `OpenSession` plus the time since that call",
                    MAX_TRANSACTION_AGE.as_secs()
                ),
            });
        }
        Ok(())
    }

    pub(crate) fn participant(&self, group: GroupId) -> Result<Participant, RequestError> {
        let view = self.0.table.view();
        let keyspace = view.map.keyspace_of(group).ok_or_else(|| RequestError::Invalid {
            reason: format!("group {group} does not exist; `fulcrum status` lists the groups"),
        })?;
        Ok(Participant::new(keyspace.id, group))
    }

    pub(crate) fn map(&self) -> Arc<ClusterMap> {
        self.0.table.view().map.clone()
    }

    pub(crate) fn lists(&self) -> &Semaphore {
        &self.0.lists
    }

    pub(crate) fn groups(&self) -> Arc<dyn GroupClient> {
        self.0.groups.clone()
    }

    /// Returns the current cluster map. First waits until the map is at least as new as the map version in the session
    /// token.
    async fn map_for(&self, session: &SessionToken, until: Instant) -> Result<Arc<ClusterMap>, RequestError> {
        self.0.table.catch_up(session.map_version, until).await?;
        Ok(self.map())
    }

    /// Sends a request to the event loop and waits for the response.
    async fn ask(
        &self,
        wanted: Wanted,
        bytes: usize,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> Result<Reply, RequestError> {
        if self.0.budget.is_spent() {
            return Err(RequestError::Overloaded);
        }
        let left = until.saturating_duration_since(Instant::now());
        let request = RequestId(self.0.last.fetch_add(1, Ordering::Relaxed));
        let (reply, answer) = oneshot::channel();
        let client_request = ClientRequest {
            request,
            wanted,
            deadline: self.0.clock.now().mono + left,
            reply,
            share: self.0.budget.take(bytes),
            trace,
        };
        let sent = self.0.events.try_send(Event::Request(client_request));
        sent.map_err(|_| RequestError::Overloaded)?;
        let mut guard = CancelGuard {
            events: &self.0.events,
            request: Some(request),
        };
        let result = answer.await;
        guard.request = None;
        result.unwrap_or_else(|_| {
            Err(RequestError::Unknown {
                reason: "the coordinator is shutting down".into(),
            })
        })
    }
}

/// Estimates the memory that a commit uses, in bytes.
fn size(request: &CommitRequest) -> usize {
    use bytes::Bytes;
    use fulcrum_types::Condition;
    let reads = request.reads.iter().map(|read| read.what.key.len());
    let conditions = request.conditions.iter().map(|one| {
        let value = match &one.what.condition {
            Condition::ValueIs(value) => value.len(),
            _ => 0,
        };
        one.what.key.len() + value
    });
    let writes = request.writes.iter().map(|one| {
        let value = one.what.mutation.value().map_or(0, Bytes::len);
        one.what.key.len() + value
    });
    reads.chain(conditions).chain(writes).sum()
}

/// Adds the transaction id and the CLI lookup command to the message of an `Unknown` error. Returns other errors
/// unchanged.
fn named(id: TransactionId, error: RequestError) -> RequestError {
    match error {
        RequestError::Unknown { reason } => RequestError::Unknown {
            reason: format!("transaction {id}: {reason}; look up its outcome with `fulcrum txn show {id}`"),
        },
        other => other,
    }
}

fn unfit(reply: &Reply) -> RequestError {
    tracing::error!(
        ?reply,
        "unexpected response type from the two-phase commit state machine"
    );
    RequestError::Unknown {
        reason: "internal error: unexpected response type from the coordinator".into(),
    }
}

//! The coordinator's API for reads and commits. A request that meets a split is planned again with the newer map.
//!
//! The methods here do the asynchronous work around the pure core [`TwoPhase`]. They split a request by group, pass it
//! to the event loop of the current thread ([`Coordinator::ask`]), and map the reply back to the client's keys.
//!
//! A consistent read normally takes no locks: it reads, and then validates that nothing has changed. A read *starves*
//! if writers make that validation fail repeatedly. It then takes read locks, and tries again.

use crate::blocked::BlockedTransactions;
use crate::contents::{Contents, knows_groups, split_read};
use crate::effects::Effects;
use crate::event::{ClientOperation, ClientRequest, Event};
use crate::event_loop::EventLoop;
use crate::key_queues::{QueuedRequest, SharedKeyQueues};
use crate::load::Load;
use crate::lock_extent::{LockExtent, covers};
use crate::lock_rights::{LockRights, is_limited, limited_priority};
use crate::memory::CallMemory;
use crate::metrics::Metrics;
use crate::read_locks::ReadLocks;
use crate::timers::COUNTER_WAIT_MAX;
use fulcrum_api::task;
use fulcrum_cluster::ClusterMap;
use fulcrum_cluster::limits::{MAX_PARTICIPANTS, MAX_TRANSACTION_AGE, MAX_TRANSACTION_BYTES};
use fulcrum_os::Clock;
use fulcrum_os::entropy::random_u64;
use fulcrum_routing::local_reads::transaction_allows;
use fulcrum_routing::{GroupClient, RoutingTable, RoutingView};
use fulcrum_server::pools::Account;
use fulcrum_server::threads::PerThread;
use fulcrum_server::timers::PARALLEL_VOTES_FROM;
use fulcrum_two_phase::{
    Admission, HashedKey, InternalAttempts, KeyQueues, Options, Plan, PlannedRead, QueuedCommit, Rejection, Reply,
    RequestId, Ticket, TwoPhase, admit,
};
use fulcrum_types::{
    AbortCause, CommitOutcome, CommitRequest, Committed, CommittedPart, GroupId, KeyRange, Locking, MapVersion,
    Participant, Priority, Receipt, RequestError, SessionToken, TraceContext, TransactionId, TransactionRead,
    TransactionValues,
};
use std::panic::Location;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;

/// Capacity of the event loop's queue, in events.
const INBOX_EVENTS: usize = 1024;

/// Average number of concurrent group calls allowed per transaction. Most transactions touch few groups. The limit on
/// all calls in flight is this value times `transactions_max`. Calls beyond the limit fail as overloaded, and
/// the core retries them after a pause.
const CALLS_PER_TRANSACTION: usize = 8;

/// Maximum number of concurrent requests to list in-doubt transactions. Each request queries all groups.
const CONCURRENT_LISTS: usize = 4;

/// A consistent read takes its locks no earlier than this. Reads in a loop thus leave most of the time to the writers.
const TIME_WITHOUT_LOCKS: Duration = Duration::from_millis(100);

/// Longest wait for a newer cluster map before a request that met a split is planned again.
const MAP_WAIT: Duration = Duration::from_millis(10);

/// A running coordinator. Clones share the same instance.
/// It stops when the last clone is dropped. The groups then finish the transactions in flight.
#[derive(Clone)]
pub struct Coordinator(Arc<Inner>);

struct Inner {
    event_loops: PerThread<RunningLoop>,
    load: Arc<Load>,
    transactions_max: usize,
    groups: Arc<dyn GroupClient>,
    table: Arc<RoutingTable>,
    clock: Arc<dyn Clock>,
    /// Limits the concurrent lists of in-doubt transactions.
    lists: Semaphore,
    /// Limits the calls for read locks, which bypass the event loops.
    lock_calls: Arc<Semaphore>,
    key_queues: Arc<SharedKeyQueues>,
    blocked: BlockedTransactions,
    metrics: Arc<Metrics>,
    next_request: AtomicU64,
    /// Starts the event loop of a thread, at its first request.
    start_loop: Box<dyn Fn() -> RunningLoop + Send + Sync>,
}

/// The event loop of one serving thread. The loops are as independent as the coordinators of different routers.
struct RunningLoop {
    events: mpsc::Sender<Event>,
    _task: AbortOnDropHandle<()>,
}

/// Notifies the event loop when a caller stops waiting before the response arrives.
struct CancelGuard<'a> {
    events: &'a mpsc::Sender<Event>,
    /// `None` once the response has arrived.
    request: Option<RequestId>,
}

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        if let Some(request) = self.request {
            // If the queue is full, the cancellation is dropped and the request runs until its deadline.
            let _ = self.events.try_send(Event::ClientGone(request));
        }
    }
}

impl Coordinator {
    /// Starts a coordinator on the current Tokio runtime. The coordinator looks up each key's group in `table`, which
    /// the caller must keep up to date. `transactions_max` limits the requests in flight, and separately the
    /// transactions in flight. Further requests fail as overloaded.
    #[must_use]
    pub fn start(
        groups: Arc<dyn GroupClient>,
        table: Arc<RoutingTable>,
        clock: Arc<dyn Clock>,
        transactions_max: usize,
        metrics: Metrics,
    ) -> Self {
        let options =
            Options { open_max: transactions_max, read_bytes_max: MAX_TRANSACTION_BYTES, ..Options::default() };
        let calls_max = transactions_max.saturating_mul(CALLS_PER_TRANSACTION);
        let load = Arc::<Load>::default();
        let metrics = Arc::new(metrics);
        let key_queues = Arc::new(SharedKeyQueues::new(clock.clone()));
        key_queues.update(|queues, _| queues.long_round = PARALLEL_VOTES_FROM);

        // Each serving thread starts a loop with a core of its own. The loops share the load, and thus its limits.
        let start_loop = {
            let groups = groups.clone();
            let load = load.clone();
            let metrics = metrics.clone();
            let clock = clock.clone();
            let key_queues = key_queues.clone();
            move || {
                let (events, inbox) = mpsc::channel(INBOX_EVENTS);
                let effects = Effects::new(groups.clone(), metrics.clone(), load.clone(), calls_max);
                let event_loop =
                    EventLoop::new(TwoPhase::new(options), effects, inbox, clock.clone(), key_queues.clone());
                RunningLoop { events, _task: AbortOnDropHandle::new(task::spawn(event_loop.run())) }
            }
        };

        // The first loop exports the gauges before any request arrives.
        let event_loops = PerThread::default();
        event_loops.local(&start_loop);

        Self(Arc::new(Inner {
            event_loops,
            load,
            transactions_max,
            groups,
            table,
            clock,
            lists: Semaphore::new(CONCURRENT_LISTS),
            lock_calls: Arc::new(Semaphore::new(calls_max.clamp(MAX_PARTICIPANTS, Semaphore::MAX_PERMITS))),
            key_queues,
            blocked: BlockedTransactions::default(),
            metrics,
            next_request: AtomicU64::new(0),
            start_loop: Box::new(start_loop),
        }))
    }

    /// Sets the duration of a round of replication from which commits ask for all votes at once.
    pub fn set_parallel_votes_from(&self, round: Duration) {
        self.0.key_queues.update(|queues, _| queues.long_round = round);
    }

    /// Reads keys and ranges, and returns their values with versions. `trace` is the parent span, if the request is
    /// traced.
    ///
    /// # Errors
    /// The values could not be read. The caller needs to release only the locks that it asked for.
    pub async fn read(
        &self,
        read: TransactionRead,
        rights: &dyn LockRights,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> Result<TransactionValues, RequestError> {
        let values = self.read_values(read, rights, until, trace).await;
        values.map_err(RequestError::of_read)
    }

    /// Repeats a read after a split, and with locks after it has starved.
    async fn read_values(
        &self,
        read: TransactionRead,
        rights: &dyn LockRights,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> Result<TransactionValues, RequestError> {
        self.check_start_time(read.id)?;
        let mut map = self.map_for_session(&read.session, until).await?;
        let began = Instant::now();
        let priority = Priority(read.first_attempt.unwrap_or(read.id));
        // Why the validation has failed too often, if it has. The read then takes locks of its own.
        let mut starvation = None;
        let mut extent = LockExtent::default();
        let mut memory = CallMemory::default();

        loop {
            let (mut parts, positions) = split_read(&map, &read)?;
            memory.reserve_read(&parts, until).await?;
            if read.locking == Locking::Release {
                for locks in self.admit_locks(&map, read.id, &parts, rights) {
                    locks.release_for_client(!read.ranges.is_empty());
                }
                return Ok(TransactionValues::default());
            }
            let _queued = self.reserve_keys(&map, &read, &mut parts, rights, until).await;

            // Lock the keys if the client asks for that, or if the read starves. Dropping the locks releases them.
            let lock_id = match (read.locking, starvation) {
                (Locking::Acquire, _) => Some(read.id),
                (_, Some(_)) => Some(await_turn_to_lock(read.id, began, until).await),
                _ => None,
            };
            let mut locks = Vec::new();
            let mut narrowed = None;
            if let Some(id) = lock_id
                && self.0.blocked.may_lock(&self.view(), priority, &parts)
            {
                if let Some(extra_rows) = extent.extra_rows(&parts) {
                    let locked = narrowed.insert(parts.clone());
                    let probed = Box::pin(self.narrow_ranges(read.id, locked, extra_rows, until)).await;
                    if let Err(RequestError::WrongGroup { .. }) = probed {
                        map = self.map_after(&map).await;
                        continue;
                    }
                }
                locks = self.admit_locks(&map, extent.id(id), narrowed.as_ref().unwrap_or(&parts), rights);
                for locks in &locks {
                    let limited = limited_priority(rights, locks.id, priority, self.now_ms());
                    Box::pin(locks.acquire(if locks.is_limited { limited } else { priority }, until)).await;
                }
            }

            // Read. The client releases the locks that it has asked for, unless they are too narrow.
            let reply =
                self.ask(ClientOperation::Read { id: read.id, parts, consistent: read.consistent }, until, trace).await;
            let is_covered = |locked| matches!(&reply, Ok(Reply::Values { parts, .. }) if covers(locked, parts));
            if narrowed.as_deref().is_none_or(is_covered) {
                if read.locking == Locking::Acquire {
                    locks.drain(..).for_each(ReadLocks::leave_to_client);
                }
            } else {
                extent.widen();
                if reply.is_ok() && read.locking == Locking::Acquire {
                    continue;
                }
            }
            drop(locks);

            // A split and a starved validation lead to another attempt.
            match (reply, starvation) {
                (Ok(Reply::Values { parts, receipts }), _) => return positions.arrange(parts, receipts),
                (Ok(_), _) => return Err(unexpected_reply()),
                (Err(RequestError::WrongGroup { .. }), _) => map = self.map_after(&map).await,
                (Err(RequestError::Aborted { cause, .. }), _) => starvation = Some(cause),
                (Err(RequestError::DeadlineExceeded), Some(AbortCause::LockTimeout { by })) => {
                    return Err(RequestError::Locked { by });
                }
                (Err(error), _) => return Err(error),
            }
        }
    }

    /// Waits for the earlier transactions on the contended keys and ranges of a read, if a write can follow it.
    async fn reserve_keys(
        &self,
        map: &ClusterMap,
        read: &TransactionRead,
        parts: &mut [PlannedRead],
        rights: &dyn LockRights,
        until: Instant,
    ) -> Option<QueuedRequest<'_>> {
        if read.consistent {
            self.0.key_queues.update(|queues, now| queues.keep_at_primaries(now, parts));
            return None;
        }
        let ticket = Ticket { priority: Priority(read.first_attempt.unwrap_or(read.id)), request: self.next_request() };
        let keys = HashedKey::of_read(parts, |group| !is_limited(rights, map, group));
        let takes_locks = read.locking == Locking::Acquire;
        let limit_of = if read.ranges.is_empty() { KeyQueues::wait_limit } else { KeyQueues::range_wait_limit };
        let wait_limit = || limit_of(until.saturating_duration_since(Instant::now()));
        let begin = |queues: &mut KeyQueues, now| queues.begin_read(now, ticket, &keys, takes_locks);
        let queued = self.0.key_queues.enter(ticket, wait_limit(), begin).await;
        queued.add_reservations(wait_limit(), parts);

        // The holder at a primary must not meet the locks of this read, and its commit can change a range in any group.
        // A read without locks and rows then waits for the turn.
        let needs_turn_first = takes_locks || (!read.ranges.is_empty() && parts.len() > 1);
        if needs_turn_first && parts.iter().any(|part| part.reservation.is_some()) {
            let mut reserved = Vec::from_iter(parts.iter().filter(|part| part.reservation.is_some()).cloned());
            for range in reserved.iter_mut().flat_map(|part| &mut part.ranges) {
                // A group rejects a read of nothing, but accepts an empty range.
                range.query.range = KeyRange::new("\0", "\0");
            }
            let turn = ClientOperation::Read { id: read.id, parts: reserved, consistent: false };
            let _ = Box::pin(self.ask(turn, until, None)).await;
            queued.add_reservations(Duration::ZERO, parts);
        }
        Some(queued)
    }

    /// Commits all writes of a transaction, or none.
    /// The commit continues if the caller drops this future. A client that lost its connection repeats the commit under
    /// the same id. `trace` is the parent span, if the request is traced.
    ///
    /// # Errors
    /// The transaction was not applied, unless the error is [`RequestError::Unknown`], which leaves the outcome
    /// unknown.
    pub async fn commit(
        &self,
        request: CommitRequest,
        rights: &dyn LockRights,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> Result<Committed, RequestError> {
        let id = request.id;
        let has_writes = !request.writes.is_empty();
        let committed = self.plan_and_commit(request, rights, until, trace).await;
        committed.map_err(|error| if has_writes { with_lookup_hint(id, error) } else { error.of_read() })
    }

    /// Plans a commit and runs it. Plans it again if it meets a split before anything was applied.
    async fn plan_and_commit(
        &self,
        request: CommitRequest,
        rights: &dyn LockRights,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> Result<Committed, RequestError> {
        self.check_start_time(request.id)?;
        let mut map = self.map_for_session(&request.session, until).await?;
        let mut memory = CallMemory::default();

        let reply = loop {
            let mut plan = match admit(&map, &request, self.now_ms())? {
                Admission::Run(plan) => plan,
                Admission::Reject(rejection) => break Box::pin(self.earlier_commit_or(rejection, until)).await?,
            };
            for planned in plan.parts.iter_mut().filter(|planned| planned.part.writes.is_empty()) {
                planned.is_limited = is_limited(rights, &map, planned.participant);
                planned.may_be_local = transaction_allows(&request.session, planned.participant.group);
            }
            if self.stopped_group(&plan).is_some() {
                match Box::pin(self.await_groups(&plan, until)).await {
                    Ok(()) => map = self.map(),
                    Err(group) => break Box::pin(self.abort_unprepared(plan, group, until, trace)).await?,
                }
                continue;
            }

            memory.reserve_commit(&plan, until).await?;
            let Some(reply) = self.commit_in_turn(plan, until, trace).await else { continue };
            match reply {
                Err(RequestError::WrongGroup { .. }) => map = self.map_after(&map).await,
                Err(error) => {
                    let rejection = Rejection::by_group(error, &map, &request)?;
                    break Box::pin(self.earlier_commit_or(rejection, until)).await?;
                }
                Ok(reply) => break reply,
            }
        };

        self.commit_result(&map, &request, reply).await
    }

    /// Waits for the earlier commits on the counters of a plan, and runs it with the schedule that suits its groups and
    /// keys. Returns `None` if one of its groups has stopped meanwhile.
    async fn commit_in_turn(
        &self,
        mut plan: Plan,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> Option<Result<Reply, RequestError>> {
        let key_queues = &self.0.key_queues;
        let ticket = Ticket { priority: plan.priority, request: self.next_request() };
        let commit = QueuedCommit::of(&plan, self.now_ms());
        let limit = COUNTER_WAIT_MAX.min(until.saturating_duration_since(Instant::now()) / 2);
        let _queued = key_queues.enter(ticket, limit, |queues, now| queues.begin_commit(now, ticket, commit)).await;
        if self.stopped_group(&plan).is_some() {
            return None;
        }

        if plan.allows_parallel() {
            key_queues.update(|queues, now| queues.schedule(now, ticket, &mut plan));
        }
        let reply = if InternalAttempts::are_needed(&plan) {
            Box::pin(self.run_internal_attempts(plan, until, trace)).await
        } else {
            self.ask(ClientOperation::Commit(plan), until, trace).await
        };
        key_queues.update(|queues, now| queues.on_commit_result(now, ticket, &reply));
        Some(reply)
    }

    /// Converts the core's reply, which names groups, to a result that names the keys of `request`.
    async fn commit_result(
        &self,
        map: &ClusterMap,
        request: &CommitRequest,
        reply: Reply,
    ) -> Result<Committed, RequestError> {
        match reply {
            Reply::Committed { parts, mut receipts, rounds } => {
                // An earlier request may have committed with another map, so some writes may be in groups without a
                // receipt. The map version keeps the session from reading them at their old owners.
                let map = self.map_for_parts(&parts, &receipts).await;
                for receipt in &mut receipts {
                    receipt.map_version = receipt.map_version.max(map.version());
                }

                let versions = Contents { map: &map, request }.versions(&parts);
                let outcome =
                    CommitOutcome::Committed { versions, rounds, appended_keys: request.appended_keys(&parts) };
                Ok(Committed { outcome, receipts })
            }
            Reply::ConditionFailed { group, condition, current, receipts } => {
                let outcome = Contents { map, request }.failed_condition(group, condition, current)?;
                Ok(Committed { outcome, receipts })
            }
            _ => Err(unexpected_reply()),
        }
    }

    /// Returns the current map. Waits briefly if it lacks a group that has committed.
    async fn map_for_parts(&self, parts: &[CommittedPart], receipts: &[Receipt]) -> Arc<ClusterMap> {
        let map = self.map();
        if knows_groups(&map, parts) {
            return map;
        }
        self.map_near(receipts.iter().map(|receipt| receipt.map_version).max().unwrap_or_default()).await
    }

    /// Waits for the map that a group has reported, or for a newer one.
    pub(crate) async fn map_since(&self, version: MapVersion, until: Instant) -> Result<Arc<ClusterMap>, RequestError> {
        self.0.table.catch_up(version, until).await?;
        Ok(self.map())
    }

    /// Waits briefly for the map that a group has reported, and returns the current map even if it is still older.
    pub(crate) async fn map_near(&self, version: MapVersion) -> Arc<ClusterMap> {
        let _ = self.0.table.catch_up(version, Instant::now() + MAP_WAIT).await;
        self.map()
    }

    /// Rejects a transaction id whose start time is more than 30 s ahead of the groups' replicated time. Groups would
    /// otherwise keep the transaction's records until that future time. This check runs before any call to a group.
    pub(crate) fn check_start_time(&self, id: TransactionId) -> Result<(), RequestError> {
        let max_age = u64::try_from(MAX_TRANSACTION_AGE.as_millis()).unwrap_or(u64::MAX);
        if id.begun_at_ms > self.0.clock.now().wall_ms.saturating_add(max_age) {
            return Err(RequestError::Invalid {
                reason: format!(
                    "`begun_at_ms` of {id} is more than {} s ahead of the cluster's clock; the request was not \
                     applied; set it to `issued_at_ms` from `OpenSession` plus the time since that call",
                    MAX_TRANSACTION_AGE.as_secs()
                ),
            });
        }
        Ok(())
    }

    /// Returns a group together with its keyspace.
    pub(crate) fn participant(&self, group: GroupId) -> Result<Participant, RequestError> {
        let view = self.0.table.view();
        let keyspace = view.map.keyspace_of(group).ok_or_else(|| RequestError::Invalid {
            reason: format!("group {group} does not exist; `fulcrum status -v` lists the groups"),
        })?;
        Ok(Participant::new(keyspace.id, group))
    }

    pub(crate) fn map(&self) -> Arc<ClusterMap> {
        self.0.table.view().map.clone()
    }

    pub(crate) fn view(&self) -> Arc<RoutingView> {
        self.0.table.view()
    }

    pub(crate) fn blocked(&self) -> &BlockedTransactions {
        &self.0.blocked
    }

    pub(crate) fn metrics(&self) -> &Metrics {
        &self.0.metrics
    }

    /// The groups' replicated time, in milliseconds since the Unix epoch.
    pub(crate) fn now_ms(&self) -> u64 {
        self.0.clock.now().wall_ms
    }

    /// Takes charge of the read locks `id`, as [`ReadLocks::admit`] does. The limited locks come first, because they
    /// can wait for their turn.
    fn admit_locks(
        &self,
        map: &ClusterMap,
        id: TransactionId,
        parts: &[PlannedRead],
        rights: &dyn LockRights,
    ) -> Vec<ReadLocks> {
        let (limited, unlimited) = parts.iter().cloned().partition(|part| is_limited(rights, map, part.participant));
        let admit = |limited, parts| ReadLocks::admit(self.groups(), &self.0.lock_calls, id, limited, parts);
        admit(true, limited).into_iter().chain(admit(false, unlimited)).collect()
    }

    pub(crate) fn lists(&self) -> &Semaphore {
        &self.0.lists
    }

    pub(crate) fn groups(&self) -> Arc<dyn GroupClient> {
        self.0.groups.clone()
    }

    /// Returns the current cluster map. First waits until the map is at least as new as the map version in the session
    /// token.
    async fn map_for_session(&self, session: &SessionToken, until: Instant) -> Result<Arc<ClusterMap>, RequestError> {
        self.0.table.catch_up_briefly(session.map_version, until).await?;
        Ok(self.map())
    }

    /// Returns the map for a request that got `WrongGroup` with the map `planned`. The core rejects the new plan if the
    /// deadline has passed.
    async fn map_after(&self, planned: &ClusterMap) -> Arc<ClusterMap> {
        if self.map().version() == planned.version() {
            self.0.table.wait(MAP_WAIT).await;
        }
        self.map()
    }

    fn next_request(&self) -> RequestId {
        RequestId(self.0.next_request.fetch_add(1, Ordering::Relaxed))
    }

    /// Sends a request to the event loop and waits for the response.
    pub(crate) async fn ask(
        &self,
        operation: ClientOperation,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> Result<Reply, RequestError> {
        let time_left = until.saturating_duration_since(Instant::now());
        let request = self.next_request();
        let (reply, answer) = oneshot::channel();
        let client_request = ClientRequest {
            request,
            operation,
            deadline: self.0.clock.now().mono + time_left,
            reply,
            account: Account::current(),
            trace,
        };

        // Reject the request instead of waiting for room.
        if self.0.load.is_full(self.0.transactions_max) {
            return Err(RequestError::Overloaded);
        }
        let events = &self.0.event_loops.local(&self.0.start_loop).events;
        events.try_send(Event::Request(client_request)).map_err(|_| RequestError::Overloaded)?;

        // The caller can drop this future while it waits.
        let mut guard = CancelGuard { events, request: Some(request) };
        let result = answer.await;
        guard.request = None;
        result.unwrap_or_else(|_| Err(RequestError::Unknown { reason: "the coordinator is shutting down".into() }))
    }
}

/// Waits until the starving read `id` may take locks. Returns a new id for them, because their release aborts that id,
/// and the client may still commit under its own.
async fn await_turn_to_lock(id: TransactionId, began: Instant, until: Instant) -> TransactionId {
    // A read with a short deadline waits for at most a quarter of its time.
    sleep_until(began + TIME_WITHOUT_LOCKS.min(until.saturating_duration_since(began) / 4)).await;
    let now_ms = id.begun_at_ms.saturating_add(began.elapsed().as_millis() as u64);
    TransactionId::new(now_ms, random_u64(), 0_u64)
}

/// Adds the transaction id and the CLI lookup command to the message of an `Unknown` error. Returns other errors
/// unchanged.
pub(crate) fn with_lookup_hint(id: TransactionId, error: RequestError) -> RequestError {
    match error {
        RequestError::Unknown { reason } => RequestError::Unknown {
            reason: format!("transaction {id}: {reason}; look up its outcome with `fulcrum txn show {id}`"),
        },
        other => other,
    }
}

#[track_caller]
pub(crate) fn unexpected_reply() -> RequestError {
    tracing::error!(at = %Location::caller(), "unexpected response type from two-phase commit; this is a bug");
    RequestError::Unknown { reason: "internal error: unexpected response type from the coordinator".into() }
}

//! Implements [`GroupClient`] with a view of the cluster and streams to its shard-nodes.
//!
//! A transaction's decision is stored with its **home slot**. After a split, a call for the decision follows that slot
//! to the child. Every other call for the child's keys ends with `WrongGroup`.

mod in_flight;
mod local_reads;

pub use in_flight::RequestOwner;

use crate::{
    Attempts, Backends, GroupCall, GroupClient, Prober, RequestKind, RequestPurpose, ResponseCallback, RoutedRequest,
    RoutingTable, home_slot,
};
use async_trait::async_trait;
use fulcrum_api::task;
use fulcrum_api::wire::shard::Reply;
use fulcrum_cluster::Keyspace;
use fulcrum_server::metrics::RequestMetrics;
use fulcrum_server::pools::Account;
use fulcrum_types::{Answered, GroupId, Operation, Participant, RequestError, TransactionOperation};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

/// Sends requests to groups over the streams of [`Backends`]. `retries` has its retry loop, and `in_flight` its way to
/// send a request without a task.
pub struct StreamedGroupClient {
    pub(crate) table: Arc<RoutingTable>,
    pub(crate) backends: Backends,
    /// Counts the calls, to spread them over equally good replicas.
    rotation: AtomicU64,
    /// Set if near backups may serve the reads of transactions. It counts them.
    local_reads: Option<Arc<RequestMetrics>>,
    /// Notified by each call. The first one starts `_probes`.
    has_called: Arc<Notify>,
    _probes: Option<AbortOnDropHandle<()>>,
}

impl StreamedGroupClient {
    /// Creates a client that reads the primaries from `table`. The caller keeps that table up to date.
    #[must_use]
    pub fn new(table: Arc<RoutingTable>, backends: Backends) -> Self {
        Self {
            table,
            backends,
            rotation: AtomicU64::new(0),
            local_reads: None,
            has_called: Arc::default(),
            _probes: None,
        }
    }

    /// Like [`Self::new`], for a shard-node. The client also probes the nodes, and reaches a silent one through a relay.
    /// The probes begin with the first call, because many nodes never call another group.
    #[must_use]
    pub fn with_relays(table: Arc<RoutingTable>, backends: Backends) -> Self {
        let client = Self::new(table.clone(), backends.clone());
        let has_called = client.has_called.clone();
        let probes = task::spawn(async move {
            has_called.notified().await;
            Prober::run(table, backends, None).await;
        });
        Self { _probes: Some(AbortOnDropHandle::new(probes)), ..client }
    }

    /// Runs a call. A call that asks for a decision by slot follows that slot to its new owner.
    async fn call(&self, call: GroupCall) -> Result<Answered, RequestError> {
        let started = Instant::now();
        let keyspace = tokio::time::timeout(call.deadline, self.await_keyspace(&call)).await;
        let keyspace = keyspace.map_err(|_| RequestError::DeadlineExceeded)??;
        let mut request = route(keyspace, call, started);

        loop {
            let mut attempts = self.new_attempts(&request);
            let result = self.run(&request, &mut attempts, started).await;
            if let Err(RequestError::WrongGroup { .. }) = result
                && let Some(home) = self.new_home(&request)
            {
                request.group = home;
                request.in_doubt = attempts.is_in_doubt();
                continue;
            }
            return conclude(result, &attempts);
        }
    }

    /// Waits until the cluster map has the keyspace of a call. A transaction can name one that this process does not
    /// know yet.
    ///
    /// A call for the vote of a removed group fails at once. Others wait, because a node repeats a lookup without a pause.
    async fn await_keyspace(&self, call: &GroupCall) -> Result<Arc<Keyspace>, RequestError> {
        use TransactionOperation::{Close, Prepare};
        let asks_for_vote = matches!(call.operation, Operation::Transaction(Prepare(_) | Close(_)));
        let mut changes = self.table.changes();
        loop {
            let map = self.table.view().map.clone();
            if let Some(keyspace) = map.keyspace(call.to.keyspace) {
                return Ok(keyspace.clone());
            }
            if asks_for_vote && map.is_removed(call.to.group) {
                return Err(RequestError::UnknownKeyspace { keyspace: call.to.keyspace.to_string() });
            }
            changes.changed().await.expect("the table holds the sender");
        }
    }

    /// Returns the owner of the request's home slot, if the request was sent to another group.
    fn new_home(&self, request: &RoutedRequest) -> Option<GroupId> {
        let slot = home_slot(&request.operation)?;
        let group = self.table.view().map.keyspace(request.keyspace.id)?.slots.group_of(slot);
        (group != request.group).then_some(group)
    }

    fn new_attempts(&self, request: &RoutedRequest) -> Attempts {
        self.has_called.notify_one();
        let rotation = self.rotation.fetch_add(1, Ordering::Relaxed);
        if request.kind.is_local() {
            return Attempts::new(request.group, request.kind, rotation);
        }
        Attempts::for_operation(request.group, &request.operation, rotation).of_doubt(request.in_doubt)
    }
}

/// Creates the request of a call that begins at `started`. It is no local read yet.
fn route(keyspace: Arc<Keyspace>, mut call: GroupCall, started: Instant) -> RoutedRequest {
    // With the flag, each backup that the call meets on its way to the primary would request read leases.
    let mut may_be_local = false;
    if let Operation::Transaction(step) = &mut call.operation {
        may_be_local = step.is_local();
        step.set_local(false);
    }

    let kind = RequestKind::of(&call.operation);
    let until = started + call.deadline;
    let request = RoutedRequest::new(RequestPurpose::Call, kind, keyspace, call.to.group, call.operation, until);
    RoutedRequest { trace: call.trace, may_be_local, ..request }
}

/// Returns the result of a call. `WrongGroup` states that nothing was applied, so it becomes `Unknown` if an earlier
/// attempt may have been applied.
fn conclude(result: Result<Reply, RequestError>, attempts: &Attempts) -> Result<Answered, RequestError> {
    match result {
        Err(error @ RequestError::WrongGroup { .. }) => Err(attempts.finally(error)),
        result => Ok(*result?),
    }
}

#[async_trait]
impl GroupClient for StreamedGroupClient {
    async fn ask(&self, to: Participant, operation: Operation, deadline: Duration) -> Result<Answered, RequestError> {
        let call = GroupCall { to, operation, deadline, trace: None };
        self.call(call).await
    }

    fn submit(self: Arc<Self>, call: GroupCall, callback: ResponseCallback) {
        // Only a task can wait for the keyspace, or follow a slot to its new owner.
        let view = self.table.view();
        let keyspace = match view.map.keyspace(call.to.keyspace) {
            Some(keyspace) if home_slot(&call.operation).is_none() => keyspace,
            _ => {
                task::spawn(async move { callback(self.call(call).await) });
                return;
            }
        };

        let started = Instant::now();
        let mut request = route(keyspace.clone(), call, started);
        self.choose_backup(&mut request, &view);
        let attempts = self.new_attempts(&request);
        let caller = Caller { groups: self.clone(), account: Account::current(), callback };
        self.start(&view, started, request, attempts, caller);
    }
}

/// Waits for the response to a submitted call.
struct Caller {
    groups: Arc<StreamedGroupClient>,
    account: Account,
    callback: ResponseCallback,
}

impl RequestOwner for Caller {
    fn groups(&self) -> &StreamedGroupClient {
        &self.groups
    }

    fn account(&self) -> &Account {
        &self.account
    }

    fn complete(self, request: RoutedRequest, result: Result<Reply, RequestError>, attempts: &Attempts, _: Duration) {
        if request.kind.is_local() {
            self.groups.count_local_read(&request, result.as_ref().err());
            if result.is_err() {
                return self.resend_to_primary(request);
            }
        }
        (self.callback)(conclude(result, attempts));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::{AbortCause, Close, KeyspaceId, Level, TransactionId};

    #[tokio::test(start_paused = true)]
    async fn a_call_waits_for_its_keyspace_until_the_deadline() {
        use fulcrum_cluster::{ClusterMap, map::ClusterId};

        let table = RoutingTable::new(Arc::new(ClusterMap::new(ClusterId::of_number(1))));
        let client = StreamedGroupClient::new(Arc::new(table), Backends::default());
        let list = Operation::Transaction(TransactionOperation::List { limit: 1 });
        let started = Instant::now();
        let result = client.ask(Participant::new(KeyspaceId(1), GroupId(1)), list, Duration::from_secs(3)).await;
        assert_eq!(result.err(), Some(RequestError::DeadlineExceeded));
        assert_eq!(started.elapsed(), Duration::from_secs(3));
    }

    #[test]
    fn recorded_steps_go_to_the_primary_and_can_be_repeated() {
        let id = TransactionId::default();
        let close = TransactionOperation::Close(Close { id, cause: AbortCause::Operator, home_slot: None });
        let of = |step| RequestKind::of(&Operation::Transaction(step));
        assert_eq!(of(close), RequestKind::Write { idempotent: true });
        let list = TransactionOperation::List { limit: 1 };
        assert_eq!(of(list), RequestKind::ReadAtPrimary(Level::Linearizable));
        assert_eq!(of(TransactionOperation::LookUp(id)), RequestKind::Read(Level::Eventual));
    }
}

//! Implements [`GroupClient`] with a view of the cluster and streams to its shard-nodes.
//!
//! A transaction's decision is stored with its **home slot**. If that slot moves, a call for the decision follows it to
//! the new group. Every other call ends with `WrongGroup` after a move.

use super::request::into_answer;
use super::{
    Attempts, Backends, GroupCall, GroupClient, InFlightRequest, RequestKind, RequestOwner, ResponseCallback,
    RoutedRequestRef, RoutingTable, home_slot, probe_nodes,
};
use crate::pools::Account;
use async_trait::async_trait;
use fulcrum_api::wire::shard::Reply;
use fulcrum_types::{Answered, NodeId, Operation, Participant, RequestError};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

/// Implements [`GroupClient`] over the streams of [`Backends`].
pub struct StreamedGroupClient {
    table: Arc<RoutingTable>,
    backends: Backends,
    /// Counts the calls, to spread them over equally good replicas.
    rotation: AtomicU64,
    /// Notified by each call. The first one starts `_probes`.
    has_called: Arc<Notify>,
    _probes: Option<AbortOnDropHandle<()>>,
}

impl StreamedGroupClient {
    /// Creates a client that reads the primaries from `table`. The caller keeps that table up to date.
    #[must_use]
    pub fn new(table: Arc<RoutingTable>, backends: Backends) -> Self {
        Self { table, backends, rotation: AtomicU64::new(0), has_called: Arc::default(), _probes: None }
    }

    /// Like [`Self::new`], for a shard-node. The client also probes the nodes, and reaches a silent one through a relay.
    /// The probes begin with the first call, because many nodes never call another group.
    #[must_use]
    pub fn with_relays(table: Arc<RoutingTable>, backends: Backends) -> Self {
        let client = Self::new(table.clone(), backends.clone());
        let has_called = client.has_called.clone();
        let probes = tokio::spawn(async move {
            has_called.notified().await;
            probe_nodes(table, backends).await;
        });
        Self { _probes: Some(AbortOnDropHandle::new(probes)), ..client }
    }

    /// Runs a call. A call that asks for a decision by slot follows that slot to its new owner.
    async fn call(&self, mut call: GroupCall) -> Result<Answered, RequestError> {
        let started = Instant::now();
        let mut in_doubt = false;

        loop {
            let mut attempts = self.new_attempts(&call).of_doubt(in_doubt);
            let result = self.route(&call, RequestKind::of(&call.operation), started).run(&mut attempts, started).await;
            if let Err(RequestError::WrongGroup { .. }) = result
                && let Some(home) = self.new_home(&call)
            {
                call.to = home;
                in_doubt = attempts.is_in_doubt();
                continue;
            }
            return conclude(result, &attempts);
        }
    }

    fn route<'a>(&'a self, call: &'a GroupCall, kind: RequestKind, started: Instant) -> RoutedRequestRef<'a> {
        RoutedRequestRef {
            table: &self.table,
            backends: &self.backends,
            to: call.to,
            operation: &call.operation,
            kind,
            until: started + call.deadline,
            passthrough: false,
            trace: call.trace,
        }
    }

    /// Returns the owner of the call's home slot, if the call was sent to another group.
    fn new_home(&self, call: &GroupCall) -> Option<Participant> {
        let slot = home_slot(&call.operation)?;
        let group = self.table.view().map.keyspace(call.to.keyspace)?.slots.group_of(slot);
        (group != call.to.group).then_some(Participant { group, ..call.to })
    }

    fn new_attempts(&self, call: &GroupCall) -> Attempts {
        self.has_called.notify_one();
        let rotation = self.rotation.fetch_add(1, Ordering::Relaxed);
        Attempts::for_operation(call.to.group, &call.operation, rotation)
    }
}

/// Decodes the result of a call. `WrongGroup` states that nothing was applied, so it becomes `Unknown` if an earlier
/// attempt may have been applied.
fn conclude(result: Result<Reply, RequestError>, attempts: &Attempts) -> Result<Answered, RequestError> {
    match result {
        Err(error @ RequestError::WrongGroup { .. }) => Err(attempts.finally(error)),
        result => into_answer(result?),
    }
}

#[async_trait]
impl GroupClient for StreamedGroupClient {
    async fn ask(&self, to: Participant, operation: Operation, deadline: Duration) -> Result<Answered, RequestError> {
        let call = GroupCall { to, operation, deadline, trace: None };
        self.call(call).await
    }

    fn submit(self: Arc<Self>, request: GroupCall, callback: ResponseCallback) {
        // Only a task can follow a slot to its new owner.
        if home_slot(&request.operation).is_some() {
            tokio::spawn(async move { callback(self.call(request).await) });
            return;
        }

        let started = Instant::now();
        let kind = RequestKind::of(&request.operation);
        let attempts = self.new_attempts(&request);
        let call = CallInFlight { groups: self.clone(), kind, started, request, account: Account::current(), callback };
        InFlightRequest::submit(&self.backends, &self.table.view(), started, attempts, call);
    }
}

/// A request in flight, with the callback for its response.
struct CallInFlight {
    groups: Arc<StreamedGroupClient>,
    request: GroupCall,
    kind: RequestKind,
    started: Instant,
    account: Account,
    callback: ResponseCallback,
}

impl RequestOwner for CallInFlight {
    fn request(&self) -> RoutedRequestRef<'_> {
        self.groups.route(&self.request, self.kind, self.started)
    }

    fn account(&self) -> &Account {
        &self.account
    }

    fn complete(self, result: Result<Reply, RequestError>, attempts: &Attempts, _: NodeId, _: Duration) {
        (self.callback)(conclude(result, attempts));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::{AbortCause, Decide, Level, TransactionId, TransactionOperation};

    #[test]
    fn recorded_steps_go_to_the_primary_and_can_be_repeated() {
        let id = TransactionId::default();
        let decide = TransactionOperation::Decide(Decide {
            id,
            fingerprint: None,
            cause: AbortCause::Operator,
            home_slot: None,
        });
        let of = |step| RequestKind::of(&Operation::Transaction(step));
        assert_eq!(of(decide), RequestKind::Write { idempotent: true });
        let list = TransactionOperation::List { limit: 1 };
        assert_eq!(of(list), RequestKind::ReadAtPrimary(Level::Linearizable));
        assert_eq!(of(TransactionOperation::LookUp(id)), RequestKind::Read(Level::Eventual));
    }
}

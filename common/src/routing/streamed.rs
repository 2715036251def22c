//! Implements [`GroupClient`] with a view of the cluster and streams to its shard-nodes.

use super::request::understood;
use super::{
    Attempts, Backends, GroupCall, GroupClient, InFlightRequest, RequestKind, RequestOwner, ResponseCallback,
    RoutedRequestRef, RoutingTable,
};
use crate::wire::shard::Reply;
use async_trait::async_trait;
use fulcrum_types::{
    Answered, CutOperation, Level, NodeId, Operation, Participant, RequestError, TransactionOperation,
};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// Implements [`GroupClient`] over streams to the shard-nodes. Do not share it between Tokio runtimes, because each
/// connection in its [`Backends`] runs on the runtime that first uses the connection.
pub struct StreamedGroupClient {
    table: Arc<RoutingTable>,
    backends: Backends,
    rotation: AtomicU64,
}

impl StreamedGroupClient {
    /// Creates a client that reads the primaries from `table`. The caller keeps that table up to date.
    #[must_use]
    pub fn new(table: Arc<RoutingTable>, backends: Backends) -> Self {
        Self {
            table,
            backends,
            rotation: AtomicU64::new(0),
        }
    }
}

/// Returns which replicas can serve an operation and whether it can be repeated.
fn kind(operation: &Operation) -> RequestKind {
    match operation {
        Operation::Read(read) => RequestKind::of_read(read.level, read.seen),
        Operation::Outcome(_) => RequestKind::ReadAtPrimary(Level::Linearizable),
        Operation::Write(requests) => RequestKind::Write {
            idempotent: requests.iter().all(|request| request.idempotency.is_some()),
        },
        // Any replica may report a decision. A replica that does not know the decision redirects to the primary.
        Operation::Transaction(TransactionOperation::LookUp(_)) => RequestKind::Read(Level::Eventual),
        Operation::Transaction(step) if step.is_read() => RequestKind::ReadAtPrimary(Level::Linearizable),
        Operation::Cut(CutOperation::Step(_)) => RequestKind::Write { idempotent: true },
        // Only replicas that keep a pinned snapshot of the cut can serve these operations. Other replicas redirect the
        // request.
        Operation::Cut(CutOperation::Read { .. } | CutOperation::LookUp { .. }) => RequestKind::Read(Level::Eventual),
        // The group detects duplicates by the transaction's id.
        Operation::Transaction(_) => RequestKind::Write { idempotent: true },
    }
}

#[async_trait]
impl GroupClient for StreamedGroupClient {
    async fn ask(&self, to: Participant, operation: Operation, deadline: Duration) -> Result<Answered, RequestError> {
        let started = Instant::now();
        let request = RoutedRequestRef {
            to,
            operation: &operation,
            kind: kind(&operation),
            until: started + deadline,
            passthrough: false,
            trace: None,
        };
        let rotation = self.rotation.fetch_add(1, Ordering::Relaxed);
        let mut attempts = Attempts::new(to.group, request.kind, rotation);
        let first = attempts.next(&self.table.view());
        let reply = request.run(&self.table, &self.backends, &mut attempts, first, started);
        understood(reply.await?)
    }

    fn submit(self: Arc<Self>, to: Participant, operation: Operation, deadline: Duration, callback: ResponseCallback) {
        let request = GroupCall {
            to,
            operation,
            deadline,
            trace: None,
        };
        self.submit_traced(request, callback);
    }

    fn submit_traced(self: Arc<Self>, request: GroupCall, callback: ResponseCallback) {
        let started = Instant::now();
        let rotation = self.rotation.fetch_add(1, Ordering::Relaxed);
        let kind = kind(&request.operation);
        let attempts = Attempts::new(request.to.group, kind, rotation);
        let call = CallInFlight {
            groups: self.clone(),
            kind,
            until: started + request.deadline,
            request,
            callback,
        };
        InFlightRequest::submit(&self.backends, &self.table.view(), started, attempts, call);
    }
}

/// A request in flight, with the callback for its response.
struct CallInFlight {
    groups: Arc<StreamedGroupClient>,
    request: GroupCall,
    kind: RequestKind,
    until: Instant,
    callback: ResponseCallback,
}

impl RequestOwner for CallInFlight {
    fn request(&self) -> RoutedRequestRef<'_> {
        RoutedRequestRef {
            to: self.request.to,
            operation: &self.request.operation,
            kind: self.kind,
            until: self.until,
            passthrough: false,
            trace: self.request.trace,
        }
    }

    fn routes(&self) -> (&RoutingTable, &Backends) {
        (&self.groups.table, &self.groups.backends)
    }

    fn complete(self, result: Result<Reply, RequestError>, _: &Attempts, _: NodeId, _: Duration) {
        (self.callback)(result.and_then(understood));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::{AbortCause, Decide, TransactionId};

    #[test]
    fn recorded_steps_go_to_the_primary_and_can_be_repeated() {
        let id = TransactionId::default();
        let decide = TransactionOperation::Decide(Decide {
            id,
            fingerprint: None,
            cause: AbortCause::Operator,
        });
        let of = |step| kind(&Operation::Transaction(step));
        assert_eq!(of(decide), RequestKind::Write { idempotent: true });
        let list = TransactionOperation::List { limit: 1 };
        assert_eq!(of(list), RequestKind::ReadAtPrimary(Level::Linearizable));
        assert_eq!(of(TransactionOperation::LookUp(id)), RequestKind::Read(Level::Eventual));
    }
}

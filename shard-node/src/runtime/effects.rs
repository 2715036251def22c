//! Runs the node's outputs. This is the only place where the node touches network, metadata store or clients.

use crate::metadata::{Call, Cluster};
use crate::runtime::inbox::{Completed, Inbox, Reply};
use crate::telemetry::failover_history::FailoverHistory;
use crate::telemetry::metrics::{NodeMetrics, RequestLabels, RequestMetrics};
use crate::telemetry::traces::Traces;
use crate::transport::Transport;
use foldhash::fast::RandomState;
use fulcrum_cluster::ClusterMap;
use fulcrum_node::event::{CallId, Event, Observation, Output, RequestId};
use fulcrum_server::fair_queue::{Ticket, answer_cost};
use fulcrum_server::routing::GroupClient;
use fulcrum_types::{Answered, GroupId, Mono, Operation, Participant, RequestError};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// A client that waits for the response to a request.
struct ResponseWaiter {
    reply: Reply,
    arrived: Mono,
    labels: RequestLabels,
    ticket: Ticket,
}

/// Executes the node's outputs. Holds the handles to the transport, metadata store, clients, metrics and traces.
pub(crate) struct Effects {
    transport: Transport,
    cluster: Arc<Cluster>,
    metrics: Arc<NodeMetrics>,
    requests: RequestMetrics,
    /// Requests do not start in the order of their ids, because keyspaces take turns.
    waiters: HashMap<RequestId, ResponseWaiter, RandomState>,
    completed: Vec<Completed>,
    group_caller: GroupCaller,
    traces: Traces,
    failovers: FailoverHistory,
}

/// Sends requests to other groups.
pub(crate) struct GroupCaller {
    pub(crate) groups: Arc<dyn GroupClient>,
    /// Receives the responses.
    pub(crate) inbox: Arc<Inbox>,
}

impl GroupCaller {
    /// Sends the request in a background task. Exactly one response follows, at the latest at the deadline.
    fn call(&self, call: CallId, to: Participant, operation: Operation, deadline: Duration) {
        let (groups, inbox) = (self.groups.clone(), self.inbox.clone());
        tokio::spawn(async move {
            let result = tokio::time::timeout(deadline, groups.ask(to, operation, deadline)).await;
            inbox.event(Event::Answered { call, result: result.unwrap_or(Err(RequestError::DeadlineExceeded)) });
        });
    }
}

impl Effects {
    pub(crate) fn new(
        transport: Transport,
        cluster: Arc<Cluster>,
        metrics: Arc<NodeMetrics>,
        group_caller: GroupCaller,
    ) -> Self {
        let requests = RequestMetrics::new(metrics.clone());
        Self {
            transport,
            cluster,
            group_caller,
            metrics,
            requests,
            waiters: HashMap::default(),
            completed: Vec::new(),
            traces: Traces::default(),
            failovers: FailoverHistory::default(),
        }
    }

    /// Registers the callback for the response to a request.
    pub(crate) fn expect(&mut self, id: RequestId, labels: RequestLabels, arrived: Mono, ticket: Ticket, reply: Reply) {
        let waiter = ResponseWaiter { reply, arrived, labels, ticket };
        self.waiters.insert(id, waiter);
    }

    /// Drops the callback of a cancelled request. Returns whether the request was still unanswered.
    pub(crate) fn forget(&mut self, id: RequestId) -> bool {
        self.traces.forget(id);
        let waiter = self.waiters.remove(&id);
        self.completed.extend(waiter.as_ref().map(|waiter| (waiter.ticket, None)));
        waiter.is_some()
    }

    /// Takes the requests that were answered or cancelled since the last call.
    pub(crate) fn take_completed(&mut self) -> impl Iterator<Item = Completed> {
        self.completed.drain(..)
    }

    /// Updates the names of groups and keyspaces for metrics.
    pub(crate) fn follow(&mut self, map: &ClusterMap) {
        self.requests.follow(map);
    }

    /// Returns the transport, so that its queue lengths can be exported as metrics.
    pub(crate) fn transport(&self) -> &Transport {
        &self.transport
    }

    /// The traces of requests and log entries.
    pub(crate) fn traces(&mut self) -> &mut Traces {
        &mut self.traces
    }

    /// The recent failovers to this node.
    pub(crate) fn failovers(&self) -> &FailoverHistory {
        &self.failovers
    }

    /// Runs one output. Returns the reason if the node must stop.
    pub(crate) fn run(&mut self, now: Mono, output: Output) -> Option<String> {
        match output {
            Output::Send { to, group, message } => {
                let traced = self.traces.sends(to, group, &message, now);
                self.transport.send(to, group, &message, traced);
            }
            Output::Reply { id, result } => self.reply(now, id, result),
            Output::CompareAndSwap { group, attempt, expected, proposal } => {
                self.cluster.call(Call::CompareAndSwap { group, attempt, expected, proposal });
            }
            Output::Call { call, to, operation, deadline } => self.group_caller.call(call, to, operation, deadline),
            Output::ReadConfiguration { group } => self.cluster.call(Call::ReadConfiguration { group }),
            Output::ReadLease { group, node } => self.cluster.call(Call::ReadLease { group, node }),
            Output::RecordDiskVersion { version } => self.cluster.record_disk_version(version),
            Output::Observed(observation) => {
                self.failovers.observe(now, &observation);
                self.observe(&observation);
            }
            Output::Fatal { reason } => return Some(reason),
        }
        None
    }

    fn reply(&mut self, now: Mono, id: RequestId, result: Result<Answered, RequestError>) {
        if let Some(waiter) = self.waiters.remove(&id) {
            let took = now.since(waiter.arrived);
            tracing::debug!(request = id.0, labels = ?waiter.labels, ?took, ok = result.is_ok(), "answered");
            self.requests.answered(waiter.labels, took, &result);
            let keyspace_of = |group| self.requests.keyspace_of(group);
            self.traces.answered(id, keyspace_of, &result, now);
            let cost = result.as_ref().ok().map(|answered| answer_cost(&answered.answer));
            self.completed.push((waiter.ticket, cost));
            (waiter.reply)(result);
        }
    }

    fn observe(&self, observation: &Observation) {
        let keyspace = self.requests.keyspace_of(group_of(observation));
        self.metrics.observe(keyspace, observation);
        match observation {
            Observation::LeaderlessCounts { group, scrub_differences: objects @ 1.., .. } => {
                tracing::error!(%group, keyspace, objects, "a scrub repaired objects that differed; check the disks");
            }
            Observation::Applied { .. }
            | Observation::SiblingsRead { .. }
            | Observation::LeaderlessCounts { .. }
            | Observation::LockWaited { .. }
            | Observation::TransactionCommitted { .. }
            | Observation::TransactionAborted { .. } => {}
            Observation::TransactionResolved { on_its_own: false, .. } => {}
            Observation::TransactionResolved { group, took, committed, .. } => {
                tracing::info!(%group, keyspace, ?took, committed, "resolved a transaction without its coordinator");
            }
            Observation::InvalidAbort { group, id } => {
                tracing::error!(%group, keyspace, %id, "received an abort for a committed transaction; this is a bug");
            }
            Observation::RoleChanged { group, was, role, epoch } => {
                tracing::info!(%group, keyspace, %was, %role, %epoch, "role changed");
            }
            Observation::MajorityChanged { group, missing } if !missing.is_empty() => {
                tracing::warn!(
                    %group,
                    keyspace,
                    ?missing,
                    "no majority of the voters is reachable; this replica rejects writes and linearizable reads"
                );
            }
            Observation::MajorityChanged { group, .. } => {
                tracing::info!(%group, keyspace, "a majority of the voters is reachable again");
            }
            Observation::WaitsAfterRestart { group, members } => {
                tracing::warn!(
                    %group,
                    keyspace,
                    ?members,
                    "this restarted replica takes no part in elections, because these members may hold writes that it \
                     lacks; start them, or see docs/runbooks/group-without-primary.md"
                );
            }
            Observation::Rebuilding { group, reason } => {
                tracing::warn!(%group, keyspace, reason, "rebuilding this replica from its peers");
            }
            Observation::Damaged { group, reason } => tracing::error!(%group, keyspace, "{reason}"),
            Observation::DataDiscarded { group } => {
                tracing::warn!(
                    %group,
                    keyspace,
                    "discarded this replica's data, because the group has continued without it; writes that only this \
                     replica had are lost; write them again if needed"
                );
            }
            Observation::TimelineBegun { group } => {
                tracing::error!(
                    %group,
                    keyspace,
                    "all members may have lost writes; the group continues with the remaining data; \
                     check the data and restore a backup if needed"
                );
            }
            Observation::CertificateOpened { .. }
            | Observation::DivergenceRecorded { acknowledged: 1.., .. }
            | Observation::NewData { .. } => {
                tracing::warn!(keyspace, ?observation, "acknowledged writes may be lost; see `fulcrum failover report`")
            }
            other => tracing::info!(keyspace, observation = ?other, "replication event"),
        }
    }
}

fn group_of(observation: &Observation) -> GroupId {
    use Observation as O;
    match observation {
        O::RoleChanged { group, .. }
        | O::ElectionStarted { group, .. }
        | O::MajorityChanged { group, .. }
        | O::WaitsAfterRestart { group, .. }
        | O::TookOver { group, .. }
        | O::FirstAcknowledgement { group, .. }
        | O::Evicted { group, .. }
        | O::Admitted { group, .. }
        | O::CertificateOpened { group, .. }
        | O::DivergenceRecorded { group, .. }
        | O::SnapshotStarted { group, .. }
        | O::SnapshotEnded { group, .. }
        | O::SnapshotInstalled { group, .. }
        | O::Damaged { group, .. }
        | O::Rebuilding { group, .. }
        | O::NewData { group, .. }
        | O::DataDiscarded { group }
        | O::TimelineBegun { group }
        | O::ReplicaAdded { group }
        | O::ReplicaRemoved { group }
        | O::LockWaited { group, .. }
        | O::TransactionCommitted { group }
        | O::TransactionAborted { group, .. }
        | O::TransactionResolved { group, .. }
        | O::InvalidAbort { group, .. }
        | O::SiblingsRead { group, .. }
        | O::LeaderlessCounts { group, .. }
        | O::Applied { group, .. } => *group,
    }
}

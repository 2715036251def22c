//! Runs the node's outputs. This is the only place where the node touches network, metadata store or clients.
//!
//! The node does no network I/O itself. It returns [`Output`]s, and none of them blocks here: messages and calls are
//! queued, and the results of calls come back as events in the inbox.

use crate::metadata::{Call, MetadataConnection};
use crate::runtime::inbox::{Completion, Inbox, Reply};
use crate::telemetry::failover_history::FailoverHistory;
use crate::telemetry::metrics::{NodeMetrics, RequestLabels, RequestMetrics};
use crate::telemetry::observations;
use crate::telemetry::staleness::{StalenessHistory, UnansweredWrite};
use crate::telemetry::traces::Traces;
use crate::transport::Transport;
use foldhash::fast::FixedState;
use fulcrum_api::task;
use fulcrum_cluster::ClusterMap;
use fulcrum_metadata::SplitEnd;
use fulcrum_node::event::{CallId, Event, Observation, Output, RequestId};
use fulcrum_routing::GroupClient;
use fulcrum_server::fair_queue::{Ticket, answer_cost};
use fulcrum_server::telemetry::in_trace;
use fulcrum_types::{Answered, Mono, Operation, Participant, RequestError, Role};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// A client that waits for the response to a request.
struct ResponseWaiter {
    reply: Reply,
    arrived: Mono,
    labels: RequestLabels,
    /// The scheduler's record of the request. It returns to the inbox when the request ends.
    ticket: Ticket,
    write: Option<UnansweredWrite>,
}

/// Executes the node's outputs. Holds the handles to the transport, metadata store, clients, metrics and traces.
pub(crate) struct Effects {
    transport: Transport,
    metadata: Arc<MetadataConnection>,
    metrics: Arc<NodeMetrics>,
    request_metrics: RequestMetrics,
    /// The requests that the node has received and not yet answered.
    waiters: HashMap<RequestId, ResponseWaiter, FixedState>,
    /// The requests that have ended in this iteration. The inbox still counts them.
    completed: Vec<Completion>,
    group_caller: GroupCaller,
    traces: Traces,
    failovers: FailoverHistory,
    staleness: StalenessHistory,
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
        let groups = self.groups.clone();
        let inbox = self.inbox.clone();
        task::spawn(async move {
            let result = tokio::time::timeout(deadline, groups.ask(to, operation, deadline)).await;
            inbox.event(Event::Answered { call, result: result.unwrap_or(Err(RequestError::DeadlineExceeded)) });
        });
    }
}

impl Effects {
    pub(crate) fn new(
        transport: Transport,
        metadata: Arc<MetadataConnection>,
        metrics: Arc<NodeMetrics>,
        group_caller: GroupCaller,
    ) -> Self {
        let request_metrics = RequestMetrics::new(metrics.clone());
        Self {
            transport,
            metadata,
            group_caller,
            metrics,
            request_metrics,
            waiters: HashMap::default(),
            completed: Vec::new(),
            traces: Traces::default(),
            failovers: FailoverHistory::default(),
            staleness: StalenessHistory::default(),
        }
    }

    /// Registers the callback for the response to a request.
    pub(crate) fn add_waiter(
        &mut self,
        id: RequestId,
        labels: RequestLabels,
        arrived: Mono,
        ticket: Ticket,
        write: Option<UnansweredWrite>,
        reply: Reply,
    ) {
        let waiter = ResponseWaiter { reply, arrived, labels, ticket, write };
        self.waiters.insert(id, waiter);
    }

    /// Drops the callback of a cancelled request. Returns whether the request was still unanswered.
    pub(crate) fn cancel_waiter(&mut self, id: RequestId) -> bool {
        self.traces.request_cancelled(id);
        let Some(waiter) = self.waiters.remove(&id) else { return false };
        self.completed.push(Completion { ticket: waiter.ticket, response_cost: None });
        true
    }

    /// Takes the requests that were answered or cancelled since the last call.
    pub(crate) fn take_completed(&mut self) -> impl Iterator<Item = Completion> {
        self.completed.drain(..)
    }

    /// Updates the names of groups and keyspaces for metrics.
    pub(crate) fn set_map(&mut self, map: &ClusterMap) {
        self.request_metrics.set_map(map);
        self.staleness.set_map(map);
    }

    /// Returns the transport, so that its queue lengths can be exported as metrics.
    pub(crate) fn transport(&self) -> &Transport {
        &self.transport
    }

    /// The traces of requests and log entries.
    pub(crate) fn traces(&mut self) -> &mut Traces {
        &mut self.traces
    }

    /// The history by which routers measure staleness.
    pub(crate) fn staleness(&mut self) -> &mut StalenessHistory {
        &mut self.staleness
    }

    /// The recent failovers to this node.
    pub(crate) fn failovers(&self) -> &FailoverHistory {
        &self.failovers
    }

    /// Runs one output. Returns the reason if the node must stop.
    pub(crate) fn run(&mut self, now: Mono, output: Output) -> Option<String> {
        match output {
            Output::Send { to, group, message } => {
                let traced = self.traces.message_sent(to, group, &message);
                self.transport.send(to, group, &message, traced);
            }
            Output::Reply { id, result } => self.reply(now, id, result),
            Output::CompareAndSwap { group, attempt, expected, proposal } => {
                self.metadata.call(Call::CompareAndSwap { group, attempt, expected, proposal });
            }
            Output::Call { call, to, operation, deadline } => self.group_caller.call(call, to, operation, deadline),
            Output::ReadConfiguration { group } => self.metadata.call(Call::ReadConfiguration { group }),
            Output::ReadLease { group, node } => self.metadata.call(Call::ReadLease { group, node }),
            Output::EndSplit { parent, child, configuration } => {
                self.metadata.end_split(SplitEnd { parent, child, configuration });
            }
            Output::RecordDiskVersion { version } => self.metadata.record_disk_version(version),
            Output::Observed(observation) => {
                // A new primary needs its backups now, and one of them may have restarted since the last attempt.
                if matches!(observation, Observation::RoleChanged { role: Role::Primary, .. }) {
                    self.transport.retry_links();
                }
                self.failovers.observe(now, &observation);
                self.staleness.observe(&observation);
                self.observe(&observation);
            }
            Output::Fatal { reason } => return Some(reason),
        }
        None
    }

    fn reply(&mut self, now: Mono, id: RequestId, mut result: Result<Answered, RequestError>) {
        let Some(waiter) = self.waiters.remove(&id) else { return };

        // The node's time stands still within an event, so the node cannot time a request that it answers at once.
        let took = now.since(waiter.arrived);
        if let Ok(answered) = &mut result {
            answered.receipt.elapsed = took;
        }

        in_trace(self.traces.context_of(id), || {
            let RequestLabels { keyspace, level, operation } = waiter.labels;
            let took_us = took.as_micros() as u64;
            tracing::debug!(request = id.0, %keyspace, level, operation, took_us, ok = result.is_ok(), "answered");
        });
        self.request_metrics.answered(waiter.labels, took, &result);
        let keyspace_of = |group| self.request_metrics.keyspace_of(group);
        self.traces.request_answered(id, keyspace_of, &result);
        if let (Some(write), Ok(answered)) = (waiter.write, &result) {
            self.staleness.write_answered(now, write, answered);
        }

        let response_cost = result.as_ref().ok().map(|answered| answer_cost(&answered.answer));
        self.completed.push(Completion { ticket: waiter.ticket, response_cost });
        (waiter.reply)(result);
    }

    fn observe(&self, observation: &Observation) {
        let keyspace = self.request_metrics.keyspace_of(observations::group_of(observation));
        self.metrics.observe(keyspace, observation);
        observations::log(keyspace, observation);
    }
}

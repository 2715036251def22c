//! Calls to the primary of a group, by coordinators, nodes (`Output::Call`) and clients without a coordinator.
//!
//! The simulation routes calls as the real services do. Its view of the primaries may be outdated. It follows redirects
//! and retries lost calls. Every call completes exactly once, no later than its deadline. The production code
//! ([`Attempts`]) selects the node for each attempt.

use super::TransactionSimEvent;
use crate::sim::host::Caller;
use crate::sim::network::Endpoint;
use crate::sim::rng::Rng;
use crate::sim::time::{MS, Time};
use crate::sim::world::{SimulationEvent, World};
use fulcrum_cluster::ClusterMap;
use fulcrum_node::event::Event;
use fulcrum_server::routing::{AttemptError, Attempts, Next, Primary, RequestKind, RoutingView, has_moved, home_slot};
use fulcrum_types::{
    Answered, BootId, CutOperation, GroupRequest, Level, NodeId, Operation, Participant, RequestError,
    TransactionOperation,
};
use std::collections::BTreeMap;
use std::time::Duration;

/// The caller, with its own id for the call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// A node, its incarnation and its call id.
    Node(NodeId, BootId, fulcrum_node::event::CallId),
    /// A coordinator, its incarnation and its call id.
    Coordinator(usize, u64, fulcrum_two_phase::CallId),
    /// A client and its attempt number.
    Client(usize, u64),
    /// The backup process and its attempt number.
    Backup(u64),
    /// The driver of a slot move, and the process that runs it.
    Driver(u64, Endpoint),
    /// A call of a batch client, and that client.
    Batch(u64, Endpoint),
}

/// A call in flight.
pub struct GroupCall {
    /// The caller.
    pub owner: Owner,
    /// The group.
    pub to: Participant,
    /// The operation.
    pub operation: Operation,
    /// The node of the latest attempt.
    pub at: Option<NodeId>,
    began: Time,
    deadline: Time,
    attempts: Attempts,
    view: RoutingView,
    attempt: u64,
    awaited: bool,
    /// Whether the first response ends the call, even if it is an error.
    is_single_attempt: bool,
}

/// All calls in flight.
pub struct GroupCalls {
    open: BTreeMap<u64, GroupCall>,
    last: u64,
    rng: Rng,
    /// Probability in percent that the routing view omits the primary of a group.
    pub ignorance: u32,
}

impl GroupCalls {
    pub(super) fn new(rng: Rng) -> Self {
        Self { open: BTreeMap::new(), last: 0, rng, ignorance: 10 }
    }

    /// Returns the endpoint of a call's caller, if the call is still in flight.
    #[must_use]
    pub fn asked_from(&self, number: u64) -> Option<Endpoint> {
        Some(end_of(self.open.get(&number)?.owner))
    }

    /// Returns the calls in flight.
    pub fn open(&self) -> impl Iterator<Item = (u64, &GroupCall)> {
        self.open.iter().map(|(number, call)| (*number, call))
    }

    /// Drops the calls of callers that no longer exist.
    pub(super) fn forget(&mut self, is_forgotten: impl Fn(&Owner) -> bool) {
        self.open.retain(|_, call| !is_forgotten(&call.owner));
    }
}

/// The client number under which the backup process uses the simulated network. No other client has this number.
pub(super) const BACKUP_CLIENT: u64 = 9_000;

fn end_of(owner: Owner) -> Endpoint {
    match owner {
        Owner::Node(node, ..) => Endpoint::Node(node),
        Owner::Coordinator(number, ..) => Endpoint::Coordinator(number as u64),
        Owner::Client(number, _) => Endpoint::Client(number as u64),
        Owner::Backup(_) => Endpoint::Client(BACKUP_CLIENT),
        Owner::Driver(_, end) | Owner::Batch(_, end) => end,
    }
}

fn kind_of(operation: &Operation) -> RequestKind {
    match operation {
        Operation::Read(read) => RequestKind::of_read(read.level, read.seen),
        // Route a decision lookup like an eventual read, because any replica that knows the decision can report it. A
        // replica that does not know it redirects to the primary.
        Operation::Transaction(TransactionOperation::LookUp(_)) => RequestKind::Read(Level::Eventual),
        Operation::Cut(CutOperation::Read { .. } | CutOperation::LookUp { .. }) => RequestKind::Read(Level::Eventual),
        Operation::Transaction(step) if step.is_read() => RequestKind::ReadAtPrimary(Level::Linearizable),
        _ => RequestKind::Write { idempotent: true },
    }
}

impl World {
    /// Calls a group. The caller receives exactly one response, unless the caller no longer exists.
    pub(in crate::sim) fn ask_group(&mut self, owner: Owner, to: Participant, operation: Operation, span: Time) {
        let number = self.open_call(owner, to, operation, span);
        if let Owner::Coordinator(..) = owner
            && let Some(delay) = self.delay_of_call()
        {
            return self.plan_step(self.now + delay, TransactionSimEvent::Ask(number));
        }
        self.call_or_pause(number);
    }

    /// Sends one request to one replica of a group. The caller receives the response, even if it is a redirect.
    pub(in crate::sim) fn ask_replica(
        &mut self,
        owner: Owner,
        (to, node): (Participant, NodeId),
        operation: Operation,
        span: Time,
    ) {
        let number = self.open_call(owner, to, operation, span);
        if let Some(call) = self.transactions.group_calls.open.get_mut(&number) {
            call.is_single_attempt = true;
        }
        self.send_call(number, node);
    }

    fn open_call(&mut self, owner: Owner, to: Participant, operation: Operation, span: Time) -> u64 {
        let is_simulated_client = matches!(owner, Owner::Client(..) | Owner::Backup(_) | Owner::Batch(..));
        let deadline = self.now + span + if is_simulated_client { self.plan.travel() } else { 0 };
        let view = self.picture(end_of(owner));
        let group_calls = &mut self.transactions.group_calls;
        group_calls.last += 1;
        let number = group_calls.last;
        let rotation = group_calls.rng.below(64);
        let attempts = match self.plan.moves {
            Some(_) => Attempts::for_operation(to.group, &operation, rotation),
            None => Attempts::new(to.group, kind_of(&operation), rotation),
        };
        let call = GroupCall {
            owner,
            to,
            attempts,
            operation,
            at: None,
            began: self.now,
            deadline,
            view,
            attempt: 0,
            awaited: false,
            is_single_attempt: false,
        };
        group_calls.open.insert(number, call);
        self.plan_step(deadline, TransactionSimEvent::Expired(number));
        number
    }

    /// Builds a routing view from the primaries in the metadata store, randomly omitting some. The store's entry is
    /// outdated if a voting group failed over without updating the store.
    fn picture(&mut self, of: Endpoint) -> RoutingView {
        let map = self.map_at(of);
        let GroupCalls { rng, ignorance, .. } = &mut self.transactions.group_calls;
        let known = self.metadata.all().iter().filter_map(|(group, configuration)| {
            let primary = Primary { node: configuration.primary?, epoch: configuration.epoch };
            (!rng.percent(*ignorance)).then_some((*group, primary))
        });
        RoutingView::with_primaries(map, known)
    }

    fn owner_is_running(&self, owner: Owner) -> bool {
        match owner {
            Owner::Node(node, boot, _) => self.hosts[&node].is_running(boot),
            Owner::Coordinator(number, incarnation, _) => {
                self.transactions.coordinators[number].is_running(incarnation)
            }
            Owner::Driver(number, _) => self.is_driver_running(number),
            Owner::Client(..) | Owner::Backup(_) | Owner::Batch(..) => true,
        }
    }

    /// Starts the next attempt of a call, initially or after a pause.
    pub(super) fn call_or_pause(&mut self, number: u64) {
        // Build the view even for a call that has ended, so that existing seeds draw the same random numbers.
        let from = self.transactions.group_calls.asked_from(number);
        let view = self.picture(from.unwrap_or(Endpoint::Metadata));
        let Some(call) = self.transactions.group_calls.open.get_mut(&number) else {
            return;
        };
        call.view = view;
        let next = call.attempts.next(&call.view);
        self.continue_call(number, next);
    }

    fn continue_call(&mut self, number: u64, next: Next) {
        let Some(owner) = self.transactions.group_calls.open.get(&number).map(|q| q.owner) else {
            return;
        };
        if !self.owner_is_running(owner) {
            self.transactions.group_calls.open.remove(&number);
            return;
        }
        let map = self.map_at(end_of(owner));
        let call = &self.transactions.group_calls.open[&number];
        let is_retry = call.attempt > 0 || matches!(next, Next::Pause(_));
        if self.plan.moves.is_some()
            && is_retry
            && !matches!(next, Next::Fail(_))
            && has_moved(&map, call.to, &call.operation)
        {
            return self.follow_slot(number, &map);
        }
        match next {
            Next::Send(node) => self.send_call(number, node),
            Next::Pause(pause) => self.plan_step(self.now + pause.as_nanos() as Time, TransactionSimEvent::Ask(number)),
            Next::Fail(error) => self.end_call(number, Err(error)),
        }
    }

    /// Handles a call whose keys have moved. A call to a home group goes to the new owner, and any other call ends.
    fn follow_slot(&mut self, number: u64, map: &ClusterMap) {
        let Some(call) = self.transactions.group_calls.open.get_mut(&number) else {
            return;
        };
        let Some(slot) = home_slot(&call.operation) else {
            let map_version = map.version();
            let error = call.attempts.finally(RequestError::WrongGroup { map_version });
            return self.end_call(number, Err(error));
        };
        call.to.group = map.keyspaces()[&call.to.keyspace].slots.group_of(slot);
        let in_doubt = call.attempts.is_in_doubt();
        call.attempts = Attempts::for_operation(call.to.group, &call.operation, number).of_doubt(in_doubt);
        self.record.reached("call followed the slot of a home group");
        self.call_or_pause(number);
    }

    fn send_call(&mut self, number: u64, node: NodeId) {
        let group_calls = &mut self.transactions.group_calls;
        let Some(call) = group_calls.open.get_mut(&number) else {
            return;
        };
        call.attempt += 1;
        call.at = Some(node);
        call.awaited = true;
        let attempt = call.attempt;
        let left = call.deadline.saturating_sub(self.now);
        let request = GroupRequest {
            keyspace: call.to.keyspace,
            group: call.to.group,
            map_version: call.view.map.version(),
            deadline: Duration::from_nanos(left),
            operation: call.operation.clone(),
        };
        let from = end_of(call.owner);
        let wait = group_calls.rng.range(200 * MS + self.plan.travel(), 900 * MS);
        self.record.event(self.now, &[50, number, attempt, node.0], || {
            format!("{from} sends to {node} in {}: {:?}", request.group, request.operation)
        });
        self.plan_step(self.now + wait, TransactionSimEvent::Silence(number, attempt));
        // The network never duplicates a call. If it did, an error response to one copy would not prove that the other
        // copy had no effect.
        let mut request = Some(request);
        self.transmit(self.last_hop(from, Endpoint::Node(node)), Endpoint::Node(node), || {
            let (request, caller) = (request.take()?, Caller::GroupCall { number, attempt });
            Some(SimulationEvent::Request { to: node, caller, request })
        });
    }

    /// Handles a node's response.
    pub(in crate::sim) fn answer_to_call(
        &mut self,
        from: NodeId,
        number: u64,
        attempt: u64,
        result: &Result<Answered, RequestError>,
    ) {
        let group_calls = &mut self.transactions.group_calls;
        let Some(call) = group_calls.open.get_mut(&number) else {
            return;
        };
        if !call.awaited || call.attempt != attempt {
            return;
        }
        call.awaited = false;
        let end = end_of(call.owner);
        self.record.event(self.now, &[51, number, attempt, from.0, u64::from(result.is_ok())], || match result {
            Ok(answered) => format!("{end} receives from {from}: {:?}", answered.answer),
            Err(error) => format!("{end} receives from {from}: {error:?}"),
        });
        if call.is_single_attempt {
            return self.end_call(number, result.clone());
        }
        let failure = match result {
            Ok(answered) => {
                let (owner, group) = (call.owner, call.to.group);
                let moments = &mut self.transactions.moments;
                moments.hear(owner, group, &call.operation, &answered.answer);
                return self.end_call(number, Ok(answered.clone()));
            }
            Err(RequestError::Unreachable { reason }) => AttemptError::NotSent(reason.clone()),
            Err(error) => AttemptError::Rejected(error.clone()),
        };
        self.attempt_failed(number, from, failure);
    }

    fn attempt_failed(&mut self, number: u64, node: NodeId, failure: AttemptError) {
        let Some(call) = self.transactions.group_calls.open.get_mut(&number) else {
            return;
        };
        let spent = Duration::from_nanos(self.now - call.began);
        let next = call.attempts.after(&call.view, node, failure, spent);
        self.continue_call(number, next);
    }

    pub(super) fn call_silence(&mut self, number: u64, attempt: u64) {
        let Some(call) = self.transactions.group_calls.open.get_mut(&number) else {
            return;
        };
        let is_current = call.awaited && call.attempt == attempt && !call.is_single_attempt;
        let Some(node) = call.at.filter(|_| is_current) else {
            return;
        };
        call.awaited = false;
        self.attempt_failed(number, node, AttemptError::Lost("no response before the timeout".into()));
    }

    pub(super) fn call_expired(&mut self, number: u64) {
        let Some(call) = self.transactions.group_calls.open.get(&number) else {
            return;
        };
        let (owner, group) = (call.owner, call.to.group);
        let error = match (call.awaited, call.attempts.out_of_time()) {
            // An attempt is still unanswered and may yet be executed, so report an unknown outcome.
            (true, RequestError::DeadlineExceeded) => {
                RequestError::Unknown { reason: "the deadline passed without a response".into() }
            }
            (true, error) if !matches!(error, RequestError::Unknown { .. }) => {
                RequestError::Unknown { reason: format!("the deadline passed without a response; last error: {error}") }
            }
            (_, error) => error,
        };
        if matches!(owner, Owner::Node(..) | Owner::Driver(..)) {
            self.note_trouble(|| format!("call {number} of {owner:?} to {group} timed out: {error}"));
        }
        self.end_call(number, Err(error));
    }

    fn end_call(&mut self, number: u64, result: Result<Answered, RequestError>) {
        let Some(call) = self.transactions.group_calls.open.remove(&number) else {
            return;
        };
        if !self.owner_is_running(call.owner) {
            return;
        }
        match call.owner {
            Owner::Node(node, _, call) => self.deliver(node, Event::Answered { call, result }),
            Owner::Coordinator(coordinator, _, call) => {
                self.feed(coordinator, fulcrum_two_phase::Input::Answered { call, result });
            }
            Owner::Client(client, attempt) => self.client_is_answered(client, attempt, result),
            Owner::Backup(attempt) => self.on_cut_response(attempt, call.to, result),
            Owner::Driver(number, _) => self.driver_is_answered(number, result),
            Owner::Batch(number, _) => self.batch_is_answered(number, result),
        }
    }
}

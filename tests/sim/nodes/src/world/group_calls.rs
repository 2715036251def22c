//! Calls to the primary of a group, by coordinators, nodes (`Output::Call`) and clients without a coordinator.
//!
//! The production code ([`Attempts`]) selects the node for each attempt, follows redirects and retries lost calls. Its
//! view of the primaries may be outdated. Every call completes exactly once, no later than its deadline.

use super::{SimulationEvent, World};
use crate::environment::host::Caller;
use crate::environment::network::Endpoint;
use crate::environment::rng::Rng;
use crate::environment::time::{MS, Time};
use crate::run::situations::Situation;
use crate::workloads::local_reads::end_local;
use crate::workloads::{cuts, whole_reads};
use fulcrum_cluster::ClusterMap;
use fulcrum_node::event::Event;
use fulcrum_routing_policy::{Attempts, Next, Primary, RequestKind, StaticView, has_moved, home_slot};
use fulcrum_types::{
    Answered, AttemptError, BootId, GroupRequest, NodeId, Operation, Participant, RequestError, TransactionOperation,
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
    /// A script and the number of its request.
    Script(u64),
    /// A client that ignores the response.
    Detached,
    /// A router that makes cuts, and its attempt number.
    Cut(usize, u64),
    /// A router that sends whole reads.
    WholeRead(usize),
    /// A watch of a keyspace.
    Watch(usize),
    /// A call of a batch client, and that client.
    Batch(u64, Endpoint),
}

impl Owner {
    fn endpoint(self) -> Endpoint {
        match self {
            Owner::Node(node, ..) => Endpoint::Node(node),
            Owner::Coordinator(number, ..) => Endpoint::Coordinator(number as u64),
            Owner::Client(number, _) | Owner::Watch(number) => Endpoint::Client(number as u64),
            Owner::Script(_) | Owner::Detached => Endpoint::Client(0),
            Owner::Cut(router, _) => cuts::endpoint_of(router),
            Owner::WholeRead(router) => whole_reads::endpoint_of(router),
            Owner::Batch(_, endpoint) => endpoint,
        }
    }

    /// Whether the production code has chosen the timeout of the call.
    fn is_production_code(self) -> bool {
        matches!(self, Owner::Node(..) | Owner::Coordinator(..))
    }
}

/// An event of the call with this number.
#[derive(Clone, Copy, Debug)]
pub enum CallEvent {
    /// The call makes its next attempt.
    Resume(u64),
    /// The attempt with the second number times out.
    AttemptTimeout(u64, u64),
    /// The call reaches its deadline.
    Deadline(u64),
}

/// A call in flight.
pub(crate) struct GroupCall {
    owner: Owner,
    pub(crate) to: Participant,
    pub(crate) operation: Operation,
    /// The node of the latest attempt.
    pub(crate) node: Option<NodeId>,
    began: Time,
    deadline: Time,
    attempts: Attempts,
    view: StaticView,
    /// The number of the latest attempt.
    attempt: u64,
    awaits_response: bool,
    /// Whether the first response ends the call, even if it is an error.
    is_single_attempt: bool,
}

/// All calls in flight.
pub struct GroupCalls {
    open: BTreeMap<u64, GroupCall>,
    last_number: u64,
    rng: Rng,
    /// Probability in percent that a routing view omits the primary of a group.
    pub unknown_primary_percent: u32,
}

impl GroupCalls {
    pub(super) fn new(rng: Rng) -> Self {
        Self { open: BTreeMap::new(), last_number: 0, rng, unknown_primary_percent: 10 }
    }

    /// Returns the endpoint of a call's caller, if the call is still in flight.
    pub(super) fn caller_of(&self, number: u64) -> Option<Endpoint> {
        Some(self.open.get(&number)?.owner.endpoint())
    }

    /// Returns the calls in flight with their numbers.
    pub(crate) fn in_flight(&self) -> impl Iterator<Item = (u64, &GroupCall)> {
        self.open.iter().map(|(number, call)| (*number, call))
    }

    /// Drops the calls of a coordinator that has crashed.
    pub(crate) fn forget_coordinator(&mut self, crashed: usize) {
        self.open.retain(|_, call| !matches!(call.owner, Owner::Coordinator(number, ..) if number == crashed));
    }
}

impl World {
    /// Calls a group. The caller receives exactly one response, unless the caller no longer exists.
    pub(crate) fn call_group(&mut self, owner: Owner, to: Participant, mut operation: Operation, timeout: Time) {
        let is_resolve = matches!(operation, Operation::Transaction(TransactionOperation::Resolve(_)));
        let backup = match owner {
            Owner::Client(..) | Owner::WholeRead(_) => {
                self.make_local(owner.endpoint(), to.group, None, &mut operation)
            }
            Owner::Coordinator(..) => self.keep_local(owner.endpoint(), to.group, &mut operation),
            _ => None,
        };
        let number = self.open_call(owner, to, operation, timeout);
        if let Some(backup) = backup
            && let Some(call) = self.group_calls.open.get_mut(&number)
        {
            call.attempts = Attempts::new(to.group, RequestKind::LocalRead(backup), 0);
        }

        if let Owner::Coordinator(..) = owner
            && let Some(delay) = self.delay_of_call(is_resolve)
        {
            return self.queue.at(self.now + delay, SimulationEvent::Call(CallEvent::Resume(number)));
        }
        self.select_node(number);
    }

    /// Sends one request to one replica of a group. The caller receives the response, even if it is a redirect.
    pub(super) fn call_replica(
        &mut self,
        owner: Owner,
        (to, node): (Participant, NodeId),
        operation: Operation,
        timeout: Time,
    ) {
        let number = self.open_call(owner, to, operation, timeout);
        if let Some(call) = self.group_calls.open.get_mut(&number) {
            call.is_single_attempt = true;
        }
        self.send_call(number, node);
    }

    pub(super) fn on_call_event(&mut self, event: CallEvent) {
        match event {
            CallEvent::Resume(number) => self.resume_call(number),
            CallEvent::AttemptTimeout(number, attempt) => self.on_call_attempt_timeout(number, attempt),
            CallEvent::Deadline(number) => self.on_call_deadline(number),
        }
    }

    fn open_call(&mut self, owner: Owner, to: Participant, operation: Operation, timeout: Time) -> u64 {
        let travel = if owner.is_production_code() { 0 } else { self.plan.travel() };
        let deadline = self.now + timeout + travel;
        let call = GroupCall {
            owner,
            to,
            attempts: Attempts::for_operation(to.group, &operation, self.group_calls.rng.below(64)),
            operation,
            node: None,
            began: self.now,
            deadline,
            view: self.routing_view(owner.endpoint()),
            attempt: 0,
            awaits_response: false,
            is_single_attempt: false,
        };

        self.group_calls.last_number += 1;
        let number = self.group_calls.last_number;
        self.group_calls.open.insert(number, call);
        self.queue.at(deadline, SimulationEvent::Call(CallEvent::Deadline(number)));
        number
    }

    /// Builds a routing view from the primaries in the metadata store, and omits some at random. The store's entry is
    /// outdated if a voting group has failed over without it.
    fn routing_view(&mut self, process: Endpoint) -> StaticView {
        let map = self.map_at(process);
        let GroupCalls { rng, unknown_primary_percent, .. } = &mut self.group_calls;
        let known = self.metadata.all().iter().filter_map(|(group, configuration)| {
            let primary = Primary { node: configuration.primary?, epoch: configuration.epoch };
            (!rng.percent(*unknown_primary_percent)).then_some((*group, primary))
        });
        StaticView::new(map, known)
    }

    fn is_owner_running(&self, owner: Owner) -> bool {
        match owner {
            Owner::Node(node, boot, _) => self.hosts[&node].is_running(boot),
            Owner::Coordinator(number, incarnation, _) => {
                self.transactions.coordinators[number].is_running(incarnation)
            }
            _ => true,
        }
    }

    /// Continues a call after a pause, with a new routing view.
    fn resume_call(&mut self, number: u64) {
        let Some(caller) = self.group_calls.caller_of(number) else { return };
        let view = self.routing_view(caller);
        if let Some(call) = self.group_calls.open.get_mut(&number) {
            call.view = view;
        }
        self.select_node(number);
    }

    fn select_node(&mut self, number: u64) {
        let Some(call) = self.group_calls.open.get_mut(&number) else { return };
        let next = call.attempts.next(&call.view);
        self.continue_call(number, next);
    }

    fn continue_call(&mut self, number: u64, next: Next) {
        let call = &self.group_calls.open[&number];
        if !self.is_owner_running(call.owner) {
            self.group_calls.open.remove(&number);
            return;
        }

        let is_retry = call.attempt > 0 || matches!(next, Next::Pause(_));
        if is_retry && !matches!(next, Next::Fail(_)) {
            let map = self.map_at(call.owner.endpoint());
            if has_moved(&map, call.to, &call.operation) {
                return self.follow_slot(number, &map);
            }
        }

        match next {
            Next::Send(node) => self.send_call(number, node),
            Next::Pause(pause) => {
                self.queue.at(self.now + pause.as_nanos() as Time, SimulationEvent::Call(CallEvent::Resume(number)));
            }
            Next::Fail(error) => self.end_call(number, Err(error)),
        }
    }

    /// Handles a call whose keys belong to a child now. A call to a home group goes there, and any other call ends.
    fn follow_slot(&mut self, number: u64, map: &ClusterMap) {
        let Some(call) = self.group_calls.open.get_mut(&number) else { return };
        let Some(slot) = home_slot(&call.operation) else {
            let error = call.attempts.finally(RequestError::WrongGroup { map_version: map.version() });
            return self.end_call(number, Err(error));
        };

        call.to.group = map.keyspaces()[&call.to.keyspace].slots.group_of(slot);
        let is_in_doubt = call.attempts.is_in_doubt();
        call.attempts = Attempts::for_operation(call.to.group, &call.operation, number).of_doubt(is_in_doubt);
        self.record.count(Situation::CallFollowedHomeSlot);
        self.resume_call(number);
    }

    fn send_call(&mut self, number: u64, node: NodeId) {
        let Some(call) = self.group_calls.open.get_mut(&number) else { return };
        call.attempt += 1;
        call.node = Some(node);
        call.awaits_response = true;

        let attempt = call.attempt;
        let from = call.owner.endpoint();
        let request = GroupRequest {
            keyspace: call.to.keyspace,
            group: call.to.group,
            map_version: call.view.map.version(),
            deadline: Duration::from_nanos(call.deadline.saturating_sub(self.now)),
            operation: call.operation.clone(),
        };
        self.record.event(self.now, &[number, attempt, node.0], || {
            format!("{from} sends to {node} in {}: {:?}", request.group, request.operation)
        });

        let timeout = self.group_calls.rng.range(200 * MS + self.plan.travel(), 900 * MS);
        self.queue.at(self.now + timeout, SimulationEvent::Call(CallEvent::AttemptTimeout(number, attempt)));
        let arrival = SimulationEvent::Request { to: node, caller: Caller::GroupCall { number, attempt }, request };
        self.transmit(self.last_hop(from, Endpoint::Node(node)), Endpoint::Node(node), arrival);
    }

    /// Handles a node's response.
    pub(super) fn on_call_reply(
        &mut self,
        from: NodeId,
        number: u64,
        attempt: u64,
        result: Result<Answered, RequestError>,
    ) {
        let Some(call) = self.group_calls.open.get_mut(&number) else { return };
        if !call.awaits_response || call.attempt != attempt {
            return;
        }

        call.awaits_response = false;
        self.record.event(self.now, &[number, attempt, from.0, u64::from(result.is_ok())], || {
            let response = result.as_ref().map(|answered| &answered.answer);
            format!("{} receives from {from}: {response:?}", call.owner.endpoint())
        });
        if call.is_single_attempt {
            return self.end_call(number, result);
        }

        match result {
            Ok(answered) => self.end_call(number, Ok(answered)),
            Err(RequestError::Unreachable { reason }) => self.fail_attempt(number, from, AttemptError::NotSent(reason)),
            Err(error) => self.fail_attempt(number, from, AttemptError::Rejected(error)),
        }
    }

    fn fail_attempt(&mut self, number: u64, node: NodeId, error: AttemptError) {
        let Some(call) = self.group_calls.open.get_mut(&number) else { return };
        let next = call.attempts.after(&call.view, node, error, Duration::from_nanos(self.now - call.began));

        // After a failed local read, a router sends an ordinary one.
        if matches!(next, Next::Fail(_)) && end_local(&mut call.operation) {
            call.attempts = Attempts::for_operation(call.to.group, &call.operation, number);
            return self.select_node(number);
        }
        self.continue_call(number, next);
    }

    fn on_call_attempt_timeout(&mut self, number: u64, attempt: u64) {
        let Some(call) = self.group_calls.open.get_mut(&number) else { return };
        let is_current = call.awaits_response && call.attempt == attempt && !call.is_single_attempt;
        let Some(node) = call.node.filter(|_| is_current) else { return };

        call.awaits_response = false;
        self.fail_attempt(number, node, AttemptError::Lost("no response before the timeout".into()));
    }

    fn on_call_deadline(&mut self, number: u64) {
        let Some(call) = self.group_calls.open.get(&number) else { return };
        let GroupCall { owner, to, awaits_response, .. } = *call;

        // An attempt without a response may still be executed.
        let error = match call.attempts.out_of_time() {
            RequestError::DeadlineExceeded if awaits_response => {
                RequestError::Unknown { reason: "the deadline passed without a response".into() }
            }
            error if awaits_response && !matches!(error, RequestError::Unknown { .. }) => {
                RequestError::Unknown { reason: format!("the deadline passed without a response; last error: {error}") }
            }
            error => error,
        };
        if matches!(owner, Owner::Node(..)) {
            self.fail_if_only_distance(|| format!("call {number} of {owner:?} to {} timed out: {error}", to.group));
        }
        self.end_call(number, Err(error));
    }

    fn end_call(&mut self, number: u64, result: Result<Answered, RequestError>) {
        let Some(call) = self.group_calls.open.remove(&number) else { return };
        if !self.is_owner_running(call.owner) {
            return;
        }

        match call.owner {
            Owner::Node(node, _, call) => self.deliver(node, Event::Answered { call, result }),
            Owner::Coordinator(coordinator, _, call) => {
                self.whole_reads.on_coordinator_response(&result);
                self.step_coordinator(coordinator, fulcrum_two_phase::Input::Answered { call, result });
            }
            Owner::Client(client, attempt) => self.on_client_group_response(client, attempt, result),
            Owner::Script(request) => self.script_requests.on_response(request, result),
            Owner::Detached => {}
            Owner::Cut(router, attempt) => self.on_cut_response(router, attempt, call.to, result),
            Owner::WholeRead(router) => self.on_whole_response(router, call.to, result),
            Owner::Watch(watch) => self.on_poll_response(watch, call.to.group, result),
            Owner::Batch(batch, _) => self.batch_is_answered(batch, result),
        }
    }
}

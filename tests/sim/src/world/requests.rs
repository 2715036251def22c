//! Requests and responses between clients and nodes.

use super::client::LaneAction;
use super::host::{Caller, LaneAttempt};
use super::network::Endpoint;
use super::time::{MS, Time};
use super::world::{SimulationEvent, World};
use fulcrum_types::{Answered, GroupId, GroupRequest, NodeId, Operation, Participant, RequestError};

impl World {
    /// Sends one request to one replica, and runs the simulation until the response arrives.
    ///
    /// # Errors
    /// The error of the replica. The outcome is unknown if no response arrives within `timeout`.
    pub fn ask_node(
        &mut self,
        node: NodeId,
        group: GroupId,
        operation: Operation,
        timeout: Time,
    ) -> Result<Answered, RequestError> {
        let keyspace = self.plan.map.keyspace_of(group).map(|keyspace| keyspace.id);
        let to = Participant::new(keyspace.unwrap_or_default(), group);
        let response = self.ask_replica_from_script((to, node), operation, timeout);
        let reason = "the simulation has stopped".to_owned();
        response.unwrap_or(Err(RequestError::Unknown { reason }))
    }

    /// Starts the next operation of a client session (a lane).
    pub(super) fn next_operation(&mut self, number: usize) {
        if !self.load || self.lanes[number].is_busy() {
            return;
        }
        let lane = &mut self.lanes[number];
        let process = &mut self.processes[lane.process];
        lane.begin(self.now, &self.plan.load, self.plan.mode, self.plan.first_groups(), process);
        self.attempt(number);
    }

    /// Sends the next attempt of a lane's operation.
    pub(super) fn attempt(&mut self, number: usize) {
        let watcher = number.checked_sub(self.lanes.len());
        let routed = watcher.is_none().then(|| self.route_lane(number)).flatten();
        let group = match watcher {
            Some(watcher) => Some(self.watchers[watcher].group),
            None => self.lanes[number].group(),
        };
        let Some(group) = group else {
            return;
        };
        let replicas = routed.as_deref().unwrap_or(self.plan.map.replicas(group));
        let (now, timeout) = (self.now, self.plan.load.timeout);
        let attempt = match watcher {
            Some(watcher) => Some(self.watchers[watcher].attempt(now, timeout, replicas)),
            None => self.lanes[number].attempt(now, timeout, replicas),
        };
        let Some(attempt) = attempt else {
            return;
        };
        let caller = LaneAttempt { lane: number, attempt: attempt.number };
        let to = attempt.to;
        self.record.event(self.now, &[20, number as u64, attempt.number, to.0], || {
            format!("client {} sends to {to}: {:?}", number + 1, attempt.request.operation)
        });
        self.queue.at(attempt.gives_up, SimulationEvent::Silence(caller));
        // The network never duplicates a request. If it did, an error response to one copy would not prove that the
        // other copy had no effect.
        let from = Endpoint::Client(number as u64);
        let mut request = Some(attempt.request);
        self.transmit(from, Endpoint::Node(to), || {
            let (request, caller) = (request.take()?, Caller::Lane(caller));
            Some(SimulationEvent::Request { to, caller, request })
        });
    }

    /// Delivers a request. A machine that is off refuses the connection.
    pub(super) fn request(&mut self, to: NodeId, caller: Caller, request: GroupRequest) {
        let is_dropped = self.leaderless.drops_requests && matches!(caller, Caller::Leaderless { .. });
        let Some(host) = self.hosts.get(&to).filter(|_| !is_dropped) else {
            return;
        };
        if host.node.is_none() {
            let result = Err(RequestError::Unreachable { reason: "connection refused".into() });
            return self.queue.at(self.now + MS, SimulationEvent::Reply { from: to, caller, result });
        }
        let Some(request) = self.befall(to, caller, request) else {
            return;
        };
        self.hand_in(to, caller, request);
    }

    pub(super) fn reply(&mut self, from: NodeId, caller: Caller, result: &Result<Answered, RequestError>) {
        match caller {
            Caller::Lane(caller) => self.reply_to_lane(from, caller, result),
            // The writes of a coalesced request are answered individually.
            Caller::Coalesced(_) => {}
            Caller::Leaderless { number, .. } => self.leaderless_reply(number, result),
            Caller::GroupCall { number, attempt } => self.answer_to_call(from, number, attempt, result),
        }
    }

    fn reply_to_lane(&mut self, from: NodeId, caller: LaneAttempt, result: &Result<Answered, RequestError>) {
        if let Some(watcher) = caller.lane.checked_sub(self.lanes.len()) {
            return self.reported(watcher, from, caller, result);
        }
        let lane = &mut self.lanes[caller.lane];
        let awaited = lane.awaits(caller.attempt);
        self.record.event(
            self.now,
            &[21, caller.lane as u64, caller.attempt, from.0, u64::from(result.is_ok())],
            || {
                let late = if awaited { "" } else { " (too late)" };
                match result {
                    Ok(a) => format!(
                        "client {} receives from {from}{late}: {:?} at {} {}, acknowledged by {:?}",
                        caller.lane + 1,
                        a.answer,
                        a.receipt.index,
                        a.receipt.epoch,
                        a.receipt.acknowledged_by
                    ),
                    Err(error) => format!("client {} receives from {from}{late}: {error:?}", caller.lane + 1),
                }
            },
        );
        if !awaited {
            return;
        }
        if let Ok(answered) = result {
            self.note_served(caller.lane, answered);
        }
        let ids_ahead_ms = self.ids_ahead_ms();
        let lane = &mut self.lanes[caller.lane];
        let process = &mut self.processes[lane.process];
        process.ids_ahead_ms = ids_ahead_ms;
        let next = lane.answer(self.now, from, result, process);
        self.go_on(caller.lane, next);
    }

    /// Handles the timeout of an attempt.
    pub(super) fn silence(&mut self, caller: LaneAttempt) {
        if let Some(watcher) = caller.lane.checked_sub(self.lanes.len()) {
            if self.watchers[watcher].awaits(caller.attempt) {
                self.watchers[watcher].silence();
                self.attempt(caller.lane);
            }
            return;
        }
        let lane = &mut self.lanes[caller.lane];
        if !lane.awaits(caller.attempt) {
            return;
        }
        self.record.event(self.now, &[22, caller.lane as u64, caller.attempt], || {
            format!("client {} receives no response", caller.lane + 1)
        });
        let process = &mut self.processes[lane.process];
        let next = lane.silence(self.now, process);
        self.note_trouble(|| format!("client {} received no response", caller.lane + 1));
        self.go_on(caller.lane, next);
    }

    /// Handles the response to a watch.
    fn reported(&mut self, number: usize, from: NodeId, caller: LaneAttempt, result: &Result<Answered, RequestError>) {
        let watcher = &mut self.watchers[number];
        if !watcher.awaits(caller.attempt) {
            return;
        }
        let (steps, anew, short) = (watcher.steps, watcher.begun_anew, watcher.skipped);
        let at = watcher.answer(self.now, result);
        let words = [23, number as u64, caller.attempt, from.0, watcher.reached().0];
        if watcher.steps > steps {
            self.record.reached("watch step");
        }
        if watcher.skipped > short {
            self.record.reached("watch skipped compacted entries");
        }
        if watcher.begun_anew > anew {
            self.record.reached("watch restarted");
        }
        self.record.event(self.now, &words, || {
            let reported = result.as_ref().map(|answered| &answered.answer);
            format!("watch {} receives from {from}: {reported:?}", number + 1)
        });
        self.queue.at(at, SimulationEvent::Again(caller.lane));
    }

    fn go_on(&mut self, number: usize, next: LaneAction) {
        match next {
            LaneAction::Retry(at) => self.queue.at(at, SimulationEvent::Again(number)),
            LaneAction::Done(_) => {
                let rest = self.lanes[number].think(&self.plan.load);
                let next = self.plan.after_common_pause(self.now + rest);
                self.queue.at(next, SimulationEvent::Next(number));
            }
        }
    }
}

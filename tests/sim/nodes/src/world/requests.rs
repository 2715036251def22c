//! Requests and responses between the nodes and the sessions or watches.

use super::{SimulationEvent, World};
use crate::environment::host::{Caller, SessionAttempt};
use crate::environment::network::Endpoint;
use crate::environment::time::MS;
use crate::workloads::single_keys::{Attempt, SessionAction};
use fulcrum_types::{Answered, GroupRequest, NodeId, RequestError};

impl World {
    /// Delivers a request of any caller. A machine that is off refuses the connection.
    pub(super) fn on_request(&mut self, to: NodeId, caller: Caller, request: GroupRequest) {
        let is_dropped = self.leaderless.drops_requests && matches!(caller, Caller::Leaderless { .. });
        let Some(host) = self.hosts.get(&to).filter(|_| !is_dropped) else { return };
        if host.node.is_none() {
            let result = Err(RequestError::Unreachable { reason: "connection refused".into() });
            return self.queue.at(self.now + MS, SimulationEvent::Reply { from: to, caller, result });
        }

        self.note_written_keys(&request);
        self.submit(to, caller, request);
    }

    /// Delivers a response to its caller.
    pub(super) fn on_reply(&mut self, from: NodeId, caller: Caller, result: Result<Answered, RequestError>) {
        match caller {
            Caller::Session(attempt) => match self.watcher_of(attempt.session) {
                Some(watcher) => self.on_watch_reply(watcher, from, attempt, &result),
                None => self.on_session_reply(from, attempt, &result),
            },
            // The writes of a coalesced request are answered individually.
            Caller::Coalesced(_) | Caller::Probe => {}
            Caller::Leaderless { number, .. } => self.on_leaderless_response(number, &result),
            Caller::GroupCall { number, attempt } => self.on_call_reply(from, number, attempt, result),
        }
    }

    /// Returns the index of the watch that has this number as a caller. Returns `None` for a session.
    fn watcher_of(&self, number: usize) -> Option<usize> {
        number.checked_sub(self.sessions.len())
    }

    pub(super) fn begin_operation(&mut self, number: usize) {
        if !self.has_load || self.sessions[number].is_busy() {
            return;
        }

        self.vary_session(number);
        let session = &mut self.sessions[number];
        let process = &mut self.processes[session.process];
        session.begin(self.now, &self.plan.load, self.plan.mode, self.plan.first_groups(), process);
        self.send_attempt_of(number);
    }

    /// Sends the next attempt of a session or a watch.
    pub(crate) fn send_attempt_of(&mut self, number: usize) {
        let Some(Attempt { number: attempt, to, request, times_out_at }) = self.next_attempt(number) else { return };
        self.record.event(self.now, &[number as u64, attempt, to.0], || {
            format!("client {} sends to {to}: {:?}", number + 1, request.operation)
        });

        let attempt = SessionAttempt { session: number, attempt };
        self.queue.at(times_out_at, SimulationEvent::Timeout(attempt));
        let arrival = SimulationEvent::Request { to, caller: Caller::Session(attempt), request };
        self.transmit(Endpoint::Client(number as u64), Endpoint::Node(to), arrival);
    }

    fn next_attempt(&mut self, number: usize) -> Option<Attempt> {
        let timeout = self.plan.load.timeout;
        if let Some(index) = self.watcher_of(number) {
            let watcher = &mut self.watchers[index];
            return self.has_watches.then(|| watcher.attempt(self.now, timeout, self.plan.map.replicas(watcher.group)));
        }

        let routed = self.route_session(number);
        let session = &mut self.sessions[number];
        let replicas = routed.as_deref().unwrap_or(self.plan.map.replicas(session.group()?));
        let mut attempt = session.attempt(self.now, timeout, replicas)?;
        self.route_locally(number, &mut attempt);
        Some(attempt)
    }

    fn on_session_reply(&mut self, from: NodeId, attempt: SessionAttempt, result: &Result<Answered, RequestError>) {
        let number = attempt.session;
        let is_awaited = self.sessions[number].awaits(attempt.attempt);
        self.record.event(self.now, &[number as u64, attempt.attempt, from.0, u64::from(result.is_ok())], || {
            let late = if is_awaited { "" } else { " (too late)" };
            format!("client {} receives from {from}{late}: {}", number + 1, describe(result))
        });
        if !is_awaited {
            return;
        }

        if let Ok(answered) = result {
            self.note_served(number, answered);
        }
        let ids_ahead_ms = self.ids_ahead_ms();
        let session = &mut self.sessions[number];
        let process = &mut self.processes[session.process];
        process.ids_ahead_ms = ids_ahead_ms;
        let action = session.on_response(self.now, from, result, process);
        self.continue_session(number, action);
    }

    fn on_watch_reply(
        &mut self,
        index: usize,
        from: NodeId,
        attempt: SessionAttempt,
        result: &Result<Answered, RequestError>,
    ) {
        let watcher = &mut self.watchers[index];
        if !watcher.awaits(attempt.attempt) {
            return;
        }

        let next_at = watcher.on_response(self.now, result, &mut self.record.coverage);
        self.record.event(self.now, &[index as u64, attempt.attempt, from.0, watcher.reached().0], || {
            format!("watch {} receives from {from}: {}", index + 1, describe(result))
        });
        self.queue.at(next_at, SimulationEvent::NextAttempt(attempt.session));
    }

    pub(super) fn on_attempt_timeout(&mut self, SessionAttempt { session: number, attempt }: SessionAttempt) {
        if let Some(index) = self.watcher_of(number) {
            if self.watchers[index].awaits(attempt) {
                self.send_attempt_of(number);
            }
            return;
        }

        let session = &mut self.sessions[number];
        if !session.awaits(attempt) {
            return;
        }
        let describe = || format!("client {} receives no response", number + 1);
        self.record.event(self.now, &[number as u64, attempt], describe);
        let process = &mut self.processes[session.process];
        let action = session.on_timeout(self.now, process);
        self.fail_if_only_distance(describe);
        self.continue_session(number, action);
    }

    fn continue_session(&mut self, number: usize, action: SessionAction) {
        match action {
            SessionAction::Retry(at) => self.queue.at(at, SimulationEvent::NextAttempt(number)),
            SessionAction::Done => {
                let pause = self.sessions[number].think_time(&self.plan.load);
                self.queue.at(self.plan.after_idle_period(self.now + pause), SimulationEvent::NextOperation(number));
            }
        }
    }
}

fn describe(result: &Result<Answered, RequestError>) -> String {
    match result {
        Ok(Answered { answer, receipt }) => {
            format!("{answer:?} at {} {}, acknowledged by {:?}", receipt.index, receipt.epoch, receipt.acknowledged_by)
        }
        Err(error) => format!("{error:?}"),
    }
}

//! Executes the outputs of a node: messages, responses, calls and observations.

use super::group_calls::Owner;
use super::{SimulationEvent, World};
use crate::environment::host::Caller;
use crate::environment::network::Endpoint;
use crate::environment::time::Time;
use crate::run::situations::Situation;
use fulcrum_node::event::{Observation, Output, RequestId};
use fulcrum_replication::Message;
use fulcrum_replication::ordered::Body;
use fulcrum_types::{Answer, Answered, GroupId, NodeId, RequestError};

impl World {
    pub(super) fn execute_outputs(&mut self, node: NodeId, outputs: Vec<Output>) {
        for output in outputs {
            self.execute_output(node, output);
        }
    }

    fn execute_output(&mut self, node: NodeId, output: Output) {
        self.note_stage_of(&output);
        match output {
            Output::Send { to, group, message } => self.send_message(node, to, group, message),
            Output::Reply { id, result } => self.send_reply(node, id, result),
            Output::CompareAndSwap { group, attempt, expected, proposal } => {
                self.send_swap(node, group, attempt, expected, proposal);
            }
            Output::Call { call, to, operation, deadline } => {
                let host = &self.hosts[&node];
                let timeout = host.clock.true_span(deadline.as_nanos() as Time);
                self.call_group(Owner::Node(node, host.boot, call), to, operation, timeout);
            }
            Output::ReadConfiguration { group } => self.read_configuration(node, self.hosts[&node].boot, group),
            Output::ReadLease { group, node: holder } => self.read_node_lease(node, group, holder),
            Output::EndSplit { child, configuration, .. } => self.send_split_end(node, child, configuration),
            Output::RecordDiskVersion { version } => self.host_mut(node).disk_version = version,
            Output::Observed(observation) => self.on_observation(node, &observation),
            Output::Fatal { reason } => self.fail("node stopped", format!("{node}: {reason}")),
        }
    }

    fn send_message(&mut self, from: NodeId, to: NodeId, group: GroupId, message: Message) {
        if let Body::NodeHeartbeat(heartbeat) = &message.body
            && heartbeat.is_acknowledgement
            && !heartbeat.groups.is_empty()
        {
            self.record.count(Situation::NodeHeartbeatAcknowledged);
        }
        self.check_vote(from, to, group, &message);

        let [first, second] = hashed_values(&message.body);
        let header = &message.header;
        let values = [from.0, to.0, group.0, header.epoch.0, header.version.0, header.boot.0, first, second];
        self.record.event(self.now, &values, || format!("{from} -> {to} {group} {message:?}"));
        self.transmit(Endpoint::Node(from), Endpoint::Node(to), SimulationEvent::Peer { from, to, group, message });
    }

    fn send_reply(&mut self, node: NodeId, id: RequestId, result: Result<Answered, RequestError>) {
        self.check_get(node, id, &result);
        match self.host_mut(node).callers.remove(&id) {
            Some(Caller::Coalesced(number)) => self.answer_coalesced(node, number, result),
            Some(caller) => self.send_reply_to(node, caller, result),
            None => {}
        }
    }

    /// Checks a response, and sends it to its caller.
    pub(super) fn send_reply_to(&mut self, node: NodeId, caller: Caller, result: Result<Answered, RequestError>) {
        if let Ok(Answered { answer, receipt }) = &result {
            if matches!(answer, Answer::Written(_)) {
                self.check_acknowledgement(node, receipt);
                self.wait_causes.note_write(receipt);
            }
            self.check_lease_use(receipt);
            self.probe_after_commit(receipt);
        }

        let to = match caller {
            Caller::Session(attempt) => Some(Endpoint::Client(attempt.session as u64)),
            Caller::Leaderless { client, .. } => Some(Endpoint::Client(client as u64)),
            Caller::GroupCall { number, .. } => self.group_calls.caller_of(number),
            Caller::Coalesced(_) | Caller::Probe => None,
        };
        let Some(to) = to else { return };
        let last_hop = self.last_hop(Endpoint::Node(node), to);
        self.transmit(last_hop, to, SimulationEvent::Reply { from: node, caller, result });
    }

    fn on_observation(&mut self, node: NodeId, observation: &Observation) {
        self.check_distance_is_tolerated(node, observation);
        match *observation {
            Observation::TookOver { group, epoch, .. } => self.check_old_lease(group, node, epoch),
            Observation::DataDiscarded { group } => self.note_discarded(group, node),
            Observation::SnapshotInstalled { group, .. } | Observation::Rebuilding { group, .. } => {
                self.rebuilt.insert((group, node), self.now);
            }
            _ => {}
        }

        match self.situation_of(observation) {
            Ok(None) => {}
            Ok(Some(situation)) => {
                self.record.count(situation);
                self.record.event(self.now, &[node.0], || format!("{node}: {observation:?}"));
            }
            Err((property, reason)) => self.fail(property, format!("{node} {reason}: {observation:?}")),
        }
    }

    /// Returns the situation that an observation shows. An error has the property that it violates, and the reason.
    fn situation_of(&self, observation: &Observation) -> Result<Option<Situation>, (&'static str, &'static str)> {
        Ok(Some(match observation {
            Observation::RoleChanged { .. } => Situation::RoleChange,
            Observation::TookOver { .. } => Situation::Takeover,
            Observation::ProbationBegan { .. } => Situation::Probation,
            Observation::DivergenceRecorded { group, .. } if self.has_unverified_epoch(*group) => {
                Situation::DivergenceAfterUnverifiedElection
            }
            Observation::CertificateOpened { group, .. } | Observation::DivergenceRecorded { group, .. }
                if self.plan.mode_of(*group).is_voting() =>
            {
                return Err(("voting", "recorded a loss in a group that never loses entries"));
            }
            Observation::CertificateOpened { .. } => Situation::LossCertificate,
            Observation::DivergenceRecorded { .. } => Situation::DivergenceRecorded,

            Observation::SplitAbandoned { .. } => Situation::SplitAbandoned,
            Observation::SnapshotInstalled { group, .. } if self.has_split(*group) => Situation::SnapshotAfterSplit,
            Observation::SnapshotInstalled { .. } => Situation::SnapshotInstalled,
            Observation::SnapshotStarted { .. } => Situation::SnapshotSent,
            Observation::Rebuilding { .. } if self.plan.leaderless.is_some() => {
                return Err(("storage", "has damaged its own data"));
            }
            Observation::Rebuilding { .. } => Situation::ReplicaRebuilt,
            Observation::RangeCompared { is_equal: true, .. } => Situation::RangeCompared,
            Observation::RangeCompared { .. } => return Err(("scrub", "found a difference")),
            Observation::NewData { .. } => Situation::NewDataId,
            Observation::DataDiscarded { .. } => Situation::DataDiscarded,
            Observation::MembersLostData { .. } => Situation::MembersLostData,

            Observation::LockWaited { timed_out: true, .. } => Situation::LockTimeout,
            Observation::LockWaited { timed_out: false, .. } => Situation::LockWait,
            Observation::TransactionResolved { on_its_own: true, .. } => Situation::ResolvedWithoutCoordinator,
            Observation::InvalidAbort { .. } => {
                return Err(("transactions (contradicted)", "received an abort of a committed transaction"));
            }
            _ => return Ok(None),
        }))
    }
}

/// Returns the values that identify the body of a message in the trace hash.
fn hashed_values(body: &Body) -> [u64; 2] {
    match body {
        Body::Append { previous, entries, commit, .. } => [previous.index.0 << 20 | entries.len() as u64, commit.0],
        Body::Acknowledge { persisted, applied, .. } => [persisted.0, applied.0],
        Body::Commit { through } => [0, through.0],
        Body::Mismatch { try_next, .. } => [try_next.index.0, try_next.epoch.0],
        Body::Snapshot { transfer, chunk, .. } => [transfer.0, chunk.number],
        Body::SnapshotProgress { transfer, next, .. } => [transfer.0, *next],
        Body::Leaderless { seal, bytes } => [bytes.len() as u64, (seal.map_version.0 << 20) ^ seal.child.0],
        _ => [0, 0],
    }
}

//! Faults that a script schedules for individual requests. Either the request is delayed, or the group's primary
//! crashes at a given step while processing it.
//!
//! The crash steps cover the moments before and after every durable step of a participant or home group. The crashed
//! machine loses all unsynced data and stays off until all faults end. Scripts can also record the groups' responses.

use crate::environment::host::Caller;
use crate::environment::time::Time;
use crate::workloads::transactions::crash_points::name_of_operation;
use crate::world::group_calls::Owner;
use crate::world::{SimulationEvent, World};
use fulcrum_node::event::{Event, Output, RequestId};
use fulcrum_types::{Answer, GroupId, GroupRequest, NodeId, Operation, TransactionAnswer};

/// When the primary crashes while it processes a request. The crash happens just before the named step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrashStep {
    /// Before the request is written to the log. The machine has only received it.
    Ordered,
    /// Before the log entry leaves the machine.
    Sent,
    /// Before the entry is committed. The primary has sent it to the backups, which may keep it.
    Committed,
    /// Before the response leaves the machine.
    Answered,
}

/// A fault to inject into a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestFault {
    /// The primary crashes.
    Crash(CrashStep),
    /// The request is delayed by this time.
    Delay(Time),
}

/// A fault to inject into the next request named `operation` that reaches the primary of `group`.
#[derive(Clone, Copy, Debug)]
pub struct PlannedFault {
    /// The group.
    pub group: GroupId,
    /// The name of the operation, from [`name_of_operation`].
    pub operation: &'static str,
    /// The fault.
    pub fault: RequestFault,
}

/// A response that a group sent to a caller, recorded for a script.
#[derive(Clone, Debug)]
pub struct ObservedResponse {
    /// The caller.
    pub owner: Owner,
    /// The group.
    pub group: GroupId,
    /// The name of the operation, from [`name_of_operation`].
    pub operation: &'static str,
    /// The response.
    pub answer: TransactionAnswer,
}

/// A machine has received this request, and crashes before this step of it.
#[derive(Clone, Copy, Debug)]
struct ImminentCrash {
    node: NodeId,
    request: RequestId,
    step: CrashStep,
}

/// The scheduled faults and the recorded responses.
#[derive(Debug, Default)]
pub struct ScriptedFaults {
    /// Faults that have not occurred yet.
    pub pending: Vec<PlannedFault>,
    /// The groups' responses. `None` disables recording.
    pub responses: Option<Vec<ObservedResponse>>,
    crashes: Vec<ImminentCrash>,
}

impl ScriptedFaults {
    fn take_fault(&mut self, group: GroupId, operation: &Operation) -> Option<RequestFault> {
        let Operation::Transaction(operation) = operation else { return None };
        let name = name_of_operation(operation);
        let index = self.pending.iter().position(|planned| planned.group == group && planned.operation == name)?;
        Some(self.pending.remove(index).fault)
    }

    pub(crate) fn note_response(&mut self, owner: Owner, group: GroupId, operation: &Operation, answer: &Answer) {
        if let Some(responses) = &mut self.responses
            && let (Operation::Transaction(operation), Answer::Transaction(answer)) = (operation, answer)
        {
            let operation = name_of_operation(operation);
            responses.push(ObservedResponse { owner, group, operation, answer: answer.clone() });
        }
    }

    /// Returns the request before whose `step` a node must crash.
    fn crash_before(&self, node: NodeId, step: CrashStep) -> Option<RequestId> {
        let crash = self.crashes.iter().find(|crash| crash.node == node)?;
        (crash.step == step).then_some(crash.request)
    }
}

impl World {
    /// Applies a scheduled fault to a request that has reached a running machine. Returns the request if it has none.
    pub(crate) fn apply_scripted_fault(
        &mut self,
        to: NodeId,
        caller: Caller,
        request: GroupRequest,
    ) -> Option<GroupRequest> {
        if self.scripted_faults.pending.is_empty() || self.newest_configuration(request.group).primary != Some(to) {
            return Some(request);
        }

        match self.scripted_faults.take_fault(request.group, &request.operation) {
            None => return Some(request),
            Some(RequestFault::Delay(delay)) => {
                self.queue.at(self.now + delay, SimulationEvent::Request { to, caller, request });
            }
            Some(RequestFault::Crash(step)) => {
                let id = self.host_mut(to).request_id(caller);
                self.deliver(to, Event::Request { id, request });
                self.scripted_faults.crashes.push(ImminentCrash { node: to, request: id, step });
                if step == CrashStep::Ordered {
                    self.crash_without_restart(to);
                }
            }
        }
        None
    }

    /// Crashes a machine that has just processed a request with a crash before `step`. Returns whether it crashed.
    pub(crate) fn crashes_in_iteration(&mut self, node: NodeId, step: CrashStep) -> bool {
        let Some(request) = self.scripted_faults.crash_before(node, step) else { return false };
        let is_processed = !self.hosts[&node].has_in_inbox(request);
        if is_processed {
            self.crash_without_restart(node);
        }
        is_processed
    }

    /// Crashes a machine that is about to answer a request with a crash before that step. Returns whether it crashed.
    pub(crate) fn crashes_before_response(&mut self, node: NodeId, outputs: &[Output]) -> bool {
        let Some(request) = self.scripted_faults.crash_before(node, CrashStep::Answered) else { return false };
        let answers = outputs.iter().any(|output| matches!(output, Output::Reply { id, .. } if *id == request));
        if answers {
            self.crash_without_restart(node);
        }
        answers
    }

    /// Crashes a machine, which loses all unsynced data and stays off until all faults end.
    pub fn crash_without_restart(&mut self, node: NodeId) {
        self.scripted_faults.crashes.retain(|crash| crash.node != node);
        self.count_crash(node);
        self.record.event(self.now, &[node.0], || format!("{node} crashes"));

        let Some(host) = self.hosts.get_mut(&node) else { return };
        host.lose_power(0);
        host.off_at = Some(self.now);
    }
}

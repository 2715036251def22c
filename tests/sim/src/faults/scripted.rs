//! Faults that a test script schedules for individual requests. Either the request is delayed, or the group's primary
//! crashes at a given step while processing it.
//!
//! The crash steps cover the moments before and after every durable step of a participant or home group. The crashed
//! machine loses all unsynced data and stays off until all faults end. Scripts can also record the groups' responses.

use super::group_calls::Owner;
use super::rows::name_of_operation;
use crate::sim::host::Caller;
use crate::sim::time::Time;
use crate::sim::world::{SimulationEvent, World};
use fulcrum_node::event::{Event, Output, RequestId};
use fulcrum_types::{Answer, GroupId, GroupRequest, NodeId, Operation, TransactionAnswer};

/// When the primary crashes while it processes a request. The crash happens just before the named step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrashStep {
    /// Crash before the request is written to the log. The machine has only received it.
    Ordered,
    /// Crash before the log entry leaves the machine.
    Sent,
    /// Crash before the entry is committed. The primary has sent it to the backups, which may keep it.
    Committed,
    /// Crash before the response leaves the machine.
    Answered,
}

/// A fault to inject into a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestFault {
    /// The primary crashes.
    Dies(CrashStep),
    /// The request is delayed by this time.
    Late(Time),
}

/// A fault to inject into the next request named `operation` that reaches the primary of `group`.
#[derive(Clone, Copy, Debug)]
pub struct PlannedFault {
    /// The group.
    pub group: GroupId,
    /// The name of the operation, from [`name_of_operation`].
    pub operation: &'static str,
    /// The fault.
    pub mishap: RequestFault,
}

/// A response that a group sent to a caller, recorded for a test script.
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

/// The scheduled faults and the recorded responses.
#[derive(Debug, Default)]
pub struct FaultSchedule {
    /// Faults that have not occurred yet.
    pub in_store: Vec<PlannedFault>,
    /// The groups' responses. `None` disables recording.
    pub reported: Option<Vec<ObservedResponse>>,
    /// Pending crashes: the machine, the request, and the step before which the machine crashes.
    doomed: Vec<(NodeId, RequestId, CrashStep)>,
}

impl FaultSchedule {
    fn take(&mut self, group: GroupId, operation: &Operation) -> Option<RequestFault> {
        let Operation::Transaction(operation) = operation else {
            return None;
        };
        let name = name_of_operation(operation);
        let of = |one: &PlannedFault| one.group == group && one.operation == name;
        let place = self.in_store.iter().position(of)?;
        Some(self.in_store.remove(place).mishap)
    }

    pub(super) fn hear(&mut self, owner: Owner, group: GroupId, operation: &Operation, answer: &Answer) {
        let (Operation::Transaction(operation), Answer::Transaction(answer)) = (operation, answer) else {
            return;
        };
        if let Some(reported) = &mut self.reported {
            reported.push(ObservedResponse {
                owner,
                group,
                operation: name_of_operation(operation),
                answer: answer.clone(),
            });
        }
    }

    fn doom_of(&self, node: NodeId) -> Option<(RequestId, CrashStep)> {
        let doomed = self.doomed.iter().find(|(one, ..)| *one == node);
        doomed.map(|(_, id, before)| (*id, *before))
    }
}

impl World {
    /// Applies a scheduled fault to a request that reached a running machine. Returns the request if it can be
    /// processed now.
    pub(in crate::sim) fn befall(&mut self, to: NodeId, caller: Caller, request: GroupRequest) -> Option<GroupRequest> {
        if self.transactions.moments.in_store.is_empty() || self.newest_configuration(request.group).primary != Some(to)
        {
            return Some(request);
        }
        let mishap = self.transactions.moments.take(request.group, &request.operation);
        match mishap {
            None => Some(request),
            Some(RequestFault::Late(late)) => {
                let again = SimulationEvent::Request { to, caller, request };
                self.queue.at(self.now + late, again);
                None
            }
            Some(RequestFault::Dies(before)) => {
                let id = self.hosts.get_mut(&to)?.request_id(caller);
                self.deliver(to, Event::Request { id, request });
                self.transactions.moments.doomed.push((to, id, before));
                if before == CrashStep::Ordered {
                    self.die(to);
                }
                None
            }
        }
    }

    /// Crashes the machine that has just processed a request, if a crash is scheduled for this request at `moment`.
    /// Returns whether it crashed.
    pub(in crate::sim) fn crashes_in_iteration(&mut self, node: NodeId, moment: CrashStep) -> bool {
        let Some((id, before)) = self.transactions.moments.doom_of(node) else {
            return false;
        };
        let waits = |event: &Event| matches!(event, Event::Request { id: other, .. } if *other == id);
        if before != moment || self.hosts[&node].inbox.iter().any(waits) {
            return false;
        }
        self.die(node);
        true
    }

    /// Crashes a machine that is about to send the response to a request with a scheduled crash. Returns whether it
    /// crashed.
    pub(in crate::sim) fn crashes_before_response(&mut self, node: NodeId, outputs: &[Output]) -> bool {
        let Some((id, CrashStep::Answered)) = self.transactions.moments.doom_of(node) else {
            return false;
        };
        let answers = |output: &Output| matches!(output, Output::Reply { id: other, .. } if *other == id);
        if !outputs.iter().any(answers) {
            return false;
        }
        self.die(node);
        true
    }

    /// Crashes a machine, which loses all unsynced data.
    pub fn die(&mut self, node: NodeId) {
        self.transactions.moments.doomed.retain(|(one, ..)| *one != node);
        self.note_crash_points(node);
        let Some(host) = self.hosts.get_mut(&node) else {
            return;
        };
        host.lose_power(0);
        host.off_at = Some(self.now);
        self.record.event(self.now, &[66, node.0], || format!("{node} crashes"));
    }
}

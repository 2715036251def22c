//! Coalesced writes. Like a router, the simulation combines several writes of a group into one request.
//!
//! A real router combines only the writes of one client. The simulation combines writes from different clients, which
//! is a harder test for the node. If the node rejects the coalesced request, the simulation resends the writes
//! separately whenever a real router would.

use crate::environment::host::Caller;
use crate::environment::time::MS;
use crate::plan::features::Feature;
use crate::run::situations::Situation;
use crate::world::{SimulationEvent, World};
use fulcrum_node::event::Event;
use fulcrum_routing_policy::requires_split;
use fulcrum_types::{Answer, Answered, GroupId, GroupRequest, NodeId, Operation, RequestError, WriteRequest};
use std::collections::BTreeMap;

/// Maximum number of writes in a request.
const WRITES_MAX: usize = 5;

/// A write in flight, alone or in a coalesced request.
type BufferedWrite = (Caller, GroupRequest);

/// The coalesced writes at a machine.
#[derive(Debug, Default)]
pub struct CoalescedWrites {
    /// Writes buffered per group, to be submitted as one coalesced request.
    buffered: BTreeMap<GroupId, Vec<BufferedWrite>>,
    /// Coalesced requests that were submitted to the node and await its response, by request number.
    submitted: BTreeMap<u64, Vec<BufferedWrite>>,
    count: u64,
}

impl CoalescedWrites {
    /// Returns whether the in-flight coalesced request with number `coalesced` contains the write of the call with
    /// number `call`.
    #[must_use]
    pub fn holds(&self, coalesced: u64, call: u64) -> bool {
        let writes = self.submitted.get(&coalesced);
        let is_call =
            |(caller, _): &BufferedWrite| matches!(caller, Caller::GroupCall { number, .. } if *number == call);
        writes.is_some_and(|writes| writes.iter().any(is_call))
    }
}

/// Returns the write if it can be coalesced.
fn single_write(request: &GroupRequest) -> Option<&WriteRequest> {
    let Operation::Write(requests) = &request.operation else {
        return None;
    };
    requests.first().filter(|write| write.ops.len() == 1)
}

fn key(request: &GroupRequest) -> Option<&bytes::Bytes> {
    single_write(request).map(|write| &write.ops[0].key)
}

impl World {
    /// Handles a request that reached a running node. If the plan enables coalescing, a write is buffered for up to
    /// 20 ms, so that later writes can join it.
    pub(crate) fn submit(&mut self, to: NodeId, caller: Caller, request: GroupRequest) {
        if !self.plan.has(Feature::CoalescedWrites) || single_write(&request).is_none() {
            return self.submit_alone(to, caller, request);
        }
        let group = request.group;
        let Some(host) = self.hosts.get(&to) else { return };
        let buffered = host.coalesced.buffered.get(&group).map_or(&[][..], Vec::as_slice);
        let same_key = |(_, other): &BufferedWrite| key(other) == key(&request);
        if buffered.len() >= WRITES_MAX || buffered.iter().any(same_key) {
            self.submit_coalesced(to, group);
        }
        let wait = self.rng.skewed(0, 20 * MS);
        let Some(host) = self.hosts.get_mut(&to) else { return };
        let boot = host.boot;
        let buffered = host.coalesced.buffered.entry(group).or_default();
        buffered.push((caller, request));
        if buffered.len() == 1 {
            self.queue.at(self.now + wait, SimulationEvent::FlushCoalesced(to, boot, group));
        }
    }

    fn submit_alone(&mut self, to: NodeId, caller: Caller, request: GroupRequest) {
        if let Some(host) = self.hosts.get_mut(&to) {
            let id = host.request_id(caller);
            self.note_get(to, id, caller, &request);
            self.deliver(to, Event::Request { id, request });
        }
    }

    /// Sends the writes that were collected for a group to the node.
    pub(crate) fn submit_coalesced(&mut self, to: NodeId, group: GroupId) {
        let Some(host) = self.hosts.get_mut(&to) else { return };
        let Some(writes) = host.coalesced.buffered.remove(&group) else {
            return;
        };
        let Some(mut request) = writes.first().map(|(_, request)| request.clone()) else {
            return;
        };
        let deadline = writes.iter().map(|(_, request)| request.deadline).min();
        request.deadline = deadline.unwrap_or(request.deadline);
        request.operation =
            Operation::Write(writes.iter().filter_map(|(_, request)| single_write(request)).cloned().collect());
        host.coalesced.count += 1;
        let number = host.coalesced.count;
        let has_several = writes.len() > 1;
        host.coalesced.submitted.insert(number, writes);
        let id = host.request_id(Caller::Coalesced(number));
        if has_several {
            self.record.count(Situation::WritesCoalesced);
        }
        self.deliver(to, Event::Request { id, request });
    }

    /// Handles the response to a coalesced request. Replies to the caller of each write, or resubmits the writes
    /// separately.
    pub(crate) fn answer_coalesced(&mut self, node: NodeId, number: u64, result: Result<Answered, RequestError>) {
        let Some(host) = self.hosts.get_mut(&node) else { return };
        let writes = host.coalesced.submitted.remove(&number).unwrap_or_default();
        match result {
            Ok(Answered { answer: Answer::Written(results), receipt }) if results.len() == writes.len() => {
                for ((caller, _), result) in writes.into_iter().zip(results) {
                    if result.is_err() {
                        self.record.count(Situation::CoalescedWriteFailed);
                    }
                    let answered = result.map(|outcomes| Answered {
                        answer: Answer::Written(vec![Ok(outcomes)]),
                        receipt: receipt.clone(),
                    });
                    self.send_reply_to(node, caller, answered);
                }
            }
            Err(error) if writes.len() > 1 && requires_split(&error) => {
                self.record.count(Situation::CoalescedRequestSplit);
                for (caller, request) in writes {
                    self.submit_alone(node, caller, request);
                }
            }
            Err(error) => {
                for (caller, _) in writes {
                    self.send_reply_to(node, caller, Err(error.clone()));
                }
            }
            Ok(other) => {
                let reason =
                    format!("{node} answered {} coalesced writes with an unexpected {:?}", writes.len(), other.answer);
                self.fail("coalesced writes", reason);
            }
        }
    }
}

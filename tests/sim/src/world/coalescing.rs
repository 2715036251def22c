//! Coalesced writes. Like a router, the simulation combines several writes of a group into one request.
//!
//! A real router combines only the writes of one client. The simulation combines writes from different clients, which
//! is a harder test for the node. If the node rejects the coalesced request, the simulation resends the writes
//! separately whenever a real router would. Only some seeds enable coalescing. The regression seeds in `seeds.txt` do
//! not, because coalescing would change their runs, and they might no longer reproduce their bugs.

use super::host::Caller;
use super::time::MS;
use super::world::{SimulationEvent, World};
use fulcrum_node::event::Event;
use fulcrum_server::routing::requires_split;
use fulcrum_types::{Answer, Answered, GroupId, GroupRequest, NodeId, Operation, RequestError, WriteRequest};
use std::collections::BTreeMap;

/// Maximum number of writes in a request.
const MOST: usize = 5;

/// A write in flight, alone or in a coalesced request.
type GatheredWrite = (Caller, GroupRequest);

/// The coalesced writes at a machine.
#[derive(Debug, Default)]
pub struct CoalescedWrites {
    /// Writes buffered per group, to be submitted as one coalesced request.
    gathering: BTreeMap<GroupId, Vec<GatheredWrite>>,
    /// Coalesced requests that were submitted to the node and await its response, by request number.
    handed_in: BTreeMap<u64, Vec<GatheredWrite>>,
    count: u64,
}

impl CoalescedWrites {
    /// Returns whether the in-flight coalesced request with number `coalesced` contains the write of the call with
    /// number `call`.
    #[must_use]
    pub fn holds(&self, coalesced: u64, call: u64) -> bool {
        let asked = self.handed_in.get(&coalesced);
        let is_it = |(caller, _): &GatheredWrite| matches!(caller, Caller::GroupCall { number, .. } if *number == call);
        asked.is_some_and(|asked| asked.iter().any(is_it))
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
    /// Handles a request that reached a running node. If the plan enables coalescing, a write is buffered for up to 20
    /// ms so that later writes can join it.
    pub(super) fn hand_in(&mut self, to: NodeId, caller: Caller, request: GroupRequest) {
        if !self.plan.coalesces_writes || single_write(&request).is_none() {
            return self.submit_alone(to, caller, request);
        }
        let group = request.group;
        let Some(host) = self.hosts.get(&to) else { return };
        let gathered = host.coalesced.gathering.get(&group).map_or(&[][..], Vec::as_slice);
        let same_key = |(_, other): &GatheredWrite| key(other) == key(&request);
        if gathered.len() >= MOST || gathered.iter().any(same_key) {
            self.submit_coalesced(to, group);
        }
        let wait = self.rng.skewed(0, 20 * MS);
        let Some(host) = self.hosts.get_mut(&to) else { return };
        let boot = host.boot;
        let gathering = host.coalesced.gathering.entry(group).or_default();
        gathering.push((caller, request));
        if gathering.len() == 1 {
            self.queue.at(self.now + wait, SimulationEvent::Coalesced(to, boot, group));
        }
    }

    fn submit_alone(&mut self, to: NodeId, caller: Caller, request: GroupRequest) {
        if let Some(host) = self.hosts.get_mut(&to) {
            let id = host.request_id(caller);
            self.deliver(to, Event::Request { id, request });
        }
    }

    /// Sends the writes that were collected for a group to the node.
    pub(super) fn submit_coalesced(&mut self, to: NodeId, group: GroupId) {
        let Some(host) = self.hosts.get_mut(&to) else { return };
        let Some(asked) = host.coalesced.gathering.remove(&group) else {
            return;
        };
        let Some(mut request) = asked.first().map(|(_, request)| request.clone()) else {
            return;
        };
        let deadline = asked.iter().map(|(_, request)| request.deadline).min();
        request.deadline = deadline.unwrap_or(request.deadline);
        request.operation =
            Operation::Write(asked.iter().filter_map(|(_, request)| single_write(request)).cloned().collect());
        host.coalesced.count += 1;
        let number = host.coalesced.count;
        let several = asked.len() > 1;
        host.coalesced.handed_in.insert(number, asked);
        let id = host.request_id(Caller::Coalesced(number));
        if several {
            self.record.reached("coalesced writes");
        }
        self.deliver(to, Event::Request { id, request });
    }

    /// Handles the response to a coalesced request. Replies to the caller of each write, or resubmits the writes
    /// separately.
    pub(super) fn answer_coalesced(&mut self, node: NodeId, number: u64, result: Result<Answered, RequestError>) {
        let Some(host) = self.hosts.get_mut(&node) else { return };
        let asked = host.coalesced.handed_in.remove(&number).unwrap_or_default();
        match result {
            Ok(Answered { answer: Answer::Written(results), receipt }) if results.len() == asked.len() => {
                for ((caller, _), result) in asked.into_iter().zip(results) {
                    if result.is_err() {
                        self.record.reached("coalesced write failed");
                    }
                    let answered = result.map(|outcomes| Answered {
                        answer: Answer::Written(vec![Ok(outcomes)]),
                        receipt: receipt.clone(),
                    });
                    self.send_reply_to(node, caller, answered);
                }
            }
            Err(error) if asked.len() > 1 && requires_split(&error) => {
                self.record.reached("coalesced request split");
                for (caller, request) in asked {
                    self.submit_alone(node, caller, request);
                }
            }
            Err(error) => {
                for (caller, _) in asked {
                    self.send_reply_to(node, caller, Err(error.clone()));
                }
            }
            Ok(other) => {
                let reason =
                    format!("{node} answered {} coalesced writes with an unexpected {:?}", asked.len(), other.answer);
                self.fail("coalesced writes", reason);
            }
        }
    }
}

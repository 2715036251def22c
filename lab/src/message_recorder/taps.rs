//! Passes what a node or a router does to the tracker, if it concerns a recorded group.
//!
//! A *tap* is a set of callbacks. A node calls its [`Tap`] for each input and output, and in each iteration of its
//! event loop. A [`RequestTap`] sees each attempt of a request to a group.

use super::describe;
use super::event::Party;
use super::tracker::{Route, Tracker, groups_of};
use crate::mutex::lock;
use fulcrum_metadata::{Op, TxnOutcome};
use fulcrum_node::Node;
use fulcrum_node::event::{Event, Output};
use fulcrum_routing::{AttemptEnded, AttemptError, RequestTap};
use fulcrum_shard_node::Tap;
use fulcrum_types::{Epoch, GroupId, GroupRequest, NodeId, Now, Operation};
use std::sync::{Arc, Mutex};

/// The tap of one node or router.
#[derive(Debug)]
pub(crate) struct PartyTap {
    pub(super) party: Party,
    pub(super) tracker: Arc<Mutex<Tracker>>,
}

impl PartyTap {
    /// The group whose configuration a transaction of the metadata store writes.
    pub(crate) fn configured_group(ops: &[Op]) -> Option<GroupId> {
        let [Op::Put { key, .. }] = ops else { return None };
        key.strip_suffix("/configuration")?.rsplit_once("groups/")?.1.parse().ok().map(GroupId)
    }

    /// Records that the metadata store has decided this node's compare-and-swap.
    pub(crate) fn swap_decided(&self, group: GroupId, outcome: &TxnOutcome) {
        let Party::Node(this_node) = self.party else { return };
        lock(&self.tracker).swap_decided(this_node, group, matches!(outcome, TxnOutcome::Succeeded { .. }));
    }
}

impl RequestTap for PartyTap {
    fn attempt(&self, to: NodeId, request: GroupRequest<&Operation>) -> Option<AttemptEnded> {
        let mut tracker = lock(&self.tracker);
        if !tracker.recording.records(request.group) {
            return None;
        }
        let message = tracker.request_sent(self.party, to, request.group, request.operation)?;

        // The id of the message is valid only in this recording, and a new one can begin before the attempt ends.
        let shared = self.tracker.clone();
        let recording = tracker.recording.id;
        Some(Box::new(move |error: Option<&AttemptError>| {
            let mut tracker = lock(&shared);
            if tracker.recording.id == recording {
                tracker.attempt_ended(message, error);
            }
        }))
    }
}

impl Tap for PartyTap {
    fn event(&self, node: &Node, now: Now, event: &Event) {
        let Party::Node(this_node) = self.party else { return };
        // The diagram needs the state of a replica before its first message.
        if lock(&self.tracker).lacks_state(self.party) {
            self.iteration(node, now);
        }

        let mut tracker = lock(&self.tracker);
        match event {
            Event::Peer { from, group, message, .. } => {
                for group in groups_of(&tracker.recording, *group, message) {
                    let epoch = node.group_status(group, now).map_or(Epoch::ZERO, |status| status.epoch);
                    tracker.message_arrived(Route { from: *from, to: this_node, group }, message, epoch);
                }
            }
            Event::Request { id, request } if tracker.recording.records(request.group) => {
                tracker.request_arrived(this_node, *id, request.group, &request.operation);
            }
            Event::Disconnected { node: peer } => tracker.connection_failed(this_node, *peer),
            Event::CasOutcome { group, .. } => tracker.swap_ended(this_node, *group),
            _ => {}
        }
    }

    fn iteration(&self, node: &Node, now: Now) {
        let wanted = lock(&self.tracker).wanted_states();
        for view in wanted.iter().filter_map(|(group, keys)| node.replica_view(*group, keys, now)) {
            lock(&self.tracker).set_replica(describe::replica(self.party, &view));
        }
    }

    fn output(&self, output: &Output) {
        let Party::Node(this_node) = self.party else { return };
        let mut tracker = lock(&self.tracker);
        match output {
            Output::Send { to, group, message } => {
                for group in groups_of(&tracker.recording, *group, message) {
                    tracker.message_sent(Route { from: this_node, to: *to, group }, message);
                }
            }
            Output::Reply { id, result } => tracker.response_sent(this_node, *id, result),
            Output::CompareAndSwap { group, proposal, .. } if tracker.recording.records(*group) => {
                tracker.swap_sent(this_node, *group, proposal);
            }
            _ => {}
        }
    }
}

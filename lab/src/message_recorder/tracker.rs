//! Pairs the sending of each message with its arrival, and each request with its response.
//!
//! Every entry of a table belongs to a recorded event, so the limit of the recording also bounds the tables.
//!
//! Messages carry no id for the recorder. The tracker therefore recognizes an arrival by its *fingerprint*, a hash of
//! its address and content. The taps report three kinds of exchanges:
//!
//! | exchange | calls, in order |
//! | --- | --- |
//! | message between replicas | `message_sent`, `message_arrived` |
//! | request to a group | `request_sent`, `request_arrived`, `response_sent`, `attempt_ended` |
//! | compare-and-swap in the metadata store | `swap_sent`, `swap_decided`, `swap_ended` |
//!
//! A message is *lost* only if a fault drops it. Its age proves nothing, because a fault can delay it for any time.

use super::describe;
use super::event::{Content, Event, Faults, Kind, MessageId, Pairing, Party, Replica, Traffic};
use super::recording::Recording;
use bytes::Bytes;
use fulcrum_node::event::RequestId;
use fulcrum_replication::Message;
use fulcrum_replication::ordered::Body;
use fulcrum_routing::AttemptError;
use fulcrum_shard_node::Network;
use fulcrum_types::{Answered, Epoch, GroupConfiguration, GroupId, NodeId, Operation, RequestError, codec};
use serde::Serialize;
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use tokio::time::Instant;

/// Number of keys whose values the state of a leaderless replica includes.
const KEYS_PER_GROUP: usize = 2;

/// The direction of a message between two replicas of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Route {
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    pub(super) group: GroupId,
}

/// A request of a router or node that has not ended.
#[derive(Debug)]
struct Attempt {
    fingerprint: u64,
    /// The response that the node has sent. It arrives when the attempt ends.
    response: Option<MessageId>,
}

/// A compare-and-swap whose outcome the node has not received.
#[derive(Debug)]
struct Swap {
    request: MessageId,
    /// `None` until the metadata store has decided.
    response: Option<MessageId>,
}

/// The current recording, and the exchanges in it that are not complete.
#[derive(Debug, Default)]
pub(super) struct Tracker {
    pub(super) recording: Recording,
    pub(super) network: Network,
    faults: Faults,
    /// The routers that have crashed during the recording.
    crashed: HashSet<Party>,
    /// The messages whose loss is recorded.
    lost: HashSet<MessageId>,
    /// The messages and requests that have not arrived, by fingerprint, oldest first.
    in_flight: HashMap<u64, VecDeque<MessageId>>,
    /// The traffic of the messages that wait for a response on a route, by their [`Pairing`].
    awaited: HashMap<Route, BTreeMap<u64, Traffic>>,
    /// The requests that have not ended, by the id of their message.
    attempts: HashMap<MessageId, Attempt>,
    /// The requests that nodes have not answered.
    serving: HashMap<(NodeId, RequestId), MessageId>,
    /// The last compare-and-swap of each replica.
    swaps: HashMap<(NodeId, GroupId), Swap>,
    /// The pairs of node and peer whose failed connection is recorded.
    disconnected: HashSet<(NodeId, NodeId)>,
    /// The last recorded state of each replica.
    replicas: HashMap<(Party, GroupId), Replica>,
    /// The keys that were written last, except by the workload.
    keys: HashMap<GroupId, Vec<Bytes>>,
}

fn fingerprint(address: impl Hash, content: &impl Serialize) -> u64 {
    let mut hasher = DefaultHasher::new();
    (address, codec::encode(content)).hash(&mut hasher);
    hasher.finish()
}

/// The recorded groups that a message concerns. One heartbeat between nodes serves many idle groups.
pub(super) fn groups_of(recording: &Recording, group: GroupId, message: &Message) -> Vec<GroupId> {
    let mut groups = match &message.body {
        Body::NodeHeartbeat(heartbeat) => heartbeat.groups.iter().map(|listed| listed.group).collect(),
        _ => vec![group],
    };
    groups.retain(|group| recording.records(*group));
    groups
}

/// Whether the message counts as accepted even if its epoch is old.
fn is_exempt_from_fencing(kind: Kind, message: &Message) -> bool {
    // Replicas send these messages to find lagging peers, and the heartbeats of idle groups have no epoch.
    matches!(kind, Kind::Stale | Kind::Canvass | Kind::CanvassReply)
        || matches!(
            message.body,
            Body::NodeHeartbeat(_)
                | Body::Leaderless { .. }
                | Body::Split(_)
                | Body::Spare
                | Body::Backfill(_)
                | Body::Scrub(_)
                | Body::Scrubbed { .. }
                | Body::Room(_)
                | Body::Stalls(_)
                | Body::Sizes(_)
                | Body::StateSize(_)
                | Body::SnapshotRequest
                | Body::Probation { .. }
                | Body::Damaged { .. }
                | Body::Intact
        )
}

impl Tracker {
    /// Starts a new recording. Only the network and the faults carry over.
    pub(super) fn begin(&mut self, began: Instant) {
        let faults = std::mem::take(&mut self.faults);
        let recording = Recording::new(self.recording.id + 1, began);
        *self = Self { recording, network: self.network.clone(), ..Self::default() };
        self.set_faults(faults);
    }

    /// Records the lab's faults if they have changed.
    pub(super) fn set_faults(&mut self, faults: Faults) {
        if faults != self.faults {
            self.recording.push(Event::Faults(faults.clone()));
            self.faults = faults;
        }
        self.record_losses_in_flight();
    }

    /// Records the crash of a router.
    pub(super) fn router_crashed(&mut self, router: Party) {
        self.recording.push(Event::Crashed { at: router });
        self.crashed.insert(router);
        self.record_losses_in_flight();
    }

    /// Records the losses that a new fault causes among the messages in flight.
    fn record_losses_in_flight(&mut self) {
        let responses = self.attempts.values().filter_map(|attempt| attempt.response);
        for message in Vec::from_iter(self.in_flight.values().flatten().copied().chain(responses)) {
            match self.recording.parties(message) {
                Some((Party::Node(from), Party::Node(to))) if !self.network.connects(from, to) => self.lose(message),
                _ => self.lose_if_unreachable(message),
            }
        }
    }

    /// Records the loss of a message if its recipient is dead, or is the metadata store and out of reach.
    fn lose_if_unreachable(&mut self, message: MessageId) {
        let is_unreachable = match self.recording.parties(message) {
            Some((_, Party::Node(to))) => self.faults.killed.contains(&to),
            Some((Party::Node(from), Party::Store)) => self.faults.without_store.contains(&from),
            Some((_, to)) => self.crashed.contains(&to),
            None => false,
        };
        if is_unreachable {
            self.lose(message);
        }
    }

    fn lose(&mut self, message: MessageId) {
        if self.lost.insert(message) {
            self.recording.push(Event::Lost { message });
        }
    }

    /// Records that a replica has sent a message.
    pub(super) fn message_sent(&mut self, route: Route, message: &Message) {
        // One message can have several bodies. The recording shows the one with the highest traffic class.
        let bodies = describe::message(message).into_iter().map(|body| self.inherit_traffic(route, body));
        let content = bodies.max_by_key(|body| body.traffic).unwrap_or_default();
        let sent = self.recording.send(Party::Node(route.from), Party::Node(route.to), route.group, content);
        let Some(id) = sent else { return };

        // A retransmission can equal a dropped message, and must not count as its arrival.
        if !self.network.connects(route.from, route.to) {
            self.lose(id);
            return;
        }
        self.in_flight.entry(fingerprint(route, message)).or_default().push_back(id);
        self.lose_if_unreachable(id);
    }

    /// Records an arrival at a replica that is in `epoch`.
    pub(super) fn message_arrived(&mut self, route: Route, message: &Message, epoch: Epoch) {
        let Some(id) = self.take_in_flight(fingerprint(route, message)) else { return };
        let Some(&Content { kind, traffic, pairing, .. }) = self.recording.content(id) else { return };

        let is_rejected = !is_exempt_from_fencing(kind, message) && message.header.epoch < epoch;

        // A response on the opposite route inherits the traffic class of this message.
        if !is_rejected && let Pairing::Awaits(number) = pairing {
            let back = Route { from: route.to, to: route.from, ..route };
            self.awaited.entry(back).or_default().insert(number, traffic);
        }
        self.disconnected.remove(&(route.from, route.to));
        self.recording.record_arrival(id, is_rejected);
    }

    /// Records the first of a node's failed attempts to connect to a peer.
    pub(super) fn connection_failed(&mut self, node: NodeId, peer: NodeId) {
        if self.disconnected.insert((node, peer)) {
            self.recording.push(Event::Disconnected { at: Party::Node(node), peer: Party::Node(peer) });
        }
    }

    /// Raises the traffic class of a response to that of the messages that it answers, and removes these from
    /// `awaited`. The page thus shows the acknowledgement of a write that it shows.
    fn inherit_traffic(&mut self, route: Route, body: Content) -> Content {
        let Some(awaited) = self.awaited.get_mut(&route) else { return body };
        let cause = match body.pairing {
            Pairing::Answers(number) => awaited.remove(&number),
            Pairing::Through(index) => {
                let later = awaited.split_off(&index.saturating_add(1));
                std::mem::replace(awaited, later).into_values().max()
            }
            Pairing::None | Pairing::Awaits(_) => None,
        };
        Content { traffic: body.traffic.max(cause.unwrap_or_default()), ..body }
    }

    /// Removes and returns the oldest message with this fingerprint that has not arrived.
    fn take_in_flight(&mut self, fingerprint: u64) -> Option<MessageId> {
        let mut same_fingerprint = self.in_flight.remove(&fingerprint)?;
        let oldest = same_fingerprint.pop_front();
        if !same_fingerprint.is_empty() {
            self.in_flight.insert(fingerprint, same_fingerprint);
        }
        oldest
    }

    /// Records the start of an attempt. Returns its id for [`Self::attempt_ended`], if the recording includes it.
    pub(super) fn request_sent(
        &mut self,
        from: Party,
        to: NodeId,
        group: GroupId,
        operation: &Operation,
    ) -> Option<MessageId> {
        let id = self.recording.send(from, Party::Node(to), group, describe::request(operation))?;
        let fingerprint = fingerprint((to, group), operation);
        self.in_flight.entry(fingerprint).or_default().push_back(id);
        self.attempts.insert(id, Attempt { fingerprint, response: None });
        self.lose_if_unreachable(id);
        Some(id)
    }

    /// Records the arrival of a request. A request that no tap has seen comes directly from a client.
    pub(super) fn request_arrived(&mut self, node: NodeId, id: RequestId, group: GroupId, operation: &Operation) {
        let mut message = self.take_in_flight(fingerprint((node, group), operation));
        if message.is_none() {
            let content = describe::request(operation);
            if content.traffic == Traffic::Foreground {
                message = self.recording.send(Party::Client, Party::Node(node), group, content);
            }
        }
        let Some(message) = message else { return };
        self.recording.arrive(message);
        self.serving.insert((node, id), message);
        self.remember_written_keys(group, operation);
    }

    fn remember_written_keys(&mut self, group: GroupId, operation: &Operation) {
        let keys = self.keys.entry(group).or_default();
        for op in operation.write_ops().filter(|op| !describe::is_workload(&op.key)) {
            if !keys.contains(&op.key) {
                keys.insert(0, Bytes::copy_from_slice(&op.key));
                keys.truncate(KEYS_PER_GROUP);
            }
        }
    }

    /// Records a node's response. No tap sees it arrive at a client, so it arrives there at once.
    pub(super) fn response_sent(&mut self, node: NodeId, id: RequestId, result: &Result<Answered, RequestError>) {
        let Some(request) = self.serving.remove(&(node, id)) else { return };
        let Some((response, to)) = self.recording.respond(request, describe::response(result)) else { return };
        self.lose_if_unreachable(response);
        if to == Party::Client {
            self.recording.arrive(response);
        } else if let Some(attempt) = self.attempts.get_mut(&request) {
            attempt.response = Some(response);
        }
    }

    /// Records the arrival of the response, if the attempt has received one.
    pub(super) fn attempt_ended(&mut self, request: MessageId, error: Option<&AttemptError>) {
        let Some(Attempt { fingerprint, response }) = self.attempts.remove(&request) else { return };
        match (error, response) {
            // A paused node can still receive the request.
            (Some(AttemptError::Lost(_)), _) => {}
            (_, Some(response)) => self.recording.arrive(response),
            // A retry has the same fingerprint, and must not count as the arrival of this attempt.
            (_, None) => {
                if let Some(same_fingerprint) = self.in_flight.get_mut(&fingerprint) {
                    same_fingerprint.retain(|id| *id != request);
                }
            }
        }
    }

    /// Records that a node proposes a configuration to the metadata store.
    pub(super) fn swap_sent(&mut self, node: NodeId, group: GroupId, proposal: &GroupConfiguration) {
        if let Some(id) = self.recording.send(Party::Node(node), Party::Store, group, describe::proposal(proposal)) {
            self.swaps.insert((node, group), Swap { request: id, response: None });
            self.lose_if_unreachable(id);
        }
    }

    /// Records that the metadata store has received the proposal and has responded.
    pub(super) fn swap_decided(&mut self, node: NodeId, group: GroupId, has_won: bool) {
        if let Some(Swap { request, response }) = self.swaps.get_mut(&(node, group))
            && response.is_none()
        {
            self.recording.arrive(*request);
            *response = self.recording.respond(*request, describe::swap_outcome(has_won)).map(|(id, _)| id);
        }
    }

    /// Records that the store's response has reached the node.
    pub(super) fn swap_ended(&mut self, node: NodeId, group: GroupId) {
        if let Some(Swap { response: Some(response), .. }) = self.swaps.remove(&(node, group)) {
            self.recording.arrive(response);
        }
    }

    /// The recorded groups, each with the keys whose values belong to the state of a leaderless replica.
    pub(super) fn wanted_states(&self) -> Vec<(GroupId, Vec<Bytes>)> {
        self.recording.groups().map(|group| (group, self.keys.get(&group).cloned().unwrap_or_default())).collect()
    }

    /// Whether a node has not reported a replica of every recorded group.
    pub(super) fn lacks_state(&self, node: Party) -> bool {
        self.recording.groups().any(|group| !self.replicas.contains_key(&(node, group)))
    }

    /// Records the state of a replica if it has changed.
    pub(super) fn set_replica(&mut self, replica: Replica) {
        let key = (replica.at, replica.group);
        if self.replicas.get(&key) != Some(&replica) {
            self.recording.push(Event::Replica(replica.clone()));
            self.replicas.insert(key, replica);
        }
    }
}

//! The faults that are in effect, their labels, and the history of the labels for the console's time line.

use crate::fault::{Direction, Fault, Peers, ZoneFault};
use crate::local_cluster::Zone;
use crate::message_recorder::{self, Party};
use fulcrum_types::NodeId;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The history keeps an ended fault for 10 minutes, as long as the console's time line.
const KEEP_MS: u64 = 600_000;
const SECONDS_PER_HOUR: i64 = 3600;
/// The history drops its oldest ended faults above this length.
const SPANS_MAX: usize = 64;
/// More single links than this share one label.
const LINK_LABELS_MAX: usize = 2;

/// The target of a fault in the lab.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    Node(NodeId),
    /// All nodes.
    Nodes,
    Zone(Zone),
    /// The metadata store.
    Etcd,
}

impl Part {
    fn contains(self, node: NodeId) -> bool {
        match self {
            Self::Node(target) => target == node,
            Self::Nodes => true,
            Self::Zone(zone) => zone == Zone::of(node),
            Self::Etcd => false,
        }
    }
}

impl From<NodeId> for Part {
    fn from(node: NodeId) -> Self {
        Self::Node(node)
    }
}

/// State of a link that is not open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Link {
    /// Messages are dropped.
    Cut,
    /// Messages are dropped for 2 s in every 4.
    Flapping,
    /// Messages arrive after this delay, in order.
    Slow(Duration),
}

/// The faults that are in effect.
#[derive(Clone, Debug, Default)]
pub(crate) struct FaultState {
    pub(crate) killed: BTreeSet<NodeId>,
    pub(crate) paused: BTreeSet<NodeId>,
    /// The links that are not open, by sender and receiver.
    pub(crate) links: BTreeMap<(NodeId, NodeId), Link>,
    /// Offsets of wall clocks, in seconds.
    pub(crate) clocks: BTreeMap<NodeId, i64>,
    pub(crate) metadata_stopped: bool,
    /// Whether each request for a vote is delayed until its election is over.
    pub(crate) late_votes: bool,
    /// The nodes that cannot reach the metadata store.
    pub(crate) without_metadata: BTreeSet<NodeId>,
    /// The zones that have a fault.
    pub(crate) zones: BTreeMap<Zone, ZoneFault>,
}

/// Every link between `nodes`, as sender and receiver.
pub(crate) fn all_links(nodes: &[NodeId]) -> Vec<(NodeId, NodeId)> {
    let pairs = nodes.iter().flat_map(|from| nodes.iter().map(|to| (*from, *to)));
    pairs.filter(|(from, to)| from != to).collect()
}

/// The links between `nodes` that a fault of `part` affects, as sender and receiver.
pub(crate) fn links_of(part: Part, peers: Peers, direction: Direction, nodes: &[NodeId]) -> Vec<(NodeId, NodeId)> {
    let is_selected = |peer: NodeId| match peers {
        Peers::All | Peers::Nodes => true,
        Peers::Node(node) => node == peer,
        Peers::Etcd => false,
        Peers::SomeNodes | Peers::Routers => panic!("the lab cannot select the links to {peers}"),
    };
    let targets = Vec::from_iter(nodes.iter().filter(|node| part.contains(**node)));
    let mut links = all_links(nodes);
    links
        .retain(|&(from, to)| targets.iter().any(|target| direction.peer(**target, from, to).is_some_and(is_selected)));
    links
}

impl FaultState {
    /// Adds a fault to the state, or removes it. A link has only one fault, and the end of any fault opens it.
    pub(crate) fn set(&mut self, fault: Fault, part: Part, nodes: &[NodeId], is_present: bool) {
        let links = |peers, direction| links_of(part, peers, direction, nodes);
        match (fault, part) {
            (Fault::Kill, Part::Etcd) => self.metadata_stopped = is_present,
            (Fault::Pause, Part::Node(node)) => {
                let is_running = !self.killed.contains(&node);
                set_membership(&mut self.paused, node, is_present && is_running);
            }
            (Fault::JumpClock(seconds), Part::Node(node)) => {
                set_entry(&mut self.clocks, node, is_present.then_some(seconds));
            }
            (Fault::Partition(peers, direction), _) => {
                self.set_links(links(peers, direction), is_present.then_some(Link::Cut));
                if let (Peers::All | Peers::Etcd, Part::Node(node)) = (peers, part) {
                    set_membership(&mut self.without_metadata, node, is_present);
                }
            }
            (Fault::Flap(peers, direction), _) => {
                self.set_links(links(peers, direction), is_present.then_some(Link::Flapping));
            }
            (Fault::Delay(peers, direction, delay), _) => {
                self.set_links(links(peers, direction), is_present.then_some(Link::Slow(delay)));
            }
            (Fault::DelayVotes, Part::Nodes) => self.late_votes = is_present,
            (Fault::Zone(fault), Part::Zone(zone)) => set_entry(&mut self.zones, zone, is_present.then_some(fault)),
            _ => panic!("the lab cannot apply this fault to {part:?}: {fault}"),
        }
    }

    /// Ends the isolation of `node`, and keeps that of the other nodes.
    pub(crate) fn reconnect(&mut self, node: NodeId, nodes: &[NodeId]) {
        let is_isolated = |other: &NodeId| {
            let links = links_of(Part::Node(*other), Peers::All, Direction::Both, nodes);
            *other != node && links.iter().all(|link| self.links.get(link) == Some(&Link::Cut))
        };
        let isolated = Vec::from_iter(self.without_metadata.iter().copied().filter(is_isolated));
        self.set(Fault::ISOLATE, Part::Node(node), nodes, false);
        for other in isolated {
            self.set(Fault::ISOLATE, Part::Node(other), nodes, true);
        }
    }

    /// Gives links a state. `None` opens them.
    pub(crate) fn set_links(&mut self, links: Vec<(NodeId, NodeId)>, state: Option<Link>) {
        for link in links {
            set_entry(&mut self.links, link, state);
        }
    }

    /// Whether a fault of this node or of its zone keeps it from the metadata store.
    pub(crate) fn lacks_metadata(&self, node: NodeId) -> bool {
        self.without_metadata.contains(&node) || self.zones.contains_key(&Zone::of(node))
    }

    /// The sender and the receiver of each link in this state.
    pub(crate) fn links_in(&self, state: Link) -> impl Iterator<Item = (NodeId, NodeId)> {
        self.links.iter().filter(move |(_, link)| **link == state).map(|(pair, _)| *pair)
    }

    /// Describes each fault in a few words. Links with the same fault share a label if possible.
    pub(crate) fn labels(&self, nodes: &[NodeId]) -> Vec<String> {
        let mut labels = Vec::new();
        // Zones and nodes.
        labels.extend(self.zones.iter().map(|(zone, fault)| match fault {
            ZoneFault::Partitioned => format!("zone {zone} cut off"),
            ZoneFault::Lost => format!("zone {zone} lost"),
        }));
        labels.extend(self.killed.iter().map(|node| format!("{node} killed")));
        labels.extend(self.paused.iter().map(|node| format!("{node} paused")));

        // Connections. The label of a node that is cut off also stands for its connection to the metadata store.
        for link in self.links.values().collect::<BTreeSet<_>>() {
            labels.extend(self.link_labels(*link, nodes));
        }
        for node in &self.without_metadata {
            if !labels.contains(&format!("{node} cut off")) {
                labels.push(format!("{node} without metadata store"));
            }
        }

        // Clocks, with their offsets in whole hours if possible.
        for (node, seconds) in self.clocks.iter().filter(|(_, seconds)| **seconds != 0) {
            labels.push(match seconds % SECONDS_PER_HOUR {
                0 => format!("clock of {node} {:+} h", seconds / SECONDS_PER_HOUR),
                _ => format!("clock of {node} {seconds:+} s"),
            });
        }

        // Faults of the whole cluster.
        if self.late_votes {
            labels.push("votes delayed".to_owned());
        }
        if self.metadata_stopped {
            labels.push("metadata store down".to_owned());
        }
        labels
    }

    /// The faults as the diagram shows them. `routers` are those that fail with their zones.
    pub(crate) fn for_recording(&self, nodes: &[NodeId], routers: &[(Zone, Party)]) -> message_recorder::Faults {
        let parties = nodes.iter().map(|node| (Zone::of(*node), Party::Node(*node))).chain(routers.iter().copied());
        let in_lost_zone = parties.filter(|(zone, _)| self.zones.get(zone) == Some(&ZoneFault::Lost));
        let without_store = nodes.iter().copied().filter(|node| self.metadata_stopped || self.lacks_metadata(*node));
        message_recorder::Faults {
            labels: self.labels(nodes),
            killed: self.killed.iter().copied().collect(),
            paused: self.paused.iter().copied().collect(),
            in_lost_zone: in_lost_zone.map(|(_, party)| party).collect(),
            without_store: without_store.collect(),
        }
    }

    /// Describes the links in the state `link` with few labels, such as `n1 cut off` or `links to n2 +100 ms`.
    fn link_labels(&self, link: Link, nodes: &[NodeId]) -> Vec<String> {
        let effect = match link {
            Link::Slow(delay) => format!("+{} ms", delay.as_millis()),
            Link::Flapping => "flapping".to_owned(),
            Link::Cut => "cut".to_owned(),
        };

        // One label can cover all links, or a partition. The link of a node to itself matches every state.
        let is_affected = |from: NodeId, to: NodeId| from == to || self.links.get(&(from, to)) == Some(&link);
        let mut unlabelled = all_links(nodes);
        if unlabelled.iter().all(|(from, to)| is_affected(*from, *to)) {
            return vec![format!("all links {effect}")];
        }
        if let Some(sides) = two_sides(nodes, is_affected) {
            return vec![format!("links between {sides} {effect}")];
        }

        // Otherwise, name each node whose outgoing or incoming links are all affected.
        unlabelled.retain(|(from, to)| is_affected(*from, *to));
        let mut labels = Vec::new();
        for &node in nodes {
            let outgoing = nodes.iter().all(|other| is_affected(node, *other));
            let incoming = nodes.iter().all(|other| is_affected(*other, node));
            labels.push(match (outgoing, incoming) {
                (true, true) if link == Link::Cut => format!("{node} cut off"),
                (true, true) => format!("links of {node} {effect}"),
                (true, false) => format!("links from {node} {effect}"),
                (false, true) => format!("links to {node} {effect}"),
                (false, false) => continue,
            });
            unlabelled.retain(|(from, to)| !(outgoing && *from == node || incoming && *to == node));
        }

        // Name the remaining links. The two directions of a link count once.
        unlabelled.retain(|(from, to)| from < to || !is_affected(*to, *from));
        if unlabelled.len() > LINK_LABELS_MAX {
            labels.push(format!("{} links {effect}", unlabelled.len()));
            return labels;
        }
        labels.extend(unlabelled.into_iter().map(|(from, to)| {
            if is_affected(to, from) {
                format!("link between {from} and {to} {effect}")
            } else {
                format!("link from {from} to {to} {effect}")
            }
        }));
        labels
    }
}

/// Adds `node` to the set, or removes it.
pub(crate) fn set_membership(nodes: &mut BTreeSet<NodeId>, node: NodeId, is_member: bool) {
    if is_member {
        nodes.insert(node);
    } else {
        nodes.remove(&node);
    }
}

/// Sets the value of a key. `None` removes the key.
fn set_entry<Key: Ord, Value>(map: &mut BTreeMap<Key, Value>, key: Key, value: Option<Value>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}

/// Names two sides of at least 2 nodes each, if exactly the links between them have a fault.
fn two_sides(nodes: &[NodeId], has_fault: impl Fn(NodeId, NodeId) -> bool) -> Option<String> {
    let first = *nodes.first()?;
    let (first_side, second_side): (Vec<NodeId>, Vec<NodeId>) =
        nodes.iter().partition(|node| **node == first || !has_fault(first, **node));
    let fits = |(from, to)| has_fault(from, to) == (first_side.contains(&from) != first_side.contains(&to));
    if first_side.len() < 2 || second_side.len() < 2 || !all_links(nodes).into_iter().all(fits) {
        return None;
    }

    let names = [first_side, second_side].map(|side| side.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", "));
    Some(names.join(" and "))
}

/// A fault and the time during which it was in effect, in milliseconds since the Unix epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct FaultSpan {
    label: String,
    from_ms: u64,
    to_ms: Option<u64>,
}

/// The current and the recent faults, oldest first.
#[derive(Debug, Default, Serialize)]
pub(crate) struct FaultHistory(Vec<FaultSpan>);

impl FaultHistory {
    /// Records that exactly the faults with these labels are in effect from `now_ms` on.
    pub(crate) fn update(&mut self, mut labels: Vec<String>, now_ms: u64) {
        // A running span continues if its label is still there, and ends otherwise. The other labels begin spans.
        for span in self.0.iter_mut().filter(|span| span.to_ms.is_none()) {
            match labels.iter().position(|label| *label == span.label) {
                Some(continuing) => drop(labels.remove(continuing)),
                None => span.to_ms = Some(now_ms),
            }
        }
        self.0.extend(labels.into_iter().map(|label| FaultSpan { label, from_ms: now_ms, to_ms: None }));

        // Drop the ended spans that are too old or too many, oldest first.
        let mut excess = self.0.len().saturating_sub(SPANS_MAX);
        self.0.retain(|span| {
            let dropped = span.to_ms.is_some_and(|to_ms| excess > 0 || to_ms + KEEP_MS < now_ms);
            if dropped {
                excess = excess.saturating_sub(1);
            }
            !dropped
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(links: &[(u64, u64)], link: Link) -> Vec<String> {
        let links = links.iter().map(|(from, to)| ((NodeId(*from), NodeId(*to)), link));
        let state = FaultState { links: links.collect(), ..FaultState::default() };
        state.labels(&[1, 2, 3].map(NodeId))
    }

    #[test]
    fn links_with_the_same_fault_share_a_label() {
        let slow = Link::Slow(Duration::from_millis(40));
        assert_eq!(labels(&[(2, 1)], Link::Cut), ["link from n2 to n1 cut"]);
        assert_eq!(labels(&[(2, 1), (1, 2)], slow), ["link between n1 and n2 +40 ms"]);
        assert_eq!(labels(&[(1, 3), (2, 3)], slow), ["links to n3 +40 ms"]);
        assert_eq!(labels(&[(1, 2), (1, 3), (2, 1), (3, 1)], Link::Cut), ["n1 cut off"]);
        assert_eq!(labels(&[(1, 2), (2, 3), (3, 1)], Link::Cut), ["3 links cut"]);
    }

    #[test]
    fn a_fault_affects_the_links_to_its_peers_in_its_direction() {
        let nodes = [1, 2, 3].map(NodeId);
        let n1 = Part::Node(NodeId(1));
        let n2 = Peers::Node(NodeId(2));
        for (fault, part, label) in [
            (Fault::ISOLATE, n1, "n1 cut off"),
            (Fault::Partition(Peers::Etcd, Direction::Both), n1, "n1 without metadata store"),
            (Fault::Partition(Peers::Nodes, Direction::In), n1, "links to n1 cut"),
            (Fault::Partition(n2, Direction::Out), n1, "link from n1 to n2 cut"),
            (Fault::Flap(n2, Direction::Both), n1, "link between n1 and n2 flapping"),
            (Fault::Flap(Peers::Nodes, Direction::Out), Part::Nodes, "all links flapping"),
        ] {
            let mut state = FaultState::default();
            state.set(fault, part, &nodes, true);
            assert_eq!(state.labels(&nodes), [label]);
            state.set(fault, part, &nodes, false);
            assert!(state.labels(&nodes).is_empty(), "{fault}");
        }
    }

    #[test]
    fn a_reconnected_node_still_lacks_its_links_to_an_isolated_one() {
        let nodes = [1, 2, 3, 4].map(NodeId);
        let mut state = FaultState::default();
        for node in [NodeId(1), NodeId(2)] {
            state.set(Fault::ISOLATE, Part::Node(node), &nodes, true);
        }
        state.reconnect(NodeId(1), &nodes);
        assert_eq!(state.labels(&nodes), ["n2 cut off"]);
        state.reconnect(NodeId(2), &nodes);
        assert!(state.labels(&nodes).is_empty());
    }

    #[test]
    fn the_history_is_bounded_but_keeps_faults_that_are_in_effect() {
        let mut history = FaultHistory::default();
        for now_ms in 0..200 {
            history.update(vec!["lasting".to_owned(), format!("fault {now_ms}")], now_ms);
        }
        assert_eq!(history.0.len(), SPANS_MAX);
        assert_eq!(history.0[SPANS_MAX - 2].to_ms, Some(199));
        history.update(vec!["lasting".to_owned()], 200);
        history.update(vec!["lasting".to_owned()], 201 + KEEP_MS);
        let lasting = FaultSpan { label: "lasting".to_owned(), from_ms: 0, to_ms: None };
        assert_eq!(history.0, [lasting]);
    }
}

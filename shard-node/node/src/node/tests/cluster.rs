//! Three nodes with the real protocol core, a fake network without faults, and a fake metadata store that answers
//! immediately.

mod cuts;
mod damage;
mod expiry;
mod failovers;
mod history;
mod leaderless;
mod memory;
mod quiescence;
mod readiness;
mod rebuilds;
mod restarts;
mod scrub;
mod space;
mod storage;
mod transactions;
mod transfers;
mod voting;
mod watches;
mod weak_reads;

use super::fake::{GROUP, KEYSPACE, at, get, map, options, put, write};
use crate::event::{CallId, Event, FailoverPhases, Observation, Output, RequestId};
use crate::node::{Boot, Node, NodeSettings, ScrubSettings};
use fulcrum_cluster::keyspace::KeyspaceOptions;
use fulcrum_replication::CasOutcome;
use fulcrum_replication::ordered::Body;
use fulcrum_storage::{BatchDone, MemoryDisk, SimulatedDisk, Store};
use fulcrum_types::*;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

struct World {
    ms: u64,
    options: KeyspaceOptions,
    scrub: ScrubSettings,
    nodes: BTreeMap<NodeId, Node>,
    disks: BTreeMap<NodeId, MemoryDisk>,
    /// The nodes that run the real engine. Their entry in `disks` is its mirror.
    engines: BTreeMap<NodeId, SimulatedDisk>,
    boots: u64,
    configuration: GroupConfiguration,
    inbox: VecDeque<(NodeId, Event)>,
    replies: BTreeMap<u64, Result<Answered, RequestError>>,
    observed: Vec<(NodeId, Observation)>,
    requests: u64,
    /// Calls to other groups that are in flight.
    asked: Vec<(NodeId, CallId, Participant, Operation)>,
    /// All messages to and from this node are lost.
    isolated: Option<NodeId>,
    /// All parts of snapshots are lost.
    loses_snapshots: bool,
    /// A node whose disk completes no write.
    stalled: Option<NodeId>,
    /// Number of messages between the group's replicas. Node heartbeats do not count.
    group_messages: usize,
    /// If set, the messages between nodes wait here until the test delivers them.
    wire: Option<Vec<(NodeId, Event)>>,
}

/// A request to the group, with a deadline of 5 s.
fn group_request(operation: Operation) -> GroupRequest {
    GroupRequest {
        keyspace: KEYSPACE,
        group: GROUP,
        map_version: MapVersion(1),
        deadline: Duration::from_secs(5),
        operation,
    }
}

impl World {
    fn new(options: KeyspaceOptions) -> Self {
        let nodes = (1..=3).map(NodeId);
        let configuration =
            GroupConfiguration { version: ConfigVersion(1), replicas: nodes.clone().collect(), ..Default::default() };
        let mut world = World {
            ms: 10_000,
            options,
            scrub: ScrubSettings::default(),
            nodes: BTreeMap::new(),
            disks: nodes.clone().map(|n| (n, MemoryDisk::new())).collect(),
            engines: BTreeMap::new(),
            boots: 0,
            configuration,
            inbox: VecDeque::new(),
            replies: BTreeMap::new(),
            observed: Vec::new(),
            requests: 0,
            asked: Vec::new(),
            isolated: None,
            loses_snapshots: false,
            stalled: None,
            group_messages: 0,
            wire: None,
        };
        nodes.for_each(|node| world.start(node));
        world
    }

    fn start(&mut self, id: NodeId) {
        self.start_with(id, [Event::Map(Arc::new(map(self.options.clone())))]);
    }

    /// Starts a node, and passes it these events before the group's configuration.
    fn start_with(&mut self, id: NodeId, events: impl IntoIterator<Item = Event>) {
        self.boots += 1;
        let (backend, clean) = self.disks[&id].open(Arc::new(|_: BatchDone| {}));
        let mut drawn = id.0 * 1000 + self.boots;
        let entropy = move || {
            drawn += 1;
            drawn
        };
        let boot = Boot { id: BootId(self.boots), clean };
        let store = match self.engines.get_mut(&id) {
            Some(engine) => Store::new(engine.open(backend)),
            None => Store::new(Box::new(backend)),
        };
        let settings = NodeSettings { scrub: self.scrub, ..NodeSettings::new(id) };
        let node = Node::open(settings, store, boot, entropy, at(self.ms)).unwrap();
        self.nodes.insert(id, node);
        self.inbox.extend(events.into_iter().map(|event| (id, event)));
        let configuration = self.configuration.clone();
        self.inbox.push_back((id, Event::Configuration { group: GROUP, configuration }));
        self.settle();
    }

    fn crash(&mut self, id: NodeId) {
        self.nodes.remove(&id);
        self.disks[&id].crash(0);
    }

    /// A crash that the other nodes notice by their closed connections.
    fn kill(&mut self, node: NodeId) {
        self.crash(node);
        self.inbox.extend(self.nodes.keys().map(|other| (*other, Event::Disconnected { node })));
        self.settle();
    }

    /// Delivers all events and completes all disk writes until nothing is left.
    fn settle(&mut self) {
        loop {
            while let Some((to, event)) = self.inbox.pop_front() {
                self.iterate(to, event);
            }
            for id in self.nodes.keys().copied().collect::<Vec<_>>() {
                while self.stalled != Some(id)
                    && let Some(done) = self.disks[&id].complete()
                {
                    let done = self.engines.get(&id).map_or(done, SimulatedDisk::await_batch);
                    self.iterate(id, Event::BatchDone(done));
                }
            }
            if self.inbox.is_empty() {
                return;
            }
        }
    }

    fn iterate(&mut self, id: NodeId, event: Event) {
        let now = at(self.ms);
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let mut out = Vec::new();
        node.handle(now, event);
        while node.end_iteration(now, &mut out) {}
        for output in out {
            self.output(id, output);
        }
    }

    fn output(&mut self, from: NodeId, output: Output) {
        match output {
            Output::Send { to, .. } if self.isolated.is_some_and(|node| node == from || node == to) => {}
            Output::Send { message, .. } if self.loses_snapshots && matches!(message.body, Body::Snapshot { .. }) => {}
            Output::Send { to, group, message } => {
                self.group_messages += usize::from(group == GROUP);
                let delivery = (to, Event::Peer { from, group, message });
                match &mut self.wire {
                    Some(wire) => wire.push(delivery),
                    None => self.inbox.push_back(delivery),
                }
            }
            Output::Reply { id, result } => {
                let before = self.replies.insert(id.0, result);
                assert!(before.is_none(), "request {} was answered twice", id.0);
            }
            Output::CompareAndSwap { group, attempt, expected, proposal } => {
                let won = expected == self.configuration.store_version();
                if won {
                    self.configuration = proposal.stored_in(expected.next());
                }
                let now = self.configuration.clone();
                let outcome = if won { CasOutcome::Won(now) } else { CasOutcome::Lost(now) };
                self.inbox.push_back((from, Event::CasOutcome { group, attempt, outcome }));
            }
            Output::ReadConfiguration { group } => {
                let configuration = self.configuration.clone();
                self.inbox.push_back((from, Event::Configuration { group, configuration }));
            }
            Output::ReadLease { group, node } => {
                if !self.nodes.contains_key(&node) {
                    self.inbox.push_back((from, Event::LeaseGone { group, node }));
                }
            }
            Output::Call { call, to, operation, .. } => self.asked.push((from, call, to, operation)),
            Output::RecordDiskVersion { .. } | Output::EndSplit { .. } => {}
            Output::Observed(observation) => self.observed.push((from, observation)),
            Output::Fatal { reason } => panic!("node {from}: {reason}"),
        }
    }

    fn pass(&mut self, ms: u64) {
        for _ in 0..ms.div_ceil(20) {
            self.ms += 20;
            self.engines.values().for_each(|engine| engine.run_for(Duration::from_millis(20)));
            for id in self.nodes.keys().copied().collect::<Vec<_>>() {
                self.inbox.push_back((id, Event::Tick { disk_healthy: true }));
            }
            self.settle();
        }
    }

    fn primary(&mut self) -> NodeId {
        for _ in 0..200 {
            let serving = |node: &&NodeId| {
                self.nodes[node].group_status(GROUP, at(self.ms)).is_some_and(|s| s.role == Role::Primary && s.ready)
            };
            if let Some(id) = self.nodes.keys().find(serving) {
                return *id;
            }
            self.pass(20);
        }
        panic!("no primary: {:?}", self.configuration);
    }

    /// Sends a request without waiting for the response.
    fn begin(&mut self, node: NodeId, operation: Operation) -> u64 {
        self.requests += 1;
        let id = self.requests;
        let request = group_request(operation);
        let id_of = RequestId(id);
        self.inbox.push_back((node, Event::Request { id: id_of, request }));
        self.settle();
        id
    }

    fn ask(&mut self, node: NodeId, operation: Operation) -> Result<Answered, RequestError> {
        let id = self.begin(node, operation);
        for _ in 0..300 {
            if let Some(result) = self.replies.remove(&id) {
                return result;
            }
            self.pass(20);
        }
        panic!("request {id} was never answered");
    }

    fn read(&mut self, node: NodeId, key: &'static str, level: Level) -> (Option<Vec<u8>>, Receipt) {
        let answered = self.ask(node, get(key, level)).unwrap();
        let Answer::Values(values) = answered.answer else { panic!("expected values") };
        (values[0].as_ref().map(|v| v.value.to_vec()), answered.receipt)
    }

    fn in_sync(&self) -> Vec<u64> {
        self.configuration.in_sync.iter().map(|m| m.node.0).collect()
    }

    fn until_in_sync(&mut self, count: usize) {
        for _ in 0..500 {
            if self.in_sync().len() == count {
                return;
            }
            self.pass(20);
        }
        panic!("expected {count} replicas in sync: {:?}", self.configuration);
    }

    fn checksums(&self) -> Vec<(Index, u64)> {
        self.nodes.values().filter_map(|node| node.checksum(GROUP).unwrap()).collect()
    }
}

//! A cluster of whole nodes in memory and on one thread, for tests and benchmarks. No program contains it.
//!
//! A [`Cluster`] starts the nodes, queues their events and runs their outputs. Its [`Environment`] supplies the clocks,
//! the metadata store and the faults. `tests/sim/nodes` has the large simulation, which also checks histories.

use crate::event::{Event, Observation, Output, RequestId};
use crate::settings::NodeSettings;
use crate::{Boot, Node};
use fulcrum_replication::CasOutcome;
use fulcrum_storage::{BatchDone, MemoryBackend, MemoryDisk, Store};
use fulcrum_types::{Answered, BootId, GroupConfiguration, GroupId, GroupRequest, NodeId, Now, RequestError};
use std::collections::{BTreeMap, VecDeque};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

/// The surroundings of the nodes. The provided methods have no faults.
pub trait Environment: Sized {
    /// Reads the clocks of a node.
    fn now(cluster: &Cluster<Self>, node: NodeId) -> Now;

    /// Reads a configuration from the metadata store.
    fn stored_configuration(&self, group: GroupId) -> &GroupConfiguration;

    /// Writes a configuration to the metadata store, under a new version.
    fn store_configuration(cluster: &mut Cluster<Self>, group: GroupId, proposal: GroupConfiguration);

    /// Handles an output of a node, or passes it to [`Cluster::output`].
    fn intercept(cluster: &mut Cluster<Self>, from: NodeId, output: Output) {
        cluster.output(from, output);
    }

    /// Opens the store of a starting node.
    fn open_store(&mut self, _node: NodeId, backend: MemoryBackend) -> Store {
        Store::new(Box::new(backend))
    }

    /// Completes the next write of a disk, if one is due.
    fn complete_batch(&mut self, _node: NodeId, disk: &MemoryDisk) -> Option<BatchDone> {
        disk.complete()
    }
}

/// The nodes, their disks and their events. It dereferences to its environment, so that a test sets faults directly.
pub struct Cluster<E> {
    /// The time in milliseconds.
    pub ms: u64,
    /// The running nodes.
    pub nodes: BTreeMap<NodeId, Node>,
    /// The disks, which outlive crashes.
    pub disks: BTreeMap<NodeId, MemoryDisk>,
    /// The events that are due, with their recipients.
    pub inbox: VecDeque<(NodeId, Event)>,
    /// If set, the messages between nodes wait here until the caller delivers them.
    pub wire: Option<Vec<(NodeId, Event)>>,
    /// The responses, by the number of their request.
    pub replies: BTreeMap<u64, Result<Answered, RequestError>>,
    /// The observations of all nodes, oldest first.
    pub observed: Vec<(NodeId, Observation)>,
    /// The events that are not due yet, by their time.
    delayed: BTreeMap<u64, Vec<(NodeId, Event)>>,
    boots: u64,
    requests: u64,
    environment: E,
}

impl<E: Environment> Cluster<E> {
    /// Returns a cluster without nodes, at the time of 10 s.
    pub fn empty(environment: E) -> Self {
        Self {
            ms: 10_000,
            nodes: BTreeMap::new(),
            disks: BTreeMap::new(),
            inbox: VecDeque::new(),
            wire: None,
            replies: BTreeMap::new(),
            observed: Vec::new(),
            delayed: BTreeMap::new(),
            boots: 0,
            requests: 0,
            environment,
        }
    }

    /// Starts a node on its disk, or on an empty one.
    pub fn boot(&mut self, settings: NodeSettings) {
        let id = settings.node;
        let (backend, clean) = self.disks.entry(id).or_default().open(Arc::new(|_| {}));
        let store = self.environment.open_store(id, backend);
        self.boots += 1;
        let boot = Boot { id: BootId(self.boots), clean };

        // The ids are unique, and their encoding is as long as that of random ones.
        let mut drawn = (1 << 62) + (self.boots << 20);
        let entropy = move || {
            drawn += 1;
            drawn
        };
        let node = Node::open(settings, store, boot, entropy, E::now(self, id)).expect("the node must start");
        self.nodes.insert(id, node);
    }

    /// Stops a node. Its disk loses all writes that are not durable.
    pub fn cut_power(&mut self, id: NodeId) {
        self.nodes.remove(&id);
        self.disks[&id].crash(0);
    }

    /// Queues an event.
    pub fn send(&mut self, to: NodeId, delay_ms: u64, event: Event) {
        match delay_ms {
            0 => self.inbox.push_back((to, event)),
            _ => self.delayed.entry(self.ms + delay_ms).or_default().push((to, event)),
        }
    }

    /// Drops the queued events of a node.
    pub fn drop_events(&mut self, node: NodeId) {
        self.inbox.retain(|(to, _)| *to != node);
        self.delayed.values_mut().for_each(|events| events.retain(|(to, _)| *to != node));
    }

    /// Queues a request, and returns its number.
    pub fn submit(&mut self, to: NodeId, request: GroupRequest) -> u64 {
        self.requests += 1;
        self.send(to, 0, Event::Request { id: RequestId(self.requests), request });
        self.requests
    }

    /// Queues a tick for each running node.
    pub fn tick(&mut self) {
        self.inbox.extend(self.nodes.keys().map(|node| (*node, Event::Tick { disk_healthy: true })));
    }

    /// Advances the time, which makes delayed events due.
    pub fn advance(&mut self, ms: u64) {
        self.ms += ms;
        self.inbox.extend(self.delayed.extract_if(..=self.ms, |_, _| true).flat_map(|(_, events)| events));
    }

    /// Delivers the due events and completes disk writes until nothing is left.
    pub fn settle(&mut self) {
        loop {
            while let Some((to, event)) = self.inbox.pop_front() {
                self.iterate(to, event);
            }
            for node in self.nodes.keys() {
                let done = self.environment.complete_batch(*node, &self.disks[node]);
                self.inbox.extend(done.map(|done| (*node, Event::BatchDone(done))));
            }
            if self.inbox.is_empty() {
                return;
            }
        }
    }

    /// Passes one event to a node if it runs, and handles all resulting outputs.
    pub fn iterate(&mut self, id: NodeId, event: Event) {
        let now = E::now(self, id);
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let mut outputs = Vec::new();
        node.handle(now, event);
        while node.end_iteration(now, &mut outputs) {}
        outputs.into_iter().for_each(|output| E::intercept(self, id, output));
    }

    /// Runs an output without delay or loss. Calls, node leases, disk versions and splits need an environment.
    pub fn output(&mut self, from: NodeId, output: Output) {
        match output {
            Output::Send { to, group, message } => match &mut self.wire {
                Some(wire) => wire.push((to, Event::Peer { from, group, message })),
                None => self.send(to, 0, Event::Peer { from, group, message }),
            },
            Output::Reply { id, result } => {
                assert!(self.replies.insert(id.0, result).is_none(), "request {} was answered twice", id.0);
            }
            Output::CompareAndSwap { group, attempt, expected, proposal } => {
                let has_won = expected == self.stored_configuration(group).store_version();
                if has_won {
                    E::store_configuration(self, group, proposal);
                }
                let stored = self.stored_configuration(group).clone();
                let outcome = if has_won { CasOutcome::Won(stored) } else { CasOutcome::Lost(stored) };
                self.send(from, 0, Event::CasOutcome { group, attempt, outcome });
            }
            Output::ReadConfiguration { group } => self.send_configuration(from, 0, group),
            Output::Observed(observation) => self.observed.push((from, observation)),
            Output::Fatal { reason } => panic!("node {from}: {reason}"),
            Output::Call { .. }
            | Output::ReadLease { .. }
            | Output::RecordDiskVersion { .. }
            | Output::EndSplit { .. } => {}
        }
    }

    /// Queues the stored configuration of a group for a node.
    pub fn send_configuration(&mut self, to: NodeId, delay_ms: u64, group: GroupId) {
        let configuration = self.stored_configuration(group).clone();
        self.send(to, delay_ms, Event::Configuration { group, configuration });
    }
}

impl<E> Deref for Cluster<E> {
    type Target = E;

    fn deref(&self) -> &E {
        &self.environment
    }
}

impl<E> DerefMut for Cluster<E> {
    fn deref_mut(&mut self) -> &mut E {
        &mut self.environment
    }
}

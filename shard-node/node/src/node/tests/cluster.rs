//! Three nodes with the real protocol core, a fake network without faults, and a fake metadata store that answers
//! immediately.

mod cuts;
mod damage;
mod expiry;
mod failovers;
mod full_disks;
mod history;
mod leaderless;
mod local_reads;
mod memory;
mod quiescence;
mod quota;
mod readiness;
mod rebuilds;
mod restarts;
mod scrub;
mod space;
mod starvation;
mod storage;
mod transactions;
mod transfers;
mod undecodable;
mod voting;
mod watches;
mod weak_reads;

use super::fake::{GROUP, KEYSPACE, all_changes, at, get, map, options, put, write};
use crate::event::{CallId, Event, FailoverPhases, Observation, Output, RequestId};
use crate::node::Node;
use crate::settings::{NodeSettings, ScrubSettings};
use crate::simulation::{Cluster, Environment};
use fulcrum_cluster::keyspace::KeyspaceOptions;
use fulcrum_replication::ordered::Body;
use fulcrum_storage::{BatchDone, MemoryBackend, MemoryDisk, SimulatedDisk, Store};
use fulcrum_types::*;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

type World = Cluster<OneGroup>;

/// The metadata of one group, and the faults that a test has set.
struct OneGroup {
    options: KeyspaceOptions,
    scrub: ScrubSettings,
    /// The nodes that run the real engine. Their entry in `disks` is its mirror.
    engines: BTreeMap<NodeId, SimulatedDisk>,
    configuration: GroupConfiguration,
    /// Calls to other groups that are in flight.
    asked: Vec<(NodeId, CallId, Participant, Operation)>,
    /// All messages to and from this node are lost.
    isolated: Option<NodeId>,
    /// All parts of snapshots are lost.
    loses_snapshots: bool,
    /// The entries for this node arrive with commands that it cannot decode.
    garbled: Option<NodeId>,
    /// This node's reports that it is intact are lost.
    unverified: Option<NodeId>,
    /// A node whose disk completes no write.
    stalled: Option<NodeId>,
    /// Number of messages between the group's replicas. Node heartbeats do not count.
    group_messages: usize,
    /// Number of reads of the configuration.
    store_reads: usize,
}

impl Environment for OneGroup {
    fn now(world: &World, _node: NodeId) -> Now {
        at(world.ms)
    }

    fn stored_configuration(&self, _group: GroupId) -> &GroupConfiguration {
        &self.configuration
    }

    fn store_configuration(world: &mut World, _group: GroupId, proposal: GroupConfiguration) {
        world.configuration = proposal.stored_in(world.configuration.store_version().next());
    }

    fn intercept(world: &mut World, from: NodeId, mut output: Output) {
        if let Output::Send { to, message, .. } = &mut output
            && let Body::Append { entries, .. } = &mut message.body
            && world.garbled == Some(*to)
        {
            entries.iter_mut().for_each(|entry| entry.payload = Payload::Command("unknown".into()));
        }
        match output {
            Output::Send { message, .. } if world.unverified == Some(from) && message.body == Body::Intact => {}
            Output::Send { to, .. } if world.isolated.is_some_and(|node| node == from || node == to) => {}
            Output::Send { message, .. } if world.loses_snapshots && matches!(message.body, Body::Snapshot { .. }) => {}
            Output::Send { group: GROUP, .. } => {
                world.group_messages += 1;
                world.output(from, output);
            }
            Output::ReadConfiguration { .. } => {
                world.store_reads += 1;
                world.output(from, output);
            }
            Output::ReadLease { group, node } if !world.nodes.contains_key(&node) => {
                world.send(from, 0, Event::LeaseGone { group, node });
            }
            Output::Call { call, to, operation, .. } => world.asked.push((from, call, to, operation)),
            _ => world.output(from, output),
        }
    }

    fn open_store(&mut self, node: NodeId, backend: MemoryBackend) -> Store {
        match self.engines.get_mut(&node) {
            Some(engine) => Store::new(engine.open(backend)),
            None => Store::new(Box::new(backend)),
        }
    }

    fn complete_batch(&mut self, node: NodeId, disk: &MemoryDisk) -> Option<BatchDone> {
        if self.stalled == Some(node) {
            return None;
        }
        let done = disk.complete()?;
        Some(self.engines.get(&node).map_or(done, SimulatedDisk::await_batch))
    }
}

/// A request to the group, with a deadline of 5 s.
fn group_request(operation: Operation) -> GroupRequest {
    GroupRequest { deadline: Duration::from_secs(5), ..super::fake::group_request(operation) }
}

impl World {
    fn new(options: KeyspaceOptions) -> Self {
        let nodes = (1..=3).map(NodeId);
        let configuration =
            GroupConfiguration { version: ConfigVersion(1), replicas: nodes.clone().collect(), ..Default::default() };
        let mut world = World::empty(OneGroup {
            options,
            scrub: ScrubSettings::default(),
            engines: BTreeMap::new(),
            configuration,
            asked: Vec::new(),
            isolated: None,
            loses_snapshots: false,
            garbled: None,
            unverified: None,
            stalled: None,
            group_messages: 0,
            store_reads: 0,
        });
        nodes.for_each(|node| world.start(node));
        world
    }

    /// Returns a group with three in-sync replicas, and its primary.
    fn in_sync_group(mode: Mode) -> (Self, NodeId) {
        let mut world = World::new(options(mode, Fsync::Always));
        let primary = world.primary();
        world.until_in_sync(3);
        (world, primary)
    }

    fn start(&mut self, id: NodeId) {
        self.start_with(id, [Event::Map(Arc::new(map(self.options.clone())))]);
    }

    /// Starts a node, and passes it these events before the group's configuration.
    fn start_with(&mut self, id: NodeId, events: impl IntoIterator<Item = Event>) {
        self.boot(NodeSettings { scrub: self.scrub, ..NodeSettings::new(id) });
        self.inbox.extend(events.into_iter().map(|event| (id, event)));
        self.send_configuration(id, 0, GROUP);
        self.settle();
    }

    /// Raises the group to cluster version 2.
    fn upgrade(&mut self) {
        self.upgrade_to(ClusterVersion::SECOND);
    }

    fn upgrade_to(&mut self, version: ClusterVersion) {
        let mut upgraded = map(self.options.clone()).with_version(MapVersion(2));
        upgraded.cluster_version = version;
        let upgraded = Arc::new(upgraded);
        self.inbox.extend(self.nodes.keys().map(|node| (*node, Event::Map(upgraded.clone()))));
        self.pass(400);
    }

    fn crash(&mut self, id: NodeId) {
        self.cut_power(id);
    }

    /// A crash that the other nodes notice by their closed connections.
    fn kill(&mut self, node: NodeId) {
        self.crash(node);
        self.inbox.extend(self.nodes.keys().map(|other| (*other, Event::Disconnected { node })));
        self.settle();
    }

    fn pass(&mut self, ms: u64) {
        for _ in 0..ms.div_ceil(20) {
            self.advance(20);
            self.engines.values().for_each(|engine| engine.run_for(Duration::from_millis(20)));
            self.tick();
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
        let id = self.submit(node, group_request(operation));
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

    #[track_caller]
    fn assert_equal_replicas(&self) {
        let sums = self.checksums();
        assert!(sums.len() == 3 && sums.iter().all(|sum| *sum == sums[0]), "the replicas differ: {sums:?}");
    }

    fn checksums(&self) -> Vec<(Index, u64)> {
        self.nodes.values().filter_map(|node| node.checksum(GROUP).unwrap()).collect()
    }
}

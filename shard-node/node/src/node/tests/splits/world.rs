//! Four whole nodes and a metadata store, in steps of 10 ms.

use crate::event::{CallId, Event, Observation, Output};
use crate::node::tests::fake::{KEYSPACE, at};
use crate::settings::NodeSettings;
use crate::simulation::{Cluster, Environment};
use fastrand::Rng;
use fulcrum_cluster::keyspace::{Keyspace, KeyspaceOptions};
use fulcrum_cluster::map::{ClusterId, ClusterMap, NodeInfo};
use fulcrum_placement::AddKeyspace;
use fulcrum_replication::ordered::Body;
use fulcrum_storage::{BatchDone, MemoryDisk};
use fulcrum_types::*;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub(super) const NODES: u64 = 4;

/// Whether the network drops a message to this node.
type Filter = Box<dyn Fn(NodeId, &Body) -> bool>;

pub(super) type World = Cluster<Surroundings>;

/// A metadata store that splits groups, and the faults.
pub(super) struct Surroundings {
    /// Decides what the clients do.
    random: Rng,
    /// All versions of the cluster map, oldest first.
    pub(super) maps: Vec<Arc<ClusterMap>>,
    revision: u64,
    pub(super) configurations: BTreeMap<GroupId, GroupConfiguration>,
    /// The replicas that were on a lost disk. Only they may discard data, which they have received while joining.
    lost_replicas: Vec<(NodeId, GroupId)>,
    pub(super) drops: Filter,
    /// The metadata store ends no split before this time.
    pub(super) store_returns_ms: u64,
    /// A node that receives no new maps.
    pub(super) uninformed: Option<NodeId>,
    pub(super) newest_map_after_ms: u64,
    /// A node, and a copy of its disk after each batch.
    pub(super) copies: Option<(NodeId, Vec<MemoryDisk>)>,
    /// The wall clock of this node is 2 h ahead.
    pub(super) fast_clock: Option<NodeId>,
    /// How far all wall clocks have stepped ahead.
    pub(super) clock_step_ms: u64,
    /// The callers of the requests that nodes have sent, by the number of the request.
    calls: BTreeMap<u64, (NodeId, CallId)>,
}

impl World {
    pub(super) fn new(options: KeyspaceOptions) -> Self {
        let mut map = ClusterMap::new(ClusterId::new("test").unwrap());
        for node in 1..=NODES {
            map.set_node(NodeId(node), NodeInfo::new("127.0.0.1:1"));
        }
        map.add_keyspace("a", KeyspaceOptions { groups: 1, ..options }).unwrap();
        let mut world = Self::empty(Surroundings {
            random: Rng::with_seed(0),
            maps: Vec::new(),
            revision: 0,
            configurations: BTreeMap::new(),
            lost_replicas: Vec::new(),
            drops: Box::new(|_, _| false),
            store_returns_ms: 0,
            uninformed: None,
            newest_map_after_ms: 500,
            copies: None,
            fast_clock: None,
            clock_step_ms: 0,
            calls: BTreeMap::new(),
        });
        world.store_map(map);
        (1..=NODES).for_each(|node| world.start(NodeId(node), 0));
        world
    }

    pub(super) fn below(&mut self, limit: u64) -> u64 {
        self.random.u64(..limit)
    }

    pub(super) fn map(&self) -> Arc<ClusterMap> {
        self.old_map(0)
    }

    /// The map that is `behind` versions older than the newest one.
    pub(super) fn old_map(&self, behind: u64) -> Arc<ClusterMap> {
        self.maps[(self.maps.len() - 1).saturating_sub(behind as usize)].clone()
    }

    pub(super) fn keyspace(&self) -> Arc<Keyspace> {
        self.map().keyspaces()[&KEYSPACE].clone()
    }

    pub(super) fn change_map<T>(&mut self, change: impl FnOnce(&mut ClusterMap) -> T) -> T {
        let mut map = ClusterMap::clone(&self.map());
        let result = change(&mut map);
        if map != *self.map() {
            self.store_map(map);
        }
        result
    }

    fn store_map(&mut self, map: ClusterMap) {
        self.revision += 1;
        let map = Arc::new(map.with_version(MapVersion(self.revision)));
        self.maps.push(map.clone());
        for (group, placed) in map.groups() {
            let known = self.configurations.get(group).cloned();
            let configuration = known.clone().unwrap_or_else(|| map.first_configuration(*group));
            let replicas = placed.replicas.clone();
            if known.is_none() {
                self.store_configuration(*group, configuration);
            } else if configuration.replicas.len() != replicas.len() {
                let in_sync = configuration.in_sync.iter().filter(|one| replicas.contains(&one.node));
                let in_sync = in_sync.copied().collect();
                let changed = GroupConfiguration { replicas, in_sync, ..configuration };
                self.store_configuration(*group, changed);
            }
        }
        for node in (1..=NODES).map(NodeId) {
            if self.uninformed != Some(node) {
                self.send_map(node, 0, self.map());
            }
        }
    }

    pub(super) fn send_map(&mut self, node: NodeId, delay_ms: u64, map: Arc<ClusterMap>) {
        let groups: Vec<GroupId> = map.groups_on(node).collect();
        self.send(node, delay_ms, Event::Map(map));
        groups.into_iter().for_each(|group| self.send_configuration(node, delay_ms, group));
    }

    pub(super) fn store_configuration(&mut self, group: GroupId, proposal: GroupConfiguration) {
        self.revision += 1;
        let configuration = proposal.stored_in(ConfigVersion(self.revision));
        self.configurations.insert(group, configuration);
        (1..=NODES).for_each(|node| self.send_configuration(NodeId(node), 10, group));
    }

    /// Starts a node. Its first map is `behind` versions old, and the newest one follows later.
    pub(super) fn start(&mut self, id: NodeId, behind: u64) {
        self.boot(NodeSettings::new(id));
        self.drop_events(id);
        self.send_map(id, 0, self.old_map(behind));
        self.send(id, self.newest_map_after_ms, Event::Map(self.map()));
    }

    pub(super) fn crash(&mut self, id: NodeId, loses_disk: bool) {
        self.cut_power(id);
        if loses_disk {
            self.disks.remove(&id);
            let map = self.map();
            let groups = map.groups_on(id).chain(map.split_plans().map(|(_, plan)| plan.child));
            self.lost_replicas.extend(groups.map(|group| (id, group)));
        }
    }

    pub(super) fn copy_disk(&self, id: NodeId) -> MemoryDisk {
        self.disks[&id].survivor()
    }

    /// Restarts a node on an older disk, and tells it so.
    pub(super) fn restore(&mut self, id: NodeId, disk: MemoryDisk, behind: u64) {
        self.crash(id, true);
        self.disks.insert(id, disk);
        self.start(id, behind);
        self.iterate(id, Event::DiskVersion { recorded: self.ms });
    }

    /// Sends a request as a router with `map` would. Returns its number.
    pub(super) fn request(&mut self, map: &ClusterMap, group: GroupId, node: NodeId, operation: Operation) -> u64 {
        let request = GroupRequest {
            keyspace: KEYSPACE,
            group,
            map_version: map.version(),
            deadline: Duration::from_millis(300),
            operation,
        };
        self.submit(node, request)
    }

    /// Lets 10 ms pass.
    pub(super) fn step(&mut self) {
        self.advance(10);
        if self.ms.is_multiple_of(20) {
            self.tick();
        }
        self.settle();
    }

    fn end_split(&mut self, parent: GroupId, child: GroupId, configuration: Option<GroupConfiguration>) {
        if self.ms < self.store_returns_ms || !self.map().is_planned(child) {
            return;
        }
        match configuration {
            Some(configuration) => {
                let epoch = configuration.epoch;
                let stored = configuration.stored_in(ConfigVersion(self.revision + 1));
                self.configurations.insert(child, stored);
                self.change_map(|map| map.decide_split(parent, child, epoch))
            }
            None => self.change_map(|map| map.abort_split(parent, child)),
        };
    }
}

impl Environment for Surroundings {
    fn now(world: &World, node: NodeId) -> Now {
        let mut now = at(world.ms);
        // A starting node reads the true time.
        if world.nodes.contains_key(&node) {
            now.wall_ms += world.clock_step_ms + if world.fast_clock == Some(node) { 7_200_000 } else { 0 };
        }
        now
    }

    fn stored_configuration(&self, group: GroupId) -> &GroupConfiguration {
        &self.configurations[&group]
    }

    fn store_configuration(world: &mut World, group: GroupId, proposal: GroupConfiguration) {
        world.store_configuration(group, proposal);
    }

    fn intercept(world: &mut World, from: NodeId, output: Output) {
        match output {
            Output::Send { to, group, message } => {
                if !(world.drops)(to, &message.body) {
                    world.send(to, 0, Event::Peer { from, group, message });
                }
            }
            Output::Reply { id, result } => match world.calls.remove(&id.0) {
                Some((caller, call)) => world.send(caller, 0, Event::Answered { call, result }),
                None => world.output(from, Output::Reply { id, result }),
            },
            Output::Call { call, to, operation, .. } => {
                let configuration = &world.configurations[&to.group];
                let node = configuration.primary.unwrap_or(configuration.replicas[0]);
                let id = world.request(&world.map(), to.group, node, operation);
                world.calls.insert(id, (from, call));
            }
            Output::Observed(Observation::DataDiscarded { group }) => {
                assert!(world.lost_replicas.contains(&(from, group)), "{from} has discarded {group}")
            }
            Output::Observed(Observation::LeaderlessCounts { scrub_differences, .. }) => {
                assert_eq!(scrub_differences, 0)
            }
            Output::EndSplit { parent, child, configuration } => world.end_split(parent, child, configuration),
            _ => world.output(from, output),
        }
    }

    fn complete_batch(&mut self, node: NodeId, disk: &MemoryDisk) -> Option<BatchDone> {
        let done = disk.complete()?;
        if let Some((_, copies)) = self.copies.as_mut().filter(|(copied, _)| *copied == node) {
            copies.push(disk.survivor());
        }
        Some(done)
    }
}

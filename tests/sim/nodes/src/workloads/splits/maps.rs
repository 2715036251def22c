//! The versions of the cluster map in the metadata store, and the version that each process has.

use super::SplitEvent;
use crate::environment::network::Endpoint;
use crate::environment::time::{MS, SEC};
use crate::plan::Plan;
use crate::plan::features::Feature;
use crate::run::situations::Situation;
use crate::world::{SimulationEvent, World};
use fulcrum_cluster::ClusterMap;
use fulcrum_node::event::Event;
use fulcrum_types::{GroupId, KeyspaceId, MapVersion, NodeId};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Number of routers. Client `n` uses the map of router `n % ROUTERS`.
const ROUTERS: u64 = 3;

/// All versions of the cluster map, and the version that each process has.
pub(super) struct Maps {
    /// The versions, oldest first.
    pub(super) stored: Vec<Arc<ClusterMap>>,
    known: BTreeMap<Endpoint, Arc<ClusterMap>>,
}

impl Maps {
    pub(super) fn new(plan: &Plan) -> Self {
        let coordinators = plan.transactions.as_ref().map_or(0, |settings| settings.coordinators);
        let nodes = plan.nodes.iter().map(|node| Endpoint::Node(*node));
        let others = (0..coordinators as u64).map(Endpoint::Coordinator);
        let processes = nodes.chain(others).chain((0..ROUTERS).map(Endpoint::Client));
        Self { stored: vec![plan.map.clone()], known: processes.map(|process| (process, plan.map.clone())).collect() }
    }

    pub(super) fn is_known_everywhere(&self) -> bool {
        let newest = self.stored.last().map(|map| map.version());
        self.known.values().all(|map| Some(map.version()) == newest)
    }
}

impl World {
    /// Returns the cluster map that a process has.
    pub(crate) fn map_at(&self, process: Endpoint) -> Arc<ClusterMap> {
        let process = match process {
            Endpoint::Client(number) => Endpoint::Client(number % ROUTERS),
            other => other,
        };
        self.splits.maps.known.get(&process).unwrap_or(&self.plan.map).clone()
    }

    /// Returns the map of a random router, after the router has caught up with the map version of a session.
    pub(super) fn map_for_session(&mut self, seen: MapVersion) -> Arc<ClusterMap> {
        let router = Endpoint::Client(self.splits.rng.below(ROUTERS));
        self.map_not_before(router, seen)
    }

    /// Returns the map of a router, or the version `seen` if that is newer.
    pub(crate) fn map_not_before(&self, router: Endpoint, seen: MapVersion) -> Arc<ClusterMap> {
        let known = self.map_at(router);
        let mut stored = self.splits.maps.stored.iter();
        let enough = stored.find(|map| map.version() >= seen.max(known.version()));
        enough.cloned().unwrap_or(known)
    }

    /// Returns the nodes on which every map since the version `first` places a group, if it has that group.
    pub(crate) fn constant_replicas(&self, group: GroupId, first: MapVersion) -> Vec<NodeId> {
        let mut nodes = self.plan.map.replicas(group).to_vec();
        for map in
            self.splits.maps.stored.iter().filter(|map| map.version() >= first && map.keyspace_of(group).is_some())
        {
            nodes.retain(|node| map.replicas(group).contains(node));
        }
        nodes
    }

    /// Selects the group for the next attempt of a session, and returns the group's replicas.
    pub(crate) fn route_session(&mut self, number: usize) -> Option<Vec<NodeId>> {
        if self.plan.splits.is_none() && self.plan.has(Feature::StoreLoss) {
            let (group, map) = (self.sessions[number].group()?, self.map_at(Endpoint::Client(number as u64)));
            self.sessions[number].set_map_version(map.version());
            return Some(map.replicas(group).to_vec());
        }
        let misrouted = self.plan.splits.as_ref()?.misrouted;
        let map = self.map_for_session(self.sessions[number].map_version);
        let keyspace = map.keyspace(KeyspaceId(1))?;
        let group = if self.splits.rng.percent(misrouted) {
            self.splits.rng.pick(&map.groups_of(keyspace.id).collect::<Vec<_>>())?
        } else {
            keyspace.group_of(self.sessions[number].key()?)
        };
        self.sessions[number].route(keyspace, group, map.version());
        Some(map.replicas(group).to_vec())
    }

    /// Returns the first map of a node that starts. It can be outdated, and the newest map then follows.
    pub(crate) fn first_map(&mut self, node: NodeId) -> Arc<ClusterMap> {
        let stored = &self.splits.maps.stored;
        let lags_long = self.injects_faults && self.plan.splits.is_some();
        let is_outdated = self.splits.rng.percent(if lags_long { 50 } else { 20 });
        let behind = if is_outdated { self.splits.rng.below(stored.len().min(4) as u64) as usize } else { 0 };
        let map = stored[stored.len() - 1 - behind].clone();
        self.splits.maps.known.insert(Endpoint::Node(node), map.clone());
        if behind > 0 && lags_long {
            // The node can become primary with a map that is older than a seal in its log.
            let at = self.now + self.splits.rng.range(MS, 2 * SEC);
            self.schedule_split_event(at, SplitEvent::Map(Endpoint::Node(node), self.plan.map.clone()));
        } else if behind > 0 {
            self.send_map(Endpoint::Node(node));
        }
        map
    }

    /// Returns the map in a node's copy of the metadata. The copy may lack the node's last map.
    pub(crate) fn map_on_disk(&mut self, node: NodeId) -> Arc<ClusterMap> {
        let (node, known) = (Endpoint::Node(node), self.map_at(Endpoint::Node(node)));
        let lags = self.injects_faults && self.splits.rng.percent(30);
        let mut older = self.splits.maps.stored.iter().filter(|map| map.version() < known.version());
        let map = older.next_back().filter(|_| lags).cloned().unwrap_or(known);
        self.splits.maps.known.insert(node, map.clone());
        self.send_map(node);
        map
    }

    /// Gives each process the newest map of the processes that it can exchange copies with.
    pub(crate) fn exchange_maps(&mut self) {
        let known = self.splits.maps.known.clone();
        for (process, own) in &known {
            let offers = known.iter().filter(|(other, _)| self.can_exchange(*process, **other));
            let newest = offers.map(|(_, map)| map).max_by_key(|map| map.version());
            if let Some(map) = newest.filter(|map| map.version() > own.version()).cloned() {
                self.record.count(Situation::MapFromPeer);
                self.install_map(*process, map);
            }
        }
    }

    /// Stores the next version of the map, and sends it to all processes.
    pub(crate) fn store_map(&mut self, map: ClusterMap, describe: impl FnOnce() -> String) {
        // Maps and configurations are revisions of one store, and nodes compare their versions.
        let revisions = self.metadata.all().values().map(|stored| stored.store_version().0);
        let version = MapVersion(revisions.fold(map.version().0, u64::max) + 1);
        let map = Arc::new(map.with_version(version));
        self.record.event(self.now, &[version.0], || format!("map {version}: {}", describe()));
        self.plan.map = map.clone();
        self.splits.maps.stored.push(map);
        for process in self.splits.maps.known.keys().copied().collect::<Vec<_>>() {
            self.send_map(process);
        }
    }

    /// Sends the newest map to a process, as a watch event of the metadata store.
    fn send_map(&mut self, to: Endpoint) {
        let delay_max = self.plan.splits.as_ref().map_or(0, |plan| plan.map_delay_max);
        let is_late = self.injects_faults && (!matches!(to, Endpoint::Node(_)) || self.splits.rng.percent(10));
        let delay = self.splits.rng.skewed(MS / 2, if is_late { delay_max } else { 10 * MS });
        let at = self.now.max(self.metadata.outage_until) + delay + self.network.zones.delay(Endpoint::Metadata, to);
        self.schedule_split_event(at, SplitEvent::Map(to, self.plan.map.clone()));
    }

    /// Delivers a map. While a node cannot receive from the store, the delivery is retried every 50 ms.
    pub(super) fn map_arrives(&mut self, to: Endpoint, map: Arc<ClusterMap>) {
        if map.version() <= self.map_at(to).version() {
            return;
        }
        let is_unchecked = matches!(to, Endpoint::Node(node) if self.without_store.is_unchecked(node));
        if is_unchecked || self.network.is_partitioned(Endpoint::Metadata, to) {
            return self.schedule_split_event(self.now + 50 * MS, SplitEvent::Map(to, map));
        }
        self.install_map(to, map);
    }

    fn install_map(&mut self, to: Endpoint, map: Arc<ClusterMap>) {
        let before = self.map_at(to);
        self.splits.maps.known.insert(to, map.clone());
        self.record.event(self.now, &[map.version().0], || format!("{to} receives map {}", map.version()));
        let Endpoint::Node(node) = to else { return };
        let host = &self.hosts[&node];
        if host.node.is_none() {
            return;
        }
        let is_new = |group: &GroupId| !before.replicas(*group).contains(&node);
        for group in map.groups_on(node).filter(is_new) {
            self.queue.at(self.now + MS, SimulationEvent::ReadConfiguration(node, host.boot, group));
        }
        self.deliver(node, Event::Map(map));
    }
}

//! Four whole nodes, a metadata store and the real driver, in steps of 10 ms. A seed determines all faults.

use super::super::fake::{KEYSPACE, at};
use crate::event::{Event, Output, RequestId};
use crate::node::{Boot, Node, NodeSettings};
use fastrand::Rng;
use fulcrum_cluster::keyspace::{Keyspace, KeyspaceOptions};
use fulcrum_cluster::map::{ClusterId, ClusterMap, NodeInfo};
use fulcrum_replication::CasOutcome;
use fulcrum_replication::slot_move::{CALL_TIMEOUT, Driver, Effect, Input, Settings};
use fulcrum_storage::{BatchDone, MemoryDisk, Store};
use fulcrum_types::*;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub(super) const NODES: u64 = 4;
/// Small pages and few batches, so that a short run has several of each.
const SETTINGS: Settings = Settings { batch_slots: 300, burst_bytes: 300, burst_pages: 1 };

/// A driver and the effect that it waits for.
struct RunningDriver {
    id: MoveId,
    driver: Driver,
    effect: Effect,
    since_ms: u64,
    request: Option<u64>,
}

pub(super) struct World {
    pub(super) ms: u64,
    random: Rng,
    /// Whether messages and maps are delayed, lost and repeated.
    pub(super) is_hostile: bool,
    /// All versions of the cluster map, oldest first.
    pub(super) maps: Vec<Arc<ClusterMap>>,
    revision: u64,
    pub(super) configurations: BTreeMap<GroupId, GroupConfiguration>,
    pub(super) nodes: BTreeMap<NodeId, Node>,
    disks: BTreeMap<NodeId, MemoryDisk>,
    /// Events by their time and their order.
    events: BTreeMap<(u64, u64), (NodeId, Event)>,
    numbers: u64,
    pub(super) replies: BTreeMap<u64, Result<Answered, RequestError>>,
    driver: Option<RunningDriver>,
    /// No driver runs before this time.
    pub(super) driver_returns_ms: u64,
    /// The driver gets no response from the metadata store before this time.
    pub(super) store_returns_ms: u64,
    /// A node that receives no new maps.
    pub(super) uninformed: Option<NodeId>,
    pub(super) settings: Settings,
    /// How far the wall clocks of all nodes are ahead.
    pub(super) all_ahead_ms: u64,
    /// The wall clock of this node is 2 h ahead.
    pub(super) fast_clock: Option<NodeId>,
}

impl World {
    pub(super) fn new(seed: u64, options: KeyspaceOptions) -> Self {
        let mut map = ClusterMap::new(ClusterId::new("test").unwrap());
        for node in 1..=NODES {
            map.set_node(NodeId(node), NodeInfo::new("127.0.0.1:1"));
        }
        map.add_keyspace("a", KeyspaceOptions { groups: 1, ..options }).unwrap();
        let mut world = Self {
            ms: 10_000,
            random: Rng::with_seed(seed),
            is_hostile: false,
            maps: Vec::new(),
            revision: 0,
            configurations: BTreeMap::new(),
            nodes: BTreeMap::new(),
            disks: BTreeMap::new(),
            events: BTreeMap::new(),
            numbers: 0,
            replies: BTreeMap::new(),
            driver: None,
            driver_returns_ms: 0,
            store_returns_ms: 0,
            uninformed: None,
            settings: SETTINGS,
            all_ahead_ms: 0,
            fast_clock: None,
        };
        world.store_map(map);
        (1..=NODES).for_each(|node| world.start(NodeId(node), 0));
        world
    }

    pub(super) fn below(&mut self, limit: u64) -> u64 {
        self.random.u64(..limit)
    }

    /// Whether a fault with this probability happens.
    fn happens(&mut self, percent: u64) -> bool {
        self.is_hostile && self.below(100) < percent
    }

    fn number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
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
            let delay = if self.happens(30) { self.below(150) } else { 0 };
            if self.uninformed != Some(node) {
                self.send_map(node, delay, self.map());
            }
        }
    }

    pub(super) fn send_map(&mut self, node: NodeId, delay_ms: u64, map: Arc<ClusterMap>) {
        let groups: Vec<GroupId> = map.groups_on(node).collect();
        self.send(node, delay_ms, Event::Map(map));
        for group in groups {
            let configuration = self.configurations[&group].clone();
            self.send(node, delay_ms, Event::Configuration { group, configuration });
        }
    }

    fn store_configuration(&mut self, group: GroupId, proposal: GroupConfiguration) {
        self.revision += 1;
        let configuration = proposal.stored_in(ConfigVersion(self.revision));
        self.configurations.insert(group, configuration.clone());
        for node in (1..=NODES).map(NodeId) {
            let configuration = configuration.clone();
            self.send(node, 10, Event::Configuration { group, configuration });
        }
    }

    fn send(&mut self, to: NodeId, delay_ms: u64, event: Event) {
        let order = self.number();
        self.events.insert((self.ms + delay_ms, order), (to, event));
    }

    /// Starts a node. Its first map is `behind` versions old, and the newest one follows after 500 ms.
    pub(super) fn start(&mut self, id: NodeId, behind: u64) {
        let (backend, clean) = self.disks.entry(id).or_default().open(Arc::new(|_: BatchDone| {}));
        let boot = Boot { id: BootId(self.number()), clean };
        let mut drawn = boot.id.0 << 20;
        let entropy = move || {
            drawn += 1;
            drawn
        };
        let store = Store::new(Box::new(backend));
        let node = Node::open(NodeSettings::new(id), store, boot, entropy, at(self.ms)).unwrap();
        self.nodes.insert(id, node);
        self.events.retain(|_, (to, _)| *to != id);
        self.send_map(id, 0, self.old_map(behind));
        self.send(id, 500, Event::Map(self.map()));
    }

    pub(super) fn crash(&mut self, id: NodeId, loses_disk: bool) {
        self.nodes.remove(&id);
        self.disks[&id].crash(0);
        if loses_disk {
            self.disks.remove(&id);
        }
    }

    /// Sends a request as a router with `map` would. Returns its number.
    pub(super) fn request(&mut self, map: &ClusterMap, group: GroupId, node: NodeId, operation: Operation) -> u64 {
        let is_move = matches!(operation, Operation::Move(_));
        let request = GroupRequest {
            keyspace: KEYSPACE,
            group,
            map_version: map.version(),
            deadline: if is_move { CALL_TIMEOUT } else { Duration::from_millis(300) },
            operation,
        };
        if is_move && self.happens(20) {
            let (id, request, delay) = (RequestId(self.number()), request.clone(), self.below(200));
            self.send(node, delay, Event::Request { id, request });
        }
        let id = RequestId(self.number());
        self.send(node, 0, Event::Request { id, request });
        id.0
    }

    /// Lets 10 ms pass. The driver takes at most one step.
    pub(super) fn step(&mut self) {
        self.ms += 10;
        if self.ms.is_multiple_of(20) {
            (1..=NODES).for_each(|node| self.send(NodeId(node), 0, Event::Tick { disk_healthy: true }));
        }
        self.drive();
        let mut stalled: Vec<NodeId> = (1..=NODES).map(NodeId).collect();
        stalled.retain(|_| self.happens(10));
        loop {
            while let Some(due) = self.events.first_entry().filter(|first| first.key().0 <= self.ms) {
                let (to, event) = due.remove();
                self.iterate(to, event);
            }
            let running = self.nodes.keys().filter(|node| !stalled.contains(node));
            let done = running.filter_map(|node| Some((*node, self.disks[node].complete()?)));
            let done: Vec<_> = done.collect();
            if done.is_empty() {
                return;
            }
            for (node, done) in done {
                self.iterate(node, Event::BatchDone(done));
            }
        }
    }

    fn iterate(&mut self, id: NodeId, event: Event) {
        let (mut now, mut out) = (at(self.ms), Vec::new());
        now.wall_ms += self.all_ahead_ms;
        now.wall_ms += if self.fast_clock == Some(id) { 7_200_000 } else { 0 };
        let Some(node) = self.nodes.get_mut(&id) else { return };
        node.handle(now, event);
        while node.end_iteration(now, &mut out) {}
        out.into_iter().for_each(|output| self.output(id, output));
    }

    fn output(&mut self, from: NodeId, output: Output) {
        match output {
            Output::Send { to, group, message } => {
                let delay = if self.happens(10) { self.below(60) } else { 0 };
                if !self.happens(2) {
                    self.send(to, delay, Event::Peer { from, group, message });
                }
            }
            Output::Reply { id, result } => assert!(self.replies.insert(id.0, result).is_none()),
            Output::CompareAndSwap { group, attempt, expected, proposal } => {
                let mut outcome: fn(_) -> _ = CasOutcome::Lost;
                if expected == self.configurations[&group].store_version() {
                    self.store_configuration(group, proposal);
                    outcome = CasOutcome::Won;
                }
                let outcome = outcome(self.configurations[&group].clone());
                let event = Event::CasOutcome { group, attempt, outcome };
                self.send(from, 0, event);
            }
            Output::ReadConfiguration { group } => {
                let configuration = self.configurations[&group].clone();
                self.send(from, 0, Event::Configuration { group, configuration });
            }
            Output::ReadLease { .. } | Output::Call { .. } | Output::RecordDiskVersion { .. } | Output::Observed(_) => {
            }
            Output::Fatal { reason } => panic!("node {from}: {reason}"),
        }
    }

    /// The effect that the driver waits for.
    pub(super) fn effect(&self) -> Option<&Effect> {
        self.driver.as_ref().map(|running| &running.effect)
    }

    /// Why the move waits.
    pub(super) fn waiting(&self) -> String {
        let reason = (self.driver.as_ref()).and_then(|running| running.driver.progress().waiting.clone());
        reason.unwrap_or_default()
    }

    fn drive(&mut self) {
        let previous = self.driver.take();
        let Some(assignment) = self.keyspace().assignment().filter(|_| self.ms >= self.driver_returns_ms) else {
            return;
        };
        let mut running = match previous.filter(|running| running.id == assignment.record.id) {
            Some(running) => running,
            None => RunningDriver {
                id: assignment.record.id,
                driver: Driver::new(self.number(), assignment.clone(), self.settings),
                effect: Effect::Sleep(Duration::ZERO),
                since_ms: self.ms,
                request: None,
            },
        };
        if let Some(input) = self.run_effect(&mut running) {
            running.driver.observe(&assignment);
            running.effect = running.driver.step(at(self.ms).mono, input);
            (running.since_ms, running.request) = (self.ms, None);
        }
        self.driver = Some(running);
    }

    /// Continues the driver's effect. Returns its result when it is complete.
    fn run_effect(&mut self, running: &mut RunningDriver) -> Option<Input> {
        let waited = Duration::from_millis(self.ms - running.since_ms);
        match &running.effect {
            Effect::Done => None,
            Effect::Send { .. } => unreachable!("each burst has one page"),
            Effect::Sleep(time) => (waited >= *time).then_some(Input::Wake),
            Effect::Store { round, change } => {
                let is_down = self.ms < self.store_returns_ms;
                if !is_down || self.happens(10) {
                    self.change_map(|map| map.change_move(KEYSPACE, running.id, *round, change));
                }
                let stored = self.keyspace().assignment().filter(|now| now.record.id == running.id);
                Some(if is_down { Input::StoreFailed } else { Input::Stored(stored) })
            }
            Effect::Call { to, operation } => match running.request.map(|id| self.replies.remove(&id)) {
                Some(Some(Ok(answered))) => match answered.answer {
                    Answer::Move(answer) => Some(Input::Answered(Ok(*answer))),
                    other => panic!("{other:?}"),
                },
                Some(Some(Err(error @ RequestError::Invalid { .. }))) => Some(Input::Answered(Err(error))),
                _ if waited >= CALL_TIMEOUT => Some(Input::Answered(Err(RequestError::DeadlineExceeded))),
                Some(None) => None,
                None | Some(Some(Err(_))) => {
                    let (map, operation) = (self.map(), Operation::Move(Box::new(operation.clone())));
                    let node = map.replicas(*to)[0];
                    running.request = Some(self.request(&map, *to, node, operation));
                    None
                }
            },
        }
    }
}

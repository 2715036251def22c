//! Splits on whole nodes. This file has the randomized test of leaderless groups, and the modules have single hazards.

mod ledger;
mod node_scans;
mod old_disks;
mod ordered;
mod scenarios;
mod stalled;
mod world;

use super::fake::{KEYSPACE, at};
use bytes::Bytes;
use fulcrum_cluster::keyspace::KeyspaceOptions;
use fulcrum_replication::leaderless::{Object, Table};
use fulcrum_types::*;
use ledger::{Client, Found, get};
use world::{NODES, World};

/// Number of seeds in a default run. The environment variable `SPLIT_SEEDS` asks for more.
const SEEDS: u64 = 6;
/// The first group of the keyspace.
const PARENT: GroupId = GroupId(1);

/// A world, its clients, and the faults that strike at random times.
struct Scene {
    world: World,
    clients: Vec<Client>,
    /// A crashed node, and when it starts again.
    down: Option<(NodeId, u64)>,
    may_lose_disk: bool,
}

impl Scene {
    fn new(clients: usize) -> Self {
        Self::with(0, KeyspaceOptions::of(Mode::Leaderless, 3), clients)
    }

    fn with(seed: u64, options: KeyspaceOptions, clients: usize) -> Self {
        let mut scene = Self {
            clients: (0..clients).map(|number| Client::new(number, &options)).collect(),
            down: None,
            may_lose_disk: options.write_quorum > 1,
            world: World::new(seed, options),
        };
        scene.until("the first group is complete", Self::is_whole);
        scene.pass(500);
        scene
    }

    fn is_whole(&self) -> bool {
        let mut configurations = self.world.configurations.values();
        let mut nodes = self.world.nodes.values();
        configurations.all(|group| group.in_sync.len() == group.replicas.len())
            && nodes.all(|node| node.readiness(at(self.world.ms), true).is_ok())
    }

    fn step(&mut self) {
        self.world.step();
        self.clients.iter_mut().for_each(|client| client.step(&mut self.world));
        if let Some((node, _)) = self.down.take_if(|(_, returns_ms)| *returns_ms <= self.world.ms) {
            let behind = self.world.below(5);
            self.world.start(node, behind);
        }
        let steps_per_fault = if self.world.keyspace().scaling.plans.is_empty() { 80 } else { 15 };
        if self.world.is_hostile && self.world.below(steps_per_fault) == 0 {
            self.strike();
        }
    }

    fn strike(&mut self) {
        let until_ms = self.world.ms + 10 + self.world.below(400);
        match self.world.below(4) {
            0 => self.world.store_returns_ms = until_ms,
            1 | 2 if self.down.is_none() && self.is_whole() => {
                let node = NodeId(1 + self.world.below(NODES));
                let loses_disk = self.world.below(3) == 0 && std::mem::take(&mut self.may_lose_disk);
                self.world.crash(node, loses_disk);
                self.down = Some((node, until_ms));
            }
            3 => self.abort(),
            _ => {}
        }
    }

    fn pass(&mut self, ms: u64) {
        (0..ms / 10).for_each(|_| self.step());
    }

    fn until(&mut self, what: &str, is_reached: impl Fn(&Self) -> bool) {
        for _ in 0..3_000 {
            if is_reached(self) {
                return;
            }
            self.step();
        }
        panic!("timed out before {what}: {:?}", self.world.keyspace().scaling);
    }

    /// The slots that the next split of a group gives away.
    fn half_of(&self, group: GroupId) -> SlotSet {
        self.world.keyspace().slots.set_of(group).iter().step_by(2).collect()
    }

    fn plan(&mut self, parent: GroupId) -> GroupId {
        let slots = self.half_of(parent);
        self.world.change_map(|map| map.plan_split(parent, slots)).unwrap()
    }

    fn abort(&mut self) {
        for (parent, plan) in self.world.map().split_plans() {
            self.world.change_map(|map| map.abort_split(parent, plan.child));
        }
    }

    /// Waits for the end of a split. Returns whether it was decided.
    fn finish(&mut self, child: GroupId) -> bool {
        self.until("the split ends", |scene| !scene.world.map().is_planned(child));
        self.world.map().groups().contains_key(&child)
    }

    /// Plans splits of a group until one is decided. Returns its child.
    fn split(&mut self, parent: GroupId) -> GroupId {
        for _ in 0..50 {
            let child = self.plan(parent);
            if self.finish(child) {
                return child;
            }
            self.pass(300);
        }
        panic!("all splits of {parent} were aborted");
    }

    /// Ends the faults, lets each client check its key, and checks what the replicas store in the end.
    fn settle(&mut self) {
        self.world.is_hostile = false;
        self.until("all nodes run", |scene| scene.down.is_none() && scene.is_whole());
        let ended_ms = self.world.ms;
        self.until("all keys are checked", |scene| {
            scene.clients.iter().all(|client| client.checked_ms > ended_ms && client.writes > 0)
        });
        self.clients.clear();
        self.pass(600);

        for &group in self.world.map().groups().keys() {
            self.until("the replicas are equal, and have retired old actors", |scene| scene.has_converged(group));
            self.world.map().replicas(group).iter().for_each(|node| self.check_sizes(group, *node));
        }
    }

    fn has_converged(&self, group: GroupId) -> bool {
        let map = self.world.map();
        let nodes = Vec::from_iter(map.replicas(group).iter().map(|node| &self.world.nodes[node]));
        let mut statuses = nodes.iter().map(|node| node.leaderless_status(group, at(self.world.ms)).unwrap());
        let dots = nodes.iter().map(|node| {
            let objects = node.objects(group).unwrap().unwrap();
            Vec::from_iter(objects.iter().flat_map(|(_, object)| object.dots()))
        });
        statuses.all(|status| status.indexed == 0 && status.actors <= nodes.len()) && dots.is_sorted_by(|a, b| a == b)
    }

    /// Checks that a replica has only its own keys, and counts them exactly.
    fn check_sizes(&self, group: GroupId, node: NodeId) {
        let (keyspace, node) = (self.world.keyspace(), &self.world.nodes[&node]);
        let records = node.replicas.leaderless(group).unwrap().table(&node.context.io.store, Table::Objects).unwrap();
        let (mut sizes, mut keys_with_siblings) = (SlotSizes::default(), 0);
        for (key, record) in records {
            assert_eq!(self.world.map().group_of(KEYSPACE, &key), Some(group));
            let values = Object::decode(&record).unwrap().values(keyspace.options.conflicts, 0).len();
            let size = DataSize { keys: u64::from(values > 0), bytes: (key.len() + record.len()) as u64 };
            sizes.replace(keyspace.slot_of(&key), DataSize::default(), size);
            keys_with_siblings += u64::from(values > 1);
        }

        let status = node.group_statuses(at(self.world.ms)).find(|status| status.group == group).unwrap();
        assert_eq!((status.size, status.largest_slot), (sizes.total(), sizes.largest()));
        assert_eq!(status.leaderless.unwrap().totals.keys_with_siblings, keys_with_siblings);
    }

    fn ask_at(&mut self, behind: u64, node: Option<NodeId>, key: &str, operation: Operation) -> Option<Answer> {
        let map = self.world.old_map(behind);
        let group = map.group_of(KEYSPACE, key.as_bytes()).unwrap();
        let node = node.or(self.world.configurations[&group].primary).unwrap_or(map.replicas(group)[0]);
        let id = self.world.request(&map, group, node, operation);
        self.until("the node responds", |scene| scene.world.replies.contains_key(&id));
        self.world.replies.remove(&id)?.ok().map(|answered| answered.answer)
    }

    fn ask(&mut self, key: &str, operation: &Operation) -> Answer {
        let mut attempts = (0..500).filter_map(|_| self.ask_at(0, None, key, operation.clone()));
        attempts.next().unwrap_or_else(|| panic!("{operation:?} fails"))
    }

    fn write(&mut self, key: &str, mutation: Mutation, context: &Bytes) {
        self.ask(key, &write(key, mutation, context));
    }

    fn put(&mut self, key: &str, value: &'static str) {
        self.write(key, Mutation::put(value), &Bytes::new());
    }

    fn read(&mut self, key: &str) -> Found {
        Found::of(self.ask(key, &get(key)))
    }

    fn values(&mut self, key: &str) -> Vec<String> {
        self.read(key).values.into_iter().map(|(value, _)| value).collect()
    }

    /// Returns a key whose slot is in `slots`.
    fn key_in(&self, slots: SlotSet) -> String {
        let keyspace = self.world.keyspace();
        let mut keys = (0..100_000).map(|number| format!("other/{number}"));
        keys.find(|key| slots.contains(keyspace.slot_of(key.as_bytes()))).unwrap()
    }
}

fn write(key: &str, mutation: Mutation, context: &Bytes) -> Operation {
    let op = WriteOp::new(key.to_owned(), mutation).with_context(context.clone());
    Operation::Write(vec![WriteRequest::new(None, vec![op])])
}

fn run(seed: u64) {
    let mut options = KeyspaceOptions::of(Mode::Leaderless, 3);
    options.conflicts = [Conflicts::Siblings, Conflicts::LastWriterWins, Conflicts::Counter][seed as usize % 3];
    if seed % 2 == 1 {
        (options.write_quorum, options.read_quorum) = (1, 3);
    }
    let mut scene = Scene::with(seed, options, 16);
    scene.world.is_hostile = true;
    for groups in 1..=4 {
        let pause_ms = scene.world.below(1_500);
        scene.pass(pause_ms);
        let parent = *scene.world.map().groups().keys().nth(scene.world.below(groups) as usize).unwrap();
        scene.split(parent);
    }
    scene.pass(1_000);
    scene.settle();
}

#[test]
#[ignore = "slow"]
fn no_write_is_lost_or_returns_while_faults_strike_splits() {
    let seeds = std::env::var("SPLIT_SEEDS").map_or(SEEDS, |seeds| seeds.parse().unwrap());
    let failed = (0..seeds).filter(|seed| std::panic::catch_unwind(|| run(*seed)).is_err());
    assert_eq!(failed.collect::<Vec<u64>>(), [0; 0], "these seeds have failed");
}

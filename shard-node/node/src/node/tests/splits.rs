//! Splits on whole nodes. Each test has one hazard. The simulation of nodes injects random faults.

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

/// The first group of the keyspace.
const PARENT: GroupId = GroupId(1);

/// A world and its clients.
struct Scene {
    world: World,
    clients: Vec<Client>,
}

impl Scene {
    /// A leaderless keyspace with this number of clients.
    fn new(clients: usize) -> Self {
        Self::start(KeyspaceOptions::of(Mode::Leaderless, 3), (0..clients).map(Client::new).collect())
    }

    /// A keyspace without clients.
    fn with(options: KeyspaceOptions) -> Self {
        Self::start(options, Vec::new())
    }

    fn start(options: KeyspaceOptions, clients: Vec<Client>) -> Self {
        let mut scene = Self { world: World::new(options), clients };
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

    /// Lets each client check its key, and checks what the replicas store in the end.
    fn settle(&mut self) {
        self.until("all nodes run", Self::is_whole);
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

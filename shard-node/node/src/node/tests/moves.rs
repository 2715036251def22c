//! Slot moves on whole nodes with the real driver. The tests in this file use leaderless groups.

mod ending;
mod ledger;
mod world;

use super::fake::{KEYSPACE, at};
use bytes::Bytes;
use fulcrum_cluster::keyspace::KeyspaceOptions;
use fulcrum_cluster::map::ScaleRequest;
use fulcrum_replication::slot_move::Effect;
use fulcrum_types::*;
use ledger::{Client, Found, get};
use world::{NODES, World};

/// Number of seeds in a default run. The environment variable `MOVE_SEEDS` asks for more.
const SEEDS: u64 = 6;

/// A world, its clients, and the faults that strike at random steps of the driver.
struct Scene {
    world: World,
    clients: Vec<Client>,
    /// A crashed node, and when it starts again.
    down: Option<(NodeId, u64)>,
    may_lose_disk: bool,
}

impl Scene {
    fn new(seed: u64, clients: usize, counts: bool) -> Self {
        let mut options = KeyspaceOptions::of(Mode::Leaderless, 3);
        if counts {
            options.conflicts = Conflicts::Counter;
        }
        Self::with(seed, options, clients)
    }

    fn with(seed: u64, options: KeyspaceOptions, clients: usize) -> Self {
        let counts = options.conflicts == Conflicts::Counter;
        let mut scene = Self {
            world: World::new(seed, options),
            clients: (0..clients).map(|number| Client::new(number, counts)).collect(),
            down: None,
            may_lose_disk: true,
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
        if self.world.is_hostile && self.world.below(90) == 0 && !matches!(self.world.effect(), Some(Effect::Sleep(_)))
        {
            self.strike();
        }
    }

    fn strike(&mut self) {
        let until_ms = self.world.ms + 10 + self.world.below(400);
        match self.world.below(4) {
            0 => self.world.store_returns_ms = until_ms,
            1 if self.down.is_none() && self.is_whole() && self.world.below(2) == 0 => {
                let node = NodeId(1 + self.world.below(NODES));
                let loses_disk = self.world.below(3) == 0 && std::mem::take(&mut self.may_lose_disk);
                self.world.crash(node, loses_disk);
                self.down = Some((node, until_ms));
            }
            _ => self.world.driver_returns_ms = until_ms,
        }
    }

    fn pass(&mut self, ms: u64) {
        (0..ms / 10).for_each(|_| self.step());
    }

    fn until(&mut self, what: &str, is_reached: impl Fn(&Self) -> bool) {
        for _ in 0..30_000 {
            if is_reached(self) {
                return;
            }
            self.step();
        }
        let (waiting, record) = (self.world.waiting(), self.record());
        panic!("timed out before {what}: {waiting} {record:?} {:?}", self.world.effect());
    }

    fn record(&self) -> Option<SlotMove> {
        self.world.keyspace().scaling.current.clone()
    }

    fn scale(&mut self, groups: u32) {
        let request = ScaleRequest { groups, ..ScaleRequest::default() };
        self.world.change_map(|map| map.begin_scale(KEYSPACE, &request)).unwrap();
    }

    /// Begins a scale whose driver does not run yet. Returns a key of the first batch.
    fn begin_move(&mut self) -> String {
        self.scale(2);
        self.world.driver_returns_ms = u64::MAX;
        self.key_in(self.record().unwrap().remaining.iter().take(1).collect())
    }

    fn until_decided(&mut self) {
        let has_decided = |scene: &Self| scene.record().is_some_and(|record| record.decided.is_some());
        self.until("a batch is decided", has_decided);
    }

    /// Waits until all moves have ended, and every client has checked its key afterwards.
    fn complete(&mut self) {
        self.until("all slots have moved", |scene| scene.record().is_none());
        let ended_ms = self.world.ms;
        let has_checked = |scene: &Self| scene.clients.iter().all(|client| client.checked_ms > ended_ms);
        self.until("all keys are checked", has_checked);
    }

    fn ask_at(&mut self, behind: u64, node: Option<NodeId>, key: &str, operation: Operation) -> Option<Answer> {
        let map = self.world.old_map(behind);
        let group = map.group_of(KEYSPACE, key.as_bytes()).unwrap();
        let node = node.or(self.world.configurations[&group].primary);
        let node = node.unwrap_or(map.replicas(group)[0]);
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
    let mut scene = Scene::new(seed, 16, seed % 3 == 2);
    scene.world.is_hostile = true;
    scene.pass(1_000);
    scene.scale(2);
    if seed.is_multiple_of(2) {
        scene.until_decided();
        scene.world.change_map(|map| map.cancel_scale(KEYSPACE));
        scene.complete();
        scene.scale(3);
    }
    scene.complete();
    scene.scale(1);
    scene.complete();
    assert!(scene.clients.iter().all(|client| client.writes > 0));
    let writes: u64 = scene.clients.iter().map(|client| client.writes).sum();
    println!("seed {seed}: {writes} writes in {} ms", scene.world.ms);
}

#[test]
fn no_write_is_lost_or_returns_while_faults_strike_scales() {
    let seeds = std::env::var("MOVE_SEEDS").map_or(SEEDS, |seeds| seeds.parse().unwrap());
    let failed = (0..seeds).filter(|seed| std::panic::catch_unwind(|| run(*seed)).is_err());
    assert_eq!(failed.collect::<Vec<u64>>(), [0; 0], "these seeds have failed");
}

#[test]
fn a_value_keeps_its_expiry_time_through_a_move_from_a_node_with_a_wrong_clock() {
    let mut scene = Scene::new(0, 0, false);
    let (value, expires_at_ms) = (Bytes::from("1"), at(3_600_000).wall_ms);
    let key = scene.begin_move();
    scene.write(&key, Mutation::PutUntil { value, expires_at_ms }, &Bytes::new());
    scene.world.fast_clock = Some(scene.world.map().replicas(GroupId(1))[0]);
    scene.world.driver_returns_ms = 0;
    scene.complete();
    assert_eq!(scene.read(&key).values, [("1".to_owned(), expires_at_ms)]);
}

#[test]
fn retries_and_contexts_work_after_a_key_has_moved_twice() {
    let mut scene = Scene::new(0, 0, false);
    let key = scene.begin_move();
    let [before, during, last] = [(1, "before"), (2, "during"), (3, "last")].map(|(sequence, value)| {
        let idempotency = IdempotencyKey {
            client: ClientId(1),
            sequence: Sequence(sequence),
            issued_at_ms: 0,
            low_water: Sequence(0),
        };
        let ops = vec![WriteOp::new(key.clone(), Mutation::put(value))];
        Operation::Write(vec![WriteRequest::new(Some(idempotency), ops)])
    });
    let put_and_delete = |scene: &mut Scene, put| {
        scene.ask(&key, put);
        let context = scene.read(&key).context;
        scene.write(&key, Mutation::Delete, &context);
    };
    put_and_delete(&mut scene, &before);
    scene.world.driver_returns_ms = 0;
    let has_copied = |scene: &Scene| matches!(scene.world.effect(), Some(Effect::Store { .. }));
    scene.until("the copy is complete", has_copied);
    scene.world.store_returns_ms = u64::MAX;
    put_and_delete(&mut scene, &during);
    scene.ask(&key, &last);
    let context = scene.read(&key).context;
    scene.world.store_returns_ms = 0;
    for groups in [None, Some(1)] {
        groups.into_iter().for_each(|groups| scene.scale(groups));
        scene.complete();
        for put in [&before, &during, &last] {
            scene.ask(&key, put);
        }
        assert_eq!(scene.values(&key), ["last"]);
    }
    scene.write(&key, Mutation::Delete, &context);
    assert_eq!(scene.values(&key), [""; 0]);
}

#[test]
fn a_context_of_the_old_group_replaces_only_the_values_that_it_has_seen() {
    let mut scene = Scene::new(0, 0, false);
    let (source, key) = (GroupId(1), scene.begin_move());
    scene.put(&key, "seen");
    let context = scene.read(&key).context;
    scene.put(&key, "unseen");
    scene.world.driver_returns_ms = 0;
    scene.complete();
    assert_eq!(scene.values(&key), ["seen", "unseen"]);
    scene.write(&key, Mutation::Delete, &context);
    assert_eq!(scene.values(&key), ["unseen"]);
    let is_empty = |node: &crate::node::Node| node.objects(source).unwrap().is_none_or(|all| all.is_empty());
    scene.until("the source is purged", |scene| scene.world.nodes.values().all(is_empty));
}

#[test]
fn a_move_seals_nothing_while_a_replica_is_down_and_continues_when_it_is_replaced() {
    for replaces_source in [true, false] {
        let mut scene = Scene::new(0, 8, false);
        scene.scale(2);
        scene.until_decided();
        let record = scene.record().unwrap();
        let lost = scene.world.map().replicas(if replaces_source { record.from } else { record.to })[1];
        scene.world.crash(lost, true);
        let maps = scene.world.maps.len();
        scene.pass(5_000);
        assert_eq!(scene.world.maps.len(), maps, "the record has changed");
        for group in scene.world.map().groups_on(lost).collect::<Vec<_>>() {
            let mut replicas = scene.world.map().replicas(group).to_vec();
            let spare = (1..=NODES).map(NodeId).find(|node| !replicas.contains(node)).unwrap();
            replicas.insert(0, spare);
            scene.world.change_map(|map| map.set_replicas(group, replicas.clone()));
            let has_joined = |scene: &Scene| scene.world.configurations[&group].is_in_sync(spare);
            scene.until("the new replica has the data", has_joined);
            replicas.retain(|node| *node != lost);
            scene.world.change_map(|map| map.set_replicas(group, replicas));
        }
        scene.complete();
        assert_eq!(scene.world.keyspace().slots.set_of(record.to).len(), 512);
    }
}

#[test]
fn a_replica_that_restarts_with_an_old_map_does_not_accept_writes_for_moved_slots() {
    for loses_disk in [false, true] {
        let mut scene = Scene::new(0, 0, false);
        let key = scene.begin_move();
        scene.world.driver_returns_ms = 0;
        scene.complete();
        let (node, behind) = (scene.world.map().replicas(GroupId(1))[1], scene.world.maps.len() as u64);
        scene.world.crash(node, loses_disk);
        scene.world.start(node, behind);
        let returns_ms = scene.world.ms + 500;
        while scene.world.ms < returns_ms {
            let put = write(&key, Mutation::put("1"), &Bytes::new());
            assert_eq!(scene.ask_at(behind, Some(node), &key, put), None);
        }
    }
}

#[test]
fn a_batch_is_not_decided_before_every_replica_has_the_seal() {
    let mut scene = Scene::new(0, 0, false);
    let (node, key) = (scene.world.map().replicas(GroupId(1))[2], scene.begin_move());
    scene.world.driver_returns_ms = 0;
    let is_sealing =
        |scene: &Scene| matches!(scene.world.effect(), Some(Effect::Store { change: MoveChange::Seal(_), .. }));
    scene.until("the driver seals", is_sealing);
    scene.world.uninformed = Some(node);
    scene.pass(500);
    let put = write(&key, Mutation::put("late"), &Bytes::new());
    assert!(scene.ask_at(1, Some(node), &key, put).is_some());
    assert_eq!(scene.record().unwrap().decided, None);
    scene.world.uninformed = None;
    scene.world.send_map(node, 0, scene.world.map());
    scene.complete();
    assert_eq!(scene.values(&key), ["late"]);
}

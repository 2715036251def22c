//! Random clients and faults, from a seed. `LEADERLESS_SEEDS=0..20000` runs more seeds. A single seed
//! prints every change of its replicas.

use super::ledger::{Key, Write, Writes};
use super::world::{Outcome, STEP_MS, World, options};
use bytes::Bytes;
use fulcrum_replication::leaderless::{MemoryStore, Reply, RequestId};
use fulcrum_test_support::Rng;
use fulcrum_types::{
    Answer, Conflicts, DataId, Direction, KeyRange, Level, Mutation, NodeId, Query, ReadRequest, RequestError,
    ScanQuery, Siblings, VersionVector, WriteOp, WriteOutcome, WriteRequest,
};
use std::collections::BTreeMap;
use std::time::Duration;

const KEYS: usize = 8;
const CLIENTS: usize = 4;
/// A counter can show this many increments.
const WRITES_PER_KEY: usize = 31;
const QUORUMS: [(usize, usize, usize); 8] =
    [(3, 2, 2), (3, 2, 2), (3, 2, 2), (3, 1, 1), (3, 1, 3), (3, 3, 1), (3, 2, 1), (5, 3, 3)];

#[derive(Clone, Default)]
struct Client {
    token: VersionVector,
    /// For each key, the writes that the session has made or seen.
    seen: [Writes; KEYS],
    /// For each key, the last context and the values that it stands for.
    contexts: [(Bytes, Writes); KEYS],
}

enum Asked {
    Write { key: usize, at: usize },
    Read { keys: std::ops::Range<usize>, session: Box<[Writes; KEYS]> },
}

struct Request {
    client: usize,
    node: NodeId,
    began_ms: u64,
    losses: usize,
    asked: Asked,
}

struct Run {
    world: World,
    keys: Vec<Key>,
    clients: Vec<Client>,
    requests: BTreeMap<RequestId, Request>,
    old_disks: BTreeMap<NodeId, Vec<MemoryStore>>,
    /// The replica that is being replaced, and its successor.
    replacing: Option<(NodeId, NodeId)>,
    /// Number of lost disks and removed replicas. A session can have seen a write that only such a replica had.
    losses: usize,
    /// A replica runs on an old disk without knowing it. Reads promise nothing from then on.
    deceived: Option<NodeId>,
    acknowledged: usize,
}

fn name(key: usize) -> Bytes {
    vec![b'a' + key as u8].into()
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(!seed);
        let kinds = [Conflicts::Siblings, Conflicts::Siblings, Conflicts::LastWriterWins, Conflicts::Counter];
        let conflicts = kinds[rng.index(kinds.len())];
        let mut options = options(conflicts, QUORUMS[rng.index(QUORUMS.len())]);
        options.page_bytes = [64, 4096, 1 << 18][rng.index(3)];
        options.scrub_every = Duration::from_secs(2);
        let mut world = World::new(seed, options);
        world.disorder = [0, 2, 8][rng.index(3)];
        let writes = Vec::new();
        Self {
            world,
            keys: vec![Key { conflicts, writes }; KEYS],
            clients: vec![Client::default(); CLIENTS],
            requests: BTreeMap::new(),
            old_disks: BTreeMap::new(),
            replacing: None,
            losses: 0,
            deceived: None,
            acknowledged: 0,
        }
    }

    fn run(&mut self) -> Result<(), String> {
        self.world.replicas().into_iter().for_each(|node| self.world.start(node));
        for _ in 0..8 {
            // Calm phases let the group collect garbage and retire actors between the faults.
            let (faults, load) = (self.world.rng.below(3) * 3, self.world.rng.below(3) * 25);
            if faults == 0 {
                self.heal();
            }
            for _ in 0..1500 / STEP_MS {
                if self.world.rng.chance(faults) {
                    self.inject_fault();
                }
                if self.world.rng.chance(load) {
                    self.send_request();
                }
                self.step()?;
            }
        }
        self.heal();
        self.world.disorder = 0;
        self.world.nodes.values_mut().for_each(|node| node.wall_offset_ms = 20_000);
        // Late messages arrive within 3 s.
        (0..3100 / STEP_MS).try_for_each(|_| self.step())?;
        self.check_end()
    }

    fn step(&mut self) -> Result<(), String> {
        self.world.step();
        if let Some(violation) = self.world.broken_invariant.take() {
            return Err(violation);
        }
        if let Some((old, _)) =
            self.replacing.take_if(|(_, new)| self.world.configuration.is_in_sync(*new) && self.world.rng.chance(10))
        {
            self.world.remove_replica(old);
            self.lose(old);
        }
        for (id, outcome) in std::mem::take(&mut self.world.replies) {
            let request = self.requests.remove(&id).ok_or("a reply has no request")?;
            self.observe(&request, outcome).map_err(|error| format!("{id:?} at {}: {error}", request.node))?;
        }
        Ok(())
    }

    fn heal(&mut self) {
        self.world.cuts.clear();
        self.world.replicas().into_iter().for_each(|node| self.world.start(node));
    }

    fn inject_fault(&mut self) {
        let nodes: Vec<NodeId> = self.world.nodes.keys().copied().collect();
        let (node, other) = (nodes[self.world.rng.index(nodes.len())], nodes[self.world.rng.index(nodes.len())]);
        // The group must recover from one loss before the next.
        let may_lose = self.world.is_ready() && self.replacing.is_none() && self.deceived.is_none();
        let may_lose = may_lose && self.world.replicas().contains(&node);
        match self.world.rng.below(17) {
            0 => self.world.crash(node),
            1 | 2 => {
                self.world.crash(node);
                self.world.start(node);
            }
            3 => self.heal(),
            4 => self.world.isolate(node),
            5 => self.world.cuts.extend([(node, other)]),
            6 => self.world.cuts.extend([(NodeId(0), node)]),
            7 => self.world.node(node).wall_offset_ms = self.world.rng.below(20_000).cast_signed() - 10_000,
            8 | 9 => self.old_disks.entry(node).or_default().push(self.world.nodes[&node].disk.clone()),
            10 if may_lose => self.swap_disk(node, MemoryStore::default(), true),
            11 | 12 if may_lose => {
                let disks = self.old_disks.entry(node).or_default();
                if let Some(disk) = disks.get(self.world.rng.index(disks.len())).cloned() {
                    let is_noticed = self.world.rng.chance(70);
                    self.swap_disk(node, disk, is_noticed);
                }
            }
            13 | 14 if may_lose => {
                // The successor can be a node that was removed earlier, with its old data.
                let mut candidates =
                    (1..=self.world.options.replication_factor as u64 + 2).map(NodeId).collect::<Vec<_>>();
                candidates.retain(|candidate| !self.world.replicas().contains(candidate));
                let new = candidates[self.world.rng.index(candidates.len())];
                self.world.add_replica(new);
                self.replacing = Some((node, new));
            }
            15 => {
                // After a power failure without fsync, every replica takes a new data id.
                let has_new_ids = self.world.rng.chance(30);
                for node in &nodes {
                    self.world.crash(*node);
                    if has_new_ids {
                        self.world.node(*node).data = DataId::ZERO;
                    }
                }
                nodes.iter().for_each(|node| self.world.start(*node));
            }
            _ => self.world.start(node),
        }
    }

    fn swap_disk(&mut self, node: NodeId, disk: MemoryStore, is_noticed: bool) {
        let data = self.world.nodes[&node].data;
        self.world.swap_disk(node, disk);
        if !is_noticed {
            self.world.node(node).data = data;
            self.deceived = Some(node);
        }
        self.lose(node);
        self.world.start(node);
    }

    /// Gives up the writes that only this replica has acknowledged, and ends all sessions.
    fn lose(&mut self, node: NodeId) {
        let writes = self.keys.iter_mut().flat_map(|key| &mut key.writes);
        writes.filter(|write| write.replicas == [node]).for_each(|write| write.acknowledged_ms = None);
        self.losses += 1;
        for client in &mut self.clients {
            (client.token, client.seen) = Default::default();
        }
    }

    fn send_request(&mut self) {
        let running: Vec<NodeId> =
            self.world.nodes.keys().copied().filter(|id| self.world.core(*id).is_some()).collect();
        let Some(node) = self.world.rng.pick(&running) else {
            return;
        };
        let (client, key) = (self.world.rng.index(CLIENTS), self.world.rng.index(KEYS));
        let (id, asked) = if self.world.rng.chance(45) && self.keys[key].writes.len() < WRITES_PER_KEY {
            self.send_write(node, client, key)
        } else {
            self.send_read(node, client, key)
        };
        let request = Request { client, node, began_ms: self.world.now_ms, losses: self.losses, asked };
        self.requests.insert(id, request);
    }

    fn send_write(&mut self, node: NodeId, client: usize, key: usize) -> (RequestId, Asked) {
        let (at, conflicts, rng) = (self.keys[key].writes.len(), self.world.options.conflicts, &mut self.world.rng);
        let is_delete = key >= 3 && rng.chance(25);
        let expires = key >= 5 && !is_delete && conflicts != Conflicts::Counter && rng.chance(30);
        let mutation = match conflicts {
            _ if is_delete => Mutation::Delete,
            Conflicts::Counter => Mutation::increment(1 << (2 * at)),
            _ => Mutation::Put {
                value: at.to_string().into(),
                ttl: expires.then(|| Duration::from_millis(rng.below(3000))),
            },
        };
        let (context, mut replaces) = if rng.chance(85) && conflicts != Conflicts::Counter {
            self.clients[client].contexts[key].clone()
        } else {
            Default::default()
        };
        if conflicts == Conflicts::LastWriterWins || (conflicts == Conflicts::Counter && is_delete) {
            replaces.extend(self.keys[key].decode(&self.world.values(node, &name(key))).unwrap_or_default());
        }
        self.keys[key].writes.push(Write {
            is_delete,
            expires,
            replaces,
            wall_ms: self.world.now(node).wall_ms,
            ..Write::default()
        });
        let op = WriteOp::new(name(key), mutation).with_context(context);
        (self.world.write(node, WriteRequest::new(None, vec![op])), Asked::Write { key, at })
    }

    fn send_read(&mut self, node: NodeId, client: usize, key: usize) -> (RequestId, Asked) {
        let rng = &mut self.world.rng;
        let bounded = Level::Bounded(Duration::from_millis(rng.below(800)));
        let level = [Level::Eventual, Level::Session, Level::Session, bounded][rng.index(4)];
        let keys = key..key + 1 + rng.index(KEYS - key);
        let query = if rng.chance(30) {
            let range = KeyRange::new(name(keys.start), name(keys.end));
            let scan = ScanQuery::new(range, 1 + rng.below(6) as u32, [1, 100, 10_000][rng.index(3)]);
            Query::Scan(ScanQuery { direction: direction_of(&keys), ..scan })
        } else {
            Query::get(keys.clone().map(name).collect())
        };
        let mut request = ReadRequest::new(level, query);
        request.seen_clock = self.clients[client].token.clone();
        let session = Box::new(self.clients[client].seen.clone());
        (self.world.read(node, request), Asked::Read { keys, session })
    }

    fn observe(&mut self, request: &Request, outcome: Outcome) -> Result<(), String> {
        let reply = match (outcome, &request.asked) {
            (Ok(reply), _) => reply,
            (Err(error @ RequestError::Invalid { .. }), _) => return Err(error.to_string()),
            (Err(RequestError::Unknown { .. }), _) | (Err(_), Asked::Read { .. }) => return Ok(()),
            (Err(_), Asked::Write { key, at }) => {
                // The write was certainly not applied, so it explains nothing and must never appear.
                self.keys[*key].writes[*at].replaces.clear();
                self.keys[*key].writes[*at].is_delete = true;
                return Ok(());
            }
        };
        if reply.replicas.len() < reply.quorum.required as usize {
            return Err(format!("too few replicas in {reply:?}"));
        }
        let is_current = request.losses == self.losses && self.world.configuration.is_in_sync(request.node);
        let mut client = self.clients[request.client].clone();
        client.token.merge(&reply.quorum.clock);
        match &request.asked {
            Asked::Write { key, at } => self.observe_write(&mut client, (*key, *at), &reply, is_current),
            Asked::Read { keys, session } => {
                for (key, siblings) in rows(keys.clone(), &reply.answer) {
                    let session = Some(&session[key]).filter(|_| is_current && reply.achieved == Level::Session);
                    self.check_read(request, &reply, (key, &siblings), session)
                        .map_err(|error| format!("key {key}: {error}"))?;
                    let shown = self.keys[key].decode(&siblings.values)?;
                    client.seen[key].extend(&shown);
                    client.contexts[key] = (siblings.context, shown);
                }
            }
        }
        if is_current {
            self.clients[request.client] = client;
        }
        Ok(())
    }

    fn observe_write(&mut self, client: &mut Client, (key, at): (usize, usize), reply: &Reply, is_current: bool) {
        let write = &mut self.keys[key].writes[at];
        let is_safe =
            reply.replicas.len() > 1 || (is_current && self.deceived.is_none_or(|node| reply.replicas != [node]));
        write.acknowledged_ms = is_safe.then_some(self.world.now_ms);
        write.replicas.clone_from(&reply.replicas);
        self.acknowledged += 1;
        client.seen[key].insert(at);
        if let Some([WriteOutcome::Stored { context, .. }]) = reply.answer.written() {
            let replaced = write.replaces.iter().copied();
            client.contexts[key] = (context.clone(), replaced.chain([at]).collect());
        }
    }

    fn check_read(
        &self,
        request: &Request,
        reply: &Reply,
        (key, siblings): (usize, &Siblings),
        session: Option<&Writes>,
    ) -> Result<(), String> {
        let (key, options) = (&self.keys[key], &self.world.options);
        if self.deceived.is_some() {
            return Ok(());
        }
        if let Level::Bounded(bound) = reply.achieved
            && reply.staleness.is_none_or(|staleness| staleness > bound)
        {
            return Err(format!("{bound:?} was not proved: {:?}", reply.staleness));
        }
        if let Some(staleness) = reply.staleness {
            let since_ms = request.began_ms.saturating_sub(staleness.as_millis() as u64);
            key.check(&siblings.values, &key.acknowledged_before(since_ms))
                .map_err(|error| format!("bound: {error}"))?;
        }
        let Some(session) = session else { return Ok(()) };
        if options.write_quorum + options.read_quorum > options.replication_factor && options.read_quorum > 1 {
            let required = key.acknowledged_before(request.began_ms);
            key.check(&siblings.values, &required).map_err(|error| format!("quorum: {error}"))?;
        }
        key.check(&siblings.values, session).map_err(|error| format!("session: {error}"))
    }

    fn check_end(&mut self) -> Result<(), String> {
        for _ in 0..60_000 / STEP_MS {
            if self.replacing.is_none() && self.world.is_quiet() {
                break;
            }
            self.step()?;
        }
        let (replicas, world) = (self.world.replicas(), &mut self.world);
        if !world.is_quiet() {
            return Err("the replicas do not become quiet".into());
        }
        if replicas.iter().any(|node| world.contents(*node) != world.contents(replicas[0])) {
            return Err("the replicas differ".into());
        }
        for (at, key) in self.keys.iter().enumerate() {
            let values = world.values(replicas[0], &name(at));
            key.check(&values, &key.acknowledged_before(u64::MAX))
                .map_err(|error| format!("end: key {at}: {error}"))?;
        }
        let cores = || replicas.iter().filter_map(|node| world.core(*node));
        if cores().any(|core| core.counts().scrub_differences > 0) {
            return Err("a scrub has found a difference".into());
        }
        delete_everything(world, replicas[0])
    }
}

/// Deletes all keys, and checks that nothing is left of them and of the old actors.
fn delete_everything(world: &mut World, node: NodeId) -> Result<(), String> {
    world.run(500);
    let id = world.read(node, ReadRequest::new(Level::Eventual, Query::get((0..KEYS).map(name).collect())));
    let read = rows(0..KEYS, &world.wait(id).map_err(|error| format!("last read: {error}"))?.answer);
    let delete =
        |(key, siblings): (usize, Siblings)| WriteOp::new(name(key), Mutation::Delete).with_context(siblings.context);
    let id = world.write(node, WriteRequest::new(None, read.into_iter().map(delete).collect()));
    world.wait(id).map_err(|error| format!("last write: {error}"))?;
    let has_one_actor = |world: &World, id| {
        world.core(id).is_some_and(|core| core.clock().base().actors().count() <= world.options.replication_factor)
    };
    if world.run_until(|world| world.is_empty() && world.replicas().into_iter().all(|id| has_one_actor(world, id))) {
        Ok(())
    } else {
        Err("deleted keys or old actors have left records".into())
    }
}

/// Half of all ranges are scanned in reverse.
fn direction_of(keys: &std::ops::Range<usize>) -> Direction {
    Direction::reverse_if(keys.start % 2 == 1)
}

/// The values of each key that a response speaks about. A scan states that the keys between its rows are absent.
fn rows(keys: std::ops::Range<usize>, answer: &Answer) -> Vec<(usize, Siblings)> {
    match answer {
        Answer::Objects(objects) => keys.zip(objects.iter().cloned()).collect(),
        Answer::ObjectRows { rows, next } => {
            let direction = direction_of(&keys);
            let is_covered = |key: &usize| next.as_ref().is_none_or(|next| direction.has_covered(next, &name(*key)));
            let row = |key| rows.iter().find(|(other, _)| *other == name(key)).map(|(_, row)| row.clone());
            keys.filter(is_covered).map(|key| (key, row(key).unwrap_or_default())).collect()
        }
        other => panic!("unexpected {other:?}"),
    }
}

#[expect(clippy::disallowed_methods, reason = "the test reads its seeds, not the core")]
fn seeds(default: std::ops::Range<u64>) -> std::ops::Range<u64> {
    let Ok(text) = std::env::var("LEADERLESS_SEEDS") else {
        return default;
    };
    let (from, to) = text.split_once("..").expect("LEADERLESS_SEEDS has the form FROM..TO");
    from.parse().expect("a number")..to.parse().expect("a number")
}

fn search(default_seeds: u64) {
    let (mut failures, mut acknowledged, mut copies, seeds) = (Vec::<String>::new(), 0, 0, seeds(0..default_seeds));
    for seed in seeds.clone() {
        let mut run = Run::new(seed);
        run.world.traced = (seeds.end == seeds.start + 1).then(BTreeMap::new);
        if let Err(error) = run.run() {
            let (options, ms) = (&run.world.options, run.world.now_ms);
            let quorums = (options.replication_factor, options.write_quorum, options.read_quorum);
            failures.push(format!("seed {seed} ({}, {quorums:?}) at {ms} ms: {error}", options.conflicts));
        }
        acknowledged += run.acknowledged as u64;
        let cores = run.world.nodes.values().filter_map(|node| node.core.as_ref());
        copies += cores.map(|core| core.counts().full_copies).sum::<u64>();
    }
    println!("seeds {seeds:?}: {acknowledged} acknowledged writes, {copies} full copies");
    assert!(failures.is_empty(), "{} failures:\n{}", failures.len(), failures.join("\n"));
    assert!(acknowledged >= 20 * (seeds.end - seeds.start - 1), "the clients have done too little");
}

#[test]
#[ignore = "long search"]
fn long_search_random_faults_keep_all_guarantees() {
    search(150);
}

#[test]
fn random_faults_keep_all_guarantees_in_a_few_seeds() {
    search(5);
}

#[cfg(planted)]
#[test]
#[ignore = "long search"]
fn long_search_simulation_finds_the_planted_bugs() {
    use fulcrum_types::planted;
    let mut missed: Vec<&str> = Vec::new();
    // Scenarios find the remaining bugs at once. This simulation needs hundreds of seeds for one, and repeats no write.
    for bug in planted::of("leaderless").filter(|bug| !["SmallQuorumInChange", "ForgetRequests"].contains(bug)) {
        let _active = planted::activate(bug);
        let failure = |seed| crate::violation(|| Run::new(seed).run().err().map(|error| error.to_string()));
        let found = (0..3000).find_map(|seed| failure(seed).map(|error| format!("seed {seed}: {error}")));
        println!("{bug}: {found:?}");
        missed.extend(found.is_none().then_some(bug));
    }
    assert!(missed.is_empty(), "not found: {missed:?}");
}

//! Leaderless cores with simulated disks, clocks, network and metadata store.

use bytes::Bytes;
use fulcrum_replication::leaderless::{
    Core, Effect, Input, MemoryStore, Message, Object, Options, Reply, RequestId, Start, Table,
};
use fulcrum_test_support::Rng;
use fulcrum_types::{
    ConfigVersion, Conflicts, DataId, GroupConfiguration, GroupId, Member, Mono, NodeId, Now, ReadRequest,
    RequestError, Sibling, WriteId, WriteRequest,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// The world advances by this many milliseconds at a time.
const STEP_MS: u64 = 10;
const EPOCH_MS: u64 = 1_800_000_000_000;

pub type Outcome = Result<Reply, RequestError>;

/// Options with short intervals.
pub fn options(conflicts: Conflicts, (n, w, r): (usize, usize, usize)) -> Options {
    Options {
        write_quorum: w,
        read_quorum: r,
        repair_every: Duration::from_millis(200),
        idle_repair_every: Duration::from_millis(600),
        retry_after: Duration::from_millis(80),
        silent_after: Duration::from_millis(400),
        catch_up_within: Duration::from_millis(200),
        hand_over_within: Duration::from_secs(2),
        ..Options::new(GroupId(1), NodeId(0), conflicts, n)
    }
}

#[derive(Default)]
pub struct Node {
    pub core: Option<Core>,
    pub store: MemoryStore,
    pub disk: MemoryStore,
    pub data: DataId,
    pub wall_offset_ms: i64,
    /// Writes that reach the disk in the next step.
    writing: VecDeque<(WriteId, Option<MemoryStore>)>,
    /// The monotonic clock starts anywhere, and is up to 0.9 % slow.
    mono: (u64, u64),
}

enum Event {
    Message(NodeId, NodeId, Message),
    Admit(Member),
    Configuration(NodeId, GroupConfiguration),
}

pub struct World {
    pub rng: Rng,
    pub now_ms: u64,
    pub options: Options,
    pub nodes: BTreeMap<NodeId, Node>,
    pub configuration: GroupConfiguration,
    /// Pairs of a sender and a recipient that it cannot reach. Node 0 is the metadata store.
    pub cuts: BTreeSet<(NodeId, NodeId)>,
    /// Whether the world keeps a copy of each disk. Without one, nodes cannot crash.
    pub keeps_disks: bool,
    /// Messages above 1 MiB take this much longer.
    pub large_delay_ms: u64,
    /// The speed of each message.
    pub bytes_per_ms: u64,
    /// Whether an operator forces the start of a group as soon as it waits for that.
    pub has_operator: bool,
    pub replies: BTreeMap<RequestId, Outcome>,
    pub messages: u64,
    pub sent_bytes: u64,
    pub largest_message: usize,
    pub disk_writes: u64,
    events: BTreeMap<(u64, u64), Event>,
    sequence: u64,
}

impl World {
    /// A new group whose nodes are not started yet.
    pub fn new(seed: u64, options: Options) -> Self {
        let replicas = (1..=options.replication_factor as u64).map(NodeId).collect();
        Self {
            rng: Rng::new(seed),
            now_ms: 0,
            options,
            nodes: BTreeMap::new(),
            configuration: GroupConfiguration { version: ConfigVersion(1), replicas, ..GroupConfiguration::default() },
            cuts: BTreeSet::new(),
            keeps_disks: true,
            large_delay_ms: 0,
            bytes_per_ms: u64::MAX,
            has_operator: true,
            replies: BTreeMap::new(),
            messages: 0,
            sent_bytes: 0,
            largest_message: 0,
            disk_writes: 0,
            events: BTreeMap::new(),
            sequence: 0,
        }
    }

    pub fn replicas(&self) -> Vec<NodeId> {
        self.configuration.replicas.clone()
    }

    pub fn node(&mut self, node: NodeId) -> &mut Node {
        self.nodes.entry(node).or_default()
    }

    pub fn core(&self, node: NodeId) -> Option<&Core> {
        self.nodes.get(&node)?.core.as_ref()
    }

    pub fn now(&self, node: NodeId) -> Now {
        let node = &self.nodes[&node];
        Now {
            mono: Mono(node.mono.0 + self.now_ms * (1_000_000 - node.mono.1)),
            wall_ms: (EPOCH_MS + self.now_ms).saturating_add_signed(node.wall_offset_ms),
        }
    }

    pub fn number(&mut self) -> u64 {
        self.sequence += 1;
        self.sequence
    }

    /// Starts a node on its disk, unless it runs.
    pub fn start(&mut self, id: NodeId) {
        let (entropy, mono) = (self.number(), (self.rng.below(1 << 40), self.rng.below(9_000)));
        let node = self.node(id);
        if node.core.is_some() {
            return;
        }
        if node.data == DataId::ZERO {
            node.data = DataId(entropy);
        }
        (node.store, node.mono) = (node.disk.clone(), mono);
        let start = Start { data: node.data, entropy, dropped_tail: 0 };
        let (now, mut options) = (self.now(id), self.options.clone());
        options.node = id;
        let core = Core::open(options, start, now, &mut self.node(id).store).expect("the disk is readable");
        self.node(id).core = Some(core);
        if !self.cuts.contains(&(NodeId(0), id)) {
            self.input(id, Input::Configuration(self.configuration.clone()));
        }
    }

    pub fn crash(&mut self, id: NodeId) {
        let node = self.node(id);
        node.core = None;
        node.writing.clear();
    }

    /// Stops a node and gives it another disk, under a new data id.
    pub fn swap_disk(&mut self, id: NodeId, disk: MemoryStore) {
        self.crash(id);
        let node = self.node(id);
        (node.disk, node.data) = (disk, DataId::ZERO);
    }

    pub fn isolate(&mut self, node: NodeId) {
        let others: Vec<NodeId> = self.nodes.keys().copied().chain([NodeId(0)]).collect();
        self.cuts.extend(others.into_iter().flat_map(|other| [(node, other), (other, node)]));
    }

    pub fn reconfigure(&mut self, change: impl FnOnce(&mut GroupConfiguration)) {
        change(&mut self.configuration);
        self.configuration.version = self.configuration.version.next();
        self.announce();
    }

    pub fn add_replica(&mut self, node: NodeId) {
        self.reconfigure(|configuration| configuration.replicas.push(node));
        self.start(node);
    }

    pub fn remove_replica(&mut self, node: NodeId) {
        self.reconfigure(|configuration| {
            configuration.replicas.retain(|other| *other != node);
            configuration.in_sync.retain(|member| member.node != node);
        });
    }

    fn announce(&mut self) {
        for node in self.nodes.keys().copied().collect::<Vec<_>>() {
            let delay = self.rng.below(20);
            self.schedule(delay, Event::Configuration(node, self.configuration.clone()));
        }
    }

    fn schedule(&mut self, delay_ms: u64, event: Event) {
        let key = (self.now_ms + delay_ms, self.number());
        self.events.insert(key, event);
    }

    pub fn input(&mut self, id: NodeId, input: Input) {
        let (now, mut effects) = (self.now(id), Vec::new());
        let node = self.node(id);
        let Some(core) = &mut node.core else { return };
        core.step(now, input, &mut node.store, &mut effects).expect("the store is readable");
        assert_eq!(core.check_invariants(), Ok(()), "{id}");
        effects.into_iter().for_each(|effect| self.execute(id, effect));
    }

    fn execute(&mut self, from: NodeId, effect: Effect) {
        match effect {
            Effect::Send { to, message } => self.send(from, to, &message),
            Effect::Persist(id) => {
                let copy = self.keeps_disks.then(|| self.nodes[&from].store.clone());
                self.node(from).writing.push_back((id, copy));
                self.disk_writes += 1;
            }
            Effect::Reply { id, result } => assert!(self.replies.insert(id, result).is_none(), "two replies"),
            Effect::Discarded => {}
            Effect::Admit | Effect::BeginTimeline { .. } | Effect::Leave(_)
                if self.cuts.contains(&(from, NodeId(0))) => {}
            Effect::Leave(version) if version == self.configuration.version => self.remove_replica(from),
            Effect::BeginTimeline { version, epoch, in_sync } if version == self.configuration.version => {
                self.reconfigure(|configuration| (configuration.epoch, configuration.in_sync) = (epoch, in_sync));
            }
            Effect::BeginTimeline { .. } | Effect::Leave(_) => {}
            Effect::Admit => self.schedule(0, Event::Admit(Member::new(from, self.nodes[&from].data))),
        }
    }

    fn send(&mut self, from: NodeId, to: NodeId, message: &Message) {
        self.messages += 1;
        self.sent_bytes += message.0.len() as u64;
        self.largest_message = self.largest_message.max(message.0.len());
        if self.cuts.contains(&(from, to)) {
            return;
        }
        let delay = if message.0.len() > 1 << 20 { self.large_delay_ms } else { 0 };
        let transmission = message.0.len() as u64 / self.bytes_per_ms;
        self.schedule(1 + delay + transmission, Event::Message(from, to, message.clone()));
    }

    fn deliver(&mut self, event: Event) {
        match event {
            Event::Message(from, to, message) if self.nodes.contains_key(&to) => {
                self.input(to, Input::Message { from, message });
            }
            Event::Configuration(to, configuration) if !self.cuts.contains(&(NodeId(0), to)) => {
                self.input(to, Input::Configuration(configuration));
            }
            Event::Admit(member)
                if self.replicas().contains(&member.node) && !self.configuration.has_member(member) =>
            {
                self.reconfigure(|configuration| {
                    configuration.in_sync.retain(|other| other.node != member.node);
                    configuration.in_sync.push(member);
                    configuration.in_sync.sort_unstable();
                });
            }
            _ => {}
        }
    }

    /// Runs one iteration of the event loop of every node.
    pub fn step(&mut self) {
        self.now_ms += STEP_MS;
        if self.now_ms.is_multiple_of(1000) {
            self.announce();
        }
        while let Some(event) = self.events.first_entry().filter(|event| event.key().0 <= self.now_ms) {
            let event = event.remove();
            self.deliver(event);
        }
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            let now_ms = self.now_ms;
            while let Some((write, copy)) = self.node(id).writing.pop_front() {
                self.node(id).disk = copy.unwrap_or_default();
                self.input(id, Input::Persisted(write));
            }
            let is_due = |core: &Core| core.next_tick() <= self.now(id).mono;
            if (now_ms / STEP_MS + id.0).is_multiple_of(3) && self.core(id).is_some_and(is_due) {
                self.input(id, Input::Tick);
            }
            if self.has_operator && self.core(id).is_some_and(Core::needs_forced_start) {
                self.input(id, Input::ForceStart { checked: self.configuration.version });
            }
            if self.core(id).is_some_and(Core::needs_flush) {
                self.input(id, Input::Flush);
            }
        }
    }

    pub fn run(&mut self, ms: u64) {
        (0..ms / STEP_MS).for_each(|_| self.step());
    }

    /// Runs until a condition holds, for at most a minute. Returns whether it holds.
    pub fn run_until(&mut self, is_done: impl Fn(&Self) -> bool) -> bool {
        for _ in 0..60_000 / STEP_MS {
            if is_done(self) {
                return true;
            }
            self.step();
        }
        false
    }

    pub fn write(&mut self, node: NodeId, request: WriteRequest) -> RequestId {
        let (id, deadline) = self.request(node);
        let requests = vec![request];
        self.input(node, Input::Write { id, requests, deadline });
        id
    }

    pub fn read(&mut self, node: NodeId, request: ReadRequest) -> RequestId {
        let (id, deadline) = self.request(node);
        self.input(node, Input::Read { id, request, deadline });
        id
    }

    fn request(&mut self, node: NodeId) -> (RequestId, Mono) {
        (RequestId(self.number()), self.now(node).mono + Duration::from_secs(1))
    }

    pub fn wait(&mut self, id: RequestId) -> Outcome {
        self.run_until(|world| world.replies.contains_key(&id));
        self.replies.remove(&id).expect("every request gets a reply")
    }

    /// The values that a replica stores for a key.
    pub fn values(&self, node: NodeId, key: &[u8]) -> Vec<Sibling> {
        let record = self.nodes[&node].store.table(Table::Objects).get(key);
        let object = record.map(|record| Object::decode(record).expect("the object is valid"));
        object.unwrap_or_default().values(self.options.conflicts, self.now(node).wall_ms)
    }

    /// All values of a replica.
    pub fn contents(&self, node: NodeId) -> BTreeMap<Vec<u8>, Vec<Bytes>> {
        let keys = self.nodes[&node].store.table(Table::Objects).keys();
        let values = |key: &[u8]| self.values(node, key).into_iter().map(|sibling| sibling.value).collect();
        let all = keys.map(|key| (key.clone(), values(key)));
        all.filter(|(_, values): &(_, Vec<_>)| !values.is_empty()).collect()
    }

    /// Whether every replica runs, is ready, and is a member with its current data.
    pub fn is_ready(&self) -> bool {
        self.configuration.replicas.iter().all(|id| {
            self.core(*id).is_some_and(Core::is_ready)
                && self.configuration.has_member(Member::new(*id, self.nodes[id].data))
        })
    }

    /// Whether all replicas are ready, have the same clock, and have collected their dot indexes.
    pub fn is_quiet(&self) -> bool {
        let replicas = &self.configuration.replicas;
        let clock = |id: &NodeId| self.core(*id).map(Core::clock);
        let is_collected = |id: &NodeId| self.nodes[id].store.table(Table::Dots).is_empty();
        self.is_ready() && replicas.iter().all(|id| clock(id) == clock(&replicas[0]) && is_collected(id))
    }

    /// Whether the replicas store nothing but their clocks.
    pub fn is_empty(&self) -> bool {
        self.configuration.replicas.iter().all(|id| {
            let is_empty = |table| self.nodes[id].store.table(table).is_empty();
            let has_no_totals = self.core(*id).is_some_and(|core| core.totals() == Default::default());
            has_no_totals && [Table::Objects, Table::Dots, Table::Tasks].into_iter().all(is_empty)
        })
    }
}

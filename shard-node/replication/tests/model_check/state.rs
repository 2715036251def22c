//! One state of the model: three cores, their disks and the messages in flight.

use super::key::{Hash, Moment, key_of};
use super::world::World;
use super::world::disk::Disk;
use fulcrum_replication::ordered::{Body, LogExtent, OrderedReplica};
use fulcrum_replication::{Effect, Header, Input, LogChange, Message, Options, Proposal, ProposalId, Replica};
use fulcrum_types::{BootId, Epoch, GroupConfiguration, Index, LogPosition, Member, Mono, NodeId, Now, Role, WriteId};
use std::collections::VecDeque;
use std::fmt;
use std::rc::Rc;

/// After this time, in nanoseconds, all promises, leases and timeouts of a replica are over.
const LONG: u64 = 60_000_000_000;
/// Interval between heartbeats, in nanoseconds.
const HEARTBEAT: u64 = 100_000_000;
const WALL: u64 = 1_000_000;

/// A replica with its disk and its clock. Each clock advances independently, because the checked guarantees must not
/// depend on time.
#[derive(Clone)]
pub struct Node {
    core: OrderedReplica,
    disk: Disk,
    clock: u64,
    boots: u64,
    /// Writes that are not durable yet. Between two actions, only the slow disk has such writes.
    writes: VecDeque<(WriteId, LogChange)>,
    through: WriteId,
    outbox: Vec<(WriteId, NodeId, Message)>,
    /// Epochs of all log entries, including those that are not durable.
    log: Vec<Epoch>,
    epoch: Epoch,
    leads: bool,
    ready: bool,
    key: u64,
}

impl Node {
    fn now(&self) -> Now {
        Now {
            mono: Mono(self.clock),
            wall_ms: WALL,
        }
    }

    /// Updates the fields that are derived from the core.
    fn observe(&mut self) {
        let status = self.core.status(self.now());
        self.epoch = status.epoch;
        self.leads = status.role == Role::Primary;
        self.ready = status.ready;
        self.key = 0;
    }

    fn update_key(&mut self) {
        let moment = Moment {
            clock: self.clock,
            through: self.through.0,
        };
        let pending = (&self.writes, &self.outbox);
        self.key = key_of(&format!("{:?} {pending:?}", self.core), moment);
    }

    fn last_durable(&self) -> (Epoch, Index) {
        let last = self.disk.log.last().map(|e| e.position).unwrap_or_default();
        (last.epoch, last.index)
    }
}

/// Everything that a replica sent to another one in its last step. Older messages on the same link are lost.
#[derive(Clone)]
pub struct Parcel {
    from: NodeId,
    to: NodeId,
    messages: Vec<Message>,
    key: u64,
}

/// How many events of each kind a path may still contain.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    /// The newest epoch.
    pub epochs: u64,
    pub changes: u8,
    pub writes: u8,
    pub crashes: u8,
}

#[derive(Clone, Copy, Debug)]
pub enum Action {
    /// Delivers the message with this position in [`State::wire`].
    Deliver(usize),
    /// All promises and timeouts of the replica end. A primary gives up its epoch. Any other replica campaigns for the
    /// epoch after the given epoch.
    Timeout(NodeId, Epoch),
    /// The primary repeats what its peers lack.
    Heartbeat(NodeId),
    Write(NodeId),
    /// The first node is the primary. The second leaves the group, or returns to it.
    Change(NodeId, NodeId),
    /// The slow disk completes its next write.
    Persist(NodeId),
    /// The replica restarts. It loses the writes that are not durable.
    Restart(NodeId),
}

#[derive(Clone)]
pub struct State {
    nodes: Vec<Rc<Node>>,
    pub wire: Vec<Rc<Parcel>>,
    /// What the current action has sent.
    sent: Vec<Parcel>,
    budget: Budget,
    record: GroupConfiguration,
    slow: Option<NodeId>,
    /// The incarnation that led each epoch.
    led: Vec<(Epoch, NodeId, u64)>,
    /// Epochs of the committed entries.
    committed: Vec<Epoch>,
    options: Rc<Options>,
    pub broken: Option<String>,
}

impl State {
    /// Creates the initial state from a world in which nothing is in flight.
    pub fn new(world: &World, budget: Budget, slow: Option<NodeId>) -> Self {
        let node = |node: &super::world::node::Node| {
            let mut node = Node {
                core: node.core.clone().expect("all replicas must run"),
                disk: node.durable.clone(),
                clock: node.now(world.time).mono.0,
                boots: 0,
                writes: VecDeque::new(),
                through: node.durable_through,
                outbox: Vec::new(),
                log: node.volatile.log.iter().map(|e| e.position.epoch).collect(),
                epoch: Epoch::ZERO,
                leads: false,
                ready: false,
                key: 0,
            };
            node.observe();
            node.update_key();
            Rc::new(node)
        };
        let nodes: Vec<Rc<Node>> = world.nodes.values().map(node).collect();
        let committed = nodes[0].log.clone();
        Self {
            nodes,
            wire: Vec::new(),
            sent: Vec::new(),
            budget,
            record: world.configuration.clone(),
            slow,
            led: world
                .checks
                .epochs_led
                .iter()
                .map(|(epoch, node)| (*epoch, *node, 0))
                .collect(),
            committed,
            options: Rc::new(world.options.clone()),
            broken: None,
        }
    }

    fn node(&self, id: NodeId) -> &Rc<Node> {
        &self.nodes[id.0 as usize - 1]
    }

    fn change(&mut self, id: NodeId) -> &mut Node {
        Rc::make_mut(&mut self.nodes[id.0 as usize - 1])
    }

    fn fail(&mut self, what: String) {
        self.broken.get_or_insert(what);
    }

    pub fn key(&self) -> u64 {
        let mut hash = Hash::NEW;
        self.nodes.iter().for_each(|node| hash.add(&node.key.to_le_bytes()));
        let rest = format!(
            "{:?} {:?} {:?} {:?}",
            self.budget, self.record.replicas, self.led, self.committed
        );
        hash.add(rest.as_bytes());
        // The order of the messages does not matter.
        self.wire
            .iter()
            .fold(hash.0, |sum, parcel| sum.wrapping_add(parcel.key))
    }

    // ---- actions ----

    pub fn actions(&self) -> Vec<Action> {
        let mut actions: Vec<Action> = (0..self.wire.len()).map(Action::Deliver).collect();
        let newest = self.nodes.iter().map(|n| n.epoch).max().unwrap_or_default();
        let ids = || (1..=self.nodes.len() as u64).map(NodeId);
        for id in ids() {
            let node = self.node(id);
            if !node.writes.is_empty() {
                actions.push(Action::Persist(id));
            }
            if self.budget.crashes > 0 {
                actions.push(Action::Restart(id));
            }
            if !node.leads {
                // The candidate may have learned the newest epoch from the answers to its probes, or not.
                let after = [node.epoch, newest];
                let after = &after[usize::from(node.epoch == newest)..];
                let allowed = after.iter().filter(|epoch| epoch.0 < self.budget.epochs);
                actions.extend(allowed.map(|epoch| Action::Timeout(id, *epoch)));
                continue;
            }
            actions.push(Action::Timeout(id, node.epoch));
            if self.wire.iter().filter(|parcel| parcel.from == id).count() + 1 < self.nodes.len() {
                actions.push(Action::Heartbeat(id));
            }
            if self.budget.writes > 0 && node.ready {
                actions.push(Action::Write(id));
            }
            if self.budget.changes > 0 {
                actions.extend(
                    ids()
                        .filter(|other| *other != id)
                        .map(|other| Action::Change(id, other)),
                );
            }
        }
        actions
    }

    pub fn after(&self, action: Action) -> Self {
        let mut next = self.clone();
        match action {
            Action::Deliver(at) => {
                let parcel = next.wire.remove(at);
                next.deliver(&parcel);
            }
            Action::Timeout(id, newest) => next.time_out(id, newest),
            Action::Heartbeat(id) => {
                next.change(id).clock += HEARTBEAT;
                next.step(id, Input::Tick { disk_healthy: true });
            }
            Action::Write(id) => {
                next.budget.writes -= 1;
                let proposal = Proposal {
                    id: ProposalId(u64::from(next.budget.writes)),
                    command: bytes::Bytes::from_static(b"x"),
                    ends_doubt: false,
                    transactional: false,
                };
                let commands = vec![proposal];
                next.step(id, Input::Propose { commands });
            }
            Action::Change(primary, other) => next.change_replicas(primary, other),
            Action::Persist(id) => {
                let inputs = next.persist(id, 1);
                inputs.into_iter().for_each(|input| next.step(id, input));
            }
            Action::Restart(id) => next.restart(id),
        }
        next.dispatch();
        for node in next.nodes.iter_mut().filter(|node| node.key == 0) {
            Rc::make_mut(node).update_key();
        }
        next
    }

    fn deliver(&mut self, parcel: &Parcel) {
        let (from, to) = (parcel.from, parcel.to);
        for message in parcel.messages.clone() {
            let asks_for_vote = matches!(message.body, Body::RequestVote { .. });
            if asks_for_vote && !self.node(to).leads {
                // The voter's promises are over.
                self.change(to).clock += LONG;
            }
            self.step(to, Input::Receive { from, message });
        }
    }

    /// The pre-vote only protects healthy epochs, so the model grants it always.
    fn time_out(&mut self, id: NodeId, newest: Epoch) {
        let led = self.node(id).leads;
        self.change(id).clock += LONG;
        self.step(id, Input::Tick { disk_healthy: true });
        let status = self.node(id).core.status(self.node(id).now());
        if led {
            return;
        }
        for voter in status.configuration.in_sync.iter().filter(|m| m.node != id) {
            if self.node(id).epoch > status.epoch {
                return;
            }
            let header = Header {
                mode_change: 0,
                epoch: newest,
                version: status.version,
                boot: BootId(0),
                data: voter.data,
                wall_ms: WALL,
            };
            let body = Body::ProbeReply {
                extent: LogExtent::default(),
                eligible: true,
                healthy: true,
            };
            let message = Message { header, body };
            self.step(
                id,
                Input::Receive {
                    from: voter.node,
                    message,
                },
            );
        }
    }

    fn change_replicas(&mut self, primary: NodeId, other: NodeId) {
        self.budget.changes -= 1;
        let revision = self.record.store_version().next();
        let replicas = &mut self.record.replicas;
        match replicas.contains(&other) {
            true => replicas.retain(|id| *id != other),
            false => replicas.push(other),
        }
        self.record = self.record.clone().stored_in(revision);
        let configuration = self.record.clone();
        self.step(primary, Input::Configuration { configuration });
        self.step(primary, Input::Tick { disk_healthy: true });
    }

    fn restart(&mut self, id: NodeId) {
        self.budget.crashes -= 1;
        let options = Options {
            node: id,
            ..(*self.options).clone()
        };
        let configuration = self.record.clone();
        let node = self.change(id);
        node.boots += 1;
        node.clock += LONG;
        node.writes.clear();
        node.outbox.clear();
        node.through = WriteId::ZERO;
        node.log = node.disk.log.iter().map(|e| e.position.epoch).collect();
        let boot = BootId(1_000 * node.boots + id.0);
        node.core = OrderedReplica::new(options, node.disk.restored(boot), node.now());
        self.step(id, Input::Configuration { configuration });
    }

    // ---- the runner of a core ----

    fn step(&mut self, id: NodeId, input: Input) {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            let node = self.change(id);
            let mut effects = Vec::new();
            node.core.step(node.now(), input, &mut effects);
            if let Err(broken) = node.core.check_invariants() {
                self.fail(format!("{id}: {broken}"));
            }
            for effect in effects {
                inputs.extend(self.run(id, effect));
            }
            if self.slow != Some(id) {
                inputs.extend(self.persist(id, usize::MAX));
            }
        }
        let node = self.change(id);
        node.observe();
        self.check_primary(id);
    }

    /// Executes an effect. Returns the input that reports its completion, if any.
    fn run(&mut self, id: NodeId, effect: Effect) -> Option<Input> {
        match effect {
            Effect::Write { id: write, change } => {
                let log = &mut self.change(id).log;
                match &change {
                    LogChange::HardState(_) => {}
                    LogChange::Append(entries) => log.extend(entries.iter().map(|e| e.position.epoch)),
                    LogChange::Truncate { from } => log.truncate(from.prev().0 as usize),
                    other => self.fail(format!("{id} must not need {other:?}")),
                }
                self.change(id).writes.push_back((write, change));
            }
            Effect::Send { to, message, after } => match after {
                Some(write) if write > self.node(id).through => self.change(id).outbox.push((write, to, message)),
                _ => self.post(id, to, message),
            },
            Effect::Commit { through } => {
                self.check_commit(id, through);
                return Some(Input::Applied { through });
            }
            Effect::Acknowledge { through, .. } => self.check_acknowledged(id, through),
            _ => {}
        }
        None
    }

    /// Completes the first `count` writes of a disk, and sends the messages that waited for them.
    fn persist(&mut self, id: NodeId, count: usize) -> Option<Input> {
        let node = self.change(id);
        let count = count.min(node.writes.len());
        for (write, change) in node.writes.drain(..count) {
            node.disk.apply(&change, None);
            node.through = write;
        }
        let through = node.through;
        let (ready, waiting) = std::mem::take(&mut node.outbox)
            .into_iter()
            .partition(|(write, ..)| *write <= through);
        node.outbox = waiting;
        let ready: Vec<(WriteId, NodeId, Message)> = ready;
        ready
            .into_iter()
            .for_each(|(_, to, message)| self.post(id, to, message));
        (count > 0).then_some(Input::Persisted { through })
    }

    fn post(&mut self, from: NodeId, to: NodeId, message: Message) {
        if matches!(message.body, Body::Probe { .. } | Body::ProbeReply { .. }) {
            return;
        }
        match self.sent.iter_mut().find(|parcel| parcel.to == to) {
            Some(parcel) => parcel.messages.push(message),
            None => self.sent.push(Parcel {
                from,
                to,
                messages: vec![message],
                key: 0,
            }),
        }
    }

    /// Puts the messages of an action on their links.
    fn dispatch(&mut self) {
        let moment = Moment { clock: 0, through: 0 };
        for mut parcel in std::mem::take(&mut self.sent) {
            parcel.key = key_of(&format!("{} {} {:?}", parcel.from, parcel.to, parcel.messages), moment);
            self.wire
                .retain(|other| (other.from, other.to) != (parcel.from, parcel.to));
            self.wire.push(Rc::new(parcel));
        }
    }

    // ---- checks ----

    /// Each epoch has one primary, in one incarnation. It holds everything that was committed before.
    fn check_primary(&mut self, id: NodeId) {
        let node = self.node(id).clone();
        if !node.leads {
            return;
        }
        let this = (node.epoch, id, node.boots);
        match self.led.iter().find(|(epoch, ..)| *epoch == node.epoch) {
            Some(known) if *known == this => {}
            Some(known) => self.fail(format!("{this:?} and {known:?} lead the same epoch")),
            None => {
                self.led.push(this);
                if !node.log.starts_with(&self.committed) {
                    self.fail(format!("{id} leads {} without all committed entries", node.epoch));
                }
            }
        }
    }

    /// A committed position never changes.
    fn check_commit(&mut self, id: NodeId, through: Index) {
        let log = self.node(id).log.clone();
        let through = through.0 as usize;
        let both = through.min(self.committed.len());
        if log.len() < through || log[..both] != self.committed[..both] {
            let committed = &self.committed;
            self.fail(format!(
                "{id} commits {through} entries of {log:?}, but {committed:?} are committed"
            ));
        } else if through > self.committed.len() {
            self.committed = log[..through].to_vec();
        }
    }

    /// An acknowledged entry is durable on a majority of the voters.
    fn check_acknowledged(&mut self, id: NodeId, through: Index) {
        let node = self.node(id);
        let voters = node.core.status(node.now()).configuration.in_sync;
        let epoch = node.log.get(through.prev().0 as usize).copied().unwrap_or_default();
        let position = LogPosition { epoch, index: through };
        let holds = |m: &&Member| self.node(m.node).disk.data == m.data && self.node(m.node).disk.holds(position);
        if voters.iter().filter(holds).count() * 2 <= voters.len() {
            self.fail(format!("{id} acknowledges {position}, which no majority has on disk"));
        }
    }

    /// In `raft`, only a replica with all committed entries could win an election, even if all replicas restarted now.
    pub fn check_future(&mut self) {
        let committed = self.committed.clone();
        for (at, candidate) in self.nodes.clone().iter().enumerate() {
            let log = candidate.disk.log.iter().map(|e| e.position.epoch);
            let hard = candidate.disk.hard.as_ref();
            let Some(configuration) = hard.map(|h| &h.configuration) else {
                continue;
            };
            if log.take(committed.len()).eq(committed.iter().copied()) {
                continue;
            }
            let would_vote = |m: &&Member| {
                let voter = self.node(m.node);
                let version = voter.disk.hard.as_ref().map(|h| h.configuration.version);
                let is_behind =
                    version > Some(configuration.version) || voter.last_durable() > candidate.last_durable();
                voter.disk.data == m.data && (m.node.0 as usize == at + 1 || !is_behind)
            };
            let me = configuration.in_sync.iter().any(|m| m.node.0 as usize == at + 1);
            if me && configuration.in_sync.iter().filter(would_vote).count() * 2 > configuration.in_sync.len() {
                return self.fail(format!("n{} could win without all of {committed:?}", at + 1));
            }
        }
    }
}

impl fmt::Display for Parcel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} -> {}:", self.from, self.to)?;
        for message in &self.messages {
            let body = format!("{:?}", message.body);
            let kind = body.split([' ', '{']).next().unwrap_or_default();
            write!(f, " {kind} in {}", message.header.epoch)?;
        }
        Ok(())
    }
}

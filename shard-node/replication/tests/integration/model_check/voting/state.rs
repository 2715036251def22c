//! One state of the model, and the actions that lead to the next one.

use crate::world::World;
use crate::world::disk::Disk;
use foldhash::quality::FixedState;
use fulcrum_replication::ordered::{Body, LogExtent, OrderedReplica};
use fulcrum_replication::{Effect, Header, Input, LogChange, Message, Options, Proposal, ProposalId, Replica, Status};
use fulcrum_test_support::search::Model;
use fulcrum_types::{BootId, DataId, Epoch, GroupConfiguration, Index, Member, Mode, Mono, NodeId, Now, Role};
use std::cell::OnceCell;
use std::collections::VecDeque;
use std::hash::{BuildHasher, Hash, Hasher};
use std::rc::Rc;

/// After this time, in nanoseconds, all promises, leases and timeouts of a replica are over.
const LONG: u64 = 60_000_000_000;
/// Interval between heartbeats, in nanoseconds.
pub const HEARTBEAT: u64 = 1_000_000;
const WALL: u64 = 1_000_000;
/// Upper bound on the round trips that two replicas need to find their last common entry.
const ROUND_TRIPS: usize = 6;
const IDS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// A replica with its disk and its clock. Each clock advances independently.
#[derive(Clone)]
pub struct Node {
    core: OrderedReplica,
    pub disk: Rc<Disk>,
    pub status: Rc<Status>,
    pub boots: u64,
    clock: u64,
    /// Version of the newest list of replicas that this node has received from the metadata store.
    record: u64,
    /// The last vote that this node has received.
    vote: Option<(Epoch, NodeId)>,
    /// Caches [`Self::key`] until the node changes.
    key: OnceCell<u64>,
}

impl Node {
    fn now(&self) -> Now {
        Now { mono: Mono(self.clock), wall_ms: WALL }
    }

    pub fn leads(&self) -> bool {
        self.status.role == Role::Primary
    }

    /// The epochs of all entries.
    pub fn log(&self) -> Vec<Epoch> {
        self.disk.log.iter().map(|e| e.position.epoch).collect()
    }

    pub fn last_durable(&self) -> (Epoch, Index) {
        (self.status.last.epoch, self.status.last.index)
    }

    /// Whether this node is a candidate that has not won yet.
    fn campaigns(&self, id: NodeId) -> bool {
        let voted = self.disk.hard.as_ref().and_then(|hard| hard.voted);
        voted == Some((self.status.epoch, id)) && self.status.configuration.epoch < self.status.epoch
    }

    /// A hash of all state that affects votes, commits and changes of the voters.
    fn key(&self) -> u64 {
        *self.key.get_or_init(|| self.compute_key())
    }

    fn compute_key(&self) -> u64 {
        let (mut hasher, status) = (FixedState::default().build_hasher(), &self.status);
        let c = &status.configuration;
        (status.epoch, c.version, c.primary, &c.in_sync, &c.replicas).hash(&mut hasher);
        let voted = self.disk.hard.as_ref().and_then(|hard| hard.voted);
        let is_current = |(epoch, _): &(Epoch, NodeId)| *epoch == status.epoch && c.epoch < status.epoch;
        (voted.filter(|(epoch, _)| *epoch == status.epoch), self.vote.filter(is_current)).hash(&mut hasher);
        (self.disk.log.len(), self.disk.data, self.boots, self.record).hash(&mut hasher);
        self.disk.log.iter().for_each(|e| e.position.epoch.hash(&mut hasher));
        self.leads().then_some(status.commit).hash(&mut hasher);
        status.peers.iter().for_each(|peer| peer.matched.max(status.commit).hash(&mut hasher));
        hasher.finish()
    }
}

/// How many events of each kind a path may still contain.
#[derive(Clone, Copy, Debug, Hash)]
pub struct Budget {
    /// The highest epoch that a path may reach.
    pub epochs: u64,
    /// Remaining number of changes to the list of replicas.
    pub changes: u8,
    pub writes: u8,
    pub restarts: u8,
    pub lost_disks: u8,
}

#[derive(Clone, Copy, Debug)]
pub enum Action {
    /// The first node, a primary or a candidate, exchanges messages with the second node until the state of either
    /// changes.
    Exchange(NodeId, NodeId),
    /// Like `Exchange`, but if the second node changes, its last response is lost.
    LoseResponse(NodeId, NodeId),
    /// Expires all promises and timeouts of the replica. A primary steps down. Any other replica campaigns for the
    /// epoch after the given one.
    Timeout(NodeId, Epoch),
    Write(NodeId),
    /// The first node, a primary, learns that the second node should leave or rejoin the group.
    Change(NodeId, NodeId),
    Restart(NodeId),
    LoseDisk(NodeId),
}

#[derive(Clone)]
pub struct State {
    pub nodes: [Rc<Node>; 3],
    /// Messages sent during the current action, each with its recipient. Messages that are still undelivered when the
    /// action ends are lost.
    sent: Vec<(NodeId, Message)>,
    budget: Budget,
    record: Rc<GroupConfiguration>,
    /// The incarnation that led each epoch.
    pub led: Vec<(Epoch, NodeId, u64)>,
    /// Epochs of the committed entries.
    pub committed: Vec<Epoch>,
    options: Rc<Options>,
    pub broken: Option<String>,
}

impl Model for State {
    type Action = Action;

    fn actions(&self) -> Vec<Action> {
        IDS.into_iter().flat_map(|id| self.actions_of(id)).collect()
    }

    fn after(&self, action: &Action) -> Result<Self, String> {
        let mut next = self.clone();
        match *action {
            Action::Exchange(id, peer) => next.exchange(id, peer, false),
            Action::LoseResponse(id, peer) => next.exchange(id, peer, true),
            Action::Timeout(id, newest) => next.time_out(id, newest),
            Action::Write(id) => next.write(id),
            Action::Change(primary, other) => next.change_replicas(primary, other),
            Action::Restart(id) => {
                next.budget.restarts -= 1;
                next.restart(id);
            }
            Action::LoseDisk(id) => {
                next.budget.lost_disks -= 1;
                next.change(id).disk = Rc::new(Disk::new(DataId(1_000 + id.0)));
                next.restart(id);
            }
        }
        next.sent = Vec::new();
        if next.options.mode == Mode::Raft {
            next.check_future();
        }
        next.broken.take().map_or(Ok(next), Err)
    }

    fn key(&self) -> u64 {
        let mut hasher = FixedState::default().build_hasher();
        self.nodes.iter().for_each(|node| node.key().hash(&mut hasher));
        (self.budget, &self.record.replicas, &self.led, &self.committed).hash(&mut hasher);
        hasher.finish()
    }
}

impl State {
    /// Creates the initial state from a world in which nothing is in flight.
    pub fn new(world: &World, budget: Budget) -> Self {
        let node = |node: &crate::world::node::Node| Node {
            core: node.core.clone().expect("all replicas must run"),
            disk: Rc::new(node.durable.clone()),
            status: Rc::new(node.status(world.time).expect("all replicas must run")),
            boots: 0,
            clock: node.now(world.time).mono.0,
            record: 0,
            vote: None,
            key: OnceCell::new(),
        };
        let nodes = IDS.map(|id| Rc::new(node(&world.nodes[&id])));
        let led = world.checks.epochs_led.iter();
        Self {
            committed: nodes[0].log(),
            nodes,
            sent: Vec::new(),
            budget,
            record: Rc::new(world.configuration.clone()),
            led: led.map(|(epoch, node)| (*epoch, *node, 0)).collect(),
            options: Rc::new(world.options.clone()),
            broken: None,
        }
    }

    pub fn node(&self, id: NodeId) -> &Rc<Node> {
        &self.nodes[id.0 as usize - 1]
    }

    fn change(&mut self, id: NodeId) -> &mut Node {
        let node = Rc::make_mut(&mut self.nodes[id.0 as usize - 1]);
        node.key.take();
        node
    }

    // ---- actions ----

    fn actions_of(&self, id: NodeId) -> Vec<Action> {
        let (node, budget) = (self.node(id), self.budget);
        let others = || IDS.into_iter().filter(move |other| *other != id);
        let mut actions = Vec::new();
        actions.extend((budget.restarts > 0).then_some(Action::Restart(id)));
        actions.extend((budget.lost_disks > 0).then_some(Action::LoseDisk(id)));
        if node.leads() || node.campaigns(id) {
            actions.extend(others().flat_map(|peer| [Action::LoseResponse(id, peer), Action::Exchange(id, peer)]));
        }
        if !node.leads() {
            // Add one `Timeout` action for each epoch from this replica's own to the newest. A candidate could learn of
            // any of these epochs from the replies to its canvasses.
            let newest = self.nodes.iter().map(|n| n.status.epoch.0).max().unwrap_or_default();
            let after = node.status.epoch.0..=newest.min(budget.epochs - 1);
            actions.extend(after.map(|epoch| Action::Timeout(id, Epoch(epoch))));
            return actions;
        }
        actions.push(Action::Timeout(id, node.status.epoch));
        actions.extend((budget.writes > 0 && node.status.ready).then_some(Action::Write(id)));
        actions.extend(others().filter(|_| budget.changes > 0).map(|other| Action::Change(id, other)));
        actions
    }

    fn exchange(&mut self, id: NodeId, peer: NodeId, loses_response: bool) {
        let before = [id, peer].map(|id| self.node(id).key());
        let has_changed = |state: &Self| [id, peer].map(|id| state.node(id).key()) != before;
        for _ in 0..ROUND_TRIPS {
            if self.sent.iter().all(|(to, _)| *to != peer) {
                self.change(id).clock += HEARTBEAT;
                self.step(id, Input::Tick { disk_healthy: true });
            }
            self.deliver(id, peer);
            let has_peer_changed = has_changed(self);
            if has_peer_changed && loses_response {
                return;
            }
            self.deliver(peer, id);
            if has_peer_changed || has_changed(self) {
                return;
            }
        }
    }

    /// Delivers the messages of the last step to one replica. Stops after the first message that changes the end of
    /// that replica's log.
    fn deliver(&mut self, from: NodeId, to: NodeId) {
        let last = self.node(to).status.last;
        for (_, message) in std::mem::take(&mut self.sent).into_iter().filter(|sent| sent.0 == to) {
            match message.body {
                // Advance the voter's clock, so that its promises have ended.
                Body::RequestVote { .. } => self.change(to).clock += LONG,
                Body::Vote { .. } => self.change(to).vote = Some((message.header.epoch, from)),
                Body::Canvass { .. } | Body::CanvassReply { .. } => continue,
                _ => {}
            }
            self.step(to, Input::Receive { from, message });
            if self.node(to).status.last != last {
                return;
            }
        }
    }

    /// Expires the replica's timeouts. The model always grants the pre-vote, because a pre-vote only prevents the
    /// disruption of a healthy epoch.
    fn time_out(&mut self, id: NodeId, newest: Epoch) {
        let before = self.node(id).status.clone();
        self.change(id).clock += LONG;
        self.step(id, Input::Tick { disk_healthy: true });
        for voter in before.configuration.in_sync.iter().filter(|m| m.node != id) {
            if before.role == Role::Primary || self.node(id).status.epoch > before.epoch {
                return;
            }
            let header = Header {
                mode_change: 0,
                epoch: newest,
                version: before.version,
                boot: BootId(0),
                data: voter.data,
                wall_ms: WALL,
            };
            let body = Body::CanvassReply { extent: LogExtent::default(), eligible: true, healthy: true };
            let (from, message) = (voter.node, Message { header, body });
            self.step(id, Input::Receive { from, message });
        }
    }

    fn write(&mut self, id: NodeId) {
        self.budget.writes -= 1;
        let commands = vec![Proposal {
            id: ProposalId(u64::from(self.budget.writes)),
            command: bytes::Bytes::from_static(b"x"),
            ends_doubt: false,
            transactional: false,
            protected: false,
        }];
        self.step(id, Input::Propose { commands });
    }

    fn change_replicas(&mut self, primary: NodeId, other: NodeId) {
        self.budget.changes -= 1;
        let mut record = (*self.record).clone();
        if record.replicas.contains(&other) {
            record.replicas.retain(|id| *id != other)
        } else {
            record.replicas.push(other)
        }
        record.replicas.sort_unstable();
        self.record = Rc::new(record.stored_in(self.record.store_version().next()));
        self.send_record(primary);
        self.step(primary, Input::Tick { disk_healthy: true });
    }

    fn send_record(&mut self, id: NodeId) {
        let configuration = (*self.record).clone();
        self.change(id).record = configuration.store_version().0;
        self.step(id, Input::Configuration { configuration });
    }

    fn restart(&mut self, id: NodeId) {
        let options = Options { node: id, ..(*self.options).clone() };
        let node = self.change(id);
        node.boots += 1;
        node.clock += LONG;
        let boot = BootId(1_000 * node.boots + id.0);
        node.core = OrderedReplica::new(options, node.disk.restored(boot), node.now());
        self.send_record(id);
        // The model has no older copies of disks. Answer the replica's canvasses at once, so that it skips no epochs.
        for from in IDS.into_iter().filter(|other| *other != id) {
            let header = Header { data: self.node(from).disk.data, wall_ms: WALL, ..Header::default() };
            let body = Body::CanvassReply {
                extent: LogExtent { asked_by: boot, ..LogExtent::default() },
                eligible: false,
                healthy: true,
            };
            let message = Message { header, body };
            self.step(id, Input::Receive { from, message });
        }
    }

    // ---- the runner of a core ----

    fn step(&mut self, id: NodeId, input: Input) {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            let node = self.change(id);
            let mut effects = Vec::new();
            node.core.step(node.now(), input, &mut effects);
            let status = node.core.status(node.now());
            let before = std::mem::replace(&mut node.status, Rc::new(status));
            if let Err(broken) = node.core.check_invariants() {
                self.fail(format!("{id}: {broken}"));
            }
            inputs.extend(effects.into_iter().filter_map(|effect| self.run(id, effect, &before.configuration.in_sync)));
        }
        self.check_primary(id);
    }

    /// Executes an effect. Returns the input that reports the effect's completion, if any. `before` lists the voters
    /// before the step.
    fn run(&mut self, id: NodeId, effect: Effect, before: &[Member]) -> Option<Input> {
        match effect {
            Effect::Write { id: through, change } => {
                match change {
                    LogChange::HardState(_) | LogChange::Append(_) | LogChange::Truncate { .. } => {
                        Rc::make_mut(&mut self.change(id).disk).apply(&change, None);
                    }
                    other => self.fail(format!("{id} must not need {other:?}")),
                }
                return Some(Input::Persisted { through });
            }
            Effect::Send { to, message, .. } => self.sent.push((to, message)),
            Effect::Commit { through } => {
                self.check_commit(id, through);
                return Some(Input::Applied { through });
            }
            Effect::Acknowledge { through, .. } => self.check_acknowledged(id, through, before),
            _ => {}
        }
        None
    }
}

//! A simulated cluster of protocol cores with minimal disks, network and metadata store. It has no clock of its own:
//! golden scripts or exhaustive searches drive it.

pub mod checks;
pub mod disk;
pub mod guarantees;
pub mod node;
mod recovery;
pub mod show;

use checks::Checks;
use disk::Disk;
use fulcrum_replication::ordered::OrderedReplica;
use fulcrum_replication::{
    CasId, CasOutcome, Effect, Input, LogChange, Message, Options, Proposal, ProposalId, Replica, SnapshotChunk,
    SnapshotMeta, Status, TransferId,
};
use fulcrum_types::{BootId, ConfigVersion, DataId, Entry, GroupConfiguration, Mode, ModeChange, NodeId, Now, Role};
use node::{Node, Standing};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// How the fake metadata store handles a compare-and-swap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metadata {
    /// Executes the compare-and-swap and reports the result.
    Up,
    /// Cannot be reached. The change does not happen, its outcome is unknown, and reads get no answer.
    Down,
    /// Answers reads, but loses the compare-and-swap. The change does not happen, and its outcome is unknown.
    SwapsLost,
    /// Executes the compare-and-swap, but the answer is lost.
    AnswersLost,
    /// Delays the compare-and-swap. The outcome is unknown, and the change can still succeed later.
    Late,
}

/// A compare-and-swap in flight: the node, its attempt, the expected version and the proposal.
pub type Swap = (NodeId, CasId, ConfigVersion, GroupConfiguration);

#[derive(Clone)]
pub struct World {
    pub options: Options,
    pub nodes: BTreeMap<NodeId, Node>,
    /// Real time in milliseconds. The nodes' clocks differ from it.
    pub time: u64,
    pub wires: BTreeMap<(NodeId, NodeId), VecDeque<Message>>,
    /// The newest commit notice of each link. It waits for [`Self::send_commit_notices`].
    commit_notices: BTreeMap<(NodeId, NodeId), Message>,
    /// Links that lose all messages in one direction.
    pub partitioned: BTreeSet<(NodeId, NodeId)>,
    /// Links that hold back all messages in one direction.
    pub held: BTreeSet<(NodeId, NodeId)>,
    pub configuration: GroupConfiguration,
    pub metadata: Metadata,
    /// Nodes that cannot reach the metadata store.
    pub blind: BTreeSet<NodeId>,
    /// Nodes whose requests reach the metadata store, but which receive no response.
    pub deaf: BTreeSet<NodeId>,
    /// Compare-and-swaps that can still take effect, although their nodes await no result.
    pub late: Vec<Swap>,
    /// Whether each message, compare-and-swap and response of the metadata store waits for its own command.
    pub is_manual: bool,
    /// Compare-and-swaps that wait for their command.
    pub swaps: Vec<Swap>,
    /// Snapshots that runners have taken, by sender, transfer and recipient.
    pub snapshots: BTreeMap<(NodeId, TransferId, NodeId), Disk>,
    /// Older copies of disks.
    pub copies: BTreeMap<NodeId, Disk>,
    pub trace: Vec<String>,
    /// Whether to record `trace`. Tracing takes most of a search's run time.
    pub tracing: bool,
    pub checks: Checks,
    pub ids: u64,
    pub delivered: u64,
}

impl World {
    pub fn new(options: Options, nodes: u64) -> Self {
        let replicas: Vec<NodeId> = (1..=nodes).map(NodeId).collect();
        let configuration = GroupConfiguration {
            version: ConfigVersion(1),
            replicas: replicas.clone(),
            ..GroupConfiguration::default()
        };
        let mut world = Self {
            options,
            nodes: BTreeMap::new(),
            time: 1_000_000,
            wires: BTreeMap::new(),
            commit_notices: BTreeMap::new(),
            partitioned: BTreeSet::new(),
            held: BTreeSet::new(),
            configuration,
            metadata: Metadata::Up,
            blind: BTreeSet::new(),
            deaf: BTreeSet::new(),
            late: Vec::new(),
            is_manual: false,
            swaps: Vec::new(),
            snapshots: BTreeMap::new(),
            copies: BTreeMap::new(),
            trace: Vec::new(),
            tracing: false,
            checks: Checks::default(),
            ids: 0,
            delivered: 0,
        };
        for id in replicas {
            world.nodes.insert(id, Node::new(id));
            world.wipe(id);
        }
        world
    }

    pub fn next_id(&mut self) -> u64 {
        self.ids += 1;
        self.ids
    }

    pub fn node_ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    pub fn say(&mut self, node: NodeId, what: impl std::fmt::Display) {
        if self.tracing {
            self.trace.push(format!("{node} {what}"));
        }
    }

    /// The mode in the newest configuration that a node knows.
    pub fn mode_of(&self, id: NodeId) -> Mode {
        let hard = self.nodes[&id].volatile.hard.as_ref();
        hard.map_or(self.options.mode, |hard| hard.configuration.mode(self.options.mode))
    }

    /// Requests a mode in the cluster map. Nodes learn of it when they start, or by [`Self::send_map`].
    pub fn request_mode(&mut self, to: Mode) {
        let number = ModeChange::number_of(self.options.mode_change) + 1;
        self.options.mode_change = Some(ModeChange { number, to });
    }

    pub fn send_map(&mut self, id: NodeId) {
        let (min_in_sync, mode_change) = (self.options.min_in_sync, self.options.mode_change);
        self.step(id, Input::Alter { min_in_sync, mode_change, wait_after_restart: self.options.wait_after_restart });
    }

    pub fn now(&self, id: NodeId) -> Now {
        self.nodes[&id].now(self.time)
    }

    /// Passes one input to a core, executes its effects and runs the checks.
    pub fn step(&mut self, id: NodeId, input: Input) {
        let now = self.now(id);
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let Some(core) = &mut node.core else { return };
        let mut effects = Vec::new();
        core.step(now, input, &mut effects);
        if let Err(broken) = core.check_invariants() {
            self.checks.fail(format!("{id}: {broken}"));
        }
        let after = core.status(now);
        let before = std::mem::replace(&mut node.standing, Standing::of(&after));
        for effect in effects {
            self.run(id, effect);
        }
        self.note_change(id, before, &after);
        self.apply(id);
        self.check_leases();
        self.check_votes_ended();
    }

    fn note_change(&mut self, id: NodeId, before: Standing, after: &Status) {
        if before.role != after.role || (after.role == Role::Primary && before.epoch != after.epoch) {
            self.say(id, format_args!("is {} in {}", after.role, after.epoch));
            self.checks.promotions.extend((after.role == Role::Primary).then_some(after.epoch));
        }
        if after.version != before.version && after.version.is_assigned_by_group() {
            self.say(id, format_args!("knows {}", show::configuration(&after.configuration)));
        }
        if after.ready && !before.ready {
            self.say(id, "has taken over");
        }
    }

    fn run(&mut self, id: NodeId, effect: Effect) {
        if self.tracing
            && let Some(line) = show::effect(&effect)
        {
            self.say(id, line);
        }
        match effect {
            Effect::Write { id: write, change } => {
                let mode = self.mode_of(id);
                if let Some(node) = self.nodes.get_mut(&id) {
                    let snapshot = staged_snapshot(node, &self.snapshots, &change);
                    self.checks.wrote(mode, id, &change);
                    node.volatile.apply(&change, snapshot.as_ref());
                    if matches!(change, LogChange::DropState { .. } | LogChange::InstallSnapshot { .. }) {
                        node.reads.clear();
                        node.commit = node.volatile.applied();
                    }
                    node.writes.push_back((write, change, snapshot));
                }
            }
            Effect::Send { to, message, after } => match self.nodes.get_mut(&id) {
                Some(node) if after.is_some_and(|w| w > node.durable_through) => {
                    node.outbox.push((after, to, message));
                }
                _ => self.transmit(id, to, message),
            },
            Effect::AnnounceCommit { to, message } => {
                self.commit_notices.insert((id, to), message);
            }
            Effect::Commit { through } => {
                let log: Vec<&Entry> = self.nodes[&id].volatile.history_to(through).collect();
                self.checks.committed(self.mode_of(id), id, through, &log);
                if let Some(node) = self.nodes.get_mut(&id) {
                    node.commit = node.commit.max(through);
                }
            }
            Effect::Proposed { .. } | Effect::ProposalRejected { .. } | Effect::Abandon { .. } => {}
            Effect::Acknowledge { through, by, .. } => self.acknowledged(id, through, &by),
            Effect::AcknowledgeAlone { at, by } => self.acknowledged_alone(id, &at, &by),
            Effect::AnswerRead { id: read, answer } => self.answered(id, read, answer),
            Effect::CompareAndSwap { attempt, expected, proposal } => {
                self.compare_and_swap(id, attempt, expected, proposal)
            }
            Effect::ReadConfiguration => {
                if self.metadata_for(id) != Metadata::Down && self.hears_store(id) {
                    let configuration = self.configuration.clone();
                    self.later(id, Input::Configuration { configuration });
                }
            }
            Effect::ReadLease { node } => {
                let gone = !self.is_manual && self.nodes.get(&node).is_none_or(|n| n.core.is_none());
                if gone && self.metadata_for(id) != Metadata::Down && self.hears_store(id) {
                    self.later(id, Input::LeaseGone { node });
                }
            }
            Effect::KeepEntries { after } => {
                self.nodes.entry(id).and_modify(|node| node.volatile.keep(after));
            }
            Effect::ReadEntries { to, first, .. } => {
                let entries = self.nodes[&id].volatile.read_kept(first);
                self.later(id, Input::Entries { to, entries });
            }
            Effect::SnapshotWanted { to, transfer } => {
                let snapshot = self.nodes[&id].volatile.clone();
                self.snapshots.insert((id, transfer, to), snapshot);
                self.snapshot_part(id, to, transfer, 0);
            }
            Effect::SnapshotNext { to, transfer, number, .. } => self.snapshot_part(id, to, transfer, number),
            Effect::SnapshotDone { .. } | Effect::Probation { .. } => {}
            Effect::SnapshotStage { transfer, chunk } => {
                let from = NodeId(u64::from(chunk.data.first().copied().unwrap_or_default()));
                if let Some(node) = self.nodes.get_mut(&id) {
                    node.staged = Some((from, transfer));
                }
            }
        }
    }

    /// Passes one of the three chunks of a snapshot to the sender's core. A simulated chunk contains only the sender's
    /// id, not the state. The recipient copies the state directly from `snapshots`.
    fn snapshot_part(&mut self, id: NodeId, to: NodeId, transfer: TransferId, number: u64) {
        let Some(snapshot) = self.snapshots.get(&(id, transfer, to)) else {
            return;
        };
        let meta = SnapshotMeta {
            position: snapshot.position_at(snapshot.applied()),
            time: snapshot.state.last().map(|e| e.time).unwrap_or_default(),
            epoch_starts: Vec::new(),
        };
        let chunk = SnapshotChunk {
            offer: None,
            number,
            data: bytes::Bytes::from(vec![id.0 as u8; 10]),
            last: (number == 2).then_some(meta),
        };
        if number <= 2 {
            self.later(id, Input::SnapshotPart { to, transfer, chunk });
        }
    }

    fn compare_and_swap(&mut self, id: NodeId, attempt: CasId, expected: ConfigVersion, proposal: GroupConfiguration) {
        let outcome = match self.metadata_for(id) {
            Metadata::Up if self.is_manual => return self.swaps.push((id, attempt, expected, proposal)),
            Metadata::Up => self.execute(expected, proposal),
            Metadata::Down | Metadata::SwapsLost => CasOutcome::Unknown,
            Metadata::AnswersLost => {
                self.execute(expected, proposal);
                CasOutcome::Unknown
            }
            Metadata::Late => {
                self.late.push((id, attempt, expected, proposal));
                CasOutcome::Unknown
            }
        };
        self.later(id, Input::CasOutcome { attempt, outcome });
    }

    /// Answers the oldest compare-and-swap of a node in a manual world. After a timeout, it can still take effect.
    pub fn answer_swap(&mut self, id: NodeId, is_timeout: bool) -> bool {
        let Some(at) = self.swaps.iter().position(|swap| swap.0 == id) else { return false };
        let (_, attempt, expected, proposal) = self.swaps.remove(at);
        let outcome = if is_timeout {
            self.late.push((id, attempt, expected, proposal));
            CasOutcome::Unknown
        } else {
            self.execute(expected, proposal)
        };
        self.later(id, Input::CasOutcome { attempt, outcome });
        true
    }

    fn metadata_for(&self, id: NodeId) -> Metadata {
        if self.blind.contains(&id) {
            return Metadata::Down;
        }
        if self.deaf.contains(&id) { Metadata::AnswersLost } else { self.metadata }
    }

    pub fn hears_store(&self, id: NodeId) -> bool {
        !self.blind.contains(&id) && !self.deaf.contains(&id)
    }

    /// Executes a compare-and-swap.
    pub fn execute(&mut self, expected: ConfigVersion, mut proposal: GroupConfiguration) -> CasOutcome {
        if self.configuration.store_version() != expected {
            return CasOutcome::Lost(self.configuration.clone());
        }
        if self.configuration.is_voting() && proposal.has_left_votes() {
            self.leave_votes(&proposal);
        }
        proposal = proposal.stored_in(expected.next());
        if let Some(broken) =
            checks::succession(self.configuration.mode(self.options.mode), &self.configuration, &proposal)
        {
            self.checks.fail(broken);
        }
        let is_async = |c: &GroupConfiguration| c.mode(self.options.mode).may_lose_writes();
        if let Some(primary) = proposal.primary.filter(|_| is_async(&self.configuration) && !is_async(&proposal)) {
            self.leave_async(primary);
        }
        self.configuration = proposal.clone();
        if self.tracing {
            self.trace.push(format!("metadata {}", show::configuration(&proposal)));
        }
        CasOutcome::Won(proposal)
    }

    fn later(&mut self, id: NodeId, input: Input) {
        if let Some(node) = self.nodes.get_mut(&id) {
            node.inbox.push_back(input);
        }
    }

    /// Reports the current configuration to all nodes that reach the metadata store.
    pub fn notify(&mut self) {
        let ids: Vec<_> = self.nodes.keys().copied().filter(|id| self.hears_store(*id)).collect();
        for id in ids {
            let configuration = self.configuration.clone();
            self.step(id, Input::Configuration { configuration });
        }
    }

    /// Delivers the runner's queued inputs to the core. These are snapshot chunks and the results of compare-and-swaps,
    /// configuration reads and node lease checks.
    pub fn drain_inbox(&mut self, id: NodeId) -> bool {
        let mut any = false;
        while let Some(input) = self.nodes.get_mut(&id).and_then(|n| n.inbox.pop_front()) {
            self.step(id, input);
            any = true;
        }
        any
    }

    /// Applies committed entries and evaluates the reads that waited for them.
    pub fn apply(&mut self, id: NodeId) {
        let Some(node) = self.nodes.get_mut(&id).filter(|n| n.core.is_some() && !n.apply_held) else {
            return;
        };
        let applied = node.volatile.applied();
        let reach = node.commit.min(node.volatile.last());
        if reach > applied {
            node.volatile.apply_to(reach);
            self.step(id, Input::Applied { through: reach });
        }
        self.evaluate_reads(id);
    }

    /// Completes the first `count` writes of a disk and sends the messages that waited for them.
    pub fn persist(&mut self, id: NodeId, count: usize) -> bool {
        let Some(node) = self.nodes.get_mut(&id) else {
            return false;
        };
        let count = count.min(node.writes.len());
        for (write, change, snapshot) in node.writes.drain(..count) {
            node.durable.apply(&change, snapshot.as_ref());
            node.durable_through = write;
        }
        node.durable.adopt_state(&node.volatile);
        let through = node.durable_through;
        let ready: Vec<_> = node.outbox.extract_if(.., |(after, ..)| after.is_none_or(|w| w <= through)).collect();
        for (_, to, message) in ready {
            self.transmit(id, to, message);
        }
        if count > 0 {
            self.step(id, Input::Persisted { through });
        }
        count > 0
    }

    pub fn send_commit_notices(&mut self) {
        for ((from, to), message) in std::mem::take(&mut self.commit_notices) {
            self.transmit(from, to, message);
        }
        self.settle();
    }

    fn transmit(&mut self, from: NodeId, to: NodeId, message: Message) {
        let wire = self.wires.entry((from, to)).or_default();
        let is_shown = self.tracing && wire.iter().all(|other| other.body != message.body);
        let line = is_shown.then(|| show::message(to, &message)).flatten();
        wire.push_back(message);
        if let Some(line) = line {
            self.say(from, line);
        }
    }

    /// Delivers the next message of a link. It is lost if the link is partitioned or the recipient is down.
    pub fn deliver(&mut self, from: NodeId, to: NodeId) -> bool {
        let Some(message) = self.wires.get_mut(&(from, to)).and_then(VecDeque::pop_front) else {
            return false;
        };
        self.delivered += 1;
        assert!(self.delivered < 100_000, "the nodes never stop exchanging messages: {from} -> {to} {message:?}");

        if !self.partitioned.contains(&(from, to)) {
            self.step(to, Input::Receive { from, message });
        }
        true
    }

    pub fn tick(&mut self, id: NodeId) {
        let disk_healthy = !self.nodes[&id].stalled;
        self.step(id, Input::Tick { disk_healthy });
    }

    pub fn propose(&mut self, id: NodeId, commands: &[&str]) {
        self.propose_as(id, commands, false);
    }

    /// Sends a write to every node. Only a primary accepts it.
    pub fn write(&mut self, command: &str) {
        for id in self.node_ids() {
            self.propose_as(id, &[command], command == checks::TRANSACTION_STEP);
        }
    }

    pub fn propose_as(&mut self, id: NodeId, commands: &[&str], ends_doubt: bool) {
        let commands: Vec<_> = commands
            .iter()
            .map(|command| Proposal {
                id: ProposalId(self.next_id()),
                command: bytes::Bytes::from(command.to_string()),
                ends_doubt,
                transactional: ends_doubt,
                protected: false,
            })
            .collect();
        self.step(id, Input::Propose { commands });
    }

    pub fn crash(&mut self, id: NodeId) {
        self.say(id, "crashes");
        self.checks.forget_reads(id);
        if let Some(node) = self.nodes.get_mut(&id) {
            node.crash();
        }
    }

    /// Tells all other nodes that they cannot connect to `node`.
    pub fn disconnect_all(&mut self, node: NodeId) {
        let others: Vec<_> = self.nodes.keys().copied().filter(|other| *other != node).collect();
        for other in others {
            self.step(other, Input::Disconnected { node });
        }
    }

    /// Empties a disk. The replica starts with a new data id.
    pub fn wipe(&mut self, id: NodeId) {
        self.say(id, "loses its disk");
        let data = DataId(100 * id.0 + self.next_id());
        if let Some(node) = self.nodes.get_mut(&id) {
            node.crash();
            node.durable = Disk::new(data);
            node.volatile = node.durable.clone();
        }
    }

    /// Copies the durable content of a disk.
    pub fn copy_disk(&mut self, id: NodeId) {
        let copy = self.nodes[&id].durable.clone();
        self.copies.insert(id, copy);
    }

    /// Reverts a disk to its saved copy. If `known` is set, the runner detects the reversion and assigns a new data id.
    pub fn revert_disk(&mut self, id: NodeId, known: bool) {
        let Some(copy) = self.copies.get(&id).cloned() else {
            return;
        };
        self.say(id, "reverts to an older copy of its disk");
        if !known {
            self.checks.on_old_disks.insert(id);
        }
        let data = DataId(100 * id.0 + self.next_id());
        if let Some(node) = self.nodes.get_mut(&id) {
            node.crash();
            node.durable = copy;
            if known {
                node.durable.data = data;
                node.durable.reverted = true;
            }
            node.volatile = node.durable.clone();
        }
    }

    /// Starts a node, unless it runs.
    pub fn boot(&mut self, id: NodeId) {
        if self.nodes[&id].core.is_none() {
            self.restart(id);
        }
    }

    pub fn restart(&mut self, id: NodeId) {
        self.say(id, "starts");
        self.late.extend(self.swaps.extract_if(.., |swap| swap.0 == id));
        let boot = BootId(self.next_id());
        let options = Options { node: id, ..self.options.clone() };
        let now = self.now(id);
        let Some(node) = self.nodes.get_mut(&id) else { return };
        node.crash();
        let core = OrderedReplica::new(options, node.durable.restored(boot), now);
        if let Err(broken) = core.check_invariants() {
            self.checks.fail(format!("{id} after a start: {broken}"));
        }
        node.standing = Standing::of(&core.status(now));
        node.core = Some(core);
        let configuration = self.configuration.clone();
        if self.metadata_for(id) != Metadata::Down {
            self.step(id, Input::Configuration { configuration });
        }
    }
}

fn staged_snapshot(
    node: &Node,
    snapshots: &BTreeMap<(NodeId, TransferId, NodeId), Disk>,
    change: &LogChange,
) -> Option<Disk> {
    let LogChange::InstallSnapshot { transfer, .. } = change else {
        return None;
    };
    let (from, staged) = node.staged?;
    assert_eq!(staged, *transfer, "only a staged snapshot can be installed");
    snapshots.get(&(from, staged, node.id)).cloned()
}

impl World {
    /// Lets disks and network finish all work. In a manual world, only the disks do. No time passes.
    pub fn settle(&mut self) {
        let ids: Vec<_> = self.nodes.keys().copied().collect();
        if self.is_manual {
            for id in ids {
                while !self.nodes[&id].slow && self.persist(id, usize::MAX) {}
            }
            return;
        }
        while !self.is_settled() {
            let mut any = false;
            for id in &ids {
                any |= self.drain_inbox(*id);
                let idle = self.nodes.get(id).is_some_and(|n| n.stalled || n.slow);
                any |= !idle && self.persist(*id, usize::MAX);
            }
            let links: Vec<_> = self.wires.keys().copied().filter(|l| !self.held.contains(l)).collect();
            for (from, to) in links {
                let count = self.wires.get(&(from, to)).map_or(0, VecDeque::len);
                for _ in 0..count {
                    any |= self.deliver(from, to);
                }
            }
            if !any {
                return;
            }
        }
    }

    fn is_settled(&self) -> bool {
        self.wires.values().all(VecDeque::is_empty) && !self.nodes.values().any(Node::has_work)
    }

    /// Runs the group until its next durable step: a disk completes one write, or the record in the metadata store
    /// changes. Returns `false` if there is none within 4 s.
    pub fn run_until_durable_step(&mut self) -> bool {
        let end = self.time + 4_000;
        let version = self.configuration.store_version();
        while self.configuration.store_version() == version {
            if self.deliver_any() {
                continue;
            }
            let is_writing = |node: &&Node| !node.writes.is_empty() && !node.stalled && !node.slow;
            if let Some(id) = self.nodes.values().find(is_writing).map(|node| node.id) {
                return self.persist(id, 1);
            }
            if self.time >= end {
                return false;
            }
            self.time += 25;
            self.node_ids().into_iter().for_each(|id| self.tick(id));
        }
        true
    }

    /// Delivers one message, or else the queued inputs of one node. Returns `false` if nothing waits.
    fn deliver_any(&mut self) -> bool {
        let link = self.wires.iter().find(|(link, wire)| !wire.is_empty() && !self.held.contains(link));
        match link.map(|(link, _)| *link) {
            Some((from, to)) => self.deliver(from, to),
            None => self.node_ids().into_iter().any(|id| self.drain_inbox(id)),
        }
    }

    /// Lets real time pass, in steps of at most 25 ms.
    pub fn pass(&mut self, ms: u64) {
        let end = self.time + ms;
        while self.time < end {
            self.jump(25.min(end - self.time));
        }
    }

    /// Lets real time pass in one step, after which each node ticks.
    pub fn jump(&mut self, ms: u64) {
        self.time += ms;
        let ids: Vec<_> = self.nodes.keys().copied().collect();
        for id in ids {
            self.tick(id);
            self.settle();
        }
    }
}

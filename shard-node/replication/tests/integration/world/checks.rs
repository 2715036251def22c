//! Checks that span the whole cluster.

use super::World;
use fulcrum_replication::{Input, LogChange, ReadAnswer, ReadId, ReadPermit, ReadWanted, Status};
use fulcrum_types::{
    ConfigVersion, Entry, Epoch, GroupConfiguration, Index, LossReports, Mode, ModeChange, NodeId, Payload,
    StalenessBasis,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A command that a group must not lose, even after it has changed to `async`.
pub const TRANSACTION_STEP: &str = "step";

#[derive(Clone, Default)]
pub struct Checks {
    pub broken: Vec<String>,
    /// Whether a forced start has taken place. Committed entries can then be missing, and a loss certificate records
    /// them.
    pub forced: bool,
    /// The committed history. All replicas must share it, except in `async`, where their histories can differ.
    pub history: Vec<Entry>,
    /// Acknowledged entries, and when they were acknowledged, in real time.
    pub acknowledged: BTreeMap<(Index, Epoch), u64>,
    /// Reads in flight: the node, the highest acknowledged index when the read arrived, and the requested consistency.
    pub reads: BTreeMap<ReadId, (NodeId, Index, ReadWanted)>,
    pub served: u64,
    /// Acknowledged entries that were already lost when the group left `async`.
    pub lost_in_async: BTreeSet<(Index, Epoch)>,
    pub epochs_led: BTreeMap<Epoch, NodeId>,
    /// One epoch for each time that a replica began to lead.
    pub promotions: Vec<Epoch>,
    /// In a manual world, a new read must reflect this index, even if only a node outside the world has committed it.
    pub committed_elsewhere: Index,
    /// For each change from `raft` or `paxos` to `sync`: its number, and the version of the last voting configuration.
    pub left_votes: Vec<(u64, ConfigVersion)>,
    /// The nodes that run on an older copy of their disk under their old data id.
    pub on_old_disks: BTreeSet<NodeId>,
    /// Whether a replica on such a disk may stop waiting for its peers, and lose entries with a record.
    pub may_lose_by_old_disk: bool,
    /// All no-ops that were appended. No client waits for one, so a loss certificate need not list it.
    pub noops: BTreeSet<(Index, Epoch)>,
}

impl Checks {
    pub fn fail(&mut self, what: String) {
        self.broken.push(what);
    }

    pub fn wrote(&mut self, mode: Mode, id: NodeId, change: &LogChange) {
        match change {
            // Except in `async`, only a forced start opens a certificate.
            LogChange::OpenCertificate { .. } if !mode.may_lose_writes() => self.forced = true,
            LogChange::Append(entries) => {
                let noops = entries.iter().filter(|e| e.payload == Payload::Noop);
                self.noops.extend(noops.map(|e| (e.position.index, e.position.epoch)));
                let noop = entries.iter().find(|e| e.payload == Payload::Noop);
                if let Some(noop) = noop {
                    self.epochs_led.entry(noop.position.epoch).or_insert(id);
                }
            }
            _ => {}
        }
    }

    /// Checks the entries that a replica commits. All replicas must commit the same ones. In `async`, this holds only
    /// up to the last [`TRANSACTION_STEP`].
    pub fn committed(&mut self, mode: Mode, id: NodeId, through: Index, mut log: &[&Entry]) {
        if log.last().map(|e| e.position.index) != Some(through) {
            self.fail(format!("{id} commits {through} beyond its log"));
        }
        if log.windows(2).any(|w| w[0].time > w[1].time) {
            self.fail(format!("{id}: replicated time goes back"));
        }
        if self.forced {
            return;
        }
        if mode.may_lose_writes() {
            let is_protected = |e: &&Entry| matches!(&e.payload, Payload::Command(c) if c == TRANSACTION_STEP);
            log = &log[..log.iter().rposition(is_protected).map_or(0, |at| at + 1)];
        }
        for (ours, theirs) in log.iter().zip(&self.history) {
            if *ours != theirs {
                self.fail(format!(
                    "{id} commits {}, but another replica has committed {} at this index",
                    ours.position, theirs.position
                ));
                return;
            }
        }
        let new = log.iter().skip(self.history.len());
        self.history.extend(new.copied().cloned());
    }

    pub fn forget_reads(&mut self, node: NodeId) {
        self.reads.retain(|_, (at, _, _)| *at != node);
    }

    /// Acknowledged entries with their acknowledgement times. Excludes entries lost in an `async` failover.
    fn surviving(&self) -> impl DoubleEndedIterator<Item = (&(Index, Epoch), &u64)> {
        self.acknowledged.iter().filter(|(at, _)| !self.lost_in_async.contains(at))
    }

    fn newest_acknowledged(&self) -> Index {
        self.surviving().next_back().map_or(Index::ZERO, |((index, _), _)| *index)
    }
}

/// Checks that configuration `new` may follow `old` in the metadata store. Returns a description of the violation, if
/// any.
pub fn succession(mode: Mode, old: &GroupConfiguration, new: &GroupConfiguration) -> Option<String> {
    if mode.is_voting() {
        let (old, new) = (old.version, new.version);
        return (new < old).then(|| format!("the record goes back from {old} to {new}"));
    }
    if new.epoch < old.epoch || new.epoch > old.epoch.next() {
        return Some(format!("epoch {} after {}", new.epoch, old.epoch));
    }
    if new.epoch == old.epoch && new.primary != old.primary {
        return Some("a primary changed without a new epoch".into());
    }
    let primary = new.in_sync.iter().find(|m| Some(m.node) == new.primary);
    if primary.is_none() {
        return Some("the primary is not in the in-sync set".into());
    }
    None
}

impl World {
    /// Records that the metadata store takes over the elections. Every member must hold all committed entries.
    pub fn leave_votes(&mut self, proposal: &GroupConfiguration) {
        let number = ModeChange::number_of(proposal.mode_change);
        self.checks.left_votes.push((number, proposal.version));
        let committed = self.checks.history.last().map(|entry| entry.position);
        for member in &proposal.in_sync {
            let disk = &self.nodes[&member.node].durable;
            if let Some(position) = committed.filter(|at| disk.data == member.data && !disk.holds(*at)) {
                let node = member.node;
                self.checks.fail(format!("the group changes to sync, but {node} lacks {position}"));
            }
        }
        self.check_votes_ended();
    }

    /// Checks that votes produce no configuration after the one from which the metadata store took over.
    pub fn check_votes_ended(&mut self) {
        let Some((number, last)) = self.checks.left_votes.last().copied() else {
            return;
        };
        let is_rival = |c: &GroupConfiguration| c.version > last && ModeChange::number_of(c.mode_change) < number;
        let mut known = self.nodes.values().filter_map(|node| node.volatile.hard.as_ref());
        if known.any(|hard| is_rival(&hard.configuration)) {
            self.checks.fail("the group still votes, although the metadata store has taken over".into());
        }
    }

    /// Records which acknowledged entries the primary lacks when its group leaves `async`.
    pub fn leave_async(&mut self, primary: NodeId) {
        let log = self.nodes[&primary].volatile.history_to(Index(u64::MAX));
        let kept: BTreeSet<_> = log.map(|e| (e.position.index, e.position.epoch)).collect();
        let lost = self.checks.acknowledged.keys().filter(|at| !kept.contains(at));
        self.checks.lost_in_async = lost.copied().collect();
        // Lower the index that each pending read must see, because reads that began in `async` need not see the lost
        // entries.
        let newest = self.checks.newest_acknowledged();
        self.checks.reads.values_mut().for_each(|(_, seen, _)| *seen = newest.min(*seen));
    }

    /// Returns all opened loss certificates. Each has the old epoch, the new epoch, and whether the records on all
    /// disks together determine what was lost. Ignores the disk of node `without`, if given.
    pub fn certificates(&self, without: Option<NodeId>) -> Vec<(Epoch, Epoch, bool)> {
        let disks = || self.nodes.values().filter(|n| Some(n.id) != without).map(|n| &n.volatile);
        let mut reports = LossReports::default();
        for change in disks().flat_map(|disk| &disk.certificates) {
            match change {
                LogChange::OpenCertificate { old_epoch, deposed, .. } => {
                    deposed.iter().for_each(|by| reports.won(*old_epoch, *by));
                }
                LogChange::Diverged(record) if record.complete => reports.reported(record.old_epoch, record.new_epoch),
                LogChange::EmptyEpoch { epoch } => reports.empty(*epoch),
                LogChange::EpochNeverLed { member, first, last, before } => {
                    reports.never_led(*member, *first, *last);
                    before.iter().for_each(|by| reports.won(first.prev(), *by));
                }
                _ => {}
            }
        }
        let written = self.nodes.values().flat_map(|node| &node.volatile.certificates);
        let opened = written.filter_map(|change| match change {
            LogChange::OpenCertificate { old_epoch, new_epoch, .. } => {
                Some((*old_epoch, *new_epoch, reports.extent_known(*new_epoch)))
            }
            _ => None,
        });
        opened.collect()
    }

    /// Checks proposals that the primary acknowledged out of order because they resolve in-doubt transactions. They
    /// must be committed, and durable on the nodes in `by`.
    pub fn acknowledged_alone(&mut self, id: NodeId, at: &[Index], by: &[NodeId]) {
        for index in at {
            if *index > self.nodes[&id].commit {
                self.checks.fail(format!("{id} acknowledges {index}, which is not committed"));
            }
            let position = self.nodes[&id].volatile.history_to(*index).next_back().map(|entry| entry.position);
            let lacking = by.iter().find(|node| !position.is_some_and(|at| self.nodes[node].durable.holds(at)));
            if let Some(node) = lacking {
                self.checks.fail(format!("{id} reports {index} as durable on {node}, but it is not"));
            }
        }
    }

    pub fn acknowledged(&mut self, id: NodeId, through: Index, by: &[NodeId]) {
        let last = self.nodes[&id].volatile.history_to(through).next_back();
        for node in by {
            let durable = &self.nodes[node].durable;
            // Skip a node that has since lost its disk.
            let listed = self.configuration.in_sync.iter().any(|m| m.node == *node && m.data == durable.data);
            if let Some(last) = last
                && listed
                && !self.checks.on_old_disks.contains(node)
                && !durable.holds(last.position)
            {
                self.checks.fail(format!("{id} reports {} as durable on {node}, but it is not", last.position));
            }
        }
        if by.len() < self.options.min_in_sync && !self.mode_of(id).may_lose_writes() {
            self.checks.fail(format!("{id} acknowledges {through} with only {} copies", by.len()));
        }
        let epoch = self.nodes[&id].standing.epoch;
        // A deposed primary may still acknowledge an entry that all members held before the newer epoch began. That is
        // safe, because the new primary keeps the entry. Fail only if a newer epoch has acknowledged one of its own
        // entries at or below the same index.
        let mut newer = self.checks.acknowledged.keys().filter(|(_, e)| *e > epoch);
        if let Some((index, newer)) = newer.find(|(i, _)| *i <= through).copied()
            && !self.checks.forced
        {
            self.checks.fail(format!("{id} acknowledges {through}, although {newer} has acknowledged {index}"));
        }
        self.note_acknowledged(id, epoch, through);
    }

    /// Records the entries of the primary's epoch. No other entry may be acknowledged at one of their indexes.
    fn note_acknowledged(&mut self, id: NodeId, epoch: Epoch, through: Index) {
        let may_have_rivals = self.mode_of(id).may_lose_writes() || self.checks.forced;
        let checks = &mut self.checks;
        let newest_first = || self.nodes[&id].volatile.history_to(through).rev().map(|e| e.position);
        let own = || newest_first().take_while(|at| at.epoch == epoch).map(|at| at.index);
        let (Some(last), Some(first)) = (own().next(), own().last()) else { return };

        let mut same_indexes = checks.acknowledged.range((first, Epoch::ZERO)..(last.next(), Epoch::ZERO));
        let rival = same_indexes.find(|(at, _)| at.1 != epoch && !checks.lost_in_async.contains(at));
        if let Some((&rival, _)) = rival.filter(|_| !may_have_rivals) {
            checks.fail(format!("{rival:?} and {:?} were both acknowledged", (rival.0, epoch)));
        }

        for index in own() {
            if checks.acknowledged.contains_key(&(index, epoch)) {
                return;
            }
            checks.acknowledged.insert((index, epoch), self.time);
        }
    }

    /// Checks that at most one replica has a lease. Two lease holders could serve reads, or acknowledge writes in
    /// `async`, at the same time.
    pub fn check_leases(&mut self) {
        let ready = || self.nodes.values().filter(|n| n.standing.ready);
        if ready().count() < 2 {
            return;
        }

        let holds = |s: Status| s.lease_left.is_some();
        let holders: Vec<_> = ready().filter(|n| n.status(self.time).is_some_and(holds)).map(|n| n.id).collect();
        if holders.len() > 1 && !self.checks.forced {
            self.checks.fail(format!("{holders:?} hold a lease at once"));
        }
    }

    pub fn read(&mut self, id: NodeId, wanted: ReadWanted) {
        let read = ReadId(self.next_id());
        let mut seen = self.checks.newest_acknowledged();
        if self.is_manual {
            seen = self.checks.committed_elsewhere.max(Index(self.checks.history.len() as u64));
        }
        self.checks.reads.insert(read, (id, seen, wanted.clone()));
        self.step(id, Input::Read { id: read, wanted });
    }

    pub fn answered(&mut self, id: NodeId, read: ReadId, answer: ReadAnswer) {
        match answer {
            ReadAnswer::Permit(permit) => {
                if let Some(node) = self.nodes.get_mut(&id) {
                    node.reads.insert(read, permit);
                }
            }
            ReadAnswer::Rejected(_) => {
                self.checks.reads.remove(&read);
            }
        }
    }

    /// Evaluates reads once their index is applied. Checks the lease again, and compares the result with the
    /// acknowledged entries.
    pub fn evaluate_reads(&mut self, id: NodeId) {
        let now = self.now(id).mono;
        let Some(node) = self.nodes.get_mut(&id).filter(|n| !n.apply_held) else {
            return;
        };
        let applied = node.volatile.applied();
        let due: Vec<_> = node.reads.iter().filter(|(_, p)| p.at <= applied).map(|(r, p)| (*r, p.clone())).collect();
        for (read, permit) in due {
            if let Some(node) = self.nodes.get_mut(&id) {
                node.reads.remove(&read);
            }
            let Some((_, seen, wanted)) = self.checks.reads.get(&read).cloned() else {
                continue;
            };
            if permit.recheck_before.is_some_and(|until| now >= until) {
                self.say(id, "asks for a new permit: the lease expired");
                self.step(id, Input::Read { id: read, wanted });
                continue;
            }
            self.checks.reads.remove(&read);
            self.checks.served += 1;
            self.judge(id, applied, seen, &wanted, &permit);
        }
    }

    /// The holder of a read lease must have every entry that any replica has committed.
    fn judge_read_lease(&mut self, id: NodeId) {
        let Some(committed) = self.checks.history.last().map(|entry| entry.position) else { return };
        if !self.nodes[&id].volatile.holds(committed) {
            self.checks.fail(format!("{id} served a local read, although it lacks the committed entry {committed}"));
        }
    }

    fn judge(&mut self, id: NodeId, applied: Index, seen: Index, wanted: &ReadWanted, permit: &ReadPermit) {
        let now = self.now(id).mono;
        if let ReadWanted::Session(Some(position)) = wanted
            && !self.nodes[&id].volatile.state.iter().any(|e| e.position == *position)
        {
            self.checks
                .fail(format!("{id} served a session from a state without {position}, which the session has seen"));
        }
        if self.mode_of(id).may_lose_writes() || self.checks.forced {
            return;
        }
        if permit.basis == StalenessBasis::ReadLease {
            return self.judge_read_lease(id);
        }
        if matches!(wanted, ReadWanted::Linearizable | ReadWanted::Local | ReadWanted::Session(None)) && applied < seen
        {
            self.checks.fail(format!("{id} served a read at {applied}, although {seen} had been acknowledged before"));
        }
        let Some(fresh) = permit.fresh_as_of else { return };
        let age = now.since(fresh);
        let bound = age + age * permit.drift_ppm / 1_000_000;
        // Add slack, because the node's clock can differ from real time by the drift bound.
        let slack = Duration::from_millis(2) + bound * self.options.drift_ppm / 1_000_000;
        let before = self.time.saturating_sub((bound + slack).as_millis() as u64 + 1);
        let missed = self.checks.surviving().find(|((i, _), at)| *i > applied && **at <= before);
        if let Some(((index, _), at)) = missed {
            let late = self.time - at;
            self.checks.fail(format!("{id} proved {bound:?} but lacks {index}, acknowledged {late} ms ago"));
        }
    }
}

//! Which replicas count for a quorum, and how the set of replicas changes.
//!
//! One invariant makes quorums intersect: *at most N - W ready members lack an acknowledged write.* A member is a
//! replica in `in_sync`. These rules keep the invariant:
//!
//! 1. While there are more than N members, a write needs as many more acknowledgements.
//! 2. A replica with new data first takes over the data of N - W + 1 ready members, and then becomes a member.
//! 3. It is ready once it has done that again, with members that knew about its admission. Responses carry the
//!    configuration, so a write that these members store later is counted under the new configuration.
//! 4. After a removal, writes wait until the replicas that may not know about it are too few for a quorum.
//! 5. With W = 1, a member can have the only copy of a write. It leaves `in_sync` itself, after it has handed over.
//! 6. A restarted member may run on an older disk, or have a wrong wall clock. It therefore repeats step 3. It stops
//!    waiting after `silent_after`, unless it has dropped a tail or has the option `wait_after_restart`.

use super::clock::Clock;
use super::contract::Effect;
use super::core::{Core, Step};
use super::message::{Membership, Report, Responder};
use super::peers::Peer;
use fulcrum_types::{ConfigVersion, DataId, Member, Mono, NodeId, WriteId};
use std::time::Duration;

/// What a replica remembers about its membership until it stops.
#[derive(Debug)]
pub(super) struct Joining {
    /// The replicas of the group when it had no members. The group had acknowledged no write then, so this replica can
    /// have lost none.
    founders: Option<Vec<NodeId>>,
    /// Reports count for the takeover if their probes were sent from this time on.
    since: Mono,
    /// The first configuration in which the replica saw itself as a member since then.
    admitted_in: Option<ConfigVersion>,
    asked: Option<Mono>,
    /// The write that stores the current configuration.
    write: WriteId,
    /// When the last replica was removed, when a removed one last supplied writes, or when this core started.
    pub removed_at: Mono,
    /// The clock after the last write that a leaving replica has acknowledged.
    left_with: Option<Clock>,
}

impl Joining {
    pub(super) fn new(now: Mono) -> Self {
        Self {
            founders: None,
            since: now,
            admitted_in: None,
            asked: None,
            write: WriteId(1),
            removed_at: now,
            left_with: None,
        }
    }
}

impl Membership {
    fn nodes(&self) -> Vec<NodeId> {
        let members = self.in_sync.iter().map(|member| member.node);
        let mut nodes: Vec<_> = members.chain(self.replicas.iter().copied()).collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }
}

impl Core {
    /// Takes a configuration from the metadata store.
    pub(super) fn configure(&mut self, step: &mut Step<'_>, membership: Membership) {
        if membership.in_sync.is_empty() && membership.version >= self.state.membership.version {
            self.joining.founders = Some(membership.replicas.clone());
        }
        self.adopt(step, membership);
        self.join(step);
    }

    /// Takes a configuration if it is newer than the current one.
    pub(super) fn adopt(&mut self, step: &mut Step<'_>, membership: Membership) {
        let old = &self.state.membership;
        if membership.version < old.version || (membership.version == old.version && !old.replicas.is_empty()) {
            return;
        }
        let (now, nodes) = (step.now.mono, membership.nodes());
        let removed: Vec<_> = self.others.iter().copied().filter(|node| !nodes.contains(node)).collect();
        removed.iter().for_each(|node| self.peer(*node).forget_reports());
        let (was_removed, was_in_sync) = (self.is_removed(), self.is_in_sync(self.options.node));
        self.state.departed.retain(|node| !nodes.contains(node));
        if !removed.is_empty() {
            self.state.departed.extend(removed);
            self.state.removal = membership.version;
            self.joining.removed_at = now;
        }
        let begins_timeline = membership.timeline > self.state.membership.timeline;
        self.state.membership = membership;
        self.joining.left_with = None;
        self.disk.dirty = true;
        self.joining.write = self.disk.barrier();
        self.follow_timeline();
        if was_removed || (was_in_sync && !self.is_in_sync(self.options.node)) {
            // The group may seal and retire actors without this replica.
            self.state.sealed = self.state.clean();
            self.peers.values_mut().for_each(Peer::forget_reports);
        }
        // Reports from before a new timeline must not admit a replica whose data is not part of that timeline.
        if (self.has_been_ready() || begins_timeline) && !self.is_member(self.options.node, self.state.data) {
            self.start_joining(now);
        }
        if self.is_in_sync(self.options.node) && !self.is_member(self.options.node, self.state.data) {
            // The configuration without members was outdated, and this replica has lost data.
            self.joining.founders = None;
        }
        self.list_peers(now);
        self.last_round = None;
        self.start_round(now);
        self.join(step);
    }

    pub(super) fn list_peers(&mut self, now: Mono) {
        self.others = self.state.membership.nodes();
        self.others.retain(|node| *node != self.options.node);
        for node in self.partners() {
            self.peer(node).heard.get_or_insert(now);
        }
    }

    /// The replicas with which this replica compares its clock.
    pub(super) fn partners(&self) -> Vec<NodeId> {
        [&self.others[..], &self.state.departed].concat()
    }

    /// The replica may lack acknowledged writes. It stops counting until it has taken over the data again.
    pub(super) fn start_joining(&mut self, now: Mono) {
        (self.state.ready, self.state.is_resuming) = (false, false);
        self.cancel_attempts();
        self.disk.dirty = true;
        self.joining.since = now;
        self.joining.write = self.disk.barrier();
        (self.joining.founders, self.joining.admitted_in) = (None, None);
    }

    /// Whether the replica is ready, or only waits for its peers after a start.
    pub(super) fn has_been_ready(&self) -> bool {
        self.state.ready || self.state.is_resuming
    }

    /// Takes the next step towards being ready, if one is possible.
    pub(super) fn join(&mut self, step: &mut Step<'_>) {
        if !self.options.wait_after_restart && step.now.mono.since(self.started) >= self.options.silent_after {
            self.state.ready |= std::mem::take(&mut self.state.is_resuming);
        }
        if self.state.ready || self.is_removed() || self.state.discarding {
            return;
        }
        let (now, membership) = (step.now.mono, &self.state.membership);
        let is_founder = self.joining.founders.as_ref() == Some(&membership.replicas);
        let is_member = self.is_member(self.options.node, self.state.data);
        if self.is_leaving() && !is_member {
            return;
        }
        self.joining.admitted_in = is_member.then(|| self.joining.admitted_in.unwrap_or(membership.version));
        let version = self.joining.admitted_in.unwrap_or(ConfigVersion::ZERO);
        if !(is_founder || self.has_taken_over(version)) || !self.settle_copies(now) {
            return;
        }
        let is_stored = self.disk.persisted >= self.joining.write;
        if is_member {
            self.state.ready = self.activate_timeline(is_stored);
            self.state.is_resuming &= !self.state.ready;
            self.disk.dirty |= self.state.ready;
            return;
        }
        let is_due = self.joining.asked.is_none_or(|at| now.since(at) >= self.options.retry_after);
        if is_due && is_stored {
            self.joining.asked = Some(now);
            step.effects.extend(self.admission());
        }
    }

    /// Whether the replica has everything that enough members had when they knew the configuration `version`.
    fn has_taken_over(&self, version: ConfigVersion) -> bool {
        let awaits_admissions = version > ConfigVersion::ZERO && !self.state.timelines.is_active();
        let (mut all, mut ready) = (true, 0);
        for (node, report) in self.member_reports() {
            let report = report.filter(|r| r.probe.sent >= self.joining.since && r.responder.version >= version);
            all &= report.is_some_and(|report| !awaits_admissions || self.is_member(node, report.responder.data));
            ready += usize::from(report.is_some_and(|report| self.counts_for_reads(node, report.responder)));
        }
        // With W = 1, a replica that replaces a lost one cannot wait for the lost one.
        let others = self.options.replication_factor.saturating_sub(1).max(1);
        all || ready >= (self.may_lack() + 1).min(others)
    }

    /// The other members, each with the newest report whose writes this replica has.
    pub(super) fn member_reports(&self) -> impl Iterator<Item = (NodeId, Option<&Report>)> {
        let nodes = self.state.membership.in_sync.iter().map(|member| member.node);
        let others = nodes.filter(|node| *node != self.options.node);
        others.map(|node| (node, self.peers.get(&node).and_then(|peer| peer.covered.as_ref())))
    }

    pub(super) fn tick_membership(&mut self, step: &mut Step<'_>) {
        self.join(step);
        self.leave(step);
        let version = self.state.removal;
        let members = &self.state.membership.in_sync;
        if version > ConfigVersion::ZERO && members.iter().all(|member| self.knows(member.node, version)) {
            self.state.removal = ConfigVersion::ZERO;
            self.disk.dirty = true;
        }
        if self.state.removal > ConfigVersion::ZERO || self.state.departed.is_empty() {
            return;
        }
        // A removed replica accepts no writes once it knows a configuration without itself.
        let is_late = step.now.mono.since(self.joining.removed_at) >= self.options.hand_over_within;
        let version = self.state.membership.version;
        let is_done = |node: &NodeId| {
            let report = self.peers.get(node).and_then(|peer| peer.covered.as_ref());
            is_late || report.is_some_and(|report| report.responder.version >= version)
        };
        if self.state.departed.iter().all(is_done) {
            self.state.departed.iter().for_each(|node| drop(self.peers.remove(node)));
            self.state.departed.clear();
            self.disk.dirty = true;
        }
    }

    /// Whether placement has asked this member to leave. It then acknowledges no more writes.
    pub(super) fn is_leaving(&self) -> bool {
        !self.state.membership.replicas.contains(&self.options.node) && self.is_in_sync(self.options.node)
    }

    /// Leaves the in-sync set once the members that stay have all writes that this replica may have acknowledged.
    fn leave(&mut self, step: &mut Step<'_>) {
        if !self.is_leaving() || (self.joining.left_with.is_none() && self.state.has_unlisted) {
            return;
        }
        let (membership, clock) = (&self.state.membership, &self.state.clock);
        let own = self.joining.left_with.get_or_insert_with(|| clock.clone());
        let has_all = |member: &Member| {
            let report = self.peers.get(&member.node).and_then(Peer::latest);
            report.is_some_and(|report| report.responder.data == member.data && report.clock.includes(own))
        };
        let stays = |member: &&Member| membership.replicas.contains(&member.node);
        let mut staying = membership.in_sync.iter().filter(stays).peekable();
        let has_handed_over = staying.peek().is_some() && staying.all(has_all);
        // A replica that has lost its data cannot be admitted again, and the others may be waiting for that.
        if has_handed_over || !self.is_member(self.options.node, self.state.data) {
            step.effects.push(Effect::Leave(membership.version));
        }
    }

    /// Whether a replica is known to have this configuration or a newer one on its disk.
    fn knows(&self, node: NodeId, version: ConfigVersion) -> bool {
        if node == self.options.node {
            self.disk.persisted >= self.joining.write
        } else {
            self.peers.get(&node).is_some_and(|peer| peer.durable_version >= version)
        }
    }

    /// Whether replicas that do not know about a removal could still form a quorum that misses a new write.
    pub(super) fn is_fenced(&self) -> bool {
        let version = self.state.removal;
        if version == ConfigVersion::ZERO || self.options.write_quorum == 1 {
            return false;
        }
        let members = self.state.membership.in_sync.iter();
        let unaware = members.filter(|member| !self.knows(member.node, version)).count();
        let departed = self.state.departed.iter().filter(|node| !self.knows(**node, version));
        unaware > 0 && unaware + departed.count() > self.may_lack()
    }

    /// Whether a write must be durable on this replica before it is acknowledged. With W = 1, a new member could
    /// otherwise have the only copy. A crash would make this replica forget that member, and its reads miss the write.
    pub(super) fn needs_own_copy(&self) -> bool {
        self.options.write_quorum == 1 && !self.knows(self.options.node, self.state.membership.version)
    }

    pub(super) fn is_removed(&self) -> bool {
        !self.state.membership.replicas.contains(&self.options.node) && !self.is_in_sync(self.options.node)
    }

    pub(super) fn has_handed_over(&self) -> bool {
        let has_all = |member: &Member| {
            let report = self.peers.get(&member.node).and_then(|peer| peer.latest());
            report.is_some_and(|report| report.clock.includes(&self.state.clock))
        };
        let members = &self.state.membership.in_sync;
        self.is_removed() && !members.is_empty() && members.iter().all(has_all)
    }

    pub(super) fn is_in_sync(&self, node: NodeId) -> bool {
        self.state.membership.in_sync.iter().any(|member| member.node == node)
    }

    pub(super) fn is_member(&self, node: NodeId, data: DataId) -> bool {
        self.state.membership.in_sync.contains(&Member { node, data })
    }

    pub(super) fn counts_for_reads(&self, node: NodeId, responder: Responder) -> bool {
        responder.ready && self.is_member(node, responder.data)
    }

    /// Number of members that answer, including this replica.
    pub(super) fn reachable(&self) -> usize {
        let members = self.state.membership.in_sync.iter();
        members.filter(|member| self.is_reachable(member.node)).count()
    }

    /// N - W.
    fn may_lack(&self) -> usize {
        self.options.replication_factor.saturating_sub(self.options.write_quorum)
    }

    fn extra_members(&self) -> usize {
        let members = self.state.membership.in_sync.len();
        members.saturating_sub(self.options.replication_factor)
    }

    /// Number of members that must store a write. With W = 1, one replica is always enough, and reads need more.
    pub(super) fn write_quorum(&self) -> usize {
        if self.options.write_quorum == 1 {
            self.options.write_quorum
        } else {
            self.options.write_quorum + self.extra_members()
        }
    }

    /// Number of members that must answer a session read.
    pub(super) fn read_quorum(&self) -> usize {
        if self.options.write_quorum == 1 && self.options.read_quorum > self.may_lack() {
            self.options.read_quorum + self.extra_members()
        } else {
            self.options.read_quorum
        }
    }

    /// So many ready members together have every acknowledged write. `None` while a removed replica may have the only
    /// copy of one.
    ///
    /// One member alone proves nothing if there are others, because it may not know that it was removed.
    pub(super) fn complete_quorum(&self) -> Option<usize> {
        // In a new group, other replicas may have become members meanwhile.
        let replicas = (self.others.len() + 1).min(self.options.replication_factor);
        let members = self.state.membership.in_sync.len().max(replicas);
        match self.options.write_quorum {
            1 => self.state.departed.is_empty().then_some(members),
            _ => Some((self.may_lack() + 1).max(2).min(members)),
        }
    }

    /// The replica has every write that was acknowledged before this time.
    pub(super) fn fresh_at(&self, now: Mono) -> Option<Mono> {
        let needed = self.complete_quorum().filter(|_| self.state.ready)?;
        let Some(last) = needed.checked_sub(2) else {
            return Some(now);
        };
        let counted = |(node, report): (NodeId, Option<&Report>)| {
            let report = report?;
            self.counts_for_reads(node, report.responder).then_some(report.probe.sent)
        };
        let mut times: Vec<Mono> = self.member_reports().filter_map(counted).collect();
        times.sort_unstable_by(|a, b| b.cmp(a));
        times.get(last).copied()
    }

    /// The longest time that can have passed since `at`, on any clock.
    pub(super) fn staleness(&self, now: Mono, at: Mono) -> Duration {
        self.options.with_drift(now.since(at))
    }
}

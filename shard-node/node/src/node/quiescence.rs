//! Quiescence: idle groups share one heartbeat between two nodes, and their replicas get no ticks.
//!
//! **Guarantees.** Leases, promises, staleness bounds and failover times are the same as with separate heartbeats. One
//! exception: when a group becomes quiescent, its staleness bound can grow once by one heartbeat interval.
//!
//! **Protocol.**
//! 1. A primary becomes quiescent if it is idle and has had no request for [`NodeSettings::quiesce_after`].
//! 2. In each heartbeat interval, its node sends each peer one [`NodeHeartbeat`] that lists the quiescent groups.
//! 3. The peer acknowledges each group whose backup is in the listed state. That backup becomes quiescent, too.
//! 4. Both nodes keep only the newest message per group and peer. Any event resumes the replica, which first
//!    receives these messages.
//!
//! A replica also resumes if a peer is disconnected or [silent](Idle::is_silent). All replicas resume after a change of
//! the cluster map, after a step of a wall clock, and while the disk is unhealthy. Elections, changes of the members
//! and all other work thus use the ordinary protocol.
//!
//! The promises of a quiescent backup all have the same length, so the newest one ends last. If the round trip grows
//! beyond that length, the primary loses its lease, resumes and measures the round trip again.
//!
//! **Source.** CockroachDB quiesces idle ranges, and sends their merged heartbeats with range id 0.
//!
//! [`NodeSettings::quiesce_after`]: super::NodeSettings::quiesce_after

use super::Node;
use crate::event::Output;
use fulcrum_replication::ordered::Body;
use fulcrum_replication::{Contact, Header, Idle, IdleState, Input, ListedGroup, Message, NodeHeartbeat};
use fulcrum_types::{BootId, GroupId, Mono, NodeId, Now};
use std::collections::BTreeMap;
use std::time::Duration;

/// The group id of messages between nodes. No group has this id.
const NO_GROUP: GroupId = GroupId::ZERO;
/// A wall clock has stepped if it has moved by more than this relative to the monotonic clock of its node.
const WALL_STEP_MS: u64 = 250;
/// Longest interval between two checks for idle primaries.
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// Which replicas of a node are active, and which are quiescent.
#[derive(Default)]
pub(super) struct Quiescence {
    /// The active replicas. The value is the time of the last event. Messages from other replicas do not count.
    pub(super) active: BTreeMap<GroupId, Mono>,
    quiescent: BTreeMap<GroupId, Quiescent>,
    /// The incarnation and clock in the last acknowledgement of each peer.
    acknowledged: BTreeMap<NodeId, (BootId, Mono)>,
    /// Wall clock minus monotonic clock of this node and its peers, in milliseconds.
    wall_offsets: BTreeMap<NodeId, i128>,
    next_check: Mono,
    next_heartbeat: Mono,
    next_resume: Mono,
    /// Whether a replica has become quiescent or was removed since the last call of [`Node::take_activity`].
    was_active: bool,
}

struct Quiescent {
    idle: Idle,
    /// The newest message of each peer since the replica became quiescent.
    contacts: Vec<Contact>,
    last_event: Mono,
    since: Mono,
}

impl Quiescent {
    /// Keeps `contact` unless a newer message of its sender is known. Returns whether it was kept.
    fn note(&mut self, contact: Contact) -> bool {
        // Order messages by the primary's clock. A backup's clock can reset, because it can restart within an epoch.
        let from_primary = contact.from == self.idle.primary;
        let sent = |contact: &Contact| {
            if from_primary { Some(contact.clock) } else { contact.returned }
        };
        match self.contacts.iter_mut().find(|known| known.from == contact.from) {
            Some(known) if sent(known) >= sent(&contact) => return false,
            Some(known) => *known = contact,
            None => self.contacts.push(contact),
        }
        true
    }

    /// Whether a peer has been silent for too long. A primary without a silent peer has a lease.
    fn has_silent_peer(&self, now: Mono) -> bool {
        let contact = |peer: &NodeId| self.contacts.iter().find(|contact| contact.from == *peer);
        self.idle.peers.iter().any(|peer| self.idle.is_silent(now, contact(peer)))
    }
}

impl Quiescence {
    pub(super) fn contains(&self, group: GroupId) -> bool {
        self.quiescent.contains_key(&group)
    }

    /// Whether `message` is a late acknowledgement that tells a quiescent primary nothing new. If it resumed the
    /// primary, the primary would send another heartbeat, whose acknowledgement would be late again.
    pub(super) fn is_redundant(&self, group: GroupId, message: &Message) -> bool {
        let Body::Acknowledge { persisted, leaving, .. } = message.body else {
            return false;
        };
        let state = IdleState { epoch: message.header.epoch, version: message.header.version, index: persisted };
        !leaving && self.quiescent.get(&group).is_some_and(|q| q.idle.state == state)
    }

    pub(super) fn len(&self) -> usize {
        self.quiescent.len()
    }

    pub(super) fn remove(&mut self, group: GroupId) {
        self.active.remove(&group);
        self.quiescent.remove(&group);
        self.was_active = true;
    }

    fn quiesce(&mut self, now: Mono, group: GroupId, idle: Idle) {
        self.next_check = self.next_check.min(now + idle.heartbeat);
        let last_event = self.active.remove(&group).unwrap_or(now);
        self.quiescent.insert(group, Quiescent { idle, contacts: Vec::new(), last_event, since: now });
        self.was_active = true;
    }

    /// Records a node's clock readings. Returns whether its wall clock has stepped.
    fn wall_has_stepped(&mut self, node: NodeId, clock: Mono, wall_ms: u64) -> bool {
        let offset = i128::from(wall_ms) - i128::from(clock.0 / 1_000_000);
        let known = self.wall_offsets.entry(node).or_insert(offset);
        let has_stepped = known.abs_diff(offset) > u128::from(WALL_STEP_MS);
        if has_stepped {
            *known = offset;
        }
        has_stepped
    }
}

impl Node {
    /// Makes a quiescent replica active. Call this before the replica gets any other input.
    pub(super) fn resume(&mut self, now: Now, group: GroupId) {
        let Some(quiescent) = self.quiescence.quiescent.remove(&group) else {
            return;
        };
        self.quiescence.active.insert(group, quiescent.last_event);
        self.pass_contacts(now, group, quiescent.contacts);
    }

    /// Resumes a replica, and keeps it active for `quiesce_after`.
    pub(super) fn keep_active(&mut self, now: Now, group: GroupId) {
        self.resume(now, group);
        if let Some(last_event) = self.quiescence.active.get_mut(&group) {
            *last_event = now.mono;
        }
    }

    pub(super) fn resume_all(&mut self, now: Now) {
        while let Some(group) = self.quiescence.quiescent.keys().next().copied() {
            self.keep_active(now, group);
        }
    }

    /// Resumes the replicas that exchange heartbeats with this node.
    pub(super) fn resume_peers_of(&mut self, now: Now, node: NodeId) {
        self.resume_where(now, |quiescent| quiescent.idle.peers.contains(&node));
    }

    /// Updates the leases and staleness bounds that quiescent replicas report in their status. They stay quiescent.
    pub fn update_quiescent(&mut self, now: Now) {
        let quiescent = self.quiescence.quiescent.iter();
        let contacts: Vec<_> = quiescent.map(|(group, q)| (*group, q.contacts.clone())).collect();
        for (group, contacts) in contacts {
            self.pass_contacts(now, group, contacts);
        }
    }

    /// Returns whether any replica was active since the last call. If not, no replica has changed its state.
    pub fn take_activity(&mut self) -> bool {
        std::mem::take(&mut self.quiescence.was_active) || !self.quiescence.active.is_empty()
    }

    fn pass_contacts(&mut self, now: Now, group: GroupId, contacts: Vec<Contact>) {
        let input = Input::Resume { contacts };
        self.call(now, group, |replica, node| replica.control(node, now, input));
    }

    /// Resumes the replicas that need this tick, and sends the node's heartbeats when they are due.
    pub(super) fn tick_quiescence(&mut self, now: Now, disk_healthy: bool) {
        let me = self.context.settings.node;
        let is_due = now.mono >= self.quiescence.next_resume;
        if is_due {
            self.quiescence.next_resume = now.mono + self.context.settings.resume_every;
        }
        if self.quiescence.wall_has_stepped(me, now.mono, now.wall_ms) || is_due || !disk_healthy {
            return self.resume_all(now);
        }
        if now.mono < self.quiescence.next_check {
            return;
        }
        // Primaries become quiescent only just before a node heartbeat, so that their backups miss no heartbeat.
        let sends = now.mono >= self.quiescence.next_heartbeat;
        if sends {
            self.quiesce_primaries(now);
        }
        self.resume_where(now, |quiescent| quiescent.has_silent_peer(now.mono));
        if sends {
            self.send_node_heartbeats(now);
        }
        let intervals = self.quiescence.quiescent.values().map(|q| q.idle.heartbeat);
        let next_check = now.mono + intervals.fold(CHECK_EVERY, Duration::min);
        self.quiescence.next_check = next_check.min(self.quiescence.next_heartbeat);
    }

    fn quiesce_primaries(&mut self, now: Now) {
        let Some(after) = self.context.settings.quiesce_after else {
            return;
        };
        let active = self.quiescence.active.iter();
        let unused = active.filter(|(_, last_event)| now.mono.since(**last_event) >= after);
        for group in unused.map(|(group, _)| *group).collect::<Vec<_>>() {
            let idle = self.idle(now, group);
            let idle =
                idle.filter(|idle| idle.primary == self.context.settings.node && !self.has_tasks(now, group, idle));
            if let Some(idle) = idle {
                self.quiescence.quiesce(now.mono, group, idle);
            }
        }
    }

    fn resume_where(&mut self, now: Now, is_chosen: impl Fn(&Quiescent) -> bool) {
        let chosen = self.quiescence.quiescent.iter().filter(|(_, quiescent)| is_chosen(quiescent));
        for group in chosen.map(|(group, _)| *group).collect::<Vec<_>>() {
            self.keep_active(now, group);
        }
    }

    /// Resume the replicas with a silent peer first, with the same time: a listed group must have a lease.
    fn send_node_heartbeats(&mut self, now: Now) {
        let mut lists: BTreeMap<NodeId, Vec<ListedGroup>> = BTreeMap::new();
        let mut interval = CHECK_EVERY;
        let quiescent = self.quiescence.quiescent.iter();
        for (group, Quiescent { idle, .. }) in quiescent.filter(|(_, q)| q.idle.primary == self.context.settings.node) {
            interval = interval.min(idle.heartbeat);
            let listed = ListedGroup { group: *group, state: idle.state, promise: Duration::ZERO };
            for peer in &idle.peers {
                lists.entry(*peer).or_default().push(listed);
            }
        }
        self.quiescence.next_heartbeat = now.mono + interval;
        for (to, groups) in lists {
            let heartbeat = NodeHeartbeat {
                is_acknowledgement: false,
                clock: now.mono,
                returned: self.quiescence.acknowledged.get(&to).copied(),
                groups,
            };
            self.send_node_heartbeat(now, to, heartbeat);
        }
    }

    fn send_node_heartbeat(&mut self, now: Now, to: NodeId, heartbeat: NodeHeartbeat) {
        let header = Header { boot: self.context.boot, wall_ms: now.wall_ms, ..Header::default() };
        let body = Body::NodeHeartbeat(heartbeat);
        let (group, message) = (NO_GROUP, Message { header, body });
        self.context.io.out.push(Output::Send { to, group, message });
    }

    pub(super) fn on_node_heartbeat(&mut self, now: Now, from: NodeId, header: Header, heartbeat: NodeHeartbeat) {
        if self.quiescence.wall_has_stepped(from, heartbeat.clock, header.wall_ms) {
            self.resume_all(now);
        }
        let is_own = |(boot, clock): &(BootId, Mono)| *boot == self.context.boot && *clock <= now.mono;
        let contact = Contact {
            from,
            boot: header.boot,
            clock: heartbeat.clock,
            wall_ms: header.wall_ms,
            received: now.mono,
            returned: heartbeat.returned.filter(is_own).map(|(_, clock)| clock),
            promise: Duration::ZERO,
        };
        let mut groups = heartbeat.groups;
        if heartbeat.is_acknowledgement {
            return self.note_acknowledgement(contact, &groups);
        }
        groups.retain_mut(|listed| {
            listed.promise = self.promise(now, listed.group, listed.state, contact).unwrap_or_default();
            !listed.promise.is_zero()
        });
        let acknowledgement = NodeHeartbeat {
            is_acknowledgement: true,
            clock: now.mono,
            returned: Some((header.boot, heartbeat.clock)),
            groups,
        };
        self.send_node_heartbeat(now, from, acknowledgement);
    }

    /// Records an acknowledgement for the quiescent primaries that it lists. Active primaries ignore it, because they
    /// send their own heartbeats. A heartbeat from an earlier quiescent period does not count, because the primary may
    /// have released its promise since.
    fn note_acknowledgement(&mut self, contact: Contact, groups: &[ListedGroup]) {
        if contact.returned.is_none() {
            return;
        }
        let (me, quiescence) = (self.context.settings.node, &mut self.quiescence);
        quiescence.acknowledged.insert(contact.from, (contact.boot, contact.clock));
        for listed in groups {
            if let Some(quiescent) = quiescence.quiescent.get_mut(&listed.group)
                && (quiescent.idle.primary, quiescent.idle.state) == (me, listed.state)
                && quiescent.idle.peers.contains(&contact.from)
                && contact.returned >= Some(quiescent.since)
            {
                quiescent.note(Contact { promise: listed.promise, ..contact });
            }
        }
    }

    /// Passes a node heartbeat to the backup of a listed group. Returns the length of its promise, if it makes one.
    fn promise(&mut self, now: Now, group: GroupId, state: IdleState, contact: Contact) -> Option<Duration> {
        let agrees = |idle: &Idle| (idle.primary, idle.state) == (contact.from, state);
        if !self.quiescence.contains(group) {
            let idle = self.idle(now, group).filter(agrees)?;
            if self.has_tasks(now, group, &idle) {
                self.pass_contacts(now, group, vec![Contact { promise: idle.promise, ..contact }]);
                return Some(idle.promise);
            }
            self.quiescence.quiesce(now.mono, group, idle);
        }
        let quiescent = self.quiescence.quiescent.get_mut(&group).filter(|quiescent| agrees(&quiescent.idle))?;
        let promise = quiescent.idle.promise;
        quiescent.note(Contact { promise, ..contact }).then_some(promise)
    }

    fn idle(&self, now: Now, group: GroupId) -> Option<Idle> {
        self.service(group).filter(|_| !self.is_isolated(group))?.idle(now)
    }

    fn has_tasks(&self, now: Now, group: GroupId, idle: &Idle) -> bool {
        // A primary must not be quiescent when a record expires. The margin covers late ticks and clock corrections.
        let expiry_within = self.context.settings.resume_every + Duration::from_secs(1);
        let service = self.service(group);
        idle.needs_ticks || service.is_none_or(|service| service.has_tasks(now.mono, expiry_within))
    }
}

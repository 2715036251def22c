//! Quiescence: idle groups share one heartbeat between two nodes, and their replicas get no ticks.
//!
//! A node can host thousands of groups, and most are often idle. Their heartbeats are still needed. With each
//! acknowledgement, a backup *promises* not to campaign for some time, and the primary's lease rests on these promises.
//! The node therefore makes and collects the promises on behalf of its quiescent replicas.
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

mod clocks;

use super::Node;
use crate::event::Output;
use clocks::{DueWork, Schedule, StepDetector, WallClock};
use fulcrum_replication::ordered::Body;
use fulcrum_replication::{Contact, Header, Idle, IdleState, ListedGroup, Message, NodeHeartbeat};
use fulcrum_types::{BootId, GroupId, Mono, NodeId, Now};
use std::collections::BTreeMap;
use std::time::Duration;

/// The group id of messages between nodes. No group has this id.
const NO_GROUP: GroupId = GroupId::ZERO;
/// How the protocol encodes that a message carries no promise.
const NO_PROMISE: Duration = Duration::ZERO;

/// Which replicas of a node are active, and which are quiescent.
#[derive(Default)]
pub(super) struct Quiescence {
    /// The active replicas. The value is the time of the last event. Messages from other replicas do not count.
    active: BTreeMap<GroupId, Mono>,
    quiescent: BTreeMap<GroupId, QuiescentReplica>,
    /// The incarnation and clock in the last acknowledgement of each peer.
    acknowledged: BTreeMap<NodeId, (BootId, Mono)>,
    wall_steps: StepDetector,
    schedule: Schedule,
    /// Whether a replica has become quiescent or was removed since the last call of [`Node::take_activity`].
    was_active: bool,
}

/// What the node keeps for a replica that gets no ticks.
struct QuiescentReplica {
    idle: Idle,
    /// The newest message of each peer since the replica became quiescent.
    contacts: Vec<Contact>,
    /// The time of the replica's last event while it was active.
    last_event: Mono,
    /// When the replica became quiescent.
    since: Mono,
}

impl QuiescentReplica {
    /// Keeps `contact` unless a newer message of its sender is known. Returns whether it was kept.
    fn keep_if_newest(&mut self, contact: Contact) -> bool {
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
    /// Adds a replica that has just started. It is active.
    pub(super) fn add(&mut self, group: GroupId, now: Mono) {
        debug_assert!(!self.active.contains_key(&group) && !self.contains(group), "{group} has started twice");
        self.active.insert(group, now);
    }

    /// Makes a replica active. If it was quiescent, returns the messages that it must receive first.
    pub(super) fn activate(&mut self, group: GroupId) -> Option<Vec<Contact>> {
        let quiescent = self.quiescent.remove(&group)?;
        self.active.insert(group, quiescent.last_event);
        Some(quiescent.contacts)
    }

    /// Records an event that keeps a replica active.
    pub(super) fn note_event(&mut self, now: Mono, group: GroupId) {
        debug_assert!(!self.contains(group), "{group} must resume before an event");
        if let Some(last_event) = self.active.get_mut(&group) {
            *last_event = now;
        }
    }

    pub(super) fn active_groups(&self) -> impl Iterator<Item = GroupId> {
        self.active.keys().copied()
    }

    pub(super) fn contains(&self, group: GroupId) -> bool {
        self.quiescent.contains_key(&group)
    }

    /// Whether `message` is a late acknowledgement that tells a quiescent primary nothing new. If it resumed the
    /// primary, the primary would send another heartbeat, whose acknowledgement would be late again.
    pub(super) fn is_redundant(&self, group: GroupId, message: &Message) -> bool {
        let Body::Acknowledge { persisted, leaving, wants_read_lease, .. } = message.body else {
            return false;
        };
        let state = IdleState { epoch: message.header.epoch, version: message.header.version, index: persisted };
        !leaving && !wants_read_lease && self.quiescent.get(&group).is_some_and(|replica| replica.idle.state == state)
    }

    pub(super) fn len(&self) -> usize {
        self.quiescent.len()
    }

    pub(super) fn remove(&mut self, group: GroupId) {
        debug_assert!(self.active.contains_key(&group) != self.contains(group), "{group} must be active or quiescent");
        self.active.remove(&group);
        self.quiescent.remove(&group);
        self.was_active = true;
    }

    fn quiesce(&mut self, now: Mono, group: GroupId, idle: Idle) {
        debug_assert!(self.active.contains_key(&group), "only an active replica becomes quiescent");
        self.schedule.check_by(now + idle.heartbeat);
        let last_event = self.active.remove(&group).unwrap_or(now);
        self.quiescent.insert(group, QuiescentReplica { idle, contacts: Vec::new(), last_event, since: now });
        self.was_active = true;
    }

    /// The active replicas that have had no event for `duration`.
    fn unused_for(&self, now: Mono, duration: Duration) -> Vec<GroupId> {
        let unused = self.active.iter().filter(|(_, last_event)| now.since(**last_event) >= duration);
        unused.map(|(group, _)| *group).collect()
    }

    fn finish_check(&mut self, now: Mono) {
        self.schedule.note_check(now, self.quiescent.values().map(|replica| replica.idle.heartbeat));
    }

    /// Schedules the next round of heartbeats, and returns this round. Each peer gets the list of the quiescent
    /// primaries that have a backup there.
    fn begin_heartbeat_round(&mut self, now: Mono, own: NodeId) -> Vec<(NodeId, NodeHeartbeat)> {
        let primaries = self.quiescent.iter().filter(|(_, replica)| replica.idle.primary == own);
        self.schedule.note_heartbeat(now, primaries.clone().map(|(_, replica)| replica.idle.heartbeat));

        // All groups that share a peer go into one message.
        let mut heartbeats = BTreeMap::new();
        for (group, QuiescentReplica { idle, .. }) in primaries {
            for peer in &idle.peers {
                let heartbeat = heartbeats.entry(*peer).or_insert_with(|| NodeHeartbeat {
                    is_acknowledgement: false,
                    clock: now,
                    returned: self.acknowledged.get(peer).copied(),
                    groups: Vec::new(),
                });
                heartbeat.groups.push(ListedGroup { group: *group, state: idle.state, promise: NO_PROMISE });
            }
        }
        heartbeats.into_iter().collect()
    }

    /// Records an acknowledgement for the quiescent primaries that it lists. Active primaries ignore it, because they
    /// send their own heartbeats. A heartbeat from an earlier quiescent period does not count, because the primary may
    /// have released its promise since.
    fn note_acknowledgement(&mut self, own: NodeId, contact: Contact, groups: &[ListedGroup]) {
        if contact.returned.is_none() {
            return;
        }
        self.acknowledged.insert(contact.from, (contact.boot, contact.clock));

        // An acknowledgement counts for a group only if its primary is still in the listed state.
        for listed in groups {
            let Some(quiescent) = self.quiescent.get_mut(&listed.group) else { continue };
            let idle = &quiescent.idle;
            let leads_listed_state = idle.primary == own && idle.state == listed.state;
            let is_of_this_period = contact.returned.is_some_and(|sent_at| sent_at >= quiescent.since);
            if leads_listed_state && is_of_this_period && idle.peers.contains(&contact.from) {
                quiescent.keep_if_newest(Contact { promise: listed.promise, ..contact });
            }
        }
    }
}

impl Node {
    fn resume_all(&mut self, now: Now) {
        while let Some(group) = self.replicas.quiescence().quiescent.keys().next().copied() {
            self.replicas.keep_active(&mut self.context, now, group);
        }
    }

    /// Resumes the replicas that exchange heartbeats with the peer `node`.
    pub(super) fn resume_peers_of(&mut self, now: Now, node: NodeId) {
        self.resume_where(now, |quiescent| quiescent.idle.peers.contains(&node));
    }

    /// Updates the leases and staleness bounds that quiescent replicas report in their status. They stay quiescent.
    pub fn update_quiescent(&mut self, now: Now) {
        let contacts: Vec<_> = self
            .replicas
            .quiescence()
            .quiescent
            .iter()
            .map(|(group, replica)| (*group, replica.contacts.clone()))
            .collect();
        for (group, contacts) in contacts {
            self.replicas.pass_contacts(&mut self.context, now, group, contacts);
        }
    }

    /// Returns whether any replica was active since the last call. If not, no replica has changed its state.
    pub fn take_activity(&mut self) -> bool {
        let was_active = std::mem::take(&mut self.replicas.quiescence_mut().was_active);
        was_active || !self.replicas.quiescence().active.is_empty()
    }

    /// Resumes the replicas that need this tick, and sends the node's heartbeats when they are due.
    pub(super) fn tick_quiescence(&mut self, now: Now, disk_healthy: bool) {
        let own = self.context.settings.node;
        let wall_clock = self.replicas.quiescence_mut().wall_steps.observe(own, now.mono, now.wall_ms);
        let is_disturbed = wall_clock == WallClock::Stepped || !disk_healthy;

        // A disturbance resumes all replicas, because their promises and their time need the ordinary protocol.
        match self.replicas.quiescence().schedule.due(now.mono) {
            DueWork::Resume => {
                self.replicas.quiescence_mut().schedule.resume_at(now.mono + self.context.settings.resume_every);
                self.resume_all(now);
            }
            DueWork::Nothing | DueWork::Check | DueWork::CheckAndHeartbeat if is_disturbed => self.resume_all(now),
            DueWork::Nothing => {}
            DueWork::Check => {
                self.resume_on_silence(now);
                self.replicas.quiescence_mut().finish_check(now.mono);
            }
            DueWork::CheckAndHeartbeat => {
                self.run_heartbeat_round(now);
                self.replicas.quiescence_mut().finish_check(now.mono);
            }
        }
    }

    /// Makes the idle primaries quiescent that have had no request for `quiesce_after`.
    fn quiesce_primaries(&mut self, now: Now) {
        for group in self.replicas.quiescence().unused_for(now.mono, self.context.settings.quiesce_after) {
            let Some(idle) = self.idle(now, group) else { continue };
            if idle.primary == self.context.settings.node && !self.has_tasks(now, group, &idle) {
                self.replicas.quiescence_mut().quiesce(now.mono, group, idle);
            }
        }
    }

    fn resume_where(&mut self, now: Now, is_chosen: impl Fn(&QuiescentReplica) -> bool) {
        let chosen = self.replicas.quiescence().quiescent.iter().filter(|(_, quiescent)| is_chosen(quiescent));
        for group in chosen.map(|(group, _)| *group).collect::<Vec<_>>() {
            self.replicas.keep_active(&mut self.context, now, group);
        }
    }

    fn resume_on_silence(&mut self, now: Now) {
        self.resume_where(now, |quiescent| quiescent.has_silent_peer(now.mono));
    }

    fn run_heartbeat_round(&mut self, now: Now) {
        // Primaries become quiescent only just before a node heartbeat, so that their backups miss no heartbeat.
        self.quiesce_primaries(now);
        // A listed group must have a lease.
        self.resume_on_silence(now);

        for (to, heartbeat) in
            self.replicas.quiescence_mut().begin_heartbeat_round(now.mono, self.context.settings.node)
        {
            self.send_node_heartbeat(now, to, heartbeat);
        }
    }

    fn send_node_heartbeat(&mut self, now: Now, to: NodeId, heartbeat: NodeHeartbeat) {
        let header = Header { boot: self.context.boot, wall_ms: now.wall_ms, ..Header::default() };
        let body = Body::NodeHeartbeat(heartbeat);
        self.context.emit(Output::Send { to, group: NO_GROUP, message: Message { header, body } });
    }

    /// Handles the heartbeat of another node, or its acknowledgement of ours.
    pub(super) fn on_node_heartbeat(&mut self, now: Now, from: NodeId, header: Header, heartbeat: NodeHeartbeat) {
        let wall_clock = self.replicas.quiescence_mut().wall_steps.observe(from, heartbeat.clock, header.wall_ms);
        if wall_clock == WallClock::Stepped {
            self.resume_all(now);
        }

        // The peer echoes the last clock reading that it has received from this node. The echo counts only if this
        // incarnation can have sent it.
        let returned = match heartbeat.returned {
            Some((boot, clock)) if boot == self.context.boot && clock <= now.mono => Some(clock),
            _ => None,
        };
        let contact = Contact {
            from,
            boot: header.boot,
            clock: heartbeat.clock,
            wall_ms: header.wall_ms,
            received: now.mono,
            returned,
            promise: NO_PROMISE,
        };
        if heartbeat.is_acknowledgement {
            self.replicas.quiescence_mut().note_acknowledgement(self.context.settings.node, contact, &heartbeat.groups);
        } else {
            self.acknowledge_heartbeat(now, contact, heartbeat.groups);
        }
    }

    /// Answers the heartbeat `contact`. The acknowledgement lists only the groups whose backups make a promise.
    fn acknowledge_heartbeat(&mut self, now: Now, contact: Contact, requested: Vec<ListedGroup>) {
        let mut groups = Vec::with_capacity(requested.len());
        for listed in requested {
            match self.make_promise(now, listed.group, listed.state, contact) {
                None | Some(NO_PROMISE) => {}
                Some(promise) => groups.push(ListedGroup { promise, ..listed }),
            }
        }

        let acknowledgement = NodeHeartbeat {
            is_acknowledgement: true,
            clock: now.mono,
            returned: Some((contact.boot, contact.clock)),
            groups,
        };
        self.send_node_heartbeat(now, contact.from, acknowledgement);
    }

    /// Passes a node heartbeat to the backup of a listed group. Returns the length of its promise, if it makes one.
    fn make_promise(&mut self, now: Now, group: GroupId, state: IdleState, contact: Contact) -> Option<Duration> {
        let agrees = |idle: &Idle| idle.primary == contact.from && idle.state == state;

        // An active backup becomes quiescent too. If it has tasks, it stays active and gets the heartbeat at once.
        if !self.replicas.quiescence().contains(group) {
            let idle = self.idle(now, group).filter(agrees)?;
            if self.has_tasks(now, group, &idle) {
                self.replicas.pass_contacts(
                    &mut self.context,
                    now,
                    group,
                    vec![Contact { promise: idle.promise, ..contact }],
                );
                return Some(idle.promise);
            }
            self.replicas.quiescence_mut().quiesce(now.mono, group, idle);
        }

        // A delayed heartbeat gets no promise, because the backup keeps only the newest one.
        let quiescent =
            self.replicas.quiescence_mut().quiescent.get_mut(&group).filter(|quiescent| agrees(&quiescent.idle))?;
        let promise = quiescent.idle.promise;
        let is_newest = quiescent.keep_if_newest(Contact { promise, ..contact });
        is_newest.then_some(promise)
    }

    fn idle(&self, now: Now, group: GroupId) -> Option<Idle> {
        if self.replicas.is_isolated(group) {
            return None;
        }
        self.replicas.service(group)?.idle(now)
    }

    fn has_tasks(&self, now: Now, group: GroupId, idle: &Idle) -> bool {
        // A primary must not be quiescent when a record expires. The margin covers late ticks and clock corrections.
        let expiry_within = self.context.settings.resume_every + Duration::from_secs(1);
        let service = self.replicas.service(group);
        idle.needs_ticks || service.is_none_or(|service| service.has_tasks(now.mono, expiry_within))
    }
}

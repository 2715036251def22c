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
//! [`NodeSettings::quiesce_after`]: crate::NodeSettings::quiesce_after

use super::clocks::{Schedule, StepDetector};
use fulcrum_replication::ordered::Body;
use fulcrum_replication::{Contact, Idle, IdleState, ListedGroup, Message, NodeHeartbeat};
use fulcrum_types::{BootId, GroupId, Mono, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;

/// How the protocol encodes that a message carries no promise.
pub(super) const NO_PROMISE: Duration = Duration::ZERO;

/// Which replicas of a node are active, and which are quiescent.
#[derive(Default)]
pub(crate) struct Quiescence {
    pub(super) active: BTreeMap<GroupId, ActiveReplica>,
    pub(super) quiescent: BTreeMap<GroupId, QuiescentReplica>,
    /// The incarnation and clock in the last acknowledgement of each peer.
    acknowledged: BTreeMap<NodeId, (BootId, Mono)>,
    pub(super) wall_steps: StepDetector,
    pub(super) schedule: Schedule,
    /// Whether a replica has become quiescent or was removed since the last call of [`Self::take_activity`].
    was_active: bool,
}

/// What the node keeps for a replica that gets ticks.
pub(super) struct ActiveReplica {
    /// The time of the last event. Messages from other replicas do not count.
    last_event: Mono,
    /// The replica needs no tick before this time, unless it is [busy](super::busy).
    pub(super) next_tick: Mono,
}

impl ActiveReplica {
    fn new(last_event: Mono) -> Self {
        Self { last_event, next_tick: Mono::default() }
    }
}

/// What the node keeps for a replica that gets no ticks.
pub(super) struct QuiescentReplica {
    pub(super) idle: Idle,
    /// The newest message of each peer since the replica became quiescent.
    pub(super) contacts: Vec<Contact>,
    /// The time of the replica's last event while it was active.
    last_event: Mono,
    /// When the replica became quiescent.
    since: Mono,
}

impl QuiescentReplica {
    /// Keeps `contact` unless a newer message of its sender is known. Returns whether it was kept.
    pub(super) fn keep_if_newest(&mut self, contact: Contact) -> bool {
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
    pub(super) fn has_silent_peer(&self, now: Mono) -> bool {
        let contact = |peer: &NodeId| self.contacts.iter().find(|contact| contact.from == *peer);
        self.idle.peers.iter().any(|peer| self.idle.is_silent(now, contact(peer)))
    }
}

impl Quiescence {
    /// Adds a replica that has just started. It is active.
    pub(super) fn add(&mut self, group: GroupId, now: Mono) {
        debug_assert!(!self.active.contains_key(&group) && !self.contains(group), "{group} has started twice");
        self.active.insert(group, ActiveReplica::new(now));
    }

    /// Makes a replica active. If it was quiescent, returns the messages that it must receive first.
    pub(super) fn activate(&mut self, group: GroupId) -> Option<Vec<Contact>> {
        let quiescent = self.quiescent.remove(&group)?;
        self.active.insert(group, ActiveReplica::new(quiescent.last_event));
        Some(quiescent.contacts)
    }

    /// Records an event that keeps a replica active.
    pub(super) fn note_event(&mut self, now: Mono, group: GroupId) {
        debug_assert!(!self.contains(group), "{group} must resume before an event");
        if let Some(active) = self.active.get_mut(&group) {
            active.last_event = now;
        }
    }

    pub(crate) fn active_groups(&self) -> impl Iterator<Item = GroupId> {
        self.active.keys().copied()
    }

    pub(crate) fn contains(&self, group: GroupId) -> bool {
        self.quiescent.contains_key(&group)
    }

    /// Whether `message` is a late acknowledgement that tells a quiescent primary nothing new. If it resumed the
    /// primary, the primary would send another heartbeat, whose acknowledgement would be late again.
    pub(crate) fn is_redundant(&self, group: GroupId, message: &Message) -> bool {
        let Body::Acknowledge { persisted, leaving, wants_read_lease, .. } = message.body else {
            return false;
        };
        let state = IdleState { epoch: message.header.epoch, version: message.header.version, index: persisted };
        !leaving && !wants_read_lease && self.quiescent.get(&group).is_some_and(|replica| replica.idle.state == state)
    }

    pub(super) fn take_activity(&mut self) -> bool {
        std::mem::take(&mut self.was_active) || !self.active.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.quiescent.len()
    }

    pub(super) fn remove(&mut self, group: GroupId) {
        debug_assert!(self.active.contains_key(&group) != self.contains(group), "{group} must be active or quiescent");
        self.active.remove(&group);
        self.quiescent.remove(&group);
        self.was_active = true;
    }

    pub(super) fn quiesce(&mut self, now: Mono, group: GroupId, idle: Idle) {
        debug_assert!(self.active.contains_key(&group), "only an active replica becomes quiescent");
        self.schedule.check_by(now + idle.heartbeat);
        let last_event = self.active.remove(&group).map_or(now, |active| active.last_event);
        self.quiescent.insert(group, QuiescentReplica { idle, contacts: Vec::new(), last_event, since: now });
        self.was_active = true;
    }

    /// The active replicas that have had no event for `duration`.
    pub(super) fn unused_for(&self, now: Mono, duration: Duration) -> Vec<GroupId> {
        let unused = self.active.iter().filter(|(_, active)| now.since(active.last_event) >= duration);
        unused.map(|(group, _)| *group).collect()
    }

    pub(super) fn finish_check(&mut self, now: Mono) {
        self.schedule.note_check(now, self.quiescent.values().map(|replica| replica.idle.heartbeat));
    }

    /// Schedules the next round of heartbeats, and returns this round. Each peer gets the list of the quiescent
    /// primaries that have a backup there.
    pub(super) fn begin_heartbeat_round(&mut self, now: Mono, own: NodeId) -> Vec<(NodeId, NodeHeartbeat)> {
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
    pub(super) fn note_acknowledgement(&mut self, own: NodeId, contact: Contact, groups: &[ListedGroup]) {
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

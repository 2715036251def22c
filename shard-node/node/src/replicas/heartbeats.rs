//! Makes replicas quiescent, resumes them, and exchanges heartbeats on their behalf.
//! [`quiescence`](super::quiescence) has the protocol.

use super::Replicas;
use super::clocks::{DueWork, WallClock};
use super::quiescence::{NO_PROMISE, QuiescentReplica};
use crate::context::NodeContext;
use crate::event::Output;
use fulcrum_replication::ordered::Body;
use fulcrum_replication::{Contact, Header, Idle, IdleState, ListedGroup, Message, NodeHeartbeat};
use fulcrum_types::{GroupId, NodeId, Now};
use std::time::Duration;

/// The group id of messages between nodes. No group has this id.
const NO_GROUP: GroupId = GroupId::ZERO;

/// Sends and answers the heartbeats of a node.
pub(crate) struct NodeHeartbeats<'a> {
    pub(crate) replicas: &'a mut Replicas,
    pub(crate) node: &'a mut NodeContext,
}

impl NodeHeartbeats<'_> {
    fn resume_all(&mut self, now: Now) {
        while let Some(group) = self.replicas.quiescence.quiescent.keys().next().copied() {
            self.replicas.keep_active(self.node, now, group);
        }
    }

    /// Resumes the replicas that exchange heartbeats with the peer `node`.
    pub(crate) fn resume_peers_of(&mut self, now: Now, node: NodeId) {
        self.resume_where(now, |quiescent| quiescent.idle.peers.contains(&node));
    }

    /// Resumes the replicas whose group is no longer starved. Their long promises would delay a failover.
    pub(crate) fn resume_recovered(&mut self, now: Now) {
        for group in self.replicas.running_groups() {
            let was_starved = self.replicas.service(group).is_some_and(|service| service.allows_for_stalls());
            if was_starved && self.node.common_stall(group).is_zero() {
                self.replicas.keep_active(self.node, now, group);
            }
        }
    }

    /// Passes the newest heartbeats to all quiescent replicas. They stay quiescent.
    pub(crate) fn pass_contacts(&mut self, now: Now) {
        let contacts: Vec<_> = self
            .replicas
            .quiescence
            .quiescent
            .iter()
            .map(|(group, replica)| (*group, replica.contacts.clone()))
            .collect();
        for (group, contacts) in contacts {
            self.replicas.pass_contacts(self.node, now, group, contacts);
        }
    }

    /// Resumes the replicas that need this tick, and sends the node's heartbeats when they are due.
    pub(crate) fn tick(&mut self, now: Now, disk_healthy: bool) {
        let own = self.node.settings.node;
        let wall_clock = self.replicas.quiescence.wall_steps.observe(own, now.mono, now.wall_ms);
        let is_disturbed = wall_clock == WallClock::Stepped || !disk_healthy;

        // A disturbance resumes all replicas, because their promises and their time need the ordinary protocol.
        match self.replicas.quiescence.schedule.due(now.mono) {
            DueWork::Resume => {
                self.replicas.quiescence.schedule.resume_at(now.mono + self.node.settings.resume_every);
                self.resume_all(now);
            }
            DueWork::Nothing | DueWork::Check | DueWork::CheckAndHeartbeat if is_disturbed => self.resume_all(now),
            DueWork::Nothing => {}
            DueWork::Check => {
                self.resume_on_silence(now);
                self.replicas.quiescence.finish_check(now.mono);
            }
            DueWork::CheckAndHeartbeat => {
                self.run_heartbeat_round(now);
                self.replicas.quiescence.finish_check(now.mono);
            }
        }
    }

    /// Makes the idle primaries quiescent that have had no request for `quiesce_after`.
    fn quiesce_primaries(&mut self, now: Now) {
        for group in self.replicas.quiescence.unused_for(now.mono, self.node.settings.quiesce_after) {
            let Some(idle) = self.idle(now, group) else { continue };
            if idle.primary == self.node.settings.node && !self.has_tasks(now, group, &idle) {
                self.replicas.quiescence.quiesce(now.mono, group, idle);
            }
        }
    }

    fn resume_where(&mut self, now: Now, is_chosen: impl Fn(&QuiescentReplica) -> bool) {
        let chosen = self.replicas.quiescence.quiescent.iter().filter(|(_, quiescent)| is_chosen(quiescent));
        for group in chosen.map(|(group, _)| *group).collect::<Vec<_>>() {
            self.replicas.keep_active(self.node, now, group);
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

        for (to, heartbeat) in self.replicas.quiescence.begin_heartbeat_round(now.mono, self.node.settings.node) {
            self.send_node_heartbeat(now, to, heartbeat);
        }
    }

    fn send_node_heartbeat(&mut self, now: Now, to: NodeId, heartbeat: NodeHeartbeat) {
        let header = Header { boot: self.node.boot, wall_ms: now.wall_ms, ..Header::default() };
        let body = Body::NodeHeartbeat(heartbeat);
        self.node.emit(Output::Send { to, group: NO_GROUP, message: Message { header, body } });
    }

    /// Handles the heartbeat of another node, or its acknowledgement of ours.
    pub(crate) fn on_node_heartbeat(&mut self, now: Now, from: NodeId, header: Header, heartbeat: NodeHeartbeat) {
        let wall_clock = self.replicas.quiescence.wall_steps.observe(from, heartbeat.clock, header.wall_ms);
        if wall_clock == WallClock::Stepped {
            self.resume_all(now);
        }

        // The peer echoes the last clock reading that it has received from this node. The echo counts only if this
        // incarnation can have sent it.
        let returned = match heartbeat.returned {
            Some((boot, clock)) if boot == self.node.boot && clock <= now.mono => Some(clock),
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
            self.replicas.quiescence.note_acknowledgement(self.node.settings.node, contact, &heartbeat.groups);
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
        if !self.replicas.quiescence.contains(group) {
            let idle = self.idle(now, group).filter(agrees)?;
            if self.has_tasks(now, group, &idle) {
                self.replicas.pass_contacts(self.node, now, group, vec![Contact { promise: idle.promise, ..contact }]);
                return Some(idle.promise);
            }
            self.replicas.quiescence.quiesce(now.mono, group, idle);
        }

        // A delayed heartbeat gets no promise, because the backup keeps only the newest one.
        let quiescent =
            self.replicas.quiescence.quiescent.get_mut(&group).filter(|quiescent| agrees(&quiescent.idle))?;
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
        let expiry_within = self.node.settings.resume_every + Duration::from_secs(1);
        let Some(service) = self.replicas.service(group) else { return true };
        // Only a tick proposes the upgrade, so a quiescent group would keep its version until it resumes.
        let version = service.machine().cluster_version();
        let is_outdated = self.node.map.as_ref().is_some_and(|map| version < map.cluster_version);
        idle.needs_ticks || is_outdated || service.has_tasks(now.mono, expiry_within)
    }
}

//! Repairs or rebuilds a replica that has an unreadable table.
//!
//! **Guarantees.** The replica keeps its data until a peer has read a whole copy. Damaged replicas therefore cannot all
//! give up their data. Without an intact peer, a replica serves its intact keys until it must *halt*, because an entry
//! needs an unreadable record.
//!
//! The replica tells its peers about the damage, and each peer [verifies](verification) its own data.
//!
//! **Repair.** An ordered replica whose log works keeps its data id, votes and acknowledges entries.
//! 1. As primary, it sends the entries that its peers lack, and hands its role to a peer that has reported no damage.
//! 2. As backup of such a peer, it stops applying entries. The primary answers its reports with a snapshot.
//! 3. The complete snapshot replaces all tables of the replica in one write. A crash before that changes nothing.
//!
//! **Rebuild.** A replica starts again without data if it is leaderless, if its log is unreadable, or if a record fails
//! to decode. So does a replica whose repair does not [fit](super::disk_space) beside its state.
//! 1. It waits until a peer is intact, and all other members are in sync. Then the node *isolates* it: it passes no
//!    message and no request. To the group, this is a network partition.
//! 2. When its lease and its promises not to campaign have ended, the node asks the group for a read that needs a
//!    quorum.
//! 3. If the group answers, and its primary is intact, the node rebuilds the replica. Otherwise it ends the isolation,
//!    and tries again later. A group thus keeps all its files if no replica can decode a committed entry.

mod verification;

pub(super) use verification::Verifications;

use super::change_history::discard_history;
use super::disk_version::DiskVersion;
use crate::context::{NodeContext, quorum_read};
use crate::event::{CallId, Output};
use crate::group_status::GroupStatus;
use crate::replicas::{ANSWER_WITHIN, Damage, Replicas, Stage};
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_replication::ordered::Body;
use fulcrum_replication::{Input, Message};
use fulcrum_storage::{StorageError, is_node_record};
use fulcrum_types::{Answered, GroupId, Mono, NodeId, Now, Participant, RequestError};
use std::sync::Arc;

/// Repairs and rebuilds the damaged replicas of a node, and verifies the replicas of damaged peers.
pub(super) struct Repairs<'a> {
    pub(super) replicas: &'a mut Replicas,
    pub(super) verifications: &'a mut Verifications,
    pub(super) node: &'a mut NodeContext,
}

impl Repairs<'_> {
    pub(super) fn note_damaged_peer(&mut self, now: Now, group: GroupId, peer: NodeId, is_halted: bool) {
        if let Some(damage) = self.replicas.damage_mut(group) {
            return damage.note_damaged_peer(now.mono, peer, is_halted);
        }
        if self.replicas.service(group).is_some_and(|service| service.log().is_primary()) {
            self.replicas.control(self.node, now, group, Input::Repair { to: peer });
        }

        self.verifications.request(now.mono, group);
        if self.verifications.is_intact(group) && self.replicas.is_running(group) {
            self.node.notify_peer(peer, group, Body::Intact);
        }
    }

    pub(super) fn note_intact_peer(&mut self, now: Mono, group: GroupId, peer: NodeId) {
        if let Some(damage) = self.replicas.damage_mut(group) {
            damage.note_intact_peer(now, peer);
        }
    }

    fn has_intact_peer(&self, now: Mono, group: GroupId) -> bool {
        self.replicas.damaged().get(&group).is_some_and(|damage| damage.has_intact_peer(now))
    }

    fn announce_damage(&mut self, now: Mono) {
        let own = self.node.settings.node;
        let due = self.replicas.damaged().iter().filter(|(_, damage)| damage.is_announcement_due(now));
        for group in Vec::from_iter(due.map(|(group, _)| *group)) {
            self.update_damage(group, |damage| damage.begin_announcement(now));

            let Some(map) = self.node.map.clone() else { continue };
            let is_halted = match self.replicas.get(group) {
                Some(replica) => replica.ordered().is_some_and(|service| service.log().is_halted()),
                None => true,
            };
            for &to in map.replicas(group).iter().filter(|peer| **peer != own) {
                self.node.notify_peer(to, group, Body::Damaged { is_halted });
            }
        }
    }

    fn tick_verifications(&mut self, now: Now) {
        self.verifications.remove_obsolete(now.mono, |group| self.replicas.damaged().contains_key(&group));
        match self.verifications.step(&self.node.io.store) {
            Ok(()) => {}
            // A repair would replace this state without a check of the primary, which may have the same record.
            Err((group, error @ StorageError::Undecodable { .. })) if self.replicas.is_running(group) => {
                self.replicas.on_fault(self.node, now, group, error.into());
            }
            Err((group, error)) => self.replicas.note_damage(self.node, now, group, error.to_string()),
        }
    }

    /// Removes the outputs through which an isolated replica could affect its group.
    pub(super) fn enforce_isolation(&mut self) {
        if self.replicas.damaged().is_empty() {
            return;
        }

        self.node.withdraw_outputs(|output| match output {
            Output::Send { message: Message { body: Body::Damaged { .. }, .. }, .. } => false,
            Output::Send { group, .. } | Output::CompareAndSwap { group, .. } => self.replicas.is_isolated(*group),
            _ => false,
        });
    }

    /// Collects the damage that the store has found, and takes the steps that are due.
    pub(super) fn tick(&mut self, now: Now, disk_version: &mut DiskVersion) {
        self.replicas.forget_ended_damage();

        for error in self.node.io.store.take_damage() {
            let group = match &error {
                StorageError::UnreadableEntries { group, entries, .. }
                    if discard_history(self.node, self.replicas, *group, entries) =>
                {
                    continue;
                }
                StorageError::UnreadableEntries { group, .. } | StorageError::Unreadable { group, .. } => *group,
                _ => continue,
            };
            if is_node_record(group) {
                disk_version.repair(&mut self.node.io.store);
            } else if self.replicas.contains(group) {
                self.replicas.note_damage(self.node, now, group, error.to_string());
            }
        }

        for group in self.replicas.damaged().keys().copied().collect::<Vec<_>>() {
            let has_log = self.replicas.service(group).is_some();
            if has_log && !self.replicas.is_isolated(group) {
                self.tend_repair(now, group);
            }
            if !has_log || self.replicas.damaged().get(&group).is_some_and(|damage| damage.wants_rebuild(now.mono)) {
                self.tend_rebuild(now, group);
            }
        }
        self.announce_damage(now.mono);
        self.tick_verifications(now);
    }

    /// Lets a damaged backup wait for the snapshot of an intact primary, and a damaged primary hand its role over.
    fn tend_repair(&mut self, now: Now, group: GroupId) {
        let damage = &self.replicas.damaged()[&group];
        let log = self.replicas.service(group).expect("only a replica with a log is repaired").log();
        let pauses = log.hint(&self.node.io).is_some_and(|primary| !damage.is_peer_damaged(primary));
        let changes_pause = !log.is_halted() && pauses != log.awaits_repair();
        // An attempt interrupts the writes, so a primary that still serves makes few.
        let hands_over = log.is_primary() && (log.is_halted() || damage.due_stage(now.mono).is_some());

        if hands_over {
            let peers = log.status(now).peers.iter().filter(|peer| peer.in_sync).map(|peer| peer.node).collect();
            // The core takes the first successor that can take over now.
            for to in damage.successors(peers, log.is_halted()) {
                self.replicas.control(self.node, now, group, Input::HandOver { to: Some(to) });
            }
            self.update_damage(group, |damage| damage.keep_serving(now.mono));
        }
        if changes_pause {
            self.replicas.with_service(self.node, now, group, |service, node| service.set_damaged(node, now, pauses));
        }
    }

    fn tend_rebuild(&mut self, now: Now, group: GroupId) {
        let Some(stage) = self.replicas.damaged().get(&group).and_then(|damage| damage.due_stage(now.mono)) else {
            return;
        };
        let Some(keyspace) = self.keyspace_of(group) else { return };
        match stage {
            Stage::Serving => self.try_to_isolate(now, group, &keyspace),
            Stage::Isolated => self.probe_quorum(now.mono, group, &keyspace),
            Stage::Probing(_) => self.retry_later(now.mono, group),
        }
    }

    fn keyspace_of(&self, group: GroupId) -> Option<Arc<Keyspace>> {
        self.node.map.as_ref()?.keyspace_of(group).cloned()
    }

    /// Isolates the replica if its group will probably work without it.
    fn try_to_isolate(&mut self, now: Now, group: GroupId, keyspace: &Keyspace) {
        let Some(damage) = self.replicas.damaged().get(&group) else {
            debug_assert!(false, "only a damaged replica is isolated");
            return;
        };
        let own = self.node.settings.node;

        let is_dispensable = match self.replicas.get(group).map(|replica| replica.status(now)) {
            // The replica has stopped, so it cannot tell which writes its peers have.
            None => !keyspace.is_leaderless() || quorums_overlap(keyspace),
            Some(status) => {
                damage.is_turn_of(own) && has_enough_peers(self.node, &status) && has_no_sole_writes(&status, keyspace)
            }
        };

        if is_dispensable && self.has_intact_peer(now.mono, group) {
            let timing = keyspace.options.timing;
            self.replicas.keep_active(self.node, now, group);
            self.update_damage(group, |damage| damage.isolate(now.mono + timing.grace + timing.lease));
        } else {
            self.update_damage(group, |damage| damage.keep_serving(now.mono));
        }
    }

    /// Asks the group of an isolated replica for a read that needs a quorum.
    fn probe_quorum(&mut self, now: Mono, group: GroupId, keyspace: &Keyspace) {
        let Some(operation) = quorum_read(keyspace, group) else { return self.retry_later(now, group) };

        let call = self.node.calls.open(group);
        let to = Participant::new(keyspace.id, group);
        self.node.emit(Output::Call { call, to, operation, deadline: ANSWER_WITHIN });
        self.update_damage(group, |damage| damage.await_probe(now, call));
    }

    pub(super) fn is_quorum_probe(&self, group: GroupId, call: CallId) -> bool {
        self.replicas.damaged().get(&group).is_some_and(|damage| damage.awaits(call))
    }

    /// Rebuilds the replica if its group has answered without it.
    pub(super) fn on_quorum_probe(&mut self, now: Now, group: GroupId, result: &Result<Answered, RequestError>) {
        let Some(keyspace) = self.keyspace_of(group) else { return self.retry_later(now.mono, group) };
        let (Ok(Answered { receipt, .. }), Some(damage)) = (result, self.replicas.damaged().get(&group)) else {
            return self.retry_later(now.mono, group);
        };

        let has_good_source = if keyspace.is_leaderless() {
            receipt.acknowledged_by.len() >= keyspace.options.read_quorum as usize && damage.has_intact_peer(now.mono)
        } else {
            // The answer proves that the primary has a lease, and has applied all committed entries. It sends the copy.
            damage.is_peer_intact(now.mono, receipt.replica)
        };
        if !has_good_source {
            return self.retry_later(now.mono, group);
        }

        self.replicas.rebuild_damaged(self.node, now, group, keyspace);
    }

    /// Ends the isolation.
    fn retry_later(&mut self, now: Mono, group: GroupId) {
        let random = self.replicas.opener_mut().random();
        self.update_damage(group, |damage| damage.retry_later(now, random));
    }

    fn update_damage(&mut self, group: GroupId, update: impl FnOnce(&mut Damage)) {
        match self.replicas.damage_mut(group) {
            Some(damage) => update(damage),
            None => debug_assert!(false, "{group} is not damaged"),
        }
    }
}

/// Whether all other replicas are in sync, and those with room are a majority. A suspended voter would pass the probe,
/// but commits nothing.
fn has_enough_peers(node: &NodeContext, status: &GroupStatus) -> bool {
    let configuration = &status.core.configuration;
    let mut peers = configuration.replicas.iter().copied().filter(|peer| *peer != node.io.node);
    let with_room = peers.clone().filter(|peer| !node.room_of(*peer).is_full()).count();
    with_room > configuration.replicas.len() / 2 && peers.all(|peer| configuration.is_in_sync(peer))
}

/// Whether a read quorum of the other replicas has all acknowledged writes. If the quorums of a leaderless keyspace do
/// not overlap, the peers must have confirmed all writes of this replica.
fn has_no_sole_writes(status: &GroupStatus, keyspace: &Keyspace) -> bool {
    let mut peers = status.leaderless.iter().flat_map(|status| &status.peers);
    peers.all(|peer| peer.reachable && (quorums_overlap(keyspace) || peer.backlog == 0))
}

fn quorums_overlap(keyspace: &Keyspace) -> bool {
    keyspace.options.read_quorum + keyspace.options.write_quorum > keyspace.options.replication_factor
}

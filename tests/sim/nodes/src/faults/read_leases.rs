//! Faults that aim at the holder of a read lease. A lease lasts about two heartbeats, so other faults rarely combine
//! within one.
//!
//! A forced start and an undetected old disk are beyond the checkers of histories. A run plays one of them at its end,
//! when only the [checks of local reads](crate::checks::local_reads) and the invariants remain.

use super::{Fault, FaultEnd};
use crate::environment::network::Endpoint;
use crate::environment::time::{MS, Time};
use crate::plan::features::Feature;
use crate::run::situations::Situation;
use crate::world::{SimulationEvent, World};
use bytes::Bytes;
use fulcrum_node::event::Event;
use fulcrum_types::{GroupId, Mode, Mutation, NodeId, Operation, WriteOp, WriteRequest};

/// A backup that can have a read lease.
#[derive(Clone, Copy)]
pub(crate) struct Holder {
    group: GroupId,
    primary: NodeId,
    backup: NodeId,
}

impl World {
    fn draw_holder(&mut self) -> Option<Holder> {
        let group = self.draw_group();
        let stored = self.metadata.read(group);
        let primary = stored.primary?;
        let backups = Vec::from_iter(stored.in_sync.iter().map(|member| member.node).filter(|node| *node != primary));
        Some(Holder { group, primary, backup: self.fault_rng.pick(&backups)? })
    }

    /// Cuts off a backup, sometimes together with its primary. Its last grant arrives again meanwhile.
    pub(super) fn cut_off_holder(&mut self, lasts: Time) {
        let Some(Holder { group, primary, backup }) = self.draw_holder() else { return };
        let nodes = if self.fault_rng.percent(25) { vec![backup, primary] } else { vec![backup] };
        self.record_fault(Fault::HolderCutOff, || format!("{nodes:?} of {group} for {} ms", lasts / MS));
        for node in nodes {
            self.leave_only_clients(node, lasts);
        }

        if let Some((from, message)) = self.local_reads.last_grant(group, backup) {
            let at = self.now + self.fault_rng.range(0, lasts);
            self.queue.at(at, SimulationEvent::Peer { from, to: backup, group, message });
        }
    }

    /// Restarts a primary within its grants. [`Self::hide_next_epoch`] continues the fault.
    pub(super) fn restart_grantor(&mut self) {
        let Some(holder) = self.draw_holder() else { return };
        self.record_fault(Fault::QuickRestart, || format!("{} of {}", holder.primary, holder.group));
        self.crash(holder.primary, MS);
        self.orphaned_holder = Some(holder);
    }

    /// Cuts off a backup just before it would learn of the epoch of its restarted primary.
    pub(crate) fn hide_next_epoch(&mut self, group: GroupId) {
        if let Some(holder) = self.orphaned_holder.take_if(|holder| holder.group == group)
            && self.injects_faults
        {
            self.leave_only_clients(holder.backup, self.plan.options.lease.as_nanos() as Time);
        }
    }

    /// Closes the connections of a node to its peers and to the metadata store. Clients still reach it.
    fn leave_only_clients(&mut self, node: NodeId, lasts: Time) {
        let mut others = self.peers_of(node);
        others.push(Endpoint::Metadata);
        self.close_links(node, others, lasts);
    }

    fn close_links(&mut self, node: NodeId, others: Vec<Endpoint>, lasts: Time) {
        let own = Endpoint::Node(node);
        let links = Vec::from_iter(others.into_iter().flat_map(|other| [(own, other), (other, own)]));
        for (from, to) in &links {
            self.network.partition(*from, *to);
            self.close_connection(*from, *to);
        }
        self.queue.at(self.now + lasts, SimulationEvent::EndFault(FaultEnd::Partition(links)));
    }

    /// Plays the last fault of a run with local reads.
    pub(crate) fn attack_last_lease(&mut self) {
        if !self.plan.has(Feature::LocalReads) || self.plan.has(Feature::LimitedDisks) || self.failure.is_some() {
            return;
        }
        let Some(holder) = self.draw_holder() else { return };
        if self.plan.mode_of(holder.group) != Mode::Sync {
            return;
        }

        let lasts = 4 * self.plan.options.heartbeat.as_nanos() as Time + self.plan.travel();
        self.probe_lease(holder.group, holder.backup);
        self.run_until(self.now + lasts);

        let end = self.now + lasts;
        if self.fault_rng.percent(50) {
            self.force_start_beside(holder, lasts);
        } else {
            self.revert_disk_of(holder, lasts);
        }
        self.run_until(end);
    }

    /// The primary loses all connections, and an operator lets it start alone.
    fn force_start_beside(&mut self, Holder { group, primary, .. }: Holder, lasts: Time) {
        self.record.count(Situation::ForcedStartDuringReadLease);
        let checked = self.metadata.read(group).version;
        self.close_links(primary, self.peers_of(primary), lasts);
        self.run_until(self.now + 11 * MS);
        self.deliver(primary, Event::ForcePromotion { group, checked });
    }

    /// The backup acknowledges a write, restarts on a disk without it, and receives a grant from before the write.
    fn revert_disk_of(&mut self, Holder { group, primary, backup }: Holder, lasts: Time) {
        let Some((from, message)) = self.local_reads.last_grant(group, backup) else { return };
        let Some(key) = self.unused_key(group, "reverted") else { return };
        let copy = self.hosts[&backup].disk.survivor();
        let write = WriteRequest::new(None, vec![WriteOp::new(key, Mutation::put(Bytes::new()))]);
        if self.call_node(primary, group, Operation::Write(vec![write]), lasts).is_err() {
            return;
        }

        self.record.count(Situation::OlderDiskDuringReadLease);
        self.close_links(backup, self.peers_of(backup), lasts);
        self.wipe_disk(backup, 3 * MS);
        let host = self.host_mut(backup);
        host.disk = copy;
        host.disk_version = 0;
        self.queue.at(self.now + 12 * MS, SimulationEvent::Peer { from, to: backup, group, message });
    }
}

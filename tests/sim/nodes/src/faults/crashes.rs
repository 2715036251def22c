//! Crashes, drains and lost disks. A random fault destroys data only if the replication mode tolerates that.

use super::Fault;
use crate::checks::disks::{hard_state, is_older};
use crate::environment::time::{MS, SEC, Time};
use crate::plan::features::Feature;
use crate::run::situations::Situation;
use crate::world::{SimulationEvent, World};
use fulcrum_node::event::Event;
use fulcrum_storage::StorageError;
use fulcrum_types::{BootId, DataId, Fsync, GroupId, Member, NodeId, Role};

impl World {
    /// Crashes a running node, if its groups tolerate that.
    pub(crate) fn crash(&mut self, node: NodeId, lasts: Time) {
        if self.hosts[&node].node.is_none() || !self.may_lose_power(node) {
            return;
        }

        self.record_fault(Fault::Crash, || node.to_string());
        self.power_off(node, lasts);
        if self.fault_closes_connections() {
            self.close_connections_to(node);
        }
    }

    pub(crate) fn crash_all(&mut self, lasts: Time) {
        if self.plan.fsync != Fsync::Always {
            return;
        }

        self.record_fault(Fault::CrashAll, || "all nodes".into());
        for node in self.plan.nodes.clone() {
            let downtime = self.fault_rng.skewed(MS, lasts);
            self.power_off(node, downtime);
        }
    }

    /// Asks a node to drain and stop, like `SIGTERM`. The node stops after a random delay, even if it has not left the
    /// in-sync sets of its groups by then.
    pub(super) fn drain(&mut self, node: NodeId, lasts: Time) {
        if self.hosts[&node].node.is_none() || !self.may_lose_power(node) {
            return;
        }

        self.record_fault(Fault::Drain, || node.to_string());
        self.deliver(node, Event::Drain);
        let at = self.now + self.fault_rng.skewed(MS, lasts);
        self.queue.at(at, SimulationEvent::Stop(node, self.hosts[&node].boot));
    }

    /// Stops a drained node, unless it has already crashed. The node restarts later, even after the safety phase.
    pub(crate) fn stop_drained(&mut self, node: NodeId, boot: BootId) {
        if !self.hosts[&node].is_running(boot) {
            return;
        }

        let downtime_max = if self.injects_faults { self.plan.fault_max } else { 20 * MS };
        let lasts = self.fault_rng.skewed(MS, downtime_max);
        if self.may_lose_power(node) {
            self.power_off(node, lasts);
        } else {
            self.queue.at(self.now + lasts, SimulationEvent::Stop(node, boot));
        }
    }

    /// A machine loses power and some of its unsynced data. It restarts later.
    pub fn power_off(&mut self, node: NodeId, lasts: Time) {
        self.count_crash(node);
        self.note_crash();
        let may_lose_writes = self.plan.fsync != Fsync::Always;
        if may_lose_writes {
            self.note_lost_data(node);
            self.invariants.primaries.forget(node);
        }
        if let Err(error) = self.lose_unsynced_batches(node) {
            return self.fail("storage", format!("{node} cannot recover: {error}"));
        }

        let Some(host) = self.hosts.get_mut(&node) else { return };
        host.off_at = Some(self.now);
        if may_lose_writes {
            host.wiped_in = Some(host.boot);
        }
        if host.disk_copy.is_none() {
            host.disk_copy = Some((host.disk.survivor(), host.disk_version));
        }

        // After a reboot, earlier timestamps may lie far in the future, or be close enough to look current.
        if self.fault_rng.percent(50) {
            host.clock.reboot(self.now, self.fault_rng.skewed(0, 1_000 * SEC));
        }
        self.queue.at(self.now + lasts, SimulationEvent::Start(node));
    }

    /// Crashes a machine, which loses all unsynced data and stays off until all faults end.
    pub(crate) fn crash_without_restart(&mut self, node: NodeId) {
        self.count_crash(node);
        self.record.event(self.now, &[node.0], || format!("{node} crashes"));

        let Some(host) = self.hosts.get_mut(&node) else { return };
        host.lose_power(0);
        host.off_at = Some(self.now);
    }

    /// Stops a node, and keeps a random prefix of its unsynced batches.
    fn lose_unsynced_batches(&mut self, node: NodeId) -> Result<(), StorageError> {
        let Some(host) = self.hosts.get_mut(&node) else { return Ok(()) };
        let unsynced = host.disk.unsynced();
        let survivors = self.fault_rng.index(unsynced + 1);
        host.lose_power(survivors);
        self.record.event(self.now, &[node.0, survivors as u64], || {
            format!("{node} has crashed; {survivors} of {unsynced} unsynced batches survive")
        });
        if survivors < unsynced {
            self.record.count(Situation::UnsyncedBatchesLost);
        }

        let may_tear = self.plan.leaderless.is_none() || self.plan.has(Feature::TornWrites);
        let is_torn = self.injects_faults && may_tear && survivors < unsynced;
        if let Some(engine) = &mut host.engine {
            // The engine decides what survives. A third of its crashes end only the process.
            host.disk = engine.recover(self.injects_faults && self.fault_rng.percent(67))?;
            self.record.count(Situation::EngineRecovered);
        } else if is_torn {
            // The first lost batch is a torn write, which the node cannot tell from damage to an acknowledged batch.
            host.disk.note_dropped_tail(self.now);
        }
        self.note_restart(node, is_torn || self.plan.engine.is_some());
        Ok(())
    }

    /// Counts what a node is doing just before it crashes.
    fn count_crash(&mut self, node: NodeId) {
        let host = &self.hosts[&node];
        let Some(running) = &host.node else { return };
        let is_syncing = host.syncing.is_some();
        self.record.count(if is_syncing { Situation::CrashDuringSync } else { Situation::CrashWithIdleDisk });

        let now = host.now(self.now);
        for status in self.plan.groups.iter().filter_map(|plan| running.group_status(plan.group, now)) {
            self.record.count(match status.role {
                Role::Primary if status.ready => Situation::CrashAsPrimary,
                Role::Primary => Situation::CrashDuringTakeover,
                Role::Backup => Situation::CrashAsBackup,
                Role::Learner => Situation::CrashAsLearner,
                Role::Peer => Situation::CrashAsPeer,
            });
            if status.peers.iter().any(|peer| peer.snapshot) {
                self.record.count(Situation::CrashWhileSendingSnapshot);
            }
        }
        self.count_crash_points_of_node(node);
    }

    pub(crate) fn wipe_if_tolerated(&mut self, node: NodeId, lasts: Time) {
        if self.may_lose_disk(node) {
            self.record_fault(Fault::Wipe, || node.to_string());
            self.wipe_disk(node, lasts);
        }
    }

    /// Crashes a machine, which restarts with an empty disk or an older copy. The store drops its requests in flight,
    /// because one of them could remove the last replicas with the data from the in-sync set.
    pub fn wipe_disk(&mut self, node: NodeId, lasts: Time) {
        self.count_crash(node);
        self.note_lost_data(node);
        self.age_disk_copy(node);
        self.invariants.primaries.forget(node);
        self.record.event(self.now, &[node.0], || format!("{node} has lost its disk or received an older copy"));

        let Some(host) = self.hosts.get_mut(&node) else { return };
        host.lose_power(0);
        host.wiped_in = Some(host.boot);
        if host.lose_disk(self.now) {
            self.record.count(Situation::OlderDisk);
            self.hide_older_disk(node);
            self.note_erased_campaigns(node);
        }

        self.limit_disk(node);

        let groups = self.groups_on(node).into_iter();
        let reverted: Vec<DataId> = groups.filter_map(|group| self.data_on_disk(group, node)).collect();
        self.host_mut(node).reverted.extend(reverted);
        self.queue.at(self.now + lasts, SimulationEvent::Start(node));
    }

    /// If not every write is synced, a power loss can lose acknowledged writes like the loss of a disk.
    fn may_lose_power(&self, node: NodeId) -> bool {
        self.plan.fsync == Fsync::Always || self.may_lose_disk(node)
    }

    /// Returns whether the node can lose its disk without losing acknowledged writes.
    fn may_lose_disk(&self, node: NodeId) -> bool {
        if !self.may_lose_forks(node) {
            return false;
        }
        let has_intact_peer = |group| {
            let mut members = self.metadata.read(group).in_sync.iter();
            members.any(|member| member.node != node && self.is_intact(group, member))
        };
        let may_change_to_sync = self.plan.has(Feature::ModeChanges);

        self.groups_on(node).into_iter().all(|group| match self.plan.mode_of(group) {
            mode if mode.is_voting() => {
                self.survives_loss_of_a_voter(group) && (!may_change_to_sync || has_intact_peer(group))
            }
            mode if mode.is_ordered() => has_intact_peer(group),
            _ => self.may_lose_leaderless_disk(group, node),
        })
    }

    /// Returns whether a voting group survives the loss of one disk. Every configuration that a replica knows must list
    /// at least three voters, and all of these must have their data.
    fn survives_loss_of_a_voter(&self, group: GroupId) -> bool {
        let are_intact = |voters: &[Member]| voters.iter().all(|voter| self.is_intact(group, voter));
        self.known_voters(group).all(|voters| voters.len() >= 3 && are_intact(&voters))
    }

    /// Returns the voters of each configuration that a replica has on its disk or in its memory.
    pub(super) fn known_voters(&self, group: GroupId) -> impl Iterator<Item = Vec<Member>> {
        let replicas = &self.metadata.read(group).replicas;
        let on_disk = move |node: &NodeId| Some(hard_state(&self.hosts[node].disk, group).ok()??.configuration);
        let in_memory = move |node: &NodeId| Some(self.status(group, *node)?.configuration);
        let known = replicas.iter().filter_map(on_disk).chain(replicas.iter().filter_map(in_memory));
        known.map(|configuration| configuration.in_sync)
    }

    /// Returns whether an in-sync member certainly still has its data. Its disk must have the data id that the
    /// configuration lists, and must not have been rolled back.
    pub(super) fn is_intact(&self, group: GroupId, member: &Member) -> bool {
        let host = &self.hosts[&member.node];
        // A node that started without the metadata store discards an older disk only when it reaches the store.
        let will_discard = self.without_store.is_unchecked(member.node) && is_older(&host.disk, host.disk_version);
        let is_reverted = will_discard || host.reverted.contains(&member.data);
        // Without `fsync = always`, a recent power loss may have cost the node writes.
        let is_stable = host.node.is_some() && host.off_at.is_none_or(|off| self.now > off + 5 * SEC);
        let is_trusted = self.plan.fsync == Fsync::Always || is_stable;

        is_trusted && !is_reverted && self.data_on_disk(group, member.node) == Some(member.data)
    }
}

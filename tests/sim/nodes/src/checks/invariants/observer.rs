//! Passes the state of the nodes to the invariants.

use super::durable;
use crate::checks::disks::{Inspection, has_pending_late_fork};
use crate::plan::Profile;
use crate::plan::features::Feature;
use crate::world::World;
use fulcrum_storage::MemoryDisk;
use fulcrum_types::{ConfigVersion, DataId, Epoch, Fsync, GroupId, Index, Member, NodeId, Receipt};

impl World {
    /// Checks the replicas of a node at the end of an iteration.
    pub(crate) fn check_node(&mut self, node: NodeId) {
        let Some(running) = &self.hosts[&node].node else { return };
        if self.plan.leaderless.is_some() {
            let verdict = self.plan.groups.iter().try_for_each(|plan| running.check_leaderless_invariants(plan.group));
            return self.require("leaderless core", verdict.map_err(|broken| format!("{node}: {broken}")));
        }
        if let Some((group, reason)) = running.status().stopped.pop_first() {
            return self.fail("primaries", format!("{node} stopped {group}: {reason}"));
        }

        for index in 0..self.plan.groups.len() {
            self.check_replica(self.plan.groups[index].group, node);
        }
    }

    fn check_replica(&mut self, group: GroupId, node: NodeId) {
        let Some(status) = self.status(group, node).filter(|_| self.plan.mode_of(group).is_ordered()) else { return };
        let verdict = self.invariants.primaries.check(group, node, self.hosts[&node].boot, &status);
        self.require("primaries", verdict);
        self.observe_replica(group, &status);

        if status.version.is_assigned_by_group() {
            match self.invariants.voting.check(group, node, &status) {
                Ok(Some(situation)) => self.record.count(situation),
                Ok(None) => {}
                Err(reason) => self.fail("voting", reason),
            }
        }
        self.check_records(group, node, status.applied);
    }

    /// Checks only the transaction records of a node, in the middle of an iteration.
    pub(crate) fn check_records_of_node(&mut self, node: NodeId) {
        for group in self.groups_on(node) {
            if let Some(status) = self.status(group, node) {
                self.check_records(group, node, status.applied);
            }
        }
    }

    /// Checks the transaction records of a replica, if it has applied further entries.
    fn check_records(&mut self, group: GroupId, node: NodeId, applied: Index) {
        if !self.transactions.clients.is_empty() && self.invariants.records.has_advanced(group, node, applied) {
            let verdict = self.check_decisions(group, node, applied);
            self.require("transactions (records)", verdict);
        }
    }

    fn check_decisions(&mut self, group: GroupId, node: NodeId, applied: Index) -> Result<(), String> {
        let records = &mut self.invariants.records;
        let Some(running) = &self.hosts[&node].node else { return Ok(()) };
        let unfinished = running.unfinished(group).ok().flatten().unwrap_or_default();
        records.note_prepared(group, applied, &unfinished.prepared.iter().map(|(id, _)| *id).collect());

        for id in records.transactions_to_check(group, node, self.now) {
            let Some(decision) = running.decision_on(group, id).map_err(|error| error.to_string())? else { continue };
            records.check_decision(group, id, &decision)?;
            if !unfinished.unresolved.contains(&id) {
                records.check_resolved(group, id)?;
                records.note_finished(group, node, id);
            }
        }
        Ok(())
    }

    /// Checks the acknowledgement of a write at the moment its node sends it.
    pub(crate) fn check_acknowledgement(&mut self, node: NodeId, receipt: &Receipt) {
        if self.plan.mode.may_lose_writes() && self.plan.profile != Profile::BeyondBound {
            let verdict = self.invariants.acknowledgements.check(receipt.group, receipt.epoch, node);
            self.require("acknowledgements", verdict);
        }

        // Check only 10 % of the responses, because the check reads whole logs.
        if self.plan.fsync == Fsync::Always && receipt.mode.is_ordered() && self.rng.percent(10) {
            let verdict = durable::check(receipt, |named| self.disk_with_write(receipt, named));
            self.require("durable", verdict);
        }
    }

    /// Returns the disk of `node` if it must still hold the write of `receipt`.
    fn disk_with_write(&self, receipt: &Receipt, node: NodeId) -> Option<&MemoryDisk> {
        let host = self.hosts.get(&node).filter(|host| host.wiped_in.is_none())?;
        // In `async`, a later primary may have discarded the entry.
        let is_same_epoch = || self.status(receipt.group, node).is_some_and(|status| status.epoch == receipt.epoch);
        let keeps_entries = !self.plan.mode_of(receipt.group).may_lose_writes();
        (keeps_entries || is_same_epoch()).then_some(&host.disk)
    }

    /// Checks the hard states and the committed entries on a node's disk after a crash.
    pub(crate) fn check_disk(&mut self, node: NodeId) {
        for group in self.groups_on(node) {
            if self.plan.mode_of(group).is_ordered() {
                let verdict = self.check_log_on_disk(group, node);
                self.require("disk after a crash", verdict);
            }
        }
    }

    fn check_log_on_disk(&mut self, group: GroupId, node: NodeId) -> Result<(), String> {
        if self.is_pending_late_fork(group, node)? {
            // It counts as epoch 0, so a replica that has lost its hard state cannot pass as a fork.
            return self.check_durable_epoch(group, Member::new(node, DataId::ZERO), Epoch::ZERO, ConfigVersion(0));
        }

        let disk = Inspection::of(&self.hosts[&node].disk, group, self.plan.limits(group))
            .map_err(|reason| format!("{node} cannot read {group}: {reason}"))?;

        if let Some(hard) = &disk.hard_state {
            // A change to `sync` discards the epochs of failed elections (rule "failed epochs").
            let epoch = if self.plan.has(Feature::ModeChanges) { hard.configuration.epoch } else { hard.epoch };
            self.check_durable_epoch(group, Member::new(node, hard.data), epoch, hard.configuration.version)?;
        }
        if self.plan.mode_of(group).may_lose_writes() {
            return Ok(());
        }
        self.invariants.agreement.check(group, node, &disk)
    }

    fn is_pending_late_fork(&self, group: GroupId, node: NodeId) -> Result<bool, String> {
        let keyspace = self.plan.map.keyspace_of(group).filter(|found| found.scaling.parents.contains_key(&group));
        let Some(keyspace) = keyspace else { return Ok(false) };
        let ancestors = keyspace.scaling.lineage(group).skip(1);
        has_pending_late_fork(&self.hosts[&node].disk, group, ancestors, self.plan.limits(group))
            .map_err(|reason| format!("{node} cannot read the late fork of {group}: {reason}"))
    }

    fn check_durable_epoch(
        &mut self,
        group: GroupId,
        member: Member,
        epoch: Epoch,
        version: ConfigVersion,
    ) -> Result<(), String> {
        // A group can return to a node that has deleted its replica. The new replica starts empty.
        if self.former_replicas(group).contains(&member.node) {
            self.invariants.primaries.forget_removed(group, member);
        }
        self.invariants.primaries.check_durable(group, member, epoch, version)
    }
}

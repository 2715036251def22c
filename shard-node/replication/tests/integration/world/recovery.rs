//! The checks at the end of a script: the group serves again, its replicas agree, and each lost write has a record.

use super::{Metadata, World};
use fulcrum_replication::LogChange;
use fulcrum_types::{Epoch, Index, ModeChange, NodeId};
use std::collections::BTreeSet;

/// The group must acknowledge a write within this time, in ms.
const SERVES_WITHIN: u64 = 12_000;
/// The replicas must then agree within this time, in ms. A member that has diverged leaves the set, and is rebuilt.
const AGREES_WITHIN: u64 = 10_000;
const CHECK_EVERY: u64 = 250;

impl World {
    /// Checks that the group acknowledges a write despite the faults that remain.
    pub fn check_serves(&mut self) -> Result<(), String> {
        for _ in 0..SERVES_WITHIN / CHECK_EVERY {
            self.pass(CHECK_EVERY);
            self.notify();
            let before = self.checks.acknowledged.len();
            self.write("last");
            self.settle();
            if self.checks.acknowledged.len() > before {
                return Ok(());
            }
        }
        Err("the group acknowledges no write".into())
    }

    /// Repairs all faults, and checks the outcome.
    pub fn check_recovers(&mut self) -> Result<(), String> {
        self.repair();
        self.check_serves()?;
        for _ in 0..AGREES_WITHIN / CHECK_EVERY {
            if self.check_settled().is_ok() {
                break;
            }
            self.pass(CHECK_EVERY);
        }

        self.check_settled()?;
        self.check_losses()?;
        if self.was_async() { self.check_certificates() } else { Ok(()) }
    }

    fn repair(&mut self) {
        self.partitioned.clear();
        self.blind.clear();
        self.metadata = Metadata::Up;
        for (_, _, expected, proposal) in std::mem::take(&mut self.late) {
            self.execute(expected, proposal);
        }
        for node in self.nodes.values_mut() {
            (node.stalled, node.slow) = (false, false);
        }
        for id in self.node_ids() {
            self.boot(id);
            self.send_map(id);
        }
    }

    /// Checks that all replicas are members with the same entries, in the requested mode.
    fn check_settled(&self) -> Result<(), String> {
        if self.configuration.in_sync.len() < self.nodes.len() {
            return Err("a replica stays outside the in-sync set".into());
        }
        if ModeChange::number_of(self.configuration.mode_change) != ModeChange::number_of(self.options.mode_change) {
            return Err("the group does not carry out the last change of the mode".into());
        }
        if !self.nodes.values().map(|node| &node.volatile.state).is_sorted_by(|a, b| a == b) {
            return Err("the replicas differ".into());
        }
        Ok(())
    }

    fn check_losses(&self) -> Result<(), String> {
        let history = &self.nodes[&NodeId(1)].volatile.state;
        if !history.starts_with(&self.checks.history) && !self.checks.forced {
            return Err("the replicas lack entries that no failover may lose".into());
        }

        let recorded = self.recorded_losses(None);
        let mut lost = self.lost_entries();
        if self.checks.may_lose_by_old_disk {
            lost.retain(|at| !recorded.contains(at) && !self.checks.noops.contains(at) && !self.is_counted(at.0));
        } else if self.was_async() {
            lost.retain(|at| !recorded.contains(at));
        }
        if lost.is_empty() { Ok(()) } else { Err(format!("acknowledged entries are lost: {lost:?}")) }
    }

    /// Checks that every certificate knows the extent of its loss. Without any one disk, the others must list every
    /// lost entry, or a certificate must be incomplete.
    fn check_certificates(&self) -> Result<(), String> {
        if let Some((old, new, _)) = self.certificates(None).into_iter().find(|(_, _, known)| !known) {
            return Err(format!("the extent of certificate {old} -> {new} is unknown, although no disk was lost"));
        }

        for id in self.node_ids() {
            let seem_complete = self.certificates(Some(id)).into_iter().all(|(_, _, known)| known);
            let recorded = self.recorded_losses(Some(id));
            if seem_complete && self.lost_entries().iter().any(|at| !recorded.contains(at)) {
                return Err(format!("only {id} has recorded a loss, but all certificates seem complete without it"));
            }
        }
        Ok(())
    }

    fn was_async(&self) -> bool {
        self.configuration.may_have_lost(Epoch::ZERO, self.options.mode)
    }

    /// Returns the acknowledged entries that the final history lacks.
    fn lost_entries(&self) -> Vec<(Index, Epoch)> {
        let history = &self.nodes[&NodeId(1)].volatile.state;
        let kept = BTreeSet::from_iter(history.iter().map(|entry| (entry.position.index, entry.position.epoch)));
        self.checks.acknowledged.keys().filter(|at| !kept.contains(at)).copied().collect()
    }

    /// Returns the entries that the disks have recorded as lost. Ignores the disk of node `without`, if given.
    fn recorded_losses(&self, without: Option<NodeId>) -> BTreeSet<(Index, Epoch)> {
        let nodes = self.nodes.values().filter(|node| Some(node.id) != without);
        let entries = nodes.flat_map(|node| &node.volatile.certificates).flat_map(|change| match change {
            LogChange::Diverged(record) => record.entries.as_slice(),
            _ => &[],
        });
        entries.map(|entry| (entry.position.index, entry.position.epoch)).collect()
    }

    /// Whether a loss record counts the entry at `index` without listing it, because its holder had compacted it.
    fn is_counted(&self, index: Index) -> bool {
        let mut changes = self.nodes.values().flat_map(|node| &node.volatile.certificates);
        changes.any(|change| {
            let LogChange::Diverged(record) = change else { return false };
            let is_compacted = record.entries.first().is_none_or(|first| index < first.position.index);
            is_compacted && record.common.index < index && index <= record.acknowledged_through
        })
    }
}

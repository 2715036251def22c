//! The guarantees of `sync`, as conditions on a single state. The exhaustive search and manual scripts check them after
//! every event. They use the disks and the record in the metadata store, and allow no exception.
//!
//! - Each epoch has one primary, in one incarnation.
//! - Every acknowledged entry is committed, and a committed entry never changes.
//! - Every member of the in-sync set has all committed entries on disk, so no failover loses one.
//! - A replica that would serve a read now shows all committed entries. A read returns only committed entries, so no
//!   read misses an acknowledged write or the result of an earlier read.

use super::World;
use super::checks::Checks;
use super::disk::Disk;
use super::node::Node;
use fulcrum_replication::{Effect, Input, ReadAnswer, ReadId, ReadWanted, Replica};
use fulcrum_types::{DataId, Epoch, GroupConfiguration, Index, NodeId, StalenessBasis};
use std::collections::BTreeSet;

/// What the replicas have done so far. Each log in this module lists only the epochs of its entries.
#[derive(Clone, Default, Hash)]
pub struct History {
    /// One epoch for each time that a replica began to lead, in ascending order.
    led: Vec<Epoch>,
    pub committed: Vec<Epoch>,
    pub acknowledged: BTreeSet<(Index, Epoch)>,
    is_forced: bool,
}

impl History {
    pub fn of(checks: &Checks) -> Self {
        let mut led = checks.promotions.clone();
        led.sort_unstable();
        Self {
            led,
            committed: checks.history.iter().map(|entry| entry.position.epoch).collect(),
            acknowledged: checks.acknowledged.keys().copied().collect(),
            is_forced: checks.forced,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.led.is_empty() && self.committed.is_empty() && self.acknowledged.is_empty() && !self.is_forced
    }

    /// Adds what one replica has just done.
    pub fn extend(&mut self, news: &Self) -> Result<(), String> {
        if news.committed.starts_with(&self.committed) {
            self.committed.clone_from(&news.committed);
        } else if !self.committed.starts_with(&news.committed) {
            return Err("a committed entry has changed".into());
        }
        self.led.extend(&news.led);
        self.led.sort_unstable();
        self.acknowledged.extend(&news.acknowledged);
        self.is_forced |= news.is_forced;
        self.check()
    }

    fn check(&self) -> Result<(), String> {
        if self.is_forced {
            return Err("a primary has opened a loss certificate".into());
        }
        if let Some(pair) = self.led.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(format!("{} has a second primary", pair[0]));
        }
        let is_committed =
            |(index, epoch): &&(Index, Epoch)| self.committed.get(index.prev().0 as usize) == Some(epoch);
        match self.acknowledged.iter().find(|at| !is_committed(at)) {
            Some((index, epoch)) => Err(format!("{index}@{epoch} is acknowledged, but not committed")),
            None => Ok(()),
        }
    }
}

/// What one replica holds, and what it would show to a client now.
pub struct Holdings {
    node: NodeId,
    data: DataId,
    pub durable: Vec<Epoch>,
    /// The entries that a local read would reflect. None if the replica would reject or delay the read.
    pub readable: Option<Vec<Epoch>>,
}

impl Holdings {
    pub fn of(node: &Node, time: u64) -> Self {
        Self {
            node: node.id,
            data: node.durable.data,
            durable: log_through(&node.durable, node.durable.last()),
            readable: readable_through(node, time).map(|index| log_through(&node.volatile, index)),
        }
    }

    pub fn check(&self, history: &History, record: &GroupConfiguration) -> Result<(), String> {
        let Self { node, data, durable, readable } = self;
        let is_member = || record.in_sync.iter().any(|member| member.node == *node && member.data == *data);
        if !durable.starts_with(&history.committed) && is_member() {
            return Err(format!("{node} is in the in-sync set, but its disk lacks a committed entry"));
        }
        if readable.as_ref().is_some_and(|log| !log.starts_with(&history.committed)) {
            return Err(format!("a read at {node} would miss a committed entry"));
        }
        Ok(())
    }
}

fn log_through(disk: &Disk, index: Index) -> Vec<Epoch> {
    disk.history_to(index).map(|entry| entry.position.epoch).collect()
}

/// Sends a local read to a copy of the core. Returns the last index that the result would reflect.
fn readable_through(node: &Node, time: u64) -> Option<Index> {
    let mut core = node.core.clone()?;
    let mut effects = Vec::new();
    core.step(node.now(time), Input::Read { id: ReadId(0), wanted: ReadWanted::Local }, &mut effects);
    let permit = effects.into_iter().find_map(|effect| match effect {
        Effect::AnswerRead { id: ReadId(0), answer: ReadAnswer::Permit(permit) } => Some(permit),
        _ => None,
    })?;

    // Under a read lease, the runner serves only keys that no unapplied entry changes.
    if permit.basis == StalenessBasis::ReadLease {
        return Some(node.volatile.last());
    }
    Some(permit.at.max(node.volatile.applied()))
}

impl World {
    pub fn check_guarantees(&self) -> Result<(), String> {
        let history = History::of(&self.checks);
        history.check()?;
        self.nodes.values().try_for_each(|node| Holdings::of(node, self.time).check(&history, &self.configuration))
    }
}

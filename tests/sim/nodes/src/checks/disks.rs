//! Reads a machine's disk as a node would after a power loss. Unsynced data is ignored.

use crate::checks::convergence::ReplicaState;
use bytes::Bytes;
use fulcrum_checker::SurvivingLog;
use fulcrum_node::state_machine::{Limits, StateMachine};
use fulcrum_replication::HardState;
use fulcrum_storage::{
    Applied, Generation, GroupStore, LogBase, MemoryDisk, Reader, Space, StateKind, Store, certificates, disk_version,
    group_range, state_key,
};
use fulcrum_types::{Entry, Epoch, GroupId, Index, LogPosition, NodeId, Payload};
use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;

/// The state of one replica on disk.
#[derive(Debug)]
pub struct Inspection {
    /// The hard state, if there is one.
    pub hard_state: Option<HardState>,
    /// The end of the compacted part of the log.
    pub base: LogBase,
    /// The log.
    pub log: Vec<Entry>,
    checksum: u64,
}

impl Inspection {
    /// Reads one group, and applies the entries that are not applied yet.
    ///
    /// # Errors
    /// The data could not be read.
    pub fn of(disk: &MemoryDisk, group: GroupId, limits: Limits) -> Result<Self, Box<dyn Error>> {
        let mut store = open(disk);
        let opened = GroupStore::open(&store, group)?;
        let generation = opened.storage.generation();
        let mut machine = StateMachine::open(&store, group, generation, limits, 0)?;
        let applied = machine.applied().position.index;
        for entry in opened.log.iter().filter(|e| e.position.index > applied) {
            machine.apply(&mut store, entry)?;
        }
        Ok(Self {
            checksum: machine.checksum(&store)?,
            hard_state: opened.hard_state,
            base: opened.base,
            log: opened.log,
        })
    }

    /// Returns the position of the last entry.
    #[must_use]
    pub fn last(&self) -> LogPosition {
        self.log.last().map_or(self.base.position, |e| e.position)
    }

    /// Returns the start of each epoch and the end of the log.
    #[must_use]
    pub fn surviving_log(&self) -> SurvivingLog {
        let kept = self.hard_state.iter().flat_map(|h| &h.epoch_starts);
        let mut starts: BTreeMap<Epoch, Index> = kept.map(|(epoch, start)| (*epoch, *start)).collect();
        for entry in &self.log {
            starts.entry(entry.position.epoch).or_insert(entry.position.index);
        }
        SurvivingLog { starts, last: self.last().index }
    }

    /// Returns the state at the end of the log.
    #[must_use]
    pub fn state(&self, group: GroupId, node: NodeId) -> ReplicaState {
        ReplicaState { group, node, applied: self.last().index, checksum: self.checksum }
    }

    /// Returns the committed entries with their fingerprints.
    pub fn committed(&self) -> impl Iterator<Item = (LogPosition, u64)> {
        let commit = self.hard_state.as_ref().map_or(Index::ZERO, |h| h.commit);
        let known = self.log.iter().filter(move |e| e.position.index <= commit);
        known.map(|entry| (entry.position, fingerprint(entry)))
    }
}

/// Returns the hard state of a replica, if the disk has one.
///
/// # Errors
/// The data could not be read.
pub fn hard_state(disk: &MemoryDisk, group: GroupId) -> Result<Option<HardState>, Box<dyn Error>> {
    Ok(GroupStore::hard_state(&open(disk), group)?)
}

/// Returns whether a disk has a late fork that the node completes at its start: a state without metadata or a log,
/// beside a replica of one of its `ancestors`. Fails if that state is unreadable.
pub(crate) fn has_pending_late_fork(
    disk: &MemoryDisk,
    group: GroupId,
    mut ancestors: impl Iterator<Item = GroupId>,
    limits: Limits,
) -> Result<bool, Box<dyn Error>> {
    let store = open(disk);
    let range = group_range(group);
    let has_records = |space: Space| store.range(space, &range.start, &range.end).next().is_some();
    if has_records(Space::Meta) || has_records(Space::Log) {
        return Ok(false);
    }
    if Applied::read(&store, group, Generation(0))?.position.index == Index::ZERO {
        return Ok(false);
    }

    StateMachine::open(&store, group, Generation(0), limits, 0)?.checksum(&store)?;
    Ok(ancestors.any(|ancestor| matches!(GroupStore::hard_state(&store, ancestor), Ok(Some(_)))))
}

/// Returns the entries that the loss certificates on a disk list, each with the epoch that replaced it.
pub(crate) fn diverged(disk: &MemoryDisk, group: GroupId) -> Result<Vec<(Epoch, LogPosition)>, Box<dyn Error>> {
    let certificates = certificates(&open(disk), group)?;
    let divergences = certificates.iter().flat_map(|certificate| &certificate.diverged);
    Ok(divergences.flat_map(|lost| lost.entries.iter().map(|entry| (lost.new_epoch, entry.position))).collect())
}

/// Returns whether the version on a disk is lower than the `recorded` one.
pub(crate) fn is_older(disk: &MemoryDisk, recorded: u64) -> bool {
    disk_version(&open(disk)).is_ok_and(|version| version < recorded)
}

/// Returns whether a disk has an entry, or has already compacted it.
///
/// # Errors
/// The data could not be read.
pub fn holds(disk: &MemoryDisk, group: GroupId, at: LogPosition) -> Result<bool, Box<dyn Error>> {
    let opened = GroupStore::open(&open(disk), group)?;
    let compacted = opened.base.position.index >= at.index;
    Ok(compacted || opened.log.iter().any(|entry| entry.position == at))
}

/// Counts the clients for which the replicas on a disk keep a low-water mark.
pub(crate) fn count_clients(disk: &MemoryDisk) -> u64 {
    let kind_offset = state_key(GroupId::ZERO, Generation(0), StateKind::ClientDue, &[]).len() - 1;
    let store = open(disk);
    let records = store.range(Space::State, &[], &[]).flatten();
    records.filter(|(key, _)| key.get(kind_offset) == Some(&(StateKind::ClientDue as u8))).count() as u64
}

fn open(disk: &MemoryDisk) -> Store {
    let (backend, _) = disk.survivor().open(Arc::new(|_| {}));
    Store::new(Box::new(backend))
}

fn fingerprint(entry: &Entry) -> u64 {
    let payload: &Bytes = match &entry.payload {
        Payload::Noop => return 0,
        Payload::Command(command) => command,
    };
    payload.iter().fold(entry.time.0, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

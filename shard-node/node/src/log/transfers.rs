//! Reads *pages* from the disk for lagging peers. A page is a part of a snapshot, or a run of log entries that the core
//! has evicted from memory.
//!
//! A snapshot contains the state at the sender's applied index at the start of the transfer. The core asks for pages,
//! and [`Transfers::next_input`] delivers one when all of this holds:
//!
//! - The disk is not still loading its records.
//! - The peer has accepted the offer, if the snapshot has one. Before the last part, it has stored all tables.
//! - The pages that the peer has not confirmed leave room in the transfer's share of the node's memory.
//! - The replica has read no other page in this iteration of the event loop.
//!
//! The node measures the number of transfers and their unconfirmed bytes only once per tick ([`NodeIo::logs`]).

use super::{NodeIo, ReplicaFault};
use crate::event::Observation;
use fulcrum_replication::{Input, Replica, TransferId};
use fulcrum_storage::{Fetch, GroupStore, SnapshotSource, StorageError};
use fulcrum_types::{Entry, GroupId, Index, NodeId};
use std::collections::BTreeMap;

/// The transfers of one replica.
pub(super) struct Transfers {
    group: GroupId,
    snapshots: BTreeMap<(NodeId, TransferId), OutgoingSnapshot>,
    readers: BTreeMap<NodeId, LogReader>,
    /// Whether the node has counted all these transfers. It does so before each tick.
    is_counted: bool,
    /// Whether the replica has read its one page of this iteration of the event loop.
    has_read_page: bool,
    /// Whether the last snapshot has ended at its offer. The peer may lack the disk space for garbage.
    was_offer_refused: bool,
}

/// A snapshot that this replica sends to one peer.
struct OutgoingSnapshot {
    source: SnapshotSource,
    /// Number of parts that the core has asked for, and has not received yet.
    wanted_parts: u64,
    /// Whether the last part was the offer. Until the peer confirms it, the transfer takes no memory from the others.
    is_offered: bool,
}

/// Reads evicted entries for one peer.
#[derive(Default)]
struct LogReader {
    /// The first entry that the core waits for.
    wanted: Option<Index>,
    fetch: Fetch,
}

impl Transfers {
    pub(super) fn new(group: GroupId) -> Self {
        Self {
            group,
            snapshots: BTreeMap::new(),
            readers: BTreeMap::new(),
            is_counted: false,
            has_read_page: false,
            was_offer_refused: false,
        }
    }

    /// Begins a snapshot.
    pub(super) fn begin(&mut self, io: &mut NodeIo, store: &GroupStore, to: NodeId, transfer: TransferId) {
        let open = if self.was_offer_refused { SnapshotSource::without_garbage } else { SnapshotSource::new };
        let source = open(&io.store, self.group, store.generation());
        self.snapshots.insert((to, transfer), OutgoingSnapshot { source, wanted_parts: 1, is_offered: false });
        self.is_counted = false;
        io.observe(Observation::SnapshotStarted { group: self.group, to, transfer });
    }

    /// Records that the core asks for another part.
    pub(super) fn want_part(&mut self, to: NodeId, transfer: TransferId) {
        if let Some(snapshot) = self.snapshots.get_mut(&(to, transfer)) {
            snapshot.wanted_parts += 1;
        }
    }

    /// Ends a transfer and releases its store snapshot.
    pub(super) fn end(&mut self, io: &mut NodeIo, to: NodeId, transfer: TransferId) {
        if let Some(snapshot) = self.snapshots.remove(&(to, transfer)) {
            self.was_offer_refused = snapshot.is_offered;
            io.observe(Observation::SnapshotEnded { group: self.group, to, transfer });
        }
    }

    /// The peers of the transfers that need memory.
    pub(super) fn peers(&self) -> impl Iterator<Item = NodeId> {
        let running = self.snapshots.iter().filter(|(_, snapshot)| !snapshot.is_offered);
        running.map(|((peer, _), _)| peer).chain(self.readers.keys()).copied()
    }

    /// Records that the core asks for evicted entries.
    pub(super) fn want_entries(&mut self, to: NodeId, first: Index) {
        if !self.readers.contains_key(&to) {
            self.is_counted = false;
        }
        let reader = self.readers.entry(to).or_default();
        reader.wanted = Some(first);
    }

    /// Records that no entry is evicted any more.
    pub(super) fn end_readers(&mut self) {
        self.readers.clear();
    }

    pub(super) fn note_tick(&mut self) {
        self.is_counted = true;
    }

    pub(super) fn end_iteration(&mut self) {
        self.has_read_page = false;
    }

    /// Number of transfers that share the node's memory. All replicas can begin one before the node counts again.
    fn concurrent_transfers(&self, io: &NodeIo) -> usize {
        if self.is_counted { io.logs.transfers } else { io.logs.transfers.max(io.replicas) }
    }

    fn page_bytes(&self, io: &NodeIo) -> usize {
        io.page_bytes(self.concurrent_transfers(io))
    }

    /// Whether this iteration and the memory allow another page for a peer.
    fn has_room(&self, io: &NodeIo, core: &dyn Replica, to: NodeId) -> bool {
        let limit = io.transfer_share(self.concurrent_transfers(io)).saturating_sub(self.page_bytes(io));
        !self.has_read_page && core.unconfirmed_bytes(to) <= limit && io.may_send_to(to)
    }

    fn due_reader(&self, io: &NodeIo, core: &dyn Replica) -> Option<NodeId> {
        let (to, _) = self.readers.iter().find(|(to, reader)| reader.is_due() && self.has_room(io, core, **to))?;
        Some(*to)
    }

    fn due_snapshot(&self, io: &NodeIo, core: &dyn Replica) -> Option<(NodeId, TransferId)> {
        self.snapshots
            .iter()
            .find(|((to, _), snapshot)| snapshot.is_due(core, *to) && self.has_room(io, core, *to))
            .map(|(key, _)| *key)
    }

    /// Whether [`Self::next_input`] has work.
    pub(super) fn is_due(&self, io: &NodeIo, core: &dyn Replica) -> bool {
        self.due_reader(io, core).is_some() || self.due_snapshot(io, core).is_some()
    }

    /// Whether no transfer runs. That is the usual case, and each iteration checks it for each active replica.
    pub(super) fn is_empty(&self) -> bool {
        self.readers.is_empty() && self.snapshots.is_empty()
    }

    /// Returns a page for the core, if one may be sent now.
    pub(super) fn next_input(
        &mut self,
        io: &mut NodeIo,
        core: &dyn Replica,
        store: &GroupStore,
    ) -> Result<Option<Input>, ReplicaFault> {
        if self.is_empty() {
            return Ok(None);
        }
        let page = if let Some(to) = self.due_reader(io, core) {
            self.next_entries(io, store, to)
        } else if let Some((to, transfer)) = self.due_snapshot(io, core) {
            self.next_part(io, to, transfer)
        } else {
            return Ok(None);
        };

        self.has_read_page = true;
        match page {
            // An unreadable table only stalls the transfer. The node then hands the primary role to another replica.
            Err(StorageError::Unreadable { .. }) => Ok(None),
            other => Ok(other?),
        }
    }

    fn next_entries(&mut self, io: &mut NodeIo, store: &GroupStore, to: NodeId) -> Result<Option<Input>, StorageError> {
        debug_assert!(
            self.readers.get(&to).is_some_and(|reader| reader.wanted.is_some()),
            "the core must want entries"
        );
        let page_bytes = self.page_bytes(io);
        let Some(reader) = self.readers.get_mut(&to) else {
            return Ok(None);
        };

        // If the attempt stops at a block that is not in memory, the entries before it still make a page.
        let first = reader.wanted.unwrap_or_default();
        let mut entries = Vec::new();
        let read = reader.fetch.attempt(|| store.read_kept(&io.store, first, page_bytes, &mut entries));
        if read.is_none() && entries.is_empty() {
            return Ok(None);
        }
        reader.wanted = None;
        reader.fetch.forget_earlier();
        read.transpose()?;

        let bytes: usize = entries.iter().map(Entry::size).sum();
        self.count_excess_bytes(io, to, bytes);
        Ok(Some(Input::Entries { to, entries }))
    }

    fn next_part(&mut self, io: &mut NodeIo, to: NodeId, transfer: TransferId) -> Result<Option<Input>, StorageError> {
        debug_assert!(self.snapshots.contains_key(&(to, transfer)), "a due snapshot must exist");
        let page_bytes = self.page_bytes(io);
        let Some(snapshot) = self.snapshots.get_mut(&(to, transfer)) else {
            return Ok(None);
        };

        snapshot.wanted_parts -= 1;
        snapshot.source.part_bytes = page_bytes;
        let Some(chunk) = snapshot.source.next_part()? else {
            // The core asks for no part after the last one, so this part waits for the disk.
            snapshot.wanted_parts += 1;
            return Ok(None);
        };

        if snapshot.is_offered {
            self.is_counted = false;
        }
        snapshot.is_offered = chunk.offer.is_some();
        self.count_excess_bytes(io, to, chunk.data.len());
        Ok(Some(Input::SnapshotPart { to, transfer, chunk }))
    }

    /// Counts the bytes by which a page exceeds its size limit as unconfirmed.
    fn count_excess_bytes(&self, io: &mut NodeIo, peer: NodeId, bytes: usize) {
        // One large record exceeds any size limit, so it must count before the next tick measures the memory.
        *io.logs.unconfirmed.entry(peer).or_default() += bytes.saturating_sub(self.page_bytes(io));
    }
}

impl OutgoingSnapshot {
    fn is_due(&self, core: &dyn Replica, to: NodeId) -> bool {
        let awaits_peer = (self.is_offered || self.source.awaits_receiver()) && core.unconfirmed_bytes(to) > 0;
        self.wanted_parts > 0 && !awaits_peer && !self.source.is_reading()
    }
}

impl LogReader {
    fn is_due(&self) -> bool {
        self.wanted.is_some() && !self.fetch.is_pending()
    }
}

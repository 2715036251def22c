//! Snapshots that this replica sends.
//!
//! A snapshot contains the state at the sender's applied index at the start of the transfer. The receiver asks for one
//! part at a time.

use super::{NodeIo, ReplicaFault};
use crate::event::Observation;
use crate::storage::{GroupStore, SnapshotSource, StorageError};
use fulcrum_replication::{Input, SnapshotChunk, TransferId};
use fulcrum_types::{GroupId, NodeId};
use std::collections::BTreeMap;

/// Snapshot transfers in flight.
#[derive(Default)]
pub(super) struct Transfers {
    in_flight: BTreeMap<(NodeId, TransferId), Transfer>,
}

struct Transfer {
    source: SnapshotSource,
    /// The part that was sent last. The receiver asks for it again if it was lost.
    last: SnapshotChunk,
}

impl Transfers {
    /// Begins a transfer. Returns its first part for the core.
    pub(super) fn begin(
        &mut self,
        io: &mut NodeIo,
        store: &GroupStore,
        to: NodeId,
        transfer: TransferId,
    ) -> Result<Option<Input>, ReplicaFault> {
        let group = store.group();
        let mut source = SnapshotSource::new(&io.store, group, store.generation())?;
        source.part_bytes = io.page_bytes;
        let Some(chunk) = next_part(&mut source)? else {
            return Ok(None);
        };
        let last = chunk.clone();
        self.in_flight.insert((to, transfer), Transfer { source, last });
        io.observe(Observation::SnapshotStarted { group, to, transfer });
        Ok(Some(Input::SnapshotPart { to, transfer, chunk }))
    }

    /// Returns the part with this number for the core. It must be the next part, or the one that was sent last.
    pub(super) fn next(
        &mut self,
        to: NodeId,
        transfer: TransferId,
        number: u64,
    ) -> Result<Option<Input>, ReplicaFault> {
        let Some(in_flight) = self.in_flight.get_mut(&(to, transfer)) else {
            return Ok(None);
        };
        if number == in_flight.last.number + 1
            && let Some(chunk) = next_part(&mut in_flight.source)?
        {
            in_flight.last = chunk;
        }
        let chunk = (number == in_flight.last.number).then(|| in_flight.last.clone());
        Ok(chunk.map(|chunk| Input::SnapshotPart { to, transfer, chunk }))
    }

    /// Ends a transfer and releases its store snapshot.
    pub(super) fn end(&mut self, io: &mut NodeIo, group: GroupId, to: NodeId, transfer: TransferId) {
        if self.in_flight.remove(&(to, transfer)).is_some() {
            io.observe(Observation::SnapshotEnded { group, to, transfer });
        }
    }
}

/// An unreadable table only stalls the transfer. The node then hands the primary role to another replica.
fn next_part(source: &mut SnapshotSource) -> Result<Option<SnapshotChunk>, StorageError> {
    match source.next_part() {
        Err(StorageError::Unreadable { .. }) => Ok(None),
        other => other,
    }
}

//! Takes the parts of a snapshot on the event loop of its receiver.

use crate::applied::Applied;
use crate::backend::Durability;
use crate::error::StorageError;
use crate::keys::{Generation, TreeId, generation_range};
use crate::log::LogBase;
use crate::reader::Record;
use crate::record::{has_valid_checksum, strip_checksum};
use crate::space::Space;
use crate::store::Store;
use crate::transfer::{IncomingTables, Item, MARKER, StagingProgress};
use bytes::Bytes;
use fulcrum_replication::contract::{SnapshotChunk, TransferId};
use fulcrum_types::GroupId;
use fulcrum_types::codec::Malformed;

/// A snapshot that is being received.
#[derive(Debug)]
pub(crate) struct Staging {
    transfer: TransferId,
    state: TreeId,
    /// Takes the parts of a large snapshot, if the backend has tables.
    tables: Option<IncomingTables>,
    /// Number of the part that must arrive next.
    next_number: u64,
    has_last_part: bool,
}

impl Staging {
    pub(crate) fn begin(store: &mut Store, group: GroupId, generation: Generation, transfer: TransferId) -> Self {
        // The tables of an earlier snapshot can reach the manifest even after its replica was opened again.
        store.clear(Space::State, generation_range(group, generation));
        store.require(Durability::Written);
        let state = TreeId::of_generation(group, generation);
        Staging { transfer, state, tables: None, next_number: 0, has_last_part: false }
    }

    pub(crate) fn progress(&self) -> StagingProgress {
        self.tables.as_ref().map_or(StagingProgress::Ready, IncomingTables::progress)
    }

    /// Stores the next part. Ignores a part that has arrived before.
    pub(crate) fn add(
        &mut self,
        store: &mut Store,
        transfer: TransferId,
        chunk: &SnapshotChunk,
    ) -> Result<(), StorageError> {
        let group = self.state.group;

        // Parts must arrive in order. Only a repeated one is harmless.
        if transfer == self.transfer && chunk.number < self.next_number {
            return Ok(());
        }
        if transfer != self.transfer || chunk.number != self.next_number || self.has_last_part {
            return Err(bad_snapshot(
                group,
                format!("received part {} instead of part {}", chunk.number, self.next_number),
            ));
        }

        if chunk.last.is_some() && self.progress() != StagingProgress::Ready {
            return Err(bad_snapshot(group, "its last part arrived before its tables were stored".into()));
        }

        self.store_part(store, chunk).map_err(|error| {
            let reason = format!("part {} of a snapshot: {error}", chunk.number);
            // The sender has made this part, so its copy may be worse than the state of this replica.
            if has_valid_checksum(&chunk.data) {
                return StorageError::Undecodable { space: Space::State, reason };
            }
            bad_snapshot(group, reason)
        })?;
        self.next_number += 1;
        self.has_last_part = chunk.last.is_some();
        Ok(())
    }

    fn store_part(&mut self, store: &mut Store, chunk: &SnapshotChunk) -> Result<(), Malformed> {
        let content = strip_checksum(&chunk.data)?;
        if chunk.last.is_some() {
            store.note_new_tables(self.state);
            return stage_records(store, self.state, content);
        }

        match &mut self.tables {
            Some(tables) => tables.add(content)?,
            None if content != MARKER => stage_records(store, self.state, content)?,
            None if chunk.number == 0 => self.tables = store.receive_tables(self.state),
            None => {}
        }
        Ok(())
    }

    /// Checks that the snapshot is complete and has the announced position and time.
    pub(crate) fn finish(
        staging: Option<Self>,
        store: &Store,
        group: GroupId,
        transfer: TransferId,
        base: LogBase,
    ) -> Result<Generation, StorageError> {
        let Some(staging) = staging.filter(|staging| staging.transfer == transfer && staging.has_last_part) else {
            return Err(bad_snapshot(group, "parts are missing".into()));
        };

        let applied = Applied::read(store, group, staging.state.generation())?;
        if (applied.position, applied.time) != (base.position, base.time) {
            return Err(bad_snapshot(
                group,
                format!("it ends at entry {} instead of {}", applied.position, base.position),
            ));
        }
        Ok(staging.state.generation())
    }
}

/// Passes the records of a part to the journal. They go into the new generation, which nothing reads yet.
fn stage_records(store: &mut Store, state: TreeId, mut content: Bytes) -> Result<(), Malformed> {
    // Write the part in this iteration of the event loop, because it is too large to stay in memory.
    store.require(Durability::Written);
    let mut stage = |record: Record| match record.value {
        Some(value) => store.put(Space::State, record.key, value),
        None => store.delete(Space::State, record.key),
    };

    while !content.is_empty() {
        match Item::take(&mut content, state)? {
            Item::Record(record) => stage(record),
            Item::Block(block) => block.records().for_each(&mut stage),
        }
    }
    Ok(())
}

fn bad_snapshot(group: GroupId, reason: String) -> StorageError {
    StorageError::BadSnapshot { group, reason }
}

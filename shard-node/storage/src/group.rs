//! One group's view of the node's store: its log, its hard state, and the current generation of its state.
//!
//! All methods only stage changes. The caller sets the required durability with [`Store::require`], then waits for the
//! batch that `require` returns.
//!
//! Applied state is [deferred](Store::deferring). So is a compaction, because the effects of compacted entries exist
//! only in that state. The applied index is written at once ([`GroupStore::note_applied`]). It tells a restarted
//! replica that the entries up to that index were committed and are not an unacknowledged tail.
//!
//! A *generation* is a number in all state keys. A received snapshot is stored under the next generation, and one small
//! write then makes it current. The *base* is the last log entry that a compaction or a snapshot has removed.

use super::applied::Applied;
use super::backend::Durability;
use super::backlog::{Backlog, Retention};
use super::certificates::{EpochNeverLed, Opening};
use super::error::StorageError;
use super::keys::{Generation, MetaField, generation_range, group_range, meta_key};
use super::log::{Log, LogBase};
use super::reader::Reader;
use super::record::{decode_record, encode_record};
use super::snapshot::Staging;
use super::space::Space;
use super::store::Store;
use super::transfer::StagingProgress;
use crate::{annotations, certificates};
use fulcrum_replication::contract::{HardState, LogChange, SnapshotChunk, SnapshotMeta, TransferId};
use fulcrum_types::{Entry, GroupId, Index};
use serde::de::DeserializeOwned;

/// The result of opening a group: its storage, hard state and log.
pub struct OpenedGroup {
    /// The group's storage.
    pub storage: GroupStore,
    /// The last durable hard state. Its commit index includes everything known to be applied. `None` on an empty disk.
    pub hard_state: Option<HardState>,
    /// The position just before the first retained log entry.
    pub base: LogBase,
    /// The retained log, without gaps.
    pub log: Vec<Entry>,
    /// See [`fulcrum_replication::RestoredState::evicted`].
    pub evicted: Vec<(Index, usize)>,
}

/// What remains of a group that is removed from this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeptRecords {
    /// Keep the loss certificates, because the group still exists on other nodes.
    Certificates,
    /// Keep nothing, because the group was deleted from the cluster.
    Nothing,
}

/// One group's storage.
#[derive(Debug)]
pub struct GroupStore {
    group: GroupId,
    generation: Generation,
    base: LogBase,
    pub(super) log: Log,
    /// Entries before the base, kept for watches and peers.
    pub(super) backlog: Backlog,
    /// Whether a crash may have lost the index of the backlog, but not its records.
    pub(super) has_unlisted_entries: bool,
    pub(super) retention: Retention,
    /// Size of the annotations that the backlog has not counted yet.
    pub(super) annotation_bytes: u64,
    is_watched: bool,
    /// A copy of the last record, so that the removal of a replica reads nothing.
    hard_state: Option<HardState>,
    /// The snapshot that is being received.
    staging: Option<Staging>,
    /// Whether the next generation may hold a snapshot that a restart has interrupted.
    has_interrupted_snapshot: bool,
}

impl GroupStore {
    /// Opens a group's storage and checks every record of its log, except for the backlog.
    ///
    /// # Errors
    /// [`StorageError::Corrupt`] concerns only this replica. Call [`GroupStore::reset`] and rebuild the replica with a
    /// new data id.
    pub fn open(store: &Store, group: GroupId) -> Result<OpenedGroup, StorageError> {
        let mut hard_state: Option<HardState> = read_meta(store, group, MetaField::HardState)?;
        let base: LogBase = read_meta(store, group, MetaField::LogBase)?.unwrap_or_default();
        let generation = read_generation(store, group)?;

        // Only committed entries are applied, even if the hard state does not say so yet.
        let applied_through: Option<Index> = read_meta(store, group, MetaField::AppliedThrough)?;
        if let Some(state) = &mut hard_state {
            state.commit = state.commit.max(applied_through.unwrap_or_default());
        }

        // The log must have every committed entry, and reach the applied state.
        let backlog: Option<Backlog> = read_meta(store, group, MetaField::Backlog)?;
        let has_unlisted_entries = backlog.is_none() && base.position.index > Index::ZERO;
        let mut backlog = backlog.unwrap_or_else(|| Backlog::empty(base.position.index));
        let (log, entries) = Log::read(store, group, backlog.end(), base)?;
        let last = log.last();
        if let Some(state) = &hard_state
            && state.commit > last
        {
            return Err(corrupt(group, last.next(), "committed entries are missing"));
        }
        let applied = match Applied::read(store, group, generation) {
            // The log is usable without the state. The state machine meets the error again.
            Err(StorageError::Unreadable { .. }) => base.position.index,
            applied => applied?.position.index,
        };
        if applied > last || applied < base.position.index {
            return Err(corrupt(group, applied, "the applied state does not match the log"));
        }

        // Records in the next generation belong to a snapshot that was never installed.
        let staged = generation_range(group, generation.next());
        let first_staged = store.range(Space::State, &staged.start, &staged.end).next();

        // The core learns only of the entries that it has kept. A snapshot is cheaper than the history for watches.
        let mut evicted = backlog.needed_by_peers();
        backlog.keep_for_peers(evicted.first().map(|(after, _)| *after));
        let partly_compacted = log.first_run().filter(|run| run.first <= base.position.index);
        evicted.extend(partly_compacted.map(|run| (run.first.prev(), run.bytes)));

        let storage = GroupStore {
            group,
            generation,
            base,
            backlog,
            has_unlisted_entries,
            retention: Retention::default(),
            annotation_bytes: 0,
            is_watched: read_meta(store, group, MetaField::Watched)?.unwrap_or(false),
            log,
            hard_state: hard_state.clone(),
            staging: None,
            has_interrupted_snapshot: first_staged.is_some(),
        };
        Ok(OpenedGroup { storage, hard_state, base, log: entries, evicted })
    }

    /// Stages the records of a new group whose log is empty after `base`. Its state comes from [`Store::fork`].
    ///
    /// [`GroupStore::open`] needs a state that is applied through `base`. If a crash has lost the fork, it returns
    /// [`StorageError::Corrupt`].
    pub fn create(store: &mut Store, group: GroupId, base: LogBase, hard_state: &HardState) {
        store.put(Space::Meta, meta_key(group, MetaField::LogBase), encode_record(&base));
        store.put(Space::Meta, meta_key(group, MetaField::HardState), encode_record(hard_state));
        store.put(Space::Meta, meta_key(group, MetaField::AppliedThrough), encode_record(&base.position.index));
    }

    /// Reads only the hard state. Returns `None` if it is missing or damaged.
    ///
    /// # Errors
    /// The disk cannot be read.
    pub fn hard_state(store: &Store, group: GroupId) -> Result<Option<HardState>, StorageError> {
        match read_meta(store, group, MetaField::HardState) {
            Err(StorageError::Corrupt { .. } | StorageError::Unreadable { .. }) => Ok(None),
            other => other,
        }
    }

    /// Deletes a group's log, state and hard state, even if they are damaged. Keeps intact loss certificates.
    /// Returns the group in the same state as if it were opened on an empty disk.
    pub fn reset(store: &mut Store, group: GroupId) -> Result<OpenedGroup, StorageError> {
        Self::remove_damaged_certificates(store, group);
        Self::remove(store, group, KeptRecords::Certificates);
        Self::open(store, group)
    }

    /// Removes all loss certificates of a group if any of them is damaged.
    pub fn remove_damaged_certificates(store: &mut Store, group: GroupId) {
        if certificates::certificates(store, group).is_err() {
            store.clear(Space::Certificates, group_range(group));
        }
    }

    /// Removes all records of a group, except those that `kept` names. It reads nothing.
    pub fn remove(store: &mut Store, group: GroupId, kept: KeptRecords) {
        for space in Space::ALL {
            let is_kept = space == Space::Certificates && kept == KeptRecords::Certificates;
            if !is_kept {
                store.clear(space, group_range(group));
            }
        }
        store.unpin(group, None);
        store.require(Durability::Synced);
    }

    /// The hard state that was staged last.
    #[must_use]
    pub fn last_hard_state(&self) -> Option<&HardState> {
        self.hard_state.as_ref()
    }

    /// The group.
    #[must_use]
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// The current generation of the state. [`LogChange::InstallSnapshot`] changes it.
    #[must_use]
    pub fn generation(&self) -> Generation {
        self.generation
    }

    /// Returns the position just before the first retained log entry.
    #[must_use]
    pub fn base(&self) -> LogBase {
        self.base
    }

    /// Records the last applied index. The index is written with the next batch. The applied state itself may be
    /// written much later.
    pub fn note_applied(&mut self, store: &mut Store, through: Index) {
        self.annotation_bytes += store.take_annotation_bytes();
        let record = encode_record(&through);
        store.put(Space::Meta, meta_key(self.group, MetaField::AppliedThrough), record);
    }

    /// Whether the group counts as watched.
    #[must_use]
    pub fn is_watched(&self) -> bool {
        self.is_watched
    }

    /// Stores whether the group counts as watched. The record precedes all later entries, so their replay keeps them.
    pub fn set_watched(&mut self, store: &mut Store, is_watched: bool) {
        if std::mem::replace(&mut self.is_watched, is_watched) != is_watched {
            store.put(Space::Meta, meta_key(self.group, MetaField::Watched), encode_record(&is_watched));
            store.require(Durability::Written);
        }
    }

    /// The last index of the log.
    #[must_use]
    pub fn last(&self) -> Index {
        self.log.last()
    }

    /// Stages a change that the replication core requests.
    pub fn change(&mut self, store: &mut Store, change: &LogChange) -> Result<(), StorageError> {
        match change {
            LogChange::HardState(state) => self.put_hard_state(store, state),
            LogChange::Append(entries) => self.log.append(store, entries),
            LogChange::Truncate { from } => self.truncate(store, *from),
            LogChange::Compact { through, time } => self.compact(store, LogBase { position: *through, time: *time }),

            // Loss certificates.
            LogChange::OpenCertificate { old_epoch, new_epoch, promotion, deposed } => {
                let opening = Opening { old_epoch: *old_epoch, promotion: *promotion, deposed: *deposed };
                certificates::open(store, self.group, *new_epoch, &opening);
            }
            LogChange::EmptyEpoch { epoch } => certificates::note_empty(store, self.group, *epoch),
            LogChange::EpochNeverLed { member, first, last, before } => {
                let never_led = EpochNeverLed { member: *member, first: *first, before: *before };
                certificates::note_never_led(store, self.group, *last, &never_led);
            }
            LogChange::Diverged(divergence) => certificates::record(store, self.group, divergence)?,

            // Replacements of the whole state.
            LogChange::InstallSnapshot { transfer, meta, hard_state, kept } => {
                let base = LogBase { position: meta.position, time: meta.time };
                let staging = self.staging.take();
                let generation = Staging::finish(staging, store, self.group, *transfer, base)?;
                self.replace_state(store, generation, base, self.is_continued_by(meta));
                self.put_hard_state(store, hard_state);
                self.log.append(store, kept);
            }
            LogChange::DropState { hard_state } => {
                self.replace_state(store, self.generation, LogBase::default(), false);
                self.put_hard_state(store, hard_state);
            }
        }
        Ok(())
    }

    fn put_hard_state(&mut self, store: &mut Store, state: &HardState) {
        self.hard_state = Some(state.clone());
        store.put(Space::Meta, meta_key(self.group, MetaField::HardState), encode_record(state));
    }

    fn truncate(&mut self, store: &mut Store, from: Index) {
        // Delete the annotations of the truncated entries, which the replica may have applied before a restart. The
        // replacement entries get their own annotations.
        annotations::forget(store, self.group, from, self.log.last());
        self.log.truncate(store, from);
    }

    /// Moves the base forward, and removes the entries before it that are no longer needed.
    fn compact(&mut self, store: &mut Store, base: LogBase) {
        if base.position.index <= self.base.position.index {
            return;
        }
        let has_old_time = base.time == self.base.time && base.position.epoch > self.base.position.epoch;
        store.deferring(|store| self.set_base(store, base));
        self.extend_backlog(store, has_old_time);
    }

    /// Whether the history of a snapshot has all compacted entries. Otherwise a failover has lost some of them.
    fn is_continued_by(&self, snapshot: &SnapshotMeta) -> bool {
        let base = self.base.position;
        let start = snapshot.epoch_starts.iter().rfind(|(_, first)| *first <= base.index);
        base.index <= snapshot.position.index && start.is_some_and(|(epoch, _)| *epoch == base.epoch)
    }

    /// Clears the log, the hard state and the current state, and continues with `generation`. That also removes their
    /// damaged tables. These changes do not depend on any deferred change, which a crash may undo.
    fn replace_state(&mut self, store: &mut Store, generation: Generation, base: LogBase, keeps_backlog: bool) {
        let group = self.group;
        store.clear(Space::Meta, group_range(group));
        store.clear(Space::State, generation_range(group, self.generation));
        self.restart_log(store, base.position.index, keeps_backlog);

        let is_watched = std::mem::take(&mut self.is_watched);
        self.set_watched(store, is_watched);
        self.generation = generation;
        store.put(Space::Meta, meta_key(group, MetaField::Generation), encode_record(&generation.0));
        self.set_base(store, base);
        self.note_applied(store, base.position.index);
    }

    fn set_base(&mut self, store: &mut Store, base: LogBase) {
        self.base = base;
        store.put(Space::Meta, meta_key(self.group, MetaField::LogBase), encode_record(&base));
    }

    /// Stores a part of an incoming snapshot next to the current state.
    pub fn stage_snapshot(
        &mut self,
        store: &mut Store,
        transfer: TransferId,
        chunk: &SnapshotChunk,
    ) -> Result<(), StorageError> {
        if chunk.number == 0 {
            self.has_interrupted_snapshot = false;
            self.staging = Some(Staging::begin(store, self.group, self.generation.next(), transfer));
        }
        match &mut self.staging {
            Some(staging) => staging.add(store, transfer, chunk),
            None => Err(StorageError::BadSnapshot { group: self.group, reason: "its first part is missing".into() }),
        }
    }

    /// How far the disk has come with the incoming snapshot. Its last part needs [`StagingProgress::Ready`].
    #[must_use]
    pub fn staging_progress(&self) -> StagingProgress {
        self.staging.as_ref().map_or(StagingProgress::Ready, Staging::progress)
    }

    /// Whether parts of a snapshot are stored that is not installed.
    #[must_use]
    pub fn has_leftovers(&self) -> bool {
        self.has_interrupted_snapshot || self.staging.is_some()
    }

    /// Removes the parts of a snapshot that is not installed. Its transfer cannot continue afterwards.
    pub fn clear_leftovers(&mut self, store: &mut Store) {
        if self.has_leftovers() {
            self.has_interrupted_snapshot = false;
            self.staging = None;
            store.clear(Space::State, generation_range(self.group, self.generation.next()));
            store.require(Durability::Written);
        }
    }
}

fn read_generation(store: &Store, group: GroupId) -> Result<Generation, StorageError> {
    Ok(Generation(read_meta(store, group, MetaField::Generation)?.unwrap_or(0)))
}

fn read_meta<T: DeserializeOwned>(store: &Store, group: GroupId, field: MetaField) -> Result<Option<T>, StorageError> {
    let Some(record) = store.get(Space::Meta, &meta_key(group, field))? else {
        return Ok(None);
    };
    decode_record(&record).map(Some).map_err(|reason| corrupt(group, Index::ZERO, reason))
}

fn corrupt(group: GroupId, index: Index, reason: impl ToString) -> StorageError {
    StorageError::Corrupt { group, index, reason: reason.to_string() }
}

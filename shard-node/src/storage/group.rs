//! One group's view of the node's store: its log, its hard state, and the current generation of its state.
//!
//! All methods only stage changes. The caller sets the required durability with [`Store::require`], then waits for the
//! batch that `require` returns.
//!
//! The store may defer writing applied state. Changes that depend on that state, such as compaction, call
//! [`Store::anchor`] so that the change and the state are written in one batch. The applied index is written at once
//! ([`GroupStore::note_applied`]). It tells a restarted replica that the entries up to that index were committed and
//! are not an unacknowledged tail.

use super::annotations;
use super::applied::Applied;
use super::certificates::{self, EpochNeverLed, Opening};
use super::error::StorageError;
use super::keys::{self, Generation, MetaField, generation_range, group_range, meta_key};
use super::log::{Log, LogBase};
use super::reader::Reader;
use super::record::{seal, unseal};
use super::snapshot::Staging;
use super::space::Space;
use super::store::Store;
use super::watch_backlog::WatchBacklog;
use bytes::{Buf, Bytes};
use fulcrum_replication::contract::{HardState, LogChange, SnapshotChunk, TransferId};
use fulcrum_types::{Entry, GroupId, Index, LogPosition};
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
}

/// What remains of a group that is removed from this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kept {
    /// Keep the loss certificates, because the group still exists on other nodes.
    Certificates,
    /// Keep nothing, because the group was deleted from the cluster.
    Nothing,
}

/// Where [`GroupStore::remove`] continues.
#[derive(Debug, Default)]
pub struct RemovalCursor {
    /// Number of spaces that are finished.
    spaces: usize,
    key: Option<Bytes>,
}

/// One group's storage.
#[derive(Debug)]
pub struct GroupStore {
    group: GroupId,
    generation: Generation,
    /// The next unused state generation. A snapshot transfer consumes a generation even if it is cancelled.
    fresh: Generation,
    base: LogBase,
    pub(super) log: Log,
    /// Entries before the base, kept for watches.
    pub(super) watch_backlog: WatchBacklog,
    staging: Option<Staging>,
    /// The key from which records of old generations may still exist.
    leftovers: Option<Bytes>,
}

impl GroupStore {
    /// Opens a group's storage and checks every record of its log.
    ///
    /// # Errors
    /// [`StorageError::Corrupt`] concerns only this replica. Call [`GroupStore::reset`] and rebuild the replica with a
    /// new data id.
    pub fn open(store: &Store, group: GroupId) -> Result<OpenedGroup, StorageError> {
        let mut hard_state: Option<HardState> = read_meta(store, group, MetaField::HardState)?;
        let LogBase { position, time } = read_meta(store, group, MetaField::LogBase)?.unwrap_or_default();
        let generation = read_generation(store, group)?;
        let noted: Option<Index> = read_meta(store, group, MetaField::AppliedThrough)?;
        if let Some(state) = &mut hard_state {
            state.commit = state.commit.max(noted.unwrap_or_default());
        }
        let base = LogBase { position, time };
        let (log, entries) = Log::read(store, group, base)?;
        let last = log.last();
        if let Some(state) = &hard_state
            && state.commit > last
        {
            return Err(self::corrupt(group, last.next(), "committed entries are missing"));
        }
        let applied = Applied::read(store, group, generation)?.position.index;
        if applied > last || applied < base.position.index {
            return Err(self::corrupt(group, applied, "the applied state does not match the log"));
        }
        let newest = newest_generation(store, group)?;
        let fresh = newest.map_or(generation, |n| n.max(generation)).next();
        let is_alone = |found: Option<Generation>| found.is_none_or(|found| found == generation);
        let is_tidy = is_alone(newest) && is_alone(generation_from(store, group, Generation::default())?);
        let leftovers = (!is_tidy).then(Bytes::new);
        let kept_after = log.first().map_or(base.position.index, |first| first.prev().min(base.position.index));
        let storage = GroupStore {
            group,
            generation,
            fresh,
            base,
            watch_backlog: WatchBacklog::new(kept_after, base.position.index, &entries),
            log,
            staging: None,
            leftovers,
        };
        Ok(OpenedGroup { storage, hard_state, base, log: entries })
    }

    /// Reads only the hard state. Returns `None` if it is missing or damaged.
    ///
    /// # Errors
    /// The disk cannot be read.
    pub fn hard_state(store: &Store, group: GroupId) -> Result<Option<HardState>, StorageError> {
        match read_meta(store, group, MetaField::HardState) {
            Err(StorageError::Corrupt { .. }) => Ok(None),
            other => other,
        }
    }

    /// Deletes a group's log, state and hard state, even if they are damaged. Keeps its loss certificates. Returns the
    /// group in the same state as if it were opened on an empty disk.
    pub fn reset(store: &mut Store, group: GroupId) -> Result<OpenedGroup, StorageError> {
        // The record that stores the current generation may be damaged. Also scan the state keys for the newest
        // generation in use.
        let current = read_generation(store, group).unwrap_or_default();
        let fresh = newest_generation(store, group)?.unwrap_or_default().max(current).next();
        let (start, end) = group_range(group);
        for space in [Space::Log, Space::Meta] {
            delete_range(store, space, &start, &end, &mut { usize::MAX })?;
        }
        let mut storage = GroupStore {
            group,
            generation: fresh,
            fresh: fresh.next(),
            base: LogBase::default(),
            log: Log::empty(group, Index::ZERO),
            watch_backlog: WatchBacklog::new(Index::ZERO, Index::ZERO, &[]),
            staging: None,
            leftovers: Some(Bytes::new()),
        };
        storage.put_generation(store, fresh);
        let (start, _) = group_range(group);
        let (end, _) = generation_range(group, fresh);
        store.discard(group, (start, end));
        Ok(OpenedGroup { storage, hard_state: None, base: LogBase::default(), log: Vec::new() })
    }

    /// Removes all records of a group, except those that `kept` names.
    ///
    /// Each call deletes at most `most` records, and fewer if they are large. Repeat the call with the same cursor until
    /// it returns true.
    pub fn remove(
        store: &mut Store,
        group: GroupId,
        cursor: &mut RemovalCursor,
        mut most: usize,
        kept: Kept,
    ) -> Result<bool, StorageError> {
        if store.is_discarding(group) {
            return Ok(false);
        }
        // Write the deferred state now. Otherwise it could be written after the other records of the group are gone.
        store.anchor(group);
        let (start, end) = group_range(group);
        let goes = |space: &Space| *space != Space::Certificates || kept == Kept::Nothing;
        let spaces = [Space::State, Space::Log, Space::Certificates, Space::Meta];
        while let Some(space) = spaces.get(cursor.spaces) {
            let from = cursor.key.take().unwrap_or_else(|| start.clone());
            if goes(space) {
                cursor.key = delete_range(store, *space, &from, &end, &mut most)?;
            }
            if cursor.key.is_some() {
                return Ok(false);
            }
            cursor.spaces += 1;
        }
        store.removed();
        Ok(true)
    }

    /// The group.
    #[must_use]
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// The current generation of the state. [`LogChange::InstallSnapshot`] and [`LogChange::DropState`] change it. The
    /// state machine must then be reopened.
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
    pub fn note_applied(&self, store: &mut Store, through: Index) {
        let record = seal(&through);
        store.put(Space::Meta, meta_key(self.group, MetaField::AppliedThrough), record);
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
            LogChange::Append(entries) => self.append(store, entries),
            LogChange::Truncate { from } => self.truncate(store, *from)?,
            LogChange::Compact { through } => self.compact(store, *through)?,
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
            LogChange::InstallSnapshot { transfer, meta, hard_state } => {
                let base = LogBase { position: meta.position, time: meta.time };
                let staging = self.staging.take();
                let generation = Staging::finish(staging, store, self.group, *transfer, base)?;
                self.put_hard_state(store, hard_state);
                self.replace_state(store, generation, base)?;
            }
            LogChange::DropState { hard_state } => {
                self.put_hard_state(store, hard_state);
                let generation = self.take_fresh();
                self.replace_state(store, generation, LogBase::default())?;
            }
        }
        Ok(())
    }

    fn put_hard_state(&self, store: &mut Store, state: &HardState) {
        store.put(Space::Meta, meta_key(self.group, MetaField::HardState), seal(state));
    }

    fn append(&mut self, store: &mut Store, entries: &[Entry]) {
        self.log.append(store, entries);
        entries.iter().for_each(|entry| self.watch_backlog.append(entry));
    }

    fn truncate(&mut self, store: &mut Store, from: Index) -> Result<(), StorageError> {
        // Delete the annotations of the truncated entries, which the replica may have applied before a restart. The
        // replacement entries get their own annotations.
        annotations::forget(store, self.group, from, self.log.last())?;
        self.watch_backlog.truncate(from);
        self.log.truncate(store, from)
    }

    fn compact(&mut self, store: &mut Store, through: LogPosition) -> Result<(), StorageError> {
        if through.index <= self.base.position.index {
            return Ok(());
        }
        let entry = self.log.entry(store, through.index)?;
        debug_assert_eq!(entry.position, through);
        let through_backlog = self.watch_backlog.on_compaction(self.base.position.index, through.index);
        self.drop_records(store, through_backlog)?;
        self.set_base(store, LogBase { position: through, time: entry.time });
        Ok(())
    }

    /// Drops the log records that end at or before an index, and the annotations of their entries. Entries that remain
    /// keep all their annotations.
    fn drop_records(&mut self, store: &mut Store, through: Index) -> Result<(), StorageError> {
        match self.log.drop_through(store, through) {
            Some((first, last)) => annotations::forget(store, self.group, first, last),
            None => Ok(()),
        }
    }

    fn replace_state(&mut self, store: &mut Store, generation: Generation, base: LogBase) -> Result<(), StorageError> {
        self.drop_records(store, self.log.last())?;
        self.log = Log::empty(self.group, base.position.index);
        self.watch_backlog = WatchBacklog::new(base.position.index, base.position.index, &[]);
        self.set_base(store, base);
        self.put_generation(store, generation);
        self.note_applied(store, base.position.index);
        self.leftovers = Some(Bytes::new());
        Ok(())
    }

    fn set_base(&mut self, store: &mut Store, base: LogBase) {
        self.base = base;
        // The effects of entries before the base exist only in the applied state. The state and the new base must
        // therefore be written together.
        store.anchor(self.group);
        store.put(Space::Meta, meta_key(self.group, MetaField::LogBase), seal(&base));
    }

    fn put_generation(&mut self, store: &mut Store, generation: Generation) {
        self.generation = generation;
        store.anchor(self.group);
        let record = seal(&generation.0);
        store.put(Space::Meta, meta_key(self.group, MetaField::Generation), record);
    }

    fn take_fresh(&mut self) -> Generation {
        let generation = self.fresh;
        self.fresh = generation.next();
        generation
    }

    /// Stores a part of an incoming snapshot next to the current state.
    pub fn stage_snapshot(
        &mut self,
        store: &mut Store,
        transfer: TransferId,
        chunk: &SnapshotChunk,
    ) -> Result<(), StorageError> {
        if chunk.number == 0 {
            if self.staging.is_some() {
                self.leftovers = Some(Bytes::new());
            }
            self.staging = Some(Staging::new(transfer, self.take_fresh()));
        }
        match &mut self.staging {
            Some(staging) => staging.add(store, self.group, transfer, chunk),
            None => Err(StorageError::BadSnapshot { group: self.group, reason: "its first part is missing".into() }),
        }
    }

    /// Whether records of old generations or cancelled snapshots may still exist.
    #[must_use]
    pub fn has_leftovers(&self) -> bool {
        self.leftovers.is_some()
    }

    /// Removes up to `most` records of old generations and cancelled snapshots. Returns whether more may be left.
    pub fn sweep(&mut self, store: &mut Store, mut most: usize) -> Result<bool, StorageError> {
        let Some(cursor) = self.leftovers.clone() else {
            return Ok(false);
        };
        if store.is_discarding(self.group) {
            return Ok(true);
        }
        let (start, end) = group_range(self.group);
        let staged = self.staging.as_ref().map_or(self.generation, Staging::generation);
        let kept = [self.generation.min(staged), self.generation.max(staged)];
        let kept = kept.into_iter().map(|kept| generation_range(self.group, kept));
        let mut from = cursor.max(start);
        for (until, after) in kept.chain([(end.clone(), end)]) {
            self.leftovers = delete_range(store, Space::State, &from, &until, &mut most)?;
            if self.leftovers.is_some() {
                return Ok(true);
            }
            from = from.max(after);
        }
        Ok(false)
    }
}

fn read_generation(store: &Store, group: GroupId) -> Result<Generation, StorageError> {
    Ok(Generation(read_meta(store, group, MetaField::Generation)?.unwrap_or(0)))
}

fn read_meta<T: DeserializeOwned>(store: &Store, group: GroupId, field: MetaField) -> Result<Option<T>, StorageError> {
    let decoded = store.get(Space::Meta, &meta_key(group, field))?.as_ref().map(unseal).transpose();
    decoded.map_err(|reason| corrupt(group, Index::ZERO, reason))
}

fn corrupt(group: GroupId, index: Index, reason: impl ToString) -> StorageError {
    StorageError::Corrupt { group, index, reason: reason.to_string() }
}

/// Deletes records while `budget` lasts. Each record costs its work, also if it is deleted already. Returns the key at
/// which to continue, or `None` if the range is finished.
fn delete_range(
    store: &mut Store,
    space: Space,
    start: &[u8],
    end: &[u8],
    budget: &mut usize,
) -> Result<Option<Bytes>, StorageError> {
    let (mut doomed, mut next) = (Vec::new(), None);
    for record in store.records(space, start, end) {
        let record = record?;
        if *budget == 0 {
            next = Some(record.key);
            break;
        }
        *budget = budget.saturating_sub(record.work());
        doomed.extend(record.value.map(|_| record.key));
    }
    for key in doomed {
        store.delete(space, key);
    }
    Ok(next)
}

/// Returns the lowest generation at or above `from` that has records.
fn generation_from(store: &Store, group: GroupId, from: Generation) -> Result<Option<Generation>, StorageError> {
    let (start, _) = generation_range(group, from);
    let (_, end) = group_range(group);
    let Some(record) = store.range(Space::State, &start, &end).next() else {
        return Ok(None);
    };
    let mut key = record?.0;
    if key.len() < keys::STATE_PREFIX {
        return Err(StorageError::Damaged { space: Space::State, reason: "a key has the wrong length".into() });
    }
    key.advance(8);
    Ok(Some(Generation(key.get_u32())))
}

fn newest_generation(store: &Store, group: GroupId) -> Result<Option<Generation>, StorageError> {
    let mut newest = None;
    let mut from = Generation::default();
    while let Some(found) = generation_from(store, group, from)? {
        newest = Some(found);
        from = found.next();
    }
    Ok(newest)
}

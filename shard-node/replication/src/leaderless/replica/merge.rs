//! Merges the objects of peers into the store. Replication, repair, full copies and reads all take this path.
//!
//! [`Object::merge`] decides which versions stay. This file surrounds it with three steps:
//!
//! 1. It rejects writes that the group may have given up. The group *seals* and then *retires* old actors, the
//!    identities under which replicas wrote, and accepts no further writes of them (`core/retirement.rs`).
//! 2. It *lists* the new writes in the clock and the dot index, so that repair passes them on.
//! 3. It removes the second copies of retried writes.
//!
//! A *dot* is the id of one write. The *floor* is the set of writes that every replica is known to have. The floor is a
//! part of every object's context, so a merge needs the floors of both sides.

use super::{Replica, StoredObject};
use crate::leaderless::contract::Fault;
use crate::leaderless::message::{Entry, Header, ListedWrite, Objects};
use crate::leaderless::object::{Object, Version};
use crate::leaderless::records::decode;
use crate::leaderless::step::Step;
use bytes::Bytes;
use fulcrum_types::{Conflicts, DataId, Dot, VersionVector};

/// What a merge needs to know about the sender of objects.
pub struct Sender<'a> {
    /// The sender has sealed the actors below this id.
    sealed: DataId,
    floor: &'a VersionVector,
    /// The entries of that floor which the recipient's base does not cover. The others tell the recipient nothing new.
    floor_ahead: VersionVector,
}

/// The result of merging a peer's object.
pub struct MergeOutcome {
    /// The local versions have changed.
    pub changed: bool,
    /// The sender has other versions than the merged object.
    pub sender_differs: bool,
    /// The merged object, encoded.
    pub record: Bytes,
}

impl Replica {
    /// Describes the sender of objects. Returns `None` if the replica must ignore them.
    pub fn sender<'a>(&self, header: &Header, objects: &'a Objects) -> Option<Sender<'a>> {
        // Ignore a sender that has missed a retirement which this replica has completed.
        let may_hold_lost_writes = header.clean < self.state.clock.forgotten.max(self.state.discarded);
        if self.is_removed() || may_hold_lost_writes {
            return None;
        }

        // Usually this replica has every write below the sender's floor, and nothing is ahead.
        let mut floor_ahead = VersionVector::new();
        if !self.state.durable_base().covers_all(&objects.floor) {
            let base = self.state.clock.base();
            floor_ahead = objects.floor.iter().filter(|dot| !base.covers(*dot)).collect();
        }
        Some(Sender { sealed: header.sealed, floor: &objects.floor, floor_ahead })
    }

    /// Merges several objects. Returns how many of them the replica has accepted.
    pub fn merge_all(&mut self, step: &mut Step<'_>, sender: &Sender<'_>, entries: &[Entry]) -> Result<usize, Fault> {
        let mut accepted = 0;
        for entry in entries {
            let outcome = self.merge(step, sender, entry)?;
            if outcome.is_some() {
                accepted += 1;
            }
        }
        Ok(accepted)
    }

    /// Merges a peer's object into the store. Returns `None` if the replica must not accept the object.
    pub fn merge(
        &mut self,
        step: &mut Step<'_>,
        sender: &Sender<'_>,
        entry: &Entry,
    ) -> Result<Option<MergeOutcome>, Fault> {
        if self.is_orphaned(step, &entry.key) {
            return self.merge_orphaned(step, sender, entry);
        }
        let Some(theirs) = decode(&entry.object) else {
            return Ok(None);
        };
        let mut stored = self.load(step, &entry.key)?;
        if !self.accepts(sender, &stored.object, &entry.dots, &theirs) {
            return Ok(None);
        }

        // A record that the sender's disk has lost must not count as a delete.
        let has_sender_lost_record =
            entry.object.is_empty() && sender.floor_ahead.is_empty() && self.must_exist_on_all_peers(&stored.object);
        if has_sender_lost_record {
            self.list_entry(step, entry)?;
            self.cancel_duplicate_increments(step)?;
            return Ok(Some(MergeOutcome { changed: false, sender_differs: true, record: stored.record }));
        }

        // These findings need the object as it is before the merge.
        let collected = self.copies_of_collected_writes(step, &stored.object, &theirs)?;
        let rescued = self.rescue_from_forged_context(&stored.object, &theirs);
        let is_known = |dot| stored.object.context.covers(dot) || self.state.floor.covers(dot);
        let extends_context = entry.dots.iter().any(|write| !is_known(write.dot));
        let losers_before = self.loser_count(&stored.object);

        // Merge the versions. The object is also saved if only its context has grown.
        let changed = stored.object.merge(&self.state.floor, &theirs, sender.floor);
        if changed || extends_context {
            stored.object.context.merge(&sender.floor_ahead);
            self.counts.dropped_writes += self.loser_count(&stored.object).saturating_sub(losers_before) as u64;
            self.save(step, &entry.key, &mut stored);
            self.write_again(step, &entry.key, &mut stored, rescued)?;
        }

        // The object can contain more writes than the entry names.
        self.list_entry(step, entry)?;
        if changed {
            for version in theirs.seen_versions() {
                self.list_version(step, version, &entry.key)?;
            }
        }

        // The new marks can reveal second copies of retried writes.
        self.drop_obsolete_copies(step, &entry.key, &mut stored, &collected)?;
        self.cancel_duplicate_increments(step)?;

        let sender_differs = stored.object.digest() != theirs.digest();
        Ok(Some(MergeOutcome { changed, sender_differs, record: stored.record }))
    }

    /// Lists the writes of an orphaned key without storing its object. The clock would otherwise keep a gap.
    fn merge_orphaned(
        &mut self,
        step: &mut Step<'_>,
        sender: &Sender<'_>,
        entry: &Entry,
    ) -> Result<Option<MergeOutcome>, Fault> {
        let absent = Object::default();
        if !self.accepts(sender, &absent, &entry.dots, &absent) {
            return Ok(None);
        }
        self.list_entry(step, entry)?;
        self.duplicate_increments.remove(&entry.key);
        Ok(Some(MergeOutcome { changed: false, sender_differs: false, record: Bytes::new() }))
    }

    /// Whether a peer's object may be merged. The replica accepts an unknown write of a sealed actor only from a peer
    /// that has sealed the actor too, and never one of a retired actor.
    fn accepts(&self, sender: &Sender<'_>, mine: &Object, writes: &[ListedWrite], theirs: &Object) -> bool {
        let clock = &self.state.clock;
        let first_open_actor = if sender.sealed < self.state.sealed { self.state.sealed } else { clock.retired };
        let closed_actors = clock.forgotten..first_open_actor;

        let is_acceptable =
            |dot: Dot| !closed_actors.contains(&dot.actor) || clock.lists(dot) || mine.context.covers(dot);
        theirs.seen_versions().all(|version| is_acceptable(version.dot))
            && writes.iter().all(|write| is_acceptable(write.dot))
    }

    /// Whether only a write can remove the values of an object, and all replicas have had them. A peer removes a record
    /// only when this replica has the delete too. If the peer lacks the record, its disk has therefore lost it.
    fn must_exist_on_all_peers(&self, object: &Object) -> bool {
        self.state.is_ready_or_resuming()
            && object.first_expiry().is_none()
            && object.dots().any(|dot| self.state.floor.covers(dot))
    }

    /// Number of values that have lost against a concurrent write.
    fn loser_count(&self, object: &Object) -> usize {
        if self.options.conflicts == Conflicts::LastWriterWins { object.loser_count() } else { 0 }
    }

    /// Handles a peer's object whose context covers future writes of this actor. A forged context has caused that. The
    /// replica takes a new actor, and returns its own values that the merge is about to drop.
    fn rescue_from_forged_context(&mut self, mine: &Object, theirs: &Object) -> Vec<Version> {
        let last = self.actor.last_dot();
        if theirs.context.get(last.actor) <= last.counter {
            return Vec::new();
        }

        self.actor.begin_era(&mut self.state);
        mine.versions
            .iter()
            .filter(|version| version.dot.actor == last.actor && version.value().is_some())
            .filter(|version| theirs.version(version.dot).is_none())
            .cloned()
            .collect()
    }

    /// Adds versions to an object as new writes.
    fn write_again(
        &mut self,
        step: &mut Step<'_>,
        key: &Bytes,
        stored: &mut StoredObject,
        versions: Vec<Version>,
    ) -> Result<(), Fault> {
        if versions.is_empty() {
            return Ok(());
        }

        let mut dots = Vec::new();
        for version in versions {
            let dot = self.actor.next_dot();
            stored.object.add(Version { dot, ..version });
            dots.push(dot);
        }
        self.save_and_replicate(step, key, stored, &dots)
    }
}

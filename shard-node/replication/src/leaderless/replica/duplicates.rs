//! Removes the second copies that the retries of a write have left.
//!
//! Two replicas can each accept an attempt of one request. The write then has two *copies*, with different ids
//! (*dots*). A *mark* records that a request was applied or replaced, so that a retry changes nothing. The module
//! `marks` has the details.
//!
//! | the first copy | the second copy |
//! | --- | --- |
//! | is an increment | is cancelled, so that reads count only one |
//! | was replaced or has expired | is removed, so that the value does not return |
//! | was *collected* as garbage, and has left only its mark | is removed as well |
//!
//! Each removal is a write of its own, so that it reaches all replicas.

use super::{Replica, StoredObject};
use crate::leaderless::contract::Fault;
use crate::leaderless::marks;
use crate::leaderless::object::counter;
use crate::leaderless::object::{Content, NO_TIMESTAMP, Object, Tombstone, Version};
use crate::leaderless::request::{Mark, Request};
use crate::leaderless::step::Step;
use bytes::Bytes;
use fulcrum_types::{Conflicts, Dot};
use std::collections::BTreeSet;

impl Replica {
    /// Cancels the second copies of increments that have arrived, by one write per key.
    pub(super) fn cancel_duplicate_increments(&mut self, step: &mut Step<'_>) -> Result<(), Fault> {
        for (key, duplicates) in std::mem::take(&mut self.duplicate_increments) {
            let mut stored = self.load(step, &key)?;
            let Some(tombstone) = counter::cancel(&mut stored.object, &self.state.floor, &duplicates) else {
                continue;
            };
            let dot = self.actor.write(&mut stored.object, NO_TIMESTAMP, Content::Deleted(tombstone));
            self.save_and_replicate(step, &key, &mut stored, &[dot])?;

            // The tombstone stays until the totals of this era are combined.
            self.state.await_era(self.state.era);
        }
        Ok(())
    }

    /// The versions of a peer's object whose request this replica has applied and then collected. Only a removed
    /// replica can supply such a copy. Call it before the merge, which adds the marks of these versions.
    pub(super) fn copies_of_collected_writes(
        &self,
        step: &mut Step<'_>,
        mine: &Object,
        theirs: &Object,
    ) -> Result<Vec<Dot>, Fault> {
        // A full copy stores the marks before the objects, so they prove nothing yet.
        if !self.state.is_ready_or_resuming() {
            return Ok(Vec::new());
        }

        let mut copies = Vec::new();
        for (version, request) in marks::possible_copies(theirs, &self.state.floor) {
            // An earlier copy is gone without a replacement only if it has expired, or if the key has no write left.
            let may_be_collected = match self.options.conflicts {
                Conflicts::Siblings => version.has_expiry(),
                Conflicts::LastWriterWins | Conflicts::Counter => !mine.has_client_write(),
            };
            if may_be_collected && !mine.has_request(request) && marks::is_stored(step, Mark::applied(request))? {
                copies.push(version.dot);
            }
        }
        Ok(copies)
    }

    /// Removes the copies of replaced and expired requests, and the versions `collected`.
    pub(super) fn drop_obsolete_copies(
        &mut self,
        step: &mut Step<'_>,
        key: &Bytes,
        stored: &mut StoredObject,
        collected: &[Dot],
    ) -> Result<(), Fault> {
        let object = &mut stored.object;
        let mut obsolete = self.obsolete_copies(step, object, collected)?;

        // Under `last_writer_wins`, two requests in flight can each replace a copy of the other. One must stay.
        let remains = |version: &Version| version.is_from_client() && !obsolete.contains(&version.dot);
        if self.options.conflicts != Conflicts::Siblings && !object.versions.iter().any(remains) {
            obsolete.retain(|dot| collected.contains(dot));
        }
        if obsolete.is_empty() {
            return Ok(());
        }

        // A tombstone spreads the removal to the other replicas.
        object.versions.retain(|version| !obsolete.contains(&version.dot));
        let dot = self.actor.write(object, NO_TIMESTAMP, Content::Deleted(Tombstone::default()));
        self.save_and_replicate(step, key, stored, &[dot])
    }

    /// The versions of `object` whose other copy has expired, was collected or was replaced.
    fn obsolete_copies(&self, step: &mut Step<'_>, object: &Object, collected: &[Dot]) -> Result<Vec<Dot>, Fault> {
        // A value that expires leaves a tombstone with its request.
        let tombstones = object.versions.iter().filter(|version| !version.has_data());
        let without_data: BTreeSet<Request> = tombstones.filter_map(|version| version.request).collect();

        let mut obsolete = Vec::new();
        for (version, request) in marks::possible_copies(object, &self.state.floor) {
            let has_expired = version.has_data() && without_data.contains(&request);
            if has_expired || collected.contains(&version.dot) || marks::is_stored(step, Mark::replaced(request))? {
                obsolete.push(version.dot);
            }
        }
        Ok(obsolete)
    }
}

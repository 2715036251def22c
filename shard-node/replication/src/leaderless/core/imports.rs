//! Moves values and marks between groups. A slot move exports them at its source, and writes them at its destination.
//!
//! A *dot* is the id of one write. It is valid only in its group, so each imported value becomes a new write. The value
//! remembers its old dot as its `origin`, so that a causal context from before the move still replaces it. A *mark*
//! records that a request was applied or replaced, so that a retry changes nothing.
//!
//! These functions only stage changes, and produce no effects. The next flush stores and sends the changes.

use super::Core;
use crate::leaderless::contract::{Fault, Store};
use crate::leaderless::marks::{Mark, Request};
use crate::leaderless::message::{Entry, ListedWrite};
use crate::leaderless::mutation::delete_all;
use crate::leaderless::object::{BEFORE_ANY_EXPIRY, Content, PortableValue, Value, Version};
use crate::leaderless::records::decode_stored;
use bytes::Bytes;
use fulcrum_types::{Conflicts, GroupId, Now};

/// One dot carries at most this many imported marks.
const MARKS_PER_DOT: usize = 64;

impl Core {
    /// The values of a stored object, as [`Core::replace`] of another group takes them. They include expired values,
    /// because removing those needs the clocks of all replicas.
    ///
    /// # Errors
    /// The record is damaged.
    pub fn export(&self, stored: Bytes) -> Result<Vec<PortableValue>, Fault> {
        Ok(decode_stored(&stored)?.visible(self.replica.options.conflicts, BEFORE_ANY_EXPIRY))
    }

    /// Replaces everything that this replica has of a key, as a write without a response. No values mean a delete. The
    /// next flush sends the write to the peers. Slot moves use this to import values of `source` and to remove keys.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn replace(
        &mut self,
        now: Now,
        key: &Bytes,
        values: Vec<PortableValue>,
        source: GroupId,
        store: &mut dyn Store,
    ) -> Result<(), Fault> {
        let replica = &mut self.replica;
        let mut effects = Vec::new();
        let step = &mut replica.begin_step(now, store, &mut effects);
        let mut stored = replica.load(step, key)?;
        let object = &mut stored.object;

        // Under `last_writer_wins`, the new versions must beat those that they replace.
        let conflicts = replica.options.conflicts;
        let earliest_ms = if conflicts == Conflicts::LastWriterWins { object.newest_ms().saturating_add(1) } else { 0 };

        // Only a tombstone removes the totals of a counter.
        let mut dots = Vec::new();
        if values.is_empty() || (conflicts == Conflicts::Counter && !object.versions.is_empty()) {
            dots.push(delete_all(replica, object, step.now.wall_ms.max(earliest_ms)));
        } else {
            object.versions.retain(|version| !version.is_seen());
        }

        // Each value becomes a write of this replica, with its timestamp, its expiry and its request.
        for PortableValue { sibling, origin, request } in values {
            let origin = origin.map(|dot| (source, dot));
            let value = Value { bytes: sibling.value, expires_at_ms: sibling.expires_at_ms, origin };
            let dot = replica.actor.next_dot();
            let version = Version::new(dot, sibling.written_at_ms.max(earliest_ms), Content::Value(value));
            object.add(Version { request, ..version });
            dots.push(dot);
        }
        replica.save_and_replicate(step, key, &mut stored, &dots)
    }

    /// Marks requests that another group has applied, as writes without a key. Slot moves use this.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn import_marks(&mut self, now: Now, requests: &[Request], store: &mut dyn Store) -> Result<(), Fault> {
        let mut effects = Vec::new();
        let step = &mut self.replica.begin_step(now, store, &mut effects);

        for requests in requests.chunks(MARKS_PER_DOT) {
            let marks = requests.iter().copied().map(Mark::applied).collect();
            let mut entry = Entry::new(Bytes::new(), Bytes::new());
            entry.dots.push(ListedWrite { dot: self.replica.actor.next_dot(), marks });
            self.replica.replicate(step, entry)?;
        }
        Ok(())
    }
}

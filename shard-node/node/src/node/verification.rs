//! Reads all data of a replica on behalf of a damaged peer. The peer deletes its own copy only if another is intact.
//!
//! The peer repeats `Body::Damaged`. The first report starts a verification, which reads a bounded part in each tick.
//! Once it has read everything, the node answers each report with `Body::Intact`. If a read fails, this replica counts
//! as damaged too.
//!
//! The store's background scan for damage is too slow for this: it may not have reached this replica yet.

use super::Node;
use super::damage::CHECK_EVERY;
use crate::event::Output;
use fulcrum_replication::ordered::Body;
use fulcrum_replication::{Header, Message};
use fulcrum_storage::{BYTES_PER_WORK, Fetch, Reader, Space, StorageError, Store, group_range};
use fulcrum_types::range::successor;
use fulcrum_types::{GroupId, KeyRange, Mono, NodeId};

/// Maximum work of one tick. A small record counts 1, and so does each KiB.
const WORK_PER_TICK: usize = 2 * 1024 * 1024 / BYTES_PER_WORK;

/// The progress of reading one replica.
pub(super) struct Verification {
    /// The keys that are not read yet. `None` if the replica is intact.
    unread: Option<KeyRange>,
    fetch: Fetch,
    /// When the latest report of a damaged peer expires.
    needed_until: Mono,
}

impl Verification {
    /// Reads the next records, up to the limit of work or the first block that is not in memory.
    fn step(&mut self, store: &Store) -> Result<(), StorageError> {
        let Some(unread) = &mut self.unread else { return Ok(()) };
        if self.fetch.is_pending() {
            return Ok(());
        }

        let mut last_key = None;
        let attempt = self.fetch.attempt(|| -> Result<bool, StorageError> {
            let mut work = 0;
            for record in store.records(Space::State, &unread.start, &unread.end) {
                let record = record?;
                work += record.work();
                last_key = Some(record.key);
                if work >= WORK_PER_TICK {
                    return Ok(false);
                }
            }
            Ok(true)
        });

        // Keep the progress even if the attempt has missed a block.
        if let Some(last_key) = last_key {
            unread.start = successor(&last_key);
            self.fetch.forget_earlier();
        }

        let is_finished = attempt.transpose()?.unwrap_or(false);
        if is_finished {
            self.unread = None;
        }
        Ok(())
    }
}

impl Node {
    /// Starts to verify a replica. Once that has succeeded, tells the damaged peer.
    pub(super) fn verify_for(&mut self, now: Mono, group: GroupId, peer: NodeId) {
        let start = || Verification { unread: Some(group_range(group)), fetch: Fetch::default(), needed_until: now };
        let verification = self.verifications.entry(group).or_insert_with(start);
        verification.needed_until = now + CHECK_EVERY;

        if verification.unread.is_none() && self.replicas.contains_key(&group) {
            let message = Message { header: Header::default(), body: Body::Intact };
            self.context.io.out.push(Output::Send { to: peer, group, message });
        }
    }

    /// Continues one verification.
    pub(super) fn tick_verifications(&mut self, now: Mono) {
        self.verifications
            .retain(|group, verification| now < verification.needed_until && !self.damaged.contains_key(group));

        let unfinished = self.verifications.iter_mut().find(|(_, verification)| verification.unread.is_some());
        let Some((&group, verification)) = unfinished else { return };
        if let Err(error) = verification.step(&self.context.io.store) {
            self.note_damage(now, group, error.to_string());
        }
    }
}

//! Reads all data of a replica on behalf of a damaged peer. The peer deletes its own copy only if another is intact,
//! and a damaged primary prefers an intact successor.
//!
//! The peer repeats `Body::Damaged`. The first report starts a verification, which reads a bounded part in each tick.
//! Once it has read everything, the node answers each report with `Body::Intact`. If a read fails, or a record cannot
//! be decoded, this replica counts as damaged too.
//!
//! The store's background scan for damage is too slow for this: it may not have reached this replica yet.

use crate::kv::state_machine::check_record;
use crate::timers::REPORT_LIFETIME;
use fulcrum_replication::leaderless::Object;
use fulcrum_storage::{
    BYTES_PER_WORK, Fetch, Reader, Record, STATE_PREFIX, Space, StateKind, StorageError, Store, group_range,
};
use fulcrum_types::range::successor;
use fulcrum_types::{GroupId, KeyRange, Mono};
use std::collections::BTreeMap;

/// Maximum work of one tick. A small record counts 1, and so does each KiB.
const WORK_PER_TICK: usize = 2 * 1024 * 1024 / BYTES_PER_WORK;

/// The progress of reading one replica.
struct Verification {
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

        // The attempt returns whether it has reached the end of the replica's keys.
        let mut last_key = None;
        let attempt = self.fetch.attempt(|| -> Result<bool, StorageError> {
            let mut work = 0;
            for record in store.records(Space::State, &unread.start, &unread.end) {
                let record = record?;
                check_decodable(&record)?;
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

/// A valid checksum does not make a record usable, and all replicas may have stored the same bytes.
fn check_decodable(record: &Record) -> Result<(), StorageError> {
    let (Some(value), Some(([.., tag], key))) = (&record.value, record.key.split_first_chunk::<STATE_PREFIX>()) else {
        return Ok(());
    };
    match StateKind::from_tag(*tag) {
        Some(kind) => check_record(kind, key, value),
        None if *tag == StateKind::Object as u8 && Object::decode(value).is_none() => {
            Err(StorageError::Undecodable { space: Space::State, reason: "object".into() })
        }
        None => Ok(()),
    }
}

/// The verifications that damaged peers have requested.
#[derive(Default)]
pub(crate) struct Verifications {
    by_group: BTreeMap<GroupId, Verification>,
}

impl Verifications {
    /// Starts to verify a replica, or keeps its verification alive.
    pub(crate) fn request(&mut self, now: Mono, group: GroupId) {
        let start = || Verification { unread: Some(group_range(group)), fetch: Fetch::default(), needed_until: now };
        self.by_group.entry(group).or_insert_with(start).needed_until = now + REPORT_LIFETIME;
    }

    pub(crate) fn is_intact(&self, group: GroupId) -> bool {
        self.by_group.get(&group).is_some_and(|verification| verification.unread.is_none())
    }

    /// Ends the verifications whose requests have expired, and those of damaged replicas.
    pub(super) fn remove_obsolete(&mut self, now: Mono, is_damaged: impl Fn(GroupId) -> bool) {
        self.by_group.retain(|group, verification| now < verification.needed_until && !is_damaged(*group));
    }

    /// Continues one verification. The error names the group that is unreadable.
    pub(crate) fn step(&mut self, store: &Store) -> Result<(), (GroupId, StorageError)> {
        let unfinished = self.by_group.iter_mut().find(|(_, verification)| verification.unread.is_some());
        let Some((&group, verification)) = unfinished else { return Ok(()) };
        verification.step(store).map_err(|error| (group, error))
    }
}

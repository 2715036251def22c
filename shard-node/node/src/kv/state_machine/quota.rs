//! The reads by which a primary applies the quota of its keyspace.

use super::StateMachine;
use fulcrum_storage::{StorageError, Store};
use fulcrum_types::Condition;

impl StateMachine {
    /// Approximate size of the tombstones, of the stored outcomes, and of the records of finished transactions.
    pub(crate) fn retained_bytes(&self) -> u64 {
        self.values.tombstone_bytes() + self.retries.bytes() + self.transactions.finished_bytes()
    }

    /// Returns the size of a key with its value, or 0 if it has none. Also returns whether the condition holds.
    pub(crate) fn measure(
        &mut self,
        store: &Store,
        key: &[u8],
        condition: &Condition,
    ) -> Result<(u64, bool), StorageError> {
        let now = self.expiry_clock.now();
        let found = self.values.read_header(store, key)?;
        let bytes = if found.live_version(now).is_some() { found.size(key).bytes } else { 0 };
        Ok((bytes, self.values.holds(store, key, &found, condition, now)?))
    }
}

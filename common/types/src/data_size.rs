//! Amount of data in a replica, a group or a keyspace.

use serde::{Deserialize, Serialize};
use std::iter::Sum;
use std::ops::Add;

/// The approximate space that a table needs for a record, beside its key and value.
const STORED_OVERHEAD_BYTES: u64 = 32;

/// Number of keys with a value, and their size in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataSize {
    /// Keys with a value.
    pub keys: u64,
    /// Bytes of these keys and their values, without compression and without storage overhead.
    pub bytes: u64,
}

impl DataSize {
    /// The approximate size in tables, without compression, in bytes.
    #[must_use]
    pub fn with_overhead(self) -> u64 {
        self.keys.saturating_mul(STORED_OVERHEAD_BYTES).saturating_add(self.bytes)
    }

    /// Updates the total after part of the data has changed size: subtracts `old` and adds `new`.
    pub fn replace(&mut self, old: DataSize, new: DataSize) {
        self.keys = self.keys.saturating_sub(old.keys).saturating_add(new.keys);
        self.bytes = self.bytes.saturating_sub(old.bytes).saturating_add(new.bytes);
    }
}

impl Add for DataSize {
    type Output = DataSize;

    fn add(self, other: DataSize) -> DataSize {
        DataSize { keys: self.keys.saturating_add(other.keys), bytes: self.bytes.saturating_add(other.bytes) }
    }
}

impl Sum for DataSize {
    fn sum<I: Iterator<Item = DataSize>>(sizes: I) -> DataSize {
        sizes.fold(DataSize::default(), Add::add)
    }
}

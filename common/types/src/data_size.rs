//! Amount of data in a replica, a group or a keyspace.

use crate::codec::Malformed;
use crate::ids::Slot;
use crate::slots::SlotSet;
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

/// A slot, its keys and its bytes, as little-endian numbers.
type SlotRow = [[u8; 8]; 3];

/// The size of each slot of a group. A split divides the sizes without reading a key.
///
/// The rows are sorted and stay encoded, because a replica stores all of them after each round of writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotSizes(Vec<SlotRow>);

impl SlotSizes {
    /// Decodes the result of [`Self::as_bytes`].
    ///
    /// # Errors
    /// The bytes end within a row.
    pub fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let (numbers, []) = bytes.as_chunks() else { return Err(Malformed::Invalid) };
        let (rows, []) = numbers.as_chunks() else { return Err(Malformed::Invalid) };
        Ok(Self(rows.to_vec()))
    }

    /// The encoding.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_flattened().as_flattened()
    }

    /// Like [`DataSize::replace`], for one slot.
    pub fn replace(&mut self, slot: Slot, old: DataSize, new: DataSize) {
        let index = self.0.binary_search_by_key(&slot, |row| decode_row(row).0).unwrap_or_else(|index| {
            self.0.insert(index, SlotRow::default());
            index
        });
        let (_, mut size) = decode_row(&self.0[index]);
        size.replace(old, new);
        self.0[index] = [slot.0.into(), size.keys, size.bytes].map(u64::to_le_bytes);
    }

    /// Removes the sizes of all other slots.
    pub fn retain(&mut self, slots: &SlotSet) {
        self.0.retain(|row| slots.contains(decode_row(row).0));
    }

    /// The size of all slots together.
    #[must_use]
    pub fn total(&self) -> DataSize {
        self.0.iter().map(|row| decode_row(row).1).sum()
    }

    /// The size of the largest slot, which no split can divide.
    #[must_use]
    pub fn largest(&self) -> DataSize {
        self.0.iter().map(|row| decode_row(row).1).max_by_key(|size| size.with_overhead()).unwrap_or_default()
    }
}

fn decode_row(row: &SlotRow) -> (Slot, DataSize) {
    let [slot, keys, bytes] = row.map(u64::from_le_bytes);
    (Slot(slot as u16), DataSize { keys, bytes })
}

//! Sets of hash slots.

use crate::ids::{SLOTS, Slot};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::ops::{BitAnd, BitOr, Sub};

const BYTES: usize = SLOTS as usize / 8;

/// A set of slots of one keyspace.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SlotSet([u8; BYTES]);

impl SlotSet {
    /// The set without slots.
    pub const EMPTY: Self = Self([0; BYTES]);
    /// The set of all slots.
    pub const ALL: Self = Self([u8::MAX; BYTES]);

    /// Whether the set contains `slot`.
    #[must_use]
    pub fn contains(&self, slot: Slot) -> bool {
        let byte = self.0.get(usize::from(slot.0 / 8));
        byte.is_some_and(|byte| byte >> (slot.0 % 8) & 1 == 1)
    }

    /// Adds a slot. Ignores a slot that is not below [`SLOTS`].
    pub fn insert(&mut self, slot: Slot) {
        if let Some(byte) = self.0.get_mut(usize::from(slot.0 / 8)) {
            *byte |= 1 << (slot.0 % 8);
        }
    }

    /// Number of slots.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.iter().map(|byte| byte.count_ones() as usize).sum()
    }

    /// Whether the set has no slots.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::EMPTY
    }

    /// Whether `other` contains all slots of this set.
    #[must_use]
    pub fn is_subset(&self, other: &Self) -> bool {
        (*self - *other).is_empty()
    }

    /// The slots in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = Slot> + use<> {
        let set = *self;
        (0..SLOTS).map(Slot).filter(move |slot| set.contains(*slot))
    }

    /// The set as 128 bytes. Slot `n` is bit `n % 8` of byte `n / 8`.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Decodes the output of [`SlotSet::as_bytes`]. Returns `None` if the length is wrong.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    fn combine(self, other: Self, with: impl Fn(u8, u8) -> u8) -> Self {
        Self(std::array::from_fn(|at| with(self.0[at], other.0[at])))
    }
}

impl Default for SlotSet {
    fn default() -> Self {
        Self::EMPTY
    }
}

impl FromIterator<Slot> for SlotSet {
    fn from_iter<I: IntoIterator<Item = Slot>>(slots: I) -> Self {
        let mut set = Self::EMPTY;
        slots.into_iter().for_each(|slot| set.insert(slot));
        set
    }
}

/// JSON lists the slots. The binary encoding is [`SlotSet::as_bytes`].
impl Serialize for SlotSet {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        if to.is_human_readable() { to.collect_seq(self.iter()) } else { to.serialize_bytes(&self.0) }
    }
}

impl<'de> Deserialize<'de> for SlotSet {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        if from.is_human_readable() {
            return Vec::<Slot>::deserialize(from).map(Self::from_iter);
        }
        Self::from_bytes(<&[u8]>::deserialize(from)?).ok_or_else(|| D::Error::custom("a set of slots has 128 bytes"))
    }
}

impl BitOr for SlotSet {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        self.combine(other, |a, b| a | b)
    }
}

impl BitAnd for SlotSet {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        self.combine(other, |a, b| a & b)
    }
}

impl Sub for SlotSet {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        self.combine(other, |a, b| a & !b)
    }
}

impl fmt::Debug for SlotSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.len() {
            0..=16 => f.debug_set().entries(self.iter().map(|slot| slot.0)).finish(),
            count => write!(f, "{{{count} slots}}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(slots: &[u16]) -> SlotSet {
        slots.iter().copied().map(Slot).collect()
    }

    #[test]
    fn set_operations_work_at_the_boundaries_of_bytes() {
        let (a, b) = (set(&[0, 7, 8, 1023]), set(&[8, 9, 1024]));
        assert_eq!(a | b, set(&[0, 7, 8, 9, 1023]));
        assert_eq!(a & b, set(&[8]));
        assert_eq!((a - b).iter().collect::<Vec<_>>(), [Slot(0), Slot(7), Slot(1023)]);
        assert_eq!((b.len(), SlotSet::ALL.len()), (2, 1024));
        assert!(a.is_subset(&SlotSet::ALL) && !a.is_subset(&b));
        assert_eq!(SlotSet::from_bytes(a.as_bytes()), Some(a));
        assert_eq!(SlotSet::from_bytes(&[0; 127]), None);
    }
}

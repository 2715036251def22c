//! Assigns slots to groups by consistent hashing with bounded load.
//!
//! The ring only *proposes* an assignment. The slot table in the cluster map is authoritative, so routers and nodes
//! never have to agree on the ring. A slot goes to the group that the ring returns, unless that group is full. No group
//! takes more than `ceil(1.1 x slots / groups)` slots. If the group is full, the slot is hashed again until the ring
//! returns a group with room (after Mirrokni, Thorup and Zadimoghaddam, *Consistent Hashing with Bounded Loads*).
//!
//! A split cuts the slots of one group in the order of the ring. No other slot changes its group.
//!
//! All hashes come from [`StableHasher`]. Its results do not depend on process, platform or compiler version.

use consistent_hash_ring::{Ring, RingBuilder};
use fulcrum_types::splitmix::{INCREMENT, mix};
use fulcrum_types::{GroupId, SLOTS, Slot, SlotSet};
use std::hash::{BuildHasher, Hasher};

/// Number of points that each group has on the ring.
const VNODES: usize = 256;
/// Domain separator that keeps the hash of a slot distinct from the hash of the group with the same number.
const SLOT_DOMAIN: u64 = 0x51_07_00_00_00_00_00_00;
/// Maximum number of ring lookups per slot. If all of them return full groups, the slot goes to the least loaded group.
const ATTEMPTS: u64 = 64;

/// Builds [`StableHasher`]s.
#[derive(Clone, Copy, Debug, Default)]
pub struct StableBuildHasher;

/// Hashes little-endian bytes. Neighbouring numbers get very different hashes.
#[derive(Clone, Copy, Debug, Default)]
pub struct StableHasher(u64);

impl BuildHasher for StableBuildHasher {
    type Hasher = StableHasher;
    fn build_hasher(&self) -> StableHasher {
        StableHasher(0)
    }
}

impl Hasher for StableHasher {
    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            // Mixing in the chunk length makes `[1]` and `[1, 0]` hash differently.
            self.absorb(u64::from_le_bytes(word) ^ ((chunk.len() as u64) << 59));
        }
    }

    fn write_u64(&mut self, value: u64) {
        self.write(&value.to_le_bytes());
    }

    fn finish(&self) -> u64 {
        mix(self.0)
    }
}

impl StableHasher {
    fn absorb(&mut self, word: u64) {
        self.0 = mix(self.0.wrapping_add(INCREMENT) ^ word);
    }
}

/// Returns the maximum number of slots per group if there are `groups` groups.
#[must_use]
pub fn load_bound(groups: usize) -> usize {
    (usize::from(SLOTS) * 11).div_ceil(groups.max(1) * 10)
}

/// Proposes a group for every slot. Returns `None` if there is no group. The order of `groups` does not matter.
#[must_use]
pub fn propose_slots(groups: &[GroupId]) -> Option<Vec<GroupId>> {
    let mut sorted = groups.to_vec();
    sorted.sort_unstable();
    sorted.dedup();
    if sorted.is_empty() {
        return None;
    }

    let ring: Ring<u64, StableBuildHasher> =
        RingBuilder::new(StableBuildHasher).vnodes(VNODES).nodes_iter(sorted.iter().map(|g| g.0)).build();
    let bound = load_bound(sorted.len());

    let mut load = vec![0usize; sorted.len()];
    let mut table = Vec::with_capacity(usize::from(SLOTS));
    for slot in 0..u64::from(SLOTS) {
        let chosen = first_with_room(&ring, &sorted, &load, bound, slot).unwrap_or_else(|| least_loaded(&load));
        load[chosen] += 1;
        table.push(chosen);
    }

    // Among many groups, the ring can miss one. That group takes a slot of the fullest group.
    for empty in Vec::from_iter((0..load.len()).filter(|position| load[*position] == 0)) {
        let owner = table.iter_mut().max_by_key(|owner| load[**owner])?;
        load[*owner] -= 1;
        *owner = empty;
    }
    Some(table.into_iter().map(|position| sorted[position]).collect())
}

/// Returns the point of a slot on the ring.
#[must_use]
pub fn ring_position(slot: Slot) -> u64 {
    StableBuildHasher.hash_one(SLOT_DOMAIN | u64::from(slot.0))
}

/// Returns the slots that a split gives to the child: the second half of `owned` in ring order, rounded down.
#[must_use]
pub fn split_slots(owned: &SlotSet) -> SlotSet {
    let mut slots: Vec<Slot> = owned.iter().collect();
    slots.sort_by_cached_key(|slot| ring_position(*slot));
    slots.into_iter().skip(owned.len().div_ceil(2)).collect()
}

/// Hashes `slot` until the ring returns a group below `bound`. Returns the position of that group in `groups`.
fn first_with_room(
    ring: &Ring<u64, StableBuildHasher>,
    groups: &[GroupId],
    load: &[usize],
    bound: usize,
    slot: u64,
) -> Option<usize> {
    (0..ATTEMPTS).find_map(|attempt| {
        let group = ring.try_get(SLOT_DOMAIN | (attempt << 16) | slot)?;
        let position = groups.binary_search(&GroupId(*group)).ok()?;
        if load[position] < bound { Some(position) } else { None }
    })
}

fn least_loaded(load: &[usize]) -> usize {
    (0..load.len()).min_by_key(|position| load[*position]).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    fn ids(n: u64) -> Vec<GroupId> {
        (1..=n).map(GroupId).collect()
    }

    fn loads(table: &[GroupId]) -> BTreeMap<GroupId, usize> {
        table.iter().fold(BTreeMap::new(), |mut counts, group| {
            *counts.entry(*group).or_default() += 1;
            counts
        })
    }

    /// The hashes must never change, so that every release proposes the same table for the same groups.
    #[test]
    fn hashes_of_known_inputs_do_not_change() {
        let hashed = [0, 1, 2, u64::MAX].map(|input| StableBuildHasher.hash_one(input));
        assert_eq!(hashed, [13808100129840483670, 1203611125005016456, 15479203135231729584, 4442384040594522700]);
    }

    #[test]
    fn the_slot_table_of_known_groups_does_not_change() {
        let table = propose_slots(&ids(8)).unwrap();
        let head: Vec<u64> = table[..16].iter().map(|g| g.0).collect();
        assert_eq!(head, [7, 4, 7, 4, 1, 1, 8, 5, 8, 4, 6, 4, 5, 4, 8, 4]);
        let sum = table.iter().fold(0, |sum, group| mix(sum ^ group.0));
        assert_eq!(sum, 8997748350601217869);
    }

    #[test]
    fn hashes_of_consecutive_numbers_are_spread() {
        let distinct: std::collections::BTreeSet<u64> =
            (0..1024u64).map(|i| StableBuildHasher.hash_one(i) >> 56).collect();
        assert!(distinct.len() > 230, "{}", distinct.len());
    }

    #[test]
    #[ignore = "slow"]
    fn every_group_has_slots_and_none_exceeds_the_bound() {
        for n in [1, 2, 3, 5, 8, 16, 33, 64, 128, 200] {
            let table = propose_slots(&ids(n)).unwrap();
            assert_eq!(table.len(), 1024);
            let loads = loads(&table);
            let most = *loads.values().max().unwrap();
            assert!(most <= load_bound(n as usize), "{n} groups: {most}");
            assert_eq!(loads.len() as u64, n, "{n} groups");
        }
        assert_eq!(load_bound(8), 141);
    }

    #[test]
    fn the_order_of_groups_does_not_matter() {
        let mut reversed = ids(8);
        reversed.reverse();
        assert_eq!(propose_slots(&reversed), propose_slots(&ids(8)));
        assert_eq!(propose_slots(&[]), None);
    }

    #[test]
    fn a_split_cuts_the_slots_in_ring_order() {
        let owned: SlotSet = (0..101).map(Slot).collect();
        let child = split_slots(&owned);
        assert_eq!((child & owned).len(), 50);
        assert!((owned - child).iter().map(ring_position).max() < child.iter().map(ring_position).min());
        assert!(split_slots(&SlotSet::from_iter([Slot(7)])).is_empty());
    }
}

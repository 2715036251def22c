//! Follows slots from one group to another, for one watch.
//!
//! **Protocol.** Each batch of a move leaves one entry in the source's log (`Released`) and one in the destination's
//! log (`Adopted`). A watch stops before either entry until it has reached the other one. It then passes both in one
//! update of its token. The batches of a keyspace run one after the other, so these waits cannot form a cycle.
//!
//! **Guarantees.** Every token belongs to one assignment of slots to groups, so it follows each key in exactly one
//! group. The watch reports all changes of a key in the source before any change of that key in the destination.
//!
//! A new group joins the token at its first adoption. A group leaves the token when it releases its last slot. Such a
//! group never adopts slots again.

use super::{Cursor, WatchPosition, WatchToken};
use crate::entry::LogPosition;
use crate::ids::{GroupId, Slot};
use crate::slot_move::OwnershipChange;
use crate::slots::SlotSet;
use std::collections::BTreeMap;

/// The token of a watch, and the groups in which the watch waits before a change of slot ownership.
#[derive(Clone, Debug)]
pub struct WatchFrontier {
    /// The positions up to which the watch has reported changes.
    pub token: WatchToken,
    /// The slot, if the watch selects one partition key and follows only its group.
    slot: Option<Slot>,
    /// For each group in which the watch waits, the entry before which it has stopped.
    waiting: BTreeMap<GroupId, (LogPosition, OwnershipChange)>,
}

impl WatchFrontier {
    /// Starts at `token`. `slot` is set if the watch selects one partition key.
    #[must_use]
    pub fn new(token: WatchToken, slot: Option<Slot>) -> Self {
        let slot = if token.groups.len() == 1 { slot } else { None };
        Self { token, slot, waiting: BTreeMap::new() }
    }

    /// Records that the watch has reported all changes of `group` before `entry`, which changes slot ownership.
    ///
    /// Returns the groups in which the watch continues, at their positions in the token. The caller must not poll
    /// `group` until a call returns it. The token is unchanged if the result is empty.
    pub fn arrive(&mut self, group: GroupId, entry: LogPosition, change: OwnershipChange) -> Vec<GroupId> {
        if let Some(slot) = self.slot {
            return vec![self.follow_slot(slot, group, entry, &change)];
        }

        let source = match change {
            OwnershipChange::Released { .. } => group,
            OwnershipChange::Adopted { from, .. } => from,
        };
        self.waiting.insert(group, (entry, change));
        self.pass_batch(source).unwrap_or_default()
    }

    /// Whether the watch waits in all groups. This happens only if the positions of the token do not belong together.
    #[must_use]
    pub fn is_stuck(&self) -> bool {
        self.waiting.len() == self.token.groups.len()
    }

    /// Passes an entry for a watch of one partition key. Returns the group that owns its slot afterwards.
    fn follow_slot(&mut self, slot: Slot, group: GroupId, entry: LogPosition, change: &OwnershipChange) -> GroupId {
        match change {
            OwnershipChange::Released { slots, to, adoption, .. } if slots.contains(slot) => {
                self.transfer(*slots, group, *to, adoption.position);
                self.token.groups.remove(&group);
                *to
            }
            _ => {
                self.pass_entry(group, entry);
                group
            }
        }
    }

    /// Passes the release at which `source` waits, if the destination is ready. Returns the groups that continue.
    fn pass_batch(&mut self, source: GroupId) -> Option<Vec<GroupId>> {
        let (released_at, change) = self.waiting.get(&source)?.clone();
        let OwnershipChange::Released { slots, to, adoption, was_last } = change else {
            return None;
        };

        // The destination is ready if it waits at the matching adoption, or if it is new and has no earlier changes.
        let adopted_at = match self.waiting.get(&to) {
            Some((entry, OwnershipChange::Adopted { from, .. })) if *from == source => *entry,
            None if adoption.position == adoption.first && !self.token.groups.contains_key(&to) => adoption.position,
            _ => return None,
        };

        self.waiting.remove(&source);
        self.waiting.remove(&to);
        self.transfer(slots, source, to, adopted_at);

        if was_last {
            self.token.groups.remove(&source);
            return Some(vec![to]);
        }
        self.pass_entry(source, released_at);
        Some(vec![source, to])
    }

    /// Continues `slots` in the group `to`, including their part of the initial load.
    fn transfer(&mut self, slots: SlotSet, from: GroupId, to: GroupId, adopted_at: LogPosition) {
        let source = self.token.groups.get_mut(&from);
        let loading = source.map(|source| source.take_loading(slots)).unwrap_or_default();
        let destination = self.pass_entry(to, adopted_at);
        for (through, slots) in loading {
            destination.add_loading(through, slots);
        }
    }

    /// Moves the cursor of `group` past the change of ownership in `entry`.
    fn pass_entry(&mut self, group: GroupId, entry: LogPosition) -> &mut WatchPosition {
        let position = self.token.groups.entry(group).or_default();
        position.cursor = Cursor::within(entry);
        position
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::slot_move::Adoption;
    use bytes::Bytes;

    const A: GroupId = GroupId(1);
    const B: GroupId = GroupId(2);
    const NEW: GroupId = GroupId(3);

    fn at(index: u64) -> LogPosition {
        LogPosition::new(1, index)
    }

    fn set(slots: &[u16]) -> SlotSet {
        slots.iter().copied().map(Slot).collect()
    }

    fn frontier(token: &str, slot: Option<u16>) -> WatchFrontier {
        WatchFrontier::new(token.parse().unwrap(), slot.map(Slot))
    }

    /// The release of one slot. The destination's first adoption is at index 10.
    fn released(slot: u16, to: GroupId, adopted_at: u64, was_last: bool) -> OwnershipChange {
        OwnershipChange::Released {
            slots: set(&[slot]),
            to,
            adoption: Adoption { position: at(adopted_at), first: at(10) },
            was_last,
        }
    }

    fn adopted(slot: u16, from: GroupId) -> OwnershipChange {
        OwnershipChange::Adopted { slots: set(&[slot]), from, sealed_at: at(1) }
    }

    #[test]
    fn source_and_destination_pass_a_batch_together_in_either_order() {
        let arrivals = [(A, at(5), released(7, B, 10, false)), (B, at(10), adopted(7, A))];
        for first in 0..2 {
            let mut frontier = frontier("w1;0;1=1.1,2=1.1", None);
            let (group, entry, change) = arrivals[first].clone();
            assert_eq!(frontier.arrive(group, entry, change), []);
            assert_eq!(frontier.token.to_string(), "w1;0;1=1.1,2=1.1");
            let (group, entry, change) = arrivals[1 - first].clone();
            assert_eq!(frontier.arrive(group, entry, change), [A, B]);
            assert_eq!(frontier.token.to_string(), "w1;0;1=1.5+0,2=1.10+0");
        }
    }

    #[test]
    fn a_new_group_joins_at_its_first_adoption_and_leaves_with_its_last_slot() {
        let mut frontier = frontier("w1;0;1=1.1,2=1.1", None);
        assert_eq!(frontier.arrive(B, at(4), released(8, NEW, 20, false)), []);
        assert_eq!(frontier.arrive(A, at(5), released(7, NEW, 10, false)), [A, NEW]);
        assert_eq!(frontier.arrive(A, at(6), adopted(7, NEW)), []);
        assert_eq!(frontier.arrive(NEW, at(20), adopted(8, B)), [B, NEW]);
        assert_eq!(frontier.arrive(NEW, at(21), released(7, A, 6, false)), [NEW, A]);
        assert_eq!(frontier.arrive(NEW, at(22), released(8, B, 9, true)), []);
        assert_eq!(frontier.arrive(B, at(9), adopted(8, NEW)), [B]);
        assert_eq!(frontier.token.to_string(), "w1;0;1=1.6+0,2=1.9+0");
    }

    #[test]
    fn an_adoption_waits_for_a_source_that_has_not_joined_yet() {
        let mut frontier = frontier("w1;0;1=1.1,2=1.1", None);
        assert_eq!(frontier.arrive(B, at(9), adopted(7, NEW)), []);
        assert!(!frontier.is_stuck());
        assert_eq!(frontier.arrive(A, at(5), released(7, NEW, 10, false)), [A, NEW]);
        assert_eq!(frontier.arrive(NEW, at(11), released(7, B, 9, true)), [B]);
    }

    #[test]
    fn positions_that_do_not_belong_together_are_detected() {
        let mut frontier = frontier("w1;0;1=1.1", None);
        assert_eq!(frontier.arrive(A, at(5), adopted(7, B)), []);
        assert!(frontier.is_stuck());
    }

    #[test]
    fn a_watch_of_one_key_follows_only_its_slot() {
        let mut frontier = frontier("w1;0;1=1.1", Some(7));
        assert_eq!(frontier.arrive(A, at(3), adopted(9, B)), [A]);
        assert_eq!(frontier.arrive(A, at(4), released(8, NEW, 10, false)), [A]);
        assert_eq!(frontier.arrive(A, at(5), released(7, NEW, 20, false)), [NEW]);
        assert_eq!(frontier.token.to_string(), "w1;0;3=1.20+0");
    }

    #[test]
    fn slots_keep_their_progress_of_the_initial_load() {
        let (c, m) = (Bytes::from_static(b"c"), Bytes::from_static(b"m"));
        let mut frontier = frontier("w1;0;1=1.1,2=1.1", None);
        let mut loading = |group, through: &Bytes, slots| {
            let position = frontier.token.groups.get_mut(&group).unwrap();
            position.add_loading(through.clone(), set(slots));
        };
        loading(A, &c, &[6, 7]);
        loading(B, &m, &[8]);
        frontier.arrive(A, at(5), released(7, B, 10, false));
        frontier.arrive(B, at(10), adopted(7, A));
        let groups = &frontier.token.groups;
        assert_eq!(groups[&A].loading, [(c.clone(), set(&[6]))].into());
        assert_eq!(groups[&B].loading, [(c, set(&[7])), (m, set(&[8]))].into());
        assert!(groups[&B].has_loaded(b"d", Slot(8)) && !groups[&B].has_loaded(b"d", Slot(7)));
        assert!(groups[&B].has_loaded(b"c", Slot(7)) && groups[&B].has_loaded(b"z", Slot(9)));
    }
}

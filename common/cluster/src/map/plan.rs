//! Plans the slot moves of a scale.
//!
//! The plan has the property of consistent hashing: only slots for new groups and slots of leaving groups move, and no
//! slot moves twice. It also has few moves, because every move reads all keys of its source once.
//!
//! Planning has three steps. For example, from the groups A and B with 512 slots each to four groups:
//!
//! 1. [`target_counts`] decides how many slots each group will own: 256.
//! 2. [`SlotChooser`] pairs each source with few destinations: A and B each fill one new group. It then picks the
//!    slots, beginning with the **hot** ones, which have the most traffic.
//! 3. [`order_by_benefit`] puts the moves that even out the most first.

use crate::keyspace::PlannedMove;
use crate::ring::{StableBuildHasher, load_bound};
use crate::slot_table::SlotTable;
use fulcrum_types::{GroupId, Rate, SLOTS, Slot, SlotSet, Traffic};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher;

/// Number of slots of each group.
type SlotCounts = BTreeMap<GroupId, usize>;

/// Returns the moves after which exactly `groups` own slots. With `even_out`, they also balance the groups that have
/// slots before and after.
pub(super) fn plan(table: &SlotTable, groups: &[GroupId], even_out: bool, traffic: &Traffic) -> Vec<PlannedMove> {
    let mut before = SlotCounts::new();
    for slot in (0..SLOTS).map(Slot) {
        *before.entry(table.group_of(slot)).or_default() += 1;
    }
    let after = target_counts(&before, groups, even_out);

    let mut chooser = SlotChooser::new(&before, &after);
    chooser.spread_hot_slots(table, traffic);
    order_by_benefit(chooser.into_moves(table), before)
}

/// Returns the number of slots that each of `groups` owns after the scale.
fn target_counts(before: &SlotCounts, groups: &[GroupId], even_out: bool) -> SlotCounts {
    let owned = |group: &GroupId| (*group, before.get(group).copied().unwrap_or(0));
    let mut after: SlotCounts = groups.iter().map(owned).collect();

    // The slots of leaving groups go to the emptiest groups.
    for _ in after.values().sum::<usize>()..usize::from(SLOTS) {
        if let Some(emptiest) = after.values_mut().min() {
            *emptiest += 1;
        }
    }

    // The fullest group then gives up one slot at a time, while that evens out the groups.
    let share = usize::from(SLOTS) / groups.len().max(1);
    loop {
        let Some((&fullest, &most)) = after.iter().max_by_key(|(_, count)| **count) else { return after };

        // New groups normally stop at `share`, which is rounded down. They take more if the remainder would leave an
        // old group above the load bound.
        let is_overloaded = most > load_bound(groups.len());
        let may_receive = |(group, count): &(&GroupId, &usize)| {
            even_out || (!before.contains_key(group) && (**count < share || is_overloaded))
        };
        let Some((&emptiest, &fewest)) = after.iter().filter(may_receive).min_by_key(|(_, count)| **count) else {
            return after;
        };
        if fewest + 1 >= most {
            return after;
        }

        after.insert(emptiest, fewest + 1);
        after.insert(fullest, most - 1);
    }
}

/// Returns how many more slots each group has in `counts` than in `baseline`, or 0 if it has fewer.
fn excess(counts: &SlotCounts, baseline: &SlotCounts) -> SlotCounts {
    let baseline_of = |group: &GroupId| baseline.get(group).copied().unwrap_or(0);
    counts.iter().map(|(group, count)| (*group, count.saturating_sub(baseline_of(group)))).collect()
}

/// Returns the share of `rate` in all requests plus its share in all bytes, in parts per million.
fn relative_load(rate: Rate, total: Rate) -> u128 {
    let share = |part: u64, whole: u64| u128::from(part) * 1_000_000 / u128::from(whole.max(1));
    share(rate.requests, total.requests) + share(rate.bytes, total.bytes)
}

/// Chooses the new owner of each slot.
struct SlotChooser {
    /// For each old and new owner, the number of slots that are still to be chosen. Both owners are the same group for
    /// slots that stay.
    quota: BTreeMap<(GroupId, GroupId), usize>,
    /// The new owners that have been chosen.
    chosen: BTreeMap<Slot, GroupId>,
}

impl SlotChooser {
    /// Pairs the largest surplus with the largest deficit, until none is left.
    fn new(before: &SlotCounts, after: &SlotCounts) -> Self {
        let mut surplus = excess(before, after);
        let mut deficit = excess(after, before);
        let staying = excess(before, &surplus).into_iter();
        let mut quota: BTreeMap<_, _> = staying.map(|(group, count)| ((group, group), count)).collect();

        while let Some((from, given)) = surplus.iter_mut().max_by_key(|(_, count)| **count)
            && let Some((to, taken)) = deficit.iter_mut().max_by_key(|(_, count)| **count)
            && *given > 0
            && *taken > 0
        {
            let count = (*given).min(*taken);
            quota.insert((*from, *to), count);
            *given -= count;
            *taken -= count;
        }
        Self { quota, chosen: BTreeMap::new() }
    }

    /// Gives a slot of `from` to the possible owner with the lowest `cost`. Returns that owner.
    fn choose<C: Ord>(&mut self, slot: Slot, from: GroupId, cost: impl Fn(GroupId) -> C) -> GroupId {
        let owners = self.quota.range_mut((from, GroupId::ZERO)..=(from, GroupId(u64::MAX)));
        let best = owners.filter(|(_, quota)| **quota > 0).min_by_key(|((_, to), _)| (cost(*to), *to != from));
        let Some(((_, to), quota)) = best else { return from };
        *quota -= 1;
        self.chosen.insert(slot, *to);
        *to
    }

    /// Gives each hot slot to the possible owner with the least load so far, beginning with the hottest slot. Separates
    /// the two hottest slots of a group if they have more than one possible owner.
    fn spread_hot_slots(&mut self, table: &SlotTable, traffic: &Traffic) {
        let load = |rate| relative_load(rate, traffic.total);
        let mut hot = traffic.hot_slots.clone();
        hot.sort_by_key(|(_, rate)| Reverse(load(*rate)));

        // After a move, both the old and the new owner can report a slot.
        let mut listed = BTreeSet::new();
        hot.retain(|(slot, _)| slot.0 < SLOTS && listed.insert(*slot));

        let mut loads: BTreeMap<GroupId, u128> = BTreeMap::new();
        let mut owners: BTreeMap<GroupId, Vec<GroupId>> = BTreeMap::new();
        for (slot, rate) in hot {
            let from = table.group_of(slot);
            let owners_of_hotter = owners.entry(from).or_default();
            let to = self.choose(slot, from, |to| {
                let joins_two_hottest = *owners_of_hotter == [to];
                (joins_two_hottest, loads.get(&to).copied())
            });
            owners_of_hotter.push(to);
            *loads.entry(to).or_default() += load(rate);
        }
    }

    /// Chooses the owners of all other slots, in the order of their hashes. Returns the moves.
    fn into_moves(mut self, table: &SlotTable) -> Vec<PlannedMove> {
        let mut slots: Vec<Slot> = (0..SLOTS).map(Slot).collect();
        slots.sort_by_cached_key(|slot| StableBuildHasher.hash_one(u64::from(slot.0)));

        let mut moves: BTreeMap<(GroupId, GroupId), SlotSet> = BTreeMap::new();
        for slot in slots {
            let from = table.group_of(slot);
            let to = match self.chosen.get(&slot) {
                Some(owner) => *owner,
                None => self.choose(slot, from, |to| to),
            };
            if to != from {
                moves.entry((from, to)).or_default().insert(slot);
            }
        }

        let planned = |((from, to), slots)| PlannedMove { from, to, slots };
        moves.into_iter().map(planned).collect()
    }
}

/// Orders the moves so that each one evens out the largest difference between a source and its destination.
fn order_by_benefit(mut moves: Vec<PlannedMove>, mut counts: SlotCounts) -> Vec<PlannedMove> {
    let mut ordered = Vec::with_capacity(moves.len());
    loop {
        let owned = |group: GroupId| counts.get(&group).map_or(0, |count| count.cast_signed());
        let benefit = |planned: &PlannedMove| (owned(planned.from) - owned(planned.to), planned.slots.len());
        let Some(best) = (0..moves.len()).max_by_key(|index| benefit(&moves[*index])) else {
            return ordered;
        };

        let next = moves.remove(best);
        *counts.entry(next.from).or_default() -= next.slots.len();
        *counts.entry(next.to).or_default() += next.slots.len();
        ordered.push(next);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::propose_slots;

    fn ids(count: u64) -> Vec<GroupId> {
        (1..=count).map(GroupId).collect()
    }

    fn table(groups: u64) -> SlotTable {
        propose_slots(&ids(groups)).and_then(SlotTable::new).unwrap()
    }

    /// Applies the moves. Each slot must be at its source, and no source may also be a destination.
    fn applied(before: &SlotTable, moves: &[PlannedMove]) -> SlotTable {
        moves.iter().fold(before.clone(), |table, planned| {
            assert!(planned.slots.is_subset(&table.set_of(planned.from)));
            assert!(moves.iter().all(|other| other.to != planned.from));
            table.assigned(planned.slots, planned.to)
        })
    }

    #[test]
    fn only_slots_of_new_and_leaving_groups_move_in_few_moves() {
        for (from, to) in [(1, 2), (3, 6), (8, 9), (1, 100), (2, 127), (64, 127), (6, 3), (9, 8), (127, 1)] {
            let before = table(from);
            let moves = plan(&before, &ids(to), false, &Traffic::default());
            assert!((moves.len() as u64) < from.max(to), "{from} to {to}: {moves:?}");
            assert!(moves.iter().all(|one| one.to.0 > from || one.from.0 > to));
            let after = applied(&before, &moves);
            let counts: Vec<usize> = ids(to).into_iter().map(|group| after.set_of(group).len()).collect();
            assert_eq!(counts.iter().sum::<usize>(), 1024);
            assert!(counts.iter().all(|count| *count <= load_bound(to as usize)));
            let mut new = counts.iter().skip(from as usize);
            assert!(new.all(|count| *count >= 1024 / to as usize), "{counts:?}");
        }
        assert_eq!(plan(&table(8), &ids(8), false, &Traffic::default()), []);
    }

    #[test]
    fn the_sources_take_turns() {
        let moves = plan(&table(2), &ids(8), false, &Traffic::default());
        assert!(moves[0].from != moves[1].from && moves[2].from != moves[3].from);
    }

    #[test]
    fn the_two_hottest_slots_of_every_group_are_separated() {
        for (from, to) in [(1, 2), (3, 4), (3, 6)] {
            let before = table(from);
            let hottest = |group| before.slots_of(group).take(2).collect::<Vec<_>>();
            // The slots of one group are much hotter than those of the next, so load alone would not separate them.
            let rate = |slot: Slot| Rate { requests: 100u64.pow(before.group_of(slot).0 as u32), bytes: 0 };
            let hot: Vec<_> = ids(from).into_iter().flat_map(hottest).map(|s| (s, rate(s))).collect();
            let traffic = Traffic::new(hot.iter().map(|(_, rate)| *rate).sum(), hot);
            let after = applied(&before, &plan(&before, &ids(to), false, &traffic));
            for pair in ids(from).into_iter().map(hottest) {
                assert_ne!(after.group_of(pair[0]), after.group_of(pair[1]), "{from} to {to}");
            }
            assert_eq!(after.set_of(GroupId(to)).len(), 1024 / to as usize);
        }
    }
}

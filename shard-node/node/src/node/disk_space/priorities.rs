//! Decides what gives way on a filling disk. [`decide`] is pure, and `internals/storage.md` has its table.
//!
//! Each use of the disk leaves a *margin* of spare space to the more important ones. For histories, the pins of readers
//! count as spare space. A reader therefore never shortens a history, and a history leaves one reserve to the pins.

use fulcrum_types::KeyspaceId;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The margin of optional work, in reserves.
const OPTIONAL_RESERVES: u64 = 3;
/// The margin of histories, in reserves. That of readers is one reserve, and that of backups half a reserve.
const HISTORY_RESERVES: u64 = 2;
/// The pins of readers may cost the reserve divided by this number, and so may those of backups. A release would free
/// almost nothing, and an operator can still back up a full disk.
const TOLERATED_DIVISOR: u64 = 8;

/// The disk space of a node that gives way before writes do, in that order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUse {
    /// Change history that readers protect beyond its limits.
    pub surplus_history_bytes: u64,
    /// The cost of the pins of snapshots and of restricted backups.
    pub reader_pin_bytes: u64,
    /// Change history within its limits.
    pub history_bytes: u64,
    /// The cost of the pins of other backups.
    pub backup_pin_bytes: u64,
}

/// The client that a pin serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PinOwner {
    /// A snapshot or a restricted backup. The token is `None` if it is unknown, or if several tokens share the pin.
    Reader {
        keyspace: KeyspaceId,
        token_id: Option<u16>,
    },
    /// Batches and scans, which give way before all snapshots.
    WholeReads,
    /// Any reader of a replica that is not running.
    ReaderOfStoppedReplica,
    Operator,
}

/// A pin that costs space.
pub(super) struct CostlyPin<'a> {
    pub(super) owner: PinOwner,
    /// Positions in [`DiskState::spaces`].
    pub(super) spaces: &'a [usize],
}

/// The measurements of a disk.
#[derive(Default)]
pub(super) struct DiskState<'a> {
    pub(super) reserve_bytes: u64,
    pub(super) spare_bytes: u64,
    pub(super) is_exhausted: bool,
    /// The size of a snapshot or a copy that waits for space.
    pub(super) transfer_bytes: u64,
    pub(super) surplus_history_bytes: u64,
    pub(super) history_bytes: u64,
    /// Deleted history that the spare space does not show yet.
    pub(super) deleted_history_bytes: u64,
    /// The size of each space that pins hold. One without a pin is about to be free.
    pub(super) spaces: &'a [u64],
    pub(super) pins: Vec<CostlyPin<'a>>,
}

/// What gives way.
#[derive(Debug, Default)]
pub(super) struct Decision {
    /// The uses before anything has given way.
    pub(super) uses: DiskUse,
    pub(super) pauses_backfills: bool,
    /// Optional work copies pinned data only if all of that data is at most this large.
    pub(super) pinned_copy_bytes: u64,
    pub(super) deleted_surplus_bytes: u64,
    pub(super) deleted_history_bytes: u64,
    /// Positions in [`DiskState::pins`].
    pub(super) released_pins: Vec<usize>,
    /// Whether primaries reject new pins of readers. These would hold the files that the node is freeing.
    pub(super) rejects_readers: bool,
}

/// Decides what gives way: optional work, surplus history, the pins of readers, history, and then backups.
pub(super) fn decide(disk: &DiskState) -> Decision {
    let backups = PinClass::new(disk, |owner| owner == PinOwner::Operator, &BTreeMap::new());
    let readers = PinClass::new(disk, |owner| owner != PinOwner::Operator, &backups.holders);
    let uses = DiskUse {
        surplus_history_bytes: disk.surplus_history_bytes,
        reader_pin_bytes: readers.bytes(),
        history_bytes: disk.history_bytes,
        backup_pin_bytes: backups.bytes(),
    };
    let released_bytes = disk.spaces.iter().sum::<u64>() - uses.reader_pin_bytes - uses.backup_pin_bytes;
    let mut spare = disk.spare_bytes.saturating_add(disk.deleted_history_bytes + released_bytes);

    // Nothing gives way to a transfer that cannot fit anyway, and a backup gives way only to writes.
    let room = spare.saturating_add(uses.surplus_history_bytes + uses.reader_pin_bytes + uses.history_bytes);
    let transfer_bytes = if disk.transfer_bytes <= room { disk.transfer_bytes } else { 0 };
    let margin = |reserves: u64| transfer_bytes.saturating_add(reserves * disk.reserve_bytes);
    let backup_margin = disk.reserve_bytes / 2;

    let optional_bytes = disk.spare_bytes.saturating_sub(margin(OPTIONAL_RESERVES));
    let missing_bytes = margin(HISTORY_RESERVES).saturating_sub(spare);
    let deleted_surplus_bytes = missing_bytes.min(uses.surplus_history_bytes);
    // The release of all readers' pins would not save this history, so it counts before any of them is released.
    let deleted_history_bytes =
        missing_bytes.saturating_sub(deleted_surplus_bytes + uses.reader_pin_bytes).min(uses.history_bytes);
    spare += deleted_surplus_bytes + deleted_history_bytes;

    Decision {
        uses,
        pauses_backfills: optional_bytes == 0,
        pinned_copy_bytes: optional_bytes / 2,
        deleted_surplus_bytes,
        deleted_history_bytes,
        released_pins: choose_pins(readers, backups, spare, [margin(1), backup_margin]),
        rejects_readers: disk.spare_bytes < backup_margin,
    }
}

/// Returns the pins that must end. `margins` has the margin of readers, and that of backups.
fn choose_pins(readers: PinClass, backups: PinClass, mut spare_bytes: u64, margins: [u64; 2]) -> Vec<usize> {
    let [reader_margin, backup_margin] = margins;
    let mut reader_goal = reader_margin.min(spare_bytes.saturating_add(readers.excess_bytes()));
    // The tolerated pins of readers end too, if that saves a backup.
    if backups.excess_bytes() > 0 && spare_bytes.saturating_add(readers.bytes()) >= backup_margin {
        reader_goal = reader_goal.max(backup_margin);
    }

    let mut released = readers.release_until(&mut spare_bytes, reader_goal);
    let backup_goal = backup_margin.min(spare_bytes.saturating_add(backups.excess_bytes()));
    released.extend(backups.release_until(&mut spare_bytes, backup_goal));
    released
}

/// The pins of one priority.
struct PinClass<'a> {
    disk: &'a DiskState<'a>,
    /// Positions in [`DiskState::pins`].
    pins: Vec<usize>,
    /// How many of them hold each space. It lacks the spaces that more important pins hold too.
    holders: BTreeMap<usize, usize>,
}

impl<'a> PinClass<'a> {
    fn new(disk: &'a DiskState<'a>, includes: impl Fn(PinOwner) -> bool, taken: &BTreeMap<usize, usize>) -> Self {
        let pins = Vec::from_iter((0..disk.pins.len()).filter(|pin| includes(disk.pins[*pin].owner)));
        let mut holders = BTreeMap::new();
        for space in pins.iter().flat_map(|pin| disk.pins[*pin].spaces).filter(|space| !taken.contains_key(space)) {
            *holders.entry(*space).or_default() += 1;
        }
        Self { disk, pins, holders }
    }

    fn bytes(&self) -> u64 {
        self.cost_of(self.holders.keys())
    }

    /// The part of the cost that is not tolerated.
    fn excess_bytes(&self) -> u64 {
        let tolerated_bytes = if self.disk.is_exhausted { 0 } else { self.disk.reserve_bytes / TOLERATED_DIVISOR };
        self.bytes().saturating_sub(tolerated_bytes)
    }

    fn cost_of<'s>(&self, spaces: impl IntoIterator<Item = &'s usize>) -> u64 {
        let own = spaces.into_iter().filter(|space| self.holders.contains_key(space));
        own.map(|space| self.disk.spaces[*space]).sum()
    }

    /// Orders the pins by the cost of their owner, and then by their own. Many small pins thus count as a large one.
    fn costliest_first(&self) -> Vec<usize> {
        let all = &self.disk.pins;
        let mut spaces_by_owner: BTreeMap<PinOwner, BTreeSet<usize>> = BTreeMap::new();
        for &pin in &self.pins {
            spaces_by_owner.entry(all[pin].owner).or_default().extend(all[pin].spaces);
        }
        let by_owner =
            BTreeMap::from_iter(spaces_by_owner.iter().map(|(owner, spaces)| (*owner, self.cost_of(spaces))));

        let mut pins = Vec::from_iter(self.pins.iter().copied().filter(|pin| self.cost_of(all[*pin].spaces) > 0));
        pins.sort_by_cached_key(|pin| {
            let CostlyPin { owner, spaces } = all[*pin];
            Reverse((owner == PinOwner::WholeReads, by_owner[&owner], self.cost_of(spaces)))
        });
        pins
    }

    /// Returns the pins that must end for `spare_bytes` to reach the goal, and adds their space to it.
    fn release_until(mut self, spare_bytes: &mut u64, goal_bytes: u64) -> Vec<usize> {
        let disk = self.disk;
        let mut released = Vec::new();
        if *spare_bytes >= goal_bytes {
            return released;
        }

        for pin in self.costliest_first() {
            released.push(pin);
            for space in disk.pins[pin].spaces {
                let Some(holders) = self.holders.get_mut(space) else { continue };
                *holders -= 1;
                if *holders == 0 {
                    *spare_bytes = spare_bytes.saturating_add(disk.spaces[*space]);
                }
            }
            if *spare_bytes >= goal_bytes {
                break;
            }
        }
        released
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reader(token_id: u16, spaces: &[usize]) -> CostlyPin<'_> {
        CostlyPin { owner: PinOwner::Reader { keyspace: KeyspaceId(1), token_id: Some(token_id) }, spaces }
    }

    fn backup(spaces: &[usize]) -> CostlyPin<'_> {
        CostlyPin { owner: PinOwner::Operator, spaces }
    }

    fn disk<'a>(spare_bytes: u64, spaces: &'a [u64], pins: Vec<CostlyPin<'a>>) -> DiskState<'a> {
        DiskState { reserve_bytes: 100, spare_bytes, spaces, pins, ..DiskState::default() }
    }

    #[test]
    fn growing_data_displaces_the_other_uses_in_their_order() {
        let mut spaces = [300, 300];
        let mut histories = [300, 300];
        let mut order = Vec::new();
        for data_bytes in 0..1_600 {
            let spare_bytes = 1_600 - data_bytes - histories[0] - histories[1] - spaces[0] - spaces[1];
            let state = disk(spare_bytes, &spaces, vec![reader(1, &[0]), backup(&[1])]);
            let decision =
                decide(&DiskState { surplus_history_bytes: histories[0], history_bytes: histories[1], ..state });

            histories[0] -= decision.deleted_surplus_bytes;
            histories[1] -= decision.deleted_history_bytes;
            order.extend((decision.pauses_backfills && order.is_empty()).then_some("optional work"));
            order.extend((decision.deleted_surplus_bytes > 0).then_some("surplus"));
            order.extend((decision.deleted_history_bytes > 0).then_some("history"));
            for pin in decision.released_pins {
                spaces[pin] = 0;
                order.push(["reader", "backup"][pin]);
            }
        }
        order.dedup();
        assert_eq!(order, ["optional work", "surplus", "reader", "history", "backup"]);
    }

    #[test]
    fn a_history_leaves_one_reserve_to_readers_and_loses_nothing_to_them() {
        for cost in 1..=200 {
            let spaces = [cost];
            let held = decide(&DiskState { history_bytes: 900, ..disk(200 - cost, &spaces, vec![reader(1, &[0])]) });
            assert_eq!((held.deleted_history_bytes, held.released_pins.is_empty()), (0, cost <= 100));

            let released = decide(&DiskState { history_bytes: 900, ..disk(200 - cost, &spaces, Vec::new()) });
            assert_eq!(released.deleted_history_bytes, 0);
        }
    }

    #[test]
    fn many_small_pins_of_one_owner_end_before_a_larger_pin_of_another() {
        let spaces = [50, 20, 30, 20];
        let pins = vec![reader(1, &[0]), reader(2, &[1]), reader(2, &[2]), reader(2, &[3])];
        assert_eq!(decide(&disk(60, &spaces, pins)).released_pins, [2, 1]);
    }

    #[test]
    fn the_pin_of_a_whole_read_ends_before_a_larger_snapshot() {
        let spaces = [90, 30];
        let pins = vec![reader(1, &[0]), CostlyPin { owner: PinOwner::WholeReads, spaces: &[1] }];
        assert_eq!(decide(&disk(80, &spaces, pins)).released_pins, [1]);
    }

    #[test]
    fn a_shared_file_is_free_only_without_all_its_pins() {
        let spaces = [80, 500];
        let pins = vec![reader(1, &[0]), reader(2, &[0]), reader(3, &[1]), backup(&[1])];
        let decision = decide(&disk(99, &spaces, pins));
        assert_eq!(decision.released_pins, [0, 1]);
        assert_eq!((decision.uses.reader_pin_bytes, decision.uses.backup_pin_bytes), (80, 500));
    }

    #[test]
    fn a_cheap_pin_of_a_reader_ends_only_if_that_saves_a_backup() {
        let spaces = [12, 300];
        for (spare_bytes, released) in [(50, vec![]), (45, vec![0]), (30, vec![1])] {
            let state = disk(spare_bytes, &spaces, vec![reader(1, &[0]), backup(&[1])]);
            assert_eq!(decide(&state).released_pins, released);
        }
    }

    #[test]
    fn cheap_pins_stay_until_the_disk_is_exhausted() {
        let spaces = [12, 12];
        let full = disk(0, &spaces, vec![reader(1, &[0]), backup(&[1])]);
        assert!(decide(&full).released_pins.is_empty());
        assert_eq!(decide(&DiskState { is_exhausted: true, ..full }).released_pins, [0, 1]);
    }

    #[test]
    fn readers_and_histories_give_way_only_to_a_transfer_that_can_fit() {
        let spaces = [300, 300];
        for (transfer_bytes, deleted_bytes, released) in [(450, 0, 1), (900, 300, 1), (1_100, 0, 0)] {
            let state = disk(400, &spaces, vec![reader(1, &[0]), backup(&[1])]);
            let decision = decide(&DiskState { transfer_bytes, history_bytes: 300, ..state });
            assert_eq!((decision.deleted_history_bytes, decision.released_pins.len()), (deleted_bytes, released));
        }
    }
}

//! Measures the uses of the disk, and executes what [`decide`] returns for them.

use super::priorities::{CostlyPin, DiskState, DiskUse, PinOwner, decide};
use crate::context::NodeContext;
use crate::event::Observation;
use crate::kv::is_operator_pin;
use crate::replicas::Replicas;
use fulcrum_storage::{Fullness, GroupStore, PinCosts, PinId, Store};
use fulcrum_types::{GroupId, Mono};
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::time::Duration;

const DECIDE_EVERY: Duration = Duration::from_millis(200);
/// A decision visits every pin, so the pause after it is at least this long for each.
const PAUSE_PER_PIN: Duration = Duration::from_micros(10);
/// The same above [`AMPLE_RESERVES`].
const AMPLE_PAUSE_PER_PIN: Duration = Duration::from_micros(200);
/// Spare space of this many reserves is far above all margins.
const AMPLE_RESERVES: u64 = 6;
/// The next decision is due at once when the spare space has fallen by the reserve divided by this number.
const SUDDEN_FALL_DIVISOR: u64 = 8;
/// The store frees the space of deleted entries within about this time.
const FREED_WITHIN: Duration = Duration::from_secs(5);
/// One decision deletes at most this many parts of histories.
const DELETIONS_MAX: usize = 512;

/// Takes disk space back from histories and pins.
#[derive(Default)]
pub(super) struct Reclaimer {
    next_decision: Mono,
    /// The spare space at the last decision.
    spare_bytes: u64,
    uses: DiskUse,
    pauses_backfills: bool,
    deletions: Option<RecentDeletions>,
    /// The size of a snapshot or a copy that waits for space, and until when it counts.
    waiting_transfer: Option<(u64, Mono)>,
}

/// Deletions of history whose space may not be free yet.
struct RecentDeletions {
    /// The size of all histories before the first one.
    history_bytes: u64,
    /// The lowest sum of the spare space and the space of pins since then.
    lowest_room_bytes: u64,
    until: Mono,
}

impl RecentDeletions {
    fn unfreed_bytes(&mut self, history_bytes: u64, room_bytes: u64) -> u64 {
        self.lowest_room_bytes = self.lowest_room_bytes.min(room_bytes);
        self.history_bytes.saturating_sub(history_bytes).saturating_sub(room_bytes - self.lowest_room_bytes)
    }
}

impl Reclaimer {
    pub(super) fn uses(&self) -> DiskUse {
        self.uses
    }

    pub(super) fn pauses_backfills(&self) -> bool {
        self.pauses_backfills
    }

    /// Makes histories and the pins of readers give way to a snapshot or a copy of this size.
    pub(super) fn make_room(&mut self, now: Mono, bytes: u64) {
        if self.waiting_transfer.is_none() {
            self.next_decision = self.next_decision.min(now + DECIDE_EVERY);
        }
        self.waiting_transfer = Some((bytes, now + FREED_WITHIN));
    }

    pub(super) fn tick(&mut self, node: &mut NodeContext, replicas: &mut Replicas, now: Mono) {
        let store = &node.io.store;
        let fall_bytes = self.spare_bytes.saturating_sub(store.spare_bytes());
        if now >= self.next_decision || fall_bytes > store.reserve_bytes() / SUDDEN_FALL_DIVISOR {
            self.next_decision = now + self.pause(store, replicas);
            self.waiting_transfer.take_if(|(_, until)| now >= *until);
            self.deletions.take_if(|deletions| now >= deletions.until);
            self.reclaim(node, replicas, now);
        }
    }

    /// Returns the time until the next regular decision.
    fn pause(&self, store: &Store, replicas: &Replicas) -> Duration {
        let is_ample = self.waiting_transfer.is_none() && store.spare_bytes() / AMPLE_RESERVES >= store.reserve_bytes();
        let per_pin = if is_ample { AMPLE_PAUSE_PER_PIN } else { PAUSE_PER_PIN };
        let pins: usize = replicas.services().map(|service| service.cuts().pins().len()).sum();
        DECIDE_EVERY.max(per_pin * pins as u32)
    }

    fn reclaim(&mut self, node: &mut NodeContext, replicas: &mut Replicas, now: Mono) {
        // Read the costs first. The store frees a file before it removes its cost.
        let store = &node.io.store;
        let costs = store.pin_costs();
        self.spare_bytes = store.spare_bytes();
        let room_bytes = self.spare_bytes.saturating_add(costs.bytes());
        let total = |size: fn(&GroupStore) -> u64| {
            replicas.services().map(|service| size(service.log().storage())).sum::<u64>()
        };
        let history_bytes = total(GroupStore::deletable_bytes);
        let surplus_history_bytes = total(GroupStore::surplus_bytes);
        let unfreed_bytes = self.deletions.as_mut().map(|deletions| deletions.unfreed_bytes(history_bytes, room_bytes));
        let (ids, pins): (Vec<_>, _) = costly_pins(store, replicas, &costs).into_iter().unzip();

        let decision = decide(&DiskState {
            reserve_bytes: store.reserve_bytes(),
            spare_bytes: self.spare_bytes,
            is_exhausted: store.fullness() == Fullness::Exhausted,
            transfer_bytes: self.waiting_transfer.map_or(0, |(bytes, _)| bytes),
            surplus_history_bytes,
            history_bytes: history_bytes - surplus_history_bytes,
            deleted_history_bytes: unfreed_bytes.unwrap_or(0),
            spaces: &costs.spaces,
            pins,
        });

        self.uses = decision.uses;
        self.pauses_backfills = decision.pauses_backfills;
        node.rejects_reader_pins = decision.rejects_readers;
        node.io.store.allow_pinned_copies(decision.pinned_copy_bytes);
        release_pins(node, replicas, decision.released_pins.iter().map(|pin| ids[*pin]));
        let deleted_bytes = decision.deleted_surplus_bytes + decision.deleted_history_bytes;
        if deleted_bytes > 0 {
            let first = RecentDeletions { history_bytes, lowest_room_bytes: room_bytes, until: now + FREED_WITHIN };
            self.deletions.get_or_insert(first);
            shorten_histories(node, replicas, now, deleted_bytes);
        }
    }
}

/// Returns those pins of `costs` that still exist.
fn costly_pins<'a>(store: &Store, replicas: &Replicas, costs: &'a PinCosts) -> Vec<(&'a PinId, CostlyPin<'a>)> {
    let mut pins = Vec::new();
    for service in replicas.services() {
        let keyspace = service.keyspace().id;
        for cut in service.cuts().pins() {
            let Some((id, spaces)) = costs.by_pin.get_key_value(cut.id()) else { continue };
            let reader = PinOwner::Reader { keyspace, token_id: cut.sole_token_id() };
            let owner = if cut.serves_operator() {
                PinOwner::Operator
            } else if cut.serves_whole_reads() {
                PinOwner::WholeReads
            } else {
                reader
            };
            pins.push((id, CostlyPin { owner, spaces }));
        }
    }

    // The pins of a replica that is not running do not expire, so they must give way too.
    for (id, spaces) in &costs.by_pin {
        if replicas.get(id.group).is_none() && store.written_pin(id).is_some() {
            let owner = if is_operator_pin(id) { PinOwner::Operator } else { PinOwner::ReaderOfStoppedReplica };
            pins.push((id, CostlyPin { owner, spaces }));
        }
    }
    pins
}

fn release_pins<'a>(node: &mut NodeContext, replicas: &mut Replicas, ids: impl Iterator<Item = &'a PinId>) {
    let mut by_group: BTreeMap<GroupId, BTreeSet<&PinId>> = BTreeMap::new();
    for id in ids {
        by_group.entry(id.group).or_default().insert(id);
    }

    for (group, ids) in by_group {
        let store = &mut node.io.store;
        match replicas.service_mut(group) {
            Some(service) => service.cuts_mut().release_pins(store, &ids),
            None => ids.iter().for_each(|id| store.unpin(group, Some(&id.label))),
        }
        store.want_space();
        node.observe(Observation::PinsReleased { group });
    }
}

/// Deletes the oldest entries: first those beyond the limits of their history, and then those of the largest history.
fn shorten_histories(node: &mut NodeContext, replicas: &mut Replicas, now: Mono, mut bytes: u64) {
    let rank = |storage: &GroupStore| (storage.surplus_bytes(), storage.deletable_bytes());
    let mut histories: BinaryHeap<_> =
        replicas.services().map(|service| (rank(service.log().storage()), service.log().id())).collect();

    for _ in 0..DELETIONS_MAX {
        let Some((_, group)) = histories.pop() else { break };
        let service = replicas.service_mut(group).expect("no replica stops during a decision");
        let Some(freed_bytes) = service.change_history().shorten(node, now) else { break };
        node.io.store.want_space();
        if freed_bytes >= bytes {
            break;
        }
        bytes -= freed_bytes;
        histories.push((rank(service.log().storage()), group));
    }
}

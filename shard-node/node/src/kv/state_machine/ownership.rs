//! The slots that a group owns, and the seal of a split, as replicated state.
//!
//! **Guarantees.** A group changes no key of a slot that it does not serve. It serves the slots that it owns and has
//! not sealed. It never gains slots.
//!
//! **Protocol.** Each step repeats what one version of the cluster map says about the group. A step with an older map
//! has no effect, so a seal ends only after the map has decided or aborted its split. A group that has never applied a
//! step stores no slots, and the map alone determines what it serves.
//!
//! A child begins as a *fork*: the state of its parent just after the seal. Its first entry takes the sealed slots.

use super::cut::Pauses;
use super::limits::Limits;
use super::place::Place;
use super::transactions::Transactions;
use super::writer::{EntryWriter, Moment};
use super::{ApplyOutcome, VersionBases, read_decoded};
use bytes::Bytes;
use fulcrum_cluster::{Partitioning, slot_of};
use fulcrum_storage::{Reader, Space, StateKind, StorageError, Store};
use fulcrum_types::{GroupId, MapVersion, ReplicatedTime, Slot, SlotSet, Split, SplitPlan, SplitStep, Version, codec};
use serde::{Deserialize, Serialize};

/// How long a seal that found locks prevents new locks, in milliseconds. The primary renews it while it tries.
const NO_NEW_LOCKS_MS: u64 = 500;

/// The stored form of [`Ownership`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct OwnershipRecord {
    owned: Option<SlotSet>,
    /// The newest cluster map of any step.
    map_version: MapVersion,
    seal: Option<Split>,
    /// Slots that get no new locks until this time, because a seal waits for them.
    draining: Option<(SlotSet, ReplicatedTime)>,
    bases: VersionBases,
}

/// The slots of a group.
pub(crate) struct Ownership {
    place: Place,
    partitioning: Partitioning,
    ancestors: Vec<GroupId>,
    record: OwnershipRecord,
}

/// Applies a step of a split.
pub(super) fn apply(
    writer: &mut EntryWriter<'_>,
    transactions: &Transactions,
    pauses: &Pauses,
    step: &SplitStep,
) -> ApplyOutcome {
    if step.map_version < writer.ownership.record.map_version {
        return ApplyOutcome::Noop;
    }
    writer.ownership.record.map_version = step.map_version;
    settle(writer, step);
    debug_assert!(
        writer.ownership.owned_slots().is_some_and(|owned| owned.is_subset(&step.owned)),
        "a group must own no slot that the map has taken away"
    );
    debug_assert!(writer.ownership.seal().is_none_or(|seal| is_planned(seal, step)), "a seal must end with its plan");

    // A child would not be part of the cut for which its parent is paused.
    let may_seal = step.seals && !pauses.is_paused(writer.moment.time);
    let outcome = match step.plan {
        Some(plan) if may_seal => writer.ownership.try_seal(writer.moment, transactions, plan),
        _ => ApplyOutcome::Noop,
    };
    writer.ownership.stage(writer.store);
    outcome
}

/// Ends the seal of a split that the map no longer plans, and gives up the slots that the map has taken away.
fn settle(writer: &mut EntryWriter<'_>, step: &SplitStep) {
    let record = &mut writer.ownership.record;
    let ended = record.seal.take_if(|seal| !is_planned(seal, step));

    // Without a first seal, the state can have keys of any slot.
    let owned = *record.owned.get_or_insert(if step.seals { step.owned } else { SlotSet::ALL });
    let lost = owned - step.owned;
    if lost.is_empty() {
        return;
    }

    // The annotation tells watches where the slots continue. That is unknown if a forced start has lost the seal.
    writer.annotation.split = ended.filter(|seal| seal.slots == lost).map(Box::new);
    writer.annotation.slots_reset = writer.annotation.split.is_none();
    keep_only(writer, owned - lost);
}

fn is_planned(seal: &Split, step: &SplitStep) -> bool {
    step.plan.is_some_and(|plan| plan.child == seal.child)
}

/// Turns a fork into the state of the child.
pub(super) fn begin_child(writer: &mut EntryWriter<'_>, transactions: &mut Transactions) {
    debug_assert!(writer.ownership.is_fork(), "only a fork can become a child");
    let Some(seal) = writer.ownership.record.seal.take() else { return };
    transactions.leave_to_parent(writer);
    debug_assert!(!transactions.holds_locks(), "locks must stay in the parent");
    debug_assert!(transactions.unresolved().next().is_none(), "unresolved commits must stay in the parent");
    keep_only(writer, seal.slots);
    writer.ownership.stage(writer.store);
}

fn keep_only(writer: &mut EntryWriter<'_>, slots: SlotSet) {
    writer.ownership.record.owned = Some(slots);
    writer.values.retain(writer.store, slots);
}

impl Ownership {
    /// Reads the record from the current state or from a pinned snapshot.
    pub(super) fn load(reader: &impl Reader, place: Place, limits: &Limits) -> Result<Self, StorageError> {
        let stored = read_decoded(reader, &place.key(StateKind::Slots, &[]), "slots")?;
        let mut record: OwnershipRecord = stored.unwrap_or_default();
        record.bases.start_at(limits.version_base);
        Ok(Self { place, partitioning: limits.partitioning, ancestors: limits.ancestors.clone(), record })
    }

    fn stage(&self, store: &mut Store) {
        store.put(Space::State, self.place.key(StateKind::Slots, &[]), codec::encode(&self.record));
    }

    /// Stops serving the slots of a plan, unless they have locks.
    fn try_seal(&mut self, moment: Moment, transactions: &Transactions, plan: SplitPlan) -> ApplyOutcome {
        debug_assert!(self.has_split(), "a step must settle before it seals");
        let SplitPlan { child, slots } = plan;
        if self.record.seal.is_some() || !slots.is_subset(&self.record.owned.unwrap_or_default()) {
            return ApplyOutcome::Noop;
        }

        // Locks stay in the parent. Prevent new ones, so that a later attempt finds none.
        if transactions.holders_in(&slots).next().is_some() {
            self.record.draining = Some((slots, ReplicatedTime(moment.time.0.saturating_add(NO_NEW_LOCKS_MS))));
            return ApplyOutcome::Noop;
        }
        self.record.draining = None;
        self.record.seal = Some(Split { child, slots, position: moment.position() });
        debug_assert!(!slots.iter().any(|slot| self.serves(slot)), "a group must not serve sealed slots");
        ApplyOutcome::Sealed { child }
    }

    pub(super) fn partitioning(&self) -> Partitioning {
        self.partitioning
    }

    /// The slot of a key.
    pub(crate) fn slot_of(&self, key: &[u8]) -> Slot {
        slot_of(key, self.partitioning)
    }

    /// The slots that the group owns, including sealed ones. `None` before the first step of a split.
    pub(crate) fn owned_slots(&self) -> Option<SlotSet> {
        self.record.owned
    }

    /// The slots that the group owns and has not sealed. `None` before the first step of a split.
    pub(crate) fn served_slots(&self) -> Option<SlotSet> {
        let sealed = self.seal().map(|seal| seal.slots).unwrap_or_default();
        self.record.owned.map(|owned| owned - sealed)
    }

    pub(crate) fn seal(&self) -> Option<&Split> {
        self.record.seal.as_ref()
    }

    /// Whether the state has applied any step of a split.
    pub(crate) fn has_split(&self) -> bool {
        self.record.owned.is_some()
    }

    /// Whether this is the state of a child before its first entry. A late fork can have the seal for an ancestor.
    pub(crate) fn is_fork(&self) -> bool {
        self.seal().is_some_and(|seal| seal.child == self.place.group || self.ancestors.contains(&seal.child))
    }

    /// Whether the map of a step is new enough to count, and has ended the split of the seal, if there is one.
    pub(crate) fn is_behind(&self, step: &SplitStep) -> bool {
        step.map_version >= self.record.map_version && self.seal().is_none_or(|seal| !is_planned(seal, step))
    }

    /// Whether the state allows the group to serve `slot`. The caller must also check the cluster map.
    pub(crate) fn serves(&self, slot: Slot) -> bool {
        let is_sealed = self.seal().is_some_and(|seal| seal.slots.contains(slot));
        self.record.owned.as_ref().is_none_or(|owned| owned.contains(slot)) && !is_sealed
    }

    /// Like [`Ownership::serves`], for the slots of these keys.
    pub(crate) fn serves_keys<'a>(&self, mut keys: impl Iterator<Item = &'a Bytes>) -> bool {
        !self.has_split() || keys.all(|key| self.serves(self.slot_of(key)))
    }

    /// Whether a seal waits for the locks on one of these keys' slots. New locks would postpone it forever.
    pub(super) fn awaits_seal<'a>(&self, now: ReplicatedTime, mut keys: impl Iterator<Item = &'a Bytes>) -> bool {
        let Some((slots, until)) = &self.record.draining else { return false };
        now <= *until && keys.any(|key| slots.contains(self.slot_of(key)))
    }

    /// The version bases, which turn the index of an applied entry into its version.
    pub(crate) fn version_bases(&self) -> &VersionBases {
        &self.record.bases
    }

    /// Raises the versions of all later entries above `floor`, which a restore has chosen.
    pub(super) fn raise_versions_for_restore(&mut self, store: &mut Store, moment: Moment, floor: Version) {
        let has_risen = self.record.bases.raise_above(moment.index.next(), floor, moment.time);
        if has_risen {
            self.stage(store);
        }
    }
}

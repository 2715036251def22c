//! Applies the steps of splits to the [`Ownership`].
//!
//! Each step repeats what one version of the cluster map says about the group. A step with an older map has no effect,
//! so a seal ends only after the map has decided or aborted its split.
//!
//! A child begins as a *fork*: the state of its parent just after the seal. Its first entry takes the sealed slots.

use super::cut::Pauses;
use super::moment::Moment;
use super::outcome::ApplyOutcome;
use super::ownership::{Ownership, is_planned};
use super::transactions::Transactions;
use super::writer::EntryWriter;
use fulcrum_types::{ReplicatedTime, SlotSet, Split, SplitPlan, SplitStep};

/// How long a seal that found locks prevents new locks, in milliseconds. The primary renews it while it tries.
const NO_NEW_LOCKS_MS: u64 = 500;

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
        Some(plan) if may_seal => try_seal(writer.ownership, writer.moment, transactions, plan),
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
    let owned_before = writer.ownership.record.owned.replace(slots).unwrap_or(SlotSet::ALL);
    writer.values.retain(writer.store, slots, owned_before.len());
}

/// Stops serving the slots of a plan, unless they have locks.
fn try_seal(ownership: &mut Ownership, moment: Moment, transactions: &Transactions, plan: SplitPlan) -> ApplyOutcome {
    debug_assert!(ownership.has_split(), "a step must settle before it seals");
    let SplitPlan { child, slots } = plan;
    if ownership.record.seal.is_some() || !slots.is_subset(&ownership.record.owned.unwrap_or_default()) {
        return ApplyOutcome::Noop;
    }

    // Locks stay in the parent. Prevent new ones, so that a later attempt finds none.
    if transactions.holders_in(&slots).next().is_some() {
        ownership.record.draining = Some((slots, ReplicatedTime(moment.time.0.saturating_add(NO_NEW_LOCKS_MS))));
        return ApplyOutcome::Noop;
    }
    ownership.record.draining = None;
    ownership.record.seal = Some(Split { child, slots, position: moment.position() });
    debug_assert!(!slots.iter().any(|slot| ownership.serves(slot)), "a group must not serve sealed slots");
    ApplyOutcome::Sealed { child }
}

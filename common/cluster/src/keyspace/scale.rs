//! The state of `fulcrum keyspace scale` in the cluster map.
//!
//! A **scale** changes the number of groups of a keyspace. It consists of slot moves, which run one at a time. The
//! cluster map holds all state, so a scale survives the crash of any process.
//!
//! A group that a scale leaves without slots is **retired**. It never receives slots again; watches rely on that. It
//! still answers watches and lookups of transactions until a router removes it.
//!
//! The **driver** of a move is the task that copies its keys. It records each step here with a [`MoveChange`]:
//!
//! | change | effect |
//! | --- | --- |
//! | `Claim` | The sender becomes the driver. |
//! | `Seal` | A leaderless source stops serving a batch of slots. An ordered source seals in its own log instead. |
//! | `Decide` | The map assigns the sealed batch to the destination. |
//! | `Cancel` | The remaining slots stay at the source. |
//! | `Finish` | The move ends, and the next one starts. |
//!
//! Each change of a move begins a new **round**. A batch can be decided only in the round in which it was sealed, which
//! fences a driver that has been replaced.

use super::Keyspace;
use fulcrum_types::{GroupId, MoveAssignment, MoveChange, MoveId, SlotMove, SlotSet};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The scale of a keyspace that is in progress, and what remains of earlier ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scaling {
    /// The move in progress.
    pub current: Option<SlotMove>,
    /// The scale in progress, or else the last one.
    pub scale: Option<Scale>,
    /// The retired groups.
    pub retired: BTreeSet<GroupId>,
    /// Whether a cancelled scale has left the slots unevenly distributed.
    pub uneven: bool,
    /// Id of the last move that was started.
    pub newest_move: MoveId,
    /// See [`Self::last_move`].
    pub last_moves: BTreeMap<GroupId, MoveId>,
}

/// One change of the number of groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scale {
    /// Id of the first move. It identifies the scale.
    pub first_move: MoveId,
    /// Number of groups before the scale.
    pub from_groups: u32,
    /// The requested number of groups.
    pub to_groups: u32,
    /// Number of slots that the scale planned to move.
    pub slots: u32,
    /// Number of slots that have moved.
    pub slots_moved: u32,
    /// Start of the scale, in milliseconds since the Unix epoch. Only estimates use it.
    pub started_ms: u64,
    /// Whether an operator has cancelled the scale.
    pub cancelled: bool,
    /// The unfinished moves, in order. The first one is in progress.
    pub moves: Vec<PlannedMove>,
}

/// Slots that a scale moves from one group to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlannedMove {
    /// The source group.
    pub from: GroupId,
    /// The destination group.
    pub to: GroupId,
    /// The slots.
    pub slots: SlotSet,
}

impl Scaling {
    /// The scale in progress.
    #[must_use]
    pub fn running(&self) -> Option<&Scale> {
        if self.current.is_some() { self.scale.as_ref() } else { None }
    }

    /// The last move of a group that has decided a batch or has finished. [`MoveId::ZERO`] if there is none.
    #[must_use]
    pub fn last_move(&self, group: GroupId) -> MoveId {
        self.last_moves.get(&group).copied().unwrap_or_default()
    }

    /// Starts the first unfinished move of the scale, if there is one.
    pub(crate) fn start_move(&mut self) {
        let Some(next) = self.scale.as_ref().and_then(|scale| scale.moves.first()) else {
            self.current = None;
            return;
        };

        self.newest_move = self.newest_move.next();
        self.current = Some(SlotMove {
            id: self.newest_move,
            from: next.from,
            to: next.to,
            remaining: next.slots,
            ..SlotMove::default()
        });
    }

    /// Cancels the move in progress and drops the later ones. Returns whether that has changed anything.
    pub(crate) fn cancel(&mut self) -> bool {
        let Some(scale) = &mut self.scale else { return false };
        if self.current.is_none() || scale.cancelled {
            return false;
        }

        scale.cancelled = true;
        scale.moves.truncate(1);
        self.cancel_move();
        true
    }

    /// Cancels only the move in progress. A later move copies its remaining slots again.
    pub(crate) fn cancel_move(&mut self) {
        if let Some(record) = &mut self.current {
            record.cancelled = true;
            begin_round(record, SlotSet::EMPTY);
        }
    }
}

/// Begins the next round of a move, in which only the slots `sealed` are sealed.
fn begin_round(record: &mut SlotMove, sealed: SlotSet) {
    record.round += 1;
    record.sealed = sealed;
}

impl Keyspace {
    /// The move in progress, as its driver needs it. `None` if there is none, or if the keyspace was dropped.
    #[must_use]
    pub fn assignment(&self) -> Option<MoveAssignment> {
        if self.dropping {
            return None;
        }

        let record = self.scaling.current.clone()?;
        Some(MoveAssignment {
            source_slots: self.slots.set_of(record.from),
            destination_slots: self.slots.set_of(record.to),
            may_lose_writes: self.options.mode.may_lose_writes(),
            is_leaderless: self.is_leaderless(),
            record,
        })
    }

    /// The slots that a leaderless group serves: those that the map assigns to it and has not sealed.
    #[must_use]
    pub fn served_slots(&self, group: GroupId) -> SlotSet {
        let sealed = self.scaling.current.as_ref().map(|record| record.sealed);
        self.slots.set_of(group) - sealed.unwrap_or_default()
    }

    /// Applies a driver's change to the move in progress. `groups` lists the groups that are not retired. Returns
    /// whether the change was valid.
    pub(crate) fn change_move(&mut self, change: &MoveChange, groups: &[GroupId]) -> bool {
        let scaling = &mut self.scaling;
        let Some(record) = &mut scaling.current else { return false };
        let Some(scale) = &mut scaling.scale else { return false };
        let both_groups = [(record.from, record.id), (record.to, record.id)];

        match change {
            MoveChange::Claim { driver } => {
                record.driver = *driver;
                begin_round(record, SlotSet::EMPTY);
            }
            MoveChange::Cancel => {
                record.cancelled = true;
                begin_round(record, SlotSet::EMPTY);
            }
            MoveChange::Seal(slots) => {
                if record.cancelled || !slots.is_subset(&record.remaining) {
                    return false;
                }
                begin_round(record, **slots);
            }
            MoveChange::Decide(seal) => {
                // A seal of an earlier round belongs to a driver that has been replaced, or was given up.
                if record.cancelled || seal.round != record.round || !seal.slots.is_subset(&record.remaining) {
                    return false;
                }
                self.slots = self.slots.assigned(seal.slots, record.to);
                record.remaining = record.remaining - seal.slots;
                record.decided = Some(**seal);
                scale.slots_moved += seal.slots.len() as u32;
                scaling.last_moves.extend(both_groups);
                begin_round(record, SlotSet::EMPTY);
            }
            MoveChange::Finish => {
                // Slots remain if the driver has cancelled the move. The next move then copies them again.
                let is_repeated = !scale.cancelled && !record.remaining.is_empty();
                match scale.moves.first_mut() {
                    Some(planned) if is_repeated => planned.slots = record.remaining,
                    Some(_) => _ = scale.moves.remove(0),
                    None => {}
                }
                scaling.last_moves.extend(both_groups);
                self.continue_scale(groups);
            }
        }
        true
    }

    /// Retires the groups that neither have nor await slots. Then starts the next move, or ends the scale.
    fn continue_scale(&mut self, groups: &[GroupId]) {
        let scaling = &mut self.scaling;
        scaling.start_move();

        let Some(scale) = &scaling.scale else { return };
        let awaits_slots = |group: GroupId| scale.moves.iter().any(|planned| planned.to == group);
        let (retired, kept): (Vec<GroupId>, Vec<GroupId>) =
            groups.iter().partition(|group| self.slots.set_of(**group).is_empty() && !awaits_slots(**group));
        scaling.retired.extend(retired);

        // The scale has ended. Only one that was not cancelled makes the distribution even again.
        if scale.moves.is_empty() {
            self.options.groups = kept.len() as u32;
            scaling.uneven = scale.cancelled && (scaling.uneven || scale.slots_moved > 0);
        }
    }
}

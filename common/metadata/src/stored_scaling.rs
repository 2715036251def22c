//! Stored form of [`Scaling`], within a keyspace's part of the cluster map.

use fulcrum_cluster::keyspace::{PlannedMove, Scale, Scaling};
use fulcrum_types::{
    Epoch, GroupId, Index, LogPosition, MoveId, ReplicatedTime, Seal, Slot, SlotMove, SlotSet, Version,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ScalingV1 {
    current: Option<MoveV1>,
    scale: Option<ScaleV1>,
    retired: Vec<u64>,
    uneven: bool,
    newest_move: u64,
    /// The id of each group's last move.
    last_moves: BTreeMap<u64, u64>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct MoveV1 {
    id: u64,
    from: u64,
    to: u64,
    remaining: Vec<u16>,
    round: u64,
    driver: u64,
    decided: Option<SealV1>,
    cancelled: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    sealed: Vec<u16>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SealV1 {
    round: u64,
    slots: Vec<u16>,
    epoch: u64,
    index: u64,
    time: u64,
    version: u64,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ScaleV1 {
    first_move: u64,
    from_groups: u32,
    to_groups: u32,
    slots: u32,
    slots_moved: u32,
    started_ms: u64,
    cancelled: bool,
    /// The unfinished moves, as `(source, destination, slots)`.
    moves: Vec<(u64, u64, Vec<u16>)>,
}

fn numbers(slots: &SlotSet) -> Vec<u16> {
    slots.iter().map(|slot| slot.0).collect()
}

fn set(numbers: Vec<u16>) -> SlotSet {
    numbers.into_iter().map(Slot).collect()
}

impl ScalingV1 {
    pub(super) fn of(scaling: &Scaling) -> Self {
        Self {
            current: scaling.current.as_ref().map(MoveV1::of),
            scale: scaling.scale.as_ref().map(ScaleV1::of),
            retired: scaling.retired.iter().map(|group| group.0).collect(),
            uneven: scaling.uneven,
            newest_move: scaling.newest_move.0,
            last_moves: scaling.last_moves.iter().map(|(group, id)| (group.0, id.0)).collect(),
        }
    }

    pub(super) fn decode(self) -> Scaling {
        let last_moves = self.last_moves.into_iter();
        Scaling {
            current: self.current.map(MoveV1::decode),
            scale: self.scale.map(ScaleV1::decode),
            retired: self.retired.into_iter().map(GroupId).collect(),
            uneven: self.uneven,
            newest_move: MoveId(self.newest_move),
            last_moves: last_moves.map(|(group, id)| (GroupId(group), MoveId(id))).collect(),
        }
    }
}

impl MoveV1 {
    fn of(record: &SlotMove) -> Self {
        Self {
            id: record.id.0,
            from: record.from.0,
            to: record.to.0,
            remaining: numbers(&record.remaining),
            round: record.round,
            driver: record.driver,
            decided: record.decided.map(|seal| SealV1 {
                round: seal.round,
                slots: numbers(&seal.slots),
                epoch: seal.position.epoch.0,
                index: seal.position.index.0,
                time: seal.time.0,
                version: seal.version.0,
            }),
            cancelled: record.cancelled,
            sealed: numbers(&record.sealed),
        }
    }

    fn decode(self) -> SlotMove {
        SlotMove {
            id: MoveId(self.id),
            from: GroupId(self.from),
            to: GroupId(self.to),
            remaining: set(self.remaining),
            round: self.round,
            driver: self.driver,
            decided: self.decided.map(|seal| Seal {
                round: seal.round,
                slots: set(seal.slots),
                position: LogPosition { epoch: Epoch(seal.epoch), index: Index(seal.index) },
                time: ReplicatedTime(seal.time),
                version: Version(seal.version),
            }),
            cancelled: self.cancelled,
            sealed: set(self.sealed),
        }
    }
}

impl ScaleV1 {
    fn of(scale: &Scale) -> Self {
        let stored = |planned: &PlannedMove| (planned.from.0, planned.to.0, numbers(&planned.slots));
        Self {
            first_move: scale.first_move.0,
            from_groups: scale.from_groups,
            to_groups: scale.to_groups,
            slots: scale.slots,
            slots_moved: scale.slots_moved,
            started_ms: scale.started_ms,
            cancelled: scale.cancelled,
            moves: scale.moves.iter().map(stored).collect(),
        }
    }

    fn decode(self) -> Scale {
        let planned = |(from, to, slots)| PlannedMove { from: GroupId(from), to: GroupId(to), slots: set(slots) };
        Scale {
            first_move: MoveId(self.first_move),
            from_groups: self.from_groups,
            to_groups: self.to_groups,
            slots: self.slots,
            slots_moved: self.slots_moved,
            started_ms: self.started_ms,
            cancelled: self.cancelled,
            moves: self.moves.into_iter().map(planned).collect(),
        }
    }
}

//! Splits: their plan in the cluster map, and their steps in a group's log.
//!
//! A **split** gives some slots of a **parent** group to a new **child** on the same nodes. The parent **seals** these
//! slots, and each replica **forks** its state. One change of the cluster map then **decides** or **aborts** the split,
//! and the parent **settles** it. `internals/scaling.md` describes the protocol.

use crate::entry::LogPosition;
use crate::ids::{GroupId, MapVersion};
use crate::slots::SlotSet;
use serde::{Deserialize, Serialize};

/// A split that the cluster map has neither decided nor aborted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SplitPlan {
    /// The new group. Its id names the split, because another attempt gets another id.
    pub child: GroupId,
    /// The slots of the child.
    pub slots: SlotSet,
}

/// A step of a split in the parent's log. It may be repeated or arrive late.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SplitStep {
    /// The slots that the primary's cluster map assigns to the group.
    pub owned: SlotSet,
    /// The version of that map.
    pub map_version: MapVersion,
    /// The group's split in that map. The step settles the seal of any other split.
    pub plan: Option<SplitPlan>,
    /// Whether the step seals the slots of `plan`.
    pub seals: bool,
}

/// The point in a parent's log at which it has sealed slots. The history of the child continues from there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Split {
    /// The new group.
    pub child: GroupId,
    /// The slots of the child.
    pub slots: SlotSet,
    /// Position of the seal. The child's log begins after the same position.
    pub position: LogPosition,
}

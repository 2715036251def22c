//! How much room the disks of the nodes have.

use fulcrum_types::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// How much room the disk of a node has. A fuller disk compares as greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Room {
    /// The disk has so much room that a group may rely on it in place of a full one.
    #[default]
    Ample,
    /// The disk accepts new data, but will soon be full.
    Tight,
    /// The disk accepts only writes that add no data.
    Full,
    /// The disk has no room for deletes either.
    Exhausted,
}

impl Room {
    /// Whether the disk accepts no new data.
    #[must_use]
    pub fn is_full(self) -> bool {
        self >= Self::Full
    }
}

/// The [`Room`] of all nodes, as one node knows it. Clones share their memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rooms(Arc<BTreeMap<NodeId, Room>>);

impl Rooms {
    /// The room of a node. A node that reports nothing counts as [`Room::Ample`], even if it is down.
    #[must_use]
    pub fn of(&self, node: NodeId) -> Room {
        self.0.get(&node).copied().unwrap_or_default()
    }

    /// Records the room of a node.
    pub fn set(&mut self, node: NodeId, room: Room) {
        if room == self.of(node) {
            return;
        }
        match room {
            Room::Ample => Arc::make_mut(&mut self.0).remove(&node),
            _ => Arc::make_mut(&mut self.0).insert(node, room),
        };
    }

    /// Whether any disk is full.
    #[must_use]
    pub fn has_full_disk(&self) -> bool {
        self.0.values().any(|room| room.is_full())
    }
}

//! A full disk stops the writes that add data, in all groups of the node.
//!
//! A node with a full disk tells all other nodes, and they reject such writes too ([`NodeContext::check_room`]). The
//! replicas thus stay in sync, and deletes can still reach a quorum.
//!
//! [`NodeContext::check_room`]: crate::context::NodeContext::check_room

use super::Node;
use crate::context::NodeContext;
use fulcrum_replication::ordered::Body;
use fulcrum_storage::Fullness;
use fulcrum_types::{GroupId, Mono, NodeId};
use std::time::Duration;

/// Interval at which a node repeats that its disk is full.
const ANNOUNCE_EVERY: Duration = Duration::from_millis(250);
/// A peer counts as full for this long after its last message. A node that is down thus blocks no write.
const FULL_FOR: Duration = Duration::from_secs(1);
/// With [`Fullness::Exhausted`], the node still accepts this much data per message. That is enough for deletes.
const SMALL_BYTES: usize = 64 * 1024;

/// Limits how often a node tells its peers that its disk is full.
#[derive(Default)]
pub(super) struct FullDiskAnnouncer {
    next_announcement: Mono,
}

impl FullDiskAnnouncer {
    /// Forgets old reports of peers, and tells all nodes if this disk is full.
    pub(super) fn tick(&mut self, context: &mut NodeContext, now: Mono) {
        context.full_peers.retain(|_, until| *until > now);
        if context.io.store.fullness() == Fullness::Normal || now < self.next_announcement {
            return;
        }
        self.next_announcement = now + ANNOUNCE_EVERY;

        let Some(map) = context.map.clone() else { return };
        let own = context.settings.node;
        for &to in map.nodes().keys().filter(|node| **node != own) {
            context.notify_peer(to, GroupId::ZERO, Body::DiskFull);
        }
    }
}

impl Node {
    pub(super) fn note_full_peer(&mut self, now: Mono, peer: NodeId) {
        self.context.full_peers.insert(peer, now + FULL_FOR);
    }

    /// Whether the disk and the journal have room for the data in a message. A replica that catches up can receive any
    /// amount, and the sender repeats what is dropped.
    pub(super) fn has_room_for(&self, body: &Body) -> bool {
        let store = &self.context.io.store;
        let has_reserve = || store.fullness() != Fullness::Exhausted;

        match body {
            Body::Append { entries, commit, .. } => {
                let is_catching_up = entries.last().is_some_and(|last| last.position.index < *commit);
                let is_small = entries.iter().map(|entry| entry.size()).sum::<usize>() <= SMALL_BYTES;
                (is_small && !is_catching_up) || has_reserve()
            }
            Body::Leaderless(bytes) => bytes.len() <= SMALL_BYTES || has_reserve(),
            Body::Snapshot { .. } if store.pending_bytes() > self.context.settings.staged_bytes_max => false,
            // The first part can be the whole snapshot, which then frees the old state.
            Body::Snapshot { chunk, .. } if chunk.number == 0 => has_reserve(),
            Body::Snapshot { .. } => store.fullness() == Fullness::Normal,
            _ => true,
        }
    }
}

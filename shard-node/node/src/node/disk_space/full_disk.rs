//! A full disk stops the writes that add data, in all groups of which the node is a member.
//!
//! A node with a full disk tells all other nodes, and they reject such writes too ([`NodeContext::check_room`]). The
//! replicas thus stay in sync, and deletes can still reach a quorum. A delete needs space until a merge has removed the
//! old record, so deletes pause in the same way while a disk is exhausted.
//!
//! [`NodeContext::check_room`]: crate::context::NodeContext::check_room

use crate::context::{FullPeer, NodeContext};
use crate::timers::{ANNOUNCE_FULL_EVERY, FULL_FOR};
use fulcrum_replication::ordered::Body;
use fulcrum_storage::Fullness;
use fulcrum_types::{GroupId, Mono, NodeId};

/// With [`Fullness::Exhausted`], the node still accepts this much data per message. It covers the entries
/// that were on their way, and those of the replicas themselves.
const SMALL_BYTES: usize = 64 * 1024;

/// Limits how often a node tells its peers that its disk is full.
#[derive(Default)]
pub(super) struct FullDiskAnnouncer {
    next_announcement: Mono,
    announced: Fullness,
}

impl FullDiskAnnouncer {
    /// Forgets old reports of peers, and tells all nodes if this disk is full.
    pub(super) fn tick(&mut self, context: &mut NodeContext, now: Mono) {
        context.full_peers.retain(|_, peer| peer.until > now);
        let fullness = context.io.store.fullness();
        let has_changed = fullness != std::mem::replace(&mut self.announced, fullness);
        if fullness == Fullness::Normal || (now < self.next_announcement && !has_changed) {
            return;
        }
        self.next_announcement = now + ANNOUNCE_FULL_EVERY;

        let Some(map) = context.map.clone() else { return };
        let own = context.settings.node;
        for &to in map.nodes().keys().filter(|node| **node != own) {
            context.notify_peer(to, GroupId::ZERO, Body::DiskFull { is_exhausted: fullness == Fullness::Exhausted });
        }
    }
}

/// Records that the disk of `peer` is full.
pub(in crate::node) fn note_full_peer(node: &mut NodeContext, now: Mono, peer: NodeId, is_exhausted: bool) {
    node.full_peers.insert(peer, FullPeer { until: now + FULL_FOR, is_exhausted });
}

/// Whether the disk and the journal have room for the data in a message. A replica that catches up can receive any
/// amount, and the sender repeats what is dropped.
pub(super) fn has_room_for(node: &NodeContext, body: &Body) -> bool {
    let store = &node.io.store;
    let has_reserve = || store.fullness() != Fullness::Exhausted;

    match body {
        Body::Append { entries, commit, .. } => {
            let is_catching_up = entries.last().is_some_and(|last| last.position.index < *commit);
            let is_small = entries.iter().map(|entry| entry.size()).sum::<usize>() <= SMALL_BYTES;
            (is_small && !is_catching_up) || has_reserve()
        }
        Body::Leaderless { bytes, .. } => bytes.len() <= SMALL_BYTES || has_reserve(),
        Body::Snapshot { .. } if store.pending_bytes() > node.settings.staged_bytes_max => false,
        // The first part can be the whole snapshot, which then frees the old state. So can an offer.
        Body::Snapshot { chunk, .. } if chunk.offer.is_some() => true,
        Body::Snapshot { chunk, .. } if chunk.number == 0 => has_reserve(),
        Body::Snapshot { .. } => store.fullness() == Fullness::Normal,
        _ => true,
    }
}

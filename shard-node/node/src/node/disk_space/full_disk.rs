//! Tells all nodes how much room this disk has, and protects a full disk from the data of its peers.
//!
//! A group goes on without a full replica if its other members have ample room. Otherwise it rejects the writes that
//! add data ([`NodeContext::check_room`]). Its replicas then stay in sync, and deletes can still reach a quorum. A
//! delete needs space until a merge has removed the old record, so deletes pause while a disk is exhausted.

use crate::context::NodeContext;
use crate::replicas::Replicas;
use crate::timers::ANNOUNCE_ROOM_EVERY;
use fulcrum_replication::ordered::Body;
use fulcrum_replication::{Room, Rooms};
use fulcrum_storage::{Fullness, Store};
use fulcrum_types::{GroupId, Mono, Now};
use std::time::Duration;

/// Ample room is at least the reserve, and the node's data divided by this number. Disks that fill together differ by
/// their garbage, which grows with the data.
const AMPLE_DATA_DIVISOR: u64 = 8;
const MEASURE_DATA_EVERY: Duration = Duration::from_secs(5);
/// With [`Fullness::Exhausted`], the node still accepts this much data per message. It covers the entries
/// that were on their way, and those of the replicas themselves.
const SMALL_BYTES: usize = 64 * 1024;

/// Measures the room on this disk, and spreads the changes of all rooms.
#[derive(Default)]
pub(super) struct RoomAnnouncer {
    next_announcement: Mono,
    /// The rooms at the last tick.
    known: Rooms,
    /// The size of all states on this disk.
    data_bytes: u64,
    next_measurement: Mono,
}

impl RoomAnnouncer {
    /// `reclaimable_bytes` would give way to writes, so they count as room.
    pub(super) fn tick(&mut self, node: &mut NodeContext, replicas: &mut Replicas, now: Now, reclaimable_bytes: u64) {
        node.room_reports.expire(now.mono);
        let announced = self.known.of(node.io.node);
        if now.mono >= self.next_announcement || node.room_of(node.io.node) != announced {
            self.next_announcement = now.mono + ANNOUNCE_ROOM_EVERY;
            let room = self.measure(&node.io.store, replicas, now.mono, reclaimable_bytes);
            announce(node, now.mono, announced, room);
        }

        if self.known != *node.room_reports.rooms() {
            self.known = node.room_reports.rooms().clone();
            self.resume_primaries(node, replicas, now);
        }
    }

    /// Resumes the primaries of the groups with a full member. They learn the rooms with their next tick.
    fn resume_primaries(&self, node: &mut NodeContext, replicas: &mut Replicas, now: Now) {
        for group in replicas.running_groups() {
            let Some(log) = replicas.service(group).map(|service| service.log()) else { continue };
            if log.is_primary() && log.last_status().in_sync.iter().any(|member| self.known.of(*member).is_full()) {
                replicas.keep_active(node, now, group);
            }
        }
    }

    fn measure(&mut self, store: &Store, replicas: &Replicas, now: Mono, reclaimable_bytes: u64) -> Room {
        if now >= self.next_measurement {
            self.next_measurement = now + MEASURE_DATA_EVERY;
            self.data_bytes = replicas.running().keys().map(|group| store.state_bytes(*group)).sum();
        }

        let ample_bytes = store.reserve_bytes().max(self.data_bytes / AMPLE_DATA_DIVISOR);
        match store.fullness() {
            Fullness::Exhausted => Room::Exhausted,
            Fullness::Full => Room::Full,
            Fullness::Normal if store.spare_bytes().saturating_add(reclaimable_bytes) >= ample_bytes => Room::Ample,
            Fullness::Normal => Room::Tight,
        }
    }
}

/// Reports the room to all nodes. Ample room is the default, so only a change to it needs a message.
fn announce(node: &mut NodeContext, now: Mono, before: Room, room: Room) {
    let own = node.io.node;
    node.room_reports.note(now, own, room);
    if room == Room::Ample && before == Room::Ample {
        return;
    }

    let Some(map) = node.map.clone() else { return };
    for &to in map.nodes().keys().filter(|peer| **peer != own) {
        node.notify_peer(to, GroupId::ZERO, Body::Room(room));
    }
}

/// Whether the disk and the journal have room for the data in a message. A replica that catches up can receive any
/// amount, and the sender repeats what is dropped.
pub(super) fn has_room_for(node: &NodeContext, group: GroupId, body: &Body) -> bool {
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
        Body::Snapshot { chunk, .. } if chunk.number == 0 => {
            has_reserve() || (chunk.data.len() as u64) < store.state_bytes(group)
        }
        Body::Snapshot { .. } => store.fullness() == Fullness::Normal,
        _ => true,
    }
}

//! Frees a full disk of the data that its groups have deleted without it.
//!
//! A suspended replica receives no entries, and thus no deletes. Its primary therefore reports the size of its own
//! state. If the smaller states would give the full disk room again, the node requests them as [snapshots]. Otherwise
//! it keeps its old states, with which its replicas can still vote, and catch up from the log.
//!
//! A leaderless replica learns the sizes from its peers. It starts empty and copies the rest, because a repair would
//! bring the older puts before the deletes.
//!
//! [snapshots]: super::snapshots

use crate::context::NodeContext;
use crate::kv::KeyValueService;
use crate::replicas::Replicas;
use crate::timers::{REPORT_LIFETIME, REPORT_SIZE_EVERY};
use fulcrum_replication::ordered::{Body, StateSize};
use fulcrum_storage::Store;
use fulcrum_types::{GroupId, Mono, NodeId, Now};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

/// The node requests snapshots once its own merges have freed nothing for this long.
const REQUEST_AFTER: Duration = Duration::from_secs(5);

/// The reports of primaries on the suspended replicas of this node.
#[derive(Default)]
pub(super) struct DeletedData {
    next_round: Mono,
    reports: BTreeMap<GroupId, SizeReport>,
    /// The fewest bytes that the disk has lacked since it is full, and when it reached them.
    least_missing: Option<(u64, Mono)>,
}

struct SizeReport {
    primary: NodeId,
    /// By how much the replica on this node is larger than the primary's.
    surplus_bytes: u64,
    received: Mono,
}

impl DeletedData {
    /// Records the size of a primary's state.
    pub(super) fn note(&mut self, store: &Store, service: &KeyValueService, now: Mono, from: NodeId, size: StateSize) {
        // The first difference ignores the records of retries. The primary's garbage lowers the second one.
        let own = service.state_size(store);
        let of_data = own.data_bytes.saturating_sub(size.data_bytes);
        let of_tables = own.stored_bytes.saturating_sub(size.stored_bytes);
        let report = SizeReport { primary: from, surplus_bytes: of_data.max(of_tables), received: now };
        self.reports.insert(service.log().id(), report);
    }

    pub(super) fn tick(&mut self, node: &mut NodeContext, replicas: &mut Replicas, time: Now) {
        let now = time.mono;
        if now < self.next_round {
            return;
        }
        self.next_round = now + REPORT_SIZE_EVERY;
        replicas.give_up_cleared_writes(node, time);
        self.reports.retain(|_, report| now.since(report.received) < REPORT_LIFETIME);
        if node.room_reports.rooms().has_full_disk() {
            report_sizes(node, replicas);
        }

        let missing_bytes = node.io.store.missing_bytes();
        self.least_missing.take_if(|(least, _)| missing_bytes < *least);
        if missing_bytes > 0 {
            let (_, since) = *self.least_missing.get_or_insert((missing_bytes, now));
            if now.since(since) >= REQUEST_AFTER {
                self.replace_states(node, replicas, time, missing_bytes);
            }
        }
    }

    /// Replaces the fewest states that free `missing_bytes`, or none if all of them would not.
    fn replace_states(&mut self, node: &mut NodeContext, replicas: &mut Replicas, now: Now, mut missing_bytes: u64) {
        let surplus_of = |group: GroupId| match replicas.leaderless(group) {
            Some(service) => service.obsolete_bytes(node),
            None => self.reports.get(&group).map_or(0, |report| report.surplus_bytes),
        };
        let mut surpluses: Vec<_> = replicas.running().keys().map(|group| (*group, surplus_of(*group))).collect();
        surpluses.sort_by_key(|(_, bytes)| Reverse(*bytes));
        let last_needed = surpluses.iter().position(|(_, bytes)| {
            missing_bytes = missing_bytes.saturating_sub(*bytes);
            missing_bytes == 0
        });

        let Some(last_needed) = last_needed else { return };
        for &(group, _) in &surpluses[..=last_needed] {
            match self.reports.get(&group) {
                Some(report) => node.notify_peer(report.primary, group, Body::SnapshotRequest),
                None => {
                    replicas.clear_leaderless(node, now, group);
                    // The disk needs time to show the freed space.
                    self.least_missing = None;
                }
            }
        }
    }
}

/// Sends the size of each state that this node leads to the suspended replicas of that group.
fn report_sizes(node: &mut NodeContext, replicas: &Replicas) {
    for service in replicas.services() {
        for &peer in &service.log().last_status().suspended {
            let size = service.state_size(&node.io.store);
            node.notify_peer(peer, service.log().id(), Body::StateSize(size));
        }
    }
}

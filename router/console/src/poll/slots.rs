//! Adds the waits for splits and the hot slots to the keyspaces.

use crate::model::{HotSlot, Keyspace};
use fulcrum_api::wire::v1::StatusResponse;
use fulcrum_types::Traffic;
use std::collections::BTreeMap;

/// Maximum number of hot slots per keyspace.
const SLOTS_SHOWN: usize = 3;
/// A slot is hot from this share of its keyspace's requests on. Even traffic gives each slot about 0.001.
pub const HOT_SHARE: f64 = 0.05;
/// A slot with fewer requests per second is never hot.
pub const HOT_REQUESTS: u64 = 50;

/// Remembers since when each keyspace has been waiting for a split.
#[derive(Clone, Default)]
pub(crate) struct SlotTracker {
    /// By the name and the number of groups, so that a new group ends the wait.
    waiting_since: BTreeMap<(String, usize), u64>,
}

impl SlotTracker {
    /// Sets the fields `hot_slots` and `split_wait_ms` of each keyspace.
    pub(crate) fn add(&mut self, keyspaces: &mut [Keyspace], status: &StatusResponse, now_ms: u64) {
        let mut traffic: BTreeMap<&str, Vec<Traffic>> = BTreeMap::new();
        for group in &status.groups {
            traffic.entry(&group.keyspace).or_default().push(group.traffic());
        }

        let earlier_waits = std::mem::take(&mut self.waiting_since);
        for keyspace in keyspaces {
            let name = &keyspace.name;
            keyspace.hot_slots = hot_slots(&Traffic::sum(traffic.get(name.as_str()).into_iter().flatten()));

            if keyspace.scale_target.is_some() || !keyspace.splitting.is_empty() {
                let wait = (name.clone(), keyspace.groups.len());
                let since = earlier_waits.get(&wait).copied().unwrap_or(now_ms);
                keyspace.split_wait_ms = now_ms.saturating_sub(since);
                self.waiting_since.insert(wait, since);
            }
        }
    }
}

fn hot_slots(traffic: &Traffic) -> Vec<HotSlot> {
    let slots = traffic.hot_slots.iter().take(SLOTS_SHOWN).map(|(slot, rate)| HotSlot {
        slot: slot.0,
        requests: rate.requests,
        bytes: rate.bytes,
        share: rate.requests as f64 / traffic.total.requests.max(1) as f64,
    });
    slots.filter(|hot| hot.share >= HOT_SHARE && hot.requests >= HOT_REQUESTS).collect()
}

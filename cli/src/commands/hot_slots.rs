//! The request rates and hottest slots of each keyspace, as `fulcrum status` shows them.

use crate::render::{Paint, Table, bytes, count};
use fulcrum_client::{ClusterStatus, v1};
use fulcrum_types::{GroupId, Rate, Slot, Traffic};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The table lists this many slots by requests, and this many by bytes.
const SLOTS_SHOWN: usize = 3;

/// Table of the keyspaces that have requests, each with its hottest slots. Empty if all keyspaces are idle.
pub(super) fn render(status: &ClusterStatus, paint: Paint) -> String {
    let mut table = Table::new(&["keyspace"]).right(&["hot slot"]).left(&["group"]).right(&["requests/s", "bytes/s"]);
    let names: BTreeSet<&str> = status.groups.iter().map(|group| group.keyspace.as_str()).collect();

    for name in names {
        let KeyspaceTraffic { traffic, owners } = KeyspaceTraffic::new(status, name);
        if traffic.total.requests == 0 {
            continue;
        }
        table.row(cells(name, "all", "-", &traffic.total));

        let by_requests = traffic.ranked_by(|rate| rate.requests).into_iter().take(SLOTS_SHOWN);
        let by_bytes = traffic.ranked_by(|rate| rate.bytes).into_iter().take(SLOTS_SHOWN);
        let hottest: Vec<_> = by_requests.chain(by_bytes).collect();
        for (slot, rate) in traffic.hot_slots.iter().filter(|hot| hottest.contains(hot)) {
            let group = owners.get(slot).map(GroupId::to_string).unwrap_or_default();
            table.row(cells(name, &slot.0.to_string(), &group, rate));
        }
    }

    if table.is_empty() { String::new() } else { format!("\n{}", table.render(paint)) }
}

fn cells(keyspace: &str, slot: &str, group: &str, rate: &Rate) -> [String; 5] {
    [keyspace.to_owned(), slot.to_owned(), group.to_owned(), count(rate.requests), bytes(rate.bytes)]
}

/// The rates of a keyspace and of its hottest slots.
pub(super) fn as_json(status: &ClusterStatus, keyspace: &str) -> Value {
    let KeyspaceTraffic { traffic, owners } = KeyspaceTraffic::new(status, keyspace);
    let mut document = json!(v1::Traffic::from(&traffic));
    for (index, (slot, _)) in traffic.hot_slots.iter().enumerate() {
        document["hot_slots"][index]["group"] = json!(owners.get(slot));
    }
    document
}

/// The traffic of all groups of a keyspace.
struct KeyspaceTraffic {
    traffic: Traffic,
    /// The group of each hot slot.
    owners: BTreeMap<Slot, GroupId>,
}

impl KeyspaceTraffic {
    fn new(status: &ClusterStatus, keyspace: &str) -> Self {
        let by_group: Vec<(GroupId, Traffic)> = status
            .groups
            .iter()
            .filter(|group| group.keyspace == keyspace)
            .map(|group| (GroupId(group.id), group.traffic()))
            .collect();
        let traffic = Traffic::sum(by_group.iter().map(|(_, traffic)| traffic));

        // Shortly after a split, two groups report the same slot. The one with more requests counts as its owner.
        let mut owners = BTreeMap::new();
        for (slot, _) in &traffic.hot_slots {
            let busiest = by_group.iter().max_by_key(|(_, traffic)| {
                let rate = traffic.of_slot(*slot);
                (rate.requests, rate.bytes)
            });
            if let Some((group, _)) = busiest {
                owners.insert(*slot, *group);
            }
        }
        Self { traffic, owners }
    }
}

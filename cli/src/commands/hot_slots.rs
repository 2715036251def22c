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
        let (traffic, groups) = of_keyspace(status, name);
        if traffic.total.requests == 0 {
            continue;
        }
        let mut row = |slot: String, group: String, rate: &Rate| {
            table.row([name.to_owned(), slot, group, count(rate.requests), bytes(rate.bytes)]);
        };
        row("all".to_owned(), "-".to_owned(), &traffic.total);
        let top = |measure| traffic.ranked_by(measure).into_iter().take(SLOTS_SHOWN);
        let shown: Vec<_> = top(|rate| rate.requests).chain(top(|rate| rate.bytes)).collect();
        for (slot, rate) in traffic.hot_slots.iter().filter(|hot| shown.contains(hot)) {
            let group = groups.get(slot).map(GroupId::to_string);
            row(slot.0.to_string(), group.unwrap_or_default(), rate);
        }
    }
    if table.is_empty() { String::new() } else { format!("\n{}", table.render(paint)) }
}

/// The rates of a keyspace and of its hottest slots.
pub(super) fn as_json(status: &ClusterStatus, keyspace: &str) -> Value {
    let (traffic, groups) = of_keyspace(status, keyspace);
    let mut all = json!(v1::Traffic::from(&traffic));
    for (at, (slot, _)) in traffic.hot_slots.iter().enumerate() {
        all["hot_slots"][at]["group"] = json!(groups.get(slot));
    }
    all
}

/// Returns the traffic of a keyspace, and the group of each hot slot. Shortly after a move, two groups report the same
/// slot. The one with more requests then counts as its group.
fn of_keyspace(status: &ClusterStatus, keyspace: &str) -> (Traffic, BTreeMap<Slot, GroupId>) {
    let groups = status.groups.iter().filter(|group| group.keyspace == keyspace);
    let parts: Vec<(GroupId, Traffic)> = groups.map(|group| (GroupId(group.id), group.traffic())).collect();
    let sum = Traffic::sum(parts.iter().map(|(_, traffic)| traffic));
    let owners = sum.hot_slots.iter().filter_map(|(slot, _)| {
        let rate = |traffic: &Traffic| (traffic.of_slot(*slot).requests, traffic.of_slot(*slot).bytes);
        let (group, _) = parts.iter().max_by_key(|(_, traffic)| rate(traffic))?;
        Some((*slot, *group))
    });
    let owners = owners.collect();
    (sum, owners)
}

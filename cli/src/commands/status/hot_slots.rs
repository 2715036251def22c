//! The request rates and hot slots of each keyspace, as `fulcrum status` shows them.

use crate::key::{key_fields, show_key};
use crate::render::{Paint, Table, bytes, count};
use fulcrum_client::v1::status_response::HotKey;
use fulcrum_client::{ClusterStatus, v1};
use fulcrum_cluster::locks::is_lock_key;
use fulcrum_console::{HOT_REQUESTS, HOT_SHARE};
use fulcrum_types::{GroupId, Rate, Slot, Traffic};
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// A slot with few requests can be hot from this many bytes per second on.
const HOT_BYTES: u64 = 1 << 20;

/// Table of the keyspaces that have requests, each with its hot slots. Empty if all keyspaces are idle.
pub(super) fn render(status: &ClusterStatus, paint: Paint) -> String {
    let mut table = Table::new(&["load of", "slots"]).right(&["requests/s", "bytes/s"]);
    let names: BTreeSet<&str> = status.groups.iter().map(|group| group.keyspace.as_str()).collect();

    for name in names {
        let (traffic, owners) = traffic_of(status, name);
        let cells = |slots, rate: &Rate| [name.to_owned(), slots, count(rate.requests), bytes(rate.bytes)];
        if traffic.total.requests > 0 {
            table.row(cells("all".to_owned(), &traffic.total));
        }
        for ((slot, rate), group) in traffic.hot_slots.iter().zip(owners) {
            table.row(cells(format!("hot slot {} in {group}", slot.0), rate));
        }
    }
    super::section(&table, paint)
}

/// Table of the hot slots, busiest first. Each has its hottest key, and that key's share of its requests.
pub(super) fn key_table(status: &ClusterStatus) -> Table {
    let names: BTreeSet<&str> = status.groups.iter().map(|group| group.keyspace.as_str()).collect();
    let mut slots = Vec::new();
    for name in names {
        let (traffic, owners) = traffic_of(status, name);
        slots.extend(traffic.hot_slots.into_iter().zip(owners).map(|((slot, rate), group)| (rate, name, slot, group)));
    }
    slots.sort_by_key(|(rate, ..)| Reverse(rate.requests));

    let mut table = Table::new(&["hot slot", "keyspace"])
        .right(&["requests/s", "bytes/s"])
        .left(&["hottest key"])
        .right(&["share"]);
    for (rate, name, slot, group) in slots {
        let mut cells =
            vec![format!("{} in {group}", slot.0), name.to_owned(), count(rate.requests), bytes(rate.bytes)];
        if let Some(hot) = hottest_key(status, name, slot) {
            cells.push(show_hot_key(hot));
            cells.push(rough_share(hot.requests_per_second, rate.requests));
        }
        table.row(cells);
    }
    table
}

/// Formats the ratio of two estimates in whole percent.
pub(super) fn rough_share(part: u64, whole: u64) -> String {
    format!("{:.0} %", (100.0 * part as f64 / whole.max(1) as f64).min(100.0))
}

fn hottest_key<'a>(status: &'a ClusterStatus, keyspace: &str, slot: Slot) -> Option<&'a HotKey> {
    status.hot_keys.iter().find(|hot| hot.keyspace == keyspace && hot.slot == u32::from(slot.0))
}

/// The key of a lock has only a hash of its name, and no command accepts it.
fn show_hot_key(hot: &HotKey) -> String {
    if is_lock_key(&hot.key) {
        return "a lock".to_owned();
    }
    show_key(&hot.key) + if hot.is_truncated { "…" } else { "" }
}

fn key_json(hot: &HotKey) -> Value {
    let mut document = json!({"is_truncated": hot.is_truncated, "requests_per_second": hot.requests_per_second});
    key_fields(&mut document, &hot.key);
    document
}

/// The rates of a keyspace and of its hot slots.
pub(super) fn as_json(status: &ClusterStatus, keyspace: &str) -> Value {
    let (traffic, owners) = traffic_of(status, keyspace);
    let mut document = json!(v1::Traffic::from(&traffic));
    for (index, (group, (slot, _))) in owners.iter().zip(&traffic.hot_slots).enumerate() {
        document["hot_slots"][index]["group"] = json!(group);
        document["hot_slots"][index]["hottest_key"] = json!(hottest_key(status, keyspace, *slot).map(key_json));
    }
    document
}

/// Returns the traffic of all groups of a keyspace, and the group of each hot slot.
fn traffic_of(status: &ClusterStatus, keyspace: &str) -> (Traffic, Vec<GroupId>) {
    let groups = status.groups.iter().filter(|group| group.keyspace == keyspace);
    let by_group: Vec<_> = groups.map(|group| (GroupId(group.id), group.traffic())).collect();
    let mut traffic = Traffic::sum(by_group.iter().map(|(_, traffic)| traffic));

    // Nodes report their busiest slots, however small the load is.
    let total = traffic.total;
    let is_hot = |part: u64, whole: u64, minimum: u64| part >= minimum && part as f64 >= whole as f64 * HOT_SHARE;
    traffic.hot_slots.retain(|(_, rate)| {
        is_hot(rate.requests, total.requests, HOT_REQUESTS) || is_hot(rate.bytes, total.bytes, HOT_BYTES)
    });

    // Shortly after a split, two groups report the same slot. The busier one counts as its owner.
    let busiest = |slot| by_group.iter().max_by_key(|(_, traffic)| traffic.of_slot(slot).bytes);
    let owners = traffic.hot_slots.iter().filter_map(|(slot, _)| Some(busiest(*slot)?.0)).collect();
    (traffic, owners)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_cluster::locks::key_of;

    #[test]
    fn a_hot_lock_is_not_shown_as_a_key() {
        let hot = HotKey { key: key_of(b"billing", Default::default()), ..HotKey::default() };
        assert_eq!(show_hot_key(&hot), "a lock");
    }
}

//! The section of `fulcrum status` on change histories. A group counts with the replica that reaches furthest back.

use crate::ids::group_names;
use crate::render::{Paint, Table, bytes, names, span};
use fulcrum_client::v1::status_response::History;
use fulcrum_client::{ClusterStatus, GroupStatus};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Returns one row for each keyspace that keeps a history. Empty if there is none.
pub(super) fn render(status: &ClusterStatus, paint: Paint) -> String {
    let mut keyspaces: BTreeMap<&str, Vec<(&GroupStatus, History)>> = BTreeMap::new();
    for group in &status.groups {
        let histories = group.replicas.iter().filter(|replica| replica.applied_index > 0);
        if let Some(longest) = histories.filter_map(|replica| replica.history).min_by_key(|found| found.kept_after) {
            keyspaces.entry(&group.keyspace).or_default().push((group, longest));
        }
    }

    let mut table = Table::new(&["history of"]).right(&["size", "oldest change"]).left(&["shortest", "state"]);
    for (name, mut groups) in keyspaces {
        groups.sort_by_key(|(_, history)| history.age_ms);
        let age = |history: History| span(Duration::from_secs(history.age_ms / 1000));
        let (group, shortest) = groups[0];
        table.row([
            name.to_owned(),
            bytes(groups.iter().map(|(_, history)| history.bytes).sum()),
            age(groups[groups.len() - 1].1),
            format!("{}: {}", group_names(&[group.id]), age(shortest)),
            state(&groups, paint),
        ]);
    }
    super::section(&table, paint)
}

fn state(groups: &[(&GroupStatus, History)], paint: Paint) -> String {
    let nodes_where = |applies: fn(History, History) -> bool| {
        let mut nodes = BTreeSet::new();
        for (group, longest) in groups {
            let found =
                group.replicas.iter().filter(|replica| replica.history.is_some_and(|own| applies(own, *longest)));
            nodes.extend(found.map(|replica| replica.node));
        }
        (!nodes.is_empty()).then(|| names('n', &Vec::from_iter(nodes)))
    };

    if let Some(nodes) = nodes_where(|own, _| own.lacks_space) {
        return paint.red(&format!("shortened for disk space on {nodes}"));
    }
    match nodes_where(|own, longest| own.is_backfilling && own.kept_after > longest.kept_after) {
        Some(nodes) => paint.yellow(&format!("being copied to {nodes}")),
        None => paint.green("ok"),
    }
}

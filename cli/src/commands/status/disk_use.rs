//! The section of `fulcrum status` on the uses of each disk. The columns have the order in which the uses give way.

use crate::render::{Paint, Table, bytes};
use fulcrum_client::ClusterStatus;
use fulcrum_client::v1::status_response::DiskUse;

/// Returns one row for each node that has reported. Empty while all disks hold only the state of their replicas.
pub(super) fn render(status: &ClusterStatus, paint: Paint) -> String {
    let nodes = Vec::from_iter(status.nodes.iter().filter_map(|node| Some((node.id, node.disk_use?))));
    if nodes.iter().all(|(_, used)| *used == DiskUse { state_bytes: used.state_bytes, ..DiskUse::default() }) {
        return String::new();
    }

    let mut table =
        Table::new(&["disk of"]).right(&["surplus history", "readers' pins", "history", "backups' pins", "replicas"]);
    for (id, used) in nodes {
        table.row([
            format!("n{id}"),
            bytes(used.surplus_history_bytes),
            bytes(used.reader_pin_bytes),
            bytes(used.history_bytes),
            bytes(used.backup_pin_bytes),
            bytes(used.state_bytes),
        ]);
    }
    super::section(&table, paint)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_client::NodeStatus;

    fn shown(used: DiskUse) -> String {
        let nodes = vec![NodeStatus { id: 1, disk_use: Some(used), ..NodeStatus::default() }, NodeStatus::default()];
        let text = render(&ClusterStatus { nodes, ..ClusterStatus::default() }, Paint::plain());
        Vec::from_iter(text.split_whitespace()).join(" ")
    }

    #[test]
    fn the_uses_appear_once_one_of_them_can_give_way() {
        assert_eq!(shown(DiskUse { state_bytes: 5, ..DiskUse::default() }), "");
        let used = DiskUse {
            surplus_history_bytes: 1,
            reader_pin_bytes: 2,
            history_bytes: 3,
            backup_pin_bytes: 4,
            state_bytes: 5,
        };
        assert!(shown(used).ends_with("n1 1 B 2 B 3 B 4 B 5 B"), "{}", shown(used));
    }
}

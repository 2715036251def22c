//! Follows the groups and the nodes through the statuses of a growing cluster.

use fulcrum_api::wire::v1::StatusResponse;
use fulcrum_client::GroupStatus;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The cluster at one poll.
pub(super) struct Point {
    pub(super) at: Instant,
    pub(super) groups: usize,
    /// The size of the keys and values on each node that has responded.
    pub(super) node_bytes: BTreeMap<u64, u64>,
    /// The used space on the disk of each such node.
    pub(super) used_bytes: BTreeMap<u64, u64>,
}

/// All polls. It has at least one.
pub(super) struct History {
    points: Vec<Point>,
    status: StatusResponse,
    changed_at: Instant,
    /// The size of the group at the start of each relocation, including those that were cancelled.
    relocations: Vec<u64>,
}

impl History {
    pub(super) fn new(at: Instant, status: StatusResponse) -> Self {
        Self { points: vec![Point::of(at, &status)], status, changed_at: at, relocations: Vec::new() }
    }

    pub(super) fn add(&mut self, at: Instant, status: StatusResponse) {
        for group in &status.groups {
            let before = self.status.groups.iter().find(|before| before.id == group.id);
            // The first members of a child have forked their data.
            let known = before.map_or_else(|| group.in_sync.clone(), nodes_of);
            let bytes = group.replicas.iter().map(|replica| replica.data_bytes).max().unwrap_or(0);
            if !known.is_empty() {
                self.relocations.extend(nodes_of(group).iter().filter(|node| !known.contains(node)).map(|_| bytes));
            }

            let has_learner = group.in_sync.len() < group.replicas.len();
            let has_foreign_keys = group.replicas.iter().any(|replica| replica.has_foreign_keys);
            let has_new_primary = before.is_none_or(|before| before.primary != group.primary);
            if has_learner || has_foreign_keys || has_new_primary || known != nodes_of(group) {
                self.changed_at = at;
            }
        }
        self.points.push(Point::of(at, &status));
        self.status = status;
    }

    pub(super) fn points(&self) -> &[Point] {
        &self.points
    }

    pub(super) fn last(&self) -> &Point {
        &self.points[self.points.len() - 1]
    }

    /// The status of the last poll.
    pub(super) fn status(&self) -> &StatusResponse {
        &self.status
    }

    pub(super) fn relocations(&self) -> &[u64] {
        &self.relocations
    }

    /// The time from the last change of a group to the last poll. Dropping foreign keys counts as a change.
    pub(super) fn unchanged_for(&self) -> Duration {
        self.last().at - self.changed_at
    }
}

impl Point {
    fn of(at: Instant, status: &StatusResponse) -> Self {
        let reachable = status.nodes.iter().filter(|node| node.reachable);
        let mut node_bytes: BTreeMap<u64, u64> = reachable.map(|node| (node.id, 0)).collect();
        for replica in status.groups.iter().flat_map(|group| &group.replicas) {
            node_bytes.entry(replica.node).and_modify(|bytes| *bytes += replica.data_bytes);
        }
        let disks = status.nodes.iter().filter_map(|node| Some((node.id, node.disk?)));
        let used_bytes = disks.map(|(node, disk)| (node, disk.size_bytes.saturating_sub(disk.free_bytes))).collect();
        Self { at, groups: status.groups.len(), node_bytes, used_bytes }
    }
}

fn nodes_of(group: &GroupStatus) -> Vec<u64> {
    group.replicas.iter().map(|replica| replica.node).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_api::wire::v1::status_response::Replica;

    fn status(groups: &[&[u64]]) -> StatusResponse {
        let group = |(nodes, id): (&&[u64], u64)| GroupStatus {
            id,
            in_sync: nodes.to_vec(),
            replicas: nodes.iter().map(|&node| Replica { node, data_bytes: 10 * id, ..Replica::default() }).collect(),
            ..GroupStatus::default()
        };
        StatusResponse { groups: groups.iter().zip(1..).map(group).collect(), ..StatusResponse::default() }
    }

    #[test]
    fn each_copy_counts_once_and_a_split_does_not_count() {
        let mut history = History::new(Instant::now(), status(&[&[1, 2]]));
        for child in [&[1, 2][..], &[1, 2, 3], &[1, 2, 3], &[2, 3], &[1, 2]] {
            history.add(Instant::now(), status(&[&[1, 2], child]));
        }
        assert_eq!(history.relocations(), [20, 20]);
    }
}

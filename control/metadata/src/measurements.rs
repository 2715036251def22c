//! Converts the reports of shard-nodes to the input of placement.

use fulcrum_api::wire::internal::NodeStatusResponse;
use fulcrum_api::wire::v1::status_response::Group;
use fulcrum_placement::{Contents, DiskReport, Measurements, StoredHistory, StoredReplica};
use fulcrum_types::{GroupId, NodeId, Traffic};
use std::collections::BTreeMap;

/// Combines the reports. A group has the size of its largest member, and the request rate of all its replicas.
pub fn measurements<'a>(reports: impl IntoIterator<Item = (&'a NodeId, &'a NodeStatusResponse)>) -> Measurements {
    let mut measured = Measurements::default();
    for (node, report) in reports {
        add_report(&mut measured, *node, report);
        let peers = report.groups.iter().flat_map(|group| &group.replicas);
        measured.on_probation.extend(peers.filter(|peer| peer.probation_ms > 0).map(|peer| NodeId(peer.node)));
    }
    separate_quotas(&mut measured);
    measured
}

/// Gives a node a disk of its own if its file system is far too empty for the replicas of all nodes with the same id.
/// Folders with equal quotas on one device have equal ids, but share no space.
fn separate_quotas(measured: &mut Measurements) {
    let mut stored_bytes: BTreeMap<String, u64> = BTreeMap::new();
    for disk in measured.disks.values() {
        let sum = stored_bytes.entry(disk.id.clone()).or_default();
        *sum = sum.saturating_add(disk.stored_bytes());
    }

    // The margin covers the changes that are only in memory, and the age of the measurement.
    for (node, disk) in &mut measured.disks {
        if disk.used_bytes > 0 && disk.used_bytes < stored_bytes[&disk.id] / 4 * 3 {
            disk.id = node.to_string();
        }
    }
}

fn add_report(measured: &mut Measurements, node: NodeId, report: &NodeStatusResponse) {
    let mut replicas = BTreeMap::new();
    for group in &report.groups {
        let stored_bytes = report.disk.as_ref().and_then(|disk| disk.replica_bytes.get(&group.id));
        let bytes = stored_bytes.copied().unwrap_or(group.data().bytes);
        let is_member = group.in_sync.contains(&node.0);
        let history = group.replicas.iter().find_map(|replica| replica.history).map(|history| StoredHistory {
            bytes: history.bytes,
            kept_after: history.kept_after,
            is_backfilling: history.is_backfilling,
        });
        let with_history = |bytes: u64| bytes.saturating_add(history.map_or(0, |history| history.bytes));
        let oldest_cut = report.oldest_cuts.get(&group.id).copied();
        let replica = StoredReplica { bytes: with_history(bytes), is_member, history, oldest_cut };
        replicas.insert(GroupId(group.id), replica);

        let usage = measured.groups.entry(GroupId(group.id)).or_default();
        usage.rate = usage.rate + group.traffic().total;
        if is_member {
            // The offer of a snapshot states the same size. It omits garbage, and allows for compression.
            usage.bytes = usage.bytes.max(with_history(bytes.min(group.data().with_overhead())));
            add_contents(measured.contents.entry(GroupId(group.id)).or_default(), group, report);
        }
    }

    if let Some(disk) = &report.disk {
        let space = report.node.as_ref().and_then(|node| node.disk).unwrap_or_default();
        let used_bytes = space.size_bytes.saturating_sub(space.free_bytes);
        let disk = DiskReport { id: disk.id.clone(), spare_bytes: disk.spare_bytes, used_bytes, replicas };
        measured.disks.insert(node, disk);
    }
}

/// Adds the report of a member. The smallest size counts, because the other members may not have applied a split yet.
fn add_contents(contents: &mut Contents, group: &Group, report: &NodeStatusResponse) {
    let slots = group.slots as usize;
    let bytes = group.data().with_overhead();
    if contents.slots == 0 || (slots, bytes) < (contents.slots, contents.bytes) {
        contents.slots = slots;
        contents.bytes = bytes;
        contents.largest_slot_bytes = report.largest_slot_bytes.get(&group.id).copied().unwrap_or(0);
    }
    let bookkeeping_bytes = report.bookkeeping_bytes.get(&group.id).copied().unwrap_or(0);
    contents.bookkeeping_bytes = contents.bookkeeping_bytes.max(bookkeeping_bytes);
    contents.traffic = Traffic::sum([&contents.traffic, &group.traffic()]);
    contents.has_orphaned_keys |= group.replicas.iter().any(|replica| replica.has_foreign_keys);
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_api::wire::internal::node_status_response::Disk;
    use fulcrum_api::wire::v1::DiskSpace;
    use fulcrum_api::wire::v1::status_response::{Node, Replica};

    /// Nodes 1 to 3 report the same disk id and a group with 30 live bytes. Node 3 is a learner.
    fn measure(stored_bytes: [u64; 3], free_bytes: u64) -> Measurements {
        let replicas = vec![Replica { reachable: true, data_bytes: 30, ..Replica::default() }];
        let report = |bytes| NodeStatusResponse {
            node: Some(Node { disk: Some(DiskSpace { free_bytes, size_bytes: 100 }), ..Node::default() }),
            groups: vec![Group { id: 7, in_sync: vec![1, 2], replicas: replicas.clone(), ..Group::default() }],
            disk: Some(Disk { id: "disk".to_owned(), spare_bytes: free_bytes, replica_bytes: [(7, bytes)].into() }),
            ..NodeStatusResponse::default()
        };
        measurements(&(1..).map(NodeId).zip(stored_bytes.map(report)).collect::<BTreeMap<_, _>>())
    }

    #[test]
    fn a_group_has_the_size_of_its_largest_member_without_garbage() {
        assert_eq!(measure([20, 10, 35], 0).groups[&GroupId(7)].bytes, 20);
        assert_eq!(measure([50, 10, 35], 0).groups[&GroupId(7)].bytes, 30);
    }

    #[test]
    fn folders_with_equal_quotas_are_separate_disks() {
        let ids = |free_bytes| Vec::from_iter(measure([30; 3], free_bytes).disks.into_values().map(|disk| disk.id));
        assert_eq!(ids(10), ["disk"; 3]);
        assert_eq!(ids(70), ["n1", "n2", "n3"]);
    }
}

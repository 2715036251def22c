//! How a node adds up the reports of replicas.

use super::*;
use fulcrum_cluster::map::{ClusterId, NodeInfo};
use fulcrum_cluster::{KeyspaceOptions, SlotTable};
use fulcrum_placement::AddKeyspace;
use fulcrum_types::Mode;

const GROUP: GroupId = GroupId(1);

fn map() -> ClusterMap {
    let mut map = ClusterMap::new(ClusterId::new("test").unwrap());
    map.set_node(NodeId(1), NodeInfo::new("127.0.0.1:1"));
    map.add_keyspace("data", KeyspaceOptions { groups: 1, ..KeyspaceOptions::of(Mode::Sync, 1) }).unwrap();
    map
}

fn size(group: GroupId, index: u64, bytes: u64, slots: usize) -> ReplicaSize {
    ReplicaSize { group, position: (Epoch(1), Index(index)), bytes, slots, history_bytes: bytes, retained_bytes: bytes }
}

fn second(number: u64) -> Mono {
    Mono::default() + Duration::from_secs(number)
}

#[test]
fn the_median_of_the_most_advanced_recent_reports_counts() {
    let mut sizes = KeyspaceSizes::default();
    let mut report = |at, node, index, bytes| {
        sizes.note(second(at), NodeId(node), size(GROUP, index, bytes, 1024));
        sizes.size_of(GROUP).unwrap().bytes
    };
    assert_eq!([report(0, 1, 5, 10), report(0, 2, 5, 90), report(0, 3, 5, 20)], [10, 90, 20]);
    assert_eq!(report(1, 1, 6, 1), 1, "lagging replicas decide nothing");
    assert_eq!(report(3, 2, 4, 50), 1);
    assert_eq!(report(4, 2, 4, 50), 50, "a silent replica counts for 3 s");
}

#[test]
fn a_silent_group_keeps_its_size_while_the_node_has_its_keyspace() {
    let map = map();
    let keyspace = map.keyspace_of(GROUP).unwrap().id;
    let mut sizes = KeyspaceSizes::default();
    sizes.note(second(0), NodeId(2), size(GROUP, 5, 10, 1024));
    sizes.add_up(second(1_000), &map, &[keyspace].into());
    assert_eq!(sizes.totals[&keyspace].bytes, 10);

    sizes.add_up(second(1_001), &map, &BTreeSet::new());
    assert!(sizes.reports.is_empty() && sizes.totals.is_empty());
}

#[test]
fn an_old_report_of_a_parent_includes_its_newest_children() {
    let [older, newer, grandchild] = [2, 3, 4].map(GroupId);
    let mut keyspace = Keyspace::clone(map().keyspace_of(GROUP).unwrap());
    let ranges = [(0, 256, GROUP), (256, 128, newer), (384, 128, grandchild), (512, 512, older)];
    keyspace.slots = SlotTable::from_ranges(&ranges).unwrap();
    keyspace.scaling.parents = [(older, GROUP), (newer, GROUP), (grandchild, newer)].into();

    let mut sizes = KeyspaceSizes::default();
    for (group, slots) in [(older, 512), (newer, 128), (grandchild, 128)] {
        sizes.note(second(0), NodeId(1), size(group, 1, slots, slots as usize));
    }
    for slots in [1024, 512, 256] {
        sizes.note(second(0), NodeId(1), size(GROUP, 1, slots, slots as usize));
        let totals = sizes.sum(&keyspace);
        assert_eq!([totals.bytes, totals.history_bytes, totals.retained_bytes], [1024; 3], "{slots}");
    }
}

#[test]
fn the_usage_is_the_larger_share_of_the_two_limits() {
    let used = |quota, bytes, retained_bytes| Totals { bytes, retained_bytes, history_bytes: 0 }.used_bytes(quota);
    assert_eq!(used(1_000, 600, 4_000_000), 600);
    assert_eq!(used(1_000, 600, 8_000_000), 1_000);
    assert_eq!(used(1_000, 600, 8_000_001), 1_001);
    assert_eq!(used(50_000_000, 600, 100_000_001), 50_000_001);
}

#[test]
fn locks_pass_above_the_quota_until_their_allowance_is_used() {
    let mut admissions = Admissions::default();
    let ttl = Duration::from_secs(10);
    let put = Mutation::Put { value: bytes::Bytes::new(), ttl: Some(ttl) };
    let mut admits = |at, name: &str, mutation: &Mutation, certainty| {
        let key = fulcrum_cluster::locks::key_of(name.as_bytes(), Default::default());
        let mut effect = RequestEffect::default();
        effect.add_write(&key, mutation, 400_000, 400_000, certainty);
        assert!(!effect.grows_data() && effect.cleans_up());
        admissions.expire(second(at));
        admissions.count_lock(&effect, second(at))
    };

    assert_eq!(["a", "b", "c", "a"].map(|name| admits(0, name, &put, Certainty::Likely)), [true, true, false, true]);
    assert!(admits(1, "older", &Mutation::Renew { ttl }, Certainty::Likely), "a renewal always passes");
    assert!(admits(1, "a", &Mutation::Delete, Certainty::Possible) && !admits(1, "c", &put, Certainty::Likely));
    assert!(admits(1, "a", &Mutation::Delete, Certainty::Likely) && admits(1, "c", &put, Certainty::Likely));

    // The lock b expires, and the renewed lock c stays.
    assert!(admits(9, "c", &Mutation::Renew { ttl }, Certainty::Likely));
    assert_eq!(["d", "e"].map(|name| admits(12, name, &put, Certainty::Likely)), [true, false]);
}

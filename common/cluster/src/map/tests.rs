//! Tests of the cluster map.

use super::*;
use crate::{KeyspaceOptions, SlotTable};
use fulcrum_types::{Epoch, Mode, SLOTS};

impl ClusterMap {
    /// Puts every group on the first nodes.
    fn add_keyspace(&mut self, name: &str, options: KeyspaceOptions) -> Result<KeyspaceId, MapError> {
        let nodes = Vec::from_iter(self.nodes.keys().copied().take(options.replication_factor as usize));
        let lay_out =
            |groups: &[GroupId]| Ok(Layout { slots: alternating(groups), replicas: vec![nodes; groups.len()] });
        self.add_keyspace_with(name, options, &BTreeSet::new(), lay_out)
    }
}

fn alternating(groups: &[GroupId]) -> SlotTable {
    SlotTable::new(groups.iter().copied().cycle().take(usize::from(SLOTS)).collect()).unwrap()
}

fn map(nodes: u64) -> ClusterMap {
    let mut map = ClusterMap::new(ClusterId::new("test").unwrap());
    for i in 1..=nodes {
        assert!(
            map.set_node(NodeId(i), NodeInfo { address: format!("127.0.0.1:{}", 7000 + i), zone: None, machine: None })
        );
    }
    map
}

#[test]
fn a_change_of_replicas_aborts_a_split() {
    let mut map = map(2);
    map.add_keyspace("a", KeyspaceOptions::of(Mode::Leaderless, 1)).unwrap();
    let child = plan_split(&mut map, GroupId(1));
    assert!(!map.is_removed(child));
    map.set_replicas(GroupId(1), vec![NodeId(1), NodeId(2)]);
    assert!(!map.decide_split(GroupId(1), child, Epoch(2)) && map.is_removed(child));
}

fn plan_split(map: &mut ClusterMap, parent: GroupId) -> GroupId {
    let slots = map.keyspace_of(parent).unwrap().slots.slots_of(parent).step_by(2).collect();
    map.plan_split(parent, slots).unwrap()
}

#[test]
fn a_full_list_of_drained_groups_takes_all_scattered_ids_of_an_old_keyspace() {
    let mut map = map(3);
    let id = map.add_keyspace("a", KeyspaceOptions::default()).unwrap();
    for random in [9, 8, 7] {
        let older = map.clone();
        map.randomize_group_ids(random);
        let child = plan_split(&mut map, GroupId(1));
        assert!(map.decide_split(GroupId(1), child, Epoch(2)) && !older.is_removed(child));
    }
    (100..4196).for_each(|number| map.note_drained(GroupId(number).with_suffix(number)));
    assert!(map.finish_drop(id, true).iter().all(|group| map.is_drained(*group)));
    assert!(map.drained.len() <= 4096);
}

#[test]
fn a_restored_map_reuses_the_names_of_groups_but_not_their_ids() {
    let create = |map: &mut ClusterMap, name, random| {
        map.randomize_ids(random);
        let id = map.add_keyspace(name, KeyspaceOptions { groups: 2, ..KeyspaceOptions::default() }).unwrap();
        map.groups_of(id).collect::<Vec<_>>()
    };
    let mut map = map(3);
    create(&mut map, "a", u32::MAX);
    let lost = create(&mut map.clone(), "b", 8);
    let groups = create(&mut map, "b", 7);
    assert!(map.groups().keys().map(GroupId::to_string).eq(["g1", "g2", "g3", "g4"]));
    assert_eq!(lost[0].to_string(), "g3");
    assert_eq!(map.group_named(GroupId(3)), Some(groups[0]));
    assert_eq!(map.group_named(groups[1]), Some(groups[1]));
    assert!(lost.iter().all(|group| map.group_named(*group).is_none()));

    groups.iter().for_each(|group| map.note_drained(*group));
    assert_eq!(map.drained.len(), 1);
    assert!(groups.iter().all(|group| map.is_drained(*group)));
    assert!(!map.is_drained(lost[0]) && !map.is_drained(groups[1].advanced_by(1)));
}

#[test]
fn ids_are_never_reused() {
    let mut map = map(3);
    let first = map.add_keyspace("a", KeyspaceOptions::default()).unwrap();
    let (dropped, groups) = map.remove_keyspace("a").unwrap();
    assert_eq!((dropped, groups.len()), (first, 8));
    assert!(map.groups().is_empty() && map.keyspace_by_name("a").is_none());
    let second = map.add_keyspace("a", KeyspaceOptions::of(Mode::Async, 2)).unwrap();
    assert_ne!(first, second);
    assert!(map.groups_of(second).all(|g| !groups.contains(&g)));
}

#[test]
fn a_dropped_keyspace_keeps_its_groups_until_they_are_removed() {
    let mut map = map(3);
    let first = map.add_keyspace("a", KeyspaceOptions::default()).unwrap();
    assert_eq!(map.begin_drop("a").unwrap(), first);
    assert_eq!(map.begin_drop("a").unwrap(), first, "a repeated drop must return the same id");
    assert!(map.keyspace_by_name("a").is_none() && map.groups_of(first).count() == 8);
    let refused = map.add_keyspace("a", KeyspaceOptions::default());
    assert_eq!(refused, Err(MapError::Dropping("a".into())), "the name must not be reused during the drop");

    let forced = map.finish_drop(first, false);
    let second = map.add_keyspace("a", KeyspaceOptions::default()).unwrap();
    assert_eq!(map.begin_drop("a").unwrap(), second);
    let drained = map.finish_drop(second, true);
    let all = |groups: &[GroupId], test: &dyn Fn(GroupId) -> bool| groups.iter().all(|group| test(*group));
    assert!(all(&forced, &|group| map.is_removed(group) && !map.is_drained(group)));
    assert!(all(&drained, &|group| map.is_removed(group) && map.is_drained(group)));
    assert_eq!(map.drained.len(), 1, "the ids must be stored as one range");
    let never_created = GroupId(17);
    assert!(!map.is_removed(never_created) && !map.is_drained(never_created));
}

#[test]
fn errors_leave_the_map_unchanged() {
    let mut map = map(2);
    let before = map.clone();
    let error = map.add_keyspace("a", KeyspaceOptions::default()).unwrap_err();
    assert!(error.to_string().contains("replication_factor = 3"), "{error}");
    assert!(matches!(map.add_keyspace("A", KeyspaceOptions::of(Mode::Sync, 1)), Err(MapError::Options(_))));
    assert!(matches!(map.remove_keyspace("a"), Err(MapError::NoSuchKeyspace(_))));
    let too_few = || MapError::Placement("too few".to_owned());
    let unplaced = map.add_keyspace_with("a", KeyspaceOptions::of(Mode::Sync, 1), &BTreeSet::new(), |_| Err(too_few()));
    assert_eq!(unplaced, Err(too_few()));
    assert_eq!(map, before);
    map.add_keyspace("a", KeyspaceOptions::of(Mode::Sync, 1)).unwrap();
    assert!(matches!(map.add_keyspace("a", KeyspaceOptions::of(Mode::Sync, 1)), Err(MapError::Exists(_))));
}

/// Node n is in zone `zones[n - 1]`.
fn map_in(zones: &[&str]) -> ClusterMap {
    let mut map = map(0);
    for (id, zone) in (1..).zip(zones) {
        map.set_node(NodeId(id), NodeInfo { zone: Some((*zone).to_owned()), ..NodeInfo::new("a:1") });
    }
    map
}

fn listing(zones: &str, mode: Mode) -> KeyspaceOptions {
    KeyspaceOptions { zones: zones.parse().unwrap(), ..KeyspaceOptions::of(mode, 3) }
}

#[test]
fn a_list_needs_a_node_for_each_entry_and_enough_machines_when_it_is_set() {
    let map = map_in(&["eu-a", "eu-b", "eu-c", "us-a"]);
    let check = |zones, before: Option<&KeyspaceOptions>, drained: &[u64]| {
        let drained = drained.iter().copied().map(NodeId).collect();
        map.check_nodes_for(&listing(zones, Mode::Sync), before, &drained).map_err(|error| error.to_string())
    };
    assert!(check("eu-*,us-x", None, &[]).unwrap_err().starts_with("zones: no node is in zone 'us-x'"));
    assert!(check("eu-*", None, &[1]).unwrap_err().contains("only 2 are registered and not drained in the zones eu-*"));

    let before = listing("eu-a,gone", Mode::Sync);
    assert_eq!(check("eu-a,gone", Some(&before), &[]), Ok(()), "other options can still change");
    assert!(check("eu-a", Some(&before), &[]).is_err());
    let fewer = KeyspaceOptions { replication_factor: 1, ..before };
    assert!(check("eu-a,gone", Some(&fewer), &[]).unwrap_err().contains("only 1"));
}

#[test]
fn slot_tables_survive_a_round_trip_as_ranges() {
    let table = alternating(&[GroupId(1), GroupId(2)]);
    assert_eq!(SlotTable::from_ranges(&table.ranges()), Some(table.clone()));
    assert_eq!(table.slots_of(GroupId(1)).count() + table.slots_of(GroupId(2)).count(), 1024);
    let one = SlotTable::new(vec![GroupId(7); 1024]).unwrap();
    assert_eq!(one.ranges(), [(0, 1024, GroupId(7))]);
    for bad in [vec![], vec![(0, 1023, GroupId(1))], vec![(0, 1000, GroupId(1)), (999, 24, GroupId(2))]] {
        assert_eq!(SlotTable::from_ranges(&bad), None, "{bad:?}");
    }
    assert_eq!(SlotTable::from_ranges(&[(0, 1024, GroupId(1)), (1024, u16::MAX, GroupId(2))]), None);
}

#[test]
fn a_node_that_leaves_the_zones_of_a_group_prevents_its_split() {
    let mut map = map_in(&["eu-a", "eu-b", "eu-c"]);
    map.add_keyspace("a", listing("eu-*", Mode::Sync)).unwrap();
    let child = plan_split(&mut map, GroupId(1));
    let slots = map.split_plans().next().unwrap().1.slots;
    map.set_node(NodeId(1), NodeInfo::new("a:1"));
    assert!(!map.decide_split(GroupId(1), child, Epoch(2)));
    assert_eq!(map.plan_split(GroupId(1), slots), None);
}

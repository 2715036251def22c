//! Replicas of a leaderless group that placement adds and removes.

use super::*;
use fulcrum_cluster::map::ClusterMap;

const NEW: NodeId = NodeId(4);

impl World {
    /// Changes the replicas as placement does. Only the map reaches the nodes, so they must read the configuration.
    pub(super) fn place(&mut self, replicas: &[NodeId]) {
        let configuration = &mut self.configuration;
        configuration.version = configuration.version.next();
        configuration.replicas = replicas.to_vec();
        configuration.in_sync.retain(|member| replicas.contains(&member.node));
        self.publish_replicas();
    }

    fn publish_replicas(&mut self) {
        let mut map = map(self.options.clone());
        map.set_replicas(GROUP, self.configuration.replicas.clone());
        self.publish(map);
    }

    fn publish(&mut self, map: ClusterMap) {
        let map = Arc::new(map.with_version(MapVersion(self.configuration.version.0)));
        let nodes = self.nodes.keys();
        self.inbox.extend(nodes.map(|node| (*node, Event::Map(map.clone()))));
        self.settle();
    }

    fn add_fourth_replica(&mut self) {
        self.disks.insert(NEW, MemoryDisk::new());
        self.start(NEW);
        self.place(&[NodeId(1), NodeId(2), NodeId(3), NEW]);
        self.until_ready();
    }

    fn has_empty_disk(&self, node: NodeId) -> bool {
        Space::ALL.iter().all(|space| self.disks[&node].dump(*space).is_empty())
    }
}

#[test]
fn a_new_replica_takes_over_the_data_and_the_replaced_one_deletes_it() {
    let mut world = group(2, Fsync::Always);
    world.store(NodeId(1), put("a", "1"));
    world.pass(5000);
    world.add_fourth_replica();
    assert_eq!(world.in_sync(), [1, 2, 3, 4]);
    assert_eq!(world.stored(NEW, "a"), ["1"]);
    world.place(&[NodeId(2), NodeId(3), NEW]);
    world.until(|world| world.has_empty_disk(NodeId(1)));
    assert_eq!(world.store(NEW, put("b", "1")).quorum.unwrap().required, 2);
}

#[test]
fn a_removed_replica_keeps_the_only_copy_of_a_write_until_it_has_handed_it_over() {
    let (old, mut world) = (NodeId(1), group(1, Fsync::Always));
    world.add_fourth_replica();
    world.isolated = Some(old);
    world.store(old, put("a", "1"));
    world.place(&[NodeId(2), NodeId(3), NEW]);
    world.pass(5000);
    assert!(world.ask(old, write(vec![put("b", "1")])).is_err());
    world.crash(old);
    world.start(old);
    world.publish_replicas();
    world.pass(5000);
    assert_eq!(world.stored(old, "a"), ["1"]);
    world.isolated = None;
    world.until(|world| world.has_empty_disk(old));
    assert_eq!(world.stored(NEW, "a"), ["1"]);
}

#[test]
fn a_member_that_is_asked_to_leave_hands_over_and_then_removes_itself() {
    let (old, mut world) = (NodeId(1), group(1, Fsync::Always));
    world.add_fourth_replica();
    world.isolated = Some(old);
    world.store(old, put("a", "1"));
    world.configuration.version = world.configuration.version.next();
    world.configuration.replicas.retain(|node| *node != old);
    world.pass(5000);
    world.isolated = None;
    let (group, configuration) = (GROUP, world.configuration.clone());
    world.iterate(old, Event::Configuration { group, configuration });
    world.until(|world| world.in_sync() == [2, 3, 4]);
    assert_eq!(world.stored(NEW, "a"), ["1"]);
}

#[test]
#[ignore = "slow"]
fn a_replica_that_returns_too_late_to_hand_over_deletes_its_data_and_revives_no_value() {
    let (old, mut world) = (NodeId(1), group(1, Fsync::Always));
    world.store(old, put("a", "1"));
    world.isolated = Some(old);
    // With a write quorum of 1, placement removes the dead member before the new one can join.
    world.disks.insert(NEW, MemoryDisk::new());
    world.start(NEW);
    world.place(&[NodeId(2), NodeId(3), NEW]);
    world.until_ready();
    let context = world.siblings(NEW, "a").0.context;
    world.store(NEW, WriteOp::new("a", Mutation::Delete).with_context(context));
    world.pass(150_000);
    assert_eq!(world.stored(old, "a"), ["1"]);
    world.isolated = None;
    world.until(|world| world.has_empty_disk(old));
    assert_eq!(world.nodes[&NEW].leaderless_records(GROUP).unwrap(), Some((0, 0)));
}

#[test]
fn a_replica_that_was_removed_and_added_while_down_copies_the_data_again() {
    let (node, mut world) = (NodeId(1), group(2, Fsync::Always));
    world.store(node, put("deleted", "1"));
    world.crash(node);
    world.place(&NODES[1..]);
    world.until_ready();
    let context = world.siblings(NodeId(2), "deleted").0.context;
    world.store(NodeId(2), WriteOp::new("deleted", Mutation::Delete).with_context(context));
    world.store(NodeId(2), put("later", "1"));
    world.pass(90_000);
    world.place(&NODES);
    world.start(node);
    world.until_ready();
    assert_eq!(world.stored(node, "later"), ["1"]);
    assert!(NODES.iter().all(|node| world.stored(*node, "deleted").is_empty()));
}

#[test]
fn a_dropped_keyspace_fails_its_requests_and_leaves_nothing_on_disk() {
    let mut world = group(2, Fsync::Always);
    world.isolated = Some(NodeId(1));
    let id = world.begin(NodeId(1), write(vec![put("a", "1")]));
    let mut without = map(world.options.clone());
    without.remove_keyspace("data").unwrap();
    world.configuration.version = world.configuration.version.next();
    world.publish(without);
    assert!(matches!(world.replies[&id], Err(RequestError::Unknown { .. })));
    world.until(|world| NODES.iter().all(|node| world.has_empty_disk(*node)));
}

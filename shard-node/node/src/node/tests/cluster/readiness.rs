//! Tests node readiness while peers restart.

use super::*;
use crate::node::tests::fake::Bench;
use crate::unready::Unready;

impl World {
    fn readiness(&self, node: NodeId) -> Result<(), Unready> {
        self.nodes[&node].readiness(at(self.ms), true)
    }

    fn not_ready(&self, node: NodeId, word: &str) {
        let reason = self.readiness(node).unwrap_err().to_string();
        assert!(reason.contains(word), "expected '{word}' in the reason: {reason}");
    }
}

#[test]
fn a_node_without_a_map_or_without_a_disk_is_not_ready() {
    let node = Bench::bare(MemoryDisk::new()).node;
    assert_eq!(node.readiness(at(0), true), Err(Unready::NoMap));

    let mut world = World::new(options(Mode::Sync, Fsync::Always));
    world.until_in_sync(3);
    world.pass(500);
    let stalled = world.nodes[&NodeId(1)].readiness(at(world.ms), false);
    assert_eq!(stalled, Err(Unready::UnhealthyDisk));
    assert_eq!(world.readiness(NodeId(1)), Ok(()));
}

#[test]
fn a_rolling_restart_that_waits_for_readiness_keeps_the_group_writable() {
    let mut world = World::new(options(Mode::Sync, Fsync::Always));
    for victim in (1..=3).map(NodeId) {
        let mut waited = 0;
        while (1..=3).map(NodeId).any(|node| world.readiness(node).is_err()) {
            world.pass(20);
            waited += 20;
            assert!(waited < 30_000, "never ready: {:?}", world.configuration);
        }
        assert_eq!(world.in_sync().len(), 3, "all nodes are ready, but not all replicas are in sync");
        world.crash(victim);
        let primary = world.primary();
        world.ask(primary, write(vec![put("a", "1")])).unwrap();
        world.start(victim);
        assert!(world.readiness(victim).is_err(), "{victim} is ready directly after its restart");
    }
}

#[test]
fn the_other_nodes_stay_ready_while_a_backup_is_down() {
    let (mut world, primary) = World::in_sync_group(Mode::Sync);
    let backup = (1..=3).map(NodeId).find(|node| *node != primary).unwrap();
    world.crash(backup);
    world.until_in_sync(2);
    world.pass(500);
    for node in world.nodes.keys().copied().collect::<Vec<_>>() {
        assert_eq!(world.readiness(node), Ok(()));
    }
}

#[test]
fn a_node_without_contact_to_the_primary_is_not_ready() {
    let (mut world, primary) = World::in_sync_group(Mode::Sync);
    world.pass(500);
    let alone = (1..=3).map(NodeId).find(|node| *node != primary).unwrap();
    // Simulate a partition: remove the node from the world while the other two nodes keep running.
    let kept = world.nodes.remove(&alone).unwrap();
    world.until_in_sync(2);
    world.pass(5_000);
    world.nodes.insert(alone, kept);
    world.not_ready(alone, "no contact with the primary");
}

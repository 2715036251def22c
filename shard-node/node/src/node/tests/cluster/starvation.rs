//! Tests nodes that lack CPU time.

use super::*;

impl World {
    /// Creates a `sync` group with three members, and lets `starved` nodes report stalls. The primary is among them.
    fn with_stalls(starved: u64) -> (Self, NodeId) {
        let (mut world, primary) = World::in_sync_group(Mode::Sync);
        for offset in 0..starved {
            world.send(after(primary, offset), 0, Event::Stalls { length: Duration::from_millis(300) });
        }
        world.pass_active(primary, 700);
        (world, primary)
    }

    /// Lets time pass while reads keep the group active.
    fn pass_active(&mut self, primary: NodeId, ms: u64) {
        for _ in 0..ms / 100 {
            self.begin(primary, get("k", Level::Eventual));
            self.pass(100);
        }
    }
}

fn after(node: NodeId, offset: u64) -> NodeId {
    NodeId((node.0 - 1 + offset) % 3 + 1)
}

#[test]
fn only_a_starved_majority_waits_two_stalls_longer_for_a_silent_backup() {
    for (starved, kept_ms) in [(1, 800), (2, 1_200)] {
        let (mut world, primary) = World::with_stalls(starved);
        world.isolated = Some(after(primary, 2));
        world.pass_active(primary, kept_ms);
        assert_eq!(world.in_sync().len(), 3, "{starved} starved nodes");
        world.pass_active(primary, 500);
        assert_eq!(world.in_sync().len(), 2, "{starved} starved nodes");
    }
}

#[test]
fn an_idle_group_regains_its_timeouts_once_most_stalls_have_ended() {
    let (mut world, primary) = World::with_stalls(3);
    let allowances = |world: &World| {
        let services = world.nodes.values().filter_map(|node| node.replicas.service(GROUP));
        services.filter(|service| service.allows_for_stalls()).count()
    };
    world.pass(2_000);
    assert_eq!((world.quiescent_replicas(), allowances(&world)), (3, 3));

    for (offset, expected) in [(0, 3), (1, 0)] {
        world.send(after(primary, offset), 0, Event::Stalls { length: Duration::ZERO });
        world.pass(100);
        assert_eq!(allowances(&world), expected);
    }
}

//! The primary of five voters has died. Only one surviving voter, the hub, reaches all other survivors, and the hub
//! lacks the last acknowledged write. In `raft`, the hub cannot lead, so the group stalls until the network is
//! repaired. In `paxos`, the hub fetches the write from another voter and leads.

use crate::world::World;
use fulcrum_replication::Options;
use fulcrum_types::{GroupId, Mode, NodeId, Payload};

const NODES: u64 = 5;
/// How long the network stays broken, in milliseconds.
const BROKEN_FOR: u64 = 30_000;

fn primary(world: &World) -> Option<NodeId> {
    let serves = |id: &&NodeId| {
        let status = world.nodes[id].status(world.time);
        status.is_some_and(|s| s.ready && s.lease_left.is_some())
    };
    world.nodes.keys().find(serves).copied()
}

/// Sends a write to the primary every 250 ms, until one is acknowledged. Returns how long that took, in milliseconds.
fn time_to_write(world: &mut World, most: u64) -> Option<u64> {
    let (start, before) = (world.time, world.checks.acknowledged.len());
    while world.time < start + most {
        if let Some(id) = primary(world) {
            world.propose(id, &["after"]);
        }
        world.pass(250);
        if world.checks.acknowledged.len() > before {
            return Some(world.time - start);
        }
    }
    None
}

/// Crashes the primary and partitions the network so that only one survivor, the hub, reaches all others. Returns how
/// long the group then accepted no writes, or `None` if it stalled until the network was repaired.
fn outage(mode: Mode) -> Option<u64> {
    let mut options = Options::new(GroupId(1), NodeId(1), mode);
    options.min_in_sync = 3;
    let mut world = World::new(options, NODES);
    let ids: Vec<NodeId> = world.nodes.keys().copied().collect();
    ids.iter().for_each(|id| world.restart(*id));
    world.pass(8_000);
    let old = primary(&world).expect("the group must have a primary");
    let hub = ids.iter().copied().find(|id| *id != old).expect("five replicas");
    assert_eq!(world.configuration.in_sync.len(), ids.len(), "all replicas must be voters");

    // Disconnect the hub from the primary, so that the hub misses one write.
    world.partitioned.extend([(old, hub), (hub, old)]);
    world.propose(old, &["missed by the hub"]);
    world.settle();
    world.crash(old);
    world.partitioned.clear();
    let spokes: Vec<NodeId> = ids.iter().copied().filter(|id| *id != old && *id != hub).collect();
    for from in &spokes {
        let others = spokes.iter().filter(|to| *to != from);
        world.partitioned.extend(others.map(|to| (*from, *to)));
    }
    let outage = time_to_write(&mut world, BROKEN_FOR);

    // Repair the network. In both modes, the group must accept writes again and must still have the write that the hub
    // missed.
    world.partitioned.clear();
    world.restart(old);
    time_to_write(&mut world, 10_000).expect("the group must accept writes again");
    let state = &world.nodes[&hub].volatile.state;
    let missed = Payload::Command("missed by the hub".into());
    assert!(state.iter().any(|entry| entry.payload == missed), "{mode} lost an acknowledged write");
    assert!(world.checks.broken.is_empty(), "{mode}: {:?}", world.checks.broken);
    outage
}

#[test]
fn raft_stalls_if_only_a_lagging_voter_reaches_the_others() {
    assert_eq!(outage(Mode::Raft), None);
}

#[test]
fn paxos_continues_if_only_a_lagging_voter_reaches_the_others() {
    let outage = outage(Mode::Paxos).expect("the group must continue");
    println!("paxos accepted no writes for {outage} ms");
    assert!(outage <= 3_000, "paxos accepted no writes for {outage} ms");
}

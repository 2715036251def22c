//! Tests a `sync` group of three in which one or two disks revert to older copies. The disk version does not reveal
//! these reversions. Nodes also crash and restart. Acknowledged entries must survive as long as one member of the
//! in-sync set restarts with a disk that has not reverted.

use crate::world::World;
use fulcrum_replication::Options;
use fulcrum_test_support::Rng;
use fulcrum_types::{GroupId, Index, Mode, NodeId};

const SEEDS: u64 = 400;

fn primary(world: &World) -> Option<NodeId> {
    let leads = |id: &&NodeId| world.nodes[id].status(world.time).is_some_and(|s| s.ready);
    world.nodes.keys().find(leads).copied()
}

fn write(world: &mut World, rng: &mut Rng, most: u64) {
    for _ in 0..rng.below(most) {
        if let Some(primary) = primary(world) {
            world.propose(primary, &["x"]);
        }
        world.pass(rng.below(3) * 25);
    }
}

/// Crashes some nodes and restarts them, with up to 750 ms between two restarts.
fn restart_some(world: &mut World, rng: &mut Rng, reverted: &[NodeId]) {
    let mut down: Vec<NodeId> = world.nodes.keys().copied().collect();
    down.retain(|id| reverted.contains(id) || rng.chance(60));
    for id in &down {
        world.crash(*id);
    }
    for id in reverted {
        world.revert_disk(*id, false);
    }
    while !down.is_empty() {
        let next = down.swap_remove(rng.below(down.len() as u64) as usize);
        world.restart(next);
        world.pass(rng.below(4) * 250);
    }
}

fn run(seed: u64) -> Result<(), String> {
    let mut rng = Rng::new(seed);
    let mut options = Options::new(GroupId(1), NodeId(1), Mode::Sync);
    options.retain_bytes = 100 + rng.below(2_000) as usize;
    let mut world = World::new(options, 3);
    for id in 1..=3 {
        world.restart(NodeId(id));
    }
    world.pass(600);
    write(&mut world, &mut rng, 10);
    let intact = NodeId(1 + rng.below(3));
    let mut reverted: Vec<NodeId> = world.nodes.keys().copied().filter(|id| *id != intact).collect();
    reverted.iter().for_each(|id| world.copy_disk(*id));
    if rng.chance(30) {
        // Begin a new epoch, so that the disk copies belong to an older epoch.
        if let Some(old) = primary(&world) {
            world.crash(old);
            world.pass(3_000);
            world.restart(old);
            world.pass(2_000);
        }
    }
    write(&mut world, &mut rng, 10);
    // Usually revert only one of the two copied disks. If the third node (`intact`) is outside the in-sync set, always
    // revert only one, so that one member keeps its current disk.
    if rng.chance(60) || !world.configuration.is_in_sync(intact) {
        reverted.remove(rng.below(2) as usize);
    }
    restart_some(&mut world, &mut rng, &reverted);
    world.pass(15_000);
    let before = world.checks.acknowledged.len();
    let leader = primary(&world).ok_or("no primary after 15 s")?;
    world.propose(leader, &["last"]);
    world.pass(1_000);
    if let Some(broken) = world.checks.broken.first() {
        return Err(broken.clone());
    }
    if world.checks.acknowledged.len() == before {
        return Err("writes are not acknowledged after 15 s".into());
    }
    let history: Vec<_> = world.nodes[&leader].volatile.history_to(Index(u64::MAX)).collect();
    let lost = |at: &&(Index, _)| !history.iter().any(|e| (e.position.index, e.position.epoch) == **at);
    match world.checks.acknowledged.keys().find(lost) {
        Some(lost) => Err(format!("the acknowledged entry {lost:?} is lost")),
        None => Ok(()),
    }
}

fn search(seeds: u64) {
    let failed: Vec<String> =
        (1..=seeds).filter_map(|seed| run(seed).err().map(|why| format!("seed {seed}: {why}"))).collect();
    assert!(failed.is_empty(), "{} of {seeds} seeds:\n{}", failed.len(), failed.join("\n"));
}

#[test]
#[ignore = "long search"]
fn long_search_acknowledged_entries_survive_older_copies_of_disks() {
    search(SEEDS);
}

#[test]
fn acknowledged_entries_survive_older_copies_of_disks_in_a_few_seeds() {
    search(5);
}

#[test]
fn restarted_members_replace_one_with_a_longer_log_and_a_hanging_disk() {
    let mut world = World::new(Options::new(GroupId(1), NodeId(1), Mode::Sync), 3);
    (1..=3).for_each(|id| world.restart(NodeId(id)));
    world.pass(600);
    let old = primary(&world).unwrap();
    let backups = Vec::from_iter(world.nodes.keys().copied().filter(|id| *id != old));
    backups.iter().for_each(|id| world.crash(*id));
    world.propose(old, &["unacknowledged"]);
    world.pass(25);

    world.crash(old);
    world.restart(old);
    world.pass(100);
    world.nodes.get_mut(&old).unwrap().stalled = true;
    world.pass(100);
    backups.iter().for_each(|id| world.restart(*id));
    world.pass(10_000);

    assert!(primary(&world).is_some_and(|new| new != old), "{:?}", world.configuration);
    assert!(world.checks.broken.is_empty(), "{:?}", world.checks.broken);
}

/// Repeats this file's seeded runs with the planted bug `TrustOldCopy`. At least one run must lose acknowledged entries
/// or fail to recover.
#[cfg(planted)]
#[test]
#[ignore = "long search"]
fn long_search_the_check_finds_a_replica_that_trusts_an_older_copy() {
    let _active = fulcrum_types::planted::activate("TrustOldCopy");
    let found = (1..=SEEDS).any(|seed| std::panic::catch_unwind(|| run(seed)).map_or(true, |result| result.is_err()));
    assert!(found, "{SEEDS} seeds do not find the planted bug");
}

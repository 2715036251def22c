//! Tests runs in which tables become unreadable, in addition to the other faults. The damage has its own random
//! numbers. `DAMAGE_SEEDS` sets the number of seeds per mode, and `DAMAGE_TRACE` prints all events.

use crate::searches::{in_mode, keep_whole_logs};
use fulcrum_sim_nodes::checks::recovery::finish;
use fulcrum_sim_nodes::environment::rng::Rng;
use fulcrum_sim_nodes::environment::time::{MS, SEC};
use fulcrum_sim_nodes::faults::Fault;
use fulcrum_sim_nodes::plan::features::Features;
use fulcrum_sim_nodes::plan::{GroupPlan, Plan};
use fulcrum_sim_nodes::world::World;
use fulcrum_storage::{GroupStore, OpenedGroup, Space, StateKind, Store, state_key};
use fulcrum_types::{Fsync, GroupId, Mode, NodeId};
use std::sync::Arc;

/// A plan in which an intact replica can always catch up from the log of a damaged one.
fn plan(seed: u64, mode: Mode) -> Plan {
    let mut plan = Plan::of(seed, in_mode(mode).with_only(Features::default()));
    plan.faults.retain(|fault| *fault != Fault::Wipe);
    keep_whole_logs(&mut plan);
    plan
}

fn on_disk(world: &World, node: NodeId, group: GroupId) -> OpenedGroup {
    let (backend, _) = world.hosts[&node].disk.survivor().open(Arc::new(|_| {}));
    GroupStore::open(&Store::new(Box::new(backend)), group).unwrap()
}

/// Makes a record of any replica but the first unreadable. Returns false if that could leave no complete copy.
fn damage(world: &World, group: &GroupPlan, random: &mut Rng) -> bool {
    let Some(victim) = random.pick(&group.replicas[1..]) else { return false };
    let intact_end = on_disk(world, group.replicas[0], group.group).storage.last();
    if group.replicas.iter().any(|node| on_disk(world, *node, group.group).base.position.index > intact_end) {
        return false;
    }

    // Without its applied position, a state cannot be opened.
    let generation = on_disk(world, victim, group.group).storage.generation();
    let key = match random.below(group.keys.len() as u64 + 1) as usize {
        0 => state_key(group.group, generation, StateKind::Applied, &[]),
        number => state_key(group.group, generation, StateKind::Value, &group.keys[number - 1]),
    };
    world.hosts[&victim].disk.damage(Space::State, key, random.percent(50));
    true
}

fn is_repaired(world: &World) -> bool {
    let mut nodes = world.hosts.values().filter_map(|host| host.node.as_ref());
    world.hosts.values().all(|host| host.disk.scrub() == 0) && nodes.all(|node| node.status().damaged.is_empty())
}

/// Returns the number of damaged records, or the failure.
fn run(seed: u64, mode: Mode) -> Result<u64, String> {
    let mut world = World::new(plan(seed, mode), std::env::var_os("DAMAGE_TRACE").is_some());
    if world.plan.fsync != Fsync::Always {
        // A crash could cost the intact replica its writes.
        return Ok(0);
    }

    let mut random = Rng::new(!seed);
    let mut damaged = 0;
    world.begin();
    while world.now < world.plan.safety_phase && world.failure.is_none() {
        world.run_until(world.now + random.skewed(10 * MS, 3 * SEC));
        let group = &world.plan.groups[random.index(world.plan.groups.len())];
        damaged += u64::from(damage(&world, group, &mut random));
    }

    world.heal();
    world.wait("progress (repairs)", world.now + world.plan.recovery_limit, is_repaired);
    finish(&mut world);
    world.failure.map_or(Ok(damaged), |failure| Err(format!("seed {seed} of {mode}: {failure:?}")))
}

#[test]
#[ignore = "long search"]
fn long_search_every_repair_ends_and_loses_nothing() {
    let seeds = std::env::var("DAMAGE_SEEDS").map_or(8, |count| count.parse().unwrap());
    let runs = [Mode::Sync, Mode::Raft, Mode::Paxos].map(|mode| (1..=seeds).map(move |seed| run(seed, mode)));
    let results: Vec<_> = runs.into_iter().flatten().collect();

    let failures: Vec<_> = results.iter().filter_map(|result| result.as_ref().err()).collect();
    assert!(failures.is_empty(), "{failures:#?}");
    let damaged: u64 = results.iter().flatten().sum();
    assert!(damaged > results.len() as u64, "only {damaged} records were damaged");
}

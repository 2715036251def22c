//! Measures what one fault costs a group of three nodes. Random runs check the guarantees, but not these amounts.

use fulcrum_sim_nodes::checks::recovery::finish;
use fulcrum_sim_nodes::environment::time::{MS, SEC, Time};
use fulcrum_sim_nodes::plan::features::Feature;
use fulcrum_sim_nodes::plan::zones::with_default_timers;
use fulcrum_sim_nodes::plan::{Plan, PlanOptions, Workload};
use fulcrum_sim_nodes::world::World;
use fulcrum_types::{GroupId, Mode, NodeId};

const GROUP: GroupId = GroupId(1);

/// Starts a cluster of three nodes without random faults, and lets it serve for two seconds. Only the test itself
/// causes faults.
fn world(mode: Mode, change: impl FnOnce(&mut Plan)) -> World {
    let options = PlanOptions::scripted(Workload::SingleKeys, mode);
    let fits = |plan: &Plan| {
        plan.nodes.len() == 3
            && plan.groups.len() == 1
            && plan.groups[0].replicas.len() == 3
            && (mode == Mode::Async || plan.options.min_in_sync == 2)
            && plan.options.waiting_max > 100
    };
    let mut plan = (1..).map(|seed| Plan::of(seed, options)).find(fits).unwrap();
    plan.iteration_stall_ppm = 0;
    change(&mut plan);
    let mut world = World::new(plan, false);
    world.begin();
    world.run_until(2 * SEC);
    // Wait until all replicas are in sync. `raft` and `paxos` groups can take longer, because they add their voters one
    // at a time.
    world.wait("start", 10 * SEC, World::is_settled);
    assert_eq!(world.failure, None);
    world
}

fn primary(world: &World) -> NodeId {
    world.newest_configuration(GROUP).primary.unwrap()
}

/// Ends all faults and runs all checkers. Returns the number of acknowledged writes that were lost. Loss certificates
/// list all of these writes.
fn end_and_check(mut world: World) -> u64 {
    let lost = finish(&mut world);
    assert_eq!(world.failure, None);
    lost
}

/// Like [`world`], with the product's timers and the same delay on every link.
fn world_with_delay(mode: Mode, one_way: (Time, Time), quiescence: bool) -> World {
    world(mode, |plan| {
        plan.options = with_default_timers(&plan.options);
        plan.tick = 25 * MS;
        plan.load.timeout = 3 * SEC;
        if quiescence {
            plan.features.insert(Feature::IdleClients);
        }
        (plan.load.processes, plan.load.sessions, plan.load.think_max, plan.load.value_max) = (2, 1, 120 * MS, 16);
        (plan.quality.delay_min, plan.quality.delay_max) = one_way;
        (plan.store_quality.delay_max, plan.disk.sync_min, plan.disk.sync_max) = (5 * MS, MS, 3 * MS);
    })
}

/// Kills the primary, and returns the time until its successor is ready.
fn failover_time(world: &mut World) -> Time {
    let old = primary(world);
    let killed = world.now;
    world.power_off(old, SEC);
    world.close_connections_to(old);
    let serves =
        |world: &World, node: &NodeId| *node != old && world.status(GROUP, *node).is_some_and(|status| status.ready);
    while !world.plan.nodes.iter().any(|node| serves(world, node)) {
        assert!(world.now < killed + 5 * SEC && world.failure.is_none(), "no failover: {:?}", world.failure);
        world.run_until(world.now + 5 * MS);
    }
    world.now - killed
}

#[test]
#[ignore = "slow"]
fn every_failover_after_a_killed_process_takes_less_than_350_ms() {
    for mode in [Mode::Sync, Mode::Raft, Mode::Paxos] {
        for quiescence in [false, true] {
            let mut world = world_with_delay(mode, (MS / 10, MS), quiescence);
            for _ in 0..3 {
                world.run_until(world.now + 3_170 * MS);
                let took = failover_time(&mut world);
                assert!(took < 350 * MS, "{mode}, quiescence {quiescence}: {} ms", took / MS);
            }
            assert_eq!(end_and_check(world), 0);
        }
    }
}

#[test]
fn far_replicas_keep_their_lease_become_quiescent_and_elect_a_successor() {
    for mode in [Mode::Sync, Mode::Raft, Mode::Paxos] {
        let mut world = world_with_delay(mode, (70 * MS, 95 * MS), true);
        world.run_until(world.now + 2 * SEC);
        let old = primary(&world);
        let mut quiescent = 0;
        let mut leased = 0;
        world.has_load = false;
        for _ in 0..600 {
            world.run_until(world.now + 10 * MS);
            let host = world.hosts.get_mut(&old).unwrap();
            let now = host.now(world.now);
            let node = host.node.as_mut().unwrap();
            node.update_quiescent(now);
            quiescent += node.status().quiescent;
            leased += usize::from(node.group_status(GROUP, now).unwrap().lease_left.is_some());
        }
        // A primary that resumes ignores the acknowledgements of node heartbeats that are still in flight. At this
        // distance, each of the up to three resumptions can interrupt the lease for one round trip.
        assert!(leased >= 540, "{mode}: a lease at only {leased} of 600 checks");
        assert!(quiescent > 400, "{mode}: quiescent at only {quiescent} of 600 checks");
        let epoch = world.newest_configuration(GROUP).epoch;
        let took = failover_time(&mut world);
        assert!(took < 1_800 * MS, "{mode}: {} ms", took / MS);
        assert_eq!(world.newest_configuration(GROUP).epoch, epoch.next(), "{mode}: an election failed");
    }
}

//! In the ordered modes, each increment counts exactly once, although faults make its client repeat it.

use bytes::Bytes;
use fulcrum_sim_nodes::environment::time::{MS, SEC, WALL_ORIGIN_MS};
use fulcrum_sim_nodes::plan::features::Features;
use fulcrum_sim_nodes::plan::{Plan, PlanOptions, Profile};
use fulcrum_sim_nodes::run::situations::Situation;
use fulcrum_sim_nodes::world::World;
use fulcrum_types::{
    ClientId, Fsync, IdempotencyKey, Mode, Mutation, Operation, Participant, Sequence, WriteOp, WriteOutcome,
    WriteRequest,
};
use std::time::Duration;

const INCREMENTS: u64 = 25;

/// Starts a cluster with random faults, at least three replicas, and no other clients.
fn world(mode: Mode, first_seed: u64) -> World {
    let options = PlanOptions::default().in_mode(mode).in_profile(Profile::Swarm).with_only(Features::default());
    let fits = |plan: &Plan| {
        plan.groups[0].replicas.len() >= 3
            && plan.fsync == Fsync::Always
            && plan.limits(plan.groups[0].group).retention >= Duration::from_secs(600)
    };
    let plan = (first_seed..).map(|seed| Plan::of(seed, options)).find(fits).unwrap();
    let mut world = World::new(plan, false);
    world.has_load = false;
    world.begin();
    world
}

/// Repeats the increment with this number until it is answered. It adds its own number.
fn increment(world: &mut World, number: u64) -> WriteOutcome {
    let key = IdempotencyKey {
        client: ClientId(1),
        sequence: Sequence(number),
        issued_at_ms: WALL_ORIGIN_MS,
        low_water: Sequence(1),
    };
    let plan = &world.plan.groups[0];
    let to = Participant::new(plan.keyspace, plan.group);
    let op = WriteOp::new(Bytes::clone(&plan.keys[0]), Mutation::increment(number as i64));
    let operation = Operation::Write(vec![WriteRequest::new(Some(key), vec![op])]);
    for _ in 0..20 {
        if let Some(Ok(answered)) = world.call_group_from_script(to, operation.clone()) {
            return answered.answer.written().unwrap()[0].clone();
        }
        assert_eq!(world.failure, None);
        world.run_until(world.now + 100 * MS);
    }
    panic!("seed {}: increment {number} is not answered", world.plan.seed);
}

#[test]
#[ignore = "slow"]
fn repeated_increments_count_once_across_failovers() {
    let runs = [Mode::Sync, Mode::Raft, Mode::Paxos].map(|mode| [(mode, 1), (mode, 100)]);
    for (mode, first_seed) in runs.into_iter().flatten() {
        let mut world = world(mode, first_seed);
        let mut outcomes = Vec::new();
        for number in 1..=INCREMENTS {
            outcomes.push(increment(&mut world, number));
            if let (0, Some(primary)) = (number % 8, world.primaries().values().next()) {
                world.power_off(*primary, SEC);
            }
            world.run_until(world.now + 50 * MS);
        }
        world.heal();
        for (number, first) in (1..).zip(outcomes) {
            let sum: i64 = (1..=number as i64).sum();
            let is_exact = matches!(first, WriteOutcome::Incremented { value, .. } if value == sum);
            assert!(is_exact, "{mode}, seed {}: {first:?} instead of {sum}", world.plan.seed);
            assert_eq!(increment(&mut world, number), first, "{mode}, seed {}", world.plan.seed);
        }
        let sum: i64 = (1..=INCREMENTS as i64 + 1).sum();
        let last = increment(&mut world, INCREMENTS + 1);
        assert!(matches!(last, WriteOutcome::Incremented { value, .. } if value == sum));
        assert!(world.record.coverage.times(Situation::Takeover) > 2, "{mode}: too few failovers");
    }
}

//! Groups that elect their primary by votes.

use super::*;

fn elections(world: &World) -> usize {
    let started = |(_, o): &&(NodeId, Observation)| matches!(o, Observation::ElectionStarted { .. });
    world.observed.iter().filter(started).count()
}

#[test]
fn a_majority_acknowledges_writes_and_elects_the_next_primary() {
    let (mut world, old) = World::in_sync_group(Mode::Raft);
    let written = world.ask(old, write(vec![put("a", "1")])).unwrap();
    assert!(written.receipt.acknowledged_by.len() >= 2);
    assert_eq!(written.receipt.achieved, Level::Linearizable);
    world.crash(old);
    world.observed.clear();
    let new = world.primary();
    assert_ne!(new, old);
    assert!(elections(&world) > 0, "{:?}", world.observed);
    let (value, receipt) = world.read(new, "a", Level::Linearizable);
    assert_eq!((value, receipt.role), (Some(b"1".to_vec()), Role::Primary));
    assert!(world.ask(new, write(vec![put("a", "2")])).is_ok());
    let phases = world.observed.iter().find_map(|(_, o)| match o {
        Observation::FirstAcknowledgement { phases, .. } => Some(*phases),
        _ => None,
    });
    assert!(phases.is_some_and(|phases| phases.detect >= Duration::from_secs(1)), "{phases:?}");
}

#[test]
fn a_replica_without_a_majority_rejects_requests_with_the_reason() {
    let (mut world, primary) = World::in_sync_group(Mode::Raft);
    let others: Vec<NodeId> = (1..=3).map(NodeId).filter(|node| *node != primary).collect();
    others.iter().for_each(|node| world.crash(*node));
    let lost = world.ask(primary, write(vec![put("a", "1")])).unwrap_err();
    assert_eq!(lost.code(), "UNKNOWN", "the write was in the log: {lost}");

    world.pass(3_000);
    let no_majority = RequestError::NoMajority { group: GROUP, have: 1, need: 2 };
    let refused = world.ask(primary, write(vec![put("a", "2")]));
    assert_eq!(refused, Err(no_majority.clone()));
    let refused = world.ask(primary, get("a", Level::Linearizable));
    assert_eq!(refused, Err(no_majority));
    let changes = |world: &World| -> Vec<Vec<NodeId>> {
        let changes = world.observed.iter().filter_map(|(_, o)| match o {
            Observation::MajorityChanged { missing, .. } => Some(missing.clone()),
            _ => None,
        });
        changes.collect()
    };
    assert_eq!(changes(&world), std::slice::from_ref(&others));

    world.start(others[0]);
    // Allow time for the restarted voter to recover. It first waits to hear from the voter that is still down, because
    // its own disk could be an older copy.
    world.pass(6_000);
    let led = world.primary();
    assert!(world.ask(led, write(vec![put("a", "3")])).is_ok());
    assert_eq!(changes(&world).last(), Some(&Vec::new()));
}

#[test]
fn the_detect_phase_of_a_re_elected_primary_excludes_its_previous_term() {
    let (mut world, primary) = World::in_sync_group(Mode::Raft);
    world.pass(30_000);
    let others: Vec<NodeId> = (1..=3).map(NodeId).filter(|node| *node != primary).collect();
    others.iter().for_each(|node| world.crash(*node));
    // Only the primary has this entry, so it does not vote for another replica.
    world.ask(primary, write(vec![put("a", "1")])).unwrap_err();
    world.pass(3_000);
    world.observed.clear();
    world.start(others[0]);
    world.pass(6_000);
    assert_eq!(world.primary(), primary);
    let detect = world.observed.iter().find_map(|(_, o)| match o {
        Observation::TookOver { phases, .. } => Some(phases.detect),
        _ => None,
    });
    assert!(detect.unwrap() < Duration::from_secs(15), "{detect:?}");
}

#[test]
fn a_transfer_is_reported_as_planned_and_a_failover_is_not() {
    let (mut world, primary) = World::in_sync_group(Mode::Raft);
    world.observed.clear();
    world.inbox.push_back((primary, Event::HandOver { group: GROUP, to: None }));
    world.pass(3_000);
    let successor = world.primary();
    world.crash(successor);
    world.pass(6_000);
    let planned = world.observed.iter().filter_map(|(_, observation)| match observation {
        Observation::TookOver { phases, .. } => Some(phases.is_planned),
        _ => None,
    });
    assert_eq!(planned.collect::<Vec<_>>(), [true, false]);
}

#[test]
fn a_backup_with_a_primary_does_not_miss_the_other_backups() {
    let (mut world, primary) = World::in_sync_group(Mode::Raft);
    world.pass(10_000);
    assert_eq!(world.primary(), primary);
    let changed = |(_, o): &(NodeId, Observation)| matches!(o, Observation::MajorityChanged { .. });
    assert!(!world.observed.iter().any(changed), "{:?}", world.observed);
}

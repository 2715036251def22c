//! Reads, writes and failovers of a group with three replicas.

use super::*;

#[test]
fn a_write_is_read_at_every_level_on_every_replica() {
    let (mut world, primary) = World::in_sync_group(Mode::Sync);
    let written = world.ask(primary, write(vec![put("a", "1")])).unwrap();
    assert_eq!(written.receipt.acknowledged_by.len(), 3);
    let seen = written.receipt.position();
    world.pass(300);
    let (value, receipt) = world.read(primary, "a", Level::Linearizable);
    assert_eq!((value, receipt.basis, receipt.rounds), (Some(b"1".to_vec()), StalenessBasis::Lease, 0));
    for node in (1..=3).map(NodeId) {
        let level = Level::Bounded(Duration::from_secs(1));
        let (value, receipt) = world.read(node, "a", level);
        assert_eq!((value, receipt.achieved), (Some(b"1".to_vec()), level));
        let query = Query::get(vec!["a".into()]);
        let session = ReadRequest { seen: Some(seen), ..ReadRequest::new(Level::Session, query) };
        let answered = world.ask(node, Operation::Read(session)).unwrap();
        assert!(answered.receipt.index >= seen.index);
        if node != primary {
            let refused = world.ask(node, get("a", Level::Linearizable));
            assert_eq!(refused, Err(RequestError::NotPrimary { hint: Some(primary) }));
        }
    }
    world.assert_equal_replicas();
}

#[test]
fn a_failover_keeps_acknowledged_writes_and_reports_its_phases() {
    let (mut world, old) = World::in_sync_group(Mode::Sync);
    let written = world.ask(old, write(vec![put("a", "1")])).unwrap();
    world.crash(old);
    world.observed.clear();
    let new = world.primary();
    assert_ne!(new, old);
    let (value, receipt) = world.read(new, "a", Level::Linearizable);
    assert_eq!(value, Some(b"1".to_vec()));
    assert!(receipt.epoch >= written.receipt.epoch);
    assert!(world.ask(new, write(vec![put("b", "2")])).is_ok());
    let phases: Vec<FailoverPhases> = world
        .observed
        .iter()
        .filter_map(|(_, o)| match o {
            Observation::FirstAcknowledgement { phases, .. } => Some(*phases),
            _ => None,
        })
        .collect();
    assert_eq!(phases.len(), 1, "{:?}", world.observed);
    assert!(phases[0].detect >= Duration::from_millis(500), "{phases:?}");
    world.start(old);
    world.until_in_sync(3);
    world.pass(500);
    world.assert_equal_replicas();
    assert!(
        world.nodes.values().all(|node| node.certificates().unwrap().is_empty()),
        "a sync group must not create loss certificates"
    );
}

#[test]
fn an_emptied_replica_is_rebuilt_and_a_retry_is_not_applied_twice() {
    let (mut world, primary) = World::in_sync_group(Mode::Sync);
    let key = IdempotencyKey {
        client: ClientId(7),
        sequence: Sequence(1),
        issued_at_ms: at(world.ms).wall_ms,
        low_water: Sequence(1),
    };
    let once = Operation::Write(vec![WriteRequest::new(
        Some(key),
        vec![WriteOp { condition: Condition::Absent, ..put("a", "1") }],
    )]);
    let first = world.ask(primary, once.clone()).unwrap();
    let backup = (1..=3).map(NodeId).find(|node| *node != primary).unwrap();
    world.crash(backup);
    world.disks.insert(backup, MemoryDisk::new());
    world.start(backup);
    world.pass(3000);
    world.until_in_sync(3);
    let again = world.ask(primary, once).unwrap();
    assert_eq!(again.answer, first.answer);
    let slot = fulcrum_cluster::slot_of(b"a", Default::default());
    let found = world.ask(primary, Operation::Outcome { key, slot }).unwrap();
    let outcomes = first.answer.written().unwrap().to_vec();
    assert_eq!(found.answer, Answer::Outcome(RecordedOutcome::Known(outcomes)));
    let place = |receipt: &Receipt| (receipt.epoch, receipt.index);
    assert_eq!(
        place(&found.receipt),
        place(&first.receipt),
        "the receipt must name the position of the original write"
    );
    assert!(again.receipt.index > found.receipt.index, "the retry must report a later index");
    world.pass(500);
    world.assert_equal_replicas();
}

#[test]
fn an_async_failover_records_what_it_lost() {
    let (mut world, old) = World::in_sync_group(Mode::Async);
    assert!(world.ask(old, write(vec![put("a", "1")])).is_ok());
    world.pass(200);
    // The backups never receive this write: the messages are lost with the primary.
    let request = group_request(write(vec![put("lost", "1")]));
    world.iterate(old, Event::Request { id: RequestId(9_999), request });
    while let Some(done) = world.disks[&old].complete() {
        world.iterate(old, Event::BatchDone(done));
    }
    world.inbox.clear();
    let lost = world.replies.remove(&9_999).expect("the primary must acknowledge the write alone").unwrap();
    world.crash(old);
    let new = world.primary();
    assert_eq!(world.read(new, "lost", Level::Session).0, None);
    let seen = lost.receipt.position();
    let follows =
        Operation::Write(vec![WriteRequest { seen: Some(seen), ..WriteRequest::new(None, vec![put("b", "1")]) }]);
    assert_eq!(world.ask(new, follows).unwrap_err().code(), "HISTORY_LOST");
    let opened = world.nodes[&new].certificates().unwrap();
    assert!(
        opened.iter().any(|c| c.opening.is_some() && c.diverged.is_empty()),
        "expected a certificate without diverged entries: {opened:?}"
    );
    world.start(old);
    assert_eq!(world.nodes[&old].certificates_version().1, 0);
    world.until_in_sync(3);
    assert!(world.nodes[&old].certificates_version().1 > 0);
    let reported = world.nodes[&old].certificates().unwrap();
    let entries: Vec<_> = reported.iter().flat_map(|c| &c.diverged).flat_map(|d| &d.entries).collect();
    assert!(entries.iter().any(|e| e.position == seen), "{reported:?}");
    world.pass(500);
    world.assert_equal_replicas();
}

#[test]
fn a_planned_transfer_takes_less_than_500_ms_and_loses_nothing() {
    let (mut world, old) = World::in_sync_group(Mode::Sync);
    world.ask(old, write(vec![put("a", "1")])).unwrap();
    let before = world.ms;
    world.inbox.push_back((old, Event::Drain));
    world.settle();
    for _ in 0..100 {
        if world.configuration.primary != Some(old) {
            break;
        }
        world.pass(20);
    }
    let new = world.primary();
    assert!(new != old && world.ms - before < 500, "took {} ms", world.ms - before);
    assert_eq!(world.read(new, "a", Level::Linearizable).0, Some(b"1".to_vec()));
}

//! Pins without a pause, and the scopes of cuts.

use super::*;
use fulcrum_types::LastTransaction::{NoneInKeysAfter, Unresolved};

fn range(start: &'static str, end: &'static str) -> CutScope {
    CutScope::Range(KeyRange::new(start, end))
}

fn pin_step(reader: u64, retention: CutRetention, scope: CutScope) -> Operation {
    Operation::Cut(CutOperation::Step(CutStep::Pin(Box::new(CutPin { reader: CutId(reader), retention, scope }))))
}

impl World {
    fn in_version(version: ClusterVersion) -> (Self, NodeId) {
        let (mut world, primary) = World::settled();
        world.upgrade_to(version);
        (world, primary)
    }

    fn pin_for_read(&mut self, reader: u64, scope: CutScope) -> PinnedGroup {
        let primary = self.primary();
        match self.ask(primary, pin_step(reader, CutRetention::WholeReads, scope)).unwrap().answer {
            Answer::Cut(CutAnswer::Pinned(pinned)) => pinned,
            other => panic!("{other:?}"),
        }
    }

    /// Returns whether a key has a value in a pin.
    fn is_in_pin(
        &mut self,
        node: NodeId,
        reader: u64,
        pin: PinnedGroup,
        key: &'static str,
    ) -> Result<bool, RequestError> {
        let groups = [(GROUP, GroupCut { position: pin.position, committed: Vec::new() })].into();
        let token = SnapshotToken { id: CutId(reader), map_version: MapVersion(1), groups };
        match self.ask(node, Operation::Cut(token.read(GROUP, None, Query::get(vec![key.into()])).unwrap()))?.answer {
            Answer::Values(values) => Ok(values[0].is_some()),
            other => panic!("{other:?}"),
        }
    }

    /// Returns on how many replicas a pin has the first key, and lacks the second.
    fn replicas_with_pin(&mut self, reader: u64, pin: PinnedGroup, [earlier, later]: [&'static str; 2]) -> usize {
        self.pass(200);
        let nodes = Vec::from_iter(self.nodes.keys().copied());
        let has_pin = |node: &&NodeId| {
            [earlier, later].map(|key| self.is_in_pin(**node, reader, pin, key)) == [Ok(true), Ok(false)]
        };
        nodes.iter().filter(has_pin).count()
    }
}

#[test]
fn all_replicas_pin_in_version_3_and_only_the_primary_before() {
    for (version, replicas) in [(ClusterVersion::THIRD, 3), (ClusterVersion::SECOND, 1)] {
        let (mut world, primary) = World::in_version(version);
        let written = world.ask(primary, write(vec![put("a", "1")])).unwrap().receipt.index;
        let pins = [1, 2].map(|reader| world.pin_for_read(reader, CutScope::ALL));
        assert_eq!(pins[0].position.index == written, replicas == 1, "only a replicated pin has an entry");
        world.ask(primary, write(vec![put("b", "1")])).unwrap();
        for (reader, pin) in (1..).zip(pins) {
            assert_eq!(world.replicas_with_pin(reader, pin, ["a", "b"]), replicas);
        }
        let for_client = world.ask(primary, pin_step(3, CutRetention::State, CutScope::ALL));
        assert_eq!(for_client.is_ok(), replicas == 3, "a client's snapshot must survive a failover");
    }
}

#[test]
fn a_primary_with_a_full_disk_pins_a_whole_read_alone() {
    let (mut world, primary) = World::in_version(ClusterVersion::THIRD);
    world.ask(primary, write(vec![put("a", "1")])).unwrap();
    world.disks[&primary].set_capacity(world.nodes[&primary].context.io.store.reserve_bytes() / 4);
    world.pass(200);
    let pin = world.pin_for_read(1, CutScope::ALL);
    assert_eq!(world.replicas_with_pin(1, pin, ["a", "b"]), 1);
    let refused = world.ask(primary, pin_step(2, CutRetention::State, CutScope::ALL)).unwrap_err();
    assert!(refused.to_string().contains("almost full"), "{refused}");
}

#[test]
fn a_pin_and_a_pause_report_the_transactions_of_their_scope() {
    let (mut world, primary) = World::in_version(ClusterVersion::THIRD);
    let committed = world.ask(primary, transact(world.id(1), part(&[], &[("b", "1")]))).unwrap().receipt.index;
    assert!(is_prepared(world.ask(primary, prepare(world.id(2), part(&[], &[("t", "1")])))));

    let expected =
        [(range("a", "c"), NoneInKeysAfter(committed)), (range("c", "u"), Unresolved), (CutScope::Settled, Unresolved)];
    for (id, (scope, last)) in (1..).zip(expected) {
        assert_eq!(world.pin_for_read(id, scope.clone()).last_transaction, last, "{scope:?}");
        let pause = CutPause::of_backup(CutId(10 + id), Duration::from_millis(1));
        let step = Operation::Cut(CutOperation::Step(CutStep::PauseFor(Box::new((pause, scope)))));
        let Answer::Cut(CutAnswer::Paused(paused)) = world.ask(primary, step).unwrap().answer else {
            panic!("no pause")
        };
        assert_eq!(paused.prepared.len(), usize::from(last == Unresolved));
    }
}

#[test]
fn a_settled_pin_fails_only_the_keys_of_a_transaction_that_is_long_in_doubt() {
    let (mut world, primary) = World::in_version(ClusterVersion::THIRD);
    let id = world.id(1);
    assert!(is_prepared(world.ask(primary, prepare(id, part(&[], &[("t", "1")])))));
    world.pass(3_100);
    let pin = world.pin_for_read(1, CutScope::Settled);
    assert_ne!(pin.last_transaction, Unresolved);

    // The pin never sees the resolve.
    world.ask(primary, commit(id)).unwrap();
    assert_eq!(world.is_in_pin(primary, 1, pin, "a"), Ok(false));
    assert_eq!(world.is_in_pin(primary, 1, pin, "t"), Err(RequestError::Locked { by: id }));
}

#[test]
fn a_burst_of_readers_gets_only_the_pins_that_the_primary_has_taken() {
    let (mut world, primary) = World::in_version(ClusterVersion::THIRD);
    let requests = Vec::from_iter(
        (0..200).map(|reader| world.begin(primary, pin_step(reader, CutRetention::State, CutScope::ALL))),
    );
    world.pass(200);
    let is_pinned =
        |request| matches!(world.reply(request).unwrap().unwrap().answer, Answer::Cut(CutAnswer::Pinned(_)));
    let pinned = Vec::from_iter(requests.into_iter().map(is_pinned));
    assert_eq!(pinned, Vec::from_iter((0..200).map(|reader| reader < 128)));
}

#[cfg(planted)]
#[test]
fn the_planted_bugs_of_pins_are_found() {
    let tests: [(&str, fn()); 3] = [
        ("PinIgnoresIntents", a_pin_and_a_pause_report_the_transactions_of_their_scope),
        ("PinReportsOtherRange", a_pin_and_a_pause_report_the_transactions_of_their_scope),
        ("OmittedIntentReadsAsAborted", a_settled_pin_fails_only_the_keys_of_a_transaction_that_is_long_in_doubt),
    ];
    for (bug, test) in tests {
        let _active = fulcrum_types::planted::activate(bug);
        assert!(std::panic::catch_unwind(test).is_err(), "{bug}");
    }
}

//! Prepares that name only the home group and a digest of the plan.

use super::lock_waits::changed;
use super::votes::{all, answer_calls};
use super::*;

fn with_list(id: TransactionId, participants: &[Participant]) -> Operation {
    prepare_among(id, elsewhere(), participants, part(&[], &[("a", "1")]))
}

fn with_digest(id: TransactionId, participants: &[Participant]) -> Operation {
    let purpose = LockPurpose::VoteByDigest(PlanDigest::of(participants));
    changed(with_list(id, participants), |request| request.purpose = purpose)
}

fn finalize(world: &mut World, primary: NodeId) {
    let mut upgraded = map(world.options.clone()).with_version(MapVersion(2));
    upgraded.cluster_version = ClusterVersion::SECOND;
    world.inbox.push_back((primary, Event::Map(Arc::new(upgraded))));
    world.pass(200);
}

#[test]
fn a_group_accepts_a_digest_only_after_its_upgrade() {
    let (mut world, primary) = World::settled();
    let id = world.id(1);
    let before = world.checksums();
    assert_eq!(world.ask(primary, with_digest(id, &all())), Err(RequestError::NotReady));
    assert_eq!(world.checksums(), before, "the log must not contain the digest");

    finalize(&mut world, primary);
    let at_home = changed(with_digest(id, &all()), |request| request.home = here());
    assert!(matches!(world.ask(primary, at_home), Err(RequestError::Invalid { .. })));
    assert!(is_prepared(world.ask(primary, with_digest(id, &all()))));
    let pending = world.pending(primary);
    assert_eq!((pending[0].home, &pending[0].participants[..]), (elsewhere(), &[][..]));
}

#[test]
fn a_yes_covers_both_forms_of_its_plan_and_no_plan_after_a_split() {
    let after_split = [here(), elsewhere(), Participant::new(KEYSPACE, 79)];
    for first in [with_list, with_digest] {
        let (mut world, primary) = World::settled();
        finalize(&mut world, primary);
        let id = world.id(1);
        let yes = answer_of(world.ask(primary, first(id, &all())));
        for repeated in [with_list, with_digest] {
            assert_eq!(answer_of(world.ask(primary, repeated(id, &all()))), yes);
            assert_eq!(world.ask(primary, repeated(id, &after_split)), Err(RequestError::SlotMoving));
        }
    }
}

#[test]
fn a_participant_with_a_digest_learns_the_other_groups_from_a_prepared_home_group() {
    let [_, home, third] = all();
    for is_same_plan in [true, false] {
        let (mut world, primary) = World::settled();
        finalize(&mut world, primary);
        let id = world.id(1);
        assert!(is_prepared(world.ask(primary, with_digest(id, &all()))));
        if is_same_plan {
            let yes = in_doubt(id, home, &all(), 9);
            answer_calls(&mut world, "close", &[(home, yes.clone())]);
            answer_calls(&mut world, "close", &[(third, yes)]);
        } else {
            answer_calls(&mut world, "close", &[(home, in_doubt(id, home, &[here(), home], 9))]);
        }
        world.pass(20);
        assert!(world.has_no_locks(primary));
        assert_eq!(world.value(primary, "a").is_some(), is_same_plan);
    }
}

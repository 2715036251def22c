//! Transactions whose home group has prepared at the same time as the others.

use super::doubt::until_called;
use super::*;

const NOT_SEEN: TransactionAnswer = TransactionAnswer::State(TransactionState::NotSeen);

pub(super) fn all() -> [Participant; 3] {
    [here(), elsewhere(), Participant::new(KEYSPACE, 78)]
}

/// A group that has voted yes for a write of `a`, as one of three participants.
fn prepared_with_home(home: Participant) -> (World, NodeId, TransactionId) {
    let (mut world, primary) = World::settled();
    let id = world.id(1);
    assert!(is_prepared(world.ask(primary, prepare_among(id, home, &all(), part(&[], &[("a", "1")])))));
    (world, primary, id)
}

/// Answers the next calls, which must have this name and go to these groups.
pub(super) fn answer_calls(world: &mut World, name: &str, answers: &[(Participant, TransactionAnswer)]) {
    let calls = until_called(world, 2_500);
    let asked = Vec::from_iter(calls.iter().map(|(_, _, to, operation)| (*to, operation.name())));
    assert_eq!(asked, Vec::from_iter(answers.iter().map(|(to, _)| (*to, name))));
    for ((node, call, ..), (_, answer)) in calls.into_iter().zip(answers) {
        world.other_answers(node, call, answer.clone());
    }
}

#[test]
fn a_read_at_a_prepared_home_group_counts_all_other_votes() {
    let [home, second, third] = all();
    let (mut world, primary, id) = prepared_with_home(home);
    let yes = in_doubt(id, home, &all(), 9);
    for (vote, is_committed) in [(NOT_SEEN, false), (yes.clone(), true)] {
        let read = world.begin(primary, get("a", Level::Linearizable));
        answer_calls(&mut world, "look_up", &[(second, yes.clone()), (third, vote)]);
        let Answer::Values(values) = world.reply(read).unwrap().unwrap().answer else { panic!() };
        assert_eq!(values[0].is_some(), is_committed);
    }
}

#[test]
fn a_home_group_in_doubt_follows_the_other_votes() {
    let [home, second, third] = all();
    for is_unanimous in [true, false] {
        let (mut world, primary, id) = prepared_with_home(home);
        let yes = in_doubt(id, home, &all(), 9);
        let vote = if is_unanimous { yes.clone() } else { decided(Decision::Aborted(AbortCause::Abandoned)) };
        answer_calls(&mut world, "close", &[(second, yes), (third, vote)]);
        world.pass(20);
        assert!(world.has_no_locks(primary));
        assert_eq!(world.value(primary, "a").is_some(), is_unanimous);
    }
}

#[test]
fn an_expired_vote_aborts_only_if_the_home_group_is_still_prepared_afterwards() {
    let [_, home, third] = all();
    for has_recorded in [true, false] {
        let (mut world, primary, id) = prepared_with_home(home);
        let yes = in_doubt(id, home, &all(), 9);
        answer_calls(&mut world, "close", &[(home, yes.clone())]);
        answer_calls(&mut world, "close", &[(third, TransactionAnswer::State(TransactionState::Expired))]);
        answer_calls(&mut world, "close", &[(home, if has_recorded { decided(committed(id)) } else { yes })]);
        world.pass(20);
        assert!(world.has_no_locks(primary));
        assert_eq!(world.value(primary, "a").is_some(), has_recorded);
    }
}

#[test]
fn a_participant_sends_a_commit_that_it_has_counted_to_the_home_group() {
    let [_, home, third] = all();
    let (mut world, primary, id) = prepared_with_home(home);
    let yes = in_doubt(id, home, &all(), 9);
    answer_calls(&mut world, "close", &[(home, yes.clone())]);
    answer_calls(&mut world, "close", &[(third, yes)]);
    world.pass(20);
    assert_eq!(
        world.pending(primary).iter().map(|info| (info.pending, info.home)).next(),
        Some((Pending::Unresolved, home))
    );

    answer_calls(&mut world, "resolve", &[(home, TransactionAnswer::Resolved(vec![Resolved::Now]))]);
    world.pass(100);
    assert!(world.pending(primary).is_empty());
}

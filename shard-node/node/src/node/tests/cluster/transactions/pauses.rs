//! Transactions that meet the pause of a consistent cut.

use super::*;

#[test]
fn a_transaction_waits_until_the_pause_is_resumed_or_expires() {
    let (mut world, primary) = World::settled();
    let step = |step| Operation::Cut(CutOperation::Step(step));
    for (number, is_resumed) in [(1, true), (2, false)] {
        let id = CutId(number);
        world.ask(primary, step(CutStep::Pause(CutPause::of_backup(id, Duration::from_millis(400))))).unwrap();
        let request = world.begin(primary, transact(world.id(number), part(&[], &[("a", "1")])));
        world.pass(100);
        assert!(world.reply(request).is_none());

        if is_resumed {
            world.ask(primary, step(CutStep::Resume { id, transactions: Vec::new() })).unwrap();
        } else {
            world.pass(400);
        }
        assert!(is_committed(world.reply(request).unwrap()));
    }
}

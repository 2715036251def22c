//! Tests for lost entries in `async` groups. Every loss must be recorded, and a replica that lacks entries must not
//! prove a staleness bound.

use super::rig::{ME, Rig, SECOND, append, at, changes, configuration, entries, hard, heartbeat, new_group};
use fulcrum_replication::ordered::{Body, HeartbeatClocks, LogExtent};
use fulcrum_replication::{Divergence, Effect, Input, LogChange, Proposal, ProposalId, ReadAnswer, ReadId, ReadWanted};
use fulcrum_types::{BootId, DataId, Epoch, Index, Mode};

/// The restarted primary of epoch 1. Its log has `log` entries, which are all committed.
fn old_primary(log: u64, change: impl FnOnce(&mut fulcrum_replication::Options)) -> Rig {
    Rig::new(Mode::Async, |options, restored| {
        restored.hard_state = Some(hard(configuration(2, 1, ME, &[1, 2, 3]), log, 1));
        restored.log = entries(1..=log, 1);
        change(options);
    })
}

fn diverged(effects: &[Effect]) -> Vec<&Divergence> {
    changes(effects)
        .into_iter()
        .filter_map(|change| match change {
            LogChange::Diverged(divergence) => Some(divergence),
            _ => None,
        })
        .collect()
}

#[test]
fn a_deposed_primary_keeps_entries_that_its_successor_may_lack() {
    let mut rig = old_primary(20, |options| options.retain_bytes = 400);
    rig.configure(configuration(3, 2, 2, &[2, 3]));
    let effects = rig.hear(2, 2, 3, append(at(10, 1), entries(11..=11, 2), 11, heartbeat(10)));
    let [loss] = diverged(&effects)[..] else { panic!("expected one record of lost entries: {effects:?}") };
    let indexes: Vec<u64> = loss.entries.iter().map(|e| e.position.index.0).collect();
    assert_eq!(indexes, (11..=20).collect::<Vec<_>>());
}

#[test]
fn a_primary_that_may_lack_entries_does_not_report_that_nothing_was_lost() {
    let mut rig = Rig::new(Mode::Async, |_, restored| {
        restored.hard_state = Some(hard(configuration(2, 1, ME, &[1, 2, 3]), 14, 1));
        restored.log = entries(1..=14, 1);
        // Simulate an unclean stop that lost acknowledged entries after index 14. The replica therefore starts with a
        // new data id (rule "data id").
        restored.data = DataId(77);
    });
    rig.configure(configuration(3, 2, 2, &[2, 3]));
    let effects = rig.hear(2, 2, 3, append(at(14, 1), entries(15..=15, 2), 15, heartbeat(10)));
    assert_eq!(rig.status().last, at(15, 2));
    assert_eq!(diverged(&effects), Vec::<&Divergence>::new(), "the extent of the loss must stay unknown");
}

#[test]
fn entries_that_a_later_primary_may_have_acknowledged_count_as_acknowledged() {
    let mut rig = Rig::new(Mode::Async, |_, _| {});
    rig.configure(new_group(&[1, 2, 3]));
    rig.win();
    // Let n2 send a message, which carries its wall clock. The primary then knows the clocks of a majority, so it can
    // set the replicated time and accept writes.
    rig.hear(2, 1, 2, Body::Canvass { extent: LogExtent::default() });
    let commands = (0..4).map(|i| Proposal::new(ProposalId(i), "put".into())).collect();
    rig.take(Input::Propose { commands });
    assert_eq!(rig.status().last, at(5, 1));
    // The primary of epoch 2 keeps all entries and adds one. The primary of epoch 3 is a former backup that had only
    // the first 3 entries.
    rig.configure(configuration(3, 2, 2, &[2, 3]));
    rig.hear(2, 2, 3, append(at(5, 1), entries(6..=6, 2), 6, heartbeat(10)));
    rig.configure(configuration(4, 3, 3, &[3]));
    let effects = rig.hear(3, 3, 4, append(at(3, 1), entries(4..=4, 3), 4, heartbeat(10)));
    let [loss] = diverged(&effects)[..] else { panic!("expected one record of lost entries: {effects:?}") };
    assert_eq!((loss.entries.len(), loss.acknowledged_through), (3, Index(6)));
    assert_eq!(loss.new_epoch, Epoch(3));
}

#[test]
fn a_state_of_a_lost_history_proves_no_staleness_bound() {
    let mut rig = old_primary(20, |_| {});
    rig.configure(configuration(3, 2, 2, &[2, 3]));
    let returned = HeartbeatClocks {
        primary_clock: fulcrum_types::Mono(10),
        returned_backup_clock: Some(rig.mono()),
        returned_boot: BootId(100),
        ..HeartbeatClocks::default()
    };
    // The primary has compacted the entries needed to compare the logs. It sends a plain heartbeat while a snapshot is
    // in flight.
    rig.hear(2, 2, 3, append(at(0, 0), Vec::new(), 18, returned));
    let wanted = ReadWanted::Bounded(SECOND);
    let effects = rig.give(Input::Read { id: ReadId(1), wanted });
    let served = effects.iter().any(|e| matches!(e, Effect::AnswerRead { answer: ReadAnswer::Permit(_), .. }));
    assert!(!served, "entries 11 to 20 are in no surviving history: {effects:?}");
    assert_eq!(rig.status().staleness, None);
}

#[test]
fn lost_entries_that_were_compacted_are_counted() {
    let mut loss = Divergence {
        old_epoch: Epoch(1),
        new_epoch: Epoch(2),
        common: at(10, 1),
        entries: entries(18..=20, 1),
        acknowledged_through: Index(19),
        complete: true,
    };
    assert_eq!(loss.acknowledged_lost(), 9);
    loss.entries.clear();
    assert_eq!(loss.acknowledged_lost(), 9);
    loss.acknowledged_through = Index(10);
    assert_eq!(loss.acknowledged_lost(), 0);
}

#[test]
fn a_lost_no_op_does_not_count_as_an_acknowledged_loss() {
    let mut rig = Rig::new(Mode::Async, |_, _| {});
    rig.configure(new_group(&[1, 2, 3]));
    rig.win();
    assert_eq!(rig.status().last, at(1, 1));
    rig.configure(configuration(3, 2, 2, &[2, 3]));
    let effects = rig.hear(2, 2, 3, append(at(0, 0), entries(1..=1, 2), 1, heartbeat(10)));
    let [loss] = diverged(&effects)[..] else { panic!("expected one record of lost entries: {effects:?}") };
    assert_eq!((loss.entries.len(), loss.acknowledged_lost()), (1, 0));
}

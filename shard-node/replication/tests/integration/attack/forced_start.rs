//! Forced starts, and the log extents reported by other replicas, on which a forced start depends.

use super::rig::{Rig, at, changes, configuration, entries, hard};
use fulcrum_replication::ordered::{Body, LogExtent};
use fulcrum_replication::{Effect, Input, LogChange};
use fulcrum_types::{ConfigVersion, DataId, Mode, NodeId};

#[test]
fn the_report_of_a_silent_replica_expires() {
    let mut rig = Rig::new(Mode::Sync, |_, _| {});
    // This replica is a learner. The primary, n2, is dead.
    rig.configure(configuration(3, 1, 2, &[2]));
    rig.pass(3_000);
    let extent = LogExtent { last: at(8, 1), ..LogExtent::default() };
    rig.hear(3, 1, 3, Body::Canvass { extent });
    let has_report = |rig: &Rig| rig.status().reported.iter().any(|p| p.member.node == NodeId(3));
    rig.pass(2_500);
    assert!(has_report(&rig), "a report must count for two grace periods");
    rig.pass(500);
    assert!(!has_report(&rig), "an old report must not count, because the log of n3 may have grown");
}

/// A learner that knows configuration version 5, in which n3 is the only member. No other replica has a longer log.
fn learner_without_primary() -> Rig {
    let mut rig = Rig::new(Mode::Sync, |_, restored| {
        restored.hard_state = Some(hard(configuration(5, 2, 3, &[3]), 3, 0));
        restored.log = entries(1..=3, 2);
    });
    rig.pass(2_000);
    rig
}

fn force(rig: &mut Rig, version: u64) {
    let checked = ConfigVersion(version);
    rig.take(Input::ForcePromotion { checked });
}

fn starts_group(effects: &[Effect]) -> bool {
    effects.iter().any(|e| matches!(e, Effect::CompareAndSwap { .. }))
}

#[test]
fn a_new_in_sync_set_cancels_a_forced_start() {
    for (in_sync, continues) in [(&[3][..], true), (&[2, 3], false)] {
        let mut rig = learner_without_primary();
        force(&mut rig, 5);
        rig.configure(configuration(7, 2, 3, in_sync));
        assert_eq!(starts_group(&rig.pass(5_000)), continues, "in sync: {in_sync:?}");
    }
}

#[test]
fn a_replica_with_an_old_configuration_does_not_start_the_group_after_a_reversion() {
    for (version_of_n2, starts) in [(5, true), (7, false)] {
        let mut rig = learner_without_primary();
        let intact = LogExtent { last: at(3, 2), ..LogExtent::default() };
        let reverted = LogExtent { reverted_from: DataId(3), ..LogExtent::default() };
        rig.hear(2, 2, version_of_n2, Body::Canvass { extent: intact });
        rig.hear(3, 2, 5, Body::Canvass { extent: reverted });
        assert_eq!(starts_group(&rig.pass(5_000)), starts, "n2 knows v{version_of_n2}");
    }
}

#[test]
fn a_forced_start_that_was_checked_against_an_older_configuration_is_ignored() {
    let mut rig = learner_without_primary();
    rig.configure(configuration(7, 2, 3, &[2, 3]));
    force(&mut rig, 5);
    assert!(!starts_group(&rig.pass(5_000)));
}

#[test]
fn a_forced_start_that_succeeds_after_it_was_repeated_opens_a_certificate() {
    let known = configuration(5, 2, 3, &[1, 2, 3]);
    let mut rig = Rig::new(Mode::Raft, |_, restored| {
        restored.hard_state = Some(hard(known.clone(), 3, 0));
        restored.log = entries(1..=3, 2);
    });
    rig.pass(2_000);
    force(&mut rig, 5);
    let first = rig.pass(100);
    // Another voter reports a newer epoch, so the second forced start uses a different epoch than the first.
    rig.hear(2, 3, 5, Body::Stale { configuration: known });
    force(&mut rig, 5);
    let won = rig.grant(&first).expect("the first forced start must propose a configuration");
    let opens = |change: &&LogChange| matches!(change, LogChange::OpenCertificate { .. });
    assert!(changes(&won).iter().any(opens), "{won:?}");
}

//! Runs the scripts in `testscripts/crash_points`. Each row of the crash point table in
//! `docs/design/transactions.md` needs at least one script. The script's file name starts with the name of the row.

use crate::story::{Story, scripts};
use fulcrum_sim::workloads::transactions::crash_points::CrashPoint;
use std::collections::BTreeSet;
use strum::VariantArray;

#[test]
#[ignore = "slow"]
fn crash_point_scripts_print_their_expected_output() {
    let mut missing: BTreeSet<CrashPoint> = CrashPoint::VARIANTS.iter().copied().collect();
    scripts("crash_points").check_and_inspect(Story::new, |name, printed, story| {
        // The script must hit the crash point that its file name claims.
        let point: CrashPoint = name[..2].to_uppercase().parse().unwrap();
        assert!(story.world.record.coverage.times(point) > 0, "{name}: no crash at this crash point");
        assert!(printed.ends_with("all transactions are finished\n"), "{name} leaves transactions:\n{printed}");
        missing.remove(&point);
    });
    assert!(missing.is_empty(), "crash points without a script: {missing:?}");
}

/// Planted bugs that the crash point scripts cannot detect, because a single commit with a crash does not trigger these
/// bugs. The bugs affect backups, reads, versions, old transactions, coalesced writes, conditions, several coordinators
/// or reused ids. The simulation and the core's golden scripts find them.
#[cfg(planted)]
const NOT_OF_CRASHES: [&str; 14] = [
    "CoalescedPastLocks",
    "CommitPastLocks",
    "ReleaseReadLocksEarly",
    "ApplyIntentsTwice",
    "VersionOfTheResolve",
    "PrepareWhilePaused",
    "CutWithoutIntents",
    "SkipSecondRound",
    "ExpiredIsAborted",
    "IgnoreFingerprint",
    "UndecidedIsAborted",
    "NoHeartbeats",
    "TrustLapsedPauses",
    "TrustFailedCondition",
];

/// Every planted coordinator or participant bug that is not in `NOT_OF_CRASHES` must change the output of at least one
/// crash point script.
#[cfg(planted)]
#[test]
fn every_planted_bug_changes_the_output_of_a_script() {
    use fulcrum_types::planted;
    let bugs = planted::of("participant").chain(planted::of("coordinator"));
    let survives = |bug: &&str| {
        let _active = planted::activate(bug);
        scripts("crash_points").first_changed(Story::new).is_none()
    };
    let survivors: Vec<_> = bugs.filter(|bug| !NOT_OF_CRASHES.contains(bug)).filter(survives).collect();
    assert!(survivors.is_empty(), "no script detects these planted bugs: {survivors:?}");
}

//! Checks that the searches find the planted bugs within their scope, and that the script runner replays each trace.

use super::{SCOPES, healthy_group};
use fulcrum_test_support::golden;
use fulcrum_types::planted;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Each scope, with bugs that it must find.
const FOUND: [(&str, &[&str]); 13] = [
    (
        "faults within one step",
        &["AcknowledgeBeforePersist", "CommitBeforePersist", "ForgetDisconnected", "ForgetLeaving"],
    ),
    ("faults over time", &["IgnoreDataId"]),
    (
        "isolated primary",
        &["NoLease", "BreakPromise", "DisconnectEndsPromise", "LeaseIgnoresPromise", "LeaseIgnoresDrift"],
    ),
    ("reads without a lease", &["OldRoundCounts"]),
    ("late entry", &["DropFencing"]),
    ("diverged log", &["AcknowledgeUnmatched"]),
    ("removal", &["CommitBeforeEviction"]),
    ("return", &["AdmitEarly"]),
    ("failover with a learner", &["PromoteFromOutside"]),
    ("unanswered swap", &["UnknownIsLost", "LeaseIgnoresProposal"]),
    ("read leases", &["RemoveDuringReadLease", "ReleaseDuringReadLease"]),
    ("late grant", &["ReadLeaseFromArrival", "GrantWhileUnsettled"]),
    ("restarted primary", &["ReuseEpoch", "RestartForgetsGrants"]),
];

/// The other bugs of the ordered core, with the reason why no scope has them. Seeds or golden scripts find them.
const OUTSIDE: [(&str, &str); 10] = [
    (
        "it needs another mode, or a change of the mode",
        "AcknowledgeWithoutLease ForgetDivergence CompleteLostSnapshot OmitPlaceholders VoteWhileFrozen \
         LeaveVotesWithMajority LeaveVotesAfterCancel WithdrawProposedChange ChangeModeDuringReadLease ServeBeforeNoop",
    ),
    (
        "it needs an older copy of a disk, or a forced start",
        "TruncateBelowCommit TrustOldCopy TrustLoneLog StepDownForgetsGrants",
    ),
    (
        "it harms only progress or the number of copies",
        "AdmitUnreachable HoldWithoutLease SuspectAfterPromise AwaitLongerLog StallEndsSnapshot \
         BackupForgetsAbsentPeer IgnoreMinInSync ShrinkBelowMinimum CountUnconfirmed CountFailedTogether FoundAlone",
    ),
    (
        "it harms only weaker reads or replicated time",
        "IgnoreBootId StalenessFromContact SessionIndexOnly TimeGoesBack FollowWallClock",
    ),
    ("it needs a pause during the evaluation of a read", "SkipLeaseRecheck ReadLeaseCheckedOnce"),
    (
        "it needs longer leases than those of the scopes, or a clock that restarts",
        "ShortPromiseReplacesLong GrantOutlastsLease JoinDuringReadLease GrantOfEarlierBoot",
    ),
    (
        "a restarted replica also waits for the read leases that it may have granted",
        "ForgetGrace RestartWithShortPromise",
    ),
    ("it needs a snapshot", "HardStateBeforeSnapshot"),
    ("a hand-over also releases the promises, which ends the lease", "KeepLeaseAtHandOver"),
    (
        "it is outside the core",
        "PrepareLeavesNoMarks LocalReadIgnoresIntents LocalReadIgnoresExpiry EarlierEntriesUnmarked \
         ReceiptNamesLastEntry SessionStartsAtBackup LeaseHolderAnswersLookUp LocalValidationMissesWrite \
         LocalValidationMissesExpiry TransactionStartsSessionAtBackup",
    ),
];

/// Searches the small bounds of a scope, and then its full bounds. Returns whether they show the bug.
fn is_found(bug: &str, scope: &str) -> bool {
    let scope = SCOPES.iter().find(|known| known.name == scope).expect("the scope must exist");
    let mut healthy = healthy_group();
    let _active = planted::activate(bug);
    let found = [scope.small, scope.full].into_iter().find_map(|bounds| scope.explore(healthy.clone(), bounds).err());
    let Some(violation) = found else { return false };
    println!("{bug}: {} after {} actions", violation.broken, violation.trace.len());

    let commands = scope.commands(&violation);
    match catch_unwind(AssertUnwindSafe(|| golden::replay(&mut healthy, &commands))) {
        Ok(output) => assert!(output.contains("BROKEN") && !output.contains("error: "), "{bug}:\n{output}"),
        Err(_) => assert!(violation.broken.starts_with("an assertion failed"), "{bug}:\n{commands}"),
    }
    true
}

#[test]
#[ignore = "long search"]
fn long_search_the_search_of_sync_finds_planted_bugs() {
    let pairs = FOUND.into_iter().flat_map(|(scope, bugs)| bugs.iter().map(move |bug| (*bug, scope)));
    let survivors: Vec<_> = pairs.filter(|(bug, scope)| !is_found(bug, scope)).collect();
    assert!(survivors.is_empty(), "the search does not find {survivors:?}");
}

#[test]
fn each_planted_bug_of_sync_is_in_a_scope_or_has_a_reason() {
    let may_affect_sync = |bug: &&planted::Bug| ["ordered", "local-reads"].contains(&bug.part) && bug.mode.is_none();
    for bug in planted::ALL.iter().filter(may_affect_sync) {
        let is_found = FOUND.iter().any(|(_, bugs)| bugs.contains(&bug.name));
        let is_outside = OUTSIDE.iter().any(|(_, bugs)| bugs.split(' ').any(|name| name == bug.name));
        assert!(is_found != is_outside, "list {} either in FOUND or in OUTSIDE", bug.name);
    }
}

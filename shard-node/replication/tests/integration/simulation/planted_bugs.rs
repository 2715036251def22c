//! Checks that the simulation finds the planted bugs of the ordered core. `SIM_BUG=name` looks for one bug only.

use super::{Feature, MODES, Plan, Simulation, lost_node, play, undetected_faults, variable};

/// Planted bugs that 1,000 seeds of this simulation do not find, because they need rare coincidences or code outside
/// the protocol core. The simulation of whole nodes or a golden script finds them.
const TOO_RARE: [&str; 22] = [
    "CompleteLostSnapshot",
    "StallEndsSnapshot",
    "BackupForgetsAbsentPeer",
    // The simulation misses this bug, because a restarted replica still waits longer than `grace` before it campaigns.
    "ForgetGrace",
    "RestartWithShortPromise",
    "ShortPromiseReplacesLong",
    "LeaseIgnoresDrift",
    // This bug causes needless failovers, which break no guarantee.
    "SuspectAfterPromise",
    "LeaseIgnoresProposal",
    "AdmitUnreachable",
    "HoldWithoutLease",
    "DropFencing",
    "SkipLeaseRecheck",
    "IgnoreBootId",
    "ServeBeforeNoop",
    "OldRoundCounts",
    "KeepLeaseAtHandOver",
    "ForgetLeaving",
    "AcknowledgeWithoutLease",
    "FollowWallClock",
    // `reverted_disk.rs` finds this one.
    "TrustOldCopy",
    // The simulation of whole nodes finds this bug at once, because it checks each vote against the disk.
    "RequestBeforeDurable",
];

/// Planted bugs that only a change from `raft` or `paxos` to `sync` shows.
const IN_CHANGE_TO_SYNC: [&str; 4] =
    ["VoteWhileFrozen", "LeaveVotesWithMajority", "LeaveVotesAfterCancel", "WithdrawProposedChange"];

/// Planted bugs that need a node that never returns, or an undetected old disk. Their own searches find them.
fn has_own_search(bug: &str) -> bool {
    lost_node::BUGS.iter().any(|(name, ..)| *name == bug) || undetected_faults::BUGS.contains(&bug)
}

/// Seeds that have found rare bugs. The search tries them first.
const FIRST_SEEDS: [(u64, &[Feature]); 13] = [
    (39, &[]),
    (56, &[]),
    (68, &[]),
    (98, &[Feature::SevenVoters]),
    (140, &[]),
    (155, &[]),
    (166, &[]),
    (266, &[]),
    (432, &[]),
    (711, &[]),
    (979, &[]),
    (1536, &[Feature::LogEviction]),
    (2113, &[]),
];

#[test]
#[ignore = "long search"]
fn long_search_planted_bugs_are_found() {
    let seeds = variable("SIM_SEEDS").unwrap_or(1_000);
    let mut survivors = Vec::new();
    let wanted = std::env::var("SIM_BUG").ok();
    let is_wanted =
        |bug: &&str| wanted.as_ref().map_or(!TOO_RARE.contains(bug) && !has_own_search(bug), |name| name == bug);
    for bug in fulcrum_types::planted::of("ordered").filter(is_wanted) {
        let _active = fulcrum_types::planted::activate(bug);
        let hunt = |plan: &Plan| {
            MODES.into_iter().find_map(|mode| {
                let sim = || Simulation::new(plan, mode);
                let run = || {
                    if IN_CHANGE_TO_SYNC.contains(&bug) && mode.is_voting() {
                        sim().leave_votes_repeatedly()
                    } else {
                        play(sim(), plan.seed, mode, false).map(drop)
                    }
                };
                std::panic::catch_unwind(run).map_or_else(|_| Some("an assertion failed".into()), Result::err)
            })
        };
        let recorded = FIRST_SEEDS.into_iter().map(|(seed, features)| Plan::recorded(seed, features));
        match recorded.chain((1..=seeds).map(Plan::draw)).find_map(|plan| Some((hunt(&plan)?, plan))) {
            Some((how, plan)) => println!("{bug:<26} {plan:?}: {how}"),
            None => survivors.push(bug),
        }
    }
    assert!(survivors.is_empty(), "the simulation does not find {survivors:?}");
}

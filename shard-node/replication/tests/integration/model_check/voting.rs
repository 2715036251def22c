//! Checks elections and changes of the voters exhaustively for three replicas.
//!
//! The search runs the production core. It starts in a healthy first epoch, and visits every state that actions can
//! reach within a [`Budget`]. It checks each state:
//!
//! - An epoch has one primary.
//! - A committed position never changes, and each new primary holds all committed entries.
//! - Acknowledged entries are durable on a majority of the voters.
//!
//! These guarantees must not depend on timing, so the model lets promises and timeouts end at any moment. Leases are
//! not checked.
//!
//! A message arrives at once or is lost. The model has no message delays. Instead, a replica that has missed newer
//! events keeps sending its old messages, which has the same effect. Disk writes complete at once. States that differ
//! only in timers and flow control count as one state. The simulation covers what these simplifications leave out.
//!
//! `MODEL_FULL=1` searches 3 epochs and 2 changes. Otherwise the long search ends after 2 epochs.

#![allow(clippy::disallowed_methods, reason = "an environment variable selects the budget")]

mod checks;
mod state;

use crate::world::World;
use fulcrum_replication::Options;
use fulcrum_test_support::search::explore;
use fulcrum_types::{GroupId, Mode, NodeId};
use state::{Budget, State};
use std::time::Duration;

const CALM: Budget = Budget { epochs: 3, changes: 0, writes: 0, restarts: 0, lost_disks: 0 };
const RESTARTS: Budget = Budget { writes: 1, restarts: 1, ..CALM };
const CHANGES: Budget = Budget { changes: 2, ..CALM };
/// A search budget with one lost disk. The loss causes two changes of the voters: the primary removes the affected
/// voter and adds it again.
const LOST_DISK: Budget = Budget { lost_disks: 1, ..CALM };

fn first_state(mode: Mode, budget: Budget) -> State {
    let mut options = Options::new(GroupId(1), NodeId(1), mode);
    // One entry per message, so that a replica can hold a part of the primary's log.
    options.append_bytes = 1;
    // Use a heartbeat interval so short that no timeout expires unless an action forces it. A whole search path lasts
    // only a few heartbeats.
    options.heartbeat = Duration::from_nanos(state::HEARTBEAT);
    let mut world = World::new(options, 3);
    (1..=3).for_each(|id| world.restart(NodeId(id)));
    world.pass(3_000);
    assert_eq!(world.configuration.in_sync.len(), 3, "all replicas must be voters");
    State::new(&world, budget)
}

fn check(mode: Mode) {
    let is_full = std::env::var_os("MODEL_FULL").is_some();
    for budget in [RESTARTS, CHANGES, LOST_DISK] {
        let budget = if is_full { budget } else { Budget { epochs: 2, ..budget } };
        match explore(first_state(mode, budget)) {
            Ok(result) => println!("{mode}, {budget:?}: {} states", result.states),
            Err(violation) => panic!("{mode}, {budget:?}: {violation:?}"),
        }
    }
}

#[test]
#[ignore = "long search"]
fn long_search_raft_is_safe_in_all_states() {
    check(Mode::Raft);
}

#[test]
#[ignore = "long search"]
fn long_search_paxos_is_safe_in_all_states() {
    check(Mode::Paxos);
}

#[test]
fn one_election_is_safe_in_all_states() {
    for mode in [Mode::Raft, Mode::Paxos] {
        let states = explore(first_state(mode, Budget { epochs: 2, ..CALM })).unwrap().states;
        assert!(states > 50, "{mode}: only {states} states");
    }
}

#[cfg(planted)]
#[test]
#[ignore = "long search"]
fn long_search_the_search_finds_planted_bugs() {
    for (bug, mode, budget) in [
        ("VoteTwice", Mode::Raft, CALM),
        ("VoteForBehind", Mode::Raft, RESTARTS),
        ("CommitInherited", Mode::Raft, RESTARTS),
        ("ChangeTooSoon", Mode::Raft, CHANGES),
        ("LeadWithLess", Mode::Paxos, RESTARTS),
    ] {
        let _active = fulcrum_types::planted::activate(bug);
        let found = explore(first_state(mode, budget)).err();
        println!("{bug}: {found:?}");
        assert!(found.is_some(), "the search must find {bug}");
    }
}

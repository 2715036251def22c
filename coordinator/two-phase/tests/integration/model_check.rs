//! An exhaustive search over the production coordinator, cut and state machine.
//!
//! Each [scope](scopes) has a few requests and a budget of faults. The search tries every order of their calls, with
//! the faults at every point. After each run, [`World::check`](crate::world::World::check) requires atomic
//! transactions, true responses, a serial order that includes reads and cuts, and that no lock remains. The cores also
//! check their invariants in every step. A failure prints a shortest run as a golden script.
//!
//! **Out of scope.** Replication within a group, lookups by clients, heartbeats, and the primary's
//! tasks, such as its queue of lock waits. The simulation of whole nodes covers them.

mod ranges;
mod scopes;
mod state;
mod whole_reads;

use crate::script::Script;
use fulcrum_test_support::Rng;
use fulcrum_test_support::golden::Script as _;
use fulcrum_test_support::search::{Exhausted, Model, Violation, explore};
use state::{Action, Scope, State};
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Returns the commands of a trace.
fn commands(scope: &'static Scope, trace: &[Action]) -> Vec<String> {
    let mut commands = scope.setup();
    let mut state = State::first(scope);
    for (done, action) in trace.iter().enumerate() {
        commands.push(state.command(action));
        if done + 1 < trace.len() {
            state = state.after(action).expect("only the last action can fail");
        }
    }
    commands
}

/// Runs the commands of a violation, and returns them with their output as a golden script.
fn script_of(scope: &'static Scope, violation: &Violation<Action>) -> String {
    let commands = commands(scope, &violation.trace);
    let mut script = Script::default();
    let mut output = Vec::new();
    for command in &commands {
        match catch_unwind(AssertUnwindSafe(|| script.run(command))) {
            Ok(lines) => output.extend(lines.unwrap_or_else(|error| panic!("{command}: {error}"))),
            Err(_) => output.push("BROKEN: an assertion failed".into()),
        }
    }
    format!("# {}: {}\n{}\n---\n{}\n", scope.name, violation.broken, commands.join("\n"), output.join("\n"))
}

fn exhaust(scopes: &'static [Scope]) {
    for scope in scopes {
        let result =
            explore(State::first(scope)).unwrap_or_else(|violation| panic!("{}", script_of(scope, &violation)));
        let Exhausted { states, transitions, depth, situations } = result;
        println!("{}, budget {}: {states} states, {transitions} transitions, depth {depth}", scope.name, scope.budget);
        for situation in scope.reaches {
            assert!(situations.contains(situation), "`{}` must reach `{situation}`", scope.name);
        }
    }
}

#[test]
fn transactions_and_cuts_are_strictly_serializable_in_small_scopes() {
    exhaust(scopes::SMALL);
}

#[test]
#[ignore = "long search"]
fn long_search_transactions_and_cuts_are_strictly_serializable() {
    exhaust(scopes::FULL);
}

#[test]
fn a_violation_prints_a_shortest_script_that_replays() {
    let violation = explore(State::first(&scopes::PLAIN_READ)).unwrap_err();
    let script = script_of(&scopes::PLAIN_READ, &violation);
    assert_eq!(violation.trace.len(), 9, "{script}");
    assert!(script.ends_with("BROKEN: no serial order explains the responses and the stored values\n"), "{script}");
}

/// A script has no cache, so this also shows that the cached transitions are those of the production code.
#[test]
fn each_action_has_the_effect_of_its_command() {
    let mut rng = Rng::new(1);
    let mut verbs = BTreeSet::new();
    for scope in scopes::FULL.iter().cycle().take(100) {
        let mut state = State::first(scope);
        let mut script = Script::default();
        let mut commands = scope.setup();
        while commands.last().is_none_or(|command| command != "check") {
            let action = rng.pick(&state.actions()).unwrap();
            commands.push(state.command(&action));
            state = state.after(&action).unwrap();
        }
        for command in &commands {
            script.run(command).unwrap();
            verbs.extend(command.split(' ').next().map(str::to_owned));
        }
        assert_eq!(script.world().unwrap().key(), state.world.key(), "{commands:#?}");
    }
    for verb in
        ["deliver", "apply", "pass", "lose", "loseanswer", "repeat", "crash", "jump", "failover", "recover", "split"]
    {
        assert!(verbs.contains(verb), "no run has used `{verb}`");
    }
}

/// The planted bugs that the search cannot find, with the reasons.
#[cfg(planted)]
const OUTSIDE_THE_SCOPE: [(&str, &str); 9] = [
    ("IncrementsInParallel", "it causes a deadlock, and the search has no queue of lock waits"),
    ("TimeoutAbortsHome", "it is in the primary's tasks, not in the state machine"),
    ("PreparedHomeIsUndecided", "it is in the primary's tasks, not in the state machine"),
    ("PreparedHomeIsCommitted", "it is in the primary's tasks, not in the state machine"),
    ("NoHeartbeats", "it only causes aborts, and the search lets a group doubt at any time"),
    ("ForgetLocksOnFailover", "it is in the primary's tasks, not in the state machine"),
    ("AnswerBeforeDecided", "it needs a log that loses uncommitted entries"),
    ("CoalescedPastLocks", "the search has no plain writes"),
    ("CutWithoutIntents", "it is in the replica's table of pins, not in the state machine"),
];

#[cfg(planted)]
#[test]
#[ignore = "long search"]
fn long_search_finds_the_planted_bugs_within_its_scope() {
    use fulcrum_types::planted;
    let mut survivors = Vec::new();
    for bug in planted::of("coordinator").chain(planted::of("participant")) {
        if OUTSIDE_THE_SCOPE.iter().any(|(name, _)| *name == bug) {
            continue;
        }
        let _active = planted::activate(bug);
        let found = scopes::SMALL
            .iter()
            .chain(scopes::FULL)
            .find_map(|scope| Some((scope, explore(State::first(scope)).err()?)));
        let Some((scope, violation)) = found else {
            survivors.push(bug);
            continue;
        };
        println!("{bug}: {} steps in `{}`: {}", violation.trace.len(), scope.name, violation.broken);
        let script = script_of(scope, &violation);
        assert!(script.contains("\nBROKEN: "), "the script must show {bug}:\n{script}");
    }
    assert!(survivors.is_empty(), "the search misses these planted bugs: {survivors:?}");
}

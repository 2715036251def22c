//! Explores every interleaving of three `sync` replicas within the bounds of a [`Scope`].
//!
//! A script leads the production core to the first state. From there, the search tries every order of the messages, the
//! compare-and-swaps, the responses of the metadata store, the writes and the faults. It checks
//! [the guarantees](crate::world::guarantees) after each action, and prints a shortest violation as a golden script.
//! Two states count as one only if all their fields are equal, including all timers.
//!
//! Time passes in steps, and only when no packet is due. A packet thus arrives at any moment of its step, unless a
//! fault delays it. A disk completes a write at once, unless a fault slows it.
//!
//! The model omits snapshots, older copies of disks, duplicate messages, commit notices, changes of the mode or of the
//! replicas, and forced starts. A core's step and the evaluation of a read take no time.

mod actions;
#[cfg(planted)]
mod planted_bugs;
mod replica;
mod scopes;
mod state;

use crate::script::Script;
use actions::{Action, Fault};
use fulcrum_test_support::golden;
use fulcrum_test_support::search::{Exhausted, Violation, explore};
use scopes::SCOPES;
use state::State;

/// Creates a group whose primary is n1, and ends with a heartbeat.
const HEALTHY: &str = "cluster sync 3 timers=short\nrun 1000 silently\njump 112\n";

/// What one path may contain.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// Steps of the clocks.
    steps: u8,
    writes: u8,
    faults: u8,
}

/// A first state, and the searches that begin there.
pub struct Scope {
    name: &'static str,
    /// The commands that lead from [`HEALTHY`] to the first state, separated by `; `.
    setup: &'static str,
    kinds: &'static [Fault],
    small: Bounds,
    full: Bounds,
    /// The situations that even the small search must reach.
    aims: &'static [&'static str],
}

fn healthy_group() -> Script {
    let mut script = Script::default();
    golden::replay(&mut script, HEALTHY);
    script
}

impl Scope {
    fn setup_commands(&self) -> String {
        format!("{}\nmanual\n", self.setup.replace("; ", "\n"))
    }

    fn explore(&self, mut healthy: Script, bounds: Bounds) -> Result<Exhausted, Violation<Action>> {
        let output = golden::replay(&mut healthy, &self.setup_commands());
        assert!(!output.contains("error: ") && !output.contains("BROKEN"), "the setup has failed:\n{output}");
        let mut world = healthy.world.expect("the script must have a world");
        world.tracing = false;
        explore(State::new(world, self.kinds, bounds))
    }

    /// The commands that lead from a healthy group to a violation.
    fn commands(&self, violation: &Violation<Action>) -> String {
        let trace: Vec<String> = violation.trace.iter().map(Action::to_string).collect();
        format!("{}\n# {}\n{}\n", self.setup_commands(), violation.broken, trace.join("\n"))
    }

    /// The commands of a violation, with their output.
    fn golden_script(&self, violation: &Violation<Action>) -> String {
        let commands = format!("{HEALTHY}{}", self.commands(violation));
        // A failed assertion of the core also ends the replay.
        std::panic::catch_unwind(|| golden::replay(&mut Script::default(), &commands)).unwrap_or(commands)
    }

    fn check(&self, bounds: Bounds) {
        let Exhausted { states, transitions, depth, situations } = match self.explore(healthy_group(), bounds) {
            Ok(result) => result,
            Err(violation) => panic!("{}: {}\n\n{}", self.name, violation.broken, self.golden_script(&violation)),
        };
        println!("{}, {bounds:?}: {states} states, {transitions} transitions, depth {depth}", self.name);
        for aim in self.aims {
            assert!(situations.contains(aim), "{}: the search must reach \"{aim}\", but has {situations:?}", self.name);
        }
    }
}

#[test]
fn sync_is_safe_in_all_states_of_the_small_scopes() {
    SCOPES.iter().for_each(|scope| scope.check(scope.small));
}

#[test]
#[ignore = "long search"]
fn long_search_sync_is_safe_in_all_states() {
    SCOPES.iter().for_each(|scope| scope.check(scope.full));
}

/// The leases assume that clock rates differ by at most 1 %. The search must notice a much faster clock.
#[test]
fn a_clock_beyond_the_drift_bound_yields_a_script_with_a_stale_read() {
    let bounds = Bounds { steps: 1, writes: 0, faults: 1 };
    let scope = Scope {
        name: "drift",
        setup: "isolate n1; rate n2 1500000",
        kinds: &[Fault::Disconnect],
        small: bounds,
        full: bounds,
        aims: &[],
    };
    let violation = scope.explore(healthy_group(), bounds).expect_err("the search must find a violation");

    let script = scope.golden_script(&violation);
    assert!(script.ends_with("\nBROKEN: a read at n1 would miss a committed entry\n"), "{script}");
    assert!(!script.contains("error: "), "{script}");
    assert_eq!(golden::replay(&mut Script::default(), &script), script);
}

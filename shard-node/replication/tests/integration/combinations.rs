//! Exhaustive searches over scripts. A search lists alternatives for each part of a script, and plays every
//! combination.
//!
//! These searches reach situations that take seconds to arise, and are thus too deep for [`crate::model_check`]. The
//! simulation of nodes omits them too. A failure prints its commands as a golden script.

mod async_failovers;
mod lost_node;
mod mode_changes;
mod old_disks;

use crate::script::{Script, execute};
use fulcrum_test_support::golden::Script as _;
use std::panic::catch_unwind;

const SEARCHES: [&Search; 9] = [
    &async_failovers::TWO_FAILOVERS,
    &lost_node::DURING_A_START,
    &lost_node::AFTER_A_FAULT,
    &mode_changes::INTERRUPTED_CHANGE,
    &mode_changes::STEP_OF_A_TRANSACTION,
    &old_disks::ONE_OLD_DISK,
    &old_disks::REPORTED_LOSS,
    &old_disks::TWO_OLD_DISKS,
    &old_disks::WITHOUT_WAITING,
];

/// The nodes that `A`, `B` and `C` stand for. Each node plays each role. The first primary is `n1`.
const ROLES: [[&str; 3]; 3] = [["n1", "n2", "n3"], ["n2", "n3", "n1"], ["n3", "n1", "n2"]];

/// A prime above the number of alternatives of every part. Its multiples visit all combinations in a scattered order,
/// so that the first few already differ in each part.
const STRIDE: usize = 1_000_003;

/// One part of a script.
enum Part {
    /// One of these lists of commands, which semicolons separate.
    OneOf(&'static [&'static str]),
    /// The command `steps N`, with any N below this limit.
    Steps(usize),
}

impl Part {
    fn count(&self) -> usize {
        match self {
            Self::OneOf(alternatives) => alternatives.len(),
            Self::Steps(limit) => *limit,
        }
    }

    fn alternative(&self, number: usize) -> String {
        match self {
            Self::OneOf(alternatives) => alternatives[number].to_owned(),
            Self::Steps(_) => format!("steps {number}"),
        }
    }
}

struct Search {
    name: &'static str,
    /// The first part begins with the command `cluster`.
    parts: &'static [Part],
    /// Planted bugs that the search must find.
    #[allow(dead_code, reason = "only the copy with the planted bugs reads it")]
    finds: &'static [&'static str],
}

impl Search {
    fn count(&self) -> usize {
        ROLES.len() * self.parts.iter().map(Part::count).product::<usize>()
    }

    /// Returns the commands of a combination. Each digit of `number` selects the alternative of one part.
    fn commands(&self, mut number: usize) -> Vec<String> {
        let mut alternatives = Vec::new();
        for part in self.parts {
            alternatives.push(part.alternative(number % part.count()));
            number /= part.count();
        }

        let [a, b, c] = ROLES[number % ROLES.len()];
        let text = alternatives.join(";").replace('A', a).replace('B', b).replace('C', c);
        text.split(';').map(str::trim).filter(|command| !command.is_empty()).map(str::to_owned).collect()
    }

    /// Plays up to `limit` combinations. Returns the first one that breaks a guarantee, as a golden script.
    fn first_failure(&self, limit: usize) -> Option<String> {
        (0..self.count().min(limit)).find_map(|turn| {
            let commands = self.commands(turn * STRIDE % self.count());
            let broken = catch_unwind(|| play(&commands)).unwrap_or(Some("an assertion failed".into()))?;
            Some(format!("# {}: {broken}\n{}\n", self.name, commands.join("\n")))
        })
    }
}

/// Runs a script without its trace. Returns the first broken guarantee.
fn play(commands: &[String]) -> Option<String> {
    let mut script = Script::default();
    script.run(&commands[0]).expect("the first command must be valid");
    let mut world = script.world.expect("the first command must be `cluster`");
    world.tracing = false;

    for command in &commands[1..] {
        execute(&mut world, command).unwrap_or_else(|error| panic!("{command}: {error}"));
    }
    world.checks.broken.into_iter().next()
}

fn check(limit: usize) {
    let failures = Vec::from_iter(SEARCHES.iter().filter_map(|search| search.first_failure(limit)));
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn a_few_combinations_of_each_search_keep_the_guarantees() {
    check(10);
}

#[test]
#[ignore = "long search"]
fn long_search_all_combinations_keep_the_guarantees() {
    check(usize::MAX);
}

#[cfg(planted)]
#[test]
#[ignore = "long search"]
fn long_search_each_search_finds_its_planted_bugs() {
    let mut survivors = Vec::new();
    for search in SEARCHES {
        for bug in search.finds {
            let _active = fulcrum_types::planted::activate(bug);
            match search.first_failure(usize::MAX) {
                Some(script) => println!("{bug}: {}", script.lines().next().unwrap_or_default()),
                None => survivors.push((search.name, bug)),
            }
        }
    }
    assert!(survivors.is_empty(), "the searches do not find {survivors:?}");
}

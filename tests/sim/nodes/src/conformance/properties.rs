//! The properties, and how each mode is checked for them.
//!
//! - *Checkers.* The simulation runs with random faults, once per seed. The property fails if one of its checks fails.
//! - *Scenario.* The scenario of the property runs with every seed, and must not show its anomaly.

use super::scenarios::{self, Scenario};
use crate::plan::PlanOptions;
use crate::plan::features::Feature;
use crate::run::kinds::{Kind, SeedRun};
use crate::run::pool::each;
use crate::world::RunFailure;
use fulcrum_types::Mode;

/// The modes, in the order of the matrix.
pub const MODES: [Mode; 5] = [Mode::Async, Mode::Sync, Mode::Raft, Mode::Paxos, Mode::Leaderless];
const ALL: &[Mode] = &MODES;
const ORDERED: &[Mode] = &[Mode::Async, Mode::Sync, Mode::Raft, Mode::Paxos];
const LEADERLESS: &[Mode] = &[Mode::Leaderless];
const ASYNC: &[Mode] = &[Mode::Async];
const RAFT: &[Mode] = &[Mode::Raft];
const STRICT: &[Mode] = &[Mode::Sync, Mode::Raft, Mode::Paxos];
/// The modes in which the metadata store decides elections.
const ELECTED_BY_STORE: &[Mode] = &[Mode::Async, Mode::Sync];
const VOTING: &[Mode] = &[Mode::Raft, Mode::Paxos];

/// Scenarios of the lab that the matrix names. The lab's tests play them.
pub const LAB_SCENARIOS: [&str; 8] = [
    "lose-a-write",
    "failover-without-etcd",
    "eventually",
    "siblings",
    "fast-clock",
    "minority-side",
    "split-vote",
    "blocked-commit",
];

/// How a promised property is checked.
#[derive(Clone, Copy)]
enum Proof {
    /// The property is verified by the simulation's checks whose names start with one of these prefixes.
    Checkers(&'static [&'static str]),
    /// As [`Proof::Checkers`], in the simulations with transactions and with applications, which also read ranges.
    TransactionCheckers(&'static [&'static str]),
    /// The property is verified by running the scenario with this id.
    Scenario(&'static str),
    /// No mode promises the property.
    None,
}

/// How the mode `leaderless` differs from the ordered modes that promise a property.
enum Leaderless {
    /// It has the same proof, or does not promise the property.
    Same,
    /// The property is verified by running the scenario with this id.
    Proof(&'static str),
    /// The property holds only with some quorums.
    Except {
        /// The quorums with which it does not hold.
        quorums: &'static str,
        /// The scenario that shows the anomaly with these quorums.
        scenario: &'static str,
    },
    /// The property is about elections, which the mode does not need.
    NoElections,
    /// The property is about transactions, which this mode and `async` reject.
    NoTransactions,
}

/// A row of the matrix.
pub struct Property {
    /// The name.
    pub name: &'static str,
    proof: Proof,
    /// The modes that do not promise the property, and the scenario that shows the anomaly.
    not_promised: &'static [(&'static [Mode], &'static str)],
    leaderless: Leaderless,
}

/// All properties, in the order of the matrix.
pub static PROPERTIES: [Property; 15] = [
    Property {
        name: "acknowledged writes survive a crash",
        proof: Proof::Checkers(&["durability", "durable", "disk after a crash"]),
        not_promised: &[(ASYNC, "lose-a-write")],
        leaderless: Leaderless::Except { quorums: "W = 1", scenario: "lost-disk" },
    },
    Property {
        name: "each key is linearizable",
        proof: Proof::Checkers(&["linearizability"]),
        not_promised: &[(ASYNC, "old-value"), (LEADERLESS, "missed-write")],
        leaderless: Leaderless::Same,
    },
    Property {
        name: "transactions are strictly serializable, also with ranges",
        proof: Proof::TransactionCheckers(&["serializability", "serial order", "bank", "transactions"]),
        not_promised: &[],
        leaderless: Leaderless::NoTransactions,
    },
    Property {
        name: "a session never goes back, or receives HISTORY_LOST",
        proof: Proof::Checkers(&["sessions"]),
        not_promised: &[],
        leaderless: Leaderless::Same,
    },
    Property {
        name: "no read is staler than its receipt says",
        proof: Proof::Checkers(&["staleness", "receipts"]),
        not_promised: &[],
        leaderless: Leaderless::Same,
    },
    Property {
        name: "each key has one value on all replicas",
        proof: Proof::Checkers(&["convergence"]),
        not_promised: &[(LEADERLESS, "siblings")],
        leaderless: Leaderless::Same,
    },
    Property {
        name: "the later write wins",
        proof: Proof::Checkers(&["durability of values", "epochs"]),
        not_promised: &[(LEADERLESS, "fast-clock")],
        leaderless: Leaderless::Same,
    },
    Property {
        name: "eventual reads are fresh",
        proof: Proof::None,
        not_promised: &[(ALL, "eventually")],
        leaderless: Leaderless::Same,
    },
    Property {
        name: "both sides of a partition accept writes",
        proof: Proof::Scenario("both-sides"),
        not_promised: &[(ORDERED, "minority-side")],
        leaderless: Leaderless::Except { quorums: "W > 1", scenario: "one-side" },
    },
    Property {
        name: "failover works without the metadata store",
        proof: Proof::Checkers(&["failover without the metadata store", "progress without the metadata store"]),
        not_promised: &[(ELECTED_BY_STORE, "failover-without-etcd")],
        leaderless: Leaderless::Proof("store-outage"),
    },
    Property {
        name: "one replica that reaches the others is enough",
        proof: Proof::Scenario("partial-links"),
        not_promised: &[(RAFT, "partial-links")],
        leaderless: Leaderless::Same,
    },
    Property {
        name: "four replicas survive two crashes",
        proof: Proof::Scenario("two-of-four"),
        not_promised: &[(VOTING, "two-of-four")],
        leaderless: Leaderless::Except { quorums: "W > 2", scenario: "no-quorum" },
    },
    Property {
        name: "reads are correct with any clock",
        proof: Proof::None,
        not_promised: &[(ALL, "slow-clock")],
        leaderless: Leaderless::Same,
    },
    Property {
        name: "an election succeeds under every schedule",
        proof: Proof::None,
        not_promised: &[(ELECTED_BY_STORE, "failover-without-etcd"), (VOTING, "split-vote")],
        leaderless: Leaderless::NoElections,
    },
    Property {
        name: "transactions never block",
        proof: Proof::None,
        not_promised: &[(STRICT, "blocked-commit")],
        leaderless: Leaderless::NoTransactions,
    },
];

/// A cell of the matrix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cell {
    /// The property held in this mode for every seed.
    Holds {
        /// Number of seeds.
        seeds: u64,
    },
    /// The property held for every seed, but a scenario has shown that it does not hold with some quorums.
    HoldsExcept {
        /// Number of seeds.
        seeds: u64,
        /// The quorums with which it does not hold.
        quorums: &'static str,
        /// The id of the scenario.
        scenario: &'static str,
    },
    /// The property is about something that the mode does not have.
    NotApplicable,
    /// The mode does not promise the property, and the scenario has shown the anomaly.
    NotPromised {
        /// The id of the scenario.
        scenario: &'static str,
    },
    /// The mode does not promise the property, and one of [`LAB_SCENARIOS`] shows the anomaly.
    ShownInLab {
        /// The id of the scenario.
        scenario: &'static str,
    },
    /// The mode violated the property, or the scenario did not show its anomaly.
    Failed {
        /// What happened, and the command that repeats it.
        reason: String,
    },
}

impl Property {
    /// Returns the scenario that shows the anomaly, if the mode does not promise the property.
    #[must_use]
    pub fn scenario_in(&self, mode: Mode) -> Option<&'static str> {
        let not_promised = self.not_promised.iter().find(|(modes, _)| modes.contains(&mode));
        not_promised.map(|(_, scenario)| *scenario)
    }

    /// Returns the quorums with which a mode breaks a property that it otherwise promises, and their scenario.
    #[must_use]
    pub fn exception_in(&self, mode: Mode) -> Option<(&'static str, &'static str)> {
        match self.leaderless {
            Leaderless::Except { quorums, scenario } if !mode.is_ordered() => Some((quorums, scenario)),
            _ => None,
        }
    }

    /// Returns the proof of the property in a mode that promises it, or `None` if it does not apply.
    fn proof_in(&self, mode: Mode) -> Option<Proof> {
        match self.leaderless {
            Leaderless::Proof(id) if !mode.is_ordered() => Some(Proof::Scenario(id)),
            Leaderless::NoElections if !mode.is_ordered() => None,
            Leaderless::NoTransactions if !mode.is_strict() => None,
            _ => Some(self.proof),
        }
    }
}

/// Checks a mode for all properties. Returns its column of the matrix.
#[must_use]
pub fn check(mode: Mode, seeds: u64, threads: usize) -> Vec<Cell> {
    let seeds: Vec<u64> = (1..=seeds).collect();
    let single_keys = if mode.is_ordered() { Kind::Default } else { Kind::Leaderless };
    let operations = SimulationResults::run(mode, &[single_keys], &seeds, threads);
    let transaction_seeds = if mode.is_strict() { &seeds[..] } else { &[] };
    let transactions =
        SimulationResults::run(mode, &[Kind::Applications, Kind::Transactions], transaction_seeds, threads);

    let prove = |property: &Property| match property.proof_in(mode) {
        Some(Proof::Checkers(checks)) => operations.cell(checks, mode),
        Some(Proof::TransactionCheckers(checks)) => transactions.cell(checks, mode),
        Some(Proof::Scenario(id)) => expect_no_anomaly(id, mode, &seeds, threads),
        Some(Proof::None) => failed(format!("no scenario shows what {mode} does not promise")),
        None => Cell::NotApplicable,
    };
    let cells = PROPERTIES.iter().map(|property| match property.scenario_in(mode) {
        Some(scenario) if LAB_SCENARIOS.contains(&scenario) => Cell::ShownInLab { scenario },
        Some(id) => expect_anomaly(id, mode),
        None => with_exception(prove(property), property, mode),
    });
    cells.collect()
}

/// Adds the exception of a mode to a property that holds. The scenario of the exception must show its anomaly.
fn with_exception(cell: Cell, property: &Property, mode: Mode) -> Cell {
    let (&Cell::Holds { seeds }, Some((quorums, scenario))) = (&cell, property.exception_in(mode)) else {
        return cell;
    };
    match expect_anomaly(scenario, mode) {
        Cell::NotPromised { .. } => Cell::HoldsExcept { seeds, quorums, scenario },
        failed => failed,
    }
}

fn failed(reason: String) -> Cell {
    Cell::Failed { reason }
}

/// Returns the first line of a failure reason. The remaining lines describe the cluster state.
fn first_line(reason: &str) -> &str {
    reason.lines().next().unwrap_or_default()
}

/// The results of the simulation in one mode.
#[derive(Default)]
struct SimulationResults {
    passed: u64,
    /// Each failure, with the command that repeats its run.
    failures: Vec<(RunFailure, String)>,
}

impl SimulationResults {
    /// Runs the seeds, which take turns among the kinds.
    fn run(mode: Mode, kinds: &[Kind], seeds: &[u64], threads: usize) -> Self {
        // A change of the mode would check another column.
        let options = PlanOptions { mode: Some(mode).filter(|mode| mode.is_ordered()), ..PlanOptions::default() };
        let options = options.without(Feature::ModeChanges);

        let mut results = Self::default();
        let run = |seed: u64| SeedRun { kind: kinds[seed as usize % kinds.len()], seed, options };
        each(
            seeds,
            threads,
            |seed| run(seed).execute(false),
            |report| {
                match report.failure {
                    None => results.passed += 1,
                    Some(failure) => results.failures.push((failure, run(report.seed).command())),
                }
                true
            },
        );
        results
    }

    /// Returns the matrix cell for the property that `checks` verify. If a run fails a check that belongs to no
    /// property of the mode, every property counts as failed, because the run ended before the remaining checks ran.
    fn cell(&self, checks: &[&str], mode: Mode) -> Cell {
        fn belongs_to(checks: &[&str], failure: &RunFailure) -> bool {
            checks.iter().any(|check| failure.property.starts_with(*check))
        }
        let belongs_to_any_property = |failure: &RunFailure| {
            let mut promised = PROPERTIES.iter().filter(|property| property.scenario_in(mode).is_none());
            promised.any(|property| match property.proof {
                Proof::Checkers(checks) | Proof::TransactionCheckers(checks) => belongs_to(checks, failure),
                Proof::Scenario(_) | Proof::None => false,
            })
        };

        let mut failures = self.failures.iter();
        match failures.find(|(failure, _)| belongs_to(checks, failure) || !belongs_to_any_property(failure)) {
            None => Cell::Holds { seeds: self.passed },
            Some((failure, replay)) => {
                let reason = first_line(&failure.reason);
                failed(format!("{}: {reason}; repeat: {replay}", failure.property))
            }
        }
    }
}

fn scenario(id: &str, mode: Mode) -> &'static Scenario {
    scenarios::find(id, mode).expect("a test checks the ids in the table of properties")
}

fn replay_hint(id: &str, mode: Mode, seed: u64) -> String {
    format!("repeat: cargo xtask conformance --scenario {id} --mode {mode} --seed {seed}")
}

/// Runs a scenario in a mode that does not promise the property. The scenario must produce its anomaly.
fn expect_anomaly(id: &'static str, mode: Mode) -> Cell {
    let seed = 1;
    match scenario(id, mode).play(mode, seed).outcome {
        Ok(Some(_)) => Cell::NotPromised { scenario: id },
        Ok(None) => failed(format!("{id} did not show its anomaly; {}", replay_hint(id, mode, seed))),
        Err(reason) => failed(format!("{id}: {}; {}", first_line(&reason), replay_hint(id, mode, seed))),
    }
}

/// Runs a scenario with every seed in a mode that promises the property. No run may produce the anomaly.
fn expect_no_anomaly(id: &'static str, mode: Mode, seeds: &[u64], threads: usize) -> Cell {
    let mut first_failure = None;
    let play = |seed| (seed, scenario(id, mode).play(mode, seed).outcome);
    each(seeds, threads, play, |(seed, outcome)| {
        let reason = match outcome {
            Ok(None) => return true,
            Ok(Some(anomaly)) => anomaly.what,
            Err(reason) => reason,
        };
        let reason = first_line(&reason);
        first_failure = Some(failed(format!("{id}: {reason}; {}", replay_hint(id, mode, seed))));
        false
    });
    first_failure.unwrap_or(Cell::Holds { seeds: seeds.len() as u64 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_cell_has_a_proof_or_a_scenario_and_every_scenario_a_cell() {
        for modes in [ORDERED, LEADERLESS] {
            let mut unused: Vec<&str> = scenarios::of(modes[0]).iter().map(|scenario| scenario.id).collect();
            let cells = PROPERTIES.iter().flat_map(|property| modes.iter().map(move |mode| (property, *mode)));
            for (property, mode) in cells {
                let id = match (property.scenario_in(mode), property.proof_in(mode)) {
                    (Some(id), _) | (None, Some(Proof::Scenario(id))) => Some(id),
                    (None, Some(Proof::None)) => panic!("{}, {mode}", property.name),
                    (None, _) => None,
                };
                for id in id.into_iter().chain(property.exception_in(mode).map(|(_, id)| id)) {
                    assert!(scenarios::find(id, mode).is_some() != LAB_SCENARIOS.contains(&id), "{id}");
                    unused.retain(|scenario| *scenario != id);
                }
            }
            assert_eq!(unused, [""; 0]);
        }
    }

    #[test]
    fn the_lab_has_the_scenarios_that_the_matrix_names() {
        for id in LAB_SCENARIOS {
            let path = format!("{}/../../../lab/src/scenarios/{}.rs", env!("CARGO_MANIFEST_DIR"), id.replace('-', "_"));
            assert!(std::fs::read_to_string(path).is_ok_and(|code| code.contains(&format!("id: {id:?}"))), "{id}");
        }
    }
}

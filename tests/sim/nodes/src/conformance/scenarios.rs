//! Scenarios that show what a mode does not promise.
//!
//! A scenario is a script that runs in a small simulated cluster (`harness`). The script returns the anomaly, or `None`
//! if the group kept the property. A mode that does not promise the property must show the anomaly. A mode that
//! promises the property must never show the anomaly, whatever the seed.

mod cluster;
mod describe;
mod harness;
mod leaderless;
mod ordered;

use fulcrum_types::Mode;
use harness::Harness;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// An anomaly that a scenario has shown.
#[derive(Clone, Debug)]
pub struct Anomaly {
    /// What happened.
    pub what: String,
    /// The receipt, certificate or error that reports the anomaly.
    pub reported_by: String,
}

/// The anomaly, or `None` if there was none. An error means that the script could not run to its end.
pub type Outcome = Result<Option<Anomaly>, String>;

/// A scenario.
pub struct Scenario {
    /// The name on the command line and in the matrix.
    pub id: &'static str,
    /// The anomaly that the scenario shows.
    pub title: &'static str,
    /// The number of nodes. Each has a replica of the only group.
    replicas: u64,
    /// W and R, if the scenario is for the mode `leaderless`.
    quorums: Option<(u32, u32)>,
    script: fn(&mut Harness) -> Outcome,
}

/// One run of a scenario.
pub struct ScenarioRun {
    /// The printed transcript of the run: topology, requests, responses and faults.
    pub lines: Vec<String>,
    /// The result.
    pub outcome: Outcome,
}

/// Rate error of a slow clock, in ppm: it runs at a tenth of normal speed. The drift bound allows only 10,000 ppm
/// between two clocks.
const SLOW_CLOCK_PPM: i64 = -900_000;

/// Returns the scenarios that can run in a mode. Some ids name an ordered and a leaderless scenario.
#[must_use]
pub fn of(mode: Mode) -> &'static [Scenario] {
    if mode.is_ordered() { &ordered::ALL } else { &leaderless::ALL }
}

/// Returns the scenario with this id for a mode.
#[must_use]
pub fn find(id: &str, mode: Mode) -> Option<&'static Scenario> {
    of(mode).iter().find(|scenario| scenario.id == id)
}

impl Scenario {
    /// Plays the scenario in a new cluster.
    #[must_use]
    pub fn play(&self, mode: Mode, seed: u64) -> ScenarioRun {
        let mut harness = Harness::new(mode, seed, self);
        let ended = catch_unwind(AssertUnwindSafe(|| {
            harness.start()?;
            (self.script)(&mut harness)
        }));
        let outcome = match (ended, &harness.world.failure) {
            (Err(_), _) => Err("the code under test has panicked".to_owned()),
            (Ok(_), Some(failure)) => Err(format!("{}: {}", failure.property, failure.reason)),
            (Ok(outcome), None) => outcome,
        };
        ScenarioRun { lines: harness.into_lines(), outcome }
    }
}

//! Runs test programs side by side.
//!
//! `cargo test` runs one program after the other. Tests with clusters often wait for timers, so tests that only compute
//! run beside them, at the lowest priority.

use std::process::Command;
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};
use std::thread::{self, Scope};
use std::time::Duration;

use anyhow::Result;

use super::totals::Totals;
use crate::process;
use crate::report::{Report, measured};

/// Number of computing programs that run at a time. A single one leaves cores idle while its longest test runs.
const BACKGROUND_PROGRAMS: usize = 2;

/// A command, and its name in the report.
pub(super) struct Job {
    pub(super) name: String,
    pub(super) command: Command,
}

/// The exit code and output of a job in the background, and its duration.
type Outcome = (Result<(u8, String)>, Duration);

/// The jobs of one build.
#[derive(Default)]
pub(super) struct Jobs {
    /// Tests that use real time. They run one program at a time.
    pub(super) timed: Vec<Job>,
    /// Tests that only compute.
    pub(super) computing: Vec<Job>,
}

impl Jobs {
    /// Runs each job as a step of the report, and counts its tests.
    pub(super) fn run(self, report: &mut Report, totals: &mut Totals) -> Result<()> {
        thread::scope(|scope| {
            let background = start_in_background(scope, self.computing);
            for Job { name, mut command } in self.timed {
                report.step(&name, || process::run_observed(&mut command, |line| totals.add(line)))?;
            }
            for (name, outcome) in background {
                report.measured_step(&name, || print_outcome(&outcome, totals))?;
            }
            Ok(())
        })
    }
}

/// Waits for a job in the background, and prints its output. Returns its exit code and duration.
fn print_outcome(outcome: &Receiver<Outcome>, totals: &mut Totals) -> (Result<u8>, Duration) {
    let (result, took) = outcome.recv().unwrap_or_else(|error| (Err(error.into()), Duration::ZERO));
    let code = result.map(|(code, output)| {
        print!("{output}");
        output.lines().for_each(|line| totals.add(line));
        code
    });
    (code, took)
}

/// Starts jobs in their order, [`BACKGROUND_PROGRAMS`] at a time. Returns the name of each, and a receiver for its end.
fn start_in_background<'scope>(scope: &'scope Scope<'scope, '_>, jobs: Vec<Job>) -> Vec<(String, Receiver<Outcome>)> {
    let mut queue = Vec::new();
    let mut outcomes = Vec::new();
    for Job { name, command } in jobs {
        let (finished, outcome) = channel();
        queue.push((in_idle_time(&command), finished));
        outcomes.push((name, outcome));
    }

    let queue = Arc::new(Mutex::new(queue.into_iter()));
    for _ in 0..BACKGROUND_PROGRAMS {
        let queue = queue.clone();
        let next_job = move || queue.lock().ok()?.next();
        scope.spawn(move || {
            while let Some((command, finished)) = next_job() {
                // The receiver is gone after an interruption.
                if finished.send(measured(|| process::run_silently(command))).is_err() {
                    return;
                }
            }
        });
    }
    outcomes
}

/// Returns the same command at the lowest priority, so that it does not delay tests with time limits.
fn in_idle_time(command: &Command) -> Command {
    let mut idle = Command::new("nice");
    idle.args(["-n", "19"]).arg(command.get_program()).args(command.get_args());
    idle.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    if let Some(folder) = command.get_current_dir() {
        idle.current_dir(folder);
    }
    idle
}

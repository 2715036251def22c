//! Runs the steps of a command. Prints a heading and the duration for each step, and a summary table at the end.
//!
//! After a failed step the next one still runs, so that one run shows all failures. An interruption stops the command.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use comfy_table::presets::NOTHING;
use comfy_table::{Cell, CellAlignment, Table};

use crate::process;

struct Step {
    name: String,
    took: Duration,
    code: u8,
}

/// The steps of one command.
pub(crate) struct Report {
    command: &'static str,
    started: Instant,
    steps: Vec<Step>,
}

impl Report {
    pub(crate) fn new(command: &'static str) -> Report {
        Report { command, started: now(), steps: Vec::new() }
    }

    /// Runs one step and records its exit code. An error counts as exit code 1.
    pub(crate) fn step(&mut self, name: &str, work: impl FnOnce() -> Result<u8>) -> Result<()> {
        self.measured_step(name, || measured(work))
    }

    /// Like [`Self::step`], for work that returns its own duration, because it has run in the background.
    pub(crate) fn measured_step(&mut self, name: &str, work: impl FnOnce() -> (Result<u8>, Duration)) -> Result<()> {
        println!("\n=== {}: {name}", self.command);
        let (outcome, took) = work();
        if process::interrupted().is_some() {
            bail!("{} interrupted during: {name}", self.command);
        }
        let code = outcome.unwrap_or_else(|error| {
            eprintln!("error: {error:#}");
            1
        });
        println!("=== {}: {name}: {} in {}", self.command, verdict(code), seconds(took));
        self.steps.push(Step { name: name.to_owned(), took, code });
        Ok(())
    }

    /// Prints the table and returns the exit code of the first failed step, or 0.
    pub(crate) fn finish(self) -> u8 {
        println!("\n{}", self.table());
        self.steps.iter().map(|step| step.code).find(|code| *code != 0).unwrap_or(0)
    }

    fn table(&self) -> String {
        let mut table = Table::new();
        table.load_style(NOTHING);
        for step in &self.steps {
            let took = Cell::new(seconds(step.took)).set_alignment(CellAlignment::Right);
            table.add_row([Cell::new(&step.name), Cell::new(verdict(step.code)), took]);
        }

        let passed = self.steps.iter().filter(|step| step.code == 0).count();
        // Steps can overlap, so the total is not their sum.
        let total = seconds(self.started.elapsed());
        format!("{}\n{}: {passed} of {} steps passed in {total}", table.trim_fmt(), self.command, self.steps.len())
    }
}

fn verdict(code: u8) -> &'static str {
    if code == 0 { "ok" } else { "FAILED" }
}

fn seconds(duration: Duration) -> String {
    format!("{:.1} s", duration.as_secs_f64())
}

/// Returns the result of `work` and its duration.
pub(crate) fn measured<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let started = now();
    (work(), started.elapsed())
}

/// The time on the monotonic clock.
#[allow(clippy::disallowed_methods, reason = "xtask is never simulated")]
pub(crate) fn now() -> Instant {
    Instant::now()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_background_step_shows_its_own_duration_and_does_not_add_to_the_total() {
        let mut report = Report::new("test");
        report.measured_step("sim", || (Ok(0), Duration::from_secs(900))).unwrap();
        assert_eq!(report.table().matches("900.0 s").count(), 1, "{}", report.table());
    }

    #[test]
    fn returns_the_exit_code_of_the_first_failure_and_runs_all_steps() {
        let mut report = Report::new("verify");
        report.step("format", || Ok(0)).unwrap();
        report.step("clippy", || Ok(101)).unwrap();
        report.step("tidy", || anyhow::bail!("planted")).unwrap();
        assert!(report.table().contains("verify: 1 of 3 steps passed"), "{}", report.table());
        assert_eq!(report.finish(), 101);
    }
}

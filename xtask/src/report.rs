//! Runs the steps of a command. Prints a heading and the duration for each step, and a summary table at the end.
//!
//! After a failed step the next one still runs, so that one run shows all failures. An interruption stops the command.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use crate::process;

struct Step {
    name: String,
    took: Duration,
    code: u8,
}

/// The steps of one command.
pub(crate) struct Report {
    command: &'static str,
    steps: Vec<Step>,
}

impl Report {
    pub(crate) fn new(command: &'static str) -> Report {
        Report { command, steps: Vec::new() }
    }

    /// Runs one step and records its exit code. An error counts as exit code 1.
    pub(crate) fn step(&mut self, name: &str, work: impl FnOnce() -> Result<u8>) -> Result<()> {
        println!("\n=== {}: {name}", self.command);
        let started = now();
        let outcome = work();
        if process::interrupted().is_some() {
            bail!("{} interrupted during: {name}", self.command);
        }
        let code = outcome.unwrap_or_else(|error| {
            eprintln!("error: {error:#}");
            1
        });
        let took = started.elapsed();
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
        let width = self.steps.iter().map(|step| step.name.len()).max().unwrap_or(0);
        let failed = self.steps.iter().filter(|step| step.code != 0).count();
        let total = self.steps.iter().map(|step| step.took).sum();
        let mut text = String::new();
        for step in &self.steps {
            text += &format!("  {:width$}  {:6}  {:>8}\n", step.name, verdict(step.code), seconds(step.took));
        }
        text += &format!(
            "{}: {} of {} steps passed in {}",
            self.command,
            self.steps.len() - failed,
            self.steps.len(),
            seconds(total)
        );
        text
    }
}

fn verdict(code: u8) -> &'static str {
    if code == 0 { "ok" } else { "FAILED" }
}

fn seconds(duration: Duration) -> String {
    format!("{:.1} s", duration.as_secs_f64())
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
    fn returns_the_exit_code_of_the_first_failure_and_runs_all_steps() {
        let mut report = Report::new("verify");
        report.step("format", || Ok(0)).unwrap();
        report.step("clippy", || Ok(101)).unwrap();
        report.step("tidy", || anyhow::bail!("planted")).unwrap();
        assert!(report.table().contains("verify: 1 of 3 steps passed"), "{}", report.table());
        assert_eq!(report.finish(), 101);
    }
}

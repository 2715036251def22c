//! The summary of many runs.

use super::SeedReport;
use super::coverage::Coverage;
use super::situations::Situation;
use crate::environment::time::{SEC, Time};
use crate::plan::features::Feature;
use std::fmt;
use std::iter::Sum;

/// Numbers of client operations by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Operations that succeeded.
    pub ok: u64,
    /// Operations that failed and certainly had no effect.
    pub failed: u64,
    /// Operations with an unknown outcome.
    pub unknown: u64,
}

impl Sum for Tally {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, tally| Self {
            ok: sum.ok + tally.ok,
            failed: sum.failed + tally.failed,
            unknown: sum.unknown + tally.unknown,
        })
    }
}

/// The sums over many runs.
#[derive(Debug, Default)]
pub struct Summary {
    /// Number of seeds.
    pub seeds: u64,
    /// Simulated time.
    pub simulated: Time,
    /// Client operations by outcome.
    pub tally: Tally,
    /// Acknowledged writes that were lost in `async`. Loss certificates list all of them.
    pub lost: u64,
    /// The features, faults and situations of all runs.
    pub coverage: Coverage,
    /// Reports of failed seeds.
    pub failed: Vec<SeedReport>,
}

impl Summary {
    /// Returns whether more than a tenth of the runs that should have local reads had none. It needs 100 such runs.
    #[must_use]
    pub fn lacks_local_reads(&self) -> bool {
        let planned = self.coverage.seeds(Feature::LocalReads);
        planned >= 100 && self.coverage.seeds(Situation::LocalRead) * 10 < planned * 9
    }

    /// Adds a report.
    pub fn add(&mut self, report: SeedReport) {
        self.seeds += 1;
        self.simulated += report.simulated;
        self.tally = [self.tally, report.tally].into_iter().sum();
        self.lost += report.lost;
        self.coverage.merge(&report.record.coverage);
        if report.failure.is_some() {
            self.failed.push(report);
        }
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hours = self.simulated as f64 / (3_600 * SEC) as f64;
        let Tally { ok, failed, unknown } = self.tally;
        write!(f, "{}", self.coverage)?;
        writeln!(f, "{} seeds, {hours:.2} simulated hours", self.seeds)?;
        writeln!(f, "operations: {ok} succeeded, {failed} failed, {unknown} unknown")?;
        let reads = self.coverage.times(Situation::LocalRead);
        let seeds = self.coverage.seeds(Situation::LocalRead);
        let of_clients = self.coverage.times(Situation::LocalReadOfClient);
        writeln!(f, "local reads: {reads} in {seeds} seeds, {of_clients} of them by clients")?;
        let reads = self.coverage.times(Situation::LocalReadOfTransaction);
        let seeds = self.coverage.seeds(Situation::LocalReadOfTransaction);
        let validations = self.coverage.times(Situation::LocalValidation);
        writeln!(f, "local reads of transactions: {reads} in {seeds} seeds, and {validations} validations")?;
        write!(f, "acknowledged writes lost in async keyspaces, all certified: {}", self.lost)
    }
}

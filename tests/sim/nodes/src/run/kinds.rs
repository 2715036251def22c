//! The kinds of runs that the program `sim` offers.

use super::{SeedReport, run};
use crate::plan::features::{Feature, Features};
use crate::plan::{PlanOptions, Profile, Workload};
use fulcrum_types::Mode;

/// A kind of run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[derive(clap::ValueEnum, strum::Display, strum::EnumString, strum::VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Kind {
    /// Single keys in any ordered mode.
    #[default]
    Default,
    /// Single keys in `raft`.
    Raft,
    /// Single keys in `paxos`.
    Paxos,
    /// Coordinators, and clients that commit transactions over several groups.
    Transactions,
    /// Ranges, counters and locks, with transactions and splits.
    Applications,
    /// Ordered groups that split.
    Splits,
    /// A `leaderless` keyspace.
    Leaderless,
    /// Leaderless groups that split.
    LeaderlessSplits,
    /// Local reads in `sync`, with each workload in turn.
    LocalReads,
}

impl Kind {
    /// Returns how many seeds of this kind `sim --all-kinds` runs for each of `--seeds`.
    #[must_use]
    pub fn weight(self) -> u64 {
        match self {
            // These runs are short, and a rare order of events needs more of them.
            Kind::Splits => 5,
            Kind::Applications | Kind::LocalReads => 2,
            _ => 1,
        }
    }

    /// Runs one seed. The kind replaces the workload of `options`, and its mode if the kind has one.
    #[must_use]
    pub fn run(self, seed: u64, options: PlanOptions, trace: bool) -> SeedReport {
        let run_cluster = |workload, mode| run(seed, PlanOptions { workload, mode, ..options }, trace);
        match self {
            Kind::Default => run_cluster(Workload::SingleKeys, options.mode),
            Kind::Raft => run_cluster(Workload::SingleKeys, Some(Mode::Raft)),
            Kind::Paxos => run_cluster(Workload::SingleKeys, Some(Mode::Paxos)),
            Kind::Transactions => run_cluster(Workload::Transactions, options.mode),
            Kind::Applications => run_cluster(Workload::Applications, options.mode),
            Kind::Splits => run_cluster(Workload::Splits, options.mode),
            Kind::Leaderless => run_cluster(Workload::SingleKeys, Some(Mode::Leaderless)),
            Kind::LeaderlessSplits => run_cluster(Workload::Splits, Some(Mode::Leaderless)),
            Kind::LocalReads => run(seed, with_local_reads(seed, options), trace),
        }
    }
}

/// Selects the workload of a seed with local reads. Runs with single keys are the cheapest, and have the most gets.
fn with_local_reads(seed: u64, options: PlanOptions) -> PlanOptions {
    let options = PlanOptions { workload: Workload::SingleKeys, ..options.with(Feature::LocalReads) };
    match seed % 8 {
        0 | 6 => PlanOptions { workload: Workload::Transactions, ..options },
        1 => PlanOptions { workload: Workload::Applications, ..options },
        2 => PlanOptions { workload: Workload::Splits, ..options },
        // A feature that the caller has forced could exclude changes of the mode.
        3 if options.with.iter().count() == 1 && !options.without.contains(Feature::ModeChanges) => {
            options.with(Feature::ModeChanges)
        }
        _ => options,
    }
}

/// Everything that determines one run.
#[derive(Clone, Copy, Debug)]
pub struct SeedRun {
    /// The kind.
    pub kind: Kind,
    /// The seed.
    pub seed: u64,
    /// The mode, the profile and the forced features.
    pub options: PlanOptions,
}

impl SeedRun {
    /// Runs the seed.
    #[must_use]
    pub fn execute(&self, trace: bool) -> SeedReport {
        self.kind.run(self.seed, self.options, trace)
    }

    /// Returns the command that replays the run with its trace.
    #[must_use]
    pub fn command(&self) -> String {
        let PlanOptions { mode, profile, with, without, .. } = self.options;
        let mut command = format!("cargo xtask sim --kind {} --seed {} --trace", self.kind, self.seed);
        if let Some(mode) = mode {
            command += &format!(" --mode {mode}");
        }
        if profile != Profile::Mixed {
            command += &format!(" --profile {profile}");
        }

        if without == with.complement() {
            return format!("{command} --only '{with}'");
        }
        for (flag, features) in [("with", with), ("without", without)] {
            if features != Features::default() {
                command += &format!(" --{flag} {features}");
            }
        }
        command
    }
}

//! `cargo xtask sim-cluster`: the long searches of `tests/sim/cluster`.

use anyhow::Result;
use clap::Args;

use crate::tasks::OPTIMISED;
use crate::workspace::cargo;
use crate::{mutants, process};

#[derive(Args)]
pub(crate) struct SimClusterArgs {
    /// Replay this seed with its logs, in the build of `cargo test`
    #[arg(long, group = "job")]
    seed: Option<u64>,
    /// Run these seeds [default: 0..2000]
    #[arg(long, group = "job", value_name = "FIRST..END")]
    seeds: Option<String>,
    /// Measure the table of waits
    #[arg(long, group = "job")]
    waits: bool,
    /// Check that the seeds find each planted bug
    #[arg(long, group = "job")]
    planted: bool,
    /// Select the planted bug with this name, or the rows of the table with this text
    #[arg(long)]
    only: Option<String>,
    /// Print the logs that pass this filter, such as `info,simulated_cluster=debug` [default with --seed: info]
    #[arg(long, value_name = "FILTER")]
    log: Option<String>,
}

pub(crate) fn run(args: &SimClusterArgs) -> Result<u8> {
    let mut command = cargo(&["test", "--locked", "--test=simulated-cluster"]);
    match args.seed {
        // One seed takes seconds, and the optimised build takes minutes.
        Some(seed) => command.env("SEEDS", seed.to_string()).env("LOG", "info"),
        None => command.args(OPTIMISED),
    };
    for (name, value) in [("SEEDS", &args.seeds), ("ONLY", &args.only), ("LOG", &args.log)] {
        command.envs(value.as_ref().map(|value| (name, value)));
    }

    let mut test = if args.waits { "long_search_of_all_waits" } else { "long_search_of_seeds" };
    if args.planted {
        mutants::plant()?;
        command = mutants::in_copy(command);
        test = "long_search_finds_each_planted_bug";
    }
    process::run(command.args(["--", "--ignored", "--nocapture", test]))
}

//! `cargo xtask traces check`: tests the traces with third-party collectors.
//!
//! The cluster's processes send their spans to the collectors, which forward them to the tests. A test fails if a
//! collector drops or changes a span. This command installs the collectors with pip, and `deploy/otel/relay.py` runs
//! them. `.ci/run` does not run this command.

use anyhow::Result;
use clap::{Args, Subcommand};

use crate::workspace::{cargo, programs, root};
use crate::{process, python};

/// Exit code if Python is missing.
const NO_PYTHON: u8 = 3;
/// Environment variable that tells the tests which Python interpreter runs the collectors.
const VARIABLE: &str = "FULCRUM_TEST_COLLECTOR";

pub(crate) const HELP: &str = "\
Examples:
  cargo xtask traces check   send traces through rotel and grpcio, and check every span

Needs Python 3.11 or newer. pip installs both collectors into target/traces/venv.

Exit codes: 0 all tests passed, 3 Python is missing or pip cannot install the collectors, otherwise
the code of the tests.";

#[derive(Args)]
pub(crate) struct TracesArgs {
    #[command(subcommand)]
    command: TracesCommand,
}

#[derive(Subcommand)]
enum TracesCommand {
    /// Run the trace tests through third-party collectors
    Check,
}

/// `cargo xtask traces ...`
pub(crate) fn run(args: &TracesArgs) -> Result<u8> {
    let TracesCommand::Check = args.command;
    let folder = root().join("target/traces");
    let Some(python) = python::ensure_or_say(&folder, &root().join("deploy/otel/requirements.txt"))? else {
        return Ok(NO_PYTHON);
    };
    programs(false)?;
    process::run(cargo(&["test", "-p", "fulcrum-end-to-end", "processes::traces"]).env(VARIABLE, python))
}

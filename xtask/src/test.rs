//! `cargo xtask test` and `cargo xtask nightly`: the tests that `cargo test` omits.
//!
//! `.config/nextest.toml` selects most of them.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use clap::{Args, ValueEnum};

use crate::report::Report;
use crate::tools::NEXTEST;
use crate::workspace::{cargo, root, target};
use crate::{etcd, mutants, process};

/// The benchmarks enable other features of some libraries, so with them Cargo would compile the tests again.
const WITH_TOOLS: [&str; 3] = ["--workspace", "--exclude", "fulcrum-bench"];
/// The crates whose long searches take longer than an optimised build.
const OPTIMISED: [&str; 5] =
    ["fulcrum-sim", "fulcrum-replication", "fulcrum-two-phase", "fulcrum-checker", "fulcrum-cluster"];

#[derive(Args)]
pub(crate) struct TestArgs {
    /// The parts to run
    #[arg(value_enum, value_name = "PART", default_values = ["fast", "slow", "tools", "simulation"])]
    parts: Vec<Part>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Part {
    /// `cargo test`
    Fast,
    /// The ignored tests that are slow, need etcd or start the programs
    Slow,
    /// The tests of xtask, the chaos tool and the benchmarks
    Tools,
    /// The recorded seeds, 1,300 other seeds and the conformance suite, in an optimised build
    Simulation,
}

/// `cargo xtask test`
pub(crate) fn run(args: &TestArgs) -> Result<u8> {
    let mut report = Report::new("test");
    for part in &args.parts {
        match part {
            Part::Fast => report.step("cargo test", || process::run(&mut cargo(&["test", "--locked"])))?,
            Part::Slow => report.step("slow tests", slow_tests)?,
            Part::Tools => tools(&mut report)?,
            Part::Simulation => simulation(&mut report)?,
        }
    }
    Ok(report.finish())
}

fn slow_tests() -> Result<u8> {
    process::run(nextest("slow")?.args(WITH_TOOLS).args(["--run-ignored", "only"]))
}

fn tools(report: &mut Report) -> Result<()> {
    report.step("tools", || process::run(nextest("tools")?.args(WITH_TOOLS)))?;
    report.step("benchmarks", || process::run(&mut cargo(&["test", "--locked", "--workspace", "--bin=fulcrum-bench"])))
}

fn simulation(report: &mut Report) -> Result<()> {
    let tests = ["test", "--locked", "--profile=sim", "--package=fulcrum-sim", "--test=integration"];
    // This also builds the programs of the package. After a failure, the later steps would run old ones.
    process::succeeds(cargo(&tests).arg("--no-run"))?;

    let slow = ["--", "--ignored", "--skip=long_search"];
    report.step("slow tests of the simulation", || process::run(cargo(&tests).args(slow)))?;
    report.step("seeds", || simulate(&target(), "sim", &["--all-kinds", "--require-all", "--seeds=100"]))?;
    // The seeds above already run the checks of the conformance suite, so 10 seeds suffice.
    report.step("conformance", || simulate(&target(), "conformance", &["--seeds=10"]))
}

/// `cargo xtask nightly`. Everything runs in the copy, whose planted bugs are inactive until a test activates one.
pub(crate) fn nightly() -> Result<u8> {
    mutants::plant()?;
    let optimised = || {
        let mut tests = mutants::in_copy(cargo(&["test", "--locked", "--profile=sim", "--tests", "--no-fail-fast"]));
        tests.args(OPTIMISED.map(|name| format!("--package={name}")));
        tests
    };
    process::succeeds(optimised().arg("--no-run"))?;

    let mut report = Report::new("nightly");
    report.step("planted bugs", || simulate(&mutants::build_folder(), "mutants", &["--quick"]))?;
    report.step("optimised searches", || process::run(optimised().args(["--", "--include-ignored"])))?;
    report.step("other searches, and the upgrade", || {
        let mut tests = mutants::in_copy(nextest("nightly")?);
        process::run(tests.args(["--lib", "--test=end-to-end", "--run-ignored=all"]))
    })?;
    Ok(report.finish())
}

/// Returns the command that runs a profile of `.config/nextest.toml`. Installs cargo-nextest and etcd if necessary.
fn nextest(profile: &str) -> Result<Command> {
    let mut command = NEXTEST.command()?;
    command.args(["nextest", "run", "--locked", "--profile", profile]);
    command.env(etcd::VARIABLE, etcd::required(root())?);
    Ok(command)
}

/// Runs a program of `tests/sim` that Cargo has just built in the folder `target`.
fn simulate(target: &Path, program: &str, flags: &[&str]) -> Result<u8> {
    process::run(Command::new(target.join("sim").join(program)).args(flags))
}

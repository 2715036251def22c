//! `cargo xtask test` and `cargo xtask nightly`: the tests that `cargo test` omits.
//!
//! `.config/nextest.toml` selects most of them.

use std::process::Command;

use anyhow::Result;
use clap::{Args, ValueEnum};

use crate::report::Report;
use crate::tasks::{OPTIMISED, built_simulation};
use crate::tools::NEXTEST;
use crate::workspace::{cargo, root, target};
use crate::{etcd, mutants, process, upgrade};

/// The generator enables other features of some libraries, so with it Cargo would compile the tests again.
const WITH_TOOLS: [&str; 3] = ["--workspace", "--exclude", "fulcrum-generate"];
/// The packages of the simulations. Their searches take longer than an optimised build. Each step selects all of them,
/// because another selection has other features, and would compile the node again.
const SIMULATIONS: [&str; 4] = [
    "--package=fulcrum-sim-nodes",
    "--package=fulcrum-replication",
    "--package=fulcrum-two-phase",
    "--package=fulcrum-sim-cluster",
];
/// The slow tests that compute longest, and that check waits, rates or reports and not the safety of data. CI omits
/// them, to save about 750 s of CPU time.
const HEAVY: &str = "(package(fulcrum-sim-cluster) & test(waits::) - test(stopped_groups))
    | test(the_advice_names_a_faster_choice) | test(each_scenario_shows_its_effect) | test(the_matrix_shows_what)
    | test(puts_succeed_while_many_transactions) | test(a_thousand_abandoned_reads) | test(a_full_pool_of_watches)";
/// The unit tests that also need that build.
const SEARCHING_UNITS: [&str; 3] = ["--lib", "--package=fulcrum-checker", "--package=fulcrum-placement"];

#[derive(Args)]
pub(crate) struct TestArgs {
    /// The parts to run
    #[arg(value_enum, value_name = "PART", default_values = ["fast", "slow", "heavy", "tools", "simulation"])]
    parts: Vec<Part>,
}

#[derive(Args)]
pub(crate) struct NightlyArgs {
    /// Run a tenth of the seeds of local reads and of whole clusters. That saves 40 minutes on 2 cores
    #[arg(long)]
    short: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum Part {
    /// `cargo test`
    Fast,
    /// The ignored tests that are slow, need etcd or start the programs
    Slow,
    /// The slow tests of waits, rates and reports that compute longest. CI omits them
    Heavy,
    /// The tests of xtask, the chaos tool and the benchmarks
    Tools,
    /// The recorded seeds, 1,500 other seeds and the conformance suite, in an optimised build
    Simulation,
}

/// `cargo xtask test`
pub(crate) fn run(args: &TestArgs) -> Result<u8> {
    let mut report = Report::new("test");
    for part in &args.parts {
        match part {
            Part::Fast => report.step("cargo test", || process::run(&mut cargo(&["test", "--locked"])))?,
            Part::Slow => report.step("slow tests", || slow_tests(&format!("not ({HEAVY})")))?,
            Part::Heavy => report.step("heavy tests", || slow_tests(HEAVY))?,
            Part::Tools => report.step("tools", tests_of_tools)?,
            Part::Simulation => simulation(&mut report)?,
        }
    }
    Ok(report.finish())
}

fn slow_tests(filter: &str) -> Result<u8> {
    // Without optimisation, the replay of all twenty seeds takes minutes. `cargo xtask nightly` runs it.
    let selection = ["--run-ignored", "only", "--filterset", filter];
    process::run(nextest("slow")?.env("SEEDS", "0..2").args(WITH_TOOLS).args(selection))
}

fn tests_of_tools() -> Result<u8> {
    process::run(nextest("tools")?.args(WITH_TOOLS))
}

fn simulation(report: &mut Report) -> Result<()> {
    let tests = [&["test", "--locked", "--test=integration"], &OPTIMISED[..]].concat();
    // This also builds the programs of the package. After a failure, the later steps would run old ones.
    process::succeeds(cargo(&tests).arg("--no-run"))?;

    let slow = ["--", "--ignored", "--skip=long_search"];
    report.step("slow tests of the simulation", || process::run(cargo(&tests).args(slow)))?;
    report.step("seeds", || {
        process::run(built_simulation(&target(), "sim").args(["--all-kinds", "--require-all", "--seeds=100"]))
    })?;
    // The seeds above already run the checks of the conformance suite, so 10 seeds suffice.
    report.step("conformance", || process::run(built_simulation(&target(), "conformance").args(["--seeds=10"])))
}

/// `cargo xtask nightly`. The searches run in the copy, whose planted bugs are inactive until a test activates one.
pub(crate) fn nightly(args: &NightlyArgs) -> Result<u8> {
    mutants::plant()?;
    let protocols = [&SIMULATIONS[..], &["--test=integration"]].concat();
    let clusters = [&SIMULATIONS[..], &["--test=simulated-cluster"]].concat();
    process::succeeds(&mut optimised_tests(&protocols, &["--no-run"]))?;

    let mut report = Report::new("nightly");
    report.step("web pages", crate::console::test_all)?;
    // Those of whole clusters run below, in the optimised build.
    report.step("heavy tests", || slow_tests(&format!("({HEAVY}) - package(fulcrum-sim-cluster)")))?;
    report.step("planted bugs", || {
        process::run(built_simulation(&mutants::build_folder(), "mutants").args(["--quick"]))
    })?;
    report.step("local reads", || {
        let seeds = if args.short { "--seeds=2000" } else { "--seeds=20000" };
        process::run(built_simulation(&mutants::build_folder(), "sim").args(["--kind=local-reads", seeds]))
    })?;
    report.step("searches of the protocols", || process::run(&mut searches(&protocols)))?;
    report.step("searches of checkers and placement", || process::run(&mut searches(&SEARCHING_UNITS)))?;
    report.step("seeds, waits and planted bugs of whole clusters", || {
        let mut tests = searches(&clusters);
        if args.short {
            // The replay would run each of these seeds twice more. `cargo xtask test` replays two.
            tests.env("SEEDS", "0..200").arg("--skip=twenty_seeds_replay");
        }
        process::run(&mut tests)
    })?;
    report.step("scenarios of the lab", || {
        let lab = [&SIMULATIONS[..], &["--package=fulcrum-lab", "--lib"]].concat();
        process::run(&mut optimised_tests(&lab, &["--", "--ignored", "long_search_plays_each_scenario"]))
    })?;
    report.step("other searches", || {
        let mut tests = mutants::in_copy(nextest("nightly")?);
        process::run(tests.args(["--lib", "--test=end-to-end", "--run-ignored=all"]))
    })?;
    report.step("fulcrum try", crate::clients::prove_try)?;
    report.step("upgrade", || upgrade::run(&upgrade::UpgradeArgs::default()))?;
    Ok(report.finish())
}

fn searches(tests: &[&str]) -> Command {
    optimised_tests(tests, &["--", "--include-ignored"])
}

fn optimised_tests(tests: &[&str], flags: &[&str]) -> Command {
    mutants::in_copy(cargo(&[&["test", "--locked", "--profile=sim", "--no-fail-fast"], tests, flags].concat()))
}

/// Returns the command that runs a profile of `.config/nextest.toml`. Installs cargo-nextest and etcd if necessary.
pub(crate) fn nextest(profile: &str) -> Result<Command> {
    let mut command = NEXTEST.command()?;
    command.args(["nextest", "run", "--locked", "--profile", profile]);
    command.env(etcd::VARIABLE, etcd::required(root())?);
    Ok(command)
}

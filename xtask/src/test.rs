//! `cargo xtask test`.
//!
//! The command builds the workspace as `cargo test` does, and runs all tests that are not ignored. With `--all`, it
//! then builds the copy with the planted bugs, and runs the remaining tests.

mod jobs;
mod programs;
mod totals;

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use clap::Args;

use crate::etcd::{self, Etcd};
use crate::report::Report;
use crate::workspace::{Metadata, TEST_FEATURES, cargo, root, target};
use crate::{mutants, process};
use jobs::{Job, Jobs};
use programs::TestProgram;
use totals::Totals;

const WORKSPACE: [&str; 3] = ["test", "--locked", "--workspace"];

/// The crates whose integration tests search many states. The copy with the planted bugs optimises them.
const SEARCHES: [&str; 3] = ["fulcrum-replication", "fulcrum-two-phase", "fulcrum-sim"];
/// The crates whose unit tests activate planted bugs.
const UNIT_TESTS: [&str; 3] = ["fulcrum-storage", "fulcrum-node", "fulcrum-metadata"];
const PROGRAMS: [&str; 4] = ["fulcrum", "fulcrum-shard-node", "fulcrum-router", "fulcrum-coordinator"];

/// Seeds of each kind of simulation without `--all`. Kinds with short runs get more.
const FEW_SEEDS: &str = "1";

#[derive(Args)]
pub(crate) struct TestArgs {
    /// Also run the planted bugs, the test of upgrades, the long searches and many more seeds
    #[arg(long)]
    all: bool,
    /// Seeds of each kind of simulation with `--all`. Kinds with short runs get more
    #[arg(long, default_value_t = 100, value_name = "N", requires = "all")]
    seeds: u64,
}

/// One run of the command.
struct TestRun {
    report: Report,
    totals: Totals,
    has_etcd: bool,
}

/// Runs the tests, and returns the exit code of the first failed step.
pub(crate) fn run(args: &TestArgs) -> Result<u8> {
    println!("This needs only the Rust toolchain. If etcd is missing, apt-get downloads it.");
    if cfg!(not(target_os = "linux")) {
        println!("The tests that start processes or reserve ports need Linux, and will fail on this system.");
    }

    let mut run = TestRun { report: Report::new("test"), totals: Totals::default(), has_etcd: true };
    run.find_etcd()?;
    if let Some(programs) = run.build("build", build_workspace)? {
        run.quick_tests(&programs)?;
        if args.all {
            run.remaining_tests(&programs, args.seeds)?;
        }
    }

    let code = run.report.finish();
    println!("{}", run.totals);
    if !args.all {
        println!("`--all` adds the ignored tests, the planted bugs and more seeds");
    }
    Ok(code)
}

impl TestRun {
    fn find_etcd(&mut self) -> Result<()> {
        self.report.step("etcd for the tests", || {
            if let Etcd::LeftOut(reason) = etcd::ensure(root())? {
                println!("the tests that need etcd will be skipped: {reason}");
                self.has_etcd = false;
            }
            Ok(0)
        })
    }

    /// Runs a build as a step. Returns `None` if it fails.
    fn build(&mut self, name: &str, build: fn() -> Result<Vec<TestProgram>>) -> Result<Option<Vec<TestProgram>>> {
        let mut programs = None;
        self.report.step(name, || {
            programs = Some(build()?);
            Ok(0)
        })?;
        Ok(programs)
    }

    fn quick_tests(&mut self, programs: &[TestProgram]) -> Result<()> {
        let mut jobs = Jobs::default();
        programs.iter().for_each(|program| program.add_default_tests(&mut jobs));

        let mut doctests = cargo(&WORKSPACE);
        doctests.arg("--doc");
        jobs.timed.push(Job { name: "doctests".into(), command: doctests });
        jobs.computing.push(simulation("sim", &["--all-kinds", "--seeds", FEW_SEEDS]));
        self.execute(jobs)
    }

    fn remaining_tests(&mut self, originals: &[TestProgram], seeds: u64) -> Result<()> {
        let Some(copies) = self.build("build with the planted bugs", build_copy)? else {
            return Ok(());
        };

        let mut jobs = Jobs::default();
        for original in originals {
            original.add_remaining_tests(&copies, &mut jobs)?;
        }
        jobs.computing.push(simulation("sim", &["--all-kinds", "--require-all", "--seeds", &seeds.to_string()]));
        // The simulations already run the checks of the conformance suite, so 10 seeds suffice.
        jobs.computing.push(simulation("conformance", &["--seeds", "10"]));
        jobs.computing.push(simulation("mutants", &["--quick"]));
        self.execute(jobs)?;

        // This also replaces the programs of the copy in target/debug with the original ones.
        self.report.step("the tests of each crate reuse the build", check_reuse)
    }

    fn execute(&mut self, mut jobs: Jobs) -> Result<()> {
        if !self.has_etcd {
            for job in &mut jobs.timed {
                job.command.env(etcd::VARIABLE, etcd::WITHOUT);
            }
        }
        jobs.run(&mut self.report, &mut self.totals)
    }
}

fn build_workspace() -> Result<Vec<TestProgram>> {
    let mut build = cargo(&WORKSPACE);
    // `.cargo/protoc` would compile the libraries of this program a second time, in a folder of its own.
    let uses_replacement = std::env::var_os("PROTOC").is_none_or(|path| Path::new(&path).ends_with(".cargo/protoc"));
    if uses_replacement {
        process::succeeds(cargo(&["build", "--locked", "--bin", "fulcrum-protoc"]).args(TEST_FEATURES))?;
        build.env("PROTOC", target().join("debug/fulcrum-protoc"));
    }
    programs::build(&mut build, root())
}

/// Builds the tests that activate planted bugs, and the programs that can play the next release.
fn build_copy() -> Result<Vec<TestProgram>> {
    let copy = mutants::plant()?;

    let mut tests = mutants::cargo(&copy, &["test", "--locked", "--test", "integration", "--test", "end-to-end"]);
    let packages = SEARCHES.iter().chain(&["fulcrum-end-to-end"]);
    tests.args(packages.flat_map(|package| ["--package", package]));
    let mut built = programs::build(&mut tests, &copy)?;

    let mut unit_tests = mutants::cargo(&copy, &["test", "--locked", "--lib"]);
    unit_tests.args(UNIT_TESTS.iter().flat_map(|package| ["--package", package]));
    built.extend(programs::build(&mut unit_tests, &copy)?);

    let mut services = mutants::cargo(&copy, &["build", "--locked"]);
    services.args(TEST_FEATURES).args(PROGRAMS.iter().flat_map(|program| ["--bin", program]));
    process::succeeds(&mut services)?;
    Ok(built)
}

/// Runs a program of `tests/sim` from the last build.
fn simulation(program: &str, flags: &[&str]) -> Job {
    let mut command = Command::new(target().join("debug").join(program));
    command.args(flags);
    Job { name: format!("{program} {}", flags.join(" ")), command }
}

/// Fails if `cargo test -p CRATE` compiles anything for a crate.
fn check_reuse() -> Result<u8> {
    let mut code = 0;
    for package in Metadata::load()?.members() {
        let compiled = programs::compiled_by(&mut cargo(&["test", "--locked", "--package", &package.name]))?;
        if !compiled.is_empty() {
            println!("`cargo test -p {}` compiled {}; see tests/support/features", package.name, compiled.join(", "));
            code = 1;
        }
    }
    Ok(code)
}

//! `cargo xtask test`.
//!
//! The command builds the workspace as `cargo test` does, and runs all tests that are not ignored. With `--all`, it
//! builds the optimised copy with the planted bugs instead, and runs every test. The bugs are inactive until a test
//! activates one.

mod jobs;
mod programs;
mod totals;

use std::path::{Path, PathBuf};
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

#[derive(Args)]
pub(crate) struct TestArgs {
    /// Also run the planted bugs, the test of upgrades, the long searches and many more seeds
    #[arg(long)]
    all: bool,
    /// Seeds of each kind of simulation with `--all`. Kinds with short runs get more
    #[arg(long, default_value_t = 100, value_name = "N", requires = "all")]
    seeds: u64,
}

/// The workspace that the command builds.
enum Source {
    Original,
    /// The folder of the copy with the planted bugs.
    Planted(PathBuf),
}

/// Runs the tests, and returns the exit code of the first failed step.
pub(crate) fn run(args: &TestArgs) -> Result<u8> {
    println!("This needs only the Rust toolchain. If etcd is missing, apt-get downloads it.");
    if cfg!(not(target_os = "linux")) {
        println!("The tests that start processes or reserve ports need Linux, and will fail on this system.");
    }

    let mut report = Report::new("test");
    let mut has_etcd = true;
    report.step("etcd for the tests", || {
        if let Etcd::LeftOut(reason) = etcd::ensure(root())? {
            println!("the tests that need etcd will be skipped: {reason}");
            has_etcd = false;
        }
        Ok(0)
    })?;

    let source = if args.all { Source::Planted(mutants::plant()?) } else { Source::Original };
    let mut programs = None;
    report.step("build", || {
        programs = Some(source.build()?);
        Ok(0)
    })?;
    let Some(programs) = programs else { return Ok(report.finish()) };

    let mut jobs = select_jobs(args, &source, &programs);
    if !has_etcd {
        for job in &mut jobs.timed {
            job.command.env(etcd::VARIABLE, etcd::WITHOUT);
        }
    }
    let mut totals = Totals::default();
    jobs.run(&mut report, &mut totals)?;
    if args.all {
        report.step("the tests of each crate reuse the build", || source.check_reuse())?;
    }

    let code = report.finish();
    println!("{totals}");
    if !args.all {
        println!("`--all` adds the ignored tests, the planted bugs and more seeds");
    }
    Ok(code)
}

fn select_jobs(args: &TestArgs, source: &Source, programs: &[TestProgram]) -> Jobs {
    let mut jobs = Jobs::default();
    for program in programs {
        program.add_jobs(args.all, &mut jobs);
    }

    let mut doctests = source.cargo(&WORKSPACE);
    doctests.arg("--doc");
    jobs.timed.push(Job { name: "doctests".into(), command: doctests });

    if !args.all {
        jobs.computing.push(simulation("sim", &["--all-kinds", "--seeds", "1"]));
        return jobs;
    }
    jobs.computing.push(simulation("sim", &["--all-kinds", "--require-all", "--seeds", &args.seeds.to_string()]));
    // The simulations already run the checks of the conformance suite, so 10 seeds suffice.
    jobs.computing.push(simulation("conformance", &["--seeds", "10"]));
    jobs.computing.push(simulation("mutants", &["--quick"]));
    jobs
}

/// Runs a program of `tests/sim` from the last build.
fn simulation(program: &str, flags: &[&str]) -> Job {
    let mut command = Command::new(target().join("debug").join(program));
    command.args(flags);
    Job { name: format!("{program} {}", flags.join(" ")), command }
}

impl Source {
    fn folder(&self) -> &Path {
        match self {
            Self::Original => root(),
            Self::Planted(copy) => copy,
        }
    }

    fn cargo(&self, arguments: &[&str]) -> Command {
        match self {
            Self::Original => cargo(arguments),
            Self::Planted(copy) => mutants::cargo(copy, arguments),
        }
    }

    fn build(&self) -> Result<Vec<TestProgram>> {
        let mut build = self.cargo(&WORKSPACE);

        // `.cargo/protoc` would compile the libraries of this program a second time, in a folder of its own.
        if std::env::var_os("PROTOC").is_none_or(|path| Path::new(&path).ends_with(".cargo/protoc")) {
            process::succeeds(self.cargo(&["build", "--locked", "--bin", "fulcrum-protoc"]).args(TEST_FEATURES))?;
            build.env("PROTOC", target().join("debug/fulcrum-protoc"));
        }
        programs::build(&mut build, self.folder())
    }

    /// Fails if `cargo test -p CRATE` compiles anything for a crate.
    fn check_reuse(&self) -> Result<u8> {
        let mut code = 0;
        for package in Metadata::load()?.members() {
            let name = &package.name;
            let compiled = programs::compiled_by(&mut self.cargo(&["test", "--locked", "--package", name]))?;
            if !compiled.is_empty() {
                println!("`cargo test -p {name}` compiled {}; see tests/support/features", compiled.join(", "));
                code = 1;
            }
        }
        Ok(code)
    }
}

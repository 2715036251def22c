//! The commands `verify`, `workflows` and `fix`, and the commands that run a program of the simulation.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, bail};
use fulcrum_test_support::process::on_path;

use crate::report::Report;
use crate::workspace::{cargo, root, target, with_clippy};
use crate::{code_size, compatibility, dependencies, generate, mutants, process, site, tidy};

/// The optimised build of the simulations of nodes and of clusters. Each command selects both packages, because another
/// selection has other features, and would compile the node again.
pub(crate) const OPTIMISED: [&str; 3] =
    ["--profile=sim", "--package=fulcrum-sim-nodes", "--package=fulcrum-sim-cluster"];

/// `cargo xtask sim` and `cargo xtask conformance`
pub(crate) fn simulate(program: &str, flags: &[String]) -> Result<u8> {
    process::succeeds(&mut build_simulation(program))?;
    process::run(built_simulation(&target(), program).args(flags))
}

/// `cargo xtask mutants`
pub(crate) fn mutants(flags: &[String]) -> Result<u8> {
    mutants::plant()?;
    if flags == ["--plant"] {
        println!("{}", mutants::copy().display());
        return Ok(0);
    }
    process::succeeds(&mut mutants::in_copy(build_simulation("mutants")))?;
    process::run(built_simulation(&mutants::build_folder(), "mutants").args(flags))
}

/// With `--examples`, Cargo selects the features of the tests. A replay then reuses the build of `cargo xtask test`.
fn build_simulation(program: &str) -> Command {
    cargo(&[&["build", "--locked", "--examples", "--bin", program], &OPTIMISED[..]].concat())
}

/// Returns the command for a program of `tests/sim/nodes` that Cargo has just built in the folder `target`.
pub(crate) fn built_simulation(target: &Path, program: &str) -> Command {
    Command::new(target.join("sim").join(program))
}

/// `cargo xtask verify`
pub(crate) fn verify() -> Result<u8> {
    ensure_component("fmt", "rustfmt")?;
    ensure_component("clippy", "clippy")?;
    let mut report = Report::new("verify");
    report.step("format", || process::run(&mut cargo(&["fmt", "--all", "--check"])))?;
    report.step("clippy", || process::run(&mut with_clippy(&["check", "--all-targets"])))?;
    report.step("rustdoc", || {
        let mut doc =
            with_clippy(&["doc", "--no-deps", "--document-private-items", "--features=fulcrum-sim-nodes/simulation"]);
        process::run(doc.env("RUSTDOCFLAGS", "-D warnings"))
    })?;
    report.step("generated code", generate::check)?;
    report.step("compatibility", compatibility::check)?;
    report.step("code size", code_size::check)?;
    report.step("dependencies", dependencies::check)?;
    report.step("links", site::check_links)?;
    report.step("planted bugs", || mutants::check().map(|()| 0))?;
    report.step("tidy", tidy)?;
    Ok(report.finish())
}

/// Checks module docs, file lengths, unfinished work, version numbers, manifests and the names in the safety argument.
pub(crate) fn tidy() -> Result<u8> {
    let tree = tidy::Tree::load(root())?;
    Ok(print_findings(&tidy::check(&tree)))
}

/// `cargo xtask workflows`. Returns exit code 3 if actionlint is missing.
pub(crate) fn workflows() -> Result<u8> {
    let Some(program) = on_path("actionlint") else {
        eprintln!(
            "error: actionlint is missing: install it, for example from conda-forge, then run this command again"
        );
        return Ok(3);
    };
    process::run(Command::new(program).current_dir(root()))
}

/// `cargo xtask fix`
pub(crate) fn fix() -> Result<u8> {
    ensure_component("fmt", "rustfmt")?;
    ensure_component("clippy", "clippy")?;
    let mut report = Report::new("fix");
    report.step("clippy", || {
        process::run(&mut cargo(&[
            "clippy",
            "--workspace",
            "--all-targets",
            "--all-features",
            "--fix",
            "--allow-dirty",
            "--allow-staged",
        ]))
    })?;
    report.step("format", || process::run(&mut cargo(&["fmt", "--all"])))?;
    Ok(report.finish())
}

/// Installs rustfmt or clippy with rustup if the toolchain lacks it.
fn ensure_component(subcommand: &str, component: &str) -> Result<()> {
    let present = |subcommand: &str| {
        process::output_of(cargo(&[subcommand, "--version"]).stderr(std::process::Stdio::null())).is_ok()
    };
    if present(subcommand) {
        return Ok(());
    }
    println!("{component} is missing: installing it with rustup");
    process::run(Command::new("rustup").args(["component", "add", component]))?;
    if !present(subcommand) {
        bail!(
            "{component} is missing and rustup could not install it: install it by hand, then run this command again"
        );
    }
    Ok(())
}

/// Prints the findings, and returns the exit code.
pub(crate) fn print_findings(findings: &[String]) -> u8 {
    findings.iter().for_each(|finding| println!("{finding}"));
    if findings.is_empty() {
        return 0;
    }
    println!("{} findings", findings.len());
    1
}

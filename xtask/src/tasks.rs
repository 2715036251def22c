//! The commands `test`, `verify`, `tidy`, `workflows` and `fix`, and the commands that run another program of the workspace.

use std::process::Command;
use std::thread;
use std::time::Duration;

use anyhow::{Result, bail};
use fulcrum_test_support::process::on_path;

use crate::etcd::{self, Etcd};
use crate::report::Report;
use crate::suite::{Job, Suite, in_idle_time, start_in_background};
use crate::workspace::{cargo, root, target};
use crate::{dependencies, mutants, process, site, tidy};

/// A program of the workspace that a command builds and runs.
pub(crate) struct Binary {
    package: &'static str,
    name: &'static str,
    /// The cargo profile to build with. `None` selects the default profile.
    profile: Option<&'static str>,
}

const SIM: Binary = Binary { package: "fulcrum-sim", name: "sim", profile: None };
pub(crate) const CONFORMANCE: Binary = Binary { package: "fulcrum-sim", name: "conformance", profile: None };
const MUTANTS: Binary = Binary { package: "fulcrum-sim", name: "mutants", profile: None };

/// Cargo arguments for the single build that all steps of `cargo xtask test` share. Cargo runs in the copy with the
/// planted bugs, which are inactive until a test activates one.
const ALL_TESTS: [&str; 3] = ["test", "--workspace", "--locked"];

/// `cargo xtask test`
pub(crate) fn test(seeds: u64) -> Result<u8> {
    println!("This needs only the Rust toolchain. If etcd is missing, apt-get downloads it.");
    if cfg!(not(target_os = "linux")) {
        println!("The tests that start processes or reserve ports need Linux, and will fail on this system.");
    }
    let mut report = Report::new("test");
    let mut totals = Totals::default();
    let mut left_out = None;
    report.step("etcd for the tests", || {
        if let Etcd::LeftOut(reason) = etcd::ensure(root())? {
            println!("skipped: the tests that need etcd ({reason})");
            left_out = Some(reason);
        }
        Ok(0)
    })?;
    let copy = mutants::plant()?;
    let mut suite = None;
    report.step("build", || {
        let flags = ["--no-run", "--message-format", "json-render-diagnostics"];
        let messages = process::output_of(mutants::cargo(&copy, &ALL_TESTS).args(flags))?;
        suite = Some(Suite::of(&String::from_utf8_lossy(&messages), &copy));
        Ok(0)
    })?;
    let Some(Suite { mut timed, mut computing }) = suite else {
        return Ok(report.finish());
    };
    timed.push(("doctests".to_owned(), mutants::cargo(&copy, &[&ALL_TESTS[..], &["--doc"]].concat())));
    computing.extend(simulations(seeds));
    thread::scope(|scope| {
        let background = start_in_background(scope, computing);
        for (name, mut command) in timed {
            if left_out.is_some() {
                command.env(etcd::VARIABLE, etcd::WITHOUT);
            }
            report.step(&name, || process::run_observed(&mut command, |line| totals.add(line)))?;
        }
        background.iter().try_for_each(|(name, outcome)| {
            report.measured_step(name, || {
                let (result, took) = outcome.recv().unwrap_or_else(|error| (Err(error.into()), Duration::ZERO));
                let code = result.map(|(code, output)| {
                    print!("{output}");
                    output.lines().for_each(|line| totals.add(line));
                    code
                });
                (code, took)
            })
        })
    })?;
    let code = report.finish();
    if let Some(reason) = left_out {
        println!("NOT RUN: the tests that need etcd ({reason}). The totals below count them as passed");
    }
    println!("{} passed, {} failed, {} ignored", totals.passed, totals.failed, totals.ignored);
    Ok(code)
}

/// The simulations of `cargo xtask test`.
fn simulations(seeds: u64) -> impl Iterator<Item = Job> {
    let mut all = vec![(SIM, format!("--all-kinds --seeds {seeds}"))];
    // The conformance suite runs with only 10 seeds, because the simulations before it already run the same checks.
    all.extend([(CONFORMANCE, "--seeds 10".into()), (MUTANTS, "--quick".into())]);
    all.into_iter().map(|(binary, flags)| {
        // Run the binary directly. `cargo run` would recompile it and its dependencies with different features.
        let mut command = in_idle_time(&target().join("debug").join(binary.name));
        command.args(flags.split(' '));
        (format!("{} {flags}", binary.name), command)
    })
}

/// `cargo xtask sim`
pub(crate) fn sim(flags: Vec<String>) -> Result<u8> {
    let (release, flags): (Vec<_>, Vec<_>) = flags.into_iter().partition(|flag| flag == "--release");
    let profile = (!release.is_empty()).then_some("sim");
    run_binary(&Binary { profile, ..SIM }, &flags)
}

/// `cargo xtask mutants`
pub(crate) fn mutants(flags: &[String]) -> Result<u8> {
    let copy = mutants::plant()?;
    if flags == ["--plant"] {
        println!("{}", copy.display());
        return Ok(0);
    }
    let run = ["run", "--locked", "--package", MUTANTS.package, "--bin", MUTANTS.name, "--"];
    process::run(mutants::cargo(&copy, &run).args(flags))
}

/// `cargo xtask verify`
pub(crate) fn verify() -> Result<u8> {
    ensure_component("fmt", "rustfmt")?;
    ensure_component("clippy", "clippy")?;
    let mut report = Report::new("verify");
    report.step("format", || process::run(&mut cargo(&["fmt", "--all", "--check"])))?;
    report.step("clippy", || {
        let flags = ["clippy", "--workspace", "--all-targets", "--locked", "--", "-D", "warnings"];
        process::run(&mut cargo(&flags))
    })?;
    report.step("rustdoc", || {
        let flags = ["doc", "--workspace", "--no-deps", "--document-private-items", "--locked"];
        process::run(cargo(&flags).env("RUSTDOCFLAGS", "-D warnings"))
    })?;
    report.step("dependencies", dependencies::check)?;
    report.step("links", site::check_links)?;
    report.step("planted bugs", || mutants::check().map(|()| 0))?;
    report.step("tidy", tidy)?;
    Ok(report.finish())
}

/// `cargo xtask tidy`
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
            "--fix",
            "--allow-dirty",
            "--allow-staged",
        ]))
    })?;
    report.step("format", || process::run(&mut cargo(&["fmt", "--all"])))?;
    Ok(report.finish())
}

/// Builds and runs a program of the workspace.
pub(crate) fn run_binary(binary: &Binary, flags: &[String]) -> Result<u8> {
    let mut command = cargo(&["run", "--locked"]);
    if let Some(profile) = binary.profile {
        command.args(["--profile", profile]);
    }
    command.args(["--package", binary.package, "--bin", binary.name, "--"]).args(flags);
    process::run(&mut command)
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

fn print_findings(findings: &[String]) -> u8 {
    findings.iter().for_each(|finding| println!("{finding}"));
    if findings.is_empty() {
        return 0;
    }
    println!("{} findings", findings.len());
    1
}

/// Sums up the `test result:` lines of all test binaries.
#[derive(Debug, Default, PartialEq, Eq)]
struct Totals {
    passed: u64,
    failed: u64,
    ignored: u64,
}

impl Totals {
    fn add(&mut self, line: &str) {
        let Some(result) = line.trim().strip_prefix("test result: ") else {
            return;
        };
        for part in result.split([';', '.']) {
            let mut words = part.split_whitespace();
            let (Some(count), Some(what)) = (words.next(), words.next()) else {
                continue;
            };
            let Ok(count) = count.parse::<u64>() else { continue };
            match what {
                "passed" => self.passed += count,
                "failed" => self.failed += count,
                "ignored" => self.ignored += count,
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Totals;

    #[test]
    fn totals_add_up_over_test_binaries() {
        let mut totals = Totals::default();
        totals.add("running 3 tests");
        totals.add("test result: ok. 3 passed; 0 failed; 1 ignored; 0 measured; 0 filtered out; finished in 0.00s");
        totals.add("test result: FAILED. 4 passed; 2 failed; 0 ignored; 0 measured; 7 filtered out; finished in 1.20s");
        assert_eq!(totals, Totals { passed: 7, failed: 2, ignored: 1 });
    }
}

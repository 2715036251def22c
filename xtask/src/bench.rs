//! `cargo xtask bench` and `cargo xtask cost`: build and run `fulcrum-bench` and `fulcrum-cost`.

mod callers;

use std::process::Command;

use anyhow::Result;

use crate::workspace::{cargo, root, target};
use crate::{etcd, process};

/// `cargo xtask bench`
///
/// # Errors
/// A program cannot be started, etcd is missing, or a package cannot be built.
pub(crate) fn run(flags: &[String]) -> Result<u8> {
    if flags == ["--install"] {
        return callers::install().map(|()| 0);
    }
    let mut programs = vec!["fulcrum-bench", "fulcrum-shard-node", "fulcrum-router"];
    if scenario(flags) == Some("growth") {
        programs.push("fulcrum");
    }
    let built = build(&programs)?;
    if built != 0 {
        return Ok(built);
    }
    let mut bench = Command::new(target().join("release/fulcrum-bench"));
    if needs_etcd(flags) {
        bench.env(etcd::VARIABLE, etcd::required(root())?);
    }
    if matches!(scenario(flags), Some("packages" | "mirrors")) {
        callers::install()?;
    }
    process::run(bench.args(flags))
}

/// `cargo xtask cost`. It builds neither a server nor the lab.
///
/// # Errors
/// A program cannot be started.
pub(crate) fn cost(flags: &[String]) -> Result<u8> {
    let mut run = cargo(&["run", "--locked", "--release", "--package=fulcrum-cost", "--"]);
    process::run(run.args(flags))
}

/// Builds programs with the features of the whole workspace, so that the dependencies compile only once.
fn build(programs: &[&str]) -> Result<u8> {
    let mut build = cargo(&["build", "--locked", "--release", "--workspace"]);
    // These would enable the storage's feature `simulation` in the programs.
    build.args(["--exclude=fulcrum-sim-hosts", "--exclude=fulcrum-cost"]);
    process::run(build.args(programs.iter().flat_map(|program| ["--bin", program])))
}

/// Returns the value of `--only`.
fn scenario(flags: &[String]) -> Option<&str> {
    flags.iter().flat_map(|flag| flag.split('=')).skip_while(|word| *word != "--only").nth(1)
}

/// Whether this command must provide etcd: the flags run a scenario and do not include `--etcd`.
fn needs_etcd(flags: &[String]) -> bool {
    !flags.iter().flat_map(|flag| flag.split('=')).any(|word| ["--etcd", "--help", "-h"].contains(&word))
}

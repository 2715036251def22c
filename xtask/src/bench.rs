//! `cargo xtask bench`: builds the benchmarks and the services, prepares etcd, and runs `fulcrum-bench`.

use std::process::Command;

use anyhow::Result;

use crate::workspace::{cargo, root, target};
use crate::{etcd, process};

/// `cargo xtask bench`
///
/// # Errors
/// A program cannot be started, or etcd is missing.
pub(crate) fn run(flags: &[String]) -> Result<u8> {
    // Build all programs in one command, so that the dependencies compile only once. Separate builds could select
    // different features.
    let mut build = cargo(&["build", "--locked", "--release", "--workspace"]);
    for program in ["fulcrum-bench", "fulcrum-shard-node", "fulcrum-router", "fulcrum"] {
        build.args(["--bin", program]);
    }
    let built = process::run(&mut build)?;
    if built != 0 {
        return Ok(built);
    }
    let mut bench = Command::new(target().join("release/fulcrum-bench"));
    if needs_etcd(flags) {
        bench.env(etcd::VARIABLE, etcd::required(root())?);
    }
    process::run(bench.args(flags))
}

/// Whether this command must provide etcd: the flags run a scenario and do not include `--etcd`.
fn needs_etcd(flags: &[String]) -> bool {
    !flags.iter().flat_map(|flag| flag.split('=')).any(|word| ["--etcd", "--help", "-h"].contains(&word))
}

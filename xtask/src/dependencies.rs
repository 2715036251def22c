//! `cargo xtask dependencies` and `audit`: checks the dependencies with cargo-deny.
//!
//! Each configuration applies to another graph: `deny.toml` to all dependencies, `xtask/deny/layers.toml` to those
//! outside tests, and `xtask/deny/pure.toml` to those of one pure crate.

use std::process::Command;

use anyhow::Result;

use crate::process;
use crate::report::Report;
use crate::tools::CARGO_DENY;
use crate::workspace::root;

/// The folders of the crates that use no runtime, transport, clock, randomness or I/O.
pub(crate) const PURE_CRATES: [&str; 6] = [
    "common/types",
    "common/cluster",
    "control/placement",
    "control/advice",
    "shard-node/replication",
    "coordinator/two-phase",
];

/// Checks licences, sources, banned crates, layers and purity.
pub(crate) fn check() -> Result<u8> {
    let mut report = Report::new("dependencies");
    report.step("licences, bans and sources", || {
        process::run(cargo_deny()?.args(["check", "licenses", "bans", "sources"]))
    })?;
    report.step("layers", || check_bans(".", "xtask/deny/layers.toml"))?;
    for folder in PURE_CRATES {
        report.step(&format!("purity of {folder}"), || check_bans(folder, "xtask/deny/pure.toml"))?;
    }
    Ok(report.finish())
}

/// Checks for known vulnerabilities, which needs the network.
pub(crate) fn audit(flags: &[String]) -> Result<u8> {
    process::run(cargo_deny()?.args(["check", "--show-stats", "advisories"]).args(flags))
}

/// Applies the bans of `config` to the crate or workspace in `folder`, without the dependencies of tests.
fn check_bans(folder: &str, config: &str) -> Result<u8> {
    let mut command = cargo_deny()?;
    command.args(["--exclude-dev", "--manifest-path", &format!("{folder}/Cargo.toml")]);
    command.args(["check", "bans", "--allow", "unused-wrapper", "--config"]).arg(root().join(config));
    process::run(&mut command)
}

fn cargo_deny() -> Result<Command> {
    let mut command = CARGO_DENY.command()?;
    command.args(["--locked", "--all-features"]);
    Ok(command)
}

//! `cargo xtask upgrade`: runs the previous release together with the workspace.
//!
//! `tests/end-to-end/src/processes/upgrade.rs` rolls the clusters, and [`released`] tests the old client packages.

use anyhow::Result;
use clap::{Args, ValueEnum};

use crate::clients::released;
use crate::process;
use crate::release::list::Released;
use crate::report::Report;
use crate::test::nextest;

pub(crate) const HELP: &str = "\
Examples:
  cargo xtask upgrade              all parts
  cargo xtask upgrade nodes-first  only this part

The first run builds the previous release of tests/releases/releases.toml into target/releases, and
needs its commit in the Git history. The part `packages` needs the tools of `cargo xtask clients`.";

#[derive(Args, Default)]
pub(crate) struct UpgradeArgs {
    /// The parts to run [default: all]
    #[arg(value_enum, value_name = "PART")]
    parts: Vec<Part>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Part {
    /// Roll a cluster under load forward, back and forward again, and finalize. The nodes get the new release first
    NodesFirst,
    /// The same, but the routers get the new release first
    RoutersFirst,
    /// The scenarios of the previous release's four client packages, against today's servers
    Packages,
}

/// `cargo xtask upgrade`
pub(crate) fn run(args: &UpgradeArgs) -> Result<u8> {
    let previous = Released::previous()?;
    let parts = if args.parts.is_empty() { Part::value_variants() } else { &args.parts };
    let mut report = Report::new("upgrade");
    for part in parts {
        match part {
            Part::NodesFirst => report.step("nodes first", || roll(&previous, "nodes_first"))?,
            Part::RoutersFirst => report.step("routers first", || roll(&previous, "routers_first"))?,
            Part::Packages => released::test(&mut report, &previous)?,
        }
    }
    Ok(report.finish())
}

fn roll(previous: &Released, order: &str) -> Result<u8> {
    let mut test = nextest("default")?;
    test.args(["--test=end-to-end", "--run-ignored=only", "--no-capture"]);
    test.arg(format!("processes::upgrade::a_cluster_upgrades_with_{order}"));
    process::run(test.env("PREVIOUS_PROGRAMS", previous.programs()?))
}

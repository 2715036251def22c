//! `cargo xtask deploy`: checks the Helm chart and `k8s/` without a cluster.
//!
//! The checks are Python programs in `deploy/check`, because Helm's library and the schemas of Kubernetes are available
//! for Python. This module prepares their Python environment ([`python`]) and kubectl ([`kubectl`]) in `target/deploy`.
//! `.ci/run` runs the checks if Python is installed.

mod kubectl;
pub(crate) mod python;

use std::process::Command;

use anyhow::Result;
use clap::{Args, Subcommand};

use crate::process;
use crate::workspace::root;

/// Exit code if Python is missing.
const NO_PYTHON: u8 = 3;

pub(crate) const HELP: &str = "\
Examples:
  cargo xtask deploy check   lint and render the chart, validate it for 13 versions of Kubernetes,
                             try invalid values, and compare k8s/ with the chart
  cargo xtask deploy write   generate the chart's table of values, its alert rules, and k8s/base

Needs Python 3.11 or newer. pip installs Helm's library and a validator into target/deploy/venv.
kubectl is taken from FULCRUM_KUBECTL or from the path. If it is missing, apt-get downloads it into
target/deploy.

Exit codes: 0 success, 1 a check failed, 3 Python is missing or pip cannot install its packages.";

#[derive(Args)]
pub(crate) struct DeployArgs {
    #[command(subcommand)]
    command: DeployCommand,
}

#[derive(Subcommand)]
enum DeployCommand {
    /// Check the chart and k8s/. Writes only below target/
    Check,
    /// Generate the chart's table of values, its copy of the alert rules, and k8s/base
    Write,
}

/// `cargo xtask deploy ...`
pub(crate) fn run(args: &DeployArgs) -> Result<u8> {
    let folder = root().join("target/deploy");
    let Some(python) = python::ensure_or_say(&folder, &root().join("deploy/check/requirements.txt"))? else {
        return Ok(NO_PYTHON);
    };
    let mut check = Command::new(python);
    check.arg(root().join("deploy/check/check.py")).arg("--root").arg(root()).env("PYTHONDONTWRITEBYTECODE", "1");
    let left_out = match args.command {
        DeployCommand::Write => {
            check.arg("--write");
            None
        }
        DeployCommand::Check => match kubectl::ensure(&folder)? {
            kubectl::Kubectl::There(program) => {
                check.arg("--kubectl").arg(program);
                None
            }
            kubectl::Kubectl::LeftOut(reason) => Some(reason),
        },
    };
    let code = process::run(&mut check)?;
    if let Some(reason) = left_out {
        println!("NOT RUN: k8s/ was not compared with the chart ({reason})");
    }
    Ok(code)
}

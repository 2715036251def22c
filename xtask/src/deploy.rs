//! `cargo xtask deploy`: checks the Helm chart, `k8s/`, the dashboards and the alert rules without a cluster.
//!
//! The programs in `deploy/check` run Helm and kustomize, and compare their output. `promtool` tests the rules.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use fulcrum_test_support::process::{on_path, search_path};
use serde_json::Value;

use crate::dashboards::prometheus_program;
use crate::debian_fetch::{self, Package, Tools};
use crate::workspace::{entries_of, root};
use crate::{k8s, process, python};

/// Exit code if a tool is missing.
const MISSING: u8 = 3;
const PROMTOOL: Package = Package { name: "promtool", program: "usr/bin/promtool" };

pub(crate) const HELP: &str = "\
Examples:
  cargo xtask deploy check   lint the chart, try invalid values, compare k8s/ with the chart and the
                             dashboards with their source, and test the alert rules
  cargo xtask deploy write   generate the chart's table of values, its dashboards and most of k8s/

Needs Python 3.15 or newer. If helm or kubectl is missing, micromamba downloads both into target/k8s.
If promtool is missing, apt-get downloads it. `cargo xtask k8s test` sends the manifests to an API server.

Exit codes: 0 success, 1 a check failed, 3 a tool is missing and cannot be downloaded.";

#[derive(Args)]
pub(crate) struct DeployArgs {
    #[command(subcommand)]
    command: DeployCommand,
}

#[derive(Subcommand)]
enum DeployCommand {
    /// Check the chart, k8s/, the dashboards and the alert rules. Writes only below target/
    Check,
    /// Generate the chart's table of values, its dashboards and most of k8s/
    Write,
}

/// `cargo xtask deploy ...`
pub(crate) fn run(args: &DeployArgs) -> Result<u8> {
    let folder = root().join("target/deploy");
    let Some(python) = python::ensure_or_say(&folder, &root().join("deploy/check/requirements.txt"))? else {
        return Ok(MISSING);
    };
    let mut check = Command::new(python);
    check.arg(root().join("deploy/check/check.py")).env("PYTHONDONTWRITEBYTECODE", "1");
    if on_path("helm").and(on_path("kubectl")).is_none() {
        let Some(clients) = k8s::download_clients()? else {
            return Ok(MISSING);
        };
        check.env("PATH", std::env::join_paths([vec![clients], search_path()].concat())?);
    }
    match args.command {
        DeployCommand::Write => process::run(check.arg("--write")),
        DeployCommand::Check => match process::run(&mut check)? {
            0 => test_rules(),
            code => Ok(code),
        },
    }
}

/// Finds promtool on the path, or downloads it. It is part of `prometheus` in Debian 12, and a package in Debian 13.
fn promtool() -> Result<PathBuf> {
    if let Some(installed) = on_path("promtool") {
        return Ok(installed);
    }
    let bundled = prometheus_program(root())?.with_file_name("promtool");
    if bundled.is_file() {
        return Ok(bundled);
    }
    let folder = root().join("target/promtool");
    let separate = folder.join(PROMTOOL.program);
    if !separate.is_file() {
        debian_fetch::fetch(&folder, PROMTOOL, &Tools::default()).context("cannot download promtool: install it")?;
    }
    Ok(separate)
}

/// Checks the syntax of the Prometheus rules, and runs their tests.
fn test_rules() -> Result<u8> {
    let Ok(promtool) = promtool().inspect_err(|error| eprintln!("error: {error:#}")) else {
        return Ok(MISSING);
    };
    for (verb, folder) in [("check", "rules"), ("test", "tests")] {
        let files = entries_of(&root().join("deploy/prometheus").join(folder))?;
        process::succeeds(Command::new(&promtool).args([verb, "rules"]).args(files))?;
    }
    let rules_of_chart = root().join("target/deploy/chart-rules.json");
    process::succeeds(Command::new(&promtool).args(["check", "rules"]).arg(rules_of_chart))?;
    process::succeeds(Command::new(&promtool).args(["test", "rules"]).arg(write_availability_test()?))?;
    Ok(0)
}

/// Writes the test of the panel "Available" with the panel's own query, and returns its path.
fn write_availability_test() -> Result<PathBuf> {
    let dashboard = fs::read(root().join("deploy/helm/fulcrum/dashboards/fulcrum-trade-offs.json"))?;
    let dashboard: Value = serde_json::from_slice(&dashboard)?;
    let panel = dashboard["panels"].as_array().into_iter().flatten().find(|panel| panel["title"] == "Available");
    let mut query = panel.context("the dashboard has no panel Available")?["targets"][0]["expr"].to_string();
    for (variable, value) in [("$__range", "10m"), ("$cluster", ".*"), ("$keyspace", ".*"), ("$zone", ".*")] {
        query = query.replace(variable, value);
    }

    let test = fs::read_to_string(root().join("deploy/grafana/available.test.yml"))?;
    let path = root().join("target/deploy/available.test.yml");
    fs::write(&path, test.replace("QUERY", &query))?;
    Ok(path)
}

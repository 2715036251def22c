//! `cargo xtask dashboards check`: evaluates the queries of the Grafana dashboards against a real cluster.
//!
//! The JSON files in `deploy/helm/fulcrum/dashboards` are their source. The unit tests of this module check them
//! without a cluster: every metric that a panel, a rule or a runbook names must exist in the code of the services.
//!
//! The command starts a cluster and a Prometheus with the committed configuration. It puts load on the cluster, kills a
//! node ([`scenario`]), and evaluates every query of every panel ([`verdict`]). A query without a number in its result
//! fails the command. The command also checks the `fulcrum` commands in the runbooks ([`runbooks`]).
//!
//! Prometheus comes from the system. If it is missing, apt-get downloads Debian's package into `target/prometheus`.
//! Grafana is not started.

mod panel;
pub(crate) mod prometheus;
mod runbooks;
mod scenario;
#[cfg(test)]
mod tests;
mod verdict;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use fulcrum_test_support::process::on_path;

use crate::cluster::{Cluster, UpArgs};
use crate::debian_fetch::{self, Package, Tools};
use crate::report::Report;
use crate::workspace::root;
use panel::Dashboard;
use prometheus::{Prometheus, Span};

const PACKAGE: Package = Package { name: "prometheus", program: "usr/bin/prometheus" };
const BASE_PORT: u16 = 17_400;
/// Offset of Prometheus's port from the base port. No process of the cluster uses that port.
const PROMETHEUS_AT: u16 = 190;

#[derive(Args)]
pub(crate) struct DashboardsArgs {
    #[command(subcommand)]
    command: DashboardsCommand,
}

#[derive(Subcommand)]
enum DashboardsCommand {
    /// Start a cluster and a Prometheus, put load on the cluster, and evaluate every query
    Check(CheckArgs),
}

#[derive(Args)]
struct CheckArgs {
    /// Folder for logs and data [default: target/observe of the workspace]
    #[arg(long, value_name = "DIR")]
    folder: Option<PathBuf>,
    /// Use the programs in this folder instead of building them
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Port of the router. The other processes use ports up to 200 above it
    #[arg(long, default_value_t = BASE_PORT, value_parser = clap::value_parser!(u16).range(1024..=60_000), value_name = "PORT")]
    base_port: u16,
}

/// `cargo xtask dashboards ...`
///
/// # Errors
/// A program could not be started.
pub(crate) fn run(args: &DashboardsArgs) -> Result<u8> {
    let DashboardsCommand::Check(args) = &args.command;
    let folder = args.folder.clone().unwrap_or_else(|| root().join("target/observe"));
    std::fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
    let folder = folder.canonicalize()?;
    let dashboards = Dashboard::load_all(root())?;
    let program = prometheus_program(root())?;

    let mut report = Report::new("dashboards check");
    let up = UpArgs { base_port: Some(args.base_port), programs: args.programs.clone(), ..UpArgs::default() };
    let mut cluster = Cluster::start(folder.join("cluster"), up)?;
    let address = format!("127.0.0.1:{}", args.base_port + PROMETHEUS_AT);
    let prometheus = Prometheus::start(&program, &folder.join("prometheus"), &address, &cluster.ledger)?;
    report.step("commands in the runbooks", || runbooks::check(root(), &cluster.programs.join("fulcrum")))?;
    let begun = prometheus.now()?;
    report.step("load and node failures", || {
        scenario::run(&mut cluster, &prometheus, &folder.join("load")).map(|()| 0)
    })?;
    let span = Span::until_now(&prometheus, begun)?;
    report.step("evaluation of the rules", || prometheus.check_rules())?;
    report.step("labels", || verdict::labels(&prometheus))?;
    report.step("variables", || verdict::variables(&prometheus, &dashboards))?;
    report.step("panels", || verdict::panels(&prometheus, &dashboards, span))?;
    drop(prometheus);
    drop(cluster);
    Ok(report.finish())
}

/// Finds Prometheus on the path, or downloads it. `promtool` is in the same folder.
pub(crate) fn prometheus_program(root: &Path) -> Result<PathBuf> {
    if let Some(program) = on_path("prometheus").filter(|_| on_path("promtool").is_some()) {
        return Ok(program);
    }
    let folder = root.join("target/prometheus");
    let program = folder.join(PACKAGE.program);
    if !program.is_file() {
        println!(
            "Prometheus is missing: downloading Debian's package into {} with apt-get, without installing it",
            folder.display()
        );
        debian_fetch::fetch(&folder, PACKAGE, &Tools::default())
            .context("cannot download Prometheus: install prometheus and promtool")?;
    }
    Ok(program)
}

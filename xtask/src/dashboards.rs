//! `cargo xtask dashboards check`: checks what the Grafana dashboards show about a real cluster.
//!
//! `cargo xtask deploy write` generates their JSON files. The unit tests of this module check them
//! without a cluster: every metric that a panel, a rule or a runbook names must exist in the code of the services.
//!
//! The command starts a cluster and a Prometheus with the committed configuration. It puts load on the cluster, kills a
//! node and etcd ([`scenario`]), and stops the cluster. The tests in `tests/end-to-end/dashboards` then display the
//! data with Grafana's library. The command also checks the `fulcrum` commands in the runbooks ([`runbooks`]).
//!
//! Prometheus comes from the system. If it is missing, apt-get downloads Debian's package into `target/prometheus`.

pub(crate) mod prometheus;
mod runbooks;
mod scenario;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use fulcrum_test_support::process::on_path;

use crate::debian_fetch::{self, Package, Tools};
use crate::report::Report;
use crate::workspace::{self, root};
use crate::{cluster, console, npm, process, python};
use prometheus::Prometheus;

const PACKAGE: Package = Package { name: "prometheus", program: "usr/bin/prometheus" };

#[derive(Args)]
pub(crate) struct DashboardsArgs {
    #[command(subcommand)]
    command: DashboardsCommand,
}

#[derive(Subcommand)]
enum DashboardsCommand {
    /// Start a cluster and a Prometheus, put load on the cluster, and check what every panel shows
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
    /// Port of Prometheus. Grafana uses the next one
    #[arg(long, default_value_t = 17_590, value_parser = clap::value_parser!(u16).range(1024..=60_000))]
    port: u16,
    /// Also open the dashboards in a Grafana server. Needs docker on Linux, and Chromium
    #[arg(long)]
    grafana: bool,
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
    let mut tests = test_command(args, &folder)?;
    let program = prometheus_program(root())?;
    let python = python_with_package(&folder)?;

    let mut report = Report::new("dashboards check");
    let programs = match &args.programs {
        Some(built) => built.canonicalize().with_context(|| format!("cannot open {}", built.display()))?,
        None => workspace::programs(false)?,
    };
    let mut cluster = cluster::start(&folder.join("cluster"), programs, 1)?;
    scenario::give_router_a_zone(&mut cluster)?;
    let address = format!("127.0.0.1:{}", args.port);
    let prometheus = Prometheus::start(&program, &folder.join("prometheus"), &address, &cluster)?;
    report.step("commands in the runbooks", || runbooks::check(root(), &cluster.programs.join("fulcrum")))?;
    let begun = prometheus.now()?;
    report.step("load and node failures", || {
        scenario::run(&mut cluster, &prometheus, &python, &folder.join("load")).map(|()| 0)
    })?;
    let ended = prometheus.now()?;
    report.step("evaluation of the rules", || prometheus.check_rules())?;

    scenario::kill_etcd(&mut cluster);
    let without_etcd = prometheus.now()?;

    drop(cluster);
    scenario::wait_for_scrapes();
    let recording = serde_json::json!({
        "prometheus": address, "from": begun, "to": ended, "withoutEtcd": without_etcd, "outage": prometheus.now()?,
    });
    tests.env("FULCRUM_RECORDING", recording.to_string());
    report.step("panels", || process::run(&mut tests))?;
    Ok(report.finish())
}

/// Returns a Python that has this checkout's package, because no command opens a mirror.
fn python_with_package(folder: &Path) -> Result<PathBuf> {
    let requirements = folder.join("requirements.txt");
    std::fs::write(&requirements, format!("{}\n", root().join("clients/python").display()))?;
    python::ensure_or_say(folder, &requirements)?.context("the check needs Python")
}

/// Installs the packages of `tests/end-to-end/dashboards` into `folder`, and returns the command that runs the tests.
fn test_command(args: &CheckArgs, folder: &Path) -> Result<Command> {
    let tests = root().join("tests/end-to-end/dashboards");
    if let Some(missing) = npm::ensure(&tests, folder)? {
        bail!("{missing}");
    }

    let mut command = Command::new("node");
    command.args(["--test", "--test-reporter=spec"]).arg(tests.join("display.test.js"));
    command.env("NODE_PATH", folder.join("node_modules"));
    if args.grafana {
        crate::image::ensure_docker()?;
        let browser = console::browser().context("Chromium is missing; install it, or set FULCRUM_CHROMIUM")?;
        command.arg(tests.join("server.test.js")).env("FULCRUM_CHROMIUM", browser);
        command.env("FULCRUM_GRAFANA_PORT", (args.port + 1).to_string());
        command.env("FULCRUM_PICTURES", folder.join("pictures"));
    }
    Ok(command)
}

/// Finds Prometheus on the path, or downloads it.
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

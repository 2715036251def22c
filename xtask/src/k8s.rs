//! `cargo xtask k8s`: tests the Helm chart on a Kubernetes cluster on this machine.
//!
//! Scripts in `tests/k8s/real` do the work. `build.sh` builds Kubernetes from Debian's source package. `cluster.sh`
//! starts and stops a cluster whose nodes are docker containers. `test.py` installs the chart, upgrades and scales it,
//! and injects failures. This module finds the tools that the scripts need, and asks before it changes the machine.
//! Programs and state are in `target/k8s`. `.ci/run` does not run this command.

use std::io::{BufRead, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use fulcrum_test_support::process::on_path;

use crate::dashboards::prometheus_program;
use crate::deploy::python;
use crate::etcd;
use crate::process::{self, succeeds};
use crate::workspace::root;

/// Exit code if a tool is missing.
const CANNOT: u8 = 3;

pub(crate) const HELP: &str = "\
Examples:
  cargo xtask image --binaries target/release   build the image for the cluster
  cargo xtask k8s up      build Kubernetes 1.20 (once, 30 minutes), start 3 nodes, load the image
  cargo xtask k8s test    install, upgrade, scale and reinstall under load, and inject failures
  cargo xtask k8s status
  cargo xtask k8s down    remove the cluster. The programs stay in target/k8s/bin

Needs root, docker, kubectl, python3 (3.11 or newer, with venv), openssl and ip. apt-get downloads
Prometheus into target/prometheus if it is missing. The first build also needs Debian 12 with make
and gcc, and 5 GB in target/k8s, of which 400 MB remain.

`up` changes this machine: it creates a docker network, containers, volumes and images named
fulcrum-k8s-*, and routes to the pods. `down` removes all of them except the images.

Exit codes: 0 success, 1 a check failed, 3 a tool is missing.";

#[derive(Args)]
pub(crate) struct K8sArgs {
    #[command(subcommand)]
    command: K8sCommand,
}

#[derive(Subcommand)]
enum K8sCommand {
    /// Build Kubernetes if necessary, start the cluster and load the image. Skips steps that are already done
    Up {
        /// Do not ask before changing this machine
        #[arg(long)]
        yes: bool,
    },
    /// Install the chart, operate it and inject failures
    Test {
        /// Run only these steps. `--only list` lists their names
        #[arg(long, value_name = "STEPS", value_delimiter = ',')]
        only: Vec<String>,
        /// Additional values for the chart
        #[arg(long, value_name = "FILE")]
        values: Option<PathBuf>,
    },
    /// Show the running cluster
    Status,
    /// Stop the cluster and remove it
    Down,
}

/// `cargo xtask k8s ...`
pub(crate) fn run(args: &K8sArgs) -> Result<u8> {
    let missing = missing(&["docker", "kubectl", "python3", "openssl", "ip", "setsid"]);
    if !missing.is_empty() {
        eprintln!("error: missing tools: {}. Install them, then run this command again", missing.join(", "));
        return Ok(CANNOT);
    }
    match &args.command {
        K8sCommand::Up { yes } => up(*yes),
        K8sCommand::Test { only, values } => test(only, values.as_deref()),
        K8sCommand::Status => script("cluster.sh", &["status"]),
        K8sCommand::Down => script("cluster.sh", &["down"]),
    }
}

fn missing(programs: &[&'static str]) -> Vec<&'static str> {
    let absent = |program: &&&str| on_path(program).is_none();
    programs.iter().filter(absent).copied().collect()
}

fn cache() -> PathBuf {
    root().join("target/k8s")
}

fn folder() -> PathBuf {
    root().join("tests/k8s/real")
}

fn up(yes: bool) -> Result<u8> {
    let etcd = etcd::required(root())?;
    let built = cache().join("bin/kube-proxy").is_file();
    let lacking = missing(if built { &[] } else { &["apt-get", "dpkg", "make", "gcc"] });
    if !lacking.is_empty() {
        eprintln!("error: building Kubernetes needs {}. Install them, then run this command again", lacking.join(", "));
        return Ok(CANNOT);
    }
    if !built {
        println!("Kubernetes must first be built in target/k8s. This one-time build takes 30 minutes and 5 GB");
    }
    println!(
        "this creates a docker network, volumes, images and 3 containers, all named fulcrum-k8s-*. The containers \
         have extended privileges. The command also adds network routes to this machine"
    );
    if !yes && !agreed()? {
        println!("nothing was changed");
        return Ok(1);
    }
    succeeds(Command::new(folder().join("build.sh")).arg(cache()))?;
    process::run(
        Command::new(folder().join("cluster.sh")).arg("up").arg(cache()).env("ETCD", etcd).env("IMAGE", image()),
    )
}

/// Asks for confirmation. Returns `true` without asking if standard input is not a terminal.
fn agreed() -> Result<bool> {
    let stdin = std::io::stdin();
    if !stdin.is_terminal() {
        return Ok(true);
    }
    print!("Continue? [y/N] ");
    std::io::stdout().flush().context("cannot print the question")?;
    let mut answer = String::new();
    stdin.lock().read_line(&mut answer).context("cannot read the answer")?;
    Ok(answer.trim().eq_ignore_ascii_case("y"))
}

fn test(only: &[String], values: Option<&Path>) -> Result<u8> {
    let kubeconfig = cache().join("run/kubeconfig");
    if !kubeconfig.is_file() {
        bail!("no cluster is running: start one with `cargo xtask k8s up`");
    }
    let (folder_of_python, requirements) = ("target/deploy", "deploy/check/requirements.txt");
    let Some(python) = python::ensure_or_say(&root().join(folder_of_python), &root().join(requirements))? else {
        return Ok(CANNOT);
    };
    let mut command = Command::new(python);
    command
        .arg(folder().join("test.py"))
        .args(["--root".as_ref(), root().as_os_str()])
        .args(["--image", &image()])
        .args(["--fulcrum".as_ref(), command_line_tool()?.as_os_str()])
        .args(["--prometheus".as_ref(), prometheus_program(root())?.as_os_str()])
        .env("KUBECONFIG", kubeconfig)
        .env("PYTHONDONTWRITEBYTECODE", "1");
    if !only.is_empty() {
        command.args(["--only", &only.join(",")]);
    }
    if let Some(values) = values {
        command.arg("--values").arg(values);
    }
    process::run(&mut command)
}

fn script(name: &str, arguments: &[&str]) -> Result<u8> {
    process::run(Command::new(folder().join(name)).args(arguments).arg(cache()))
}

fn image() -> String {
    std::env::var("FULCRUM_IMAGE").unwrap_or_else(|_| format!("fulcrum:{}", env!("CARGO_PKG_VERSION")))
}

/// Returns the path of the `fulcrum` binary that generates the load. Prefers the release build, because it uses less
/// CPU time, and the cluster runs on the same machine.
fn command_line_tool() -> Result<PathBuf> {
    let target = root().join("target");
    let built = ["release", "debug"].map(|profile| target.join(profile).join("fulcrum"));
    let found = built.iter().find(|path: &&PathBuf| Path::is_file(path)).cloned();
    found.context("the workload's `fulcrum` binary is missing; run `cargo build --release -p fulcrum-cli`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_missing_programs() {
        assert_eq!(missing(&["sh", "no-such-program"]), ["no-such-program"]);
    }

    #[test]
    fn all_scripts_exist() {
        for name in ["build.sh", "cluster.sh", "test.py", "ground.py", "plain.py", "encrypted.py"] {
            assert!(folder().join(name).is_file(), "{name}");
        }
    }
}

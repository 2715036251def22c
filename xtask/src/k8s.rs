//! `cargo xtask k8s`: tests the Helm chart on a Kubernetes cluster on this machine.
//!
//! The scripts in `tests/k8s` do the work. This module gives them the programs of Fulcrum and etcd.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use clap::{Args, Subcommand};

use crate::release::list::Released;
use crate::workspace::{self, root};
use crate::{etcd, process};

pub(crate) const HELP: &str = "\
Examples:
  cargo xtask k8s test                        install the chart, write, upgrade, delete a pod, read back
  cargo xtask k8s test operations encrypted   other scenarios of tests/k8s/scenarios
  cargo xtask k8s up                          start a cluster that keeps running
  tests/k8s/cluster.sh run bash               a shell in that cluster, with helm and kubectl
  cargo xtask k8s down

Needs root, Debian 12, micromamba, iproute2, jq and openssl, but no Docker. Kubernetes 1.34 and Helm 4
are unpacked into target/k8s, or into the folder in K8S. The cluster runs in its own namespaces, so
the network of this machine does not change.

Exit codes: 0 success, 1 a check failed, 3 this machine cannot run the cluster.";

#[derive(Args)]
pub(crate) struct K8sArgs {
    #[command(subcommand)]
    command: K8sCommand,
    /// Use the programs in this folder instead of building them
    #[arg(long, global = true, value_name = "DIR")]
    programs: Option<PathBuf>,
}

#[derive(Subcommand)]
enum K8sCommand {
    /// Run scenarios, each on a new cluster
    Test {
        /// Names of files in tests/k8s/scenarios, without `.sh`
        #[arg(default_value = "smoke", value_name = "SCENARIO")]
        scenarios: Vec<String>,
    },
    /// Start a new cluster with three machines, and load the images
    Up,
    /// Remove the cluster of `up` with its volumes
    Down,
}

/// `cargo xtask k8s ...`
pub(crate) fn run(args: &K8sArgs) -> Result<u8> {
    let programs = || args.programs.clone().map_or_else(|| workspace::programs(false), Ok);
    match &args.command {
        K8sCommand::Test { scenarios } => {
            let mut script = test_script(&programs()?)?;
            if scenarios.iter().any(|scenario| ["releases", "closing", "applied"].contains(&scenario.as_str())) {
                script.env("PREVIOUS", Released::previous()?.built()?);
            }
            process::run(script.args(scenarios))
        }
        K8sCommand::Up => process::run(test_script(&programs()?)?.arg("--up")),
        K8sCommand::Down => process::run(script("cluster.sh").arg("down")),
    }
}

/// The command that starts a cluster with images of these programs. Its arguments select what runs there.
pub(crate) fn test_script(programs: &Path) -> Result<Command> {
    let mut command = script("test.sh");
    command.env("PROGRAMS", programs).env(etcd::VARIABLE, etcd::required(root())?);
    Ok(command)
}

/// Downloads helm and kubectl, and returns their folder. Prints the reason and returns `None` if that is not possible.
pub(crate) fn download_clients() -> Result<Option<PathBuf>> {
    Ok((process::run(script("install.sh").arg("client"))? == 0).then(|| folder().join("client/bin")))
}

fn script(name: &str) -> Command {
    let mut command = Command::new(root().join("tests/k8s").join(name));
    command.env("K8S", folder());
    command
}

/// The folder for the downloaded programs and the state of the clusters.
fn folder() -> PathBuf {
    root().join(std::env::var_os("K8S").unwrap_or_else(|| "target/k8s".into()))
}

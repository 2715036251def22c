//! Runs the two command line tools of this backend: `kubectl` for the Kubernetes cluster, and `docker` for its
//! machines.

use anyhow::{Context, Result, bail};
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;

/// Time limit for a command. A command that takes longer is considered hung, for example because a machine is paused or
/// the API server is down.
const ENDS_WITHIN: Duration = Duration::from_secs(20);

/// Runs a command and returns its output. If it fails, the error contains its error output.
///
/// # Errors
/// The program is missing, fails or exceeds the time limit.
pub(super) async fn output(program: &str, arguments: &[&str]) -> Result<String> {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    let shown = || format!("{program} {}", arguments.join(" "));
    let done = tokio::time::timeout(ENDS_WITHIN, command.output()).await;
    let done = done.with_context(|| format!("no result within {} s: {}", ENDS_WITHIN.as_secs(), shown()))?;
    let done = done.with_context(|| format!("cannot run {program}; install it and add it to the PATH"))?;
    if !done.status.success() {
        bail!("{} failed: {}", shown(), String::from_utf8_lossy(&done.stderr).trim());
    }
    Ok(String::from_utf8_lossy(&done.stdout).into_owned())
}

/// An installed release of the Helm chart.
#[derive(Clone, Debug)]
pub struct Release {
    /// Namespace of the release.
    pub namespace: String,
    /// Name of the release.
    pub name: String,
}

impl Release {
    /// Runs `kubectl` in the namespace of the release.
    pub(super) async fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        let mut all = vec!["--namespace", &self.namespace, "--request-timeout=15s"];
        all.extend_from_slice(arguments);
        output("kubectl", &all).await
    }
}

/// Runs a shell script in a machine's container. The script receives `arguments` as `$1`, `$2` and so on.
pub(super) async fn inside(machine: &str, line: &str, arguments: &[&str]) -> Result<String> {
    let mut all = vec!["exec", machine, "sh", "-c", line, "sh"];
    all.extend_from_slice(arguments);
    output("docker", &all).await
}

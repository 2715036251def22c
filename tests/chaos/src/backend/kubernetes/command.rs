//! Runs `kubectl`, and shell scripts on the machines of the Kubernetes cluster.

use super::proxy::Proxy;
use anyhow::{Context, Result, bail};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use tokio::process::Command;
use tokio::sync::OnceCell;

/// Time limit for a command. A command that takes longer is considered hung, for example because the API server is
/// down.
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
    /// The command that runs a program on a machine, such as `docker exec`. The machine and the program are appended.
    pub on_machine: String,
    /// The connection to the API server. It starts with the first request.
    pub proxy: Arc<OnceCell<Proxy>>,
}

impl Release {
    /// Runs `kubectl` in the namespace of the release.
    pub(super) async fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        let mut all = vec!["--namespace", &self.namespace, "--request-timeout=15s"];
        all.extend_from_slice(arguments);
        output("kubectl", &all).await
    }

    /// Reads an object or a list below `/api/v1`, as JSON.
    pub(super) async fn get(&self, path: &str) -> Result<String> {
        let path = format!("/api/v1/{path}");
        let response = async { self.proxy.get_or_try_init(Proxy::start).await?.get(&path).await };
        tokio::time::timeout(ENDS_WITHIN, response)
            .await
            .unwrap_or_else(|late| Err(late.into()))
            .with_context(|| format!("cannot read {path}"))
    }

    /// Runs a shell script on a machine. The script receives `arguments` as `$1`, `$2` and so on.
    pub(super) async fn on(&self, machine: &str, script: &str, arguments: &[&str]) -> Result<String> {
        let mut words = self.on_machine.split_whitespace();
        let program = words.next().context("the option --on-machine is empty")?;
        let all: Vec<&str> =
            words.chain([machine, "sh", "-c", script, "sh"]).chain(arguments.iter().copied()).collect();
        output(program, &all).await
    }
}

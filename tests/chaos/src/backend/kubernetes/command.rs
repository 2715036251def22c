//! Runs `kubectl`, and shell scripts on the machines of the Kubernetes cluster.

use super::proxy::Proxy;
use super::shell::Shell;
use anyhow::{Context, Result, bail};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::collections::BTreeMap;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use tokio::process::Command;
use tokio::sync::{Mutex, OnceCell};

/// Time limit for a command. A command that takes longer is considered hung, for example because the API server is
/// down.
const ENDS_WITHIN: Duration = Duration::from_secs(20);

/// Runs a command and returns its output. If it fails, the error contains its error output.
///
/// # Errors
/// The program is missing, fails or exceeds the time limit.
pub(super) async fn output(program: &str, arguments: &[&str]) -> Result<String> {
    output_within(ENDS_WITHIN, program, arguments).await
}

/// Like [`output`], with another time limit.
pub(super) async fn output_within(limit: Duration, program: &str, arguments: &[&str]) -> Result<String> {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    let shown = || format!("{program} {}", arguments.join(" "));
    let done = tokio::time::timeout(limit, command.output()).await;
    let done = done.with_context(|| format!("no result within {} s: {}", limit.as_secs(), shown()))?;
    let done = done.with_context(|| format!("cannot run {program}; install it and add it to the PATH"))?;
    if !done.status.success() {
        bail!("{} failed: {}", shown(), String::from_utf8_lossy(&done.stderr).trim());
    }
    Ok(String::from_utf8_lossy(&done.stdout).into_owned())
}

/// An installed release of the Helm chart.
#[derive(Clone, Debug)]
pub struct Release {
    pub(super) namespace: String,
    pub(super) name: String,
    on_machine: String,
    /// The connection to the API server. It starts with the first request.
    proxy: Arc<OnceCell<Proxy>>,
    idle_shells: Arc<Mutex<BTreeMap<String, Shell>>>,
}

impl Release {
    /// `on_machine` runs a program on a machine, like `docker exec -i`. The machine and the program are appended.
    #[must_use]
    pub fn new(namespace: String, name: String, on_machine: String) -> Self {
        Self { namespace, name, on_machine, proxy: Arc::default(), idle_shells: Arc::default() }
    }

    /// Runs `kubectl` in the namespace of the release.
    pub(super) async fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        let mut all = vec!["--namespace", &self.namespace, "--request-timeout=15s"];
        all.extend_from_slice(arguments);
        output("kubectl", &all).await
    }

    /// Reads an object or a list below `/api/v1`.
    pub(super) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        self.request("GET", path, "").await
    }

    /// Sets one field of an object. `field` is a JSON pointer, whose last part `-` appends to a list.
    pub(super) async fn set(&self, path: &str, field: &str, value: Value) -> Result<()> {
        let patch = serde_json::json!([{"op": "add", "path": field, "value": value}]);
        self.request::<Value>("PATCH", path, &patch.to_string()).await.map(drop)
    }

    pub(super) async fn delete(&self, path: &str, grace: Duration) -> Result<()> {
        self.request::<Value>("DELETE", &format!("{path}?gracePeriodSeconds={}", grace.as_secs()), "").await.map(drop)
    }

    async fn request<T: DeserializeOwned>(&self, method: &str, path: &str, patch: &str) -> Result<T> {
        let path = format!("/api/v1/{path}");
        let response = async { self.proxy.get_or_try_init(Proxy::start).await?.send(method, &path, patch).await };
        tokio::time::timeout(ENDS_WITHIN, response)
            .await
            .unwrap_or_else(|late| Err(late.into()))
            .with_context(|| format!("{method} {path} failed"))
    }

    /// Runs a shell script on a machine. The script receives `arguments` as `$1`, `$2` and so on.
    pub(super) async fn on(&self, machine: &str, script: &str, arguments: &[&str]) -> Result<String> {
        let idle = self.idle_shells.lock().await.remove(machine);
        let mut shell = idle.map_or_else(|| Shell::start(&self.on_machine, machine), Ok)?;
        let output = tokio::time::timeout(ENDS_WITHIN, shell.run(script, arguments))
            .await
            .unwrap_or_else(|late| Err(late.into()))
            .with_context(|| format!("a script failed on {machine}: {script}"))?;
        self.idle_shells.lock().await.insert(machine.to_owned(), shell);
        Ok(output)
    }
}

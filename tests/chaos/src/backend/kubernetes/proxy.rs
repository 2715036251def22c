//! Reads and changes objects through `kubectl proxy`.
//!
//! The backend polls pods while a fault is present. A new `kubectl` process for each poll would occupy a core, and slow
//! down the cluster that the run measures.

use anyhow::{Context, Result, bail, ensure};
use fulcrum_test_support::async_http::{self, Request};
use serde::de::DeserializeOwned;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::process::{Child, Command};

const START_EVERY: Duration = Duration::from_millis(50);

/// A running `kubectl proxy`. It ends when this value is dropped.
#[derive(Debug)]
pub(super) struct Proxy {
    socket: PathBuf,
    process: Child,
}

impl Proxy {
    pub(super) async fn start() -> Result<Self> {
        let socket = std::env::temp_dir().join(format!("fulcrum-chaos-{:x}.socket", fastrand::u64(..)));
        let mut command = Command::new("kubectl");
        // The proxy has its own process group, because the removal of faults after Ctrl-C needs it.
        command.arg("proxy").arg("--unix-socket").arg(&socket).process_group(0).kill_on_drop(true);
        let process = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let mut proxy = Self { socket, process: process.context("cannot run kubectl")? };
        while UnixStream::connect(&proxy.socket).await.is_err() {
            if let Some(status) = proxy.process.try_wait()? {
                bail!("kubectl proxy ended with {status}; check kubectl's current context");
            }
            tokio::time::sleep(START_EVERY).await;
        }
        Ok(proxy)
    }

    /// Sends a request to the API server, and returns the object in its response.
    pub(super) async fn send<T: DeserializeOwned>(&self, method: &str, path: &str, patch: &str) -> Result<T> {
        let request = Request::builder().method(method).uri(path);
        let request = request.header("host", "localhost").header("content-type", "application/json-patch+json");
        let response = async_http::send_over(UnixStream::connect(&self.socket).await?, request, patch).await?;

        let status = response.status;
        let body = response.text().await?;
        ensure!((200..300).contains(&status), "the API server answered with status {status}: {body}");
        Ok(serde_json::from_str(&body)?)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        // An error means that kubectl did not create the socket.
        let _ = std::fs::remove_file(&self.socket);
    }
}

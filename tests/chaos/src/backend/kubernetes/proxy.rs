//! Reads and changes objects through `kubectl proxy`.
//!
//! The backend polls pods while a fault is present. A new `kubectl` process for each poll would occupy a core, and slow
//! down the cluster that the run measures.

use anyhow::{Context, Result, bail};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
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

    /// Returns the body of the response. With HTTP/1.0, it ends with the connection.
    pub(super) async fn send<T: serde::de::DeserializeOwned>(&self, request: &str, patch: &str) -> Result<T> {
        let mut stream = UnixStream::connect(&self.socket).await?;
        let content = format!("Content-Type: application/json-patch+json\r\nContent-Length: {}", patch.len());
        stream
            .write_all(format!("{request} HTTP/1.0\r\nHost: localhost\r\n{content}\r\n\r\n{patch}").as_bytes())
            .await?;

        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        match response.split_once("\r\n\r\n") {
            Some((head, body)) if head.starts_with("HTTP/1.0 2") => Ok(serde_json::from_str(body)?),
            _ => bail!("the API server answered: {response}"),
        }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        // An error means that kubectl did not create the socket.
        let _ = std::fs::remove_file(&self.socket);
    }
}

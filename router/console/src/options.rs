//! Options of a console, and the extension point for the page and the controls of `fulcrum lab`.

use crate::assets::Asset;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// Options of a console. The console takes its TLS and token settings from the router.
#[derive(Clone)]
pub struct ConsoleOptions {
    /// Listen address. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// Whether the console shows keys and values. Default: true.
    pub values: bool,
    /// DNS names that the `Host` header may have. IP addresses and `localhost` are always accepted.
    pub hosts: Vec<String>,
    /// Path below which the console serves, such as `/fulcrum`. Default: empty.
    pub prefix: String,
    /// Time between two polls. Default: 1 s.
    pub interval: Duration,
    /// Serves the paths below `lab/`. Without an extension, these paths do not exist.
    pub extension: Option<Arc<dyn Extension>>,
}

impl ConsoleOptions {
    /// The default options for a console at `listen`.
    #[must_use]
    pub fn new(listen: SocketAddr) -> Self {
        let interval = Duration::from_secs(1);
        Self { listen, values: true, hosts: Vec::new(), prefix: String::new(), interval, extension: None }
    }
}

/// Adds state, files and routes to a console. Its code runs on the console's thread and must not block it.
pub trait Extension: Send + Sync + 'static {
    /// The value that pages receive as `lab`. The console calls this once per poll.
    fn state(&self) -> serde_json::Value;

    /// Further public files. One with the name of a file of the console, such as `index.html`, replaces that file.
    fn assets(&self) -> &'static [Asset] {
        &[]
    }

    /// The routes below `/lab`. A body has at most 64 KiB. The console checks only the `Host` header, so the extension
    /// must authenticate each request.
    fn routes(&self) -> axum::Router;
}

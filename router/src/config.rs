//! Configuration of a router.

use fulcrum_api::config::{ConfigError, Validate, duration, invalid};
use fulcrum_server::audit::AuditConfig;
use fulcrum_server::auth::AuthConfig;
use fulcrum_server::config::{check_listen, check_most};
use fulcrum_server::listener::ConnectionsConfig;
use fulcrum_server::memory::ByteSize;
use fulcrum_server::metrics::DEFAULT_LATENCY_GOAL;
use fulcrum_server::server::ServerConfig;
use fulcrum_server::tls::{Detour, TlsConfig};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// Configuration of a router. TOML keys and `FULCRUM__...` environment variables use the names of these fields.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct RouterConfig {
    /// Address for client connections. Port 0 selects any free port.
    pub listen: SocketAddr,
    /// Address of `/metrics`, `/healthz` and `/readyz`. Without it they are not served.
    pub metrics_listen: Option<SocketAddr>,
    /// Zone of the router. Requests that any replica can serve go to a replica in this zone. Without a zone, or without
    /// a replica in it, they go to the replicas with the shortest round-trip time.
    pub zone: Option<String>,
    /// Address of the read-only web console. If unset, the console is not served.
    pub console_listen: Option<SocketAddr>,
    /// Whether the console shows keys and values.
    pub console_values: bool,
    /// DNS names under which browsers reach the console, separated by commas. The console always accepts IP addresses
    /// and `localhost`.
    pub console_hosts: String,
    /// Path prefix of the console, such as `/fulcrum`, for a reverse proxy that does not remove it.
    pub console_prefix: String,
    /// Allows unencrypted connections on addresses that other machines can reach.
    pub insecure_listen: bool,
    /// Deadline of requests that specify none, for example `5s`.
    #[serde(with = "duration")]
    pub default_deadline: Duration,
    /// Time within which a request should be answered. The latency alert, the dashboards and the console use it.
    #[serde(with = "duration")]
    pub latency_goal: Duration,
    /// Maximum number of requests to groups in flight. Further requests are rejected as overload.
    pub requests_max: u32,
    /// Maximum number of transactions in flight. Further transactions are rejected as overload.
    pub transactions_max: u32,
    /// Memory for the calls, requests and responses of all clients, at least 64 MiB. Default: half of the memory
    /// of the machine or container, from 64 MiB to 256 MiB.
    pub memory: Option<ByteSize>,
    /// Number of serving threads, from 1 to 256. Each connection uses one. Default: the cores of the machine or
    /// container.
    pub threads: Option<u32>,
    /// Maximum number of client connections, and the timeouts after which dead ones are closed.
    pub connections: ConnectionsConfig,
    /// Authentication of clients. Operators configure it in the separate section `auth`.
    #[serde(skip)]
    pub auth: AuthConfig,
    /// Audit log of administrative operations. Operators configure it in the separate section `audit`.
    #[serde(skip)]
    pub audit: AuditConfig,
    /// Encryption of connections. Operators configure it in the separate section `tls`.
    #[serde(skip)]
    pub tls: TlsConfig,
    /// Replaces TCP for connections to shard-nodes. Only a cluster in one process sets it.
    #[serde(skip)]
    pub detour: Option<Arc<dyn Detour>>,
}

impl Default for RouterConfig {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from(([127, 0, 0, 1], 7400)),
            metrics_listen: None,
            zone: None,
            console_listen: None,
            console_values: true,
            console_hosts: String::new(),
            console_prefix: String::new(),
            insecure_listen: false,
            default_deadline: Duration::from_secs(5),
            latency_goal: DEFAULT_LATENCY_GOAL,
            requests_max: 20_000,
            transactions_max: 4_000,
            memory: None,
            threads: None,
            connections: ConnectionsConfig::default(),
            auth: AuthConfig::default(),
            audit: AuditConfig::default(),
            tls: TlsConfig::default(),
            detour: None,
        }
    }
}

impl RouterConfig {
    /// Returns the settings that a router shares with a coordinator.
    pub(crate) fn server(&self) -> ServerConfig {
        ServerConfig {
            listen: self.listen,
            metrics_listen: self.metrics_listen,
            insecure_listen: self.insecure_listen,
            default_deadline: self.default_deadline,
            latency_goal: self.latency_goal,
            transactions_max: self.transactions_max,
            memory: self.memory,
            threads: self.threads,
            connections: self.connections.clone(),
            auth: self.auth.clone(),
            audit: self.audit.clone(),
            tls: self.tls.clone(),
            detour: self.detour.clone(),
        }
    }
}

/// Whether the text is empty, or consists of segments that each start with `/`.
fn is_path_prefix(text: &str) -> bool {
    let is_name = |name: &str| !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    let mut segments = text.split('/');
    segments.next() == Some("") && segments.all(is_name)
}

impl Validate for RouterConfig {
    fn validate(&self) -> Result<(), ConfigError> {
        self.server().validate()?;
        if let Some(console) = self.console_listen {
            check_listen("console_listen", console, self.insecure_listen || self.tls.is_on())?;
        }
        if !is_path_prefix(&self.console_prefix) {
            return Err(invalid("console_prefix", "use a path such as /fulcrum, of letters, digits, - and _"));
        }
        check_most("requests_max", self.requests_max, "request")
    }
}

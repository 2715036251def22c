//! The settings that routers and coordinators share.

use crate::audit::AuditConfig;
use crate::auth::AuthConfig;
use crate::config::{check_most, check_ports};
use crate::listener::ConnectionsConfig;
use crate::memory::{self, ByteSize, REQUEST_MEMORY_MIN};
use crate::metrics::DEFAULT_LATENCY_GOAL;
use crate::threads::THREADS_MAX;
use crate::tls::{Detour, TlsConfig};
use fulcrum_api::config::{ConfigError, Validate, duration, invalid};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// Configuration of a server, and all of the section `[coordinator]`. TOML keys and `FULCRUM__...` environment
/// variables use the names of these fields.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct ServerConfig {
    /// Listen address for clients. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// Address of `/metrics`, `/healthz` and `/readyz`. Without it they are not served.
    pub metrics_listen: Option<SocketAddr>,
    /// Allows unencrypted listeners on addresses that other machines can reach.
    pub insecure_listen: bool,
    /// Deadline of requests that do not set one.
    #[serde(with = "duration")]
    pub default_deadline: Duration,
    /// Time within which a read or commit should be answered. The latency alert and the dashboards use it.
    #[serde(with = "duration")]
    pub latency_goal: Duration,
    /// Maximum number of transactions in flight. Further requests fail as overloaded.
    pub transactions_max: u32,
    /// Memory for the calls, requests and responses of all clients, at least 64 MiB. Default: half of the memory
    /// of the machine or container, from 64 MiB to 256 MiB.
    pub memory: Option<ByteSize>,
    /// Number of serving threads, from 1 to 256. Each connection uses one. Default: the cores of the machine or
    /// container.
    pub threads: Option<u32>,
    /// Limits and timeouts of client connections.
    pub connections: ConnectionsConfig,
    /// Authentication and authorization. Operators set it in the separate section `auth`.
    #[serde(skip)]
    pub auth: AuthConfig,
    /// Audit log of operator commands. Operators set it in the separate section `audit`.
    #[serde(skip)]
    pub audit: AuditConfig,
    /// Encryption. Operators set it in the separate section `tls`.
    #[serde(skip)]
    pub tls: TlsConfig,
    /// Replaces TCP for connections to shard-nodes. Only a cluster in one process sets it.
    #[serde(skip)]
    pub detour: Option<Arc<dyn Detour>>,
}

impl Default for ServerConfig {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from(([127, 0, 0, 1], 7450)),
            metrics_listen: None,
            insecure_listen: false,
            default_deadline: Duration::from_secs(5),
            latency_goal: DEFAULT_LATENCY_GOAL,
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

impl Validate for ServerConfig {
    fn validate(&self) -> Result<(), ConfigError> {
        check_ports(self.listen, self.metrics_listen, self.insecure_listen, &self.tls)?;
        self.connections.validate()?;
        memory::check_setting(self.memory, REQUEST_MEMORY_MIN)?;
        if self.threads.is_some_and(|threads| !(1..=THREADS_MAX).contains(&(threads as usize))) {
            return Err(invalid("threads", format!("use 1 to {THREADS_MAX}")));
        }
        if self.default_deadline.is_zero() {
            return Err(invalid("default_deadline", "with 0, every request expires at once; use 1s or more"));
        }
        check_most("transactions_max", self.transactions_max, "transaction")
    }
}

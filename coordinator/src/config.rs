//! Settings of a stand-alone coordinator.

use fulcrum_api::config::{ConfigError, Validate, duration};
use fulcrum_server::audit::AuditConfig;
use fulcrum_server::auth::AuthConfig;
use fulcrum_server::config::{check_deadline, check_most, check_ports};
use fulcrum_server::listener::ConnectionsConfig;
use fulcrum_server::memory::{self, ByteSize, REQUEST_MEMORY_MIN};
use fulcrum_server::tls::TlsConfig;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::time::Duration;

/// Configuration of a stand-alone coordinator. TOML keys and `FULCRUM__...` environment variables use the names of
/// these fields.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct CoordinatorConfig {
    /// Listen address for clients. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// Listen address for Prometheus. `None` disables the endpoint.
    pub metrics_listen: Option<SocketAddr>,
    /// Allows unencrypted listeners on addresses that other machines can reach.
    pub insecure_listen: bool,
    /// Deadline of requests that do not set one. Default: 5 s.
    #[serde(with = "duration")]
    pub default_deadline: Duration,
    /// Maximum number of transactions in flight. Further requests fail as overloaded. Default: 4,000.
    pub transactions_max: u32,
    /// Memory for the calls, requests and responses of all clients, for example `256MiB`. Default: half of the memory of
    /// the machine or container, from 64 MiB to 256 MiB.
    pub memory: Option<ByteSize>,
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
}

impl Default for CoordinatorConfig {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from(([127, 0, 0, 1], 7450)),
            metrics_listen: None,
            insecure_listen: false,
            default_deadline: Duration::from_secs(5),
            transactions_max: 4_000,
            memory: None,
            connections: ConnectionsConfig::default(),
            auth: AuthConfig::default(),
            audit: AuditConfig::default(),
            tls: TlsConfig::default(),
        }
    }
}

impl Validate for CoordinatorConfig {
    fn validate(&self) -> Result<(), ConfigError> {
        check_ports(self.listen, self.metrics_listen, self.insecure_listen, &self.tls)?;
        self.connections.validate()?;
        memory::check_setting(self.memory, REQUEST_MEMORY_MIN)?;
        check_deadline("default_deadline", self.default_deadline)?;
        check_most("transactions_max", self.transactions_max, "transaction")
    }
}

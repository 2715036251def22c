//! The settings that routers and coordinators share.

use crate::config::{check_most, check_ports};
use crate::memory::{self, REQUEST_MEMORY_MIN};
use crate::threads::THREADS_MAX;
use fulcrum_api::config::{ConfigError, Validate, invalid};

/// Declares the section of a router or coordinator: the shared settings, then its own ones with their defaults.
///
/// A field with `serde(flatten)` cannot replace this macro. It would not parse the numbers in environment variables,
/// and its errors would not name the key.
#[macro_export]
macro_rules! declare_server_config {
    (
        port = $port:literal;
        $(#[$doc:meta])*
        pub struct $section:ident { $($(#[doc = $field_doc:literal])* pub $field:ident: $kind:ty = $default:expr,)* }
    ) => {
        fulcrum_api::declare_section! {
            $(#[$doc])*
            ///
            /// TOML keys and `FULCRUM__...` environment variables use the names of these fields.
            #[derive(Clone, Debug, serde::Deserialize, serde::Serialize)]
            #[serde(deny_unknown_fields, default)]
            pub struct $section {
                /// Address for client connections. Port 0 selects any free port.
                pub listen: std::net::SocketAddr,
                /// Address of `/metrics`, `/healthz` and `/readyz`. Without it they are not served.
                pub metrics_listen: Option<std::net::SocketAddr>,
                /// Allows unencrypted connections on addresses that other machines can reach.
                pub insecure_listen: bool,
                /// Deadline of requests that specify none, for example `5s`.
                #[serde(with = "fulcrum_api::config::duration")]
                pub default_deadline: std::time::Duration,
                /// Time within which a call should be answered, beyond the round trips between zones that it needs. The
                /// latency alert, the dashboards and the console use it.
                #[serde(with = "fulcrum_api::config::duration")]
                pub latency_goal: std::time::Duration,
                /// Maximum number of transactions in flight. Further transactions are rejected as overload.
                pub transactions_max: u32,
                /// Duration of a round of replication from which a transaction prepares all its groups at once. Below
                /// it, the home group votes last, which saves a log entry.
                #[serde(with = "fulcrum_api::config::duration")]
                pub parallel_votes_from: std::time::Duration,
                /// Whether a backup serves linearizable gets and the key reads of transactions in `sync` keyspaces,
                /// under a read lease, if it is much nearer than the primary.
                pub local_reads: bool,
                /// Memory for the calls, requests and responses of all clients, at least 64 MiB. Default: half of the
                /// memory of the machine or container, from 64 MiB to 256 MiB.
                pub memory: Option<$crate::memory::ByteSize>,
                /// Number of serving threads, from 1 to 256. Each connection uses one. Default: the cores of the
                /// machine or container.
                pub threads: Option<u32>,
                /// Age by which a client's connection is ended gracefully, at least 5 s. Clients behind a balancer then
                /// spread over new servers.
                #[serde(with = "fulcrum_api::config::duration")]
                pub max_connection_age: std::time::Duration,
                /// Limits and timeouts of client connections.
                pub connections: $crate::listener::ConnectionsConfig,
                /// Authentication and authorization. Operators set it in the separate section `auth`.
                #[serde(skip)]
                pub auth: $crate::auth::AuthConfig,
                /// Audit log of operator commands. Operators set it in the separate section `audit`.
                #[serde(skip)]
                pub audit: $crate::audit::AuditConfig,
                /// Encryption. Operators set it in the separate section `tls`.
                #[serde(skip)]
                pub tls: $crate::tls::TlsConfig,
                /// Replaces TCP for connections to shard-nodes. Only a cluster in one process sets it.
                #[serde(skip)]
                pub detour: Option<std::sync::Arc<dyn $crate::tls::Detour>>,
                $($(#[doc = $field_doc])* pub $field: $kind,)*
            }
        }

        impl Default for $section {
            fn default() -> Self {
                Self {
                    listen: ([127, 0, 0, 1], $port).into(),
                    metrics_listen: None,
                    insecure_listen: false,
                    default_deadline: $crate::timers::DEFAULT_DEADLINE,
                    latency_goal: $crate::metrics::DEFAULT_LATENCY_GOAL,
                    transactions_max: 4_000,
                    parallel_votes_from: $crate::timers::PARALLEL_VOTES_FROM,
                    local_reads: true,
                    memory: None,
                    threads: None,
                    max_connection_age: std::time::Duration::from_secs(300),
                    connections: Default::default(),
                    auth: Default::default(),
                    audit: Default::default(),
                    tls: Default::default(),
                    detour: None,
                    $($field: $default,)*
                }
            }
        }

        impl $section {
            /// Returns the shared settings.
            #[must_use]
            pub fn server(&self) -> $crate::config::ServerConfig {
                $crate::config::ServerConfig {
                    listen: self.listen,
                    metrics_listen: self.metrics_listen,
                    insecure_listen: self.insecure_listen,
                    default_deadline: self.default_deadline,
                    latency_goal: self.latency_goal,
                    transactions_max: self.transactions_max,
                    parallel_votes_from: self.parallel_votes_from,
                    local_reads: self.local_reads,
                    memory: self.memory,
                    threads: self.threads,
                    max_connection_age: self.max_connection_age,
                    connections: self.connections.clone(),
                    auth: self.auth.clone(),
                    audit: self.audit.clone(),
                    tls: self.tls.clone(),
                    detour: self.detour.clone(),
                }
            }
        }
    };
}

declare_server_config! {
    port = 7450;
    /// Configuration of a server, and all of the section `[coordinator]`.
    pub struct ServerConfig {}
}

impl Validate for ServerConfig {
    fn validate(&self) -> Result<(), ConfigError> {
        check_ports(self.listen, self.metrics_listen, self.insecure_listen, &self.tls)?;
        self.connections.validate()?;
        memory::check_setting(self.memory, REQUEST_MEMORY_MIN)?;
        if self.threads.is_some_and(|threads| !(1..=THREADS_MAX).contains(&(threads as usize))) {
            return Err(invalid("threads", format!("use 1 to {THREADS_MAX}")));
        }
        if self.max_connection_age.as_secs() < 5 {
            return Err(invalid("max_connection_age", "use 5s or more"));
        }
        if self.default_deadline.is_zero() {
            return Err(invalid("default_deadline", "with 0, every request expires at once; use 1s or more"));
        }
        check_most("transactions_max", self.transactions_max, "transaction")
    }
}

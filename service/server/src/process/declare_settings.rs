//! The settings of the programs `fulcrum-router` and `fulcrum-coordinator`. They differ only in their own section.

/// Declares all settings of a router's or coordinator's program. The program's own section needs the fields
/// `metrics_listen`, `tls`, `auth` and `audit`.
#[macro_export]
macro_rules! declare_settings {
    ($name:ident { $section:ident: $config:ident }) => {
        /// All settings of the program.
        #[derive(Debug, serde::Serialize, serde::Deserialize)]
        #[serde(default, deny_unknown_fields)]
        pub struct $name {
            /// The name of the cluster.
            pub cluster_id: String,
            /// Addresses of shard-nodes, for a start without etcd. If empty, the process uses those of its last run.
            #[serde(deserialize_with = "fulcrum_api::config::list")]
            pub nodes: Vec<String>,
            /// The service.
            pub $section: $config,
            /// Authentication and authorization.
            pub auth: $crate::auth::AuthConfig,
            /// Audit log of operator commands.
            pub audit: $crate::audit::AuditConfig,
            /// Encryption of all connections except those to the metadata store.
            pub tls: $crate::tls::TlsConfig,
            /// The metadata store.
            pub etcd: fulcrum_metadata::etcd::EtcdConfig,
            /// Logs and traces.
            pub telemetry: $crate::telemetry::TelemetryConfig,
        }

        impl Default for $name {
            fn default() -> Self {
                Self {
                    cluster_id: "fulcrum".to_owned(),
                    nodes: Vec::new(),
                    $section: Default::default(),
                    auth: Default::default(),
                    audit: Default::default(),
                    tls: Default::default(),
                    etcd: Default::default(),
                    telemetry: Default::default(),
                }
            }
        }

        impl fulcrum_api::config::Validate for $name {
            fn validate(&self) -> Result<(), fulcrum_api::config::ConfigError> {
                use $crate::process::arguments::{cluster, in_section};
                cluster(&self.cluster_id)?;
                self.auth.validate()?;
                self.tls.validate()?;
                in_section(stringify!($section), self.$section().validate())?;
                self.tls.check_etcd_endpoints(&self.etcd.endpoints)?;
                self.etcd.validate()?;
                self.telemetry.validate()
            }
        }

        impl $name {
            /// Returns the program's own section, with the shared sections `tls`, `auth` and `audit` copied into it.
            pub fn $section(&self) -> $config {
                let tls = self.tls.clone();
                let auth = self.auth.clone();
                let audit = self.audit.clone();
                $config { tls, auth, audit, ..self.$section.clone() }
            }

            /// Returns the settings with which the process reaches the cluster's metadata.
            pub fn sources(self) -> $crate::process::waiting::Sources {
                let Self { cluster_id, nodes, auth, tls, etcd, .. } = self;
                let probed = self.$section.metrics_listen;
                $crate::process::waiting::Sources { cluster_id, etcd, nodes, tls, auth, probed }
            }
        }
    };
}

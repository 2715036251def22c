//! TLS settings of a service: the section `[tls]`.

use super::role::RoleName;
use fulcrum_api::config::{ConfigError, Validate, duration, invalid};
use fulcrum_api::tls::check_server_name;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::time::Duration;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

fulcrum_api::declare_section! {
    /// The section `[tls]`. Connections are encrypted only if `cert`, `key` and `ca` are set.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    pub struct TlsConfig {
        /// Certificate of this process, followed by the intermediate certificates up to the authority (PEM). Set
        /// `cert`, `key` and `ca` together.
        pub cert: Option<PathBuf>,
        /// Private key of that certificate (PEM).
        pub key: Option<PathBuf>,
        /// Certificate of the authority that signs certificates for servers, services and clients (PEM). The file can
        /// contain several authorities during a CA rotation.
        pub ca: Option<PathBuf>,
        /// The step of closing a running cluster: `accept`, then `connect`, then `off`. Before `off`, every port also
        /// accepts plain text. With `accept`, this process also calls the others in plain text. `etcd` is like `off`,
        /// but reports that etcd still accepts plain text.
        pub transition: Transition,
        /// Whether clients of a router must present a certificate: `required`, `optional` (checked if present) or
        /// `none`.
        pub client_certificates: ClientCertificates,
        /// Allows clients with a CA-signed certificate to use the client API of shard-nodes and coordinators.
        pub direct_clients: bool,
        /// DNS name that identifies the cluster's own processes. Their certificates must contain it, and all processes
        /// need the same name.
        pub service_name: String,
        /// Name to expect in a server's certificate, instead of the host name in the server's address.
        pub server_name: Option<String>,
        /// Encrypts the metrics port, too. It requires no client certificate.
        pub metrics: bool,
        /// Interval at which the files are checked for changes.
        #[serde(with = "duration")]
        pub reload_every: Duration,
        /// How long before their expiry this process warns of its own certificate, and reports those of its clients.
        #[serde(with = "duration")]
        pub warn_before: Duration,
    }
}

/// Whether clients must present a certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClientCertificates {
    /// A client must present a certificate signed by the authority.
    #[default]
    Required,
    /// A client may connect without a certificate. If it presents one, the authority must have signed it.
    Optional,
    /// The server does not request certificates.
    None,
}

/// A step between plain text and TLS. Processes in neighbouring steps can call each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Transition {
    /// Ports accept only TLS.
    #[default]
    Off,
    /// Ports accept plain text and TLS. The process calls others in plain text.
    Accept,
    /// Ports accept plain text and TLS. The process calls others with TLS.
    Connect,
    /// Like `Off`, but the status and a metric report that etcd still accepts plain text.
    Etcd,
}

impl Default for TlsConfig {
    fn default() -> Self {
        Self {
            cert: None,
            key: None,
            ca: None,
            transition: Transition::Off,
            client_certificates: ClientCertificates::default(),
            direct_clients: false,
            service_name: "fulcrum-service".to_owned(),
            server_name: None,
            metrics: false,
            reload_every: Duration::from_secs(5),
            warn_before: 14 * DAY,
        }
    }
}

impl TlsConfig {
    /// Whether connections are encrypted.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.cert.is_some()
    }

    /// Whether the ports accept plain text beside TLS.
    #[must_use]
    pub fn is_in_transition(&self) -> bool {
        matches!(self.transition, Transition::Accept | Transition::Connect)
    }

    /// Rejects a mix of encrypted and plain endpoints of etcd, except during a transition.
    ///
    /// # Errors
    /// If the process could fall back to plain text, and no problem in the status would show that.
    pub fn check_etcd_endpoints(&self, endpoints: &[String]) -> Result<(), ConfigError> {
        let uses = |scheme| endpoints.iter().any(|endpoint| endpoint.starts_with(scheme));
        if uses("http://") && uses("https://") && !self.is_in_transition() {
            let reason = "http:// and https:// are mixed; use https:// for all endpoints, or set tls.transition";
            return Err(invalid("etcd.endpoints", reason));
        }
        Ok(())
    }
}

impl Validate for TlsConfig {
    fn validate(&self) -> Result<(), ConfigError> {
        // The three files are set together or not at all.
        let files = [("tls.cert", &self.cert), ("tls.key", &self.key), ("tls.ca", &self.ca)];
        let has_files = files.iter().any(|(_, file)| file.is_some());
        if has_files && let Some((missing, _)) = files.iter().find(|(_, file)| file.is_none()) {
            let reason = "TLS needs tls.cert, tls.key and tls.ca; set this one too, or remove all three to disable TLS";
            return Err(invalid(*missing, reason));
        }

        // Options without files show that the operator expects TLS.
        let has_options = self.direct_clients
            || self.metrics
            || self.is_in_transition()
            || self.client_certificates != ClientCertificates::default();
        if has_options && !has_files {
            let reason = "TLS options are set, but TLS is disabled; set tls.cert, tls.key and tls.ca to enable it";
            return Err(invalid("tls", reason));
        }

        if self.reload_every.is_zero() {
            return Err(invalid(
                "tls.reload_every",
                "with 0, the certificate files are reloaded continuously; use 1s or more",
            ));
        }
        RoleName::new(&self.service_name)?;
        check_server_name("tls.server_name", self.server_name.as_deref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(change: impl FnOnce(&mut TlsConfig), words: &[&str]) {
        let file = || Some(PathBuf::from("file.pem"));
        let mut config = TlsConfig { cert: file(), key: file(), ca: file(), ..TlsConfig::default() };
        assert_eq!(config.validate(), Ok(()));
        change(&mut config);
        let message = config.validate().unwrap_err().to_string();
        for word in words {
            assert!(message.contains(word), "'{word}' is not in: {message}");
        }
    }

    #[test]
    fn errors_about_incomplete_settings_name_the_missing_key() {
        assert_eq!(TlsConfig::default().validate(), Ok(()), "a configuration without encryption must be valid");
        refused(|c| c.ca = None, &["tls.ca", "set this one"]);
        refused(|c| c.key = None, &["tls.key"]);
        refused(|c| c.cert = None, &["tls.cert"]);
        refused(
            |c| {
                (c.cert, c.key, c.ca) = (None, None, None);
                c.client_certificates = ClientCertificates::Optional;
            },
            &["tls", "TLS is disabled"],
        );
    }

    #[test]
    fn a_transition_needs_certificates_and_allows_mixed_endpoints_of_etcd() {
        let accepting = TlsConfig { transition: Transition::Accept, ..TlsConfig::default() };
        assert!(accepting.validate().unwrap_err().to_string().contains("TLS is disabled"));

        let mixed = ["https://a:1".to_owned(), "http://a:1".to_owned()];
        assert_eq!(accepting.check_etcd_endpoints(&mixed), Ok(()));
        assert_eq!(TlsConfig::default().check_etcd_endpoints(&mixed[..1]), Ok(()));
        assert!(TlsConfig::default().check_etcd_endpoints(&mixed).unwrap_err().to_string().contains("mixed"));
    }

    #[test]
    fn errors_about_invalid_settings_name_the_key() {
        refused(|c| c.reload_every = Duration::ZERO, &["tls.reload_every"]);
        refused(|c| c.server_name = Some("no name".into()), &["tls.server_name", "no name"]);
        refused(|c| c.service_name = String::new(), &["tls.service_name"]);
        refused(|c| c.service_name = "a.b".into(), &["tls.service_name", "wildcard"]);
    }
}

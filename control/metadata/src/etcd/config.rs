//! Connection settings for etcd: the section `[etcd]` of a service's configuration.

use crate::timers::{ETCD_CONNECT_TIMEOUT, ETCD_REQUEST_TIMEOUT};
use fulcrum_api::config::{ConfigError, Validate, duration, invalid, list};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;
use tonic::transport::Endpoint;

const PLAIN: &str = "http://";
pub(super) const ENCRYPTED: &str = "https://";

fulcrum_api::declare_section! {
    /// Connection settings for etcd.
    #[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    pub struct EtcdConfig {
        /// Client URLs of etcd's members. Accepts a list or a comma-separated string. Mixing `https` and `http` needs
        /// `tls.transition`.
        #[serde(deserialize_with = "list")]
        pub endpoints: Vec<String>,
        /// Prefix of every key, for an etcd that is shared with other applications. The keys of a cluster are
        /// `PREFIX/fulcrum/CLUSTER/...`. Each cluster needs its own prefix.
        pub prefix: String,
        /// User name, if etcd requires authentication. The user needs read and write access to the prefix.
        pub user: Option<String>,
        /// Password of the etcd user. Set it through the environment or in a file that other operating system users
        /// cannot read.
        pub password: Option<String>,
        /// Certificate of the authority that signed etcd's certificates. Required for `https`.
        pub ca_file: Option<PathBuf>,
        /// Client certificate of this process, if etcd requires one.
        pub certificate_file: Option<PathBuf>,
        /// Private key of the client certificate.
        pub key_file: Option<PathBuf>,
        /// Name to expect in etcd's certificates, if it differs from the name in the endpoints.
        pub server_name: Option<String>,
        /// Time limit for a connection attempt to one endpoint.
        #[serde(with = "duration")]
        pub connect_timeout: Duration,
        /// Time limit for one call. A write that exceeds it has an unknown outcome.
        #[serde(with = "duration")]
        pub request_timeout: Duration,
        /// The value of etcd's `--quota-backend-bytes`, for the warning that etcd fills up. Ignored if etcd reports its
        /// quota, as version 3.6 does.
        pub quota_bytes: u64,
    }
}

impl Default for EtcdConfig {
    fn default() -> Self {
        Self {
            endpoints: vec!["http://127.0.0.1:2379".to_owned()],
            prefix: String::new(),
            user: None,
            password: None,
            ca_file: None,
            certificate_file: None,
            key_file: None,
            server_name: None,
            connect_timeout: ETCD_CONNECT_TIMEOUT,
            request_timeout: ETCD_REQUEST_TIMEOUT,
            quota_bytes: 2 << 30,
        }
    }
}

/// Omits the password from the `Debug` output.
impl fmt::Debug for EtcdConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EtcdConfig")
            .field("endpoints", &self.endpoints)
            .field("prefix", &self.prefix)
            .field("user", &self.user)
            .field("ca_file", &self.ca_file)
            .field("certificate_file", &self.certificate_file)
            .field("key_file", &self.key_file)
            .field("server_name", &self.server_name)
            .field("connect_timeout", &self.connect_timeout)
            .field("request_timeout", &self.request_timeout)
            .field("quota_bytes", &self.quota_bytes)
            .finish_non_exhaustive()
    }
}

impl EtcdConfig {
    /// The endpoints as one string without passwords, for messages.
    #[must_use]
    pub fn shown(&self) -> String {
        fulcrum_api::secret::mask(&self.endpoints.join(", "))
    }

    fn is_encrypted(&self) -> bool {
        self.endpoints.iter().any(|endpoint| endpoint.starts_with(ENCRYPTED))
    }

    /// Checks that there are endpoints, and that each is a URL.
    fn validate_endpoints(&self) -> Result<(), ConfigError> {
        if self.endpoints.is_empty() {
            return Err(invalid("etcd.endpoints", "no endpoint; set one, for example http://127.0.0.1:2379"));
        }

        for endpoint in &self.endpoints {
            let has_scheme = endpoint.starts_with(PLAIN) || endpoint.starts_with(ENCRYPTED);
            if !has_scheme || Endpoint::from_shared(endpoint.clone()).is_err() {
                let reason = format!("'{endpoint}' is not a valid URL; use the form http://127.0.0.1:2379");
                return Err(invalid("etcd.endpoints", reason));
            }
        }
        Ok(())
    }

    /// Checks that the settings for TLS fit the scheme of the endpoints, and each other.
    fn validate_certificates(&self) -> Result<(), ConfigError> {
        if self.is_encrypted() && self.ca_file.is_none() {
            let reason = "missing; https:// endpoints need the CA certificate that signed etcd's certificates";
            return Err(invalid("etcd.ca_file", reason));
        }

        // Such a setting with `http://` suggests that the operator expects encryption, so it is an error.
        let named = [
            ("etcd.ca_file", self.ca_file.is_some()),
            ("etcd.certificate_file", self.certificate_file.is_some()),
            ("etcd.key_file", self.key_file.is_some()),
            ("etcd.server_name", self.server_name.is_some()),
        ];
        if !self.is_encrypted()
            && let Some((key, _)) = named.iter().find(|(_, is_named)| *is_named)
        {
            let reason = "has no effect without encryption; use https:// in etcd.endpoints or remove this setting";
            return Err(invalid(*key, reason));
        }

        // A client certificate is optional, but needs both files.
        match (&self.certificate_file, &self.key_file) {
            (Some(_), None) => Err(invalid("etcd.key_file", "missing; etcd.certificate_file needs its private key")),
            (None, Some(_)) => Err(invalid("etcd.certificate_file", "missing; etcd.key_file needs its certificate")),
            _ => Ok(()),
        }
    }
}

impl Validate for EtcdConfig {
    fn validate(&self) -> Result<(), ConfigError> {
        self.validate_endpoints()?;
        self.validate_certificates()?;

        match (&self.user, &self.password) {
            (Some(_), None) => return Err(invalid("etcd.password", "missing; etcd.user needs a password")),
            (None, Some(_)) => return Err(invalid("etcd.user", "missing; etcd.password needs a user")),
            _ => {}
        }

        if self.quota_bytes == 0 {
            return Err(invalid("etcd.quota_bytes", "must be 1 or more"));
        }
        let times = [("etcd.connect_timeout", self.connect_timeout), ("etcd.request_timeout", self.request_timeout)];
        match times.into_iter().find(|(_, time)| time.is_zero()) {
            Some((key, _)) => Err(invalid(key, "must be at least 1ms")),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_key_of_the_invalid_setting() {
        let refused = |change: fn(&mut EtcdConfig), key: &str| {
            let mut config = EtcdConfig::default();
            change(&mut config);
            let message = config.validate().unwrap_err().to_string();
            assert!(message.contains(key), "{message}");
        };
        assert_eq!(EtcdConfig::default().validate(), Ok(()));
        refused(|c| c.endpoints.clear(), "etcd.endpoints");
        refused(|c| c.endpoints = vec!["a:1".into()], "etcd.endpoints");
        refused(|c| c.endpoints = vec!["https://a:1".into()], "etcd.ca_file");
        refused(|c| c.ca_file = Some("ca.pem".into()), "etcd.ca_file");
        refused(|c| c.server_name = Some("etcd".into()), "etcd.server_name");
        refused(
            |c| {
                c.endpoints = vec!["https://a:1".into()];
                c.ca_file = Some("ca.pem".into());
                c.certificate_file = Some("client.pem".into());
            },
            "etcd.key_file",
        );
        refused(|c| c.endpoints = vec!["http://a b".into()], "etcd.endpoints");
        refused(|c| c.user = Some("u".into()), "etcd.password");
        refused(|c| c.password = Some("p".into()), "etcd.user");
        refused(|c| c.request_timeout = Duration::ZERO, "etcd.request_timeout");
    }

    #[test]
    fn debug_output_omits_the_password() {
        let config = EtcdConfig { user: Some("u".into()), password: Some("secret".into()), ..EtcdConfig::default() };
        assert!(!format!("{config:?}").contains("secret"));
    }
}

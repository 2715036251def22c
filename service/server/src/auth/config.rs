//! Authentication settings of a service.

use fulcrum_api::config::{ConfigError, Validate, invalid};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

fulcrum_api::declare_section! {
    /// Authentication settings: the section `[auth]` of every service. TOML keys have the names of the fields.
    /// Environment variables begin with `FULCRUM__AUTH__`.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
    #[serde(deny_unknown_fields, default)]
    pub struct AuthConfig {
        /// Requires clients to send a token. If `false`, a call without one has all rights. A token that a client sends
        /// is always checked.
        pub required: bool,
        /// File with the root token or its hash (`sha256:...`). The root token has all rights. Use it to create the
        /// first tokens, which calls without a token then cannot manage. The file can have several, one per line.
        pub root_token_file: Option<PathBuf>,
        /// File with the secret that services use to authenticate each other. All services of a cluster need the same
        /// secret. `required` needs this file. With several lines, a service sends the first and accepts all.
        pub internal_secret_file: Option<PathBuf>,
    }
}

impl Validate for AuthConfig {
    fn validate(&self) -> Result<(), ConfigError> {
        if self.required && self.internal_secret_file.is_none() {
            let reason = "auth.required needs a secret for calls between services; create one with \
                `fulcrum token generate internal` and configure it on every service";
            return Err(invalid("auth.internal_secret_file", reason));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requiring_tokens_needs_an_internal_secret() {
        assert!(AuthConfig::default().validate().is_ok());
        let mut config = AuthConfig { required: true, ..AuthConfig::default() };
        let refused = config.validate().unwrap_err().to_string();
        assert!(refused.contains("auth.internal_secret_file"), "{refused}");
        config.internal_secret_file = Some("secret".into());
        assert!(config.validate().is_ok());
    }
}

//! TLS for clients: which servers they trust, and which certificate they present.
//!
//! The client does not watch its certificate files. It rereads them for every new connection, and keeps the previous
//! certificates if the files are invalid.

use super::material::{self, Contents};
use crate::config::{ConfigError, invalid};
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use std::path::PathBuf;
use std::sync::Arc;

/// TLS files of a client, all in PEM format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientFiles {
    /// Certificate of the authority that signed the servers' certificates.
    pub ca: PathBuf,
    /// Certificate and key of the client, if the servers require them.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// Name to expect in the server's certificate, instead of the host that the client connects to.
    pub server_name: Option<String>,
}

impl ClientFiles {
    fn read(&self) -> Result<Contents, ConfigError> {
        let identity = self.identity.as_ref();
        Contents::read(&self.ca, identity.map(|(cert, key)| (cert.as_path(), key.as_path())))
    }
}

/// TLS for the connections of one client.
#[derive(Debug)]
pub struct ClientTls {
    files: ClientFiles,
    loaded: Mutex<LoadedConfig>,
}

/// The configuration from the last valid contents of the files.
#[derive(Debug)]
struct LoadedConfig {
    fingerprint: u128,
    config: Arc<ClientConfig>,
}

impl LoadedConfig {
    fn new(contents: &Contents) -> Result<Self, ConfigError> {
        Ok(Self { fingerprint: contents.fingerprint(), config: material::client(contents)? })
    }
}

impl ClientTls {
    /// Loads the files.
    ///
    /// # Errors
    /// If a file cannot be read, the key does not match the certificate, or the certificate is not valid at this time.
    pub fn open(files: ClientFiles) -> Result<Self, ConfigError> {
        check_server_name("tls.server_name", files.server_name.as_deref())?;
        let loaded = LoadedConfig::new(&files.read()?)?;
        Ok(Self { files, loaded: Mutex::new(loaded) })
    }

    /// Returns the configuration built from the current contents of the files. If the contents are invalid or
    /// unreadable, logs a warning and returns the previous configuration. Reads files, so call it only to open a
    /// connection.
    #[must_use]
    pub fn config(&self) -> Arc<ClientConfig> {
        if let Err(error) = self.reload() {
            tracing::warn!(%error, "cannot use the new certificate files; the previous ones stay in use");
        }
        self.loaded.lock().config.clone()
    }

    fn reload(&self) -> Result<(), ConfigError> {
        let contents = self.files.read()?;
        let mut loaded = self.loaded.lock();
        if contents.fingerprint() != loaded.fingerprint {
            *loaded = LoadedConfig::new(&contents)?;
        }
        Ok(())
    }

    /// The name that the certificate of the server at `host` must contain.
    ///
    /// # Errors
    /// If the name is neither a DNS name nor an IP address.
    pub fn server_name(&self, host: &str) -> Result<ServerName<'static>, ConfigError> {
        name_of(self.files.server_name.as_deref().unwrap_or(host))
    }
}

/// Rejects text that cannot be a server name.
///
/// # Errors
/// If `name` is neither a DNS name nor an IP address.
pub fn check_server_name(key: &str, name: Option<&str>) -> Result<(), ConfigError> {
    if let Some(name) = name
        && ServerName::try_from(name).is_err()
    {
        return Err(invalid(key, format!("'{name}' is neither a DNS name nor an IP address")));
    }
    Ok(())
}

/// Converts a host to the name that its certificate must contain.
///
/// # Errors
/// `host` is neither a DNS name nor an IP address.
pub fn name_of(host: &str) -> Result<ServerName<'static>, ConfigError> {
    check_server_name("tls.server_name", Some(host))?;
    ServerName::try_from(host.to_owned()).map_err(|error| invalid("tls.server_name", error.to_string()))
}

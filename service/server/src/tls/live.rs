//! Certificates that can be replaced without a restart.
//!
//! A task reads the files periodically and compares their contents. It does not rely on modification times, because a
//! mounted Kubernetes secret changes through a symbolic link. New connections use the new files if they are valid.
//! Existing connections continue. The certificate and the key are often replaced one after the other, so they can
//! briefly mismatch. The task therefore logs invalid files only if a second check finds the same contents.

use super::config::{TlsConfig, Transition};
use super::handshake_failures::HandshakeFailures;
use super::material::{Material, Port};
use super::peers::Peers;
use super::role::RoleName;
use crate::log_rate_limiter::LogRateLimiters;
use crate::metrics::Metrics;
use fulcrum_api::config::{ConfigError, Validate, invalid};
use fulcrum_api::platform;
use fulcrum_api::task;
use fulcrum_api::tls::material::{Contents, wall};
use fulcrum_api::tls::name_of;
use fulcrum_api::wire::v1::status_response::TlsPeers;
use fulcrum_metadata::secret_files::warn_if_open;
use parking_lot::{Mutex, RwLock};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ServerConfig};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_128;

/// Minimum time between two warnings that the certificate expires soon.
const WARN_EVERY: Duration = Duration::from_secs(60 * 60);
const SECONDS_PER_HOUR: u64 = 60 * 60;
const SECONDS_PER_DAY: u64 = 24 * SECONDS_PER_HOUR;

/// TLS for all incoming and outgoing connections of one service.
pub struct Tls {
    pub(super) config: TlsConfig,
    /// The name that marks the certificates of the cluster's own processes.
    role: RoleName,
    /// The rustls configurations that were built from the last valid files.
    material: RwLock<Arc<Material>>,
    /// When this process last warned that its certificate expires.
    warned_at: Mutex<Option<Instant>>,
    pub(super) handshake_failures: HandshakeFailures,
    pub(super) peers: Peers,
    /// Rate limit for log lines about failed connection attempts.
    pub(super) dialling: LogRateLimiters,
}

impl Tls {
    /// Loads the configured files and starts a task that reloads them until the returned `Tls` is dropped. Returns
    /// `None` if TLS is not configured. Call this within a Tokio runtime that lives as long as the `Tls`.
    ///
    /// # Errors
    /// If a file cannot be read, the key does not match the certificate, or other processes would reject the
    /// certificate.
    pub fn open(config: &TlsConfig, metrics: &Metrics) -> Result<Option<Arc<Self>>, ConfigError> {
        config.validate()?;
        if !config.is_on() {
            return Ok(None);
        }

        // Invalid files are an error at the start. Later, the previous files stay in use instead.
        let contents = read(config)?;
        if let Some(key) = &config.key {
            warn_if_open("tls.key", key);
        }
        let role = RoleName::new(&config.service_name)?;
        let material = Material::of(config, &role, &contents)?;

        let tls = Arc::new(Self {
            role,
            config: config.clone(),
            material: RwLock::new(Arc::new(material)),
            warned_at: Mutex::default(),
            handshake_failures: HandshakeFailures::new(metrics),
            peers: Peers::default(),
            dialling: LogRateLimiters::default(),
        });
        tls.handshake_failures.set_accepts_plain_text(config.transition != Transition::Off);

        // The task holds only a weak reference, so it ends with the `Tls`.
        tls.report_expiry();
        task::spawn(reload_files(Arc::downgrade(&tls), contents.fingerprint()));
        Ok(Some(tls))
    }

    fn material(&self) -> Arc<Material> {
        self.material.read().clone()
    }

    /// The current configuration for connections that arrive at `port`.
    pub(super) fn server(&self, port: Port) -> Arc<ServerConfig> {
        self.material().server(port)
    }

    /// The current configuration for outgoing connections.
    pub(super) fn client(&self) -> Arc<ClientConfig> {
        self.material().client.clone()
    }

    /// The expiry of this process's certificate, in seconds since the Unix epoch.
    #[must_use]
    pub fn expires(&self) -> Option<u64> {
        self.material().not_after
    }

    /// The value of `tls.transition`.
    #[must_use]
    pub fn transition(&self) -> String {
        <&str>::from(self.config.transition).to_owned()
    }

    /// The peers that use plain text, and the clients whose certificates expire soon.
    #[must_use]
    pub fn peers(&self) -> TlsPeers {
        self.peers.report(wall().as_secs().saturating_add(self.config.warn_before.as_secs()))
    }

    pub(super) fn role(&self) -> &RoleName {
        &self.role
    }

    /// The name that the certificate of the server at `host` must contain.
    pub(super) fn server_name(&self, host: &str) -> Result<ServerName<'static>, ConfigError> {
        name_of(self.config.server_name.as_deref().unwrap_or(host))
    }

    /// Publishes the expiry of this process's certificate, and logs a warning if it expires soon.
    fn report_expiry(&self) {
        let not_after = self.material().not_after;
        self.handshake_failures.set_certificate_expiry(not_after);
        let Some(seconds_left) = not_after.map(|end| end.saturating_sub(wall().as_secs())) else {
            return;
        };
        if seconds_left > self.config.warn_before.as_secs() {
            return;
        }

        // Every check of the files leads here, so limit the rate of the warning.
        let mut warned_at = self.warned_at.lock();
        let now = Instant::now();
        if warned_at.is_some_and(|before| now.saturating_duration_since(before) < WARN_EVERY) {
            return;
        }
        *warned_at = Some(now);

        match seconds_left {
            0 => {
                tracing::error!(
                    "the certificate in tls.cert has expired, and other processes reject it; replace the file"
                )
            }
            seconds_left => {
                tracing::warn!(
                    days_left = seconds_left / SECONDS_PER_DAY,
                    hours_left = seconds_left / SECONDS_PER_HOUR,
                    "the certificate in tls.cert is about to expire; replace the file"
                )
            }
        }
    }

    /// Installs new files. If their certificate expires soon too, the next check warns at once.
    fn replace(&self, material: Material) {
        *self.material.write() = Arc::new(material);
        *self.warned_at.lock() = None;
        tracing::info!("new connections use the new certificate files");
    }
}

/// Reads the certificate, the key and the authority. Blocks on the disk.
fn read(config: &TlsConfig) -> Result<Contents, ConfigError> {
    match config {
        TlsConfig { cert: Some(cert), key: Some(key), ca: Some(ca), .. } => Contents::read(ca, Some((cert, key))),
        _ => Err(invalid("tls", "TLS needs tls.cert, tls.key and tls.ca")),
    }
}

/// Tracks, by fingerprint, which file contents are in use and which invalid contents were already logged.
#[derive(Debug, Default)]
struct Fingerprints {
    in_use: u128,
    /// Fingerprint of the invalid contents that the last check found.
    last_invalid: Option<u128>,
    /// Fingerprint of the invalid contents that were logged last.
    reported: Option<u128>,
}

impl Fingerprints {
    /// Records that a check has found invalid contents. Returns whether to log an error. That happens once, on the
    /// second consecutive check that finds these contents.
    fn record_invalid(&mut self, fingerprint: u128) -> bool {
        let previous = self.last_invalid.replace(fingerprint);
        if previous != Some(fingerprint) || self.reported == Some(fingerprint) {
            return false;
        }
        self.reported = Some(fingerprint);
        true
    }

    /// Records that these contents are in use, and forgets all invalid ones.
    fn accept(&mut self, fingerprint: u128) {
        *self = Self { in_use: fingerprint, ..Self::default() };
    }
}

/// Checks the files periodically until the [`Tls`] is dropped.
async fn reload_files(tls: Weak<Tls>, fingerprint: u128) {
    let mut fingerprints = Fingerprints::default();
    fingerprints.accept(fingerprint);
    loop {
        let Some(config) = tls.upgrade().map(|tls| tls.config.clone()) else {
            return;
        };
        tokio::time::sleep(config.reload_every).await;
        let Ok(contents) = platform::run_blocking(move || read(&config)).await else {
            // The runtime is shutting down.
            return;
        };

        let Some(tls) = tls.upgrade() else { return };
        check_files(&tls, &mut fingerprints, contents);
        tls.report_expiry();
    }
}

/// Installs changed files if they are valid. For unreadable files, the text of the error serves as the fingerprint.
fn check_files(tls: &Tls, fingerprints: &mut Fingerprints, contents: Result<Contents, ConfigError>) {
    // Unchanged files need no parsing. They also end a series of invalid contents.
    let (fingerprint, material) = match &contents {
        Ok(contents) if contents.fingerprint() == fingerprints.in_use => {
            return fingerprints.accept(fingerprints.in_use);
        }
        Ok(contents) => (contents.fingerprint(), Material::of(&tls.config, &tls.role, contents)),
        Err(error) => (xxh3_128(error.to_string().as_bytes()), Err(error.clone())),
    };

    // Install valid files. Report invalid ones only if they persist.
    match material {
        Ok(material) => {
            fingerprints.accept(fingerprint);
            tls.replace(material);
        }
        Err(error) => {
            let must_report = fingerprints.record_invalid(fingerprint);
            if !must_report {
                return;
            }
            tracing::error!(
                %error,
                "cannot use the new certificate files; the previous ones stay in use; correct the new ones"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_files_are_reported_once_when_found_for_the_second_time() {
        let mut fingerprints = Fingerprints::default();
        fingerprints.accept(1);
        assert!(!fingerprints.record_invalid(2), "the file may be incomplete, so the first check must not report it");
        assert!(fingerprints.record_invalid(2));
        assert!(!fingerprints.record_invalid(2));
        assert!(!fingerprints.record_invalid(3));
        assert!(fingerprints.record_invalid(3), "other invalid contents must be reported");
        fingerprints.accept(4);
        assert!(!fingerprints.record_invalid(3));
        assert!(fingerprints.record_invalid(3), "the same invalid file must be reported again after a valid one");
    }
}

//! Reads certificate files, and creates the rustls configuration of a client from them.
//!
//! Only TLS 1.3 is supported. All Fulcrum processes speak it, and it lacks the features of older versions that were
//! often attacked. Sessions are not resumed. Connections are long-lived, and a resumed session could bypass the check
//! of a certificate that has expired in the meantime.

use super::explain::own_certificate;
use super::pem;
use crate::config::{ConfigError, invalid};
use fulcrum_os::{Clock, SystemClock};
use rustls::client::Resumption;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::{CertificateError, ClientConfig, RootCertStore, SupportedProtocolVersion};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_128;

/// The supported versions of TLS.
pub static VERSIONS: [&SupportedProtocolVersion; 1] = [&rustls::version::TLS13];

/// The name of HTTP/2 in the negotiation of the application protocol.
pub const HTTP_2: &[u8] = b"h2";

/// The cryptography provider. Only one is linked.
///
/// `ring` has no post-quantum key exchange, so rustls 0.23.48 deprecates it. Its successor `aws-lc-rs` would add a large
/// C library to every build.
#[allow(deprecated, reason = "see above")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// The current wall clock time, for checks of certificates.
pub fn wall() -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_millis(SystemClock.now().wall_ms))
}

/// Contents of the CA, certificate and key files.
pub struct Contents {
    authority: String,
    /// The certificate and its key in PEM format.
    pub identity: Option<(String, String)>,
}

impl Contents {
    /// Reads the files. An error names the setting of the file.
    pub fn read(ca: &Path, identity: Option<(&Path, &Path)>) -> Result<Self, ConfigError> {
        let authority = pem::read("tls.ca", ca, pem::CERTIFICATE)?;
        let identity = match identity {
            Some((cert, key)) => {
                Some((pem::read("tls.cert", cert, pem::CERTIFICATE)?, pem::read("tls.key", key, pem::KEY)?))
            }
            None => None,
        };
        Ok(Self { authority, identity })
    }

    /// A hash that detects changed contents.
    pub fn fingerprint(&self) -> u128 {
        let (cert, key) = match &self.identity {
            Some((cert, key)) => (cert.as_str(), key.as_str()),
            None => ("", ""),
        };
        xxh3_128(format!("{}\0{cert}\0{key}", self.authority).as_bytes())
    }
}

/// A certificate with its intermediate certificates and its key.
pub struct CertificateAndKey {
    /// The process's own certificate, followed by those of its issuers.
    pub chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

impl CertificateAndKey {
    /// Parses a certificate chain and its key from PEM.
    pub fn of(cert: &str, key: &str) -> Result<Self, ConfigError> {
        Ok(Self {
            chain: pem::certificates(cert).map_err(|reason| invalid("tls.cert", reason))?,
            key: pem::key(key).map_err(|reason| invalid("tls.key", reason))?,
        })
    }

    /// Returns copies in the form that rustls takes.
    pub fn pair(&self) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
        (self.chain.clone(), self.key.clone_key())
    }
}

/// Configuration of a client: the trusted authorities and its own certificate, if it has one.
pub fn client(contents: &Contents) -> Result<Arc<ClientConfig>, ConfigError> {
    let roots = authorities(contents)?;
    let identity = match &contents.identity {
        Some((cert, key)) => Some(CertificateAndKey::of(cert, key)?),
        None => None,
    };

    if let Some(identity) = &identity {
        // Check only the validity period of the client's certificate, not its issuer. The servers may trust a different
        // authority than this client does.
        if let Err(error) = as_client(&roots, identity)
            && is_outside_validity_period(&error)
        {
            return Err(invalid("tls.cert", own_certificate(&error)));
        }
    }
    client_config(roots, identity.as_ref(), None)
}

/// Parses the certificates of the trusted authorities.
pub fn authorities(contents: &Contents) -> Result<Arc<RootCertStore>, ConfigError> {
    let roots = pem::authorities(&contents.authority).map_err(|reason| invalid("tls.ca", reason))?;
    Ok(Arc::new(roots))
}

/// Verifies a certificate as a server would verify that of a client.
pub fn as_client(roots: &Arc<RootCertStore>, identity: &CertificateAndKey) -> Result<(), rustls::Error> {
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider())
        .build()
        .map_err(|error| rustls::Error::General(error.to_string()))?;

    let (own, intermediates) = identity.chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
    verifier.verify_client_cert(own, intermediates, wall()).map(|_| ())
}

/// Builds a client configuration. `verifier` replaces the usual check of a server's certificate.
pub fn client_config(
    roots: Arc<RootCertStore>,
    identity: Option<&CertificateAndKey>,
    verifier: Option<Arc<dyn ServerCertVerifier>>,
) -> Result<Arc<ClientConfig>, ConfigError> {
    // `dangerous` is the name of rustls for any verifier other than its own.
    let builder = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&VERSIONS)
        .map_err(|error| invalid("tls", error.to_string()))?;
    let builder = match verifier {
        Some(verifier) => builder.dangerous().with_custom_certificate_verifier(verifier),
        None => builder.with_root_certificates(roots),
    };

    // A client needs a certificate only if the server asks for one.
    let mut config = match identity {
        Some(identity) => {
            let (chain, key) = identity.pair();
            builder.with_client_auth_cert(chain, key).map_err(|error| mismatch(&error))?
        }
        None => builder.with_no_client_auth(),
    };

    // The module comment explains why sessions are not resumed.
    config.alpn_protocols = vec![HTTP_2.to_vec()];
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Converts the error of a certificate and key that rustls has rejected.
pub fn mismatch(error: &rustls::Error) -> ConfigError {
    let reason = match error {
        rustls::Error::InconsistentKeys(_) => "the key does not match the certificate in tls.cert".to_owned(),
        other => format!("cannot use the certificate and its key: {other}"),
    };
    invalid("tls.key", reason)
}

/// Whether the error concerns only the period of validity.
fn is_outside_validity_period(error: &rustls::Error) -> bool {
    matches!(
        error,
        rustls::Error::InvalidCertificate(
            CertificateError::Expired
                | CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYet
                | CertificateError::NotValidYetContext { .. }
        )
    )
}

//! Reads PEM files. Errors name the setting that contains the path.

use crate::config::{ConfigError, invalid};
use fulcrum_types::InvalidInput;
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::path::Path;

/// First line of a certificate.
pub const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----";
/// Suffix of a private key's PEM header line. The headers of PKCS #8, PKCS #1 and SEC 1 keys differ only in the words
/// before this suffix.
pub const KEY: &str = "PRIVATE KEY-----";

/// Reads `file`, the path configured in `setting`. The file must contain `marker`.
///
/// # Errors
/// If the file cannot be read or does not contain `marker`.
pub fn read(setting: &str, file: &Path, marker: &str) -> Result<String, ConfigError> {
    let text = std::fs::read_to_string(file)
        .map_err(|error| invalid(setting, format!("cannot read {}: {error}", file.display())))?;
    if text.contains(marker) {
        // The parser would skip a section after a byte order mark. A bundle of several files can have several.
        Ok(text.replace('\u{feff}', ""))
    } else {
        let reason = format!("{} contains no '{marker}'; use a file in PEM format", file.display());
        Err(invalid(setting, reason))
    }
}

/// All certificates in the text, in order.
pub fn certificates(text: &str) -> Result<Vec<CertificateDer<'static>>, InvalidInput> {
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    match parsed {
        Ok(parsed) if !parsed.is_empty() => Ok(parsed),
        Ok(_) => Err(InvalidInput::new("the file contains no certificate")),
        Err(error) => Err(InvalidInput(format!("the file is not valid PEM: {error}"))),
    }
}

/// The certificates in the text as trusted authorities.
pub(super) fn authorities(text: &str) -> Result<RootCertStore, InvalidInput> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(text)? {
        roots.add(certificate).map_err(|error| {
            InvalidInput(format!("the file contains a certificate that cannot be used as a CA: {error}"))
        })?;
    }
    Ok(roots)
}

/// The first private key in the text.
pub(super) fn key(text: &str) -> Result<PrivateKeyDer<'static>, InvalidInput> {
    PrivateKeyDer::from_pem_slice(text.as_bytes())
        .map_err(|error| InvalidInput(format!("the file contains no valid private key in PEM format: {error}")))
}

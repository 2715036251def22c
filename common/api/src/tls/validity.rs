//! Determines the period of validity of a certificate.
//!
//! rustls reveals the validity period only in its verification errors. These functions therefore verify the certificate
//! as of a chosen time and inspect the error. rustls checks the validity period of an end-entity certificate first, so
//! other defects of the certificate do not affect the result.

use super::material::{provider, wall};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::{CertificateError, Error, RootCertStore};
use std::sync::Arc;
use std::time::Duration;

/// End of the year 9999, the latest date that a certificate can contain.
const FAR_AHEAD: Duration = Duration::from_secs(253_402_300_799);

/// The error that rustls reports for the certificate at the given time, if any.
fn judged(roots: Arc<RootCertStore>, certificate: &CertificateDer<'_>, at: UnixTime) -> Option<CertificateError> {
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider()).build().ok()?;
    match verifier.verify_client_cert(certificate, &[], at) {
        Err(Error::InvalidCertificate(error)) => Some(error),
        _ => None,
    }
}

/// Last second in which the certificate is valid, in seconds since the Unix epoch. `None` if it never expires or cannot
/// be verified.
pub fn not_after(roots: &Arc<RootCertStore>, certificate: &CertificateDer<'_>) -> Option<u64> {
    match judged(roots.clone(), certificate, UnixTime::since_unix_epoch(FAR_AHEAD)) {
        Some(CertificateError::ExpiredContext { not_after, .. }) => Some(not_after.as_secs()),
        _ => None,
    }
}

/// Whether the certificate has expired. Both arguments are in PEM format. The signature is not checked, so `authority`
/// need not be the issuer of the certificate.
#[must_use]
pub fn has_expired(authority: &[u8], certificate: &[u8]) -> bool {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(authority).flatten());
    let Ok(certificate) = CertificateDer::from_pem_slice(certificate) else {
        return false;
    };
    matches!(
        judged(Arc::new(roots), &certificate, wall()),
        Some(CertificateError::Expired | CertificateError::ExpiredContext { .. })
    )
}

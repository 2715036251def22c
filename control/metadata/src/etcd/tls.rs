//! TLS for connections to etcd. Builds TLS options from the settings, and translates certificate errors into advice for
//! operators.
//!
//! The files are read again for every connection that is opened after a failure. Certificates that are renewed in place
//! therefore take effect without a restart.

use crate::etcd::config::EtcdConfig;
use etcd_client::{Certificate, Identity, TlsOptions};
use fulcrum_api::config::{ConfigError, invalid};
use fulcrum_api::error::chain_of;
use fulcrum_api::tls::pem::{CERTIFICATE, KEY, certificates, read};
use fulcrum_os::{Clock, SystemClock};
use tonic::transport::Endpoint;

/// TLS options for a connection. `None` if the connection is not encrypted.
pub(crate) fn options(config: &EtcdConfig) -> Result<Option<TlsOptions>, ConfigError> {
    let Some(ca_file) = &config.ca_file else {
        return Ok(None);
    };

    let authority = read("etcd.ca_file", ca_file, CERTIFICATE)?;
    let mut options =
        TlsOptions::new().ca_certificate(Certificate::from_pem(&authority)).timeout(config.connect_timeout);

    if let (Some(file), Some(key)) = (&config.certificate_file, &config.key_file) {
        let certificate = read("etcd.certificate_file", file, CERTIFICATE)?;
        // Check the expiry here, because etcd rejects an expired certificate by closing the connection without a
        // reason. The client might notice that only after it has sent a request.
        if has_expired(&certificate) {
            let reason = format!("the certificate in {} has expired: renew it", file.display());
            return Err(invalid("etcd.certificate_file", reason));
        }
        let key = read("etcd.key_file", key, KEY)?;
        options = options.identity(Identity::from_pem(certificate, key));
    }

    if let Some(name) = &config.server_name {
        options = options.domain_name(name);
    }
    check(options).map(Some)
}

/// Whether the first certificate in a PEM text has expired. The TLS library reports a certificate that is unreadable.
fn has_expired(pem: &str) -> bool {
    let Ok(chain) = certificates(pem) else { return false };
    let Some(first) = chain.first() else { return false };
    let Ok((_, certificate)) = x509_parser::parse_x509_certificate(first) else { return false };

    let now_seconds = SystemClock.now().wall_ms / 1000;
    certificate.validity().not_after.timestamp() < now_seconds.cast_signed()
}

/// Detects an invalid server name, or a private key that does not match the certificate, before any connection is made.
fn check(options: TlsOptions) -> Result<TlsOptions, ConfigError> {
    let endpoint = Endpoint::from_static("https://localhost").tls_config(options.clone());
    endpoint.map_err(|error| {
        let reason = format!("cannot use the certificate, key or server name: {}", chain_of(error.to_string(), &error));
        invalid("etcd.certificate_file", reason)
    })?;
    Ok(options)
}

/// Returns advice for the operator about a connection error. Matches on the error text, because the typed errors of
/// rustls and etcd are no longer available here.
pub(crate) fn advice(text: &str) -> Option<&'static str> {
    const OURS_REFUSED: &str = "etcd rejected the certificate in etcd.certificate_file: it is missing, \
        expired or signed by an untrusted CA";
    // If etcd rejects a certificate, it sends a TLS alert and closes the connection. Depending on timing, the client
    // may see only the closed connection.
    const HUNG_UP: &str =
        "etcd closed the connection: it stopped, or it rejected the certificate in etcd.certificate_file";
    const WRONG_AUTHORITY: &str = "the CA in etcd.ca_file did not sign etcd's certificate: set the correct CA";
    const ADVICE: [(&str, &str); 16] = [
        (
            "certificate expired",
            "etcd's certificate has expired: renew it on etcd's members, or correct the clock of this machine",
        ),
        (
            "certificate not valid yet",
            "etcd's certificate is not valid yet: check the clocks of this machine and of the CA",
        ),
        ("UnknownIssuer", WRONG_AUTHORITY),
        // The certificate comes from a different authority with the same name, for example a recreated one.
        ("BadSignature", WRONG_AUTHORITY),
        (
            "certificate not valid for name",
            "etcd's certificate does not match the host name: put a name from the certificate in etcd.endpoints or \
             etcd.server_name",
        ),
        ("CertificateExpired", OURS_REFUSED),
        ("BadCertificate", OURS_REFUSED),
        ("UnknownCA", OURS_REFUSED),
        ("CertificateRequired", "etcd requires a client certificate: set etcd.certificate_file and etcd.key_file"),
        ("connection closed", HUNG_UP),
        ("broken pipe", HUNG_UP),
        ("Broken pipe", HUNG_UP),
        ("connection reset", HUNG_UP),
        ("Connection reset", HUNG_UP),
        ("without sending TLS close_notify", HUNG_UP),
        ("InvalidContentType", "the endpoint does not use TLS: use http:// in etcd.endpoints, or enable TLS in etcd"),
    ];

    let found = ADVICE.iter().find(|(phrase, _)| text.contains(phrase));
    found.map(|(_, advice)| *advice)
}

#[cfg(test)]
mod tests {
    use super::advice;

    /// etcd closes the connection when it rejects the client's certificate. For each resulting error message, the
    /// advice must name `etcd.certificate_file`. Some messages were observed in practice, and the others are the
    /// operating system's wording of the same error.
    #[test]
    fn advice_for_a_closed_connection_names_the_certificate() {
        let reported = [
            "transport error: connection error: stream closed because of a broken pipe",
            "transport error: connection error: Broken pipe (os error 32)",
            "transport error: connection error: Connection reset by peer (os error 104)",
            "transport error: connection error: connection reset",
            "transport error: connection error: peer closed connection without sending TLS close_notify",
            "transport error: connection closed",
        ];
        for text in reported {
            let advice = advice(text).unwrap_or_default();
            assert!(advice.contains("etcd.certificate_file"), "{text}: '{advice}'");
        }
    }

    #[test]
    fn errors_without_a_connection_problem_have_no_advice() {
        assert_eq!(advice("etcdserver: mvcc: required revision has been compacted"), None);
    }
}

//! Converts rustls errors to messages that name the cause and what to do.
//!
//! A rejected client receives only a TLS alert, and only the server's log states the exact reason. This module also
//! provides the messages that explain such an alert to the client's user.
//!
//! | function | explains | to |
//! | --- | --- | --- |
//! | [`handshake_failure`] | an incoming connection that failed | the server's log and metrics |
//! | [`not_connected`] | an outgoing connection that failed | the client's user |
//! | [`own_certificate`] | a certificate that fails its own check | the operator of this process |

use rustls::{AlertDescription, CertificateError, Error, InvalidMessage};
use std::io;

/// Why a server rejected a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HandshakeFailure {
    /// Value of the metric's `reason` label. The label has low cardinality.
    pub reason: &'static str,
    /// Text for the log.
    pub message: &'static str,
}

const fn failure(reason: &'static str, message: &'static str) -> HandshakeFailure {
    HandshakeFailure { reason, message }
}

/// The handshake exceeded its time limit.
pub const TOO_SLOW: HandshakeFailure = failure("timeout", "the client did not complete the TLS handshake in time");
/// The server dropped this handshake because it was the oldest and too many were in progress.
pub const CROWDED_OUT: HandshakeFailure = failure("overload", "too many concurrent TLS handshakes; dropped the oldest");
/// The client closed the connection before it completed the handshake. Port probes do this.
pub const HUNG_UP: HandshakeFailure =
    failure("hung_up", "the client closed the connection before the TLS handshake was complete");
const OTHER: HandshakeFailure = failure("other", "the client's TLS handshake is invalid");

/// Returns the TLS error inside an I/O error. `None` if the connection itself has failed.
fn rustls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref().and_then(|inner| inner.downcast_ref::<Error>())
}

/// Explains a handshake that failed on the server.
pub fn handshake_failure(error: &io::Error) -> HandshakeFailure {
    let Some(error) = rustls_error(error) else {
        return HUNG_UP;
    };

    match error {
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            failure("plain_text", "the client does not use TLS; configure it with https:// or --tls-ca")
        }
        Error::PeerIncompatible(_) => failure("version", "the client does not support TLS 1.3; upgrade it"),
        Error::NoApplicationProtocol => failure("protocol", "the client does not support the protocol of this port"),
        Error::NoCertificatesPresented => {
            failure("no_certificate", "the client presented no certificate; give it one signed by the CA in tls.ca")
        }
        Error::InvalidCertificate(error) => explain_client_certificate(error),
        Error::AlertReceived(alert) => explain_client_alert(*alert),
        _ => OTHER,
    }
}

/// Explains why this server has rejected a client's certificate.
fn explain_client_certificate(error: &CertificateError) -> HandshakeFailure {
    match error {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            failure("expired", "the client's certificate has expired; renew it, or correct the clock of this machine")
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => failure(
            "not_yet_valid",
            "the client's certificate is not valid yet; check the clocks of this machine and of the issuer",
        ),

        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            failure("wrong_authority", "the client's certificate is not signed by the authority in tls.ca")
        }
        CertificateError::ApplicationVerificationFailure => failure(
            "wrong_role",
            "the client's certificate lacks the name in tls.service_name, and this port accepts only the cluster's own \
             processes; connect to a router, or set tls.direct_clients",
        ),
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => failure(
            "wrong_purpose",
            "the client's certificate does not allow client authentication; reissue it with extended key usage \
             clientAuth",
        ),
        _ => failure("bad_certificate", "the client's certificate cannot be verified"),
    }
}

/// Explains the alert with which a client has rejected this server.
fn explain_client_alert(alert: AlertDescription) -> HandshakeFailure {
    match alert {
        AlertDescription::UnknownCA | AlertDescription::DecryptError => failure(
            "refused_by_caller",
            "the client does not trust this server's certificate; configure the client with the CA in tls.ca",
        ),
        AlertDescription::CertificateExpired => failure(
            "refused_by_caller",
            "the client rejected this server's certificate as expired; renew it, or correct the client's clock",
        ),
        AlertDescription::BadCertificate => failure(
            "refused_by_caller",
            "the client used a host name that is not in this server's certificate; reissue tls.cert with that \
             name",
        ),
        AlertDescription::AccessDenied => failure(
            "refused_by_caller",
            "the client's tls.service_name differs from this server's; set the same name everywhere",
        ),
        _ => failure("refused_by_caller", "the client rejected the connection; see its log"),
    }
}

/// Explains to the client why a connection failed, or why the server closed it without sending data.
pub fn not_connected(error: &io::Error) -> String {
    // Without a TLS error, the cause of a closed connection is unknown. List the possible ones.
    let Some(error) = rustls_error(error) else {
        return match error.kind() {
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => {
                format!(
                    "{error}; the server closed the connection: it stopped, does not use TLS, or rejected the \
                     client's certificate; see the server's log"
                )
            }
            _ => error.to_string(),
        };
    };

    // Either side can have rejected the other, or the server does not speak TLS 1.3.
    let advice = match error {
        Error::InvalidCertificate(error) => explain_server_certificate(error),
        Error::AlertReceived(alert) => explain_server_alert(*alert),
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "the server does not use TLS; connect without TLS, or configure TLS at the server"
        }
        Error::PeerIncompatible(_) => {
            "the server does not support TLS 1.3; check that the address is that of a Fulcrum server"
        }
        _ => "the server's TLS handshake is invalid; check that the address is that of a Fulcrum server",
    };
    format!("{advice} ({error})")
}

/// Explains why this client has rejected the server's certificate.
fn explain_server_certificate(error: &CertificateError) -> &'static str {
    match error {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "the server's certificate has expired; renew it, or correct the clock of this machine"
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "the server's certificate is not valid yet; check the clocks of this machine and of the issuer"
        }
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "the server's certificate is not signed by the given authority; set tls.ca or --tls-ca to the CA that \
             signed it"
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            "the server's certificate is valid for other names; connect to a name in the certificate, or set the \
             expected name (tls.server_name, --tls-server-name)"
        }
        CertificateError::ApplicationVerificationFailure => {
            "the server's certificate lacks the name in tls.service_name, so the server is not part of this cluster; \
             check the address, and set the same tls.service_name everywhere"
        }
        _ => "the server's certificate cannot be verified",
    }
}

/// Explains the alert with which the server has rejected this client.
fn explain_server_alert(alert: AlertDescription) -> &'static str {
    match alert {
        AlertDescription::CertificateRequired => {
            "the server requires a certificate; set a client certificate and its key (tls.cert and tls.key, or \
             --tls-cert and --tls-key)"
        }
        AlertDescription::UnknownCA | AlertDescription::DecryptError => {
            "the server does not trust the client's certificate; use one signed by the server's CA"
        }
        AlertDescription::CertificateExpired => {
            "the server rejected the client's certificate as expired or not valid yet; renew it, or correct the clocks"
        }
        AlertDescription::AccessDenied => {
            "the server accepts only the cluster's own processes; connect to a router, or set tls.direct_clients at \
             the server"
        }
        AlertDescription::UnsupportedCertificate => {
            "the client's certificate does not allow client authentication; reissue it with extended key usage \
             clientAuth"
        }
        AlertDescription::ProtocolVersion => "the server does not support this client's TLS version",
        _ => "the server rejected the connection; see its log",
    }
}

/// Explains why this process's own certificate is invalid. Other processes would reject the certificate for the same
/// reason.
pub fn own_certificate(error: &Error) -> String {
    let advice = match error {
        Error::InvalidCertificate(CertificateError::Expired | CertificateError::ExpiredContext { .. }) => {
            "the certificate has expired; renew it, or correct the clock of this machine"
        }
        Error::InvalidCertificate(CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. }) => {
            "the certificate is not valid yet; check the clocks of this machine and of the issuer"
        }
        Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
            "the certificate is not signed by the authority in tls.ca, or its file lacks an intermediate certificate; \
             other processes would reject it"
        }
        Error::InvalidCertificate(
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. },
        ) => {
            "the certificate does not allow both server and client authentication; reissue it with extended key \
             usages serverAuth and clientAuth"
        }
        _ => "the certificate cannot be used",
    };
    format!("{advice} ({error})")
}

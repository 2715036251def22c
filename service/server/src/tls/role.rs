//! Determines from a certificate whether the peer is one of the cluster's own processes or a client.
//!
//! The same authority can also sign client certificates, so the signature alone does not identify the cluster's own
//! processes. Their certificates must also contain the service name (`tls.service_name`) as a DNS name. This name has
//! no dots, so a wildcard such as `*.example.com` cannot match it. The check is mutual: an internal service checks the
//! connecting process, and the cluster's own processes check every server that they connect to.

use crate::listener::Retirement;
use crate::log_rate_limiter::LogRateLimiters;
use crate::pools::ClientConnection;
use fulcrum_api::config::{ConfigError, invalid};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use tonic::service::Interceptor;
use tonic::{Request, Status};

/// Role of the peer that opened a connection, according to its certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerRole {
    /// The connection is not encrypted, so the role is unknown.
    Unencrypted,
    /// The peer presented no certificate.
    Anonymous,
    /// The peer has a CA-signed certificate without the service name.
    Client,
    /// The peer has a CA-signed certificate with the service name. It is one of the cluster's own processes.
    Service,
}

/// Information about a connection, available in the extensions of each of its requests.
#[derive(Clone, Debug)]
pub struct ConnectionInfo {
    /// Address of the peer.
    pub peer: Option<SocketAddr>,
    /// Role of the peer.
    pub role: PeerRole,
    /// The connection's entry in the memory budget, if the port has one.
    pub client: Option<Arc<ClientConnection>>,
    /// When the connection ends.
    pub retirement: Retirement,
}

impl ConnectionInfo {
    /// Returns the retirement of the connection that carries `request`.
    #[must_use]
    pub fn retirement_of<T>(request: &Request<T>) -> Retirement {
        request.extensions().get::<Self>().map(|connection| connection.retirement.clone()).unwrap_or_default()
    }
}

/// An interceptor that rejects calls unless they come from the cluster's own processes. It protects internal services
/// that share a port with the client API. It allows all calls on unencrypted connections, also in a transition.
#[derive(Clone, Debug)]
pub struct OnlyServices {
    encrypted: bool,
    /// Rate limit for log lines about rejected calls.
    log_limiters: Arc<LogRateLimiters>,
}

impl OnlyServices {
    /// Creates the interceptor. `encrypted` is whether the port uses TLS.
    #[must_use]
    pub fn new(encrypted: bool) -> Self {
        Self { encrypted, log_limiters: Arc::default() }
    }
}

impl Interceptor for OnlyServices {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let from = request.extensions().get::<ConnectionInfo>();
        let is_allowed = from.is_some_and(|from| matches!(from.role, PeerRole::Service | PeerRole::Unencrypted));
        if self.encrypted && !is_allowed {
            if self.log_limiters.admits("not_for_clients").is_some() {
                let peer = from.and_then(|from| from.peer).map(|peer| peer.to_string());
                let peer = peer.unwrap_or_default();
                tracing::warn!(%peer, "rejected a client call to an internal service");
            }
            return Err(Status::permission_denied("this service accepts only the cluster's own processes"));
        }
        Ok(request)
    }
}

/// The DNS name that identifies the cluster's own processes.
#[derive(Clone, Debug)]
pub(super) struct RoleName(ServerName<'static>);

impl RoleName {
    /// Rejects service names that a wildcard in a certificate could match.
    pub(super) fn new(name: &str) -> Result<Self, ConfigError> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-';
        if name.is_empty() || !name.chars().all(is_allowed) {
            let reason = format!(
                "'{name}' is not a valid name; use only letters, digits and hyphens (a name with dots could match a \
                 wildcard certificate)"
            );
            return Err(invalid("tls.service_name", reason));
        }

        match ServerName::try_from(name.to_owned()) {
            Ok(name @ ServerName::DnsName(_)) => Ok(Self(name)),
            _ => Err(invalid("tls.service_name", format!("'{name}' is not a DNS name"))),
        }
    }

    /// Whether the certificate contains this name.
    pub(super) fn is_in(&self, certificate: &CertificateDer<'_>) -> bool {
        ParsedCertificate::try_from(certificate).is_ok_and(|parsed| verify_server_name(&parsed, &self.0).is_ok())
    }

    /// Returns `verified` if the certificate contains the service name, otherwise an error.
    fn require_in<T>(&self, certificate: &CertificateDer<'_>, verified: T) -> Result<T, Error> {
        if self.is_in(certificate) {
            Ok(verified)
        } else {
            Err(CertificateError::ApplicationVerificationFailure.into())
        }
    }

    /// Returns the role of a peer that presented these certificates. The certificates must already be verified.
    pub(super) fn role_of_peer(&self, certificates: Option<&[CertificateDer<'_>]>) -> PeerRole {
        match certificates.and_then(<[_]>::first) {
            None => PeerRole::Anonymous,
            Some(certificate) if self.is_in(certificate) => PeerRole::Service,
            Some(_) => PeerRole::Client,
        }
    }
}

impl fmt::Display for RoleName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.to_str())
    }
}

/// Accepts only CA-signed client certificates that contain the service name.
#[derive(Debug)]
pub(super) struct ServiceClientVerifier {
    pub(super) by_authority: Arc<dyn ClientCertVerifier>,
    pub(super) role: RoleName,
}

impl ClientCertVerifier for ServiceClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.by_authority.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.by_authority.verify_client_cert(certificate, intermediates, now)?;
        self.role.require_in(certificate, verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.by_authority.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.by_authority.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.by_authority.supported_verify_schemes()
    }
}

/// Accepts a server only if its CA-signed certificate contains the service name (`tls.service_name`). The usual host
/// name check also applies. The cluster's own processes use this verifier when they connect to each other.
#[derive(Debug)]
pub(super) struct ServiceServerVerifier {
    pub(super) by_authority: Arc<WebPkiServerVerifier>,
    pub(super) role: RoleName,
}

impl ServerCertVerifier for ServiceServerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified = self.by_authority.verify_server_cert(certificate, intermediates, name, ocsp, now)?;
        self.role.require_in(certificate, verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.by_authority.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.by_authority.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.by_authority.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use tracing::{Event, Subscriber};
    use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

    struct Lines(Arc<AtomicUsize>);

    impl<S: Subscriber> Layer<S> for Lines {
        fn on_event(&self, _: &Event<'_>, _: Context<'_, S>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    #[test]
    fn rejected_calls_to_internal_services_are_logged_at_a_limited_rate() {
        let lines = Arc::new(AtomicUsize::new(0));
        let log = tracing_subscriber::registry().with(Lines(lines.clone()));
        tracing::subscriber::with_default(log, || {
            let only_services = OnlyServices::new(true);
            for _ in 0..1_000 {
                only_services.clone().call(Request::new(())).unwrap_err();
            }
        });
        assert!((1..=20).contains(&lines.load(Ordering::SeqCst)), "{lines:?}");
    }
}

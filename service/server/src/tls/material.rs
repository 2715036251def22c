//! Creates the rustls configurations of a service from its CA, certificate and key files. Rejects files that other
//! processes would not accept.

use super::config::{ClientCertificates, TlsConfig};
use super::role::{RoleName, ServiceClientVerifier, ServiceServerVerifier};
use fulcrum_api::config::{ConfigError, invalid};
use fulcrum_api::tls::explain::own_certificate;
use fulcrum_api::tls::material::{
    CertificateAndKey, Contents, HTTP_2, VERSIONS, as_client, authorities, client_config, mismatch, provider, wall,
};
use rustls::client::WebPkiServerVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use std::sync::Arc;

const HTTP_1: &[u8] = b"http/1.1";

/// Purpose of a port. It determines which peers may connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// The client API. `tls.client_certificates` determines which certificates are required.
    Clients,
    /// For the cluster's own processes. With `tls.direct_clients`, clients with a CA-signed certificate may also
    /// connect.
    Services,
    /// Metrics and health probes, without client certificates.
    Metrics,
    /// The web console. It requires the same certificates as [`Port::Clients`], and uses HTTP/1.1.
    Console,
}

/// All TLS configurations of a service.
pub(super) struct Material {
    clients: Arc<ServerConfig>,
    services: Arc<ServerConfig>,
    metrics: Arc<ServerConfig>,
    console: Arc<ServerConfig>,
    /// For outgoing connections. The fields above are for incoming ones, one for each [`Port`].
    pub(super) client: Arc<ClientConfig>,
    /// Last second in which the service's certificate is valid, in seconds since the Unix epoch.
    pub(super) not_after: Option<u64>,
}

/// Last second in which a certificate in DER format is valid, in seconds since the Unix epoch.
fn not_after(certificate: &[u8]) -> Option<u64> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
    u64::try_from(certificate.validity().not_after.timestamp()).ok()
}

impl Material {
    /// Creates the configurations. Rejects a certificate that other processes would not accept.
    pub(super) fn of(config: &TlsConfig, role: &RoleName, contents: &Contents) -> Result<Self, ConfigError> {
        let roots = authorities(contents)?;
        let Some((cert, key)) = &contents.identity else {
            return Err(invalid("tls.cert", "a service needs a certificate; set tls.cert and tls.key"));
        };
        let identity = CertificateAndKey::of(cert, key)?;
        check_own_certificate(&roots, &identity, role)?;

        // Each port has its own rule for the certificates of its peers.
        let by_authority =
            || WebPkiClientVerifier::builder_with_provider(roots.clone(), provider()).clear_root_hint_subjects();
        let invalid_ca = |error: rustls::server::VerifierBuilderError| invalid("tls.ca", error.to_string());
        let required = by_authority().build().map_err(invalid_ca)?;
        let clients = match config.client_certificates {
            ClientCertificates::Required => Some(required.clone()),
            ClientCertificates::Optional => {
                let optional = by_authority().allow_unauthenticated();
                Some(optional.build().map_err(invalid_ca)?)
            }
            ClientCertificates::None => None,
        };
        let services: Arc<dyn ClientCertVerifier> = if config.direct_clients {
            required
        } else {
            Arc::new(ServiceClientVerifier { by_authority: required, role: role.clone() })
        };

        // Outgoing connections accept only the cluster's own processes.
        let servers = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider()).build();
        let servers = ServiceServerVerifier { by_authority: servers.map_err(invalid_ca)?, role: role.clone() };

        Ok(Self {
            console: server_config(&identity, clients.clone(), HTTP_1)?,
            clients: server_config(&identity, clients, HTTP_2)?,
            services: server_config(&identity, Some(services), HTTP_2)?,
            metrics: server_config(&identity, None, HTTP_1)?,
            not_after: identity.chain.first().and_then(|own| not_after(own)),
            client: client_config(roots, Some(&identity), Some(Arc::new(servers)))?,
        })
    }

    pub(super) fn server(&self, port: Port) -> Arc<ServerConfig> {
        match port {
            Port::Clients => self.clients.clone(),
            Port::Services => self.services.clone(),
            Port::Metrics => self.metrics.clone(),
            Port::Console => self.console.clone(),
        }
    }
}

/// Checks that a client that trusts `roots` would accept the certificate from a server. Ignores the host name.
fn verify_as_server(roots: &RootCertStore, identity: &CertificateAndKey) -> Result<(), rustls::Error> {
    let (own, intermediates) = identity.chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
    rustls::client::verify_server_cert_signed_by_trust_anchor(
        &ParsedCertificate::try_from(own)?,
        roots,
        intermediates,
        wall(),
        provider().signature_verification_algorithms.all,
    )
}

/// Checks that the certificate is valid for both server and client authentication, because a service both accepts and
/// opens connections. Without this check, each peer would reject a bad certificate separately, and the cause would be
/// hard to find.
fn check_own_certificate(
    roots: &Arc<RootCertStore>,
    identity: &CertificateAndKey,
    role: &RoleName,
) -> Result<(), ConfigError> {
    let verified = as_client(roots, identity).and_then(|()| verify_as_server(roots, identity));
    verified.map_err(|error| invalid("tls.cert", own_certificate(&error)))?;
    if identity.chain.first().is_some_and(|own| role.is_in(own)) {
        Ok(())
    } else {
        let reason = format!(
            "the certificate lacks the DNS name '{role}', which identifies the cluster's own processes; issue it \
                 with that name, or set tls.service_name"
        );
        Err(invalid("tls.cert", reason))
    }
}

/// Creates the configuration of one port. `clients` checks the certificates of clients. With `None`, the port requests
/// none.
fn server_config(
    identity: &CertificateAndKey,
    clients: Option<Arc<dyn ClientCertVerifier>>,
    protocol: &[u8],
) -> Result<Arc<ServerConfig>, ConfigError> {
    let (chain, key) = identity.pair();
    let builder = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&VERSIONS)
        .map_err(|error| invalid("tls", error.to_string()))?;
    let builder = match clients {
        Some(verifier) => builder.with_client_cert_verifier(verifier),
        None => builder.with_no_client_auth(),
    };

    let mut config = builder.with_single_cert(chain, key).map_err(|error| mismatch(&error))?;
    config.alpn_protocols = vec![protocol.to_vec()];
    // Turn session resumption off, so that each connection has a full handshake with the current certificates.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

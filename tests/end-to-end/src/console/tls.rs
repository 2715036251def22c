//! The console of an encrypted router is encrypted, and requires the same client certificates.

use super::support;
use fulcrum_api::sockets;
use fulcrum_api::tls::material;
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions};
use fulcrum_server::tls::TlsConfig;
use fulcrum_test_support::async_http::{self, Request};
use fulcrum_test_support::certificates::{Authority, Holds};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::error::Elapsed;
use tokio_rustls::TlsConnector;

/// Returns whether the server answers a request for the page with 200.
async fn serves_page(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> bool {
    match async_http::send_over(stream, Request::get("/").header("host", "localhost"), "").await {
        Ok(response) => response.status == 200,
        Err(error) => {
            assert!(!error.is::<Elapsed>(), "{error}");
            false
        }
    }
}

#[fulcrum_sim_hosts::test]
async fn an_encrypted_console_serves_only_clients_with_a_certificate() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new(folder.path());
    let own = authority.sign("router", &["fulcrum-service", "127.0.0.1"], Holds::Now);
    let (ca, cert, key) = (Some(authority.file()), Some(own.certificate.clone()), Some(own.key.clone()));
    let tls = TlsConfig { ca, cert, key, ..TlsConfig::default() };
    let options = LocalClusterOptions { nodes: 1, tls, ..LocalClusterOptions::default() };
    let cluster = LocalCluster::start(options).await.unwrap();
    let console = support::console(&cluster, |_| {}).await;
    assert!(console.url().starts_with("https://"));

    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(authority.file()).unwrap()).unwrap();
    let builder = ClientConfig::builder_with_provider(material::provider());
    let builder = builder.with_safe_default_protocol_versions().unwrap();
    let builder = builder.with_root_certificates(roots);
    let connect = async || sockets::connect(console.address()).await.unwrap();
    let serves = async |mut config: ClientConfig| {
        // Browsers offer these protocols.
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        let connector = TlsConnector::from(Arc::new(config));
        match connector.connect("127.0.0.1".try_into().unwrap(), connect().await).await {
            Ok(stream) => serves_page(stream).await,
            Err(_) => false,
        }
    };
    let chain = vec![CertificateDer::from_pem_file(own.certificate).unwrap()];
    let key = PrivateKeyDer::from_pem_file(own.key).unwrap();
    assert!(serves(builder.clone().with_client_auth_cert(chain, key).unwrap()).await);
    assert!(!serves(builder.with_no_client_auth()).await);
    assert!(!serves_page(connect().await).await);
}

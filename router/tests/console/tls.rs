//! The console of an encrypted router is encrypted, and requires the same client certificates.

use crate::support::{self, TIMEOUT};
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions};
use fulcrum_server::tls::TlsConfig;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::pki_types::PrivateKeyDer;
use rustls::{ClientConfig, RootCertStore};
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// Returns whether the server answers a request for the page with 200.
async fn serves_page(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> bool {
    let mut status = [0; 12];
    let exchange = async {
        stream.write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n").await?;
        stream.flush().await?;
        stream.read_exact(&mut status).await
    };
    tokio::time::timeout(TIMEOUT, exchange).await.unwrap().is_ok() && status == *b"HTTP/1.1 200"
}

#[tokio::test]
async fn an_encrypted_console_serves_only_clients_with_a_certificate() {
    let (authority_key, key) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "test authority");
    let authority = params.self_signed(&authority_key).unwrap();
    let names = CertificateParams::new(["fulcrum-service", "127.0.0.1"].map(str::to_owned)).unwrap();
    let certificate = names.signed_by(&key, &Issuer::new(params, authority_key)).unwrap();

    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str, pem: String| {
        std::fs::write(folder.path().join(name), pem).unwrap();
        Some(folder.path().join(name))
    };
    let options = LocalClusterOptions {
        nodes: 1,
        tls: TlsConfig {
            ca: file("ca", authority.pem()),
            cert: file("cert", certificate.pem()),
            key: file("key", key.serialize_pem()),
            ..TlsConfig::default()
        },
        ..LocalClusterOptions::default()
    };
    let cluster = LocalCluster::start(options).await.unwrap();
    let console = support::console(&cluster, |_| {}).await;
    assert!(console.url().starts_with("https://"));

    let mut roots = RootCertStore::empty();
    roots.add(authority.der().clone()).unwrap();
    let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().unwrap();
    let builder = builder.with_root_certificates(roots);
    let connect = async || TcpStream::connect(console.address()).await.unwrap();
    let serves = async |mut config: ClientConfig| {
        // Browsers offer these protocols.
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        let connector = TlsConnector::from(Arc::new(config));
        match connector.connect("127.0.0.1".try_into().unwrap(), connect().await).await {
            Ok(stream) => serves_page(stream).await,
            Err(_) => false,
        }
    };
    let (chain, key) = (vec![certificate.der().clone()], PrivateKeyDer::Pkcs8(key.serialize_der().into()));
    assert!(serves(builder.clone().with_client_auth_cert(chain, key).unwrap()).await);
    assert!(!serves(builder.with_no_client_auth()).await);
    assert!(!serves_page(connect().await).await);
}

//! Opens TLS connections without a gRPC client, so that a test sees exactly what an unauthenticated caller sees.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme, SupportedProtocolVersion};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use fulcrum_api::tls::material;
use fulcrum_test_support::certificates::Signed;

const TIMEOUT: Duration = Duration::from_secs(20);
/// The start of an HTTP/2 connection by a client: the preface and empty settings.
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const PING: &[u8] = b"\0\0\x08\x06\0\0\0\0\0";
const ALERT: u8 = 0x15;

/// A certificate verifier that accepts any server certificate, because the tests check only how servers treat their
/// callers.
#[derive(Debug)]
struct Credulous;

impl ServerCertVerifier for Credulous {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let provider = material::provider();
        provider.signature_verification_algorithms.supported_schemes()
    }
}

/// A connection after the TLS handshake and the server's first HTTP/2 frame.
pub struct TlsConnection {
    stream: TlsStream<TcpStream>,
    pings: u64,
}

/// Connects to a server by TLS and HTTP/2. The error is what a rejected caller sees.
pub async fn handshake(
    address: &str,
    identity: Option<&Signed>,
    version: &'static SupportedProtocolVersion,
) -> Result<TlsConnection, std::io::Error> {
    let provider = material::provider();
    let builder = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[version])
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Credulous));
    let mut config = match identity {
        Some(signed) => {
            let chain = CertificateDer::pem_file_iter(&signed.certificate).unwrap();
            let key = PrivateKeyDer::from_pem_file(&signed.key).unwrap();
            builder.with_client_auth_cert(chain.map(Result::unwrap).collect(), key).unwrap()
        }
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    let tls_connection = async {
        let stream = TcpStream::connect(address).await?;
        let name = ServerName::try_from("127.0.0.1").unwrap();
        let mut stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;
        stream.write_all(PREFACE).await?;
        stream.flush().await?;
        // A server that accepts the caller sends an HTTP/2 `SETTINGS` frame. Otherwise it sends a TLS alert.
        let mut first = [0; 9];
        stream.read_exact(&mut first).await?;
        Ok(TlsConnection { stream, pings: 0 })
    };
    tokio::time::timeout(TIMEOUT, tls_connection).await.expect("the handshake timed out")
}

impl TlsConnection {
    /// The server's certificate.
    pub fn shown(&self) -> Vec<u8> {
        let shown = self.stream.get_ref().1.peer_certificates().unwrap();
        shown[0].to_vec()
    }

    /// Returns whether the server answers a ping on this connection.
    pub async fn is_alive(&mut self) -> bool {
        self.pings += 1;
        let ping = [PING, &self.pings.to_be_bytes()].concat();
        let pong = [b"\0\0\x08\x06\x01\0\0\0\0", self.pings.to_be_bytes().as_slice()].concat();
        let asked = async {
            self.stream.write_all(&ping).await.ok()?;
            self.stream.flush().await.ok()?;
            let mut said = Vec::new();
            while !said.windows(pong.len()).any(|part| part == pong) {
                self.stream.read_buf(&mut said).await.ok().filter(|read| *read > 0)?;
            }
            Some(())
        };
        matches!(tokio::time::timeout(TIMEOUT, asked).await, Ok(Some(())))
    }
}

/// Sends the bytes in `said` without TLS. Checks that the server closes the connection, and that it sends nothing
/// before that except an optional TLS alert.
pub async fn is_closed_by_server(address: &str, said: &[u8]) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(said).await.unwrap();
    let mut answer = Vec::new();
    let end = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut answer)).await;
    // Ignore read errors: a connection reset also counts as a closed connection.
    let _ = end.expect("the server did not close the connection");
    let is_alert = |answer: &[u8]| answer.len() == 7 && answer[0] == ALERT;
    assert!(answer.is_empty() || is_alert(&answer), "the server sent more than an alert: {answer:?}");
}

/// Returns the `ClientHello` record of a TLS 1.1 client.
pub fn old_handshake() -> Vec<u8> {
    let mut hello = vec![3, 2];
    hello.extend([7; 32]);
    // No session id, two TLS 1.1 cipher suites, no compression.
    hello.extend([0, 0, 4, 0, 0x2f, 0, 0x35, 1, 0]);
    let length = u8::try_from(hello.len()).unwrap();
    let mut record = vec![22, 3, 1, 0, length + 4, 1, 0, 0, length];
    record.extend(hello);
    record
}

//! The HTTP client of `object_store`, built from the hyper and rustls that gRPC already uses.

use http_body_util::{BodyExt, Limited};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::{Client, connect};
use hyper_util::rt::TokioExecutor;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse, HttpService,
};
use object_store::{ClientConfigKey, ClientOptions};
use rustls::{ClientConfig, RootCertStore};
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;
use std::{io, iter};

/// Time limit of one attempt. A data file therefore needs about 300 kB/s.
const ATTEMPT_WITHIN: Duration = Duration::from_secs(30);
/// Maximum size of a response. Readers request less, even of a manifest.
const RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;

type AnyError = Box<dyn Error + Send + Sync>;

/// Creates the clients for the object storage and for the services that issue its credentials.
#[derive(Debug)]
pub(super) struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let tls = tls().map_err(|error| object_store::Error::Generic { store: "S3", source: error.into() })?;
        let mut tcp = connect::HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        let connector = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http1();
        let allowed = options.get_config_value(&ClientConfigKey::AllowHttp).unwrap_or_default().to_lowercase();
        Ok(HttpClient::new(Service {
            client: Client::builder(TokioExecutor::new()).build(connector.wrap_connector(tcp)),
            allows_http: ["true", "1", "yes", "on"].contains(&allowed.as_str()),
        }))
    }
}

/// Trusts the certificate authorities of the system, or those in `SSL_CERT_FILE`. Plain HTTP needs none.
fn tls() -> Result<ClientConfig, rustls::Error> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    Ok(config.with_safe_default_protocol_versions()?.with_root_certificates(roots).with_no_client_auth())
}

#[derive(Debug)]
struct Service {
    client: Client<HttpsConnector<connect::HttpConnector>, HttpRequestBody>,
    allows_http: bool,
}

impl Service {
    /// Receives the whole response, so that the time limit and the retries also cover its body.
    async fn exchange(&self, request: HttpRequest) -> Result<HttpResponse, AnyError> {
        let (head, body) = self.client.request(request).await?.into_parts();
        let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await?.to_bytes();
        Ok(HttpResponse::from_parts(head, body.into()))
    }
}

#[async_trait::async_trait]
impl HttpService for Service {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let refusal = match request.uri().scheme_str() {
            Some("https") => None,
            Some("http") if self.allows_http => None,
            _ => Some("use an https:// endpoint, or an http:// endpoint with AWS_ALLOW_HTTP=true"),
        };
        if let Some(reason) = refusal {
            return Err(failure(HttpErrorKind::InvalidRequest, reason));
        }
        // `object_store` repeats every request after the kind `Request`. That is safe, because a backup writes each
        // object with only one content.
        match tokio::time::timeout(ATTEMPT_WITHIN, self.exchange(request)).await {
            Ok(response) => response.map_err(|error| classify(&*error)),
            Err(_) => Err(failure(HttpErrorKind::Request, format!("no response within {ATTEMPT_WITHIN:?}"))),
        }
    }
}

fn failure(kind: HttpErrorKind, reason: impl Into<AnyError>) -> HttpError {
    HttpError::new(kind, io::Error::other(reason))
}

/// Describes an error with all its causes. Only a rejected certificate is permanent.
fn classify(error: &(dyn Error + 'static)) -> HttpError {
    let causes = || iter::successors(Some(error), |error| cause_of(*error));
    let mut texts: Vec<String> = causes().map(ToString::to_string).collect();
    texts.dedup();
    let reason = texts.join(": ");
    if causes().any(|cause| matches!(cause.downcast_ref(), Some(rustls::Error::InvalidCertificate(_)))) {
        let remedy = "install the package ca-certificates, or set SSL_CERT_FILE to the file of the server's authority";
        return failure(HttpErrorKind::InvalidRequest, format!("{reason}; {remedy}"));
    }
    failure(HttpErrorKind::Request, reason)
}

/// Like [`Error::source`], which skips the error inside an I/O error.
fn cause_of<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a (dyn Error + 'static)> {
    match error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
        Some(inner) => Some(inner),
        None => error.source(),
    }
}

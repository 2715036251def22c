//! Decides which failed requests to the object storage are retried.
//!
//! `object_store` retries a request according to the kind of its error. This module corrects three kinds:
//!
//! | failure | the library's rule | the rule for backups |
//! | --- | --- | --- |
//! | untrusted certificate | retry, like any failure to connect | fail at once |
//! | timeout or reset | retry reads and puts, but no deletes | always retry |
//! | `RequestTimeout`, with status 400 | fail at once | retry |
//!
//! Every request is safe to repeat: a put has the same content again, and deleting a missing object succeeds.
//!
//! The library also rejects a valid response to a range request. [`mark_as_range`] prevents that failure.

use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use reqwest::StatusCode;
use reqwest::header::{CONTENT_LENGTH, CONTENT_RANGE, HeaderValue, RANGE};
use std::error::Error;

/// A kind of error that `object_store` never retries.
const NEVER_RETRIED: HttpErrorKind = HttpErrorKind::InvalidRequest;
/// A kind of error that `object_store` retries for every HTTP method.
const ALWAYS_RETRIED: HttpErrorKind = HttpErrorKind::Request;

/// Creates the default HTTP client of `object_store`, and applies [`reclassify`] to its errors.
#[derive(Debug)]
pub(super) struct ReclassifyingConnector;

impl HttpConnector for ReclassifyingConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = ReqwestConnector::default().connect(options)?;
        Ok(HttpClient::new(ReclassifyingClient(client)))
    }
}

#[derive(Debug)]
struct ReclassifyingClient(HttpClient);

#[async_trait::async_trait]
impl HttpService for ReclassifyingClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let wants_range = request.headers().contains_key(RANGE);
        let mut response = self.0.execute(request).await.map_err(reclassify)?;
        if wants_range && response.status() == StatusCode::OK {
            mark_as_range(&mut response);
        }
        if response.status() == StatusCode::BAD_REQUEST {
            return mark_timeout(response).await;
        }
        Ok(response)
    }
}

/// Gives status 408 to Amazon's response to an upload that has stalled.
async fn mark_timeout(response: HttpResponse) -> Result<HttpResponse, HttpError> {
    let (mut head, body) = response.into_parts();
    let body = body.bytes().await.map_err(reclassify)?;
    if String::from_utf8_lossy(&body).contains("<Code>RequestTimeout</Code>") {
        head.status = StatusCode::REQUEST_TIMEOUT;
    }
    Ok(HttpResponse::from_parts(head, body.into()))
}

/// Gives status 206 to the response to a range request. Some servers, such as rclone, answer with status 200. The
/// library still checks that the response has the requested range.
fn mark_as_range(response: &mut HttpResponse) {
    let Some(whole) = whole_range(response) else { return };
    response.headers_mut().entry(CONTENT_RANGE).or_insert(whole);
    *response.status_mut() = StatusCode::PARTIAL_CONTENT;
}

/// Returns the `Content-Range` which says that the body of a response is the whole object.
fn whole_range(response: &HttpResponse) -> Option<HeaderValue> {
    let size: u64 = response.headers().get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()?;
    let last = size.checked_sub(1)?;
    HeaderValue::from_str(&format!("bytes 0-{last}/{size}")).ok()
}

fn reclassify(error: HttpError) -> HttpError {
    let cause = root_cause(&error);
    if is_certificate_problem(&cause) {
        return HttpError::new_boxed(NEVER_RETRIED, cause.into());
    }
    match error.kind() {
        HttpErrorKind::Timeout | HttpErrorKind::Interrupted => HttpError::new_boxed(ALWAYS_RETRIED, cause.into()),
        _ => error,
    }
}

/// Returns the message of the innermost source of an error.
pub(super) fn root_cause(mut error: &dyn Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

/// Whether a [`root_cause`] says that the server's certificate cannot be trusted. No error kind shows that.
pub(super) fn is_certificate_problem(cause: &str) -> bool {
    cause.contains("invalid peer certificate") || cause.contains("No CA certificates")
}

#[cfg(test)]
mod tests {
    use super::*;
    use object_store::ObjectStoreExt;
    use object_store::path::Path;
    use std::io::{self, BufRead, BufReader, Write};
    use std::net::TcpListener;

    #[test]
    fn only_an_untrusted_certificate_ends_the_retries() {
        let kind_of = |kind, cause: io::Error| reclassify(HttpError::new(kind, cause)).kind();
        let untrusted = rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer);
        assert_eq!(kind_of(HttpErrorKind::Connect, io::Error::other(untrusted)), NEVER_RETRIED);
        assert_eq!(kind_of(HttpErrorKind::Connect, io::ErrorKind::ConnectionRefused.into()), HttpErrorKind::Connect);
        assert_eq!(kind_of(HttpErrorKind::Timeout, io::ErrorKind::TimedOut.into()), ALWAYS_RETRIED);
    }

    #[tokio::test]
    async fn a_delete_is_retried_after_a_reset() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let store = crate::backup::s3::tests::client_of(&listener);
        std::thread::spawn(move || {
            // Closing a socket with unread data resets the connection.
            let (first, _) = listener.accept().unwrap();
            first.peek(&mut [0]).unwrap();
            drop(first);

            let (mut second, _) = listener.accept().unwrap();
            assert!(BufReader::new(&second).lines().any(|line| line.unwrap().is_empty()));
            let body = "<DeleteResult><Deleted><Key>object</Key></Deleted></DeleteResult>";
            write!(second, "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len()).unwrap();
            // Read the body of the request, so that this connection is not reset.
            let _ = io::copy(&mut second, &mut io::sink());
        });

        store.delete(&Path::from("object")).await.unwrap();
    }
}

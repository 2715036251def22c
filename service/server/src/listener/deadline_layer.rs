//! Returns a typed error for calls that miss their deadline.
//!
//! # Guarantees
//! A call with a `grpc-timeout` gets a response by its deadline. A late read fails with `DEADLINE_EXCEEDED`, as does
//! any call that arrived after its deadline. Any other late call fails with `UNKNOWN`, because the service may already
//! have forwarded it.
//!
//! # Implementation
//! Services normally enforce the deadline themselves ([`timeout::in_time`]). This layer handles responses that are
//! still late, for example on an overloaded machine. tonic's own timeout would end such a call as `CANCELLED` without
//! details, and no outer layer can change that status. This layer therefore sits directly inside tonic's timeout. It
//! needs no timer of its own, because tonic polls this layer once more when tonic's timer fires. This layer's deadline
//! is slightly earlier than tonic's, so the layer returns its own error in that poll.
//!
//! # Limitations
//! After the response headers, a stream has no deadline. tonic does not limit it either.

use fulcrum_api::wire::status::error_to_status;
use fulcrum_api::wire::timeout;
use fulcrum_types::RequestError;
use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::Service;

/// The gRPC methods that change nothing. A late call to one of them fails with `DEADLINE_EXCEEDED`. A late call to any
/// other method has an unknown outcome. `Transactions/GetOutcome` is not listed, because its `settle` option aborts the
/// transaction.
const READS: &[&str] = &[
    "/fulcrum.v1.Kv/OpenSession",
    "/fulcrum.v1.Kv/Get",
    "/fulcrum.v1.Kv/BatchGet",
    "/fulcrum.v1.Kv/Scan",
    "/fulcrum.v1.Kv/Watch",
    "/fulcrum.v1.Kv/Mirror",
    "/fulcrum.v1.Kv/GetOutcome",
    "/fulcrum.v1.Kv/BeginSnapshot",
    "/fulcrum.v1.Kv/KeepSnapshot",
    "/fulcrum.v1.Kv/EndSnapshot",
    "/fulcrum.v1.Transactions/Read",
    "/fulcrum.v1.Transactions/ListInDoubt",
    "/fulcrum.v1.Admin/ListKeyspaces",
    "/fulcrum.v1.Admin/GetKeyspace",
    "/fulcrum.v1.Admin/Status",
    "/fulcrum.v1.Admin/Advise",
    "/fulcrum.v1.Admin/WatchMap",
    "/fulcrum.v1.Admin/FailoverReport",
    "/fulcrum.v1.Admin/ListTokens",
    "/fulcrum.v1.Backup/Read",
    "/fulcrum.internal.v1.Shard/NodeStatus",
    "/fulcrum.internal.v1.Shard/Probe",
    "/fulcrum.internal.v1.Shard/Measure",
    "/fulcrum.internal.v1.Shard/Staleness",
    "/fulcrum.internal.v1.Shard/Certificates",
];

/// A layer around the services of a port that returns a typed error if a call misses its deadline.
#[derive(Clone, Debug)]
pub struct DeadlineLayer<S> {
    inner: S,
}

impl<S> DeadlineLayer<S> {
    /// Wraps `inner`.
    pub fn new(inner: S) -> Self {
        Self { inner }
    }
}

impl<S> Service<http::Request<Body>> for DeadlineLayer<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S::Future: Unpin,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = DeadlineFuture<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let time = timeout::in_headers(request.headers());
        DeadlineFuture {
            deadline: time.and_then(|time| Instant::now().checked_add(time)),
            late_error: late_error_for(request.uri().path()),
            // The call has not started yet: the inner future does nothing until it is first polled.
            has_started: false,
            inner: self.inner.call(request),
        }
    }
}

/// The error for a call to `path` that was not answered in time.
fn late_error_for(path: &str) -> fn() -> RequestError {
    if READS.contains(&path) {
        return || RequestError::DeadlineExceeded;
    }
    || RequestError::Unknown { reason: "the deadline passed before the service responded".into() }
}

/// The response future of `DeadlineLayer`. It returns a typed error if it is polled after the call's deadline.
pub struct DeadlineFuture<F> {
    inner: F,
    deadline: Option<Instant>,
    /// Creates the error for a call that has begun and misses its deadline.
    late_error: fn() -> RequestError,
    /// Whether the service has seen the call. Until then, the call was certainly not applied.
    has_started: bool,
}

impl<F> DeadlineFuture<F> {
    fn is_late(&self) -> bool {
        self.deadline.is_some_and(|deadline| Instant::now() >= deadline)
    }
}

fn error_response(error: &RequestError) -> Poll<Result<http::Response<Body>, Infallible>> {
    Poll::Ready(Ok(error_to_status(error).into_http()))
}

impl<F> Future for DeadlineFuture<F>
where
    F: Future<Output = Result<http::Response<Body>, Infallible>> + Unpin,
{
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        if !self.has_started && self.is_late() {
            return error_response(&RequestError::DeadlineExceeded);
        }

        self.has_started = true;
        if let Poll::Ready(answered) = Pin::new(&mut self.inner).poll(context) {
            return Poll::Ready(answered);
        }
        if self.is_late() {
            return error_response(&(self.late_error)());
        }
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_api::task;
    use fulcrum_api::wire::DESCRIPTORS;
    use fulcrum_api::wire::status::error_from_status;
    use http::{HeaderMap, HeaderName, HeaderValue};
    use prost::Message;
    use std::collections::BTreeSet;
    use std::net::SocketAddr;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};
    use tokio_stream::wrappers::TcpListenerStream;
    use tonic::server::NamedService;
    use tonic::service::Routes;
    use tonic::transport::Server;
    use tonic::{Code, Status};

    /// A fake service that never responds.
    #[derive(Clone)]
    struct Silent;

    impl NamedService for Silent {
        const NAME: &'static str = "fulcrum.v1.Kv";
    }

    impl Service<http::Request<Body>> for Silent {
        type Response = http::Response<Body>;
        type Error = Infallible;
        type Future = std::future::Pending<Result<http::Response<Body>, Infallible>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, _: http::Request<Body>) -> Self::Future {
            std::future::pending()
        }
    }

    /// Starts a server for `services` and returns its address. The server also accepts HTTP/1, so that the test can use
    /// a plain client that does not enforce the timeout itself.
    async fn serve<S>(services: S) -> SocketAddr
    where
        S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
        S: Clone + Send + 'static,
        S::Future: Send,
    {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = Server::builder().accept_http1(true);
        task::spawn(async move { server.serve_with_incoming(services, TcpListenerStream::new(listener)).await });
        address
    }

    /// Calls `method` with the timeout `time` and returns the status of the response.
    async fn reported(address: SocketAddr, method: &str, time: &str) -> Status {
        let mut socket = TcpStream::connect(address).await.unwrap();
        let request = format!(
            "POST /fulcrum.v1.Kv/{method} HTTP/1.1\r\nhost: test\r\ncontent-type: application/grpc\r\n\
             grpc-timeout: {time}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
        );
        socket.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        socket.read_to_string(&mut answer).await.unwrap();
        let lines = answer.lines().skip(1).map_while(|line| line.split_once(": "));
        let headers: HeaderMap = lines
            .map(|(name, value)| {
                let name: HeaderName = name.parse().unwrap();
                (name, HeaderValue::from_str(value).unwrap())
            })
            .collect();
        Status::from_header_map(&headers).unwrap()
    }

    #[tokio::test]
    async fn late_calls_get_a_typed_error_instead_of_the_one_of_tonic() {
        let plain = serve(Routes::new(Silent)).await;
        let status = reported(plain, "Get", "20m").await;
        assert!(status.code() == Code::Cancelled && status.details().is_empty(), "{status:?}");

        let address = serve(DeadlineLayer::new(Routes::new(Silent))).await;
        for _ in 0..20 {
            let read = reported(address, "Get", "20m").await;
            assert_eq!(read.code(), Code::DeadlineExceeded);
            assert_eq!(error_from_status(&read), RequestError::DeadlineExceeded);
            let write = reported(address, "Put", "20m").await;
            assert_eq!(write.code(), Code::Unknown);
            let error = error_from_status(&write);
            assert!(matches!(&error, RequestError::Unknown { reason } if reason.contains("deadline")), "{error:?}");
            assert!(!write.details().is_empty());
        }
    }

    #[tokio::test]
    async fn a_write_that_arrives_after_its_deadline_is_not_applied() {
        let address = serve(DeadlineLayer::new(Routes::new(Silent))).await;
        for _ in 0..20 {
            let write = reported(address, "Put", "1n").await;
            assert_eq!(error_from_status(&write), RequestError::DeadlineExceeded);
        }
    }

    #[test]
    fn all_listed_reads_exist_in_the_api() {
        let described = prost_types::FileDescriptorSet::decode(DESCRIPTORS).unwrap();
        let mut calls = BTreeSet::new();
        for file in &described.file {
            for service in &file.service {
                let methods = service.method.iter().map(|method| method.name());
                calls.extend(methods.map(|method| format!("/{}.{}/{method}", file.package(), service.name())));
            }
        }
        for read in READS {
            assert!(calls.contains(*read), "{read}");
        }
        assert_eq!(late_error_for("/fulcrum.v1.Transactions/GetOutcome")().code(), "UNKNOWN");
    }
}

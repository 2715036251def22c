//! The authentication layer of a service. It authenticates each call before the service receives it, and ends calls and
//! streams when their token becomes invalid.
//!
//! Each gRPC service is wrapped in its own check. The server setup code therefore shows which services are
//! unauthenticated: only health checks and reflection.

use super::ClientMeter;
use super::caller::Caller;
use super::guard::{Credentials, Guard};
use crate::tls::ConnectionInfo;
use bytes::Bytes;
use fulcrum_api::wire::status::error_to_status;
use fulcrum_types::RequestError;
use http::HeaderMap;
use http::header::AUTHORIZATION;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use std::convert::Infallible;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::server::NamedService;

/// Wraps a gRPC service and authenticates each call before passing it on.
#[derive(Clone)]
pub struct AuthenticationCheck<S> {
    inner: S,
    guard: Arc<Guard>,
    accepts: AcceptedCallers,
    meter: Option<Arc<ClientMeter>>,
}

#[derive(Clone, Copy, Debug)]
enum AcceptedCallers {
    Clients,
    Services,
}

impl<S> AuthenticationCheck<S> {
    /// Accepts clients with a valid token.
    pub fn for_clients(guard: &Arc<Guard>, inner: S) -> Self {
        Self { inner, guard: guard.clone(), accepts: AcceptedCallers::Clients, meter: None }
    }

    /// Accepts only other services of the cluster.
    pub fn for_services(guard: &Arc<Guard>, inner: S) -> Self {
        Self { inner, guard: guard.clone(), accepts: AcceptedCallers::Services, meter: None }
    }

    /// Counts the requests of the accepted clients in `meter`.
    #[must_use]
    pub fn metered(self, meter: &Arc<ClientMeter>) -> Self {
        Self { meter: Some(meter.clone()), ..self }
    }

    fn authenticate(&self, request: &http::Request<Body>) -> Result<Caller, RequestError> {
        let credentials = Credentials {
            authorization: request.headers().get(AUTHORIZATION).map(|value| value.as_bytes()),
            peer: peer(request.extensions()),
            path: request.uri().path(),
        };
        let mut caller = match self.accepts {
            AcceptedCallers::Clients => self.guard.client(&credentials)?,
            AcceptedCallers::Services => self.guard.service(&credentials).map(|()| Caller::anyone())?,
        };
        if let Some((meter, peer)) = self.meter.clone().zip(credentials.peer) {
            caller.set_meter(meter, peer.ip());
        }
        Ok(caller)
    }
}

/// Address of the client, if the connection provides it.
fn peer(extensions: &http::Extensions) -> Option<SocketAddr> {
    extensions.get::<ConnectionInfo>()?.peer
}

impl<S: NamedService> NamedService for AuthenticationCheck<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<http::Request<Body>> for AuthenticationCheck<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S::Future: Unpin,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let caller = match self.authenticate(&request) {
            Ok(caller) => caller,
            Err(error) => return ResponseFuture::Rejected(Some(error_to_status(&error).into_http())),
        };

        // The inner service does not need the token.
        request.headers_mut().remove(AUTHORIZATION);
        request.extensions_mut().insert(caller.clone());

        // If the token can become invalid, the request body ends then.
        if let Some(cancellation) = caller.cancellation() {
            request = request
                .map(|body| Body::new(AuthorizedBody::new(body, Side::Request, caller.clone(), cancellation.clone())));
        }
        ResponseFuture::Served(self.inner.call(request), caller)
    }
}

/// The response future of a call that went through the authentication check.
pub enum ResponseFuture<F> {
    /// The call was rejected. Holds the error response until the future returns it.
    Rejected(Option<http::Response<Body>>),
    /// Accepted and passed to the inner service.
    Served(F, Caller),
}

impl<F> Future for ResponseFuture<F>
where
    F: Future<Output = Result<http::Response<Body>, Infallible>> + Unpin,
{
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        match &mut *self {
            ResponseFuture::Rejected(response) => Poll::Ready(Ok(response.take().unwrap_or_default())),
            ResponseFuture::Served(serving, caller) => {
                let served = ready!(Pin::new(serving).poll(context));
                let Some(cancellation) = caller.cancellation().cloned() else {
                    return Poll::Ready(served);
                };
                let caller = caller.clone();
                Poll::Ready(served.map(|response| {
                    response.map(|body| Body::new(AuthorizedBody::new(body, Side::Response, caller, cancellation)))
                }))
            }
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Request,
    Response,
}

/// Wraps the request or response body of a call, and ends the body when the caller's token becomes invalid. The request
/// body needs this wrapper too, because a service keeps reading a request stream even after the response has ended.
struct AuthorizedBody {
    /// The wrapped body. `None` once the body has ended.
    inner: Option<Body>,
    side: Side,
    caller: Caller,
    cancellation: CancellationToken,
    /// A future that completes when the token becomes invalid. It is created lazily, when the inner body first has no
    /// data ready, so most calls never allocate it.
    waiting: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
}

impl AuthorizedBody {
    fn new(inner: Body, side: Side, caller: Caller, cancellation: CancellationToken) -> Self {
        Self { inner: Some(inner), side, caller, cancellation, waiting: None }
    }

    /// Ends the body with the token's error. A response carries it in its trailers.
    fn end_with_error(&mut self) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.inner = None;
        let status = error_to_status(&self.caller.end_error());
        if self.side == Side::Request {
            return Poll::Ready(Some(Err(status)));
        }
        let mut trailers = HeaderMap::new();
        Poll::Ready(Some(status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))))
    }
}

impl HttpBody for AuthorizedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        let Some(inner) = &mut this.inner else {
            return Poll::Ready(None);
        };
        if this.cancellation.is_cancelled() {
            return this.end_with_error();
        }

        if let Poll::Ready(frame) = Pin::new(inner).poll_frame(context) {
            return Poll::Ready(frame);
        }

        // No data is ready. Wake up also when the token becomes invalid, because a stream can be idle for long.
        let cancellation = &this.cancellation;
        let waiting = this.waiting.get_or_insert_with(|| Box::pin(cancellation.clone().cancelled_owned()));
        ready!(waiting.as_mut().poll(context));
        this.end_with_error()
    }

    fn is_end_stream(&self) -> bool {
        self.inner.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        // The body may end early, so its size is unknown.
        SizeHint::default()
    }
}

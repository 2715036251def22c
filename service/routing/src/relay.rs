//! Lets a shard-node forward calls to another node, for a router or coordinator that cannot reach that node.
//!
//! The relay passes the bytes of a call on without decoding them, so HTTP/2 flow control bounds its memory. It forwards
//! only to nodes of the cluster map, and a forwarded call is never forwarded again.

use crate::{Backends, RoutingTable};
use fulcrum_api::error::chain_of;
use fulcrum_api::recipient::RELAY_TO_HEADER;
use fulcrum_types::NodeId;
use futures::future::BoxFuture;
use http::{HeaderValue, Request, Response};
use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::server::NamedService;
use tonic::service::interceptor::InterceptedService;

const EXCHANGE_PATH: &str = "/fulcrum.internal.v1.Shard/Exchange";

/// Forwards calls to other nodes.
#[derive(Clone)]
pub struct Relay {
    table: Arc<RoutingTable>,
    backends: Backends,
}

impl Relay {
    /// Creates a relay to the nodes of `table`.
    #[must_use]
    pub fn new(table: Arc<RoutingTable>, backends: Backends) -> Self {
        Self { table, backends }
    }

    /// Wraps the node's own service. Serve the result behind the authentication of internal services, because forwarded
    /// calls carry this node's credentials.
    pub fn around<S>(self, local: S) -> RelayService<S> {
        RelayService { relay: self, local }
    }

    async fn forward(self, destination: HeaderValue, mut request: Request<Body>) -> Result<Response<Body>, Status> {
        let Some(node) = destination.to_str().ok().and_then(|id| id.parse().ok()).map(NodeId) else {
            return Err(Status::invalid_argument(format!("the header {RELAY_TO_HEADER} contains no node id")));
        };
        let Ok(route) = self.backends.route(&self.table.view(), node) else {
            return Err(Status::unavailable(format!("the relay has no address of {node}")));
        };

        // Each stream gets its own connection, so that a stalled router cannot use up the window of the others.
        let channel = if request.uri().path() == EXCHANGE_PATH { route.new_channel() } else { route.direct_channel() };
        let mut service = InterceptedService::new(channel, route.headers());
        request.extensions_mut().clear();

        let failed =
            |error: tonic::transport::Error| Status::unavailable(chain_of(format!("no response from {node}"), &error));
        poll_fn(|context| Service::<Request<Body>>::poll_ready(&mut service, context)).await.map_err(failed)?;
        let response = service.call(request).await.map_err(failed)?;
        Ok(response.map(Body::new))
    }
}

/// A gRPC service that forwards the calls that name a destination, and serves all others itself.
#[derive(Clone)]
pub struct RelayService<S> {
    relay: Relay,
    local: S,
}

impl<S: NamedService> NamedService for RelayService<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for RelayService<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.local.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let Some(destination) = request.headers_mut().remove(RELAY_TO_HEADER) else {
            return Box::pin(self.local.call(request));
        };
        let forwarding = self.relay.clone().forward(destination, request);
        Box::pin(async move { Ok(forwarding.await.unwrap_or_else(|status| status.into_http())) })
    }
}

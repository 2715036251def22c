//! Connects a process to the service `MetadataPeer` of the shard-nodes.

use crate::GuardedMetadata;
use crate::timers::{DESCRIBE_TIMEOUT, KEEP_ALIVE};
use fulcrum_api::recipient::CallHeaders;
use fulcrum_api::secret::Internal;
use fulcrum_api::wire::internal::metadata_peer_client::MetadataPeerClient;
use fulcrum_api::wire::internal::metadata_peer_server::MetadataPeer;
use fulcrum_api::wire::internal::{
    DescribeRequest, DescribeResponse, MetadataCopy, OfferCopyResponse, ReadCopyRequest, RelayWatchRequest, Relayed,
};
use fulcrum_types::NodeId;
use futures::StreamExt;
use futures::stream::BoxStream;
use std::sync::Arc;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status};

/// Maximum size of a response. A copy or a listing can contain the whole cluster map and every configuration.
const MAX_RESPONSE_BYTES: usize = 256 * 1024 * 1024;

/// The encoded events of a relayed watch.
pub(crate) type RelayedEvents = BoxStream<'static, Result<Relayed, Status>>;

/// The service of one shard-node, as another process calls it.
pub(crate) type Connection = Arc<dyn MetadataPeer<RelayWatchStream = RelayedEvents>>;

/// Opens connections to shard-nodes.
pub(crate) trait Network: Send + Sync {
    /// Returns a connection that opens on first use, or `None` if the address is invalid. Without `node`, any node of
    /// the caller's cluster may answer.
    fn connect(&self, caller: &GuardedMetadata, node: Option<NodeId>, address: &str) -> Option<Connection>;
}

/// How a process reaches the shard-nodes.
#[derive(Clone)]
pub struct Peers {
    /// Returns a connection that opens on first use.
    pub dial: Arc<dyn Fn(&Endpoint) -> Channel + Send + Sync>,
    /// The secret that the process sends with its calls.
    pub secret: Internal,
    /// Addresses of shard-nodes, for a process that has no cluster map yet.
    pub seeds: Vec<String>,
}

impl Network for Peers {
    fn connect(&self, caller: &GuardedMetadata, node: Option<NodeId>, address: &str) -> Option<Connection> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .ok()?
            .connect_timeout(DESCRIBE_TIMEOUT)
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE);

        let credentials = caller.credentials(self.secret.clone());
        let headers = node.map_or_else(|| credentials.to_any_node(), |node| credentials.to(node));
        let client = MetadataPeerClient::with_interceptor((self.dial)(&endpoint), headers);
        Some(Arc::new(GrpcConnection(client.max_decoding_message_size(MAX_RESPONSE_BYTES))))
    }
}

struct GrpcConnection(MetadataPeerClient<InterceptedService<Channel, CallHeaders>>);

#[tonic::async_trait]
impl MetadataPeer for GrpcConnection {
    type RelayWatchStream = RelayedEvents;

    async fn describe(&self, request: Request<DescribeRequest>) -> Result<Response<DescribeResponse>, Status> {
        self.0.clone().describe(request).await
    }

    async fn read_copy(&self, request: Request<ReadCopyRequest>) -> Result<Response<MetadataCopy>, Status> {
        self.0.clone().read_copy(request).await
    }

    async fn offer_copy(&self, request: Request<MetadataCopy>) -> Result<Response<OfferCopyResponse>, Status> {
        self.0.clone().offer_copy(request).await
    }

    async fn relay(&self, request: Request<Relayed>) -> Result<Response<Relayed>, Status> {
        self.0.clone().relay(request).await
    }

    async fn relay_watch(&self, request: Request<RelayWatchRequest>) -> Result<Response<RelayedEvents>, Status> {
        Ok(self.0.clone().relay_watch(request).await?.map(StreamExt::boxed))
    }
}

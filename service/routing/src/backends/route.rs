//! The route to one node: a direct connection, or a connection to another node that relays the calls.

use super::NodeClient;
use crate::node_table::{NodeHealth, RelayAddress};
use crate::timers::{CONNECT_TIMEOUT, KEEP_ALIVE_INTERVAL, KEEP_ALIVE_TIMEOUT};
use fulcrum_api::error::Unreachable;
use fulcrum_api::recipient::{CallHeaders, ClusterCredentials};
use fulcrum_api::wire::internal::shard_client::ShardClient;
use fulcrum_cluster::limits::{FRAME_BYTES_MAX, MAX_MESSAGE_BYTES};
use fulcrum_server::tls::Dialer;
use fulcrum_types::NodeId;
use parking_lot::Mutex;
use std::sync::Arc;
use tonic::transport::{Channel, Endpoint};

/// One way to reach a node.
#[derive(Clone)]
pub(super) struct Path {
    pub(super) client: NodeClient,
    /// `None` for the direct path.
    relay: Option<RelayAddress>,
}

/// The connections of one serving thread to one node. They follow the relay that the prober has chosen.
pub(crate) struct Route {
    node: Arc<NodeHealth>,
    dialer: Dialer,
    credentials: ClusterCredentials,
    endpoint: Endpoint,
    direct: Channel,
    /// It has its own connection, so that a stalled destination cannot delay the requests to the relay itself.
    relayed: Mutex<Option<Path>>,
}

impl Route {
    pub(super) fn new(
        node: Arc<NodeHealth>,
        dialer: Dialer,
        credentials: ClusterCredentials,
    ) -> Result<Self, Unreachable> {
        let endpoint = endpoint_of(&node.address)
            .map_err(|error| Unreachable(format!("{} has the invalid address '{}': {error}", node.id, node.address)))?;
        let direct = dialer.lazy(&endpoint);
        Ok(Self { node, dialer, credentials, endpoint, direct, relayed: Mutex::new(None) })
    }

    /// Returns the path that calls should take now.
    pub(super) fn current(&self) -> Path {
        let relay = self.node.relay.borrow().clone();
        let mut relayed = self.relayed.lock();
        relayed.take_if(|path| path.relay != relay);
        if let Some(path) = &*relayed {
            return path.clone();
        }

        let Some((through, Ok(endpoint))) = relay.as_ref().map(|(node, address)| (*node, endpoint_of(address))) else {
            return Path { client: self.direct_client(), relay };
        };
        let client = client_on(self.dialer.lazy(&endpoint), self.credentials.to(through).relayed_to(self.node.id));
        relayed.insert(Path { client, relay }).clone()
    }

    /// Waits until another path replaces `path`.
    pub(super) async fn replaced(&self, path: &Path) {
        // This cannot fail, because `self` keeps the sender.
        let _ = self.node.relay.subscribe().wait_for(|relay| *relay != path.relay).await;
    }

    /// Returns a client that uses no relay.
    pub(crate) fn direct_client(&self) -> NodeClient {
        client_on(self.direct.clone(), self.headers())
    }

    /// Returns a client for `destination` that uses this node as its relay.
    pub(crate) fn relaying_client(&self, destination: NodeId) -> NodeClient {
        client_on(self.direct.clone(), self.headers().relayed_to(destination))
    }

    /// Returns the shared direct connection.
    pub(crate) fn direct_channel(&self) -> Channel {
        self.direct.clone()
    }

    /// Returns a new direct connection.
    pub(crate) fn new_channel(&self) -> Channel {
        self.dialer.lazy(&self.endpoint)
    }

    /// Returns the headers for calls on a direct connection.
    pub(crate) fn headers(&self) -> CallHeaders {
        self.credentials.to(self.node.id)
    }
}

fn client_on(channel: Channel, headers: CallHeaders) -> NodeClient {
    ShardClient::with_interceptor(channel, headers)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

fn endpoint_of(address: &str) -> Result<Endpoint, tonic::transport::Error> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .max_frame_size(FRAME_BYTES_MAX)
        // Disable the limit on stream errors. The HTTP/2 library counts late responses to cancelled calls as
        // protocol errors, and would close the connection at the limit.
        .http2_max_local_error_reset_streams(None);
    Ok(endpoint)
}

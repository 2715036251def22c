//! The route to one node: a direct connection, or a connection to another node that relays the calls.

use super::NodeClient;
use crate::routing::AttemptError;
use crate::tls::Dialer;
use fulcrum_api::recipient::{CallHeaders, ClusterCredentials};
use fulcrum_api::wire::internal::shard_client::ShardClient;
use fulcrum_cluster::limits::MAX_MESSAGE_BYTES;
use fulcrum_types::NodeId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::watch;
use tonic::transport::{Channel, Endpoint};

const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(1);

/// The relay of each node that has one, with the relay's address.
pub(crate) type RelayAddresses = BTreeMap<NodeId, (NodeId, String)>;

/// One way to reach a node.
#[derive(Clone)]
pub(super) struct Path {
    pub(super) client: NodeClient,
    /// The relay and its address. `None` for the direct path.
    relay: Option<(NodeId, String)>,
}

/// The connections of one serving thread to one node. They follow the relays that the process has chosen.
pub(crate) struct Route {
    node: NodeId,
    dialer: Dialer,
    credentials: ClusterCredentials,
    endpoint: Endpoint,
    direct: Channel,
    relays: watch::Receiver<RelayAddresses>,
    /// It has its own connection, so that a stalled destination cannot delay the requests to the relay itself.
    relayed: Mutex<Option<Path>>,
}

impl Route {
    pub(super) fn new(
        node: NodeId,
        address: &str,
        dialer: Dialer,
        credentials: ClusterCredentials,
        relays: watch::Receiver<RelayAddresses>,
    ) -> Result<Self, AttemptError> {
        let endpoint = endpoint_of(address)
            .map_err(|error| AttemptError::NotSent(format!("{node} has the invalid address '{address}': {error}")))?;
        let direct = dialer.lazy(&endpoint);
        Ok(Self { node, dialer, credentials, endpoint, direct, relays, relayed: Mutex::new(None) })
    }

    /// Returns the path that calls should take now.
    pub(super) fn current(&self) -> Path {
        let relay = self.relays.borrow().get(&self.node).cloned();
        let mut relayed = self.relayed.lock();
        relayed.take_if(|path| path.relay != relay);
        if let Some(path) = &*relayed {
            return path.clone();
        }

        let Some((through, Ok(endpoint))) = relay.as_ref().map(|(node, address)| (*node, endpoint_of(address))) else {
            return Path { client: self.direct_client(), relay };
        };
        let client = client_on(self.dialer.lazy(&endpoint), self.credentials.to(through).relayed_to(self.node));
        relayed.insert(Path { client, relay }).clone()
    }

    /// Waits until another path replaces `path`.
    pub(super) async fn replaced(&self, path: &Path) {
        let mut relays = self.relays.clone();
        let is_replaced = relays.wait_for(|relays| relays.get(&self.node) != path.relay.as_ref()).await.is_ok();
        if !is_replaced {
            std::future::pending::<()>().await;
        }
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
        self.credentials.to(self.node)
    }
}

fn client_on(channel: Channel, headers: CallHeaders) -> NodeClient {
    ShardClient::with_interceptor(channel, headers)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

fn endpoint_of(address: &str) -> Result<Endpoint, tonic::transport::Error> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?
        .tcp_nodelay(true)
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        // Disable the limit on stream errors. The HTTP/2 library counts late responses to cancelled calls as
        // protocol errors, and would close the connection at the limit.
        .http2_max_local_error_reset_streams(None);
    Ok(endpoint)
}

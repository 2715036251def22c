//! Finds out whether another process runs as this shard-node, for example on a clone of its machine.

use super::Network;
use crate::GuardedMetadata;
use fulcrum_api::wire::internal::DescribeRequest;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Request;

/// What a shard-node finds when it calls its own id at an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occupant {
    /// The address leads to the caller.
    ThisProcess,
    /// Another process runs as the same node of the same cluster.
    Duplicate,
    /// The call has timed out.
    Silent,
    /// The connection or the call was rejected.
    Absent,
}

impl GuardedMetadata {
    /// Calls this shard-node's own id at `address`. [`Self::follow_peers`] must be running.
    pub async fn occupant_of(&self, address: &str, time_limit: Duration) -> Occupant {
        match self.relay().network.get() {
            Some(network) => self.ask_occupant(&**network, address, time_limit).await,
            None => Occupant::Silent,
        }
    }

    pub(super) async fn ask_occupant(&self, network: &dyn Network, address: &str, time_limit: Duration) -> Occupant {
        let Some(peer) = self.connect(network, self.own_node(), address) else { return Occupant::Absent };
        match timeout(time_limit, peer.client.describe(Request::new(DescribeRequest::default()))).await {
            Ok(Ok(found)) if found.get_ref().process == self.relay().process => Occupant::ThisProcess,
            Ok(Ok(_)) => Occupant::Duplicate,
            Ok(Err(_)) => Occupant::Absent,
            Err(_) => Occupant::Silent,
        }
    }
}

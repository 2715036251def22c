//! Ensures that an internal call reaches only its recipient: one node of one cluster instance.
//!
//! An address can pass from a dead node to any other process. Every internal call therefore names its recipient in
//! headers ([`CallHeaders`]), and a shard-node rejects the calls for others ([`RecipientCheck`]). The caller then
//! treats its node as down. A stream is checked when it opens, because it cannot outlive its process.
//!
//! The check detects mistakes. It does not authenticate, so it accepts a call that names no recipient.

use crate::secret::Internal;
use bytes::Bytes;
use fulcrum_cluster::ClusterId;
use fulcrum_types::NodeId;
use std::sync::Arc;
use tonic::metadata::MetadataValue;
use tonic::service::Interceptor;
use tonic::{Request, Status};

const CLUSTER_HEADER: &str = "fulcrum-cluster-bin";
const INSTANCE_HEADER: &str = "fulcrum-instance-bin";
const NODE_HEADER: &str = "fulcrum-node";
/// The header that asks the recipient to forward a call. Its value is the id of the destination.
pub const RELAY_TO_HEADER: &str = "fulcrum-relay-to";

/// What a process sends with its internal calls: the internal secret, and the cluster that it belongs to.
/// `ClusterCredentials::default` has neither.
#[derive(Clone, Default)]
pub struct ClusterCredentials {
    secret: Internal,
    cluster: Option<ClusterId>,
    instance: Option<Arc<dyn Fn() -> Bytes + Send + Sync>>,
}

impl ClusterCredentials {
    /// Creates the credentials for a cluster without an instance id, such as one with an embedded store.
    #[must_use]
    pub fn new(secret: Internal, cluster: ClusterId) -> Self {
        Self { secret, cluster: Some(cluster), instance: None }
    }

    /// Adds the source of the instance id, which distinguishes clusters of the same name. A process can learn that id
    /// after its start. Until then, `instance` returns no bytes.
    #[must_use]
    pub fn with_instance(self, instance: impl Fn() -> Bytes + Send + Sync + 'static) -> Self {
        Self { instance: Some(Arc::new(instance)), ..self }
    }

    /// Returns the headers for calls to `node`.
    #[must_use]
    pub fn to(&self, node: NodeId) -> CallHeaders {
        CallHeaders { node: Some(node), ..self.to_any_node() }
    }

    /// Returns the headers for calls to an address that does not come from the cluster map.
    #[must_use]
    pub fn to_any_node(&self) -> CallHeaders {
        CallHeaders { credentials: self.clone(), node: None, relay_to: None }
    }

    /// Returns the check for the internal services of this process, which runs as `node`.
    #[must_use]
    pub fn recipient_check(&self, node: NodeId) -> RecipientCheck {
        RecipientCheck { own: self.clone(), node }
    }

    fn name(&self) -> &[u8] {
        self.cluster.as_ref().map_or("", ClusterId::as_str).as_bytes()
    }

    fn instance(&self) -> Bytes {
        self.instance.as_ref().map(|instance| instance()).unwrap_or_default()
    }
}

/// The interceptor of every internal client. It adds the internal secret and the recipient to each call.
#[derive(Clone)]
pub struct CallHeaders {
    credentials: ClusterCredentials,
    node: Option<NodeId>,
    relay_to: Option<NodeId>,
}

impl CallHeaders {
    /// Asks the recipient to forward the calls to `destination`.
    #[must_use]
    pub fn relayed_to(self, destination: NodeId) -> Self {
        Self { relay_to: Some(destination), ..self }
    }
}

impl Interceptor for CallHeaders {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let headers = request.metadata_mut();
        self.credentials.secret.add_to(headers);

        let instance = self.credentials.instance();
        for (header, value) in [(CLUSTER_HEADER, self.credentials.name()), (INSTANCE_HEADER, &instance[..])] {
            if !value.is_empty() {
                headers.insert_bin(header, MetadataValue::from_bytes(value));
            }
        }
        for (header, node) in [(NODE_HEADER, self.node), (RELAY_TO_HEADER, self.relay_to)] {
            if let Some(node) = node {
                headers.insert(header, node.0.into());
            }
        }
        Ok(request)
    }
}

/// The interceptor of every internal service. It rejects the calls for another cluster or node.
#[derive(Clone)]
pub struct RecipientCheck {
    own: ClusterCredentials,
    node: NodeId,
}

impl RecipientCheck {
    /// Says what this process is, if the call names another recipient. The text contains no names, because the caller
    /// is not authenticated yet.
    fn mismatch(&self, request: &Request<()>) -> Option<&'static str> {
        let headers = request.metadata();
        let differs = |header: &str, own: &[u8]| {
            headers.get_bin(header).is_some_and(|named| !named.to_bytes().is_ok_and(|named| named == own))
        };

        if differs(CLUSTER_HEADER, self.own.name()) {
            return Some("a node of another cluster");
        }
        let instance = self.own.instance();
        if differs(INSTANCE_HEADER, &instance) {
            let has_joined = !instance.is_empty();
            return Some(if has_joined { "a node of another cluster instance" } else { "a node without a cluster" });
        }
        let is_for_other_node = headers.get(NODE_HEADER).is_some_and(|named| *named != self.node.0.to_string());
        is_for_other_node.then_some("another node")
    }
}

impl Interceptor for RecipientCheck {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let Some(found) = self.mismatch(&request) else { return Ok(request) };
        Err(Status::unavailable(format!(
            "its address belongs to {found}; the call was not applied; start the node, or correct its --advertise"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn credentials(cluster: &str, instance: &'static str) -> ClusterCredentials {
        ClusterCredentials::new(Internal::default(), ClusterId::new(cluster).unwrap())
            .with_instance(move || Bytes::from(instance))
    }

    /// Sends a call to n3 of the instance `a` of the cluster `prod`.
    fn send(mut headers: CallHeaders) -> Result<(), String> {
        let request = headers.call(Request::new(())).unwrap();
        let checked = credentials("prod", "a").recipient_check(NodeId(3)).call(request);
        checked.map(drop).map_err(|status| status.message().to_owned())
    }

    #[test]
    fn a_node_accepts_the_calls_that_can_be_meant_for_it() {
        assert_eq!(send(credentials("prod", "a").to(NodeId(3))), Ok(()));
        assert_eq!(send(credentials("prod", "a").to(NodeId(3)).relayed_to(NodeId(4))), Ok(()));
        assert_eq!(send(credentials("prod", "").to_any_node()), Ok(()));
    }

    #[test]
    fn a_node_rejects_the_calls_for_another_cluster_instance_or_node() {
        for (headers, found) in [
            (credentials("test", "a").to(NodeId(3)), "another cluster;"),
            (credentials("test", "").to_any_node(), "another cluster;"),
            (credentials("prod", "b").to(NodeId(3)), "another cluster instance"),
            (credentials("prod", "a").to(NodeId(4)), "another node"),
            (credentials("prod", "a").to(NodeId(4)).relayed_to(NodeId(3)), "another node"),
        ] {
            let error = send(headers).unwrap_err();
            assert!(error.contains(found), "{error}");
        }
    }

    #[test]
    fn a_node_that_has_joined_no_cluster_rejects_the_calls_for_an_instance() {
        let request = credentials("prod", "a").to(NodeId(3)).call(Request::new(())).unwrap();
        let status = credentials("prod", "").recipient_check(NodeId(3)).call(request).unwrap_err();
        assert!(status.message().contains("without a cluster"), "{status}");
    }
}

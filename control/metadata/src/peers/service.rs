//! The service with which a shard-node shares its copy of the metadata and its connection to the store.
//!
//! The node relays calls only for the keys of its own cluster, and only over its direct connection. Calls therefore
//! cannot travel in a circle.
//!
//! A caller borrows the node's credentials for the store, which other applications may share. It can therefore renew
//! and revoke only leases that it got from this relay, and it cannot change the tokens or repair the store.

use super::network::RelayedEvents;
use super::relay::{Call, relayed};
use crate::{GuardedMetadata, LeaseId, Metadata, MetadataError, Op, Revision};
use fulcrum_api::wire::internal::metadata_peer_server::MetadataPeer;
use fulcrum_api::wire::internal::{
    DescribeRequest, DescribeResponse, MetadataCopy, OfferCopyResponse, ReadCopyRequest, RelayWatchRequest, Relayed,
};
use fulcrum_cluster::limits::MAX_NODES;
use fulcrum_types::codec;
use futures::StreamExt;
use parking_lot::Mutex;
use serde::Serialize;
use std::collections::VecDeque;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

/// Keys that a caller cannot change, relative to the cluster's prefix. A repair begins with the last one.
const PROTECTED_KEYS: [&str; 4] = ["tokens", "rollback/changes/tokens", "repairs", "rollback/repairing"];
/// Maximum duration of a lease. It bounds the number of leases that callers can leave in the store.
const LONGEST_LEASE: Duration = Duration::from_secs(3600);

/// Implements the gRPC service `MetadataPeer`.
pub struct MetadataPeerService {
    metadata: GuardedMetadata,
    closing: CancellationToken,
    /// The last leases that this relay has granted. A node whose lease is not among them registers again.
    leases: Mutex<VecDeque<LeaseId>>,
}

impl MetadataPeerService {
    /// Creates the service for a node's metadata. `closing` ends the relayed watches when the node stops.
    #[must_use]
    pub fn new(metadata: GuardedMetadata, closing: CancellationToken) -> Self {
        Self { metadata, closing, leases: Mutex::default() }
    }

    /// Grants a lease in the store, and remembers it so that the caller may renew it.
    async fn grant_lease(&self, ttl: Duration) -> Result<LeaseId, MetadataError> {
        let lease = self.store().grant_lease(ttl).await?;
        let mut leases = self.leases.lock();
        leases.push_front(lease);
        leases.truncate(MAX_NODES);
        Ok(lease)
    }

    /// Checks that this relay has granted the lease.
    fn check_granted(&self, lease: LeaseId) -> Result<(), MetadataError> {
        if !self.leases.lock().contains(&lease) {
            return Err(MetadataError::NoSuchLease { lease });
        }
        Ok(())
    }

    /// Checks that the key is none of the [`PROTECTED_KEYS`].
    fn check_writable(&self, key: &str) -> Result<(), MetadataError> {
        match key.strip_prefix(&self.metadata.relay().root) {
            Some(name) if PROTECTED_KEYS.contains(&name) => Err(MetadataError::Invalid(
                "a relay neither changes tokens nor repairs the store; use a router that reaches etcd".to_owned(),
            )),
            _ => Ok(()),
        }
    }

    /// Checks that the key belongs to this node's cluster.
    fn check_in_cluster(&self, key: &str) -> Result<(), MetadataError> {
        let relay = self.metadata.relay();
        if !key.starts_with(&relay.root) {
            return Err(MetadataError::Invalid(format!("this node relays only calls for keys under {}", relay.root)));
        }
        Ok(())
    }

    /// Decides whether a peer may make a call with this node's credentials.
    fn authorise(&self, call: &Call) -> Result<(), MetadataError> {
        match call {
            Call::Get(key) | Call::List(key) | Call::Counter(key) => self.check_in_cluster(key),
            Call::Txn(compare, ops) => {
                compare.iter().try_for_each(|comparison| self.check_in_cluster(&comparison.key))?;
                ops.iter().try_for_each(|op| self.check_in_cluster(key_of(op)))?;
                ops.iter().try_for_each(|op| self.check_writable(key_of(op)))
            }
            Call::RaiseCounter(key, _) => {
                self.check_in_cluster(key)?;
                self.check_writable(key)
            }
            Call::KeepAlive(lease) | Call::RevokeLease(lease) => self.check_granted(*lease),
            Call::GrantLease(ttl) if *ttl > LONGEST_LEASE => {
                let reason = "a relay grants leases of at most 1 hour; lower times.node_lease";
                Err(MetadataError::Invalid(reason.to_owned()))
            }
            Call::GrantLease(_) | Call::Space => Ok(()),
        }
    }

    fn store(&self) -> &dyn Metadata {
        &*self.metadata.relay().direct
    }

    /// Authorises a relayed call, and passes it to the store.
    async fn call(&self, call: Call) -> Result<Relayed, MetadataError> {
        self.authorise(&call)?;

        let store = self.store();
        match call {
            Call::Get(key) => store.get(&key).await.map(success),
            Call::List(prefix) => store.list(&prefix).await.map(success),
            Call::Txn(compare, ops) => store.txn(compare, ops).await.map(success),
            Call::Counter(name) => store.counter(&name).await.map(success),
            Call::RaiseCounter(name, value) => store.raise_counter(&name, value).await.map(success),
            Call::Space => store.space().await.map(success),
            Call::GrantLease(ttl) => self.grant_lease(ttl).await.map(success),
            Call::KeepAlive(lease) => store.keep_alive(lease).await.map(success),
            Call::RevokeLease(lease) => store.revoke_lease(lease).await.map(success),
        }
    }
}

fn key_of(op: &Op) -> &String {
    let (Op::Put { key, .. } | Op::Delete { key }) = op;
    key
}

fn success(value: impl Serialize) -> Relayed {
    relayed(&Ok::<_, MetadataError>(value))
}

fn unavailable(error: impl ToString) -> Status {
    Status::unavailable(error.to_string())
}

#[tonic::async_trait]
impl MetadataPeer for MetadataPeerService {
    type RelayWatchStream = RelayedEvents;

    async fn describe(&self, request: Request<DescribeRequest>) -> Result<Response<DescribeResponse>, Status> {
        let relay = self.metadata.relay();
        // Read the trust first, because it does not cover an earlier state of the copy.
        let is_trusted = self.metadata.is_trusted();
        let newest_keys = if request.get_ref().wants_newest_keys { self.metadata.newest_keys() } else { Vec::new() };
        Ok(Response::new(DescribeResponse {
            stamp: Some(self.metadata.stamp().into()),
            reaches_store: relay.reaches_store() == Some(true),
            is_offline: relay.is_offline(),
            saved_tokens: self.metadata.saved_tokens().0,
            instance: self.metadata.instance(),
            process: relay.process,
            is_trusted,
            newest_keys: newest_keys.into_iter().map(|(key, revision)| (key, revision.0)).collect(),
        }))
    }

    async fn read_copy(&self, request: Request<ReadCopyRequest>) -> Result<Response<MetadataCopy>, Status> {
        let known = request.into_inner().known.unwrap_or_default();
        Ok(Response::new(self.metadata.copy_for(known.into())))
    }

    async fn offer_copy(&self, request: Request<MetadataCopy>) -> Result<Response<OfferCopyResponse>, Status> {
        // With a route to the store, the node would take a false copy for the proof of a rollback.
        if self.metadata.relay().is_offline() {
            self.metadata.learn_copy(request.into_inner()).await;
        }
        Ok(Response::new(OfferCopyResponse {}))
    }

    async fn relay(&self, request: Request<Relayed>) -> Result<Response<Relayed>, Status> {
        let call = codec::decode_versioned(&request.get_ref().encoded);
        let call =
            call.map_err(|error| Status::invalid_argument(format!("cannot decode the relayed call: {error}")))?;
        Ok(Response::new(self.call(call).await.unwrap_or_else(|error| relayed(&Err::<(), _>(error)))))
    }

    async fn relay_watch(
        &self,
        request: Request<RelayWatchRequest>,
    ) -> Result<Response<Self::RelayWatchStream>, Status> {
        let RelayWatchRequest { prefix, from } = request.into_inner();
        self.check_in_cluster(&prefix).map_err(unavailable)?;
        let changes = self.store().watch(&prefix, Revision(from)).await.map_err(unavailable)?;
        let changes = changes.take_until(self.closing.clone().cancelled_owned());
        Ok(Response::new(changes.map(|change| change.map(|event| relayed(&event)).map_err(unavailable)).boxed()))
    }
}

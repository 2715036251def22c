//! The service with which a shard-node shares its copy of the metadata and its connection to the store.
//!
//! The node relays calls only for the keys of its own cluster, and only over its direct connection. Calls therefore
//! cannot travel in a circle.

use crate::metadata::{
    Compare, GuardedMetadata, KeyValue, LeaseId, Metadata, MetadataError, Op, Revision, TxnOutcome, WatchEvent,
};
use crate::wire::internal::metadata_peer_server::MetadataPeer;
use crate::wire::internal::relay_request::{Call, Txn};
use crate::wire::internal::relay_response::Error;
use crate::wire::internal::{
    DescribeRequest, DescribeResponse, MetadataCopy, MetadataEntry, OfferCopyResponse, ReadCopyRequest, RelayRequest,
    RelayResponse, RelayWatchRequest,
};
use futures::StreamExt;
use futures::stream::BoxStream;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

/// Implements the gRPC service `MetadataPeer`.
pub struct MetadataPeerService {
    /// The node's access to the metadata.
    pub metadata: GuardedMetadata,
    /// Ends the relayed watches when the node stops.
    pub closing: CancellationToken,
}

impl MetadataPeerService {
    /// Returns the direct connection to the store, if all `keys` belong to this cluster.
    fn store_for<'a>(&self, keys: impl IntoIterator<Item = &'a String>) -> Result<&dyn Metadata, MetadataError> {
        let relay = self.metadata.relay();
        match keys.into_iter().find(|key| !key.starts_with(&relay.root)) {
            None => Ok(&*relay.direct),
            Some(_) => Err(MetadataError::Invalid(format!(
                "this node relays only calls for keys under {}",
                relay.root
            ))),
        }
    }

    async fn call(&self, call: Call) -> Result<RelayResponse, MetadataError> {
        let mut response = RelayResponse::default();
        let direct = &*self.metadata.relay().direct;
        match call {
            Call::Get(key) => {
                let found = self.store_for([&key])?.get(&key).await?;
                response.entries.extend(found.map(entry));
            }
            Call::List(prefix) => {
                let listing = self.store_for([&prefix])?.list(&prefix).await?;
                response.revision = listing.revision.0;
                response.entries.extend(listing.entries.into_iter().map(entry));
            }
            Call::Txn(Txn { compare, ops }) => {
                let store = self.store_for(compare.iter().chain(&ops).map(|one| &one.key))?;
                let compare = compare
                    .into_iter()
                    .map(|one| Compare::new(one.key, Revision(one.revision)));
                let outcome = store.txn(compare.collect(), ops.into_iter().map(op).collect()).await?;
                let (TxnOutcome::Succeeded { revision } | TxnOutcome::Failed { revision }) = outcome;
                response.revision = revision.0;
                response.succeeded = matches!(outcome, TxnOutcome::Succeeded { .. });
            }
            Call::GrantLeaseMs(ttl) => response.lease = direct.grant_lease(Duration::from_millis(ttl)).await?.0,
            Call::KeepAlive(lease) => direct.keep_alive(LeaseId(lease)).await?,
            Call::RevokeLease(lease) => direct.revoke_lease(LeaseId(lease)).await?,
        }
        Ok(response)
    }
}

fn entry(found: KeyValue) -> MetadataEntry {
    MetadataEntry {
        key: found.key,
        value: Some(found.value),
        revision: found.mod_revision.0,
        lease: found.lease.map(|lease| lease.0),
    }
}

fn op(entry: MetadataEntry) -> Op {
    let (key, lease) = (entry.key, entry.lease.map(LeaseId));
    match entry.value {
        Some(value) => Op::Put { key, value, lease },
        None => Op::Delete { key },
    }
}

fn unavailable(error: impl ToString) -> Status {
    Status::unavailable(error.to_string())
}

#[tonic::async_trait]
impl MetadataPeer for MetadataPeerService {
    type RelayWatchStream = BoxStream<'static, Result<MetadataEntry, Status>>;

    async fn describe(&self, request: Request<DescribeRequest>) -> Result<Response<DescribeResponse>, Status> {
        self.store_for([&request.get_ref().root]).map_err(unavailable)?;
        Ok(Response::new(DescribeResponse {
            stamp: Some(self.metadata.stamp().into()),
            reaches_store: self.metadata.relay().reaches_store() == Some(true),
        }))
    }

    async fn read_copy(&self, request: Request<ReadCopyRequest>) -> Result<Response<MetadataCopy>, Status> {
        let known = request.into_inner().known.unwrap_or_default();
        Ok(Response::new(self.metadata.copy_for(known.into())))
    }

    async fn offer_copy(&self, request: Request<MetadataCopy>) -> Result<Response<OfferCopyResponse>, Status> {
        self.metadata.learn_copy(request.into_inner()).await;
        Ok(Response::new(OfferCopyResponse {}))
    }

    async fn relay(&self, request: Request<RelayRequest>) -> Result<Response<RelayResponse>, Status> {
        let call = request.into_inner().call;
        let call = call.ok_or_else(|| Status::invalid_argument("the request to the relay contains no call"))?;
        let error = match self.call(call).await {
            Ok(response) => return Ok(Response::new(response)),
            Err(MetadataError::Unavailable(reason) | MetadataError::RolledBack(reason)) => Error::Unavailable(reason),
            Err(MetadataError::Unknown(reason)) => Error::Unknown(reason),
            Err(MetadataError::Invalid(reason)) => Error::Invalid(reason),
            Err(MetadataError::NoSuchLease { lease }) => Error::NoSuchLease(lease.0),
        };
        Ok(Response::new(RelayResponse {
            error: Some(error),
            ..RelayResponse::default()
        }))
    }

    async fn relay_watch(
        &self,
        request: Request<RelayWatchRequest>,
    ) -> Result<Response<Self::RelayWatchStream>, Status> {
        let RelayWatchRequest { prefix, from } = request.into_inner();
        let store = self.store_for([&prefix]).map_err(unavailable)?;
        let changes = store.watch(&prefix, Revision(from)).await.map_err(unavailable)?;
        let changes = changes.take_until(self.closing.clone().cancelled_owned());
        let entries = changes.map(|change| match change {
            Ok(WatchEvent::Put(found)) => Ok(entry(found)),
            Ok(WatchEvent::Delete { key, revision }) => Ok(MetadataEntry {
                key,
                revision: revision.0,
                ..MetadataEntry::default()
            }),
            Err(error) => Err(unavailable(error)),
        });
        Ok(Response::new(entries.boxed()))
    }
}

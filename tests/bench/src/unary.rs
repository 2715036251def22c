//! Gets and puts as unary gRPC calls, made with the generated tonic client.
//!
//! Clients in other languages make such calls. The Rust client cannot serve as this baseline, because it sends gets and
//! puts on a shared stream.

use crate::scenario::{self, VALUE_BYTES};
use anyhow::{Result, ensure};
use bytes::Bytes;
use fulcrum_api::wire::v1;
use fulcrum_api::wire::v1::kv_client::KvClient;
use std::net::SocketAddr;
use tonic::transport::{Channel, Endpoint};

/// A keyspace at one router or shard-node. Clones share one connection. Failed calls are not retried.
#[derive(Clone)]
pub(crate) struct UnaryKeyspace {
    client: KvClient<Channel>,
    name: String,
}

impl UnaryKeyspace {
    /// Connects with the same settings as the echo client.
    pub(crate) async fn connect(address: SocketAddr, name: &str) -> Result<Self> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?.tcp_nodelay(true);
        Ok(Self { client: KvClient::new(endpoint.connect().await?), name: name.to_owned() })
    }

    /// Reads a key. Fails if its value is missing or has the wrong size.
    pub(crate) fn get(&self, number: u64) -> impl Future<Output = Result<()>> + Send + use<> {
        let mut client = self.client.clone();
        let request = v1::GetRequest {
            keyspace: self.name.clone(),
            key: scenario::key(number).into(),
            ..v1::GetRequest::default()
        };
        async move {
            let got = client.get(request).await?.into_inner();
            let found = got.value.is_some_and(|value| value.value.len() == VALUE_BYTES);
            ensure!(found, "key {number} has no value of {VALUE_BYTES} bytes");
            Ok(())
        }
    }

    /// Writes a key. Fails if the write is not durable. The router adds the idempotency key.
    pub(crate) fn put(&self, number: u64, value: Bytes) -> impl Future<Output = Result<()>> + Send + use<> {
        let mut client = self.client.clone();
        let request = v1::PutRequest {
            keyspace: self.name.clone(),
            key: scenario::key(number).into(),
            value,
            ..v1::PutRequest::default()
        };
        async move {
            let written = client.put(request).await?.into_inner();
            let durable = written.receipt.is_some_and(|receipt| receipt.durable);
            ensure!(durable, "the write is not durable");
            Ok(())
        }
    }
}

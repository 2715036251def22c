//! Requests to a chosen shard-node. They bypass the router, so they are neither redirected nor retried.

use crate::lab::Lab;
use bytes::Bytes;
use fulcrum_client::{Error, GetResult, Session};
use fulcrum_common::wire::v1::kv_client::KvClient;
use fulcrum_common::wire::{Malformed, status, v1};
use fulcrum_types::{Level, NodeId, Receipt};
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

impl Lab {
    /// Reads a key from the replica on `node`.
    ///
    /// # Errors
    /// The replica cannot prove the level within `timeout`, or the node is down.
    pub async fn read_at(
        &self,
        node: NodeId,
        keyspace: &str,
        key: &str,
        level: Level,
        session: Option<&Session>,
        timeout: Duration,
    ) -> Result<GetResult, Error> {
        let get = v1::GetRequest {
            keyspace: keyspace.to_owned(),
            key: Bytes::from(key.to_owned()),
            options: Some(v1::ReadOptions {
                consistency: Some(level.into()),
                acceptable: Vec::new(),
                session: session.map(|session| (&session.token()).into()),
            }),
        };
        let mut client = self.node_client(node).await?;
        let got = response(client.get(request(get, timeout)).await)?;
        Ok(GetResult {
            value: got.value.map(Into::into),
            receipt: receipt(got.receipt)?,
        })
    }

    /// Writes a key at the replica on `node`.
    ///
    /// # Errors
    /// The replica is not the primary or does not acknowledge the write within `timeout`, or the node is down.
    pub async fn write_at(
        &self,
        node: NodeId,
        keyspace: &str,
        key: &str,
        value: &str,
        timeout: Duration,
    ) -> Result<Receipt, Error> {
        let put = v1::PutRequest {
            keyspace: keyspace.to_owned(),
            key: Bytes::from(key.to_owned()),
            value: Bytes::from(value.to_owned()),
            ..v1::PutRequest::default()
        };
        let mut client = self.node_client(node).await?;
        receipt(response(client.put(request(put, timeout)).await)?.receipt)
    }

    async fn node_client(&self, node: NodeId) -> Result<KvClient<Channel>, Error> {
        let down = || Error::Unreachable {
            reason: format!("{node} is down"),
        };
        let address = self.cluster().await.ok().and_then(|cluster| cluster.node_address(node));
        let address = address.ok_or_else(down)?;
        KvClient::connect(format!("http://{address}")).await.map_err(|_| down())
    }
}

fn request<T>(message: T, timeout: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}

fn response<T>(result: Result<Response<T>, Status>) -> Result<T, Error> {
    let response = result.map_err(|failure| Error::Request(status::error_from_status(&failure)))?;
    Ok(response.into_inner())
}

fn receipt(wire: Option<v1::Receipt>) -> Result<Receipt, Error> {
    Ok(wire.ok_or_else(|| Malformed::missing("receipt"))?.try_into()?)
}

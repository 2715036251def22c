//! Requests to a chosen shard-node. They bypass the router, so they are neither redirected nor retried.

use crate::lab::Lab;
use bytes::Bytes;
use fulcrum_api::wire::leaderless::siblings_from_wire;
use fulcrum_api::wire::v1::kv_client::KvClient;
use fulcrum_api::wire::{Malformed, status, v1};
use fulcrum_client::{Error, GetResult, Session, SiblingsResult};
use fulcrum_server::tls::Dialer;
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
        let got = self.get_at(node, get_request(keyspace, key, level, session), timeout).await?;
        Ok(GetResult {
            key: key.to_owned().into(),
            written_at_ms: got.value.as_ref().map_or(0, |value| value.written_at_ms),
            value: got.value.map(Into::into),
            context: got.context,
            receipt: receipt(got.receipt)?,
        })
    }

    /// Reads all values of a key from the leaderless replica on `node`.
    pub(crate) async fn read_siblings_at(
        &self,
        node: NodeId,
        keyspace: &str,
        key: &str,
        level: Level,
        timeout: Duration,
    ) -> Result<SiblingsResult, Error> {
        let got = self.get_at(node, get_request(keyspace, key, level, None), timeout).await?;
        let found = siblings_from_wire(got.value, got.siblings, got.context);
        Ok(SiblingsResult {
            key: key.to_owned().into(),
            values: found.values,
            context: found.context,
            version: None,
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
        self.put_at(node, put_request(keyspace, key, value), timeout).await
    }

    pub(crate) async fn put_at(&self, node: NodeId, put: v1::PutRequest, timeout: Duration) -> Result<Receipt, Error> {
        let mut client = self.node_client(node).await?;
        receipt(response(client.put(request(put, timeout)).await)?.receipt)
    }

    async fn get_at(&self, node: NodeId, get: v1::GetRequest, timeout: Duration) -> Result<v1::GetResponse, Error> {
        let mut client = self.node_client(node).await?;
        response(client.get(request(get, timeout)).await)
    }

    pub(crate) async fn node_client(&self, node: NodeId) -> Result<KvClient<Channel>, Error> {
        let down = || Error::Unreachable { reason: format!("{node} is down") };
        let address = self.cluster().await.ok().and_then(|cluster| cluster.node_address(node));
        let address = address.ok_or_else(down)?;
        let endpoint = Channel::from_shared(format!("http://{address}")).map_err(|_| down())?;
        Dialer::default().now(&endpoint).await.map(KvClient::new).map_err(|_| down())
    }
}

/// Returns whether an eventual read finds a key. It uses an open connection, so that it begins at once.
pub(crate) async fn has_key(replica: &mut KvClient<Channel>, keyspace: &str, key: &str) -> Result<bool, Error> {
    let got = response(replica.get(get_request(keyspace, key, Level::Eventual, None)).await)?;
    Ok(!siblings_from_wire(got.value, got.siblings, got.context).values.is_empty())
}

fn get_request(keyspace: &str, key: &str, level: Level, session: Option<&Session>) -> v1::GetRequest {
    v1::GetRequest {
        keyspace: keyspace.to_owned(),
        key: Bytes::from(key.to_owned()),
        options: Some(v1::ReadOptions {
            consistency: Some(level.into()),
            session: session.map(|session| (&session.token()).into()),
            ..v1::ReadOptions::default()
        }),
    }
}

pub(crate) fn put_request(keyspace: &str, key: &str, value: &str) -> v1::PutRequest {
    v1::PutRequest {
        keyspace: keyspace.to_owned(),
        key: Bytes::from(key.to_owned()),
        value: Bytes::from(value.to_owned()),
        ..v1::PutRequest::default()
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

//! Reads and writes YCSB records in Fulcrum and its peers.

use super::redis;
use crate::scenario::{self, annotate};
use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use etcd_client::{GetOptions, KvClient, Txn, TxnOp};
use fastrand::Rng;
use fulcrum_client::{Client, Keyspace, Mode, Mutation, Range, WriteOp};
use fulcrum_lab::ycsb::{key_name, random_text};
use futures::TryStreamExt;
use futures::future::try_join_all;

/// Size of a record's value.
pub(super) const RECORD_BYTES: usize = 1_000;
pub(super) const REPLICAS: u32 = 3;
const KEYSPACE: &str = "records";
/// Number of callers that load the records.
pub(super) const LOADERS: usize = 8;
const GROUPS: u32 = 8;

/// One caller's connection to a system.
pub(super) enum Connection {
    Fulcrum(Keyspace),
    Etcd(Box<KvClient>),
    Redis(redis::ClusterClient),
}

impl Connection {
    /// Reads a key, and returns the length of its value.
    pub(super) async fn value_length(&mut self, key: Bytes) -> Result<Option<usize>> {
        Ok(match self {
            Connection::Fulcrum(keyspace) => {
                // In a leaderless keyspace, concurrent writes of a popular key leave siblings.
                let got = keyspace.get(key).siblings().send().await.map_err(annotate)?;
                got.values.first().map(|sibling| sibling.value.len())
            }
            Connection::Etcd(client) => client.get(key, None).await?.kvs().first().map(|pair| pair.value().len()),
            Connection::Redis(client) => client.value_length(&key).await?,
        })
    }

    /// Writes a key durably.
    pub(super) async fn put(&mut self, key: Bytes, value: Bytes) -> Result<()> {
        match self {
            Connection::Fulcrum(keyspace) => {
                let written = keyspace.put(key, value).send().await.map_err(annotate)?;
                ensure!(written.receipt.durable, "the write is not durable");
            }
            Connection::Etcd(client) => drop(client.put(key, value, None).await?),
            Connection::Redis(client) => client.set_all(&[(key, value)]).await?,
        }
        Ok(())
    }

    /// Reads up to `limit` rows in key order, and returns their number.
    pub(super) async fn scan(&mut self, start: Bytes, limit: u32) -> Result<usize> {
        match self {
            Connection::Fulcrum(keyspace) => {
                let rows = keyspace.scan(Range::from(start)).limit(limit.into()).rows();
                Ok(rows.try_collect::<Vec<_>>().await.map_err(annotate)?.len())
            }
            Connection::Etcd(client) => {
                let options = GetOptions::new().with_from_key().with_limit(limit.into());
                Ok(client.get(start, Some(options)).await?.kvs().len())
            }
            Connection::Redis(_) => bail!("Redis has no ordered scan"),
        }
    }

    async fn put_all(&mut self, pairs: Vec<(Bytes, Bytes)>) -> Result<()> {
        match self {
            Connection::Fulcrum(keyspace) => {
                let puts = pairs.into_iter().map(|(key, value)| WriteOp::new(key, Mutation::put(value)));
                scenario::write_batch(keyspace, puts.collect()).await
            }
            Connection::Etcd(client) => {
                let puts: Vec<_> = pairs.into_iter().map(|(key, value)| TxnOp::put(key, value, None)).collect();
                Ok(client.txn(Txn::new().and_then(puts)).await.map(drop)?)
            }
            Connection::Redis(client) => client.set_all(&pairs).await,
        }
    }
}

/// Creates Fulcrum's keyspace for the records.
pub(super) async fn keyspace(client: &Client, mode: Mode) -> Result<Keyspace> {
    scenario::keyspace(client, KEYSPACE, mode, REPLICAS, GROUPS).await
}

/// Writes the records from 0 to `count`, exclusive. The keys arrive in random order, and the values compress poorly.
pub(super) async fn load(connections: Vec<Connection>, count: u64) -> Result<()> {
    let (batch, loaders) = (super::etcd::BATCH, connections.len());
    let shares = connections.into_iter().zip(0..).map(async |(mut connection, loader)| {
        let mut draw = Rng::with_seed(loader);
        for first in (loader * batch..count).step_by(loaders * batch as usize) {
            let pair = |record| (key_name(record), random_text(&mut draw, RECORD_BYTES));
            connection.put_all((first..count.min(first + batch)).map(pair).collect()).await?;
        }
        Ok(())
    });
    try_join_all(shares).await.map(drop)
}

//! Callers that reach Fulcrum in plain gRPC: the generated stub, with one call per operation.
//!
//! The callers share 16 connections to the router, as etcd's callers do with its leader.

use super::driver::{CLIENTS, Turn};
use super::work::Work;
use crate::scenario::{self, VALUE, VALUE_BYTES};
use anyhow::{Result, ensure};
use bytes::Bytes;
use fastrand::Rng;
use fulcrum_client::v1::consistency::Level;
use fulcrum_client::v1::kv_client::KvClient;
use fulcrum_client::v1::{GetRequest, PutRequest};
use fulcrum_lab::ycsb::Caller;
use tonic::transport::Channel;

pub(super) struct GrpcCaller {
    stub: KvClient<Channel>,
    keyspace: &'static str,
    work: Work,
    keys: u64,
}

/// Returns the callers of a turn, on new connections.
pub(super) async fn callers(router: &str, keyspace: &'static str, keys: u64, turn: Turn) -> Result<Vec<GrpcCaller>> {
    let mut stubs = Vec::new();
    for _ in 0..CLIENTS.min(turn.callers) {
        stubs.push(KvClient::connect(format!("http://{router}")).await?);
    }
    let stubs = stubs.into_iter().cycle().take(turn.callers);
    Ok(stubs.map(|stub| GrpcCaller { stub, keyspace, work: turn.work, keys }).collect())
}

impl Caller for GrpcCaller {
    async fn call(&mut self, draw: &mut Rng) -> Result<()> {
        let (keyspace, key) = (self.keyspace.to_owned(), scenario::key(draw.u64(..self.keys)).into());
        if !self.work.is_get() {
            let put = PutRequest { keyspace, key, value: Bytes::from_static(&VALUE), ..PutRequest::default() };
            let written = self.stub.put(put).await?.into_inner();
            ensure!(written.receipt.is_some_and(|receipt| receipt.durable), "the write is not durable");
            return Ok(());
        }
        let got = self.stub.get(GetRequest { keyspace, key, options: None }).await?.into_inner();
        let level = got.receipt.and_then(|receipt| receipt.achieved?.level);
        ensure!(matches!(level, Some(Level::Linearizable(_))), "the read is not linearizable");
        let found = got.value.is_some_and(|value| value.value.len() == VALUE_BYTES);
        ensure!(found, "a key has no value of {VALUE_BYTES} bytes");
        Ok(())
    }
}

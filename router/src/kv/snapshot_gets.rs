//! Serves the gets of a snapshot. Its keys never change their group, so no request follows a split.

use crate::cuts::{KeyspaceSnapshot, decode_charged};
use crate::kv::batch::read_items;
use crate::kv::{KvService, unexpected_answer};
use fulcrum_api::wire::kv::KeyValues;
use fulcrum_api::wire::v1;
use fulcrum_cluster::key::validate_key;
use fulcrum_server::batch_get::BatchGetCollector;
use fulcrum_types::{Answer, GroupId, Query, RequestError, TraceContext};
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeMap;
use tokio::time::Instant;

/// Serves a `Kv.Get` that names a snapshot.
pub(super) async fn get(
    service: &KvService,
    request: v1::GetRequest,
    until: Instant,
    trace: Option<TraceContext>,
) -> Result<v1::GetResponse, RequestError> {
    validate_key(&request.key)?;
    let snapshot = open(service, &request.keyspace, request.options, until).await?;
    let read = snapshot.request("get", snapshot.owner_of(&request.key), Query::get(vec![request.key]), until);

    let answered = service.dispatch.ask(read, trace).await?;
    match answered.answer {
        Answer::Values(mut values) if values.len() == 1 => {
            Ok(KeyValues::from(values.remove(0)).into_response(Some(answered.receipt.into())))
        }
        other => Err(unexpected_answer(&other)),
    }
}

/// Serves a `Kv.BatchGet` that names a snapshot. The caller has checked its size.
pub(super) async fn batch_get(
    service: &KvService,
    request: v1::BatchGetRequest,
    until: Instant,
    trace: Option<TraceContext>,
) -> Result<v1::BatchGetResponse, RequestError> {
    let snapshot = open(service, &request.keyspace, request.options, until).await?;
    let mut parts: BTreeMap<GroupId, Vec<usize>> = BTreeMap::new();
    for (position, key) in request.keys.iter().enumerate() {
        parts.entry(snapshot.owner_of(key)).or_default().push(position);
    }

    let mut in_flight = FuturesUnordered::new();
    for (owner, positions) in parts {
        let keys = positions.iter().map(|position| request.keys[*position].clone()).collect();
        let read = snapshot.request("batch_get", owner, Query::get(keys), until);
        in_flight.push(async move { (positions, service.dispatch.ask(read, trace).await) });
    }

    let mut collector = BatchGetCollector::new(request.keys.len());
    while let Some((positions, result)) = in_flight.next().await {
        collector.add(&positions, result.and_then(|answered| read_items(answered, positions.len())));
    }
    Ok(collector.finish())
}

async fn open(
    service: &KvService,
    keyspace: &str,
    options: Option<v1::ReadOptions>,
    until: Instant,
) -> Result<KeyspaceSnapshot, RequestError> {
    let token = decode_charged(&options.unwrap_or_default().snapshot)?;
    KeyspaceSnapshot::open(&service.dispatch.table, keyspace, token, until).await
}

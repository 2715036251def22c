//! Serves the gets of a snapshot. Its keys never change their group, so no request follows a split.

use crate::cuts::{owner_at, request_at};
use crate::dispatch::RoutedRequest;
use crate::kv::batch::read_items;
use crate::kv::{KvService, charge_call, unexpected_answer};
use bytes::Bytes;
use fulcrum_api::wire::kv::KeyValues;
use fulcrum_api::wire::v1;
use fulcrum_cluster::key::validate_key;
use fulcrum_server::batch_get::BatchGetCollector;
use fulcrum_types::{Answer, GroupId, Query, RequestError, SnapshotToken, TraceContext};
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
    let mut reads = plan(service, "get", &request.keyspace, &[request.key], request.options, until).await?;
    let (_, read) = reads.pop().expect("one key needs one read");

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
    let reads = plan(service, "batch_get", &request.keyspace, &request.keys, request.options, until).await?;
    let mut in_flight = FuturesUnordered::new();
    for (positions, read) in reads {
        in_flight.push(async move { (positions, service.dispatch.ask(read, trace).await) });
    }

    let mut collector = BatchGetCollector::new(request.keys.len());
    while let Some((positions, result)) = in_flight.next().await {
        collector.add(&positions, result.and_then(|answered| read_items(answered, positions.len())));
    }
    Ok(collector.finish())
}

/// Returns one read for each group, with the positions of its keys. `name` is their operation in metrics.
async fn plan(
    service: &KvService,
    name: &'static str,
    keyspace: &str,
    keys: &[Bytes],
    options: Option<v1::ReadOptions>,
    until: Instant,
) -> Result<Vec<(Vec<usize>, RoutedRequest)>, RequestError> {
    let token = decode_with_map(service, &options.unwrap_or_default().snapshot, until).await?;
    let keyspace = service.keyspace(keyspace)?;
    let mut parts: BTreeMap<GroupId, Vec<usize>> = BTreeMap::new();
    for (position, key) in keys.iter().enumerate() {
        parts.entry(owner_at(&token, &keyspace, keyspace.group_of(key))?).or_default().push(position);
    }
    charge_call(parts.keys().map(|owner| size_of_val(token.groups[owner].committed.as_slice())).sum())?;

    let reads = parts.into_iter().map(|(owner, positions)| {
        let query = Query::get(positions.iter().map(|position| keys[*position].clone()).collect());
        (positions, request_at(&token, name, keyspace.clone(), owner, None, query, until))
    });
    Ok(reads.collect())
}

/// Decodes a token, and waits for its cluster map. The token of many groups is large, so no get holds it while waiting.
async fn decode_with_map(service: &KvService, encoded: &[u8], until: Instant) -> Result<SnapshotToken, RequestError> {
    let token = SnapshotToken::decode(encoded)?;
    let map_version = token.map_version;
    if service.dispatch.table.is_current(map_version) {
        return Ok(token);
    }
    drop(token);
    service.catch_up(map_version, until).await?;
    SnapshotToken::decode(encoded)
}

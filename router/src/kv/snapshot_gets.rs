//! Serves the gets of a snapshot. Its keys never change their group, so no request follows a split.

use crate::calls::charge_call;
use crate::cuts::{decode_with_map, owner_at, request_at};
use crate::dispatch::{Dispatch, RoutedRequest};
use crate::kv::batch::cut_off_error;
use crate::replies::{read_items, unexpected_answer};
use bytes::Bytes;
use fulcrum_api::wire::kv::KeyValues;
use fulcrum_api::wire::v1;
use fulcrum_cluster::Keyspace;
use fulcrum_cluster::key::validate_key;
use fulcrum_routing::RequestPurpose;
use fulcrum_server::batch_get::BatchGetCollector;
use fulcrum_types::{Answer, GroupId, Query, RequestError, SnapshotToken, TraceContext};
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::Instant;

/// Serves a `Kv.Get` that names a snapshot.
pub(super) async fn get(
    dispatch: &Arc<Dispatch>,
    request: v1::GetRequest,
    until: Instant,
    trace: Option<TraceContext>,
) -> Result<v1::GetResponse, RequestError> {
    validate_key(&request.key)?;
    let token = decode_with_map(dispatch, &request.options.unwrap_or_default().snapshot, until).await?;
    let mut reads =
        plan(&token, RequestPurpose::Get, &dispatch.keyspace(&request.keyspace)?, &[request.key], &[0], until)?;
    drop(token);
    let (_, read) = reads.pop().expect("one key needs one read");

    let answered = dispatch.ask(read, trace).await?;
    match answered.answer {
        Answer::Values(mut values) if values.len() == 1 => {
            Ok(KeyValues::from(values.remove(0)).into_response(Some(answered.receipt.into())))
        }
        other => Err(unexpected_answer(&other)),
    }
}

/// Serves a `Kv.BatchGet` that names a snapshot. The caller has checked its size.
pub(super) async fn batch_get(
    dispatch: &Arc<Dispatch>,
    request: v1::BatchGetRequest,
    until: Instant,
    trace: Option<TraceContext>,
) -> Result<BatchGetCollector, RequestError> {
    let token = decode_with_map(dispatch, &request.options.unwrap_or_default().snapshot, until).await?;
    let positions = Vec::from_iter(0..request.keys.len());
    let keyspace = dispatch.keyspace(&request.keyspace)?;
    let reads = plan(&token, RequestPurpose::BatchGet, &keyspace, &request.keys, &positions, until)?;
    drop(token);

    let mut values = BatchGetCollector::new(request.keys.len());
    collect(dispatch, reads, &mut values, |_| false, trace).await?;
    Ok(values)
}

/// Sends the reads of a batch, and adds their results to `values`. An error that `ends_call` fails all keys.
pub(super) async fn collect(
    dispatch: &Arc<Dispatch>,
    reads: Vec<(Vec<usize>, RoutedRequest)>,
    values: &mut BatchGetCollector,
    ends_call: fn(&RequestError) -> bool,
    trace: Option<TraceContext>,
) -> Result<(), RequestError> {
    let mut in_flight = FuturesUnordered::new();
    for (positions, read) in reads {
        in_flight.push(async move { (positions, dispatch.ask(read, trace).await) });
    }

    while let Some((positions, result)) = in_flight.next().await {
        if let Some(error) = cut_off_error(dispatch, &result) {
            return Err(error);
        }
        match result {
            Err(error) if ends_call(&error) => return Err(error),
            result => values.add(&positions, result.and_then(|answered| read_items(answered, positions.len()))),
        }
    }
    Ok(())
}

/// Returns one read for each group, with those of `positions` that it serves. The map of `keyspace` must be at least as
/// new as the token.
pub(super) fn plan(
    token: &SnapshotToken,
    purpose: RequestPurpose,
    keyspace: &Arc<Keyspace>,
    keys: &[Bytes],
    positions: &[usize],
    until: Instant,
) -> Result<Vec<(Vec<usize>, RoutedRequest)>, RequestError> {
    let mut parts: BTreeMap<GroupId, Vec<usize>> = BTreeMap::new();
    for &position in positions {
        parts.entry(owner_at(token, keyspace, keyspace.group_of(&keys[position]))?).or_default().push(position);
    }
    charge_call(parts.keys().map(|owner| size_of_val(token.groups[owner].committed.as_slice())).sum())?;

    let reads = parts.into_iter().map(|(owner, positions)| {
        let query = Query::get(positions.iter().map(|position| keys[*position].clone()).collect());
        (positions, request_at(token, purpose, keyspace.clone(), owner, query, until))
    });
    Ok(reads.collect())
}

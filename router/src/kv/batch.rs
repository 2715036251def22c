//! Serves batches. The router splits a batch by group, sends the parts in parallel and returns the results in the
//! requested order. If a group fails, only its own items fail.
//!
//! If a group splits meanwhile, the router divides its part again. All parts have the same idempotency key and
//! fingerprint, so that each group recognises a retry.
//!
//! At a router that is cut off, the whole call fails instead of its items. Clients repeat a failed call at another
//! router under the same idempotency key, but they take the result of an item as final.

mod get;

pub(crate) use get::{get, get_at_snapshot};

use crate::calls::session_map_version;
use crate::dispatch::{Dispatch, PartResult, RoutedRequest};
use crate::replies::write_outcomes;
use crate::usage::{Round, Sample, call_of};
use bytes::Bytes;
use fulcrum_advice::{Access, Request};
use fulcrum_api::wire::v1;
use fulcrum_cluster::Keyspace;
use fulcrum_cluster::key::{bytes_of, validate_batch};
use fulcrum_types::{
    Answered, ErrorAction, GroupId, IdempotencyKey, Operation, RequestError, SessionToken, TraceContext,
    WriteFingerprint, WriteOp, WriteRequest,
};
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::Instant;

/// The items of a batch that were sent to one group.
struct Part {
    group: GroupId,
    /// The positions of the items in the batch.
    positions: Vec<usize>,
}

/// Splits `positions`, which are indexes into `keys`, by the group that owns each key.
fn by_group(keyspace: &Keyspace, keys: &[Bytes], positions: &[usize]) -> BTreeMap<GroupId, Vec<usize>> {
    let mut groups: BTreeMap<GroupId, Vec<usize>> = BTreeMap::new();
    for position in positions {
        let group = keyspace.group_of(&keys[*position]);
        groups.entry(group).or_default().push(*position);
    }
    groups
}

/// Sends one request per group of `parts`, which `create_request` makes from the positions of the group's keys. Passes each result
/// to `on_result` as it arrives, with these positions.
async fn run_parts(
    dispatch: &Arc<Dispatch>,
    keyspace: &Keyspace,
    keys: &[Bytes],
    parts: BTreeMap<GroupId, Vec<usize>>,
    trace: Option<TraceContext>,
    create_request: impl Fn(&Keyspace, GroupId, &[usize]) -> RoutedRequest,
    mut on_result: impl FnMut(Vec<usize>, Result<Answered, RequestError>),
) {
    let send = |request: RoutedRequest, positions: Vec<usize>| async move {
        let sent = Part { group: request.group, positions };
        (sent, dispatch.run_part(request, trace).await)
    };

    // Send all parts at once, and handle the results in the order of their arrival.
    let usage = dispatch.metrics.usage();
    let began = Instant::now();
    let mut round = Round::new();
    let mut in_flight = FuturesUnordered::new();
    for (group, positions) in parts {
        let request = create_request(keyspace, group, &positions);
        if usage.is_on() {
            round.push(call_of(&request));
        }
        in_flight.push(send(request, positions));
    }

    // The latency of a batch with a failed or lowered part says nothing about its path.
    let mut is_typical = true;
    while let Some((Part { group, positions }, PartResult { result, in_doubt })) = in_flight.next().await {
        let Err(error @ RequestError::WrongGroup { .. }) = result else {
            let result = result.map(|reply| *reply);
            is_typical &= result.as_ref().is_ok_and(|answered| answered.receipt.lowered.is_none());
            on_result(positions, result);
            continue;
        };

        // Split the part by the newest map. `WrongGroup` would tell the client that nothing was applied, so a part that
        // may have been applied (`in_doubt`) is resent even if this map shows no child.
        let view = dispatch.table.view();
        let newest = view.map.keyspace(keyspace.id).map_or(keyspace, Arc::as_ref);
        let owners = by_group(newest, keys, &positions);
        let has_moved = owners.keys().any(|owner| *owner != group);
        if !has_moved && !in_doubt {
            on_result(positions, Err(error));
            continue;
        }

        for (owner, positions) in owners {
            let request = RoutedRequest { in_doubt, ..create_request(newest, owner, &positions) };
            in_flight.push(send(request, positions));
        }
    }

    let (kind, keys) = match round.first() {
        None => return,
        Some((_, Access::Write)) => (Request::BatchWrite, 0),
        Some(_) => (Request::BatchGet, keys.len() as u32),
    };
    usage.sample(keyspace, kind, Sample { rounds: vec![round], keys, took: is_typical.then(|| began.elapsed()) });
}

/// Returns the error of a part that has failed because this router reaches no node.
fn cut_off_error(dispatch: &Dispatch, result: &Result<Answered, RequestError>) -> Option<RequestError> {
    let error = result.as_ref().err()?;
    let lacks_response = matches!(error, RequestError::Unreachable { .. } | RequestError::Unknown { .. });
    (lacks_response && dispatch.backends.contact().is_cut_off()).then(|| error.clone())
}

/// Serves `Kv.BatchWrite`.
pub(crate) async fn write(
    dispatch: &Arc<Dispatch>,
    request: v1::BatchWriteRequest,
    until: Instant,
    trace: Option<TraceContext>,
) -> Result<v1::BatchWriteResponse, RequestError> {
    // Only a client that has its own idempotency key can repeat a batch.
    let has_key = request.idempotency.is_some();
    let (response, cut_off) = write_items(dispatch, request, until, trace).await?;
    cut_off.filter(|_| has_key).map_or(Ok(response), Err)
}

/// Returns the result of each write. If this router is cut off, also returns the error of the whole call.
pub(crate) async fn write_items(
    dispatch: &Arc<Dispatch>,
    request: v1::BatchWriteRequest,
    until: Instant,
    trace: Option<TraceContext>,
) -> Result<(v1::BatchWriteResponse, Option<RequestError>), RequestError> {
    use v1::batch_write_response::Item;
    // Check the whole batch first, so that no group applies a part of an invalid one.
    let ops = request.writes.into_iter().map(TryInto::try_into).collect::<Result<Vec<WriteOp>, _>>()?;
    validate_batch(ops.len(), ops.iter().map(bytes_of).sum())?;
    dispatch.catch_up(session_map_version(request.session.as_ref()), until).await?;
    let keyspace = dispatch.keyspace(&request.keyspace)?;
    keyspace.check_batch(&ops, request.write_quorum)?;
    let version = dispatch.table.view().map.cluster_version;
    ops.iter().try_for_each(|op| op.mutation.check_version(version))?;
    let session = request.session.map(|token| Arc::new(SessionToken::from(token)));

    // Issue the key here and not for each part, because a part that is split again must keep it.
    let key_guard;
    let idempotency: IdempotencyKey = match request.idempotency {
        Some(key) => key.try_into()?,
        None => {
            key_guard = dispatch.key_issuer.next();
            key_guard.key
        }
    };

    let fingerprint = WriteFingerprint::of(&ops);
    let create_request = |newest: &Keyspace, group, positions: &[usize]| {
        let operation = Operation::Write(vec![WriteRequest {
            idempotency: Some(idempotency),
            fingerprint,
            seen: newest.session_position(group, session.as_deref()),
            ops: positions.iter().map(|position| ops[*position].clone()).collect(),
            quorum: request.write_quorum,
        }]);
        RoutedRequest { session: session.clone(), ..RoutedRequest::write(keyspace.clone(), group, operation, until) }
    };

    // The error of a group becomes the result of each of its items.
    let mut items = vec![Item::default(); ops.len()];
    let mut receipts = Vec::<v1::Receipt>::new();
    let mut cut_off = None;
    let mut may_be_applied = false;
    let on_result = |positions: Vec<usize>, result: Result<Answered, RequestError>| {
        cut_off = cut_off.take().or_else(|| cut_off_error(dispatch, &result));
        may_be_applied |= result.as_ref().err().is_none_or(|error| error.action() == ErrorAction::CheckOutcome);
        match result.and_then(write_outcomes) {
            Ok((outcomes, receipt)) => {
                receipts.push(receipt.into());
                for (position, outcome) in positions.iter().zip(outcomes) {
                    items[*position] = outcome.into();
                }
            }
            Err(error) => {
                for position in positions {
                    items[position] = Item::from(&error);
                }
            }
        }
    };

    let keys: Vec<Bytes> = ops.iter().map(|op| op.key.clone()).collect();
    let parts = by_group(&keyspace, &keys, &Vec::from_iter(0..keys.len()));
    run_parts(dispatch, &keyspace, &keys, parts, trace, create_request, on_result).await;
    receipts.sort_by_key(|receipt| receipt.group);

    // If the client must not repeat the batch, the items tell it more.
    let may_repeat = keyspace.options.mode.is_ordered() || ops.iter().all(|op| keyspace.options.may_repeat(op));
    let cut_off = cut_off.filter(|_| may_repeat || !may_be_applied).map(|error| match error {
        RequestError::Unreachable { .. } if may_be_applied => {
            RequestError::Unknown { reason: "the router has lost contact with all nodes during the batch".into() }
        }
        error => error,
    });
    Ok((v1::BatchWriteResponse { items, receipts }, cut_off))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dispatch::tests::{dispatch, earlier_owner};
    use fulcrum_cluster::SlotTable;
    use fulcrum_types::Mutation;
    use std::sync::Mutex;
    use std::time::Duration;

    /// The router planned with a map in which one group owned all slots. No node answers, so every part ends at its
    /// deadline.
    #[tokio::test]
    async fn a_part_whose_slots_have_moved_is_split_among_the_new_owners() {
        let (dispatch, keyspace) = dispatch(99);
        let old = earlier_owner(&keyspace, b"");
        let before = Keyspace { slots: SlotTable::from_ranges(&[(0, 1024, old)]).unwrap(), ..(*keyspace).clone() };
        let keys: Vec<Bytes> = (0..40).map(|n| format!("key {n}").into()).collect();
        let sent = Mutex::new(Vec::new());
        let create_request = |_: &Keyspace, group, positions: &[usize]| {
            let mut sent = sent.lock().unwrap();
            let until = Instant::now() + Duration::from_secs(if sent.is_empty() { 60 } else { 0 });
            sent.push((group, positions.to_vec()));
            let ops = positions.iter().map(|at| WriteOp::new(keys[*at].clone(), Mutation::Delete));
            let operation = Operation::Write(vec![WriteRequest::new(None, ops.collect())]);
            RoutedRequest::write(keyspace.clone(), group, operation, until)
        };
        let mut results = Vec::new();
        let all: Vec<usize> = (0..keys.len()).collect();
        let parts = by_group(&before, &keys, &all);
        run_parts(&dispatch, &before, &keys, parts, None, create_request, |positions, _| results.push(positions)).await;
        let owners = by_group(&keyspace, &keys, &all);
        assert!(owners.len() > 1);
        assert!(results.len() == owners.len() && owners.values().all(|positions| results.contains(positions)));
        let expected: Vec<_> = [(old, all)].into_iter().chain(owners).collect();
        assert_eq!(*sent.lock().unwrap(), expected);
    }
}

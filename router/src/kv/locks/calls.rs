//! `Kv.WriteLock`, `Kv.GetLock` and `Kv.ListLocks`: translates the names of locks to [their keys](locks), and back.

use super::keyspace_with_locks;
use crate::dispatch::{Dispatch, RoutedRequest, find_keyspace};
use crate::kv::scan::Scan;
use crate::kv::watch::Watches;
use crate::timers::LOCK_OBSERVE_MAX;
use bytes::Bytes;
use fulcrum_api::wire::kv::{SingleKeyWrite, get_response};
use fulcrum_api::wire::v1::{self, watch_request::Keys, write_lock_request::Action};
use fulcrum_cluster::key::validate_key;
use fulcrum_cluster::limits::{LEASE_TTL, MAX_HOLDER_BYTES, MAX_LOCK_VALUE_BYTES};
use fulcrum_cluster::locks::{self, LockRecord};
use fulcrum_routing::RoutingView;
use fulcrum_server::listener::Retirement;
use fulcrum_types::{Condition, KeyRange, Level, Mutation, RequestError, TraceContext, Version, WriteOp, codec};
use futures::StreamExt;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Maximum number of locks and entries that one page of a list covers.
const PAGE_ROWS: u64 = 1_000;

/// Converts the request to a conditional write of the lock's key.
pub(in crate::kv) fn decode_write(
    dispatch: &Dispatch,
    view: &RoutingView,
    request: v1::WriteLockRequest,
) -> Result<SingleKeyWrite, RequestError> {
    validate_key(&request.name)?;
    let key = locks::key_of(&request.name, find_keyspace(view, &request.keyspace)?.options.partitioning());

    let (condition, mutation) = match request.action {
        Some(Action::Acquire(acquire)) => (Condition::Absent, put_of(request.name, acquire, now_ms(dispatch))?),
        Some(Action::Renew(renew)) => {
            (Condition::VersionIs(Version(renew.token)), Mutation::Renew { ttl: ttl_of(renew.ttl_ms)? })
        }
        Some(Action::Release(release)) => (Condition::VersionIs(Version(release.token)), Mutation::Delete),
        None => return Err(invalid("the request has no action", "set `acquire`, `renew` or `release`")),
    };
    Ok(SingleKeyWrite {
        keyspace: request.keyspace,
        op: WriteOp { condition, ..WriteOp::new(key, mutation) },
        idempotency: request.idempotency.map(TryInto::try_into).transpose()?,
        session: request.session.map(Into::into),
        quorum: 0,
    })
}

/// Like [`decode_write`], and addresses the write to its group.
pub(in crate::kv) fn route_write(
    dispatch: &Dispatch,
    view: &RoutingView,
    request: v1::WriteLockRequest,
    until: Instant,
) -> Result<RoutedRequest, RequestError> {
    let write = decode_write(dispatch, view, request)?;
    Ok(RoutedRequest::decoded_write(find_keyspace(view, &write.keyspace)?, write, until))
}

fn put_of(
    name: Bytes,
    acquire: v1::write_lock_request::Acquire,
    acquired_at_ms: u64,
) -> Result<Mutation, RequestError> {
    let v1::write_lock_request::Acquire { ttl_ms, holder, value } = acquire;
    if holder.is_empty() || holder.len() > MAX_HOLDER_BYTES || holder.contains(char::is_control) {
        let remedy = format!("use 1 to {MAX_HOLDER_BYTES} bytes without control characters, such as `host:pid`");
        return Err(invalid("the name of the holder is invalid", &remedy));
    }
    if value.len() > MAX_LOCK_VALUE_BYTES {
        let remedy = format!("use at most {MAX_LOCK_VALUE_BYTES}");
        return Err(invalid(&format!("the value of the lock has {} bytes", value.len()), &remedy));
    }

    let record = LockRecord { name, holder, value, acquired_at_ms };
    Ok(Mutation::Put { value: codec::encode(&record), ttl: Some(ttl_of(ttl_ms)?) })
}

fn ttl_of(ttl_ms: u64) -> Result<Duration, RequestError> {
    let ttl = Duration::from_millis(ttl_ms);
    if !LEASE_TTL.contains(&ttl) {
        let remedy = format!("use {} to {}", LEASE_TTL.start().as_millis(), LEASE_TTL.end().as_millis());
        return Err(invalid(&format!("`ttl_ms` of the lock is {ttl_ms}"), &remedy));
    }
    Ok(ttl)
}

fn invalid(mistake: &str, remedy: &str) -> RequestError {
    RequestError::Invalid { reason: format!("{mistake}; nothing was applied; {remedy}") }
}

/// Serves `Kv.GetLock`. It waits on a watch, so that all observers of a group share one poll.
pub(in crate::kv) async fn get(
    dispatch: &Arc<Dispatch>,
    watches: &Arc<Watches>,
    request: v1::GetLockRequest,
    until: Instant,
    retirement: Retirement,
    trace: Option<TraceContext>,
) -> Result<Option<v1::HeldLock>, RequestError> {
    validate_key(&request.name)?;
    let keyspace = keyspace_with_locks(dispatch, &request.keyspace)?;
    let key = locks::key_of(&request.name, keyspace.options.partitioning());
    let get = v1::GetRequest { keyspace: request.keyspace.clone(), key: key.clone(), options: linearizable() };
    let Some(known_token) = request.wait_while_token else {
        return read(dispatch, get, until, trace).await;
    };

    // The watch begins before the read, so it misses no later change.
    let watch = v1::WatchRequest { keyspace: request.keyspace, keys: Some(Keys::Key(key)), ..Default::default() };
    let messages = watches.open(watch, Some(until), retirement, trace).await?;
    let lock = read(dispatch, get.clone(), until, trace).await?;
    if lock.as_ref().map_or(0, |lock| lock.token) != known_token {
        return Ok(lock);
    }

    // Whatever ends the wait, the second read has the result.
    let wait = LOCK_OBSERVE_MAX.min(until.saturating_duration_since(Instant::now()) / 2);
    let _ = timeout(wait, messages.any(|message| ready(!message.is_ok_and(|ok| ok.changes.is_empty())))).await;
    read(dispatch, get, until, trace).await
}

async fn read(
    dispatch: &Arc<Dispatch>,
    get: v1::GetRequest,
    until: Instant,
    trace: Option<TraceContext>,
) -> Result<Option<v1::HeldLock>, RequestError> {
    let request = RoutedRequest::get(&dispatch.table.view(), get, until)?;
    let found = get_response(dispatch.ask(request, trace).await?)?;
    Ok(found.value.and_then(|stored| held_lock(&stored, now_ms(dispatch))))
}

/// Serves `Kv.ListLocks`.
pub(in crate::kv) async fn list(
    dispatch: &Arc<Dispatch>,
    request: v1::ListLocksRequest,
    until: Instant,
    trace: Option<TraceContext>,
) -> Result<v1::ListLocksResponse, RequestError> {
    let v1::ListLocksRequest { keyspace, resume_token } = request;
    keyspace_with_locks(dispatch, &keyspace)?;
    let KeyRange { start, end } = locks::whole_range();
    let options = linearizable();
    let scan = v1::ScanRequest { keyspace, start, end, limit: PAGE_ROWS, resume_token, options, ..Default::default() };

    let page = Scan::new(dispatch.clone(), scan)?.next_page(until, trace).await?;
    let now_ms = now_ms(dispatch);
    let locks = page.rows.iter().filter_map(|row| held_lock(row.value.as_ref()?, now_ms));
    Ok(v1::ListLocksResponse { locks: locks.collect(), resume_token: page.resume_token })
}

/// Returns `None` for the empty value of an entry.
fn held_lock(stored: &v1::Value, now_ms: u64) -> Option<v1::HeldLock> {
    let LockRecord { name, holder, value, acquired_at_ms } = codec::decode(&stored.value).ok()?;
    Some(v1::HeldLock { name, holder, value, token: stored.version, age_ms: now_ms.saturating_sub(acquired_at_ms) })
}

fn linearizable() -> Option<v1::ReadOptions> {
    Some(v1::ReadOptions { consistency: Some(Level::Linearizable.into()), ..Default::default() })
}

/// The groups' replicated time, as this router estimates it.
fn now_ms(dispatch: &Dispatch) -> u64 {
    dispatch.key_issuer.clock().now().wall_ms
}

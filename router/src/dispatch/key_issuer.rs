//! The router's own idempotency keys, for writes that arrive without one.
//!
//! The router acts as a client of the groups: it has a client id and gives its writes sequence numbers. Its low-water
//! mark is the lowest sequence number still in flight. Groups accept an id with a mark for at least 30 minutes after it
//! was issued, so the router takes a new id long before that.

use fulcrum_os::clock::Clock;
use fulcrum_os::entropy::random_u64;
use fulcrum_types::{ClientId, IdempotencyKey, Operation, Sequence, WriteRequest};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;

/// How long a client id is used, in milliseconds.
const RENEW_AFTER_MS: u64 = 60_000;

/// Issues idempotency keys.
pub(crate) struct KeyIssuer {
    clock: Arc<dyn Clock>,
    allocator: Mutex<SequenceAllocator>,
}

/// The sequence numbers of one client id.
struct SequenceAllocator {
    client: ClientId,
    issued_at_ms: u64,
    next: Sequence,
    in_flight: BTreeSet<Sequence>,
}

impl SequenceAllocator {
    fn new(now_ms: u64) -> Self {
        Self { client: ClientId(random_u64()), issued_at_ms: now_ms, next: Sequence(1), in_flight: BTreeSet::new() }
    }
}

/// An idempotency key in use. Its sequence number counts as in flight until this guard is dropped.
pub(crate) struct IdempotencyKeyGuard {
    key_issuer: Arc<KeyIssuer>,
    pub(crate) key: IdempotencyKey,
}

impl Drop for IdempotencyKeyGuard {
    fn drop(&mut self) {
        let mut allocator = self.key_issuer.allocator.lock();
        if allocator.client == self.key.client {
            allocator.in_flight.remove(&self.key.sequence);
        }
    }
}

impl KeyIssuer {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        let now_ms = clock.now().wall_ms;
        Arc::new(Self { clock, allocator: Mutex::new(SequenceAllocator::new(now_ms)) })
    }

    /// Returns the clock that provides the issue times of keys. It follows the groups' replicated time, not the
    /// machine's clock.
    pub(crate) fn clock(&self) -> &dyn Clock {
        &*self.clock
    }

    /// Returns a new client id and its issue time, for `OpenSession`.
    pub(crate) fn for_client(&self) -> (ClientId, u64) {
        (ClientId(random_u64()), self.clock.now().wall_ms)
    }

    /// Adds the router's own idempotency key to a write that has no key, so that the write can be repeated safely.
    pub(super) fn add_missing_key(self: &Arc<Self>, operation: &mut Operation) -> Option<IdempotencyKeyGuard> {
        let Operation::Write(requests) = operation else {
            return None;
        };
        // Only a single write can lack an idempotency key. Coalesced writes got their keys when they were buffered.
        let [WriteRequest { idempotency, .. }] = &mut requests[..] else {
            return None;
        };
        if idempotency.is_some() {
            return None;
        }

        let key_guard = self.next();
        *idempotency = Some(key_guard.key);
        Some(key_guard)
    }

    /// Returns the next idempotency key.
    pub(crate) fn next(self: &Arc<Self>) -> IdempotencyKeyGuard {
        let now_ms = self.clock.now().wall_ms;
        let mut allocator = self.allocator.lock();
        if now_ms.abs_diff(allocator.issued_at_ms) > RENEW_AFTER_MS {
            *allocator = SequenceAllocator::new(now_ms);
        }

        let sequence = allocator.next;
        allocator.next = sequence.next();
        allocator.in_flight.insert(sequence);

        let low_water = allocator.in_flight.first().copied().unwrap_or(sequence);
        let key =
            IdempotencyKey { client: allocator.client, sequence, issued_at_ms: allocator.issued_at_ms, low_water };
        drop(allocator);
        IdempotencyKeyGuard { key_issuer: self.clone(), key }
    }
}

//! What a node has recently admitted in a keyspace that is above its quota.

use super::effect::{LockWrite, RequestEffect};
use bytes::Bytes;
use fulcrum_types::Mono;
use std::collections::BTreeMap;
use std::time::Duration;

/// The node admits requests for this much time in advance.
const BURST: Duration = Duration::from_secs(5);
/// Requests above this size have a rate of their own, so that a batch cannot delay the renewal of a lock.
const SMALL_REQUEST_BYTES: u64 = 1024;
/// The size of the locks and entries that a node admits above the quota.
const LOCK_BYTES_MAX: u64 = 1_000_000;

#[derive(Default)]
pub(super) struct Admissions {
    /// The keys whose space a request has spent on other keys, with their sizes then and the deadline of that request.
    reserved: BTreeMap<Bytes, (u64, Mono)>,
    /// When the limited rate has made up for the admitted small and large requests.
    small_until: Mono,
    large_until: Mono,
    /// The locks and entries that this node has admitted or renewed, with their sizes and expiries.
    locks: BTreeMap<Bytes, (u64, Mono)>,
    lock_bytes: u64,
}

impl Admissions {
    pub(super) fn expire(&mut self, now: Mono) {
        self.reserved.retain(|_, (_, until)| now < *until);
        self.locks.retain(|_, (_, until)| now < *until);
        self.lock_bytes = self.locks.values().map(|(bytes, _)| bytes).sum();
    }

    /// Counts the lock that a request writes. Returns `false` if a new lock does not fit. Renewals count too, so that
    /// a new primary learns of the locks that its predecessor has admitted.
    pub(super) fn count_lock(&mut self, effect: &RequestEffect<'_>, now: Mono) -> bool {
        let Some((key, write)) = effect.lock else { return true };
        let (known_bytes, known_until) = self.locks.get(key).copied().unwrap_or_default();
        let (LockWrite::Put(bytes, ttl) | LockWrite::Renew(bytes, ttl)) = write else {
            self.locks.remove(key);
            self.lock_bytes -= known_bytes;
            return true;
        };

        let added_bytes = bytes.saturating_sub(known_bytes);
        if self.lock_bytes + added_bytes > LOCK_BYTES_MAX {
            return matches!(write, LockWrite::Renew(..));
        }
        self.lock_bytes += added_bytes;
        // A key can share its memory with a whole message.
        self.locks.insert(Bytes::copy_from_slice(key), (known_bytes + added_bytes, known_until.max(now + ttl)));
        true
    }

    /// Whether a request counts on a value whose space an unapplied request has spent. Concurrent requests could
    /// otherwise each delete the same value, and each add another. A request that only deletes counts on nothing.
    pub(super) fn has_reserved_key(&self, effect: &RequestEffect<'_>, now: Mono) -> bool {
        let is_reserved = effect.replaced_keys().any(|(key, replaced)| {
            self.reserved.get(key).is_some_and(|(bytes, until)| *bytes == replaced.bytes && now < *until)
        });
        is_reserved && effect.limited_bytes().is_some()
    }

    pub(super) fn reserve_freed_keys(&mut self, effect: &RequestEffect<'_>, deadline: Mono) {
        if effect.needs_freed_bytes() {
            let freed = effect.replaced_keys().filter(|(_, replaced)| replaced.is_freed);
            // A key can share its memory with a whole message.
            self.reserved
                .extend(freed.map(|(key, replaced)| (Bytes::copy_from_slice(key), (replaced.bytes, deadline))));
        }
    }

    /// Counts a request towards a rate of `limit` bytes in each `period`. Returns `false` if it must wait.
    pub(super) fn take_rate(&mut self, effect: &RequestEffect<'_>, now: Mono, limit: u64, period: Duration) -> bool {
        let Some(bytes) = effect.limited_bytes() else { return true };
        let until = if bytes <= SMALL_REQUEST_BYTES { &mut self.small_until } else { &mut self.large_until };
        if until.since(now) > BURST {
            return false;
        }
        *until = now.max(*until) + period.mul_f64((bytes as f64 / limit as f64).min(1.0));
        true
    }
}

//! Client ids and idempotency keys. They make it safe to retry a write.
//!
//! A server issues a client id together with its issue time. The client gives each write a sequence number under this
//! id. Each write also carries a low-water mark: the lowest sequence number that is still unfinished. The groups keep
//! the outcomes of all writes at or above the low-water mark.
//!
//! - A number is unfinished while its write is in flight. It stays unfinished while an
//!   [`UnfinishedWrite`](crate::UnfinishedWrite) with that number exists.
//! - The client requests a new id after 60 s, long before the groups reject the old one. Writes in flight keep their old id.
//! - Transaction attempts take their numbers from the same sequence. The groups expire transaction outcomes by age and
//!   ignore the low-water mark.
//! - The clock that measures the age of an id keeps running while the machine is suspended. If an id still gets too
//!   old, the groups reject it, and the client requests a new one.

use fulcrum_os::{Clock, SystemClock};
use fulcrum_types::{ClientId, IdempotencyKey, Mono, Sequence, TransactionId};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Age at which the client requests a new id. Groups accept an id for at least 30 minutes.
const RENEW_AFTER: Duration = Duration::from_secs(60);

/// Returns the current time on the monotonic clock that measures the age of client ids.
pub(crate) fn now() -> Mono {
    SystemClock.now().mono
}

/// A client id and the sequence numbers issued under it.
#[derive(Debug)]
pub(crate) struct IssuedId {
    client: ClientId,
    /// The server's time when it issued the id.
    issued_at_ms: u64,
    received_at: Mono,
    numbers: Mutex<SequenceNumbers>,
}

#[derive(Debug, Default)]
struct SequenceNumbers {
    last: Sequence,
    unfinished: BTreeSet<Sequence>,
}

impl IssuedId {
    pub(crate) fn new(client: ClientId, issued_at_ms: u64) -> Arc<Self> {
        Arc::new(Self { client, issued_at_ms, received_at: now(), numbers: Mutex::default() })
    }

    pub(crate) fn client(&self) -> ClientId {
        self.client
    }

    /// Whether calls must not use the id even while the next one is requested. Its time may have become inexact.
    pub(crate) fn is_too_old(&self, now: Mono) -> bool {
        now.since(self.received_at) > 2 * RENEW_AFTER
    }

    pub(crate) fn needs_renewal(&self, now: Mono) -> bool {
        now.since(self.received_at) > RENEW_AFTER
    }

    /// Returns the idempotency key of a write that begins now.
    pub(crate) fn next_key(self: &Arc<Self>) -> IdempotencyKeyGuard {
        let mut numbers = self.numbers.lock();
        let sequence = numbers.last.next();
        numbers.last = sequence;
        numbers.unfinished.insert(sequence);

        let low_water = numbers.unfinished.first().copied().unwrap_or(sequence);
        IdempotencyKeyGuard {
            key: IdempotencyKey { client: self.client, sequence, issued_at_ms: self.issued_at_ms, low_water },
            issued: self.clone(),
        }
    }

    /// Returns the id of a transaction that begins now.
    pub(crate) fn next_transaction(&self, now: Mono) -> TransactionId {
        let mut numbers = self.numbers.lock();
        numbers.last = numbers.last.next();
        TransactionId::new(self.time_ms(now), self.client, numbers.last)
    }

    /// The server's time when it issued the client id, plus the local time elapsed since. The client id is renewed
    /// every 60 s, so the result stays close to the servers' time.
    pub(crate) fn time_ms(&self, now: Mono) -> u64 {
        let elapsed_ms = u64::try_from(now.since(self.received_at).as_millis()).unwrap_or(u64::MAX);
        self.issued_at_ms.saturating_add(elapsed_ms)
    }
}

/// Guard for the idempotency key of a write. The key's sequence number counts as unfinished, and holds back the
/// low-water mark, until the guard is dropped.
#[derive(Debug)]
pub(crate) struct IdempotencyKeyGuard {
    pub(crate) key: IdempotencyKey,
    issued: Arc<IssuedId>,
}

impl Drop for IdempotencyKeyGuard {
    fn drop(&mut self) {
        let mut numbers = self.issued.numbers.lock();
        numbers.unfinished.remove(&self.key.sequence);
    }
}

impl IdempotencyKeyGuard {
    /// Wraps an idempotency key that another process issued, for looking up the outcome of that write. The key gets a
    /// low-water mark. A group that may have forgotten the write then reports it as expired.
    pub(crate) fn of_other_process(mut key: IdempotencyKey) -> Self {
        key.low_water = key.sequence;
        IdempotencyKeyGuard { issued: IssuedId::new(key.client, key.issued_at_ms), key }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_low_water_mark_is_the_lowest_unfinished_number() {
        let issued = IssuedId::new(ClientId(7), 100);
        let first = issued.next_key();
        let second = issued.next_key();
        assert_eq!(first.key.low_water, Sequence(1));
        assert_eq!(second.key.low_water, Sequence(1));
        drop(first);
        let third = issued.next_key();
        assert_eq!((third.key.sequence, third.key.low_water), (Sequence(3), Sequence(2)));
        drop(second);
        drop(third);
        let fourth = issued.next_key();
        assert_eq!((fourth.key.sequence, fourth.key.low_water), (Sequence(4), Sequence(4)));
    }

    #[test]
    fn a_transaction_id_contains_server_time_and_the_next_sequence_number() {
        let issued = IssuedId::new(ClientId(7), 100);
        let key_guard = issued.next_key();
        let begun = issued.next_transaction(issued.received_at + Duration::from_millis(20));
        assert_eq!(begun.to_string(), "120-7-2");
        drop(key_guard);
        let next = issued.next_key().key;
        assert_eq!((next.sequence, next.low_water), (Sequence(3), Sequence(3)));
        assert!(begun < issued.next_transaction(issued.received_at + Duration::from_millis(20)));
    }

    #[test]
    fn an_id_must_be_renewed_after_60_s() {
        let issued = IssuedId::new(ClientId(1), 100);
        assert!(!issued.needs_renewal(issued.received_at + RENEW_AFTER));
        assert!(issued.needs_renewal(issued.received_at + RENEW_AFTER + Duration::from_secs(1)));
    }
}

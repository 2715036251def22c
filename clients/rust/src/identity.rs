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

use fulcrum_api::{Clock, SystemClock};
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
pub(crate) struct ClientIdentity {
    client: ClientId,
    issued_at_ms: u64,
    opened: Mono,
    numbers: Mutex<Numbers>,
}

#[derive(Debug, Default)]
struct Numbers {
    last: Sequence,
    unfinished: BTreeSet<Sequence>,
}

impl ClientIdentity {
    pub(crate) fn new(client: ClientId, issued_at_ms: u64) -> Arc<Self> {
        Arc::new(Self { client, issued_at_ms, opened: now(), numbers: Mutex::default() })
    }

    pub(crate) fn aged(&self, now: Mono) -> bool {
        now.since(self.opened) > RENEW_AFTER
    }

    pub(crate) fn next(self: &Arc<Self>) -> IdempotencyKeyGuard {
        let mut numbers = self.numbers.lock();
        let sequence = numbers.last.next();
        numbers.last = sequence;
        numbers.unfinished.insert(sequence);
        let low_water = numbers.unfinished.first().copied().unwrap_or(sequence);
        IdempotencyKeyGuard {
            key: IdempotencyKey { client: self.client, sequence, issued_at_ms: self.issued_at_ms, low_water },
            identity: self.clone(),
        }
    }
}

impl ClientIdentity {
    /// Returns the id of a transaction that begins now.
    pub(crate) fn begin(&self, now: Mono) -> TransactionId {
        let mut numbers = self.numbers.lock();
        numbers.last = numbers.last.next();
        TransactionId::new(self.time_ms(now), self.client, numbers.last)
    }

    /// The server's time when it issued the client id, plus the local time elapsed since. The client id is renewed
    /// every 60 s, so the result stays close to the servers' time.
    pub(crate) fn time_ms(&self, now: Mono) -> u64 {
        let passed = u64::try_from(now.since(self.opened).as_millis()).unwrap_or(u64::MAX);
        self.issued_at_ms.saturating_add(passed)
    }
}

/// Guard for the idempotency key of a write. The key's sequence number counts as unfinished, and holds back the
/// low-water mark, until the guard is dropped.
#[derive(Debug)]
pub(crate) struct IdempotencyKeyGuard {
    pub(crate) key: IdempotencyKey,
    identity: Arc<ClientIdentity>,
}

impl Drop for IdempotencyKeyGuard {
    fn drop(&mut self) {
        let mut numbers = self.identity.numbers.lock();
        numbers.unfinished.remove(&self.key.sequence);
    }
}

impl IdempotencyKeyGuard {
    /// Wraps an idempotency key that another process issued, for looking up the outcome of that write. The key gets a
    /// mark, so that a group reports a write that it may have forgotten as expired.
    pub(crate) fn elsewhere(mut key: IdempotencyKey) -> Self {
        key.low_water = key.sequence;
        IdempotencyKeyGuard { identity: ClientIdentity::new(key.client, key.issued_at_ms), key }
    }
}

/// The current client id. `None` until the client has connected.
#[derive(Debug, Default)]
pub(crate) struct CurrentIdentity {
    current: Mutex<Option<Arc<ClientIdentity>>>,
    /// Held while a new id is requested, so that only one request runs at a time.
    pub(crate) opening: tokio::sync::Mutex<()>,
}

impl CurrentIdentity {
    pub(crate) fn current(&self) -> Option<Arc<ClientIdentity>> {
        self.current.lock().clone()
    }

    pub(crate) fn set(&self, identity: Arc<ClientIdentity>) {
        *self.current.lock() = Some(identity);
    }

    /// Discards a client id that the groups rejected as too old. Does nothing if that id has already been replaced.
    pub(crate) fn retire(&self, client: ClientId) {
        let mut current = self.current.lock();
        current.take_if(|identity| identity.client == client);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_low_water_mark_is_the_lowest_unfinished_number() {
        let identity = ClientIdentity::new(ClientId(7), 100);
        let first = identity.next();
        let second = identity.next();
        assert_eq!(first.key.low_water, Sequence(1));
        assert_eq!(second.key.low_water, Sequence(1));
        drop(first);
        let third = identity.next();
        assert_eq!((third.key.sequence, third.key.low_water), (Sequence(3), Sequence(2)));
        drop(second);
        drop(third);
        let fourth = identity.next();
        assert_eq!((fourth.key.sequence, fourth.key.low_water), (Sequence(4), Sequence(4)));
    }

    #[test]
    fn retire_discards_only_the_given_id() {
        let current_identity = CurrentIdentity::default();
        let old = ClientIdentity::new(ClientId(1), 100);
        current_identity.set(ClientIdentity::new(ClientId(2), 200));
        current_identity.retire(old.client);
        assert!(current_identity.current().is_some());
        current_identity.set(old.clone());
        current_identity.retire(old.client);
        assert!(current_identity.current().is_none());
    }

    #[test]
    fn a_transaction_id_contains_server_time_and_the_next_sequence_number() {
        let identity = ClientIdentity::new(ClientId(7), 100);
        let key_guard = identity.next();
        let begun = identity.begin(identity.opened + Duration::from_millis(20));
        assert_eq!(begun.to_string(), "120-7-2");
        drop(key_guard);
        let next = identity.next().key;
        assert_eq!((next.sequence, next.low_water), (Sequence(3), Sequence(3)));
        assert!(begun < identity.begin(identity.opened + Duration::from_millis(20)));
    }

    #[test]
    fn an_id_must_be_renewed_after_60_s() {
        let identity = ClientIdentity::new(ClientId(1), 100);
        assert!(!identity.aged(identity.opened + RENEW_AFTER));
        assert!(identity.aged(identity.opened + RENEW_AFTER + Duration::from_secs(1)));
    }
}

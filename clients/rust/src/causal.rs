//! Causal contexts for the writes whose caller supplies none.
//!
//! A **causal context** names the values of a leaderless key that a client has seen. A write replaces exactly these
//! values. All others remain beside the new value, as **siblings**.
//!
//! Before its first write to a keyspace, the client asks whether the keyspace is leaderless. If so, a write carries the
//! last context that the client has seen for its key. Without a known context, the client reads the key first.
//!
//! A keyspace of the other kind can replace a dropped one under the same name. The next receipt reveals that.

use crate::client::ClientInner;
use crate::error::Error;
use crate::keyspace::Keyspace;
use crate::repeats::RepeatRules;
use crate::retry::FinalError;
use bytes::Bytes;
use fulcrum_api::wire::v1;
use fulcrum_api::wire::v1::pipeline_op::Op;
use fulcrum_cluster::KeyspaceOptions;
use fulcrum_types::{Feature, Level, Mode, Receipt, RequestError, WriteOutcome};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::OnceCell;
use tokio::time::Instant;

/// Approximate size of one generation of known contexts. A keyspace has two generations.
const GENERATION_BYTES: usize = 8 * 1024 * 1024;
/// Approximate memory of one known context, in addition to its bytes and those of its key.
const ENTRY_BYTES: usize = 96;
/// The client forgets all keyspaces when it knows this many. Existing handles keep their contexts.
const KEYSPACES_MAX: usize = 1024;

/// The known contexts of each keyspace, by name.
#[derive(Default)]
pub(crate) struct KnownKeyspaces(Mutex<HashMap<String, Arc<KnownContexts>>>);

impl KnownKeyspaces {
    /// Returns the contexts that all handles of a keyspace share.
    pub(crate) fn contexts_of(&self, name: &str) -> Arc<KnownContexts> {
        let mut keyspaces = self.0.lock();
        if let Some(known) = keyspaces.get(name) {
            return known.clone();
        }

        if keyspaces.len() >= KEYSPACES_MAX {
            keyspaces.clear();
        }
        keyspaces.entry(name.to_owned()).or_default().clone()
    }
}

/// The last context of recently used keys of one keyspace. Forgetting a context only costs a read.
#[derive(Default)]
pub(crate) struct KnownContexts {
    /// Set when the client has learned `is_leaderless`. Concurrent first writes wait on it, and share one request.
    has_mode: OnceCell<()>,
    is_leaderless: AtomicBool,
    is_async: AtomicBool,
    generations: Mutex<Generations>,
    /// Locked while the client asks a router. See [`crate::repeats`].
    pub(crate) repeat_rules: tokio::sync::Mutex<Option<RepeatRules>>,
}

/// A cache of contexts by key. When `young` is full, it replaces `old`, which forgets the least recent keys.
#[derive(Default)]
struct Generations {
    young: HashMap<Box<[u8]>, Box<[u8]>>,
    old: HashMap<Box<[u8]>, Box<[u8]>>,
    /// Bytes added to `young`, including entries that were removed since.
    young_bytes: usize,
}

impl Generations {
    fn take(&mut self, key: &[u8]) -> Option<Box<[u8]>> {
        self.young.remove(key).or_else(|| self.old.remove(key))
    }

    /// Stores copies, because a slice of a response would keep the whole response in memory.
    fn insert(&mut self, key: &[u8], context: &[u8]) {
        self.old.remove(key);
        self.young.insert(key.into(), context.into());
        self.young_bytes += key.len() + context.len() + ENTRY_BYTES;
        if self.young_bytes > GENERATION_BYTES {
            self.old = std::mem::take(&mut self.young);
            self.young_bytes = 0;
        }
    }
}

impl KnownContexts {
    /// Whether the keyspace was leaderless in the last response.
    pub(crate) fn is_leaderless(&self) -> bool {
        self.is_leaderless.load(Ordering::Relaxed)
    }

    /// Whether the keyspace was `async` in the last receipt.
    pub(crate) fn is_async(&self) -> bool {
        self.is_async.load(Ordering::Relaxed)
    }

    /// Records the mode in a receipt. The contexts of a keyspace that was replaced are useless.
    pub(crate) fn observe_mode(&self, mode: Mode) {
        let is_async = mode == Mode::Async;
        if is_async != self.is_async() {
            self.is_async.store(is_async, Ordering::Relaxed);
        }

        let is_leaderless = !mode.is_ordered();
        if is_leaderless != self.is_leaderless() {
            self.is_leaderless.store(is_leaderless, Ordering::Relaxed);
            *self.generations.lock() = Generations::default();
        }

        if mode.is_ordered() && !self.has_mode.initialized() {
            // This fails only if another task sets the cell.
            let _ = self.has_mode.set(());
        }
    }

    /// Removes and returns the context of a key. The write that follows makes it obsolete, even if its response is
    /// lost.
    pub(crate) fn take(&self, key: &[u8]) -> Option<Bytes> {
        if !self.is_leaderless() {
            return None;
        }
        self.generations.lock().take(key).map(Bytes::from)
    }

    /// Stores the context of a get. A read below `session` can be older than the client's last write of the key. A
    /// write with its context would then become a sibling of that write.
    pub(crate) fn observe_read(&self, key: &[u8], context: &[u8], receipt: &Receipt) {
        if receipt.mode.is_ordered() {
            return;
        }
        match receipt.achieved {
            Level::Session => self.generations.lock().insert(key, context),
            _ => self.forget_if_different(key, context),
        }
    }

    /// Forgets the context of a key unless it equals `seen`.
    pub(crate) fn forget_if_different(&self, key: &[u8], seen: &[u8]) {
        if !self.is_leaderless() {
            return;
        }
        let mut generations = self.generations.lock();
        let known = generations.young.get(key).or_else(|| generations.old.get(key));
        if known.is_some_and(|known| **known != *seen) {
            generations.take(key);
        }
    }

    /// Stores the context of a write that replaced all values. After any other write, the next one reads the key first,
    /// so that siblings do not accumulate.
    pub(crate) fn observe_write(&self, key: &[u8], is_put: bool, outcome: &WriteOutcome) {
        let WriteOutcome::Stored { context, siblings } = outcome else {
            return;
        };

        // After a put, its own value is the only one. After a delete, none remains.
        let own_values = if is_put { 1 } else { 0 };
        if *siblings == own_values {
            self.generations.lock().insert(key, context);
        } else {
            self.generations.lock().take(key);
        }
    }
}

/// Whether a write failed because the client chose an outdated context. Such a write was not applied.
pub(crate) fn is_outdated_context(error: &RequestError) -> bool {
    matches!(error, RequestError::TooManySiblings | RequestError::NotInMode { feature: Feature::CausalContexts, .. })
}

/// Fails if a leaderless keyspace has stored a put or delete that the client sent for an ordered one.
pub(crate) fn check_ordered(receipt: &Receipt) -> Result<(), Error> {
    if receipt.mode.is_ordered() {
        return Ok(());
    }
    let reason = "the keyspace was created again as leaderless; the write was stored without a causal context, so it may \
                  have replaced nothing; repeat the write";
    Err(Error::Request(RequestError::Unfinished { reason: reason.into() }))
}

impl Keyspace {
    /// Whether the keyspace is leaderless. Asks a router unless the client knows the mode.
    pub(crate) async fn is_leaderless(&self, until: Instant) -> Result<bool, Error> {
        let known = &self.options.contexts;
        if !known.has_mode.initialized() {
            // The box keeps the future of all later writes small.
            let learning = Box::pin(known.has_mode.get_or_try_init(|| self.learn_mode(until)));
            match tokio::time::timeout_at(until, learning).await {
                // If the keyspace is missing or forbidden, the write itself gets the right error.
                Ok(Ok(()) | Err(FinalError::Rejected(_))) => {}
                Ok(Err(failure)) => return Err(failure.into()),
                Err(_) => return Err(self.client.inner.timeout_error().into()),
            }
        }
        Ok(known.is_leaderless())
    }

    /// Asks a router for the keyspace's options, and records whether it is leaderless.
    async fn learn_mode(&self, until: Instant) -> Result<(), FinalError> {
        let request = v1::GetKeyspaceRequest { name: self.name.clone() };
        let keyspace = self.client.inner.call(&request, until).await?;
        if let Some(Ok(options)) = keyspace.options.map(KeyspaceOptions::try_from) {
            self.options.contexts.is_leaderless.store(!options.mode.is_ordered(), Ordering::Relaxed);
        }
        Ok(())
    }
}

/// Options of the read that precedes a write. It accepts `eventual`, because a write may need fewer replicas than a
/// `session` read.
pub(crate) fn context_read_options(session: Option<v1::SessionToken>) -> v1::ReadOptions {
    v1::ReadOptions {
        consistency: Some(Level::Session.into()),
        acceptable: vec![Level::Eventual.into()],
        session,
        ..v1::ReadOptions::default()
    }
}

impl ClientInner {
    /// Sends a put, delete or increment as it is.
    pub(crate) async fn call_write(&self, op: &Op, until: Instant) -> Result<v1::WriteResponse, FinalError> {
        match op {
            Op::Put(put) => self.call(put, until).await,
            Op::Delete(delete) => self.call(delete, until).await,
            Op::Increment(increment) => self.call(increment, until).await,
            Op::Get(_) | Op::BatchGet(_) | Op::BatchWrite(_) | Op::Scan(_) => {
                Err(FinalError::Rejected(RequestError::Invalid {
                    reason: "internal error: a get or a batch was handled as a write of one key".into(),
                }))
            }
        }
    }

    /// Reads the context of a put or delete, and then sends the write with it.
    pub(crate) async fn write_with_fresh_context(
        &self,
        mut op: Op,
        until: Instant,
    ) -> Result<v1::WriteResponse, FinalError> {
        let (keyspace, key, session, context) = match &mut op {
            Op::Put(put) => (&put.keyspace, &put.key, &put.session, &mut put.context),
            Op::Delete(delete) => (&delete.keyspace, &delete.key, &delete.session, &mut delete.context),
            _ => return self.call_write(&op, until).await,
        };

        let get = v1::GetRequest {
            keyspace: keyspace.clone(),
            key: key.clone(),
            options: Some(context_read_options(session.clone())),
        };
        *context = self.call(&get, until).await?.context;
        self.call_write(&op, until).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leaderless() -> KnownContexts {
        let known = KnownContexts::default();
        known.observe_mode(Mode::Leaderless);
        known
    }

    fn stored(context: &'static str, siblings: u32) -> WriteOutcome {
        let context = context.into();
        WriteOutcome::Stored { context, siblings }
    }

    #[test]
    fn only_a_write_that_replaced_all_values_leaves_its_context() {
        let known = leaderless();
        for (is_put, siblings, is_kept) in [(true, 1, true), (true, 2, false), (false, 0, true), (false, 1, false)] {
            known.observe_write(b"k", true, &stored("old", 1));
            known.observe_write(b"k", is_put, &stored("new", siblings));
            assert_eq!(known.take(b"k"), is_kept.then(|| "new".into()), "{is_put} {siblings}");
            assert_eq!(known.take(b"k"), None, "a context is used once");
        }
    }

    #[test]
    fn another_context_or_mode_removes_a_known_context() {
        let known = leaderless();
        for key in [b"a", b"b", b"c"] {
            known.observe_write(key, true, &stored("1", 1));
        }
        known.forget_if_different(b"a", b"1");
        known.forget_if_different(b"b", b"2");
        assert_eq!((known.take(b"a"), known.take(b"b")), (Some("1".into()), None));
        known.observe_mode(Mode::Raft);
        known.observe_mode(Mode::Leaderless);
        assert_eq!(known.take(b"c"), None);
    }

    #[test]
    fn the_oldest_contexts_are_forgotten_at_the_size_limit() {
        let mut generations = Generations::default();
        for key in 0..40_u8 {
            generations.insert(&[key], &vec![0; GENERATION_BYTES / 8]);
        }
        assert!(generations.young.len() + generations.old.len() <= 16);
        assert!(generations.take(&[0]).is_none() && generations.take(&[39]).is_some());
    }
}

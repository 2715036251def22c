//! What the client remembers about each keyspace: its mode, and the last causal context of its keys.

use crate::dispatch::repeats::RepeatRules;
use bytes::Bytes;
use fulcrum_types::{Level, Mode, Receipt, WriteOutcome};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::OnceCell;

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
    /// Locked while the client asks a router. See [`crate::dispatch::repeats`].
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

    /// Whether the client has learned if the keyspace is leaderless.
    pub(crate) fn has_mode(&self) -> bool {
        self.has_mode.initialized()
    }

    /// Learns whether the keyspace is leaderless. `ask` runs only if no concurrent call learns that first.
    pub(crate) async fn learn_mode<E>(&self, ask: impl Future<Output = Result<Option<Mode>, E>>) -> Result<(), E> {
        let learn = || async {
            if let Some(mode) = ask.await? {
                self.is_leaderless.store(!mode.is_ordered(), Ordering::Relaxed);
            }
            Ok(())
        };
        self.has_mode.get_or_try_init(learn).await.copied()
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

        if mode.is_ordered() && !self.has_mode() {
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

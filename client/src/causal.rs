//! Causal contexts for the writes whose caller supplies none.
//!
//! The client does not know the mode of a keyspace, and the mode can change. It therefore guesses from the last
//! receipt, and sends a write that the servers reject if the guess is wrong:
//!
//! - For an ordered keyspace, the write has the field `ordered_only`. It costs no additional request, and the client
//!   can repeat even an increment.
//! - For a leaderless keyspace, the write carries the last context that the client has seen for its key.
//!
//! After a wrong guess, or without a known context, the client reads the key and writes with the context of that read.

use crate::client::ClientInner;
use crate::retry::FinalError;
use bytes::Bytes;
use fulcrum_common::wire::v1;
use fulcrum_common::wire::v1::pipeline_op::Op;
use fulcrum_types::{Feature, Level, Mode, Receipt, RequestError, WriteOutcome};
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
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
    pub(crate) fn contexts_of(&self, name: &str) -> Arc<KnownContexts> {
        let mut keyspaces = self.0.lock().unwrap_or_else(PoisonError::into_inner);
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
    is_leaderless: AtomicBool,
    generations: Mutex<Generations>,
}

#[derive(Default)]
struct Generations {
    young: HashMap<Box<[u8]>, Box<[u8]>>,
    old: HashMap<Box<[u8]>, Box<[u8]>>,
    /// Bytes added to `young`, including entries that were removed since.
    added: usize,
}

impl Generations {
    fn take(&mut self, key: &[u8]) -> Option<Box<[u8]>> {
        self.young.remove(key).or_else(|| self.old.remove(key))
    }

    /// Stores copies, because a slice of a response would keep the whole response in memory.
    fn insert(&mut self, key: &[u8], context: &[u8]) {
        self.old.remove(key);
        self.young.insert(key.into(), context.into());
        self.added += key.len() + context.len() + ENTRY_BYTES;
        if self.added > GENERATION_BYTES {
            (self.old, self.added) = (std::mem::take(&mut self.young), 0);
        }
    }
}

impl KnownContexts {
    /// Whether the last response came from a leaderless group.
    pub(crate) fn is_leaderless(&self) -> bool {
        self.is_leaderless.load(Ordering::Relaxed)
    }

    pub(crate) fn observe_mode(&self, mode: Mode) {
        if self.is_leaderless() == mode.is_ordered() {
            self.is_leaderless.store(!mode.is_ordered(), Ordering::Relaxed);
            *self.generations() = Generations::default();
        }
    }

    /// Removes and returns the context of a key. The write that follows makes it obsolete, even if its response is
    /// lost.
    pub(crate) fn take(&self, key: &[u8]) -> Option<Bytes> {
        let context = self.is_leaderless().then(|| self.generations().take(key))?;
        context.map(Bytes::from)
    }

    /// Stores the context of a get. A read below `session` can be older than the client's last write of the key. A
    /// write with its context would then become a sibling of that write.
    pub(crate) fn observe_read(&self, key: &[u8], context: &[u8], receipt: &Receipt) {
        match receipt.achieved {
            _ if receipt.mode.is_ordered() => {}
            Level::Session => self.generations().insert(key, context),
            _ => self.forget_other(key, context),
        }
    }

    /// Forgets the context of a key unless it equals `seen`.
    pub(crate) fn forget_other(&self, key: &[u8], seen: &[u8]) {
        if !self.is_leaderless() {
            return;
        }
        let mut generations = self.generations();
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
        match *siblings == u32::from(is_put) {
            true => self.generations().insert(key, context),
            false => drop(self.generations().take(key)),
        }
    }

    fn generations(&self) -> MutexGuard<'_, Generations> {
        self.generations.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether a write failed because the client guessed its mode or context. Such a write was not applied.
pub(crate) fn is_wrong_guess(error: &RequestError) -> bool {
    matches!(
        error,
        RequestError::TooManySiblings
            | RequestError::NotInMode {
                feature: Feature::OrderedWrites | Feature::CausalContexts,
                ..
            }
    )
}

/// Options of the read that precedes a write. It accepts `eventual`, because a write may need fewer replicas than a
/// `session` read.
pub(crate) fn context_read(session: Option<v1::SessionToken>) -> v1::ReadOptions {
    v1::ReadOptions {
        consistency: Some(Level::Session.into()),
        acceptable: vec![Level::Eventual.into()],
        session,
        read_quorum: 0,
    }
}

impl ClientInner {
    /// Sends a put, delete or increment as it is.
    pub(crate) async fn call_write(&self, op: &Op, until: Instant) -> Result<v1::WriteResponse, FinalError> {
        match op {
            Op::Put(put) => self.call_borrowed(put, until).await,
            Op::Delete(delete) => self.call_borrowed(delete, until).await,
            Op::Increment(increment) => self.call_borrowed(increment, until).await,
            Op::Get(_) => Err(FinalError::Rejected(RequestError::Invalid {
                reason: "internal error: a get was handled as a write".into(),
            })),
        }
    }

    /// Sends a write after a wrong guess, or without a known context. A put or delete reads its context first. An
    /// increment is not repeated if its outcome is unknown.
    pub(crate) async fn write_unguessed(&self, mut op: Op, until: Instant) -> Result<v1::WriteResponse, FinalError> {
        self.prepare(&mut op, until).await?;
        match self.call_write(&op, until).await {
            // The key has moved to a group of another mode since the read.
            Err(FinalError::Rejected(error)) if is_wrong_guess(&error) => self.prepare(&mut op, until).await?,
            answer => return answer,
        }
        self.call_write(&op, until).await
    }

    async fn prepare(&self, op: &mut Op, until: Instant) -> Result<(), FinalError> {
        match op {
            Op::Put(put) => {
                (put.context, put.ordered_only) =
                    self.read_context(&put.keyspace, &put.key, &put.session, until).await?;
            }
            Op::Delete(delete) => {
                let read = self.read_context(&delete.keyspace, &delete.key, &delete.session, until);
                (delete.context, delete.ordered_only) = read.await?;
            }
            Op::Increment(increment) => {
                let known = self.keyspaces.contexts_of(&increment.keyspace);
                known.observe_mode(Mode::Leaderless);
                increment.ordered_only = false;
            }
            Op::Get(_) => {}
        }
        Ok(())
    }

    /// Returns the context of a key, and whether an ordered group answered.
    async fn read_context(
        &self,
        keyspace: &str,
        key: &Bytes,
        session: &Option<v1::SessionToken>,
        until: Instant,
    ) -> Result<(Bytes, bool), FinalError> {
        let get = v1::GetRequest {
            keyspace: keyspace.to_owned(),
            key: key.clone(),
            options: Some(context_read(session.clone())),
        };
        let got = self.call(get, until).await?;
        let is_ordered = got.receipt.is_none_or(|receipt| receipt.quorum.is_none());
        if !is_ordered {
            self.keyspaces.contexts_of(keyspace).observe_mode(Mode::Leaderless);
        }
        Ok((got.context, is_ordered))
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
        known.forget_other(b"a", b"1");
        known.forget_other(b"b", b"2");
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

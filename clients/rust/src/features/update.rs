//! Calls that read a key and write it back: `update` and `touch`. Both start again if the key has changed meanwhile.

use crate::dispatch::backoff;
use crate::handles::keyspace::Keyspace;
use crate::requests::outside::check_outside_transaction;
use crate::values::answer::WriteResult;
use crate::values::error::Error;
use crate::values::siblings::SiblingsResult;
use crate::values::ttl::check_ttl;
use bytes::Bytes;
use fulcrum_keys::IntoBytes;
use fulcrum_types::{Level, Mutation, RequestError, Sibling, VersionedValue};
use std::time::Duration;
use tokio::time::Instant;

/// How far the client's estimate may differ from the time of a group.
const CLOCK_ERROR: Duration = Duration::from_millis(100);
/// An update continues as a transaction after this many lost attempts of compare-and-set.
const COMPARE_AND_SET_ATTEMPTS: u32 = 2;

impl Keyspace {
    /// Reads a key, passes its values to `merge`, and replaces them with the result. An absent key has no values. Only
    /// a key of a leaderless keyspace can have more than one. The key keeps its expiry, or the latest of its siblings.
    ///
    /// A concurrent update is not lost. A leaderless keyspace with `conflicts = siblings` keeps it as a sibling, which
    /// the next update merges. In an ordered keyspace, this method uses compare-and-set, and calls `merge` again if the
    /// key has changed. After two conflicts, it continues as a transaction if the mode has them, so other writers
    /// cannot starve it.
    ///
    /// ```no_run
    /// # use std::collections::BTreeSet;
    /// # async fn example(carts: fulcrum_client::Keyspace) -> Result<(), fulcrum_client::Error> {
    /// // The new cart contains the items of all siblings, and pears.
    /// carts.update("alice", |siblings| {
    ///     let items = siblings.iter().flat_map(|cart| cart.value.split(|byte| *byte == b','));
    ///     let items: BTreeSet<&[u8]> = items.chain([&b"pears"[..]]).collect();
    ///     Vec::from_iter(items).join(&b',')
    /// }).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As for [`Get::send`](crate::Get::send) and [`Write::send`](crate::Write::send), except for [`Error::Conflict`].
    /// The handle's deadline limits all attempts together.
    pub async fn update<V: IntoBytes>(
        &self,
        key: impl IntoBytes,
        mut merge: impl FnMut(&[Sibling]) -> V,
    ) -> Result<WriteResult, Error> {
        self.try_update(&key.into_bytes(), None, |values| Ok(merge(values).into_bytes())).await
    }

    /// Like [`Keyspace::update`], and lets the new value expire after `ttl`.
    ///
    /// # Errors
    /// As for [`Keyspace::update`].
    pub async fn update_for<V: IntoBytes>(
        &self,
        key: impl IntoBytes,
        ttl: Duration,
        mut merge: impl FnMut(&[Sibling]) -> V,
    ) -> Result<WriteResult, Error> {
        self.try_update(&key.into_bytes(), Some(ttl), |values| Ok(merge(values).into_bytes())).await
    }

    /// Implements the updates. `merge` can fail, and `ttl` of `None` keeps the expiry.
    pub(crate) async fn try_update(
        &self,
        key: &Bytes,
        ttl: Option<Duration>,
        mut merge: impl FnMut(&[Sibling]) -> Result<Bytes, Error>,
    ) -> Result<WriteResult, Error> {
        check_outside_transaction()?;
        ttl.map(check_ttl).transpose()?;
        let mut attempts = Attempts::of(self);
        loop {
            let read = self.get(key).within(attempts.time_left()).siblings().send().await?;
            let put = self.put(key, merge(&read.values)?).replacing(&read).within(attempts.time_left());
            let put = match ttl {
                Some(ttl) => put.expires_in(ttl),
                // A renewal after the read extends the expiry without failing the condition.
                None if read.receipt.mode.is_ordered() => put.keep_expiry(),
                None => put.expires_at_ms(latest_expiry_ms(&read.values)),
            };

            let written = put.send().await?;
            if written.applied() {
                return Ok(written.0);
            }

            if read.receipt.mode.is_strict() && attempts.conflicts + 1 >= COMPARE_AND_SET_ATTEMPTS {
                let change = |stored| merged_put(stored, ttl, &mut merge);
                let rewrite = Box::pin(self.rewrite_in_transaction(key, attempts.started_at, attempts.until, change));
                if let Some(written) = rewrite.await? {
                    return Ok(written);
                }
            }
            attempts.pause_after_conflict().await?;
        }
    }

    /// Makes the value of a key live for at least `ttl` more. Returns whether the key has a value. The call never
    /// shortens an expiry, and leaves a value without one alone.
    ///
    /// To extend the expiry, the client writes the same bytes again. The key then gets a new version, and watches
    /// report a put. Do not touch the key of a lock or lease, because its holder would lose it.
    ///
    /// # Errors
    /// [`Error::Conflict`] if the key has siblings. [`RequestError::Invalid`] if `ttl` is 0. Otherwise as for
    /// [`Keyspace::update`].
    pub async fn touch(&self, key: impl IntoBytes, ttl: Duration) -> Result<bool, Error> {
        check_outside_transaction()?;
        check_ttl(ttl)?;
        let key = key.into_bytes();
        let mut attempts = Attempts::of(self);
        loop {
            // Only a single value that expires needs an extension.
            let read = self.read_newest(&key, &attempts).await?;
            let found = match &read.values[..] {
                [] => return Ok(false),
                [found] if found.expires_at_ms == 0 => return Ok(true),
                [found] => found,
                _ => return Err(Error::Conflict(Box::new(read))),
            };

            // Skip the write if the value lives long enough, even with the error of the time estimate.
            let now_ms = self.client.inner.time_ms(attempts.until).await?;
            let remaining = Duration::from_millis(found.expires_at_ms.saturating_sub(now_ms));
            if remaining >= ttl.saturating_add(CLOCK_ERROR) {
                return Ok(true);
            }

            // The new expiry must not be earlier than the old one. The write fails if the key has changed.
            let put = self.put(&key, &found.value).replacing(&read).expires_in(ttl.max(remaining + CLOCK_ERROR));
            if put.within(attempts.time_left()).send().await?.applied() {
                return Ok(true);
            }
            attempts.pause_after_conflict().await?;
        }
    }

    /// Reads a key at the strongest level of the keyspace's mode.
    async fn read_newest(&self, key: &Bytes, attempts: &Attempts) -> Result<SiblingsResult, Error> {
        let known = &self.options.contexts;
        if !known.is_async() && !self.is_leaderless(attempts.until).await? {
            match self.get(key).at(Level::Linearizable).within(attempts.time_left()).siblings().send().await {
                Err(Error::Request(RequestError::IllegalLevel { mode, .. })) => known.observe_mode(mode),
                result => return result,
            }
        }

        // Without a session token, the primary serves the read.
        let mut reader = self.clone().at(Level::Session).within(attempts.time_left());
        if known.is_async() {
            reader.options.session = None;
        }
        let read = reader.get(key).siblings().send().await?;
        self.options.observe(&read.receipt);
        Ok(read)
    }
}

/// Returns the write of an update in a transaction. `ttl` of `None` keeps the expiry.
fn merged_put(
    stored: Option<VersionedValue>,
    ttl: Option<Duration>,
    merge: impl FnOnce(&[Sibling]) -> Result<Bytes, Error>,
) -> Result<Mutation, Error> {
    let stored = stored.map(|old| Sibling { value: old.value, written_at_ms: 0, expires_at_ms: old.expires_at_ms });
    let value = merge(stored.as_slice())?;
    Ok(match ttl {
        None => Mutation::PutKeepingExpiry { value },
        Some(_) => Mutation::Put { value, ttl },
    })
}

/// Returns when the last of these values expires. 0 means never.
fn latest_expiry_ms(values: &[Sibling]) -> u64 {
    if values.iter().any(|value| value.expires_at_ms == 0) {
        return 0;
    }
    values.iter().map(|value| value.expires_at_ms).max().unwrap_or(0)
}

/// The time and the conflicts of one call.
struct Attempts {
    started_at: Instant,
    until: Instant,
    conflicts: u32,
}

impl Attempts {
    fn of(keyspace: &Keyspace) -> Self {
        Self { started_at: Instant::now(), until: keyspace.client.inner.until(keyspace.options.deadline), conflicts: 0 }
    }

    fn time_left(&self) -> Duration {
        self.until.saturating_duration_since(Instant::now())
    }

    /// Fails unless the pause leaves time for another attempt.
    async fn pause_after_conflict(&mut self) -> Result<(), Error> {
        self.conflicts += 1;
        let pause = backoff::pause_after(self.conflicts);
        if self.time_left() <= 2 * pause {
            return Err(Error::Request(RequestError::DeadlineExceeded));
        }
        tokio::time::sleep(pause).await;
        Ok(())
    }
}

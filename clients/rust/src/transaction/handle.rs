//! The transaction object that a closure receives. It records the versions of all reads and buffers writes until
//! commit.

mod scan;

pub use scan::TransactionScan;

use super::commit::CommitError;
use super::increment::{self, Increment};
use super::reader::{ReadSet, Reader};
use crate::client::Client;
use crate::error::Error;
use crate::keyspace::IntoBytes;
use crate::lock::Lock;
use bytes::Bytes;
use fulcrum_cluster::limits::MAX_TRANSACTION_AGE;
use fulcrum_types::{
    AbortCause, CommitOutcome, CommitRequest, Committed, Condition, ErrorAction, InKeyspace, KeyCondition, KeyWrite,
    Mutation, NamedKey, Observed, Priority, RangeRead, Receipt, RequestError, SessionToken, TransactionId,
    TransactionValues, Version, Versioned,
};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// One attempt of a transaction, as passed to the closure. Its methods can be called concurrently.
///
/// This handle must be dropped before the closure's future ends. If the handle lives longer, the transaction is not
/// committed.
pub struct Transaction {
    attempt: Arc<Attempt>,
}

/// A buffered put. Use it to set a time to live.
pub struct Put<'a> {
    attempt: &'a Attempt,
    key: NamedKey,
}

/// The state of one attempt.
pub(super) struct Attempt {
    reader: Reader,
    begun: Instant,
    contents: Mutex<AttemptContents>,
}

#[derive(Default)]
struct AttemptContents {
    reads: BTreeMap<NamedKey, Observed>,
    /// The check of each range read.
    ranges: Vec<InKeyspace<Bytes>>,
    /// The request of each range read.
    range_reads: Vec<InKeyspace<RangeRead>>,
    receipts: Vec<Receipt>,
    conditions: Vec<InKeyspace<KeyCondition>>,
    writes: Vec<InKeyspace<KeyWrite>>,
    /// Index in `writes` of each written key.
    written: BTreeMap<NamedKey, usize>,
    /// The error of the first read or increment that failed. The closure may have made decisions without that result,
    /// so the attempt must not commit.
    failed: Option<Error>,
    /// Number of writes, including repeated ones of a key.
    write_count: usize,
    /// Inner calls that are running, were cancelled, or failed after a write. A commit would apply a part of them.
    incomplete_calls: usize,
}

/// An attempt whose closure has returned.
pub(super) struct FinishedAttempt {
    id: TransactionId,
    begun: Instant,
    session: SessionToken,
    is_snapshot: bool,
    contents: AttemptContents,
}

impl Transaction {
    pub(super) fn of(attempt: &Arc<Attempt>) -> Self {
        Self { attempt: attempt.clone() }
    }

    /// The id of this attempt, for logs.
    #[must_use]
    pub fn id(&self) -> TransactionId {
        self.attempt.reader.id
    }

    /// Returns the value of a key. If this transaction has written the key, returns the written value. Repeated reads
    /// return the first result. After an increment, the call reads the counter, which the commit then validates.
    ///
    /// # Errors
    /// [`Error::Request`] if the keyspace has no transactions, or if the key cannot be read before the deadline. After
    /// a failed read, the transaction cannot commit, even if the closure ignores the error.
    pub async fn get(&self, keyspace: &str, key: impl IntoBytes) -> Result<Option<Bytes>, Error> {
        Ok(self.get_many([(keyspace, key)]).await?.pop().flatten())
    }

    /// Reads several keys in one round and returns their values in the same order.
    ///
    /// # Errors
    /// See [`Transaction::get`].
    pub async fn get_many<S: Into<String>, K: IntoBytes>(
        &self,
        keys: impl IntoIterator<Item = (S, K)>,
    ) -> Result<Vec<Option<Bytes>>, Error> {
        let keys: Vec<NamedKey> = keys.into_iter().map(named).collect();
        let missing = self.attempt.with(|contents| contents.missing(&keys));
        if !missing.is_empty() {
            match self.attempt.reader.read(ReadSet { keys: missing.clone(), ranges: Vec::new() }).await {
                Ok(values) => self.attempt.with(|contents| contents.take(missing, values)),
                Err(error) => {
                    self.attempt.with(|contents| contents.fail(&error));
                    return Err(error);
                }
            }
        }
        self.attempt.with(|contents| keys.iter().map(|key| contents.value(key)).collect())
    }

    /// Sets the value of a key when the transaction commits. The group of the first written key records the decision.
    pub fn put(&self, keyspace: &str, key: impl IntoBytes, value: impl IntoBytes) -> Put<'_> {
        let key = named((keyspace, key));
        let value = value.into_bytes();
        self.attempt.write(key.clone(), Mutation::Put { value, ttl: None });
        let attempt = &self.attempt;
        Put { attempt, key }
    }

    /// Deletes a key when the transaction commits.
    pub fn delete(&self, keyspace: &str, key: impl IntoBytes) {
        self.write(keyspace, key, Mutation::Delete);
    }

    /// Adds to a counter when the transaction commits. A counter is a decimal `i64` in ASCII, and an absent key counts
    /// as 0. The increment reads nothing, so other writes of the counter do not invalidate the transaction.
    ///
    /// ```no_run
    /// # async fn example(client: fulcrum_client::Client) -> Result<(), fulcrum_client::Error> {
    /// let transfer = client.transaction(async |t| -> Result<_, fulcrum_client::Error> {
    ///     t.increment("accounts", "alice", -10).at_least(0);
    ///     t.increment("accounts", "bob", 10);
    ///     Ok(())
    /// });
    /// println!("Alice had enough: {}", transfer.await?.committed());
    /// # Ok(()) }
    /// ```
    ///
    /// If the value is not a counter or would overflow, the transaction fails with [`RequestError::NotIncremented`]. To
    /// put or delete the key after an increment with a bound, first get it. Otherwise the result is [`Error::Config`].
    pub fn increment<'a>(&'a self, keyspace: &'a str, key: impl IntoBytes, by: i64) -> Increment<'a> {
        Increment { transaction: self, keyspace, key: key.into_bytes(), by, ttl: None, at_least: None }
    }

    pub(super) fn write(&self, keyspace: &str, key: impl IntoBytes, mutation: Mutation) {
        self.attempt.write(named((keyspace, key)), mutation);
    }

    /// Commits only if the key has a value.
    ///
    /// All conditions are checked at commit, against the values before this transaction's writes. A failed condition is
    /// not an error: it is reported in [`super::TransactionResult::outcome`].
    pub fn if_exists(&self, keyspace: &str, key: impl IntoBytes) {
        self.only_if(keyspace, key, Condition::Exists);
    }

    /// Commits only if the key has no value.
    pub fn if_absent(&self, keyspace: &str, key: impl IntoBytes) {
        self.only_if(keyspace, key, Condition::Absent);
    }

    /// Commits only if the key has this value.
    pub fn if_value_is(&self, keyspace: &str, key: impl IntoBytes, value: impl IntoBytes) {
        self.only_if(keyspace, key, Condition::ValueIs(value.into_bytes()));
    }

    /// Commits only if the key has this version.
    pub fn if_version_is(&self, keyspace: &str, key: impl IntoBytes, version: Version) {
        self.only_if(keyspace, key, Condition::VersionIs(version));
    }

    /// Commits only while the lock is held, so never after the next holder has acquired it.
    pub fn fence(&self, lock: &Lock) {
        self.if_version_is(&lock.keyspace, &lock.key, lock.token());
    }

    /// Commits only if this condition holds for the key.
    pub fn only_if(&self, keyspace: &str, key: impl IntoBytes, condition: Condition) {
        let InKeyspace { keyspace, what: key } = named((keyspace, key));
        let what = KeyCondition { key, condition };
        self.attempt.with(|contents| contents.conditions.push(InKeyspace { keyspace, what }));
    }
}

impl Put<'_> {
    /// Lets the value expire after this time, measured by the group's replicated time.
    pub fn expires_in(self, after: Duration) {
        self.attempt.with(|contents| {
            let at = contents.written.get(&self.key).copied();
            let write = at.and_then(|at| contents.writes.get_mut(at));
            if let Some(Mutation::Put { ttl, .. }) = write.map(|write| &mut write.what.mutation) {
                *ttl = Some(after);
            }
        });
    }
}

pub(super) fn named<S: Into<String>, K: IntoBytes>((keyspace, key): (S, K)) -> NamedKey {
    InKeyspace { keyspace: keyspace.into(), what: key.into_bytes() }
}

/// Whether a read error means that this attempt cannot commit and must be replaced by a new one.
pub(super) fn is_over(error: &RequestError) -> bool {
    error.action() == ErrorAction::RestartTransaction || *error == RequestError::OutcomeExpired
}

impl Attempt {
    pub(super) fn new(reader: Reader, begun: Instant) -> Self {
        Self { reader, begun, contents: Mutex::default() }
    }

    pub(super) fn belongs_to(&self, client: &Client) -> bool {
        Arc::ptr_eq(&self.reader.client.inner, &client.inner)
    }

    /// Returns the number of writes so far.
    pub(super) fn begin_inner_call(&self) -> usize {
        let mut contents = self.contents.lock();
        contents.incomplete_calls += 1;
        contents.write_count
    }

    pub(super) fn end_inner_call(&self, writes_before: usize, has_succeeded: bool) {
        let mut contents = self.contents.lock();
        if has_succeeded || contents.write_count == writes_before {
            contents.incomplete_calls -= 1;
        }
    }

    fn write(&self, key: NamedKey, mutation: Mutation) {
        self.with(|contents| contents.write(key, mutation));
    }

    fn with<T>(&self, run: impl FnOnce(&mut AttemptContents) -> T) -> T {
        run(&mut self.contents.lock())
    }
}

impl AttemptContents {
    fn missing(&self, keys: &[NamedKey]) -> Vec<NamedKey> {
        let depends_on_read = |key: &NamedKey| matches!(self.mutation(key), None | Some(Mutation::Increment { .. }));
        let unknown = |key: &&NamedKey| depends_on_read(key) && !self.reads.contains_key(*key);
        let missing: BTreeSet<&NamedKey> = keys.iter().filter(unknown).collect();
        missing.into_iter().cloned().collect()
    }

    /// Stores read results. Two concurrent reads of a key can return different values. The attempt keeps the first
    /// value, and the commit validates it.
    fn take(&mut self, keys: Vec<NamedKey>, values: TransactionValues) {
        for (key, observed) in keys.into_iter().zip(values.observed) {
            self.reads.entry(key).or_insert(observed);
        }
        self.receipts.extend(values.receipts);
    }

    fn fail(&mut self, error: &Error) {
        self.failed.get_or_insert_with(|| error.clone());
    }

    fn mutation(&self, key: &NamedKey) -> Option<&Mutation> {
        Some(&self.writes.get(*self.written.get(key)?)?.what.mutation)
    }

    /// Returns the value of a key before the transaction, if the transaction has read the key.
    fn read_value(&self, key: &NamedKey) -> Option<Option<&Bytes>> {
        Some(self.reads.get(key)?.value.as_ref().map(|found| &found.value))
    }

    fn value(&mut self, key: &NamedKey) -> Result<Option<Bytes>, Error> {
        let stored = self.read_value(key).flatten().cloned();
        self.value_over(key, stored)
    }

    /// Returns the value that the transaction sees for a key whose value before the transaction is `stored`.
    fn value_over(&mut self, key: &NamedKey, stored: Option<Bytes>) -> Result<Option<Bytes>, Error> {
        match self.mutation(key) {
            None => Ok(stored),
            Some(&Mutation::Increment { by, .. }) => {
                let counter = increment::add(stored.as_ref(), by).inspect_err(|error| self.fail(error))?;
                Ok(Some(counter.to_string().into()))
            }
            Some(mutation) => Ok(mutation.value().cloned()),
        }
    }

    /// Adds a write to the buffered write of the same key, which is at index `at`.
    fn write_again(&mut self, key: NamedKey, at: usize, mutation: Mutation) {
        let write = &self.writes[at].what;
        let (combined, holds) = match increment::combine(&write.mutation, mutation, self.read_value(&key)) {
            Ok(combined) => combined,
            Err(error) => return self.fail(&error),
        };
        self.writes[at].what.mutation = combined;
        if holds {
            return;
        }
        // One of these conditions must fail. The servers report that only after they have validated the reads.
        for condition in [Condition::Absent, Condition::Exists] {
            let what = KeyCondition { key: key.what.clone(), condition };
            self.conditions.push(InKeyspace { keyspace: key.keyspace.clone(), what });
        }
    }

    fn write(&mut self, key: NamedKey, mutation: Mutation) {
        self.write_count += 1;
        if let Some(&at) = self.written.get(&key) {
            return self.write_again(key, at, mutation);
        }
        self.written.insert(key.clone(), self.writes.len());
        let InKeyspace { keyspace, what: key } = key;
        let what = KeyWrite { key, mutation };
        self.writes.push(InKeyspace { keyspace, what });
    }

    fn is_read_only(&self) -> bool {
        self.writes.is_empty() && self.conditions.is_empty()
    }

    /// Like `value_over`, with the version. A value that the transaction has written has version 0 and no expiry.
    fn versioned_over(&mut self, key: &NamedKey, stored: Option<Versioned>) -> Result<Option<Versioned>, Error> {
        if self.mutation(key).is_none() {
            return Ok(stored);
        }
        let value = self.value_over(key, stored.map(|stored| stored.value))?;
        Ok(value.map(|value| Versioned { value, version: Version(0), expires_at_ms: 0 }))
    }
}

/// Takes the reads and writes of a finished closure. The reader keeps its locks until it is dropped.
///
/// # Errors
/// A handle of the transaction outlived the closure. Later writes through that handle would be lost.
pub(super) fn close(attempt: Arc<Attempt>) -> Result<(FinishedAttempt, Reader), Error> {
    let Some(attempt) = Arc::into_inner(attempt) else {
        return Err(Error::Config {
            reason: "the transaction was not committed: its handle outlived the closure; drop the handle before the closure returns".into(),
        });
    };
    let Attempt { reader, begun, contents } = attempt;
    let mut contents = contents.into_inner();
    if contents.incomplete_calls > 0 {
        let reason =
            "an inner transaction was cancelled or failed after a write; nothing was applied; return its error";
        contents.fail(&Error::Config { reason: reason.into() });
    }
    let finished =
        FinishedAttempt { id: reader.id, begun, session: reader.seen(), is_snapshot: reader.is_snapshot(), contents };
    Ok((finished, reader))
}

impl FinishedAttempt {
    pub(super) fn is_read_only(&self) -> bool {
        self.contents.is_read_only()
    }

    pub(super) fn into_read_set(self) -> ReadSet {
        ReadSet { keys: self.contents.reads.into_keys().collect(), ranges: self.contents.range_reads }
    }

    /// Returns the read error that makes this attempt impossible to commit, if there is one.
    pub(super) fn over(&self) -> Option<RequestError> {
        let error = self.contents.failed.as_ref()?.request_error()?;
        is_over(error).then(|| error.clone())
    }

    /// Whether a read failed because the deadline had passed.
    pub(super) fn is_late(&self) -> bool {
        let failed = self.contents.failed.as_ref().and_then(Error::request_error);
        failed == Some(&RequestError::DeadlineExceeded)
    }

    /// Returns an error if the attempt is older than the maximum transaction age (30 s). No group would commit such an
    /// attempt, and a commit request would only fail with `OutcomeExpired`.
    pub(super) fn past_max_age(&self, now: Instant) -> Option<RequestError> {
        let past = now.saturating_duration_since(self.begun) > MAX_TRANSACTION_AGE;
        past.then_some(RequestError::Aborted { id: self.id, cause: AbortCause::Expired })
    }

    /// Builds the commit request. Returns `None` if there is nothing to commit or check, or if a read failed.
    pub(super) fn request(&self, priority: Priority) -> Option<CommitRequest> {
        let AttemptContents { reads, ranges, conditions, writes, failed, .. } = &self.contents;
        // One read of a key is always consistent. A range may have been read in the middle of a commit.
        let is_consistent = self.is_snapshot || (ranges.is_empty() && reads.len() <= 1);
        if failed.is_some() || (self.is_read_only() && is_consistent) {
            return None;
        }
        let checked = |(key, observed): (&NamedKey, &Observed)| InKeyspace {
            keyspace: key.keyspace.clone(),
            what: observed.check(key.what.clone()),
        };
        Some(CommitRequest {
            id: self.id,
            priority,
            reads: reads.iter().map(checked).collect(),
            ranges: ranges.clone(),
            conditions: conditions.clone(),
            writes: writes.clone(),
            session: self.session.clone(),
        })
    }

    /// The result of an attempt that needs no commit request.
    pub(super) fn nothing_to_ask(&self) -> Result<Committed, CommitError> {
        match self.contents.failed.clone() {
            Some(error) => Err(CommitError::Final(error)),
            None => Ok(Committed {
                outcome: CommitOutcome::Committed { versions: Vec::new(), rounds: 0 },
                receipts: self.contents.receipts.clone(),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_attempt_past_the_maximum_age_is_not_sent() {
        let finished = FinishedAttempt {
            id: TransactionId::default(),
            begun: Instant::now(),
            session: SessionToken::default(),
            is_snapshot: false,
            contents: AttemptContents::default(),
        };
        assert_eq!(finished.past_max_age(finished.begun + MAX_TRANSACTION_AGE), None);
        let later = finished.begun + MAX_TRANSACTION_AGE + Duration::from_millis(1);
        let error = finished.past_max_age(later).unwrap();
        assert_eq!(error.action(), ErrorAction::RestartTransaction, "{error}");
    }
}

//! Transactions: read and write many keys, and commit everything atomically.
//!
//! Transactions are optimistic:
//!
//! 1. The closure reads from the groups and buffers its writes (`handle`). It takes no locks and sends no writes.
//! 2. One commit request carries the conditions, the writes and the versions of all reads (`commit`).
//! 3. If the transaction is aborted, the closure runs again after a pause. The new attempt has a new id and keeps the
//!    age of the first attempt (`controller`). It reads a snapshot or takes read locks, so it cannot starve (`reader`).
//!
//! The closure can therefore run several times, so its side effects must be repeatable.
//!
//! The closure can be any `FnMut(Transaction) -> impl Future`: `async |t| ...`, which may borrow from its environment,
//! or `|t| async move ...`. The bound is not `AsyncFnMut`, because futures that call such a closure cannot be spawned
//! yet: the compiler cannot prove that they are `Send`. For this reason, the closure receives the handle by value, and
//! must drop it before its future ends.
//!
//! Source: `docs/guides/transactions.md`. Not supported: savepoints.

mod answer;
mod attempt;
mod commit;
mod contents;
mod controller;
mod handle;
mod increment;
mod look_up;
mod nested;
mod one_shot;
mod reader;
mod rewrite;
mod scan;
mod scanned;
mod typed;

pub use answer::{ConditionFailed, PhaseTimes, TransactionResult, TransactionSnapshot};
pub use handle::{Increment, Put, Transaction};
pub use look_up::TransactionLookUp;
pub use one_shot::Commit;
pub use scan::TransactionScan;
pub use typed::TypedTransaction;

use crate::handles::client::Client;
use crate::requests::outside::{check_outside_transaction, note_plain_read};
use crate::values::error::Error;
use crate::values::session::Session;
use attempt::FinishedAttempt;
use commit::CommitError;
use controller::AttemptController;
use fulcrum_keys::IntoBytes;
use fulcrum_types::{Committed, InKeyspace, NamedKey, RangeRead, RequestError};
use nested::Scope;
use reader::{ReadMode, ReadSet};
use std::future::Future;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Runs transactions with common options. Created by [`Client::transactions`]. Clones are cheap.
#[derive(Clone)]
#[must_use = "call `run` or `snapshot` to start a transaction"]
pub struct Transactions {
    client: Client,
    options: TransactionOptions,
}

#[derive(Clone)]
struct TransactionOptions {
    session: Option<Session>,
    deadline: Option<Duration>,
    attempts_max: u32,
}

impl Default for TransactionOptions {
    fn default() -> Self {
        Self { session: None, deadline: None, attempts_max: u32::MAX }
    }
}

/// Adds the builder methods to a type whose field `options` has the type [`TransactionOptions`].
macro_rules! options {
    () => {
        /// Runs the transaction in a session. Reads never return older data than the session has seen, and the session
        /// records the transaction's writes.
        pub fn in_session(mut self, session: &Session) -> Self {
            self.options.session = Some(session.clone());
            self
        }

        /// Sets the time limit for all attempts and pauses together. Default: the client's deadline.
        pub fn within(mut self, deadline: Duration) -> Self {
            self.options.deadline = Some(deadline);
            self
        }

        /// Sets the maximum number of attempts, including the first. By default, only the deadline limits them.
        pub fn attempts(mut self, attempts: u32) -> Self {
            self.options.attempts_max = attempts.max(1);
            self
        }
    };
}
use options;

impl Client {
    /// Runs a transaction. See [`Transactions::run`].
    ///
    /// A transaction has at most 1,024 keys and 8 MiB. Each attempt must be decided within 30 s.
    ///
    /// ```no_run
    /// # async fn example(client: fulcrum_client::Client) -> Result<(), fulcrum_client::Error> {
    /// let sold = client
    ///     .transaction(async |t| -> Result<_, fulcrum_client::Error> {
    ///         let in_stock = t.get("stock", "apples").await?.is_some();
    ///         if in_stock {
    ///             t.delete("stock", "apples");
    ///             t.put("orders", "order:7", "apples");
    ///         }
    ///         Ok(in_stock)
    ///     })
    ///     .await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The error that the closure returned, or the reason why the transaction did not commit.
    pub async fn transaction<T, E, Fut>(&self, run: impl FnMut(Transaction) -> Fut) -> Result<TransactionResult<T>, E>
    where
        Fut: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        self.transactions().run(run).await
    }

    /// Returns a `Transactions` handle, on which the caller can set the session, the deadline and the maximum number of
    /// attempts.
    pub fn transactions(&self) -> Transactions {
        Transactions { client: self.clone(), options: TransactionOptions::default() }
    }

    /// Writes keys of any keyspaces atomically, optionally with conditions. See [`Commit`].
    ///
    /// # Errors
    /// See [`Transactions::run`].
    pub fn commit(&self) -> Commit {
        Commit::new(self.clone())
    }
}

impl Transactions {
    options!();

    /// Runs the closure and commits its reads and writes. If the transaction is aborted, runs the closure again, within
    /// the deadline and the maximum number of attempts.
    ///
    /// After the commit, the return value of the closure is in [`TransactionResult::outcome`]. If the closure returns
    /// an error, the transaction ends and nothing is sent.
    ///
    /// Two reads of one attempt can see inconsistent states. The commit aborts such an attempt, so act on the values
    /// read only after the commit succeeds. A transaction without writes commits if all reads are valid at one moment.
    ///
    /// Inside the closure of another transaction of this client, in the same task, the call joins that transaction.
    /// So do [`Client::commit`] and [`Transactions::snapshot`]. The outer call's options apply, and only its result
    /// tells whether the conditions held and the writes were committed. Other writes inside the closure fail with
    /// [`RequestError::Invalid`], except in [`outside_transaction`](crate::outside_transaction).
    ///
    /// The transaction also fails with that error if it writes a key that the closure's task has read only outside
    /// it, for example through a [`Keyspace`](crate::Keyspace). A condition or a bound on that key permits the write.
    ///
    /// # Errors
    /// Returns the error of the closure. [`Error::GaveUp`] means that every attempt was aborted. After
    /// [`Error::UnknownTransaction`], the transaction may have committed: ask with [`Client::transaction_outcome`]. For
    /// other errors, see [`Error::action`].
    pub async fn run<T, E, Fut>(&self, mut run: impl FnMut(Transaction) -> Fut) -> Result<TransactionResult<T>, E>
    where
        Fut: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        if let Some(outer) = Scope::current(&self.client) {
            return outer.join(run).await;
        }

        let mut controller = self.controller();
        // The next attempt can prefetch what the aborted one has read.
        let mut aborted = None;
        loop {
            let attempt = controller.begin(&self.client, &self.options, aborted.take()).await?;
            let started_at = Instant::now();
            let closure = Scope::enter(&attempt, run(Transaction::of(&attempt)));
            let returned = timeout_at(controller.until(), closure).await;
            controller.add_running_time(started_at.elapsed());
            let (finished, reader) = attempt.finish()?;

            // Some read errors require a new attempt, even if the closure has ignored them.
            if let Some(error) = finished.restart_cause() {
                drop(reader);
                controller.prepare_retry(&self.client, error).await?;
                continue;
            }

            // If a retry runs out of time, the earlier abort explains the failure better than the closure's error.
            let retry_timed_out = finished.has_timed_out_read() && controller.has_retried();
            let value = match returned {
                Ok(result) if !retry_timed_out => result?,
                _ => return Err(controller.explain_timeout(Error::Request(RequestError::DeadlineExceeded)).into()),
            };

            // The reader holds its read locks during the commit, but not during the pause after an abort.
            let committed = self.commit_attempt(&mut controller, &finished).await;
            drop(reader);
            aborted = Some(finished);
            match committed {
                Ok(committed) => return Ok(controller.into_result(value, committed)),
                Err(CommitError::Retryable(error)) => controller.prepare_retry(&self.client, error).await?,
                Err(CommitError::TooLate(error)) => return Err(controller.gave_up(error).into()),
                Err(CommitError::Final(error)) => return Err(controller.explain_timeout(error).into()),
            }
        }
    }

    /// Reads a consistent snapshot of keys from any keyspaces in one call. This is a read-only transaction.
    ///
    /// ```no_run
    /// # async fn example(client: fulcrum_client::Client) -> Result<(), fulcrum_client::Error> {
    /// let both = client.transactions().snapshot([("stock", "apples"), ("orders", "order:7")]).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::GaveUp`] if every attempt was aborted. [`Error::Request`] if a keyspace has no transactions, or if the
    /// values exceed 8 MiB.
    pub async fn snapshot<S: Into<String>, K: IntoBytes>(
        &self,
        keys: impl IntoIterator<Item = (S, K)>,
    ) -> Result<TransactionSnapshot, Error> {
        self.snapshot_with_ranges(keys, Vec::<(String, RangeRead)>::new()).await
    }

    /// Like [`Transactions::snapshot`], and also reads up to 16 ranges, with 10,000 rows in all.
    /// Pass a [`Range`](crate::Range), or a [`RangeRead`] to set a limit and a direction.
    ///
    /// ```no_run
    /// # async fn example(client: fulcrum_client::Client) -> Result<(), fulcrum_client::Error> {
    /// let open = ("shop", fulcrum_client::Range::prefix("open/{alice}/"));
    /// let both = client.transactions().snapshot_with_ranges([("stock", "apples")], [open]).await?;
    /// println!("{} open orders", both.ranges[0].len());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`Transactions::snapshot`]. A range with more than 1,024 rows needs a limit.
    pub async fn snapshot_with_ranges(
        &self,
        keys: impl IntoIterator<Item = (impl Into<String>, impl IntoBytes)>,
        ranges: impl IntoIterator<Item = (impl Into<String>, impl Into<RangeRead>)>,
    ) -> Result<TransactionSnapshot, Error> {
        let keys: Vec<NamedKey> = keys.into_iter().map(|(keyspace, key)| handle::named_key(keyspace, key)).collect();
        let ranges: Vec<InKeyspace<RangeRead>> = ranges
            .into_iter()
            .map(|(keyspace, range)| InKeyspace { keyspace: keyspace.into(), what: range.into() })
            .collect();
        let wanted = ReadSet { keys, ranges };

        // Inside another transaction, the reads become part of that one.
        if let Some(outer) = Scope::current(&self.client) {
            return Box::pin(outer.transaction().snapshot(wanted)).await;
        }

        note_plain_read(|enclosing| wanted.add_to(enclosing));

        // A snapshot has no commit. It only repeats its reads after an abort.
        let mut controller = self.controller();
        loop {
            let reader = controller.begin_reads(&self.client, &self.options).await?;
            match reader.fetch(wanted.clone(), ReadMode::Snapshot).await {
                Ok(values) => return Ok(TransactionSnapshot::new(values)),
                Err(Error::Request(error)) if attempt::requires_restart(&error) => {
                    controller.prepare_retry(&self.client, error).await?
                }
                Err(error) => return Err(controller.explain_timeout(error)),
            }
        }
    }

    fn controller(&self) -> AttemptController {
        AttemptController::new(self.client.inner.until(self.options.deadline), self.options.attempts_max)
    }

    /// Commits an attempt, and records its receipts in the session.
    async fn commit_attempt(
        &self,
        controller: &mut AttemptController,
        finished: &FinishedAttempt,
    ) -> Result<Committed, CommitError> {
        let Some(request) = finished.commit_request(controller.priority()) else {
            return finished.result_without_commit();
        };
        // Only the transaction of another client can enclose this one.
        if !request.writes.is_empty() {
            check_outside_transaction()?;
        }
        if let Some(error) = finished.past_max_age(Instant::now()) {
            return Err(CommitError::Retryable(error));
        }

        let started_at = Instant::now();
        let answer = self
            .client
            .inner
            .commit(request, controller.until(), controller.history(), self.options.session.as_ref())
            .await;
        controller.add_commit_time(started_at.elapsed());

        let committed = answer?;
        if let Some(session) = &self.options.session {
            for receipt in &committed.receipts {
                session.observe(receipt);
            }
        }
        Ok(committed)
    }
}

//! Events of writes, commits and locks.

use super::EventKind;
use super::call::Call;
use super::choices::{REMEMBERED_MAX, fingerprint};
use crate::mutex::lock;
use bytes::Bytes;
use fulcrum_api::wire::v1;
use fulcrum_api::wire::v1::write::Mutation;
use fulcrum_api::wire::v1::write_lock_request::{Action, Release};
use fulcrum_api::wire::v1::write_outcome::Outcome;
use fulcrum_cluster::Keyspace;
use fulcrum_keys::text::show_key;
use fulcrum_types::{AbortCause, Mode, RequestError, TransactionId};
use futures::FutureExt;
use std::collections::HashMap;
use std::sync::Arc;

/// This many retries outlast the default deadline of a package.
const RETRIES_UNTIL_DEADLINE: u32 = 100;

/// The responses to the further attempts of requests that have got an event, by the identity of the request.
#[derive(Default)]
pub(super) struct PlannedRetries(HashMap<u64, Retry>);

#[derive(Clone)]
enum Retry {
    /// The router gets the next attempt.
    Passes,
    /// This many attempts fail.
    Fails(RequestError, u32),
}

impl PlannedRetries {
    fn plan(&mut self, identity: u64, retry: Retry) {
        if self.0.len() >= REMEMBERED_MAX {
            self.0.clear();
        }
        self.0.insert(identity, retry);
    }

    /// Returns whether the request is a retry, or its planned error.
    fn attempt(&mut self, identity: u64) -> Result<bool, RequestError> {
        let Some(retry) = self.0.remove(&identity) else { return Ok(false) };
        let Retry::Fails(error, count) = retry else { return Ok(true) };
        self.0.insert(identity, if count > 1 { Retry::Fails(error.clone(), count - 1) } else { Retry::Passes });
        Err(error)
    }
}

/// A request that changes something. A batch or commit goes by its first key.
pub(super) struct Write {
    pub(super) keyspace: Arc<Keyspace>,
    pub(super) key: Bytes,
    pub(super) operation: &'static str,
    /// What all attempts of the request share: its idempotency key or its transaction id.
    identity: Option<u64>,
    has_increment: bool,
}

impl Write {
    fn describe(&self) -> String {
        let article = if matches!(self.operation, "increment" | "append") { "an" } else { "a" };
        format!("{article} {} of `{}`", self.operation, show_key(&self.key))
    }

    /// The responses to the retries during an outage. Packages give up at once if too few replicas are left.
    fn outage(&self) -> Retry {
        let options = &self.keyspace.options;
        let error = match options.mode {
            Mode::Sync if options.min_in_sync > 1 => {
                RequestError::NotEnoughReplicas { have: 1, need: options.min_in_sync }
            }
            Mode::Raft | Mode::Paxos if options.min_in_sync > 1 => RequestError::NoMajority {
                group: self.keyspace.group_of(&self.key),
                have: 1,
                need: options.min_in_sync,
            },
            Mode::Leaderless if options.write_quorum > 1 => {
                RequestError::NoQuorum { reachable: 1, required: options.write_quorum }
            }
            _ => return Retry::Fails(lost_response(), RETRIES_UNTIL_DEADLINE),
        };
        // A package also looks up the outcome of a commit.
        Retry::Fails(error, if self.operation == "commit" { 2 } else { 1 })
    }
}

fn lost_response() -> RequestError {
    RequestError::Unknown { reason: "`fulcrum try` has lost the response".to_owned() }
}

impl Call {
    fn write_of(
        &self,
        name: &str,
        key: &Bytes,
        operation: &'static str,
        id: Option<v1::IdempotencyKey>,
    ) -> Option<Write> {
        let identity = id.map(|id| fingerprint((id.client, id.sequence)));
        let keyspace = self.begin_write(name)?;
        Some(Write { keyspace, key: key.clone(), operation, identity, has_increment: operation == "increment" })
    }

    pub(super) async fn put(&self, request: v1::PutRequest) -> Result<v1::WriteResponse, RequestError> {
        let write = self.write_of(&request.keyspace, &request.key, "put", request.idempotency);
        self.write_key(write, "Kv/Put", request).await
    }

    pub(super) async fn delete(&self, request: v1::DeleteRequest) -> Result<v1::WriteResponse, RequestError> {
        let write = self.write_of(&request.keyspace, &request.key, "delete", request.idempotency);
        self.write_key(write, "Kv/Delete", request).await
    }

    pub(super) async fn increment(&self, request: v1::IncrementRequest) -> Result<v1::WriteResponse, RequestError> {
        let write = self.write_of(&request.keyspace, &request.key, "increment", request.idempotency);
        self.write_key(write, "Kv/Increment", request).await
    }

    pub(super) async fn append(&self, request: v1::AppendRequest) -> Result<v1::WriteResponse, RequestError> {
        let write = self.write_of(&request.keyspace, &request.prefix, "append", request.idempotency);
        self.write_key(write, "Kv/Append", request).await
    }

    async fn write_key(
        &self,
        write: Option<Write>,
        method: &'static str,
        request: impl prost::Message + 'static,
    ) -> Result<v1::WriteResponse, RequestError> {
        let call = self.clone();
        let send = async move { call.send(method, &request).await }.boxed();
        let Some(write) = write else {
            let response: v1::WriteResponse = send.await?;
            self.record_write(response.receipt.as_slice()).await;
            return Ok(response);
        };
        let pass_on = |is_first| match write.keyspace.options.mode {
            Mode::Leaderless if is_first => self.leaderless_write(&write, send).boxed(),
            Mode::Async if is_first => self.async_write(&write, send).boxed(),
            _ => send,
        };
        self.write(Some(&write), pass_on).await
    }

    pub(super) async fn batch_write(
        &self,
        request: v1::BatchWriteRequest,
    ) -> Result<v1::BatchWriteResponse, RequestError> {
        let first = request.writes.first();
        let write =
            first.and_then(|first| self.write_of(&request.keyspace, &first.key, "batch write", request.idempotency));
        let has_increment = request.writes.iter().any(|write| matches!(write.mutation, Some(Mutation::Increment(_))));
        let write = write.map(|write| Write { has_increment, ..write });
        if let Some(Write { keyspace, .. }) = &write {
            match keyspace.options.mode {
                Mode::Leaderless => self.record_gap(EventKind::StaleReads, keyspace, "reads after a batch write"),
                Mode::Async => self.record_gap(EventKind::LostWrites, keyspace, "batch writes"),
                _ => {}
            }
        }
        let response: v1::BatchWriteResponse =
            self.write(write.as_ref(), |_| self.send("Kv/BatchWrite", &request)).await?;
        self.record_write(&response.receipts).await;
        Ok(response)
    }

    /// Releases some locks as soon as they are acquired. To its holder, that looks like an expiry during a long pause.
    pub(super) async fn write_lock(&self, request: v1::WriteLockRequest) -> Result<v1::WriteResponse, RequestError> {
        let write = self.write_of(&request.keyspace, &request.name, "lock request", request.idempotency);
        let response: v1::WriteResponse = self.write(write.as_ref(), |_| self.send("Kv/WriteLock", &request)).await?;
        if let Some(Write { keyspace, key, .. }) = &write
            && let Some(Action::Acquire(_)) = request.action
            && let Some(v1::WriteOutcome { outcome: Some(Outcome::Applied(applied)) }) = &response.outcome
            && self.state.choices.selects_once(EventKind::LostLocks, keyspace, "acquire", key)
        {
            let action = Some(Action::Release(Release { token: applied.version }));
            let release = v1::WriteLockRequest { action, idempotency: None, ..request };
            if self.send::<v1::WriteResponse>("Kv/WriteLock", &release).await.is_ok() {
                let text =
                    format!("the lock `{}` ended while the holder of token {} worked", show_key(key), applied.version);
                self.state.report().record(EventKind::LostLocks, keyspace, text);
            }
        }
        Ok(response)
    }

    pub(super) async fn commit(&self, request: v1::CommitRequest) -> Result<v1::CommitResponse, RequestError> {
        let send = |_| self.send("Transactions/Commit", &request);
        let Some(id) = request.id.map(TransactionId::from) else { return send(true).await };
        self.abort_first_attempt(id, &request)?;

        for write in &request.writes {
            if let Some(keyspace) = self.begin_write(&write.keyspace) {
                self.state.history(&keyspace).await;
            }
        }
        let first = request.writes.first();
        let write = first.and_then(|first| self.write_of(&first.keyspace, &first.write.as_ref()?.key, "commit", None));
        let write = write.map(|write| Write { identity: Some(fingerprint(id)), ..write });
        let response: v1::CommitResponse = self.write(write.as_ref(), send).await?;
        self.record_write(&response.receipts).await;
        Ok(response)
    }

    /// Aborts the first attempt of a transaction, as if a participant had not responded. That cause, unlike a conflict,
    /// claims nothing about other transactions.
    fn abort_first_attempt(&self, id: TransactionId, request: &v1::CommitRequest) -> Result<(), RequestError> {
        let kind = EventKind::RepeatedTransactions;
        let first_read = request.reads.first().map(|read| (&read.keyspace, read.key.clone()));
        let first_range = request.ranges.first().map(|range| (&range.keyspace, Bytes::new()));
        // Each attempt of a program's own loop can write a new key, so that key cannot identify the transaction.
        let first_write = request.writes.first().map(|write| (&write.keyspace, Bytes::new()));
        let Some((name, key)) = first_read.or(first_range).or(first_write) else { return Ok(()) };
        let Some(keyspace) = self.keyspace(name) else { return Ok(()) };
        if request.first_attempt.is_some_and(|first| TransactionId::from(first) != id) {
            self.state.choices.take_spared(kind, &keyspace, &key);
            return Ok(());
        }

        // A repeated commit must get its first outcome. A program with its own loop sends only first attempts.
        let identity = fingerprint((kind, id));
        let is_repeated = lock(&self.state.retries).attempt(identity)?;
        let chooses = || self.state.choices.causes(kind, &keyspace);
        if is_repeated || !self.state.choices.unless_spared(kind, &keyspace, &key, chooses) {
            lock(&self.state.retries).plan(identity, Retry::Passes);
            return Ok(());
        }

        let (access, involved) = match request.writes.first().and_then(|first| first.write.as_ref()) {
            _ if !request.reads.is_empty() => (format!("read `{}`", show_key(&key)), &key),
            Some(write) if request.ranges.is_empty() => (format!("wrote `{}`", show_key(&write.key)), &write.key),
            Some(write) => (format!("read a range and wrote `{}`", show_key(&write.key)), &key),
            None => ("read a range".to_owned(), &key),
        };
        let text = format!("a transaction that {access} lost its first attempt, and had to run again");
        self.state.report().record(kind, &keyspace, text);
        let error = RequestError::Aborted { id, cause: AbortCause::NotPrepared { group: keyspace.group_of(involved) } };
        lock(&self.state.retries).plan(identity, Retry::Fails(error.clone(), u32::MAX));
        Err(error)
    }

    pub(super) async fn transaction_outcome(
        &self,
        request: v1::TransactionOutcomeRequest,
    ) -> Result<v1::TransactionOutcomeResponse, RequestError> {
        if let Some(id) = request.id {
            lock(&self.state.retries).attempt(fingerprint(TransactionId::from(id)))?;
        }
        self.send("Transactions/GetOutcome", &request).await
    }

    /// Passes on a write, and can lose its response. `send` learns whether the attempt may get a further event.
    async fn write<T, F: Future<Output = Result<T, RequestError>>>(
        &self,
        write: Option<&Write>,
        send: impl FnOnce(bool) -> F,
    ) -> Result<T, RequestError> {
        let Some(write) = write else { return send(false).await };
        let Write { keyspace, key, operation, .. } = write;
        let state = &self.state;
        state.history(keyspace).await;
        let identity = write.identity.unwrap_or_else(|| fingerprint((keyspace.id, key)));
        if lock(&state.retries).attempt(identity)? {
            return send(false).await;
        }

        if state.choices.selects_once(EventKind::UnknownOutcomes, keyspace, operation, key) {
            // Alternate, so that a program meets both outcomes early.
            let (earlier, _) = state.choices.draw(keyspace, ("outcome", operation));
            let mut truth = "it never arrived";
            if earlier.is_multiple_of(2) {
                send(false).await?;
                truth = "the cluster had executed it";
            }
            if write.identity.is_some() {
                lock(&state.retries).plan(identity, write.outage());
            }
            let text = format!("{} ended with an unknown outcome; {truth}", write.describe());
            state.report().record(EventKind::UnknownOutcomes, keyspace, text);
            return Err(lost_response());
        }

        let response = send(true).await?;
        // A package reports the lost response of any other write to the program.
        let options = &keyspace.options;
        let may_repeat =
            options.recognises_late_attempts() && (!write.has_increment || options.may_repeat_increments());
        if !may_repeat || !state.choices.selects(EventKind::LostResponses, keyspace, operation, key) {
            return Ok(response);
        }
        lock(&state.retries).plan(identity, Retry::Passes);
        let hazard = if write.identity.is_some() { "" } else { "; it had no idempotency key" };
        let text = format!("{} was executed, but its response was lost{hazard}", write.describe());
        state.report().record(EventKind::LostResponses, keyspace, text);
        Err(lost_response())
    }
}

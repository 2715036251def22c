//! Writes and transactions whose outcome is unknown. An error carries them, so that the caller can look it up.

use crate::values::client_id::IdempotencyKeyGuard;
use bytes::Bytes;
use fulcrum_api::wire::v1;
use fulcrum_types::{CommitRequest, IdempotencyKey, NamedKey, OutcomeRequest, TransactionId};
use std::fmt;
use std::sync::Arc;

/// A write whose outcome is unknown. While this object exists, the client's low-water mark does not pass the write. The
/// servers therefore keep its outcome, up to the keyspace's idempotency retention.
#[derive(Clone)]
pub struct UnfinishedWrite {
    pub(crate) keyspace: String,
    pub(crate) key: Bytes,
    pub(crate) key_guard: Arc<IdempotencyKeyGuard>,
    pub(crate) is_leaderless: bool,
    pub(crate) commit: Option<Box<UpdateCommit>>,
}

/// The transaction in which an update has sent its write.
#[derive(Clone)]
pub(crate) struct UpdateCommit {
    pub(crate) transaction: UnfinishedTransaction,
    /// Whether the transaction has read a value.
    pub(crate) existed: bool,
}

impl UnfinishedWrite {
    /// Refers to another process's write by its recorded idempotency key. This object does not make the servers keep
    /// the outcome, so the outcome may have expired.
    #[must_use]
    pub fn of(keyspace: impl Into<String>, key: Bytes, idempotency: IdempotencyKey) -> Self {
        Self {
            keyspace: keyspace.into(),
            key,
            key_guard: Arc::new(IdempotencyKeyGuard::of_other_process(idempotency)),
            is_leaderless: false,
            commit: None,
        }
    }

    pub(crate) fn of_commit(key: NamedKey, transaction: UnfinishedTransaction, existed: bool) -> Self {
        let commit = Some(Box::new(UpdateCommit { transaction, existed }));
        Self { commit, ..Self::of(key.keyspace, key.what, IdempotencyKey::default()) }
    }

    /// The transaction of the write, if an update has used one. Another process needs its id for a lookup.
    #[must_use]
    pub fn transaction(&self) -> Option<&UnfinishedTransaction> {
        self.commit.as_ref().map(|commit| &commit.transaction)
    }

    /// False if the client knows that the keyspace is leaderless. Such a keyspace stores no outcomes.
    #[must_use]
    pub fn can_be_looked_up(&self) -> bool {
        !self.is_leaderless
    }

    pub(crate) fn advice(&self) -> &'static str {
        if self.is_leaderless { "read the key" } else { "look up its outcome" }
    }

    /// The keyspace of the write.
    #[must_use]
    pub fn keyspace(&self) -> &str {
        &self.keyspace
    }

    /// The written key, or the first key of a batch.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// The idempotency key by which the servers recognise the write. All zero if it has a [`Self::transaction`].
    #[must_use]
    pub fn idempotency(&self) -> IdempotencyKey {
        self.key_guard.key
    }
}

impl fmt::Debug for UnfinishedWrite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UnfinishedWrite")
            .field("keyspace", &self.keyspace)
            .field("key", &self.key)
            .field("idempotency", &self.key_guard.key)
            .field("transaction", &self.transaction())
            .finish()
    }
}

/// A transaction whose outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnfinishedTransaction {
    id: TransactionId,
    first_written: Option<NamedKey>,
    /// Whether `first_written` was taken from the commit request. False if the caller supplied the key.
    is_verified: bool,
}

impl UnfinishedTransaction {
    pub(crate) fn of(request: &CommitRequest) -> Self {
        let first = request
            .writes
            .first()
            .map(|write| NamedKey { keyspace: write.keyspace.clone(), what: write.what.key.clone() });
        Self { id: request.id, is_verified: first.is_some(), first_written: first }
    }

    /// The id of the transaction.
    #[must_use]
    pub fn id(&self) -> TransactionId {
        self.id
    }

    /// The first key that the transaction writes. The group of this key records the decision.
    #[must_use]
    pub fn first_written(&self) -> Option<&NamedKey> {
        self.first_written.as_ref()
    }

    /// Returns the lookup request. With `settle`, it aborts a transaction that is still undecided.
    pub(crate) fn request(&self, settle: bool) -> v1::TransactionOutcomeRequest {
        let request = OutcomeRequest { id: self.id, first_written: self.first_written.clone(), settle };
        v1::TransactionOutcomeRequest { first_written_verified: self.is_verified, ..request.into() }
    }

    /// Sets the first written key to one that the caller has supplied.
    pub(crate) fn assume_first_written(&mut self, key: NamedKey) {
        self.first_written = Some(key);
        self.is_verified = false;
    }
}

impl From<TransactionId> for UnfinishedTransaction {
    fn from(id: TransactionId) -> Self {
        Self { id, first_written: None, is_verified: false }
    }
}

impl From<&UnfinishedTransaction> for UnfinishedTransaction {
    fn from(transaction: &UnfinishedTransaction) -> Self {
        transaction.clone()
    }
}

//! Predicts how a request changes the size of its keyspace, from the present state of its keys.

use bytes::Bytes;
use fulcrum_cluster::locks::is_lock_key;
use fulcrum_types::{Mutation, Operation, TransactionOperation};
use std::collections::BTreeMap;
use std::time::Duration;

/// Approximate size of what a request retains besides its keys and values, such as its outcome.
const REQUEST_BYTES: u64 = 128;

/// How certain it is that a write replaces the value which it has found.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Certainty {
    /// The write takes effect whenever the other writes of its request do.
    Certain,
    /// Its condition holds now. An earlier write in the log can still make it fail.
    Likely,
    /// Its condition fails, or the replica may lack the newest value.
    Possible,
}

/// The value that a request replaces under one key.
pub(super) struct ReplacedKey {
    /// Size of the key and the value.
    pub(super) bytes: u64,
    /// Whether the request certainly makes it smaller.
    pub(super) is_freed: bool,
}

/// The write of a lock, or of an entry in its queue. Routers send each in a request of its own.
#[derive(Clone, Copy)]
pub(super) enum LockWrite {
    /// Stores so many bytes for this time.
    Put(u64, Duration),
    /// Keeps so many bytes for this time.
    Renew(u64, Duration),
    Delete,
}

/// The sum of the writes of one request.
#[derive(Default)]
pub(crate) struct RequestEffect<'a> {
    added_bytes: u64,
    freed_bytes: u64,
    replaced: BTreeMap<&'a Bytes, ReplacedKey>,
    cleans_up: bool,
    pub(super) lock: Option<(&'a Bytes, LockWrite)>,
    /// Size of everything but deletes of existing keys. Those end with the keys, but a client can repeat all else.
    repeatable_bytes: u64,
}

impl<'a> RequestEffect<'a> {
    /// Adds a write of `sent_bytes`. `found_bytes` is the size of the key with the values that it replaces, or 0.
    pub(crate) fn add_write(
        &mut self,
        key: &'a Bytes,
        mutation: &Mutation,
        sent_bytes: usize,
        found_bytes: u64,
        certainty: Certainty,
    ) {
        if is_lock_key(key) {
            self.lock = lock_write(mutation, sent_bytes, found_bytes, certainty).map(|write| (key, write));
            if *mutation != Mutation::Delete {
                return self.add_exempt(sent_bytes);
            }
        }

        // Only the first write of a key replaces its stored value.
        let old_bytes = if mutation.is_append() || self.replaced.contains_key(key) { 0 } else { found_bytes };
        let new_bytes = match mutation {
            Mutation::Put { value, .. } | Mutation::PutUntil { value, .. } | Mutation::PutKeepingExpiry { value } => {
                (key.len() + value.len()) as u64
            }
            Mutation::Append { value, .. } => (key.len() + fulcrum_types::append::SUFFIX_BYTES + value.len()) as u64,
            Mutation::Delete => 0,
            Mutation::Increment { by, .. } | Mutation::IncrementUpTo { by, .. } if found_bytes == 0 => {
                (key.len() + by.to_string().len()) as u64
            }
            // A counter grows to at most 20 bytes.
            Mutation::Increment { .. } | Mutation::IncrementUpTo { .. } | Mutation::Renew { .. } => old_bytes,
        };

        self.added_bytes += new_bytes.saturating_sub(old_bytes);
        let is_freed = new_bytes < old_bytes && certainty == Certainty::Certain;
        if is_freed {
            self.freed_bytes += old_bytes - new_bytes;
        }
        if old_bytes > 0 {
            self.replaced.insert(key, ReplacedKey { bytes: old_bytes, is_freed });
        }

        let is_delete = *mutation == Mutation::Delete;
        let may_delete = is_delete && certainty == Certainty::Possible;
        self.cleans_up |= new_bytes < old_bytes || may_delete || matches!(mutation, Mutation::Renew { .. });
        if !is_delete || may_delete || old_bytes == 0 {
            self.add_repeatable(sent_bytes);
        }
    }

    /// Adds a part that changes no data, and that no quota may reject. A retry is one.
    pub(crate) fn add_exempt(&mut self, sent_bytes: usize) {
        self.cleans_up = true;
        self.add_repeatable(sent_bytes);
    }

    /// Adds a part that only takes space in the log, such as a condition.
    pub(crate) fn add_repeatable(&mut self, sent_bytes: usize) {
        self.repeatable_bytes += sent_bytes.max(1) as u64;
    }

    pub(super) fn grows_data(&self) -> bool {
        self.added_bytes > self.freed_bytes
    }

    /// Whether the request deletes or shrinks a value, renews one, or has an exempt part.
    pub(crate) fn cleans_up(&self) -> bool {
        self.cleans_up
    }

    /// Whether the request adds data, and so depends on the space that it frees under other keys.
    pub(super) fn needs_freed_bytes(&self) -> bool {
        self.added_bytes > 0
    }

    pub(super) fn replaced_keys(&self) -> impl Iterator<Item = (&'a Bytes, &ReplacedKey)> {
        self.replaced.iter().map(|(key, replaced)| (*key, replaced))
    }

    /// The bytes that count towards the limited rate. `None` if the request only deletes existing keys.
    pub(super) fn limited_bytes(&self) -> Option<u64> {
        (self.repeatable_bytes > 0).then_some(self.repeatable_bytes + REQUEST_BYTES)
    }
}

/// Returns `None` if the write leaves its lock as it is.
fn lock_write(mutation: &Mutation, sent_bytes: usize, found_bytes: u64, certainty: Certainty) -> Option<LockWrite> {
    match *mutation {
        // The lock can be free by the time that the put is applied.
        Mutation::Put { ttl, .. } => Some(LockWrite::Put(sent_bytes as u64, ttl.unwrap_or_default())),
        Mutation::Renew { ttl } if found_bytes > 0 => Some(LockWrite::Renew(found_bytes, ttl)),
        Mutation::Delete if certainty != Certainty::Possible => Some(LockWrite::Delete),
        _ => None,
    }
}

/// The keys that an operation writes, with their mutations.
pub(crate) fn writes_of(operation: &Operation) -> impl Iterator<Item = (&Bytes, &Mutation)> {
    let (requests, part): (&[_], &[_]) = match operation {
        Operation::Write(requests) => (requests, &[]),
        Operation::Transaction(TransactionOperation::Transact(request)) => (&[], &request.part.writes),
        Operation::Transaction(TransactionOperation::Prepare(request)) => (&[], &request.part.writes),
        _ => (&[], &[]),
    };
    let plain = requests.iter().flat_map(|request| &request.ops).map(|op| (&op.key, &op.mutation));
    plain.chain(part.iter().map(|write| (&write.key, &write.mutation)))
}

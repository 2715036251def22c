//! Coalesces operations of one pipeline message that go to the same group. Gets are coalesced with gets, and writes
//! with writes.
//!
//! **Guarantee.** Each operation gets the same response as if it had been sent alone. The shard-node evaluates
//! coalesced gets once, at a log position that is valid for each of them. Coalesced writes are one log entry. Each
//! write still has its own key, lock check, condition and stored outcome for retries.
//!
//! **Errors.** If an error may concern only one operation, the router splits the request and sends the operations
//! individually. Examples are a key that a child now owns, values that are too large together, a lock, a dirty key,
//! and a session whose history was lost. If an error concerns all operations, such as a lost response or a node that is
//! not the primary, the router retries the request as a whole. If the request may have been applied before the split,
//! each operation inherits that unknown outcome.
//!
//! **Order.** Writes to one group are sent in their order in the message, so two writes of one key are applied in that
//! order. A write that the router must resend can lose its place. For example, the router resends a write whose key was
//! locked. A later write of the same key may already be waiting for the lock in the node, and is applied first.
//! While a keyspace splits, the router sends up to 128 writes of a key one at a time, so that they keep their order.
//!
//! Operations of different messages are not coalesced, because they would have to wait for each other.

mod gets;
mod writes;

use crate::dispatch::RoutedRequest;
use crate::dispatch::key_issuer::{IdempotencyKeyGuard, KeyIssuer};
use bytes::Bytes;
use foldhash::fast::FixedState;
use fulcrum_api::wire::kv::SingleKeyWrite;
use fulcrum_cluster::Keyspace;
use fulcrum_routing::ReadConsistency;
use fulcrum_server::metrics::CallProgress;
use fulcrum_types::{GroupId, KeyspaceId, Operation, SessionToken, SlotSet};
use gets::GetCoalescer;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use tokio::time::Instant;

/// Maximum number of operations in a coalesced request. At this size, the per-request overhead is already small
/// compared to the cost of the operations, and other requests do not wait long.
const OPERATIONS_MAX: usize = 64;
/// Maximum number of writes of one key that are sent one at a time. Each waits for a commit, so more could miss their
/// deadline.
const SEQUENCE_MAX: usize = 128;

/// A coalesced request, or a single operation that could not be coalesced.
pub(super) struct CoalescedRequest {
    pub(super) request: RoutedRequest,
    /// One for each operation, in their order in the request.
    pub(super) recipients: Vec<Recipient>,
    /// Guards for the idempotency keys that the router issued for writes that arrived without a key. Each key counts as
    /// in flight until its guard is dropped.
    pub(super) key_guards: Vec<IdempotencyKeyGuard>,
    /// Size of the written keys and values.
    written_bytes: usize,
    /// The slots of the written keys. They make most searches for an equal key unnecessary.
    written_slots: SlotSet,
}

impl CoalescedRequest {
    fn new(request: RoutedRequest, recipients: Vec<Recipient>) -> Self {
        let request = RoutedRequest { is_one_key: true, ..request };
        Self { request, recipients, key_guards: Vec::new(), written_bytes: 0, written_slots: SlotSet::EMPTY }
    }
}

/// The call that an operation of a pipeline belongs to.
#[derive(Clone, Copy)]
pub(super) struct PipelinedCall {
    /// The id of the operation in the pipeline.
    pub(super) id: u64,
    pub(super) progress: CallProgress,
}

/// The caller of one coalesced operation.
pub(super) struct Recipient {
    pub(super) call: PipelinedCall,
    /// The operation needs its session again if it continues alone at another group.
    pub(super) session: Option<SessionToken>,
}

/// A write during a split. Only the end of its message shows whether its key is written again.
struct DeferredWrite<'a> {
    call: PipelinedCall,
    keyspace: &'a Arc<Keyspace>,
    write: SingleKeyWrite,
    until: Instant,
}

/// The requests that remain at the end of a message.
#[derive(Default)]
pub(super) struct Remainder {
    /// The caller sends these at once, in this order.
    pub(super) concurrent: Vec<CoalescedRequest>,
    /// The writes of each key that is written repeatedly during a split. The caller must send such a write only
    /// after the previous one has completed.
    pub(super) sequences: Vec<Vec<CoalescedRequest>>,
}

/// The operations of one message that have not been sent yet.
pub(super) struct Coalescer<'a> {
    key_issuer: &'a Arc<KeyIssuer>,
    gets: GetCoalescer,
    /// Each group has only one request under construction, so that its writes are sent in message order.
    writes: HashMap<GroupId, CoalescedRequest, FixedState>,
    /// By key, in message order.
    deferred: BTreeMap<(KeyspaceId, Bytes), Vec<DeferredWrite<'a>>>,
}

impl<'a> Coalescer<'a> {
    pub(super) fn new(key_issuer: &'a Arc<KeyIssuer>) -> Self {
        Self { key_issuer, gets: GetCoalescer::default(), writes: HashMap::default(), deferred: BTreeMap::new() }
    }

    /// Buffers a get. Returns a coalesced request once the buffer for this get is full.
    pub(super) fn add_get(
        &mut self,
        call: PipelinedCall,
        keyspace: &Arc<Keyspace>,
        key: Bytes,
        consistency: ReadConsistency,
        until: Instant,
    ) -> Option<CoalescedRequest> {
        self.gets.add(call, keyspace, key, consistency, until)
    }

    /// Keeps a write until the end of its message. Use it during a split, when any group may reject a write for a
    /// moment: the router can have the new cluster map before the node.
    pub(super) fn defer_write(
        &mut self,
        call: PipelinedCall,
        keyspace: &'a Arc<Keyspace>,
        write: SingleKeyWrite,
        until: Instant,
    ) {
        let key = (keyspace.id, write.op.key.clone());
        self.deferred.entry(key).or_default().push(DeferredWrite { call, keyspace, write, until });
    }

    /// Buffers a write for its group. If the write cannot join the group's earlier buffered writes, returns those
    /// earlier writes as a request and starts a new buffer. The caller must send the returned request before any later
    /// request to that group.
    pub(super) fn add_write(
        &mut self,
        call: PipelinedCall,
        keyspace: &Arc<Keyspace>,
        write: SingleKeyWrite,
        until: Instant,
    ) -> Option<CoalescedRequest> {
        let slot = keyspace.slot_of(&write.op.key);
        let group = keyspace.slots.group_of(slot);
        let new_buffer = || CoalescedRequest::for_writes(keyspace, group, until);
        let buffer = self.writes.entry(group).or_insert_with(new_buffer);

        let mut earlier = None;
        if !buffer.accepts_write(slot, &write, until) {
            earlier = Some(std::mem::replace(buffer, new_buffer()));
        }
        buffer.push_write(call, slot, write, self.key_issuer);
        earlier
    }

    /// Returns the requests for all operations that are still buffered.
    pub(super) fn flush(&mut self) -> Remainder {
        let mut remainder = Remainder::default();
        for writes in std::mem::take(&mut self.deferred).into_values() {
            if (2..=SEQUENCE_MAX).contains(&writes.len()) {
                remainder.sequences.push(writes.into_iter().map(|write| self.request_for(write)).collect());
                continue;
            }
            for DeferredWrite { call, keyspace, write, until } in writes {
                remainder.concurrent.extend(self.add_write(call, keyspace, write, until));
            }
        }

        remainder.concurrent.extend(self.writes.drain().map(|(_, request)| request).chain(self.gets.drain()));
        remainder
    }

    /// Returns a request with only this write.
    fn request_for(&self, DeferredWrite { call, keyspace, write, until }: DeferredWrite<'_>) -> CoalescedRequest {
        let slot = keyspace.slot_of(&write.op.key);
        let mut request = CoalescedRequest::for_writes(keyspace, keyspace.slots.group_of(slot), until);
        request.push_write(call, slot, write, self.key_issuer);
        request
    }
}

/// Splits a coalesced request. Returns the call and the request of each operation.
pub(super) fn split(request: RoutedRequest, recipients: Vec<Recipient>) -> Vec<(PipelinedCall, RoutedRequest)> {
    let operations = match request.operation {
        Operation::Read(read) => gets::split(read),
        Operation::Write(writes) => writes.into_iter().map(|write| Operation::Write(vec![write])).collect(),
        _ => Vec::new(),
    };

    let mut parts = Vec::with_capacity(operations.len());
    for (operation, recipient) in operations.into_iter().zip(recipients) {
        let part = RoutedRequest {
            failed_attempt: None,
            keyspace: request.keyspace.clone(),
            operation,
            session: recipient.session.map(Arc::new),
            fallback: request.fallback.clone(),
            ..request
        };
        parts.push((recipient.call, part));
    }
    parts
}

#[cfg(test)]
mod testing {
    use fulcrum_cluster::map::{ClusterId, ClusterMap};
    use fulcrum_cluster::{Keyspace, KeyspaceOptions, NodeInfo};
    use fulcrum_placement::AddKeyspace;
    use fulcrum_types::{Mode, NodeId};
    use std::sync::Arc;

    impl super::CoalescedRequest {
        pub(super) fn ids(&self) -> Vec<u64> {
            self.recipients.iter().map(|recipient| recipient.call.id).collect()
        }
    }

    pub(super) fn call(id: u64) -> super::PipelinedCall {
        super::PipelinedCall { id, progress: super::CallProgress::of(None, super::Instant::now()) }
    }

    /// A keyspace with two groups.
    pub(super) fn keyspace() -> Arc<Keyspace> {
        let mut map = ClusterMap::new(ClusterId::new("test").unwrap());
        let address = "127.0.0.1:1";
        map.set_node(NodeId(1), NodeInfo::new(address));
        let options = KeyspaceOptions { groups: 2, ..KeyspaceOptions::of(Mode::Sync, 1) };
        map.add_keyspace("k", options).unwrap();
        map.keyspace_by_name("k").unwrap().clone()
    }
}

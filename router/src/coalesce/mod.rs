//! Coalesces operations of one pipeline message that go to the same group. Gets are coalesced with gets, and writes
//! with writes.
//!
//! **Guarantee.** Each operation gets the same response as if it had been sent alone. The shard-node evaluates
//! coalesced gets once, at a log position that is valid for each of them. Coalesced writes are one log entry. Each
//! write still has its own key, lock check, condition and stored outcome for retries.
//!
//! **Errors.** If an error may concern only one operation, the router splits the request and sends the operations
//! individually. Examples are a key that moved to another group, values that are too large together, a lock, and a
//! session whose history was lost. If an error concerns all operations, such as a lost response or a node that is not
//! the primary, the router retries the request as a whole. If the request may have been applied before the split, each
//! operation inherits that unknown outcome.
//!
//! **Order.** Writes to one group are sent in their order in the message, so two writes of one key are applied in that
//! order. A write that the router must resend can lose its place. For example, the router resends a write whose key was
//! locked. A later write of the same key may already be waiting for the lock in the node, and is applied first.
//!
//! Operations of different messages are not coalesced, because they would have to wait for each other.

mod gets;
mod writes;

pub(crate) use gets::SingleGet;
pub(crate) use writes::SingleWrite;

use crate::dispatch::RoutedRequest;
use crate::key_issuer::{IdempotencyKeyGuard, KeyIssuer};
use fulcrum_common::wire::batch::PassthroughKind;
use fulcrum_types::{Operation, Query, ReadRequest};
use std::sync::Arc;

/// Maximum number of operations in a coalesced request. At this size, the per-request overhead is already small
/// compared to the cost of the operations, and other requests do not wait long.
const MOST: usize = 64;

/// A coalesced request, or a single operation that could not be coalesced.
pub(crate) struct CoalescedRequest {
    pub(crate) request: RoutedRequest,
    /// The response type of the operations: get or write.
    pub(crate) kind: PassthroughKind,
    /// The ids of the operations, in the order of their keys.
    pub(crate) ids: Vec<u64>,
    /// Total size of keys and values.
    pub(crate) bytes: usize,
    /// Guards for the idempotency keys that the router issued for writes that arrived without a key. Each key counts as
    /// in flight until its guard is dropped.
    pub(crate) key_guards: Vec<IdempotencyKeyGuard>,
}

/// The operations of one message that have not been sent yet.
#[derive(Default)]
pub(crate) struct Coalescer {
    gets: gets::GetCoalescer,
    writes: writes::WriteCoalescer,
}

impl Coalescer {
    /// Buffers a get. Returns a coalesced request once the buffer for this get is full.
    pub(crate) fn take_get(&mut self, get: SingleGet<'_>) -> Option<CoalescedRequest> {
        self.gets.take(get)
    }

    /// Buffers a write for its group. If the write cannot join the group's earlier buffered writes, returns those
    /// earlier writes as a request and starts a new buffer. The caller must send the returned request before any later
    /// request to that group.
    pub(crate) fn take_write(
        &mut self,
        write: SingleWrite<'_>,
        key_issuer: &Arc<KeyIssuer>,
    ) -> Option<CoalescedRequest> {
        self.writes.take(write, key_issuer)
    }

    /// Returns the requests for all operations that are still buffered.
    pub(crate) fn rest(self) -> impl Iterator<Item = CoalescedRequest> {
        self.writes.rest().chain(self.gets.rest())
    }
}

/// Splits a coalesced request into one request per operation. Returns each with the size of its key and value in bytes.
pub(crate) fn split(request: RoutedRequest) -> Vec<(usize, RoutedRequest)> {
    match request.operation {
        Operation::Read(ReadRequest {
            query: Query::Get { .. },
            ..
        }) => gets::split(request),
        Operation::Write(_) => writes::split(request),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod testing {
    use fulcrum_common::map::{ClusterId, ClusterMap};
    use fulcrum_common::{Keyspace, KeyspaceOptions, NodeInfo};
    use fulcrum_types::{Mode, NodeId};
    use std::sync::Arc;

    /// A keyspace with two groups.
    pub(super) fn keyspace() -> Arc<Keyspace> {
        let mut map = ClusterMap::new(ClusterId::new("test").unwrap());
        let address = "127.0.0.1:1".into();
        map.set_node(NodeId(1), NodeInfo { address, zone: None });
        let options = KeyspaceOptions {
            groups: 2,
            ..KeyspaceOptions::of(Mode::Sync, 1)
        };
        map.add_keyspace("k", options).unwrap();
        map.keyspace_by_name("k").unwrap().clone()
    }
}

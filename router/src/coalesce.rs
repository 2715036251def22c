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
//! While a key's slot is moving, the router sends up to 128 writes of the key one at a time, so that they keep their
//! order.
//!
//! Operations of different messages are not coalesced, because they would have to wait for each other.

mod gets;
mod writes;

pub(crate) use gets::SingleGet;
pub(crate) use writes::SingleWrite;

use crate::key_issuer::{IdempotencyKeyGuard, KeyIssuer};
use crate::requests::RoutedRequest;
use bytes::Bytes;
use fulcrum_api::wire::batch::PassthroughKind;
use fulcrum_types::{KeyspaceId, Operation, Query, ReadRequest, SessionToken};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of operations in a coalesced request. At this size, the per-request overhead is already small
/// compared to the cost of the operations, and other requests do not wait long.
const MOST: usize = 64;
/// Maximum number of writes of one key that are sent one at a time. Each waits for a commit, so more could miss their
/// deadline.
const MOST_IN_TURN: usize = 128;

/// A coalesced request, or a single operation that could not be coalesced.
pub(crate) struct CoalescedRequest {
    pub(crate) request: RoutedRequest,
    /// The response type of the operations: get or write.
    pub(crate) kind: PassthroughKind,
    /// The ids of the operations, in the order of their keys.
    pub(crate) ids: Vec<u64>,
    /// The sessions of the operations, in the same order.
    pub(crate) sessions: Vec<Option<SessionToken>>,
    /// Guards for the idempotency keys that the router issued for writes that arrived without a key. Each key counts as
    /// in flight until its guard is dropped.
    pub(crate) key_guards: Vec<IdempotencyKeyGuard>,
}

/// The operations of one message that have not been sent yet.
#[derive(Default)]
pub(crate) struct Coalescer<'a> {
    gets: gets::GetCoalescer,
    writes: writes::WriteCoalescer,
    /// Writes of keys whose slots are moving, in message order.
    moving: BTreeMap<(KeyspaceId, Bytes), Vec<SingleWrite<'a>>>,
}

impl<'a> Coalescer<'a> {
    /// Buffers a get. Returns a coalesced request once the buffer for this get is full.
    pub(crate) fn take_get(&mut self, get: SingleGet<'_>) -> Option<CoalescedRequest> {
        self.gets.take(get)
    }

    /// Buffers a write for its group. If the write cannot join the group's earlier buffered writes, returns those
    /// earlier writes as a request and starts a new buffer. The caller must send the returned request before any later
    /// request to that group.
    pub(crate) fn take_write(
        &mut self,
        write: SingleWrite<'a>,
        key_issuer: &Arc<KeyIssuer>,
    ) -> Option<CoalescedRequest> {
        if write.keyspace_has_move() {
            let key = (write.keyspace.id, write.op.key.clone());
            self.moving.entry(key).or_default().push(write);
            return None;
        }
        self.writes.take(write, key_issuer)
    }

    /// Returns the requests for all operations that are still buffered. The second list has the writes of each moving
    /// key that is written more than once. The caller must send such a write only after the previous one has completed.
    pub(crate) fn rest(mut self, key_issuer: &Arc<KeyIssuer>) -> (Vec<CoalescedRequest>, Vec<Vec<CoalescedRequest>>) {
        let (mut requests, mut sequences) = (Vec::new(), Vec::new());
        for of_key in self.moving.into_values() {
            if (2..=MOST_IN_TURN).contains(&of_key.len()) {
                sequences.push(of_key.into_iter().map(|one| one.alone(key_issuer)).collect());
            } else {
                requests.extend(of_key.into_iter().filter_map(|one| self.writes.take(one, key_issuer)));
            }
        }
        requests.extend(self.writes.rest().chain(self.gets.rest()));
        (requests, sequences)
    }
}

/// Splits a coalesced request into one request per operation.
pub(crate) fn split(request: RoutedRequest) -> Vec<RoutedRequest> {
    match request.operation {
        Operation::Read(ReadRequest { query: Query::Get { .. }, .. }) => gets::split(request),
        Operation::Write(_) => writes::split(request),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod testing {
    use fulcrum_cluster::map::{ClusterId, ClusterMap};
    use fulcrum_cluster::{Keyspace, KeyspaceOptions, NodeInfo};
    use fulcrum_types::{Mode, NodeId};
    use std::sync::Arc;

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

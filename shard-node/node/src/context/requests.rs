//! Tracks unanswered client requests and in-flight calls to other groups.

use crate::event::{CallId, RequestId};
use bytes::Bytes;
use foldhash::fast::RandomState;
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_types::{GroupId, IdempotencyKey, Level, Mono, Operation, Query, ReadRequest, TransactionId};
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// The waiting requests of a node, by id and by deadline.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    waiting: HashMap<RequestId, WaitingRequest, RandomState>,
    deadlines: BTreeSet<(Mono, RequestId)>,
}

#[derive(Debug)]
struct WaitingRequest {
    group: GroupId,
    deadline: Mono,
}

impl Requests {
    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Registers a request. Does nothing if it is registered already.
    pub(crate) fn insert(&mut self, id: RequestId, group: GroupId, deadline: Mono) {
        if let Entry::Vacant(entry) = self.waiting.entry(id) {
            entry.insert(WaitingRequest { group, deadline });
            self.deadlines.insert((deadline, id));
        }
    }

    /// Removes a request that was answered, cancelled or expired. Returns the request's group.
    pub(crate) fn remove(&mut self, id: RequestId) -> Option<GroupId> {
        let WaitingRequest { group, deadline } = self.waiting.remove(&id)?;
        self.deadlines.remove(&(deadline, id));
        Some(group)
    }

    /// Removes one request that has passed its deadline.
    pub(crate) fn take_expired(&mut self, now: Mono) -> Option<(RequestId, GroupId)> {
        let (deadline, id) = *self.deadlines.first()?;
        if deadline > now {
            return None;
        }
        self.remove(id).map(|group| (id, group))
    }
}

/// The node's in-flight calls to other groups. Maps each call to the local group that made it.
#[derive(Debug, Default)]
pub(crate) struct PendingCalls {
    last_id: u64,
    callers: BTreeMap<CallId, GroupId>,
}

impl PendingCalls {
    /// Registers a call of a group.
    pub(crate) fn open(&mut self, group: GroupId) -> CallId {
        self.last_id += 1;
        let call = CallId(self.last_id);
        self.callers.insert(call, group);
        call
    }

    /// Removes a call that was answered. Returns the group that made it.
    pub(crate) fn close(&mut self, call: CallId) -> Option<GroupId> {
        self.callers.remove(&call)
    }
}

/// How far a request had progressed when the service removed it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum RequestProgress {
    /// The request did not enter the log.
    #[default]
    NotOrdered,
    /// The request was waiting for transaction `by` and did not enter the log.
    Locked { by: TransactionId },
    /// The request entered the log and may be applied.
    Ordered,
}

/// The node tries this many keys to find one that a leaderless group serves.
const KEYS_TRIED: u32 = 16_384;

/// Returns a request that only a primary with a lease answers, or a read quorum of a leaderless group.
pub(crate) fn quorum_read(keyspace: &Keyspace, group: GroupId) -> Option<Operation> {
    let slots = keyspace.slots.set_of(group);
    let mut keys = (0..KEYS_TRIED).map(|number| Bytes::from(number.to_string()));
    let key = keys.find(|key| slots.contains(keyspace.slot_of(key)))?;
    if !keyspace.is_leaderless() {
        // Only the primary answers a query for the outcome of a write. Any answer suffices, so the key is arbitrary.
        return Some(Operation::Outcome { key: IdempotencyKey::default(), slot: keyspace.slot_of(&key) });
    }
    Some(Operation::Read(ReadRequest::new(Level::Session, Query::Get { keys: vec![key], coalesced: false })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_expire_in_the_order_of_their_deadlines() {
        let mut requests = Requests::default();
        requests.insert(RequestId(1), GroupId(1), Mono(30));
        requests.insert(RequestId(2), GroupId(2), Mono(10));
        requests.insert(RequestId(3), GroupId(1), Mono(20));
        assert_eq!(requests.remove(RequestId(3)), Some(GroupId(1)));
        assert_eq!(requests.take_expired(Mono(9)), None);
        assert_eq!(requests.take_expired(Mono(30)), Some((RequestId(2), GroupId(2))));
        assert_eq!(requests.take_expired(Mono(30)), Some((RequestId(1), GroupId(1))));
        assert_eq!((requests.take_expired(Mono(99)), requests.len()), (None, 0));
    }
}

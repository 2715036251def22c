//! Coalesces gets that differ only in their keys.

use super::{CoalescedRequest, OPERATIONS_MAX, PipelinedCall, Recipient};
use crate::dispatch::RoutedRequest;
use bytes::Bytes;
use foldhash::fast::FixedState;
use fulcrum_cluster::Keyspace;
use fulcrum_routing::{Fallback, ReadConsistency, RequestKind, RequestPurpose};
use fulcrum_types::{GroupId, Level, LogPosition, Operation, Query, ReadRequest, VersionVector};
use indexmap::IndexMap;
use indexmap::map::Entry;
use std::sync::Arc;
use tokio::time::Instant;

/// The properties that coalesced gets must share. The group also determines the keyspace.
#[derive(PartialEq, Eq, Hash)]
struct GetOptions {
    group: GroupId,
    level: Level,
    fallback: Option<Arc<Fallback>>,
    seen: Option<LogPosition>,
    seen_clock: VersionVector,
    quorum: u32,
    may_be_local: bool,
    until: Instant,
}

/// Gets with the same [`GetOptions`], to be sent as one request.
struct GetBuffer {
    keyspace: Arc<Keyspace>,
    keys: Vec<Bytes>,
    /// One for each key.
    recipients: Vec<Recipient>,
}

impl GetBuffer {
    fn into_request(self, options: GetOptions) -> CoalescedRequest {
        let GetOptions { group, level, fallback, seen, seen_clock, quorum, may_be_local, until } = options;
        let query = Query::Get { coalesced: self.keys.len() > 1, keys: self.keys };
        let operation =
            Operation::Read(ReadRequest { level, seen, seen_clock, quorum, slots: None, is_local: false, query });

        let kind = RequestKind::of_read(level, seen);
        let request = RoutedRequest {
            fallback,
            may_be_local,
            ..RoutedRequest::new(RequestPurpose::Get, kind, self.keyspace, group, operation, until)
        };
        CoalescedRequest::new(request, self.recipients)
    }
}

/// The unsent gets of one pipeline message.
#[derive(Default)]
pub(super) struct GetCoalescer {
    /// The order of a `HashMap` would depend on the deadlines, and thus on the real clock.
    buffers: IndexMap<GetOptions, GetBuffer, FixedState>,
}

impl GetCoalescer {
    /// Buffers a get. Returns a request if the get has filled its buffer.
    pub(super) fn add(
        &mut self,
        call: PipelinedCall,
        keyspace: &Arc<Keyspace>,
        key: Bytes,
        consistency: ReadConsistency,
        until: Instant,
    ) -> Option<CoalescedRequest> {
        let group = keyspace.group_of(&key);
        let options = GetOptions {
            group,
            level: consistency.level,
            seen: consistency.seen(keyspace, group),
            seen_clock: consistency.seen_clock(group),
            quorum: consistency.quorum,
            may_be_local: consistency.may_be_local(group),
            fallback: consistency.fallback,
            until,
        };
        let recipient = Recipient { call, session: consistency.session };

        let mut entry = match self.buffers.entry(options) {
            Entry::Occupied(entry) => entry,
            Entry::Vacant(entry) => {
                entry.insert(GetBuffer { keyspace: keyspace.clone(), keys: vec![key], recipients: vec![recipient] });
                return None;
            }
        };
        let buffer = entry.get_mut();
        buffer.keys.push(key);
        buffer.recipients.push(recipient);
        if buffer.keys.len() < OPERATIONS_MAX {
            return None;
        }

        let (options, buffer) = entry.swap_remove_entry();
        Some(buffer.into_request(options))
    }

    /// Returns one request for each buffer.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = CoalescedRequest> {
        self.buffers.drain(..).map(|(options, buffer)| buffer.into_request(options))
    }
}

/// Splits coalesced gets into one read per key.
pub(super) fn split(mut read: ReadRequest) -> Vec<Operation> {
    let Query::Get { keys, .. } = std::mem::replace(&mut read.query, Query::get(Vec::new())) else {
        return Vec::new();
    };
    keys.into_iter().map(|key| Operation::Read(ReadRequest { query: Query::get(vec![key]), ..read.clone() })).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::pipeline::coalesce::testing::{call, keyspace};
    use std::time::Duration;

    #[test]
    fn coalesces_only_gets_with_equal_properties_and_omits_none() {
        let keyspace = keyspace();
        let now = Instant::now();
        let mut coalescer = GetCoalescer::default();
        let mut requests = Vec::new();
        const GETS: u64 = 600;
        for id in 0..GETS {
            let level = [Level::Linearizable, Level::Eventual][usize::from(id % 3 == 0)];
            let until = now + Duration::from_secs(id / 300);
            let consistency = ReadConsistency { level, fallback: None, session: None, quorum: 0, allows_torn: false };
            requests.extend(coalescer.add(call(id), &keyspace, format!("key {id}").into(), consistency, until));
        }
        assert!(!requests.is_empty(), "some requests must be full");
        assert!(requests.iter().all(|coalesced| coalesced.ids().len() == OPERATIONS_MAX));
        requests.extend(coalescer.drain());
        let mut seen = Vec::new();
        for coalesced in requests {
            let CoalescedRequest { request, recipients, .. } = coalesced;
            let (group, until, kind) = (request.group, request.until, request.kind);
            for (PipelinedCall { id, .. }, part) in super::super::split(request, recipients) {
                let level = [Level::Linearizable, Level::Eventual][usize::from(id % 3 == 0)];
                let key = Bytes::from(format!("key {id}"));
                assert_eq!((part.group, part.until, part.kind), (group, until, kind));
                assert_eq!(part.group, keyspace.group_of(&key));
                assert_eq!(part.until, now + Duration::from_secs(id / 300));
                assert_eq!(part.kind, RequestKind::of_read(level, None));
                let Operation::Read(ReadRequest { query, .. }) = part.operation else { panic!("not a read") };
                assert_eq!(query, Query::get(vec![key]));
                seen.push(id);
            }
        }
        seen.sort_unstable();
        assert!(seen.into_iter().eq(0..GETS));
    }
}

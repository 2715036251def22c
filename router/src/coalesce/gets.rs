//! Coalesces gets that differ only in their keys.

use super::{CoalescedRequest, MOST};
use crate::requests::RoutedRequest;
use bytes::Bytes;
use foldhash::fast::RandomState;
use fulcrum_api::wire::batch::PassthroughKind;
use fulcrum_cluster::Keyspace;
use fulcrum_server::routing::{Fallback, ReadConsistency, RequestKind};
use fulcrum_types::{GroupId, Level, LogPosition, Operation, Query, ReadRequest, SessionToken, VersionVector};
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use tokio::time::Instant;

/// The properties that coalesced gets must share. The group also determines the keyspace.
#[derive(PartialEq, Eq, Hash)]
struct CoalesceKey {
    group: GroupId,
    level: Level,
    fallback: Option<Arc<Fallback>>,
    seen: Option<LogPosition>,
    seen_clock: VersionVector,
    quorum: u32,
    until: Instant,
}

/// Buffered gets with the same `CoalesceKey`, to be sent as one request.
struct Gets {
    keyspace: Arc<Keyspace>,
    keys: Vec<Bytes>,
    /// The ids of the operations, in the order of the keys.
    ids: Vec<u64>,
    sessions: Vec<Option<SessionToken>>,
}

/// A get that can be coalesced with others.
pub(crate) struct SingleGet<'a> {
    pub(crate) id: u64,
    pub(crate) keyspace: &'a Arc<Keyspace>,
    pub(crate) key: Bytes,
    pub(crate) consistency: ReadConsistency,
    pub(crate) until: Instant,
}

fn coalesced(coalesce_key: CoalesceKey, gets: Gets) -> CoalescedRequest {
    let query = Query::Get { coalesced: gets.keys.len() > 1, keys: gets.keys };
    let request = RoutedRequest {
        keyspace: gets.keyspace,
        group: coalesce_key.group,
        kind: RequestKind::of_read(coalesce_key.level, coalesce_key.seen),
        operation: Operation::Read(ReadRequest {
            level: coalesce_key.level,
            seen: coalesce_key.seen,
            seen_clock: coalesce_key.seen_clock,
            quorum: coalesce_key.quorum,
            slots: None,
            query,
        }),
        name: "get",
        until: coalesce_key.until,
        passthrough: true,
        in_doubt: false,
        session: None,
        fallback: coalesce_key.fallback,
    };
    CoalescedRequest {
        request,
        kind: PassthroughKind::Get,
        ids: gets.ids,
        sessions: gets.sessions,
        key_guards: Vec::new(),
    }
}

/// Splits coalesced gets into one request per key.
pub(super) fn split(request: RoutedRequest) -> Vec<RoutedRequest> {
    let Operation::Read(mut read) = request.operation else {
        return Vec::new();
    };
    let Query::Get { keys, .. } = std::mem::replace(&mut read.query, Query::get(Vec::new())) else {
        return Vec::new();
    };
    let alone = |key: Bytes| {
        let operation = Operation::Read(ReadRequest { query: Query::get(vec![key]), ..read.clone() });
        let fallback = request.fallback.clone();
        RoutedRequest { keyspace: request.keyspace.clone(), operation, session: None, fallback, ..request }
    };
    keys.into_iter().map(alone).collect()
}

/// The unsent gets of one pipeline message, grouped by `CoalesceKey`.
#[derive(Default)]
pub(super) struct GetCoalescer {
    open: HashMap<CoalesceKey, Gets, RandomState>,
}

impl GetCoalescer {
    pub(super) fn take(&mut self, single: SingleGet<'_>) -> Option<CoalescedRequest> {
        let group = single.keyspace.group_of(&single.key);
        let coalesce_key = CoalesceKey {
            group,
            level: single.consistency.level,
            seen: single.consistency.seen(group),
            seen_clock: single.consistency.seen_clock(group),
            quorum: single.consistency.quorum,
            fallback: single.consistency.fallback,
            until: single.until,
        };
        match self.open.entry(coalesce_key) {
            Entry::Vacant(vacant) => {
                vacant.insert(Gets {
                    keyspace: single.keyspace.clone(),
                    keys: vec![single.key],
                    ids: vec![single.id],
                    sessions: vec![single.consistency.session],
                });
                None
            }
            Entry::Occupied(mut open) => {
                let gets = open.get_mut();
                gets.keys.push(single.key);
                gets.ids.push(single.id);
                gets.sessions.push(single.consistency.session);
                (gets.keys.len() >= MOST).then(|| {
                    let (coalesce_key, gets) = open.remove_entry();
                    coalesced(coalesce_key, gets)
                })
            }
        }
    }

    pub(super) fn rest(self) -> impl Iterator<Item = CoalescedRequest> {
        self.open.into_iter().map(|(coalesce_key, gets)| coalesced(coalesce_key, gets))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coalesce::testing::keyspace;
    use std::time::Duration;

    fn single(keyspace: &Arc<Keyspace>, id: u64, level: Level, until: Instant) -> SingleGet<'_> {
        SingleGet {
            id,
            keyspace,
            key: format!("key {id}").into(),
            consistency: ReadConsistency { level, fallback: None, session: None, quorum: 0 },
            until,
        }
    }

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
            requests.extend(coalescer.take(single(&keyspace, id, level, until)));
        }
        assert!(!requests.is_empty(), "some requests must be full");
        assert!(requests.iter().all(|coalesced| coalesced.ids.len() == MOST));
        requests.extend(coalescer.rest());
        let mut seen = Vec::new();
        for coalesced in requests {
            let CoalescedRequest { request, ids, .. } = coalesced;
            let (group, until, kind) = (request.group, request.until, request.kind);
            let parts = split(request);
            assert_eq!(parts.len(), ids.len());
            for (part, id) in parts.into_iter().zip(ids) {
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

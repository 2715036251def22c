//! Tracks when slots last moved. A repeated commit can be mapped to the recorded decision only if its keys are still in
//! the groups that wrote them.

use fulcrum_cluster::ClusterMap;
use fulcrum_types::{CommitRequest, MapVersion, MoveId};
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// Allowance for the difference between a client's clock, which dates a transaction, and the coordinator's clock.
const CLOCK_MARGIN_MS: u64 = 2_000;

/// The last move of each keyspace, and when this coordinator first saw it.
#[derive(Debug, Default)]
pub(crate) struct SlotHistory(Mutex<Seen>);

#[derive(Debug, Default)]
struct Seen {
    map_version: MapVersion,
    /// By keyspace name: the id of the last move, and the time since which it is known to be finished.
    finished: BTreeMap<String, (MoveId, u64)>,
}

impl SlotHistory {
    /// Records the moves that `map` shows as finished. `now_ms` is called only for a new map.
    pub(crate) fn observe(&self, map: &ClusterMap, now_ms: impl Fn() -> u64) {
        let mut seen = self.0.lock();
        if map.version() <= seen.map_version {
            return;
        }
        seen.map_version = map.version();
        let before = std::mem::take(&mut seen.finished);
        for keyspace in map.keyspaces().values().filter(|one| one.scaling.current.is_none()) {
            let moves = map.groups_of(keyspace.id).map(|group| keyspace.scaling.last_move(group));
            let last = moves.max().unwrap_or_default();
            let since_ms = match before.get(&keyspace.name) {
                _ if last == MoveId::ZERO => 0,
                Some((known, since_ms)) if *known == last => *since_ms,
                _ => now_ms().saturating_add(CLOCK_MARGIN_MS),
            };
            seen.finished.insert(keyspace.name.clone(), (last, since_ms));
        }
    }

    /// Returns whether no slot of the written keyspaces has moved since the transaction began.
    pub(crate) fn is_unchanged_for(&self, request: &CommitRequest) -> bool {
        let seen = self.0.lock();
        request.writes.iter().all(|write| {
            let finished = seen.finished.get(&write.keyspace);
            finished.is_some_and(|(_, since_ms)| *since_ms <= request.id.begun_at_ms)
        })
    }
}

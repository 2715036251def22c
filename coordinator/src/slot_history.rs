//! Tracks when slots last moved. A repeated commit can be mapped to the recorded decision only if its keys are still in
//! the groups that wrote them.
//!
//! A decision has one version for each group, and the client needs one for each key. If slots may have moved since the
//! transaction began, the coordinator cannot know which group wrote a key.

use fulcrum_cluster::ClusterMap;
use fulcrum_types::{CommitRequest, MapVersion, MoveId};
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// Allowance for the difference between a client's clock, which dates a transaction, and the coordinator's clock.
const CLOCK_MARGIN_MS: u64 = 2_000;

/// The last move of each keyspace, and when this coordinator first saw it.
#[derive(Debug, Default)]
pub(crate) struct SlotHistory(Mutex<History>);

#[derive(Debug, Default)]
struct History {
    map_version: MapVersion,
    /// By keyspace name. A keyspace with a running move has no entry.
    finished: BTreeMap<String, FinishedMove>,
}

/// The last move of a keyspace.
#[derive(Debug)]
struct FinishedMove {
    id: MoveId,
    /// The move is known to be finished since this time.
    since_ms: u64,
}

impl SlotHistory {
    /// Records the moves that `map` shows as finished. `now_ms` is called only for a new map.
    pub(crate) fn observe(&self, map: &ClusterMap, now_ms: impl Fn() -> u64) {
        let mut history = self.0.lock();
        if map.version() <= history.map_version {
            return;
        }
        history.map_version = map.version();

        let before = std::mem::take(&mut history.finished);
        for keyspace in map.keyspaces().values().filter(|keyspace| keyspace.scaling.current.is_none()) {
            let moves = map.groups_of(keyspace.id).map(|group| keyspace.scaling.last_move(group));
            let last = moves.max().unwrap_or_default();
            let since_ms = match before.get(&keyspace.name) {
                // No slot of the keyspace has ever moved.
                _ if last == MoveId::ZERO => 0,
                Some(known) if known.id == last => known.since_ms,
                _ => now_ms().saturating_add(CLOCK_MARGIN_MS),
            };
            history.finished.insert(keyspace.name.clone(), FinishedMove { id: last, since_ms });
        }
    }

    /// Returns whether no slot of the written keyspaces has moved since the transaction began.
    pub(crate) fn is_unchanged_for(&self, request: &CommitRequest) -> bool {
        let history = self.0.lock();
        request.writes.iter().all(|write| {
            let finished = history.finished.get(&write.keyspace);
            finished.is_some_and(|last| last.since_ms <= request.id.begun_at_ms)
        })
    }
}

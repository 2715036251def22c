//! Remembers in which other keyspaces slow cuts have found home groups, or other groups whose votes they need.
//!
//! A cut that learns of a home group needs a second round to pause it. That doubles the pause, and thus the wait for
//! the next snapshot. Later cuts therefore pause the whole keyspace of that group in their first round.

use fulcrum_types::KeyspaceId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// A second round costs a faster cut so little that it should pause no further groups.
const SLOW_CUT: Duration = Duration::from_millis(200);
/// How long a keyspace is expected after a slow cut has last needed it.
const EXPECTED_FOR: Duration = Duration::from_secs(30);

/// Until when the cuts of a keyspace expect home groups in another one.
#[derive(Default)]
pub(super) struct ExpectedHomes(Mutex<BTreeMap<(KeyspaceId, KeyspaceId), Instant>>);

impl ExpectedHomes {
    /// Returns the other keyspaces that a cut of `keyspaces` should pause.
    pub(super) fn of(&self, keyspaces: &BTreeSet<KeyspaceId>) -> BTreeSet<KeyspaceId> {
        let mut pairs = self.0.lock();
        pairs.retain(|_, until| Instant::now() < *until);
        let expected = pairs.keys().filter(|(cut, home)| keyspaces.contains(cut) && !keyspaces.contains(home));
        expected.map(|(_, home)| *home).collect()
    }

    /// Records the `homes` that a cut of `keyspaces` has needed.
    pub(super) fn learn(&self, keyspaces: &BTreeSet<KeyspaceId>, homes: &BTreeSet<KeyspaceId>, took: Duration) {
        if took >= SLOW_CUT {
            let pairs = keyspaces.iter().flat_map(|cut| homes.iter().map(|home| (*cut, *home)));
            self.0.lock().extend(pairs.map(|pair| (pair, Instant::now() + EXPECTED_FOR)));
        }
    }

    /// Expects nothing for these keyspaces any more. Returns whether it has expected anything.
    pub(super) fn forget(&self, keyspaces: &BTreeSet<KeyspaceId>) -> bool {
        self.0.lock().extract_if(.., |(cut, _), _| keyspaces.contains(cut)).count() > 0
    }
}

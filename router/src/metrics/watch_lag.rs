//! Measures the *lag* of watches: the age of the oldest message that a watch has not yet queued for its client.
//!
//! A watch records that time before it waits, so its lag grows while its client does not read. A watch with nothing to
//! send has no lag, however old its last change is.

use fulcrum_types::{GroupId, KeyspaceId};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// Since when one watch is behind in each group. `None` stands for a report of progress in all groups.
#[derive(Default)]
pub(crate) struct WatchLag(Mutex<BTreeMap<Option<GroupId>, Instant>>);

impl WatchLag {
    /// Counts the lag from now, unless the watch is already behind.
    pub(crate) fn begin(&self, group: Option<GroupId>) {
        self.0.lock().entry(group).or_insert_with(Instant::now);
    }

    /// Counts the lag from the time of a log entry.
    pub(crate) fn set(&self, group: GroupId, since: Instant) {
        self.0.lock().insert(Some(group), since);
    }

    /// Records that the watch has caught up.
    pub(crate) fn end(&self, group: Option<GroupId>) {
        let mut behind = self.0.lock();
        behind.remove(&group);
        if behind.is_empty() {
            // An emptied map keeps its last node, for which an idle watch does not pay.
            *behind = BTreeMap::new();
        }
    }

    /// Forgets the groups that the watch no longer follows.
    pub(crate) fn retain(&self, is_followed: impl Fn(GroupId) -> bool) {
        self.0.lock().retain(|group, _| group.is_none_or(&is_followed));
    }

    pub(crate) fn is_behind(&self, group: GroupId) -> bool {
        self.0.lock().contains_key(&Some(group))
    }
}

/// The lags of a router's watches.
#[derive(Default)]
pub(super) struct WatchLags(Mutex<Vec<(KeyspaceId, Weak<WatchLag>)>>);

impl WatchLags {
    pub(super) fn add(&self, keyspace: KeyspaceId) -> Arc<WatchLag> {
        let lag = Arc::default();
        self.0.lock().push((keyspace, Arc::downgrade(&lag)));
        lag
    }

    /// Returns the longest lag of each keyspace that has one, and forgets the watches that have ended.
    pub(super) fn longest(&self) -> BTreeMap<KeyspaceId, Duration> {
        let mut by_keyspace = BTreeMap::new();
        self.0.lock().retain(|(keyspace, lag)| {
            let Some(lag) = lag.upgrade() else { return false };
            if let Some(since) = lag.0.lock().values().min() {
                let longest = by_keyspace.entry(*keyspace).or_default();
                *longest = since.elapsed().max(*longest);
            }
            true
        });
        by_keyspace
    }
}

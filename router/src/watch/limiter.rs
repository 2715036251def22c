//! The limit of the groups that the watches of a router follow.

use crate::metrics::Metrics;
use fulcrum_types::RequestError;
use std::sync::Arc;

/// Limits the total number of groups followed by this router's watches.
#[derive(Clone)]
pub(crate) struct WatchLimiter {
    metrics: Arc<Metrics>,
    groups_max: u32,
}

impl WatchLimiter {
    pub(crate) fn new(metrics: Arc<Metrics>, groups_max: u32) -> Self {
        Self { metrics, groups_max }
    }

    pub(super) fn admit(&self, groups: usize) -> Result<WatchedGroupsGuard, RequestError> {
        let mut watched_groups = WatchedGroupsGuard { metrics: self.metrics.clone(), groups: 0 };
        watched_groups.set(groups);
        if self.metrics.watched_groups.get() > i64::from(self.groups_max) {
            return Err(RequestError::Overloaded);
        }
        Ok(watched_groups)
    }
}

/// Adds a watch's groups to the `watched_groups` gauge for as long as this guard lives.
pub(super) struct WatchedGroupsGuard {
    metrics: Arc<Metrics>,
    groups: i64,
}

impl WatchedGroupsGuard {
    /// Changes the number of groups. A running watch may exceed the limit when it follows slots to new groups.
    pub(super) fn set(&mut self, groups: usize) {
        let groups = i64::try_from(groups).unwrap_or(i64::MAX);
        self.metrics.watched_groups.add(groups - self.groups);
        self.groups = groups;
    }
}

impl Drop for WatchedGroupsGuard {
    fn drop(&mut self) {
        self.metrics.watched_groups.sub(self.groups);
    }
}

//! Decides how much change history a replica keeps.
//!
//! The options of the keyspace set the limits. Without them, only a *watched* group keeps history. A poll reaches one
//! replica, which tells the others. The primary repeats that notice for new and restarted replicas.
//!
//! A flood writes the default size within a second. Whatever its limits, a replica therefore *protects* the entries
//! that running watches and the readers of snapshots need.

use super::backfill::{BackfillMessage, peers};
use crate::context::NodeContext;
use crate::group_status::HistoryStatus;
use crate::kv::KeyValueService;
use fulcrum_storage::Retention;
use fulcrum_types::{Index, Mono, ReplicatedTime};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

/// Interval between notices while the group has writes, or replaces a replica.
const NOTIFY_BUSY_EVERY: Duration = Duration::from_secs(1);
const NOTIFY_IDLE_EVERY: Duration = Duration::from_secs(30);
/// The token of a running watch is at most this old when its client has noticed the failure of a router.
const TOKEN_AGE_MS: u64 = 30_000;
/// Entries stay protected for this long after the last poll, and after the end of a snapshot.
const PROTECT_FOR: Duration = Duration::from_secs(60);

/// Whether a group counts as watched, and what its other replicas know about that.
#[derive(Default)]
pub(crate) struct Watched {
    until: Mono,
    /// Whether a poll has arrived since the last notice.
    is_polled: bool,
    /// The time of the last notice, and the applied index then.
    notified: Option<(Mono, Index)>,
    /// The time of each snapshot that has recently been the oldest, and until when it counts.
    snapshots: BTreeMap<ReplicatedTime, Mono>,
}

impl KeyValueService {
    /// Sets the limits of an opened replica, before its core can compact the log.
    pub(in crate::kv) fn restore_retention(&mut self, node: &mut NodeContext, now: Mono) {
        if self.log().storage().is_watched() {
            self.watched.until = now + node.settings.watched_for;
        }
        self.apply_retention(node, now);
    }

    pub(super) fn note_poll(&mut self, node: &mut NodeContext, now: Mono) {
        self.count_as_watched(node, now, node.settings.watched_for);
        self.watched.is_polled = true;
        self.notify_watched(node, now);
    }

    /// For how much longer the group counts as watched.
    pub(crate) fn watched_for(&self, now: Mono) -> Duration {
        self.watched.until.since(now)
    }

    /// Makes the group count as watched for at least this time.
    pub(crate) fn count_as_watched(&mut self, node: &mut NodeContext, now: Mono, time: Duration) {
        self.watched.until = self.watched.until.max(now + time.min(node.settings.watched_for));
        if !self.log().storage().is_watched() {
            self.apply_retention(node, now);
        }
    }

    /// Runs the timers of the history. It does not need an active replica.
    pub(crate) fn tend_history(&mut self, node: &mut NodeContext, now: Mono) {
        self.apply_retention(node, now);
        self.notify_watched(node, now);
        self.backfill.find_source(&self.replica, node, now);
    }

    /// Passes the present limits to the storage, which deletes the entries beyond them.
    pub(crate) fn apply_retention(&mut self, node: &mut NodeContext, now: Mono) {
        let protected_since = self.protected_since(node, now);
        let options = &self.keyspace().options;
        let is_watched = now < self.watched.until;
        let mut retention = Retention {
            keyspace_bytes: u64::MAX,
            slots: self.replica.slot_count(),
            protected_since,
            ..Retention::default()
        };
        if options.has_history() {
            retention.group_bytes = u64::MAX;
        } else {
            retention.group_bytes = if is_watched { node.settings.watch_log_bytes as u64 } else { 0 };
        }
        if options.history_bytes > 0 {
            retention.keyspace_bytes = options.history_bytes;
        }
        if !options.history.is_zero() {
            retention.since.0 = self.history_time(now).0.saturating_sub(options.history.as_millis() as u64);
        }

        let storage = self.replica.log.backlog_storage();
        storage.set_watched(&mut node.io.store, is_watched);
        storage.retain(&mut node.io.store, retention);
    }

    /// The times of the snapshots that protect entries, and until when they do.
    pub(crate) fn recent_snapshots(&mut self, now: Mono) -> &BTreeMap<ReplicatedTime, Mono> {
        self.watched.snapshots.retain(|_, until| now < *until);
        if let Some(time) = self.cuts.oldest_snapshot_time() {
            self.watched.snapshots.insert(time, now + PROTECT_FOR);
        }
        &self.watched.snapshots
    }

    /// Also protects the entries since these snapshots of the parent.
    pub(crate) fn protect_snapshots(&mut self, snapshots: BTreeMap<ReplicatedTime, Mono>) {
        for (time, until) in snapshots {
            let own = self.watched.snapshots.entry(time).or_insert(until);
            *own = until.max(*own);
        }
    }

    fn protected_since(&mut self, node: &NodeContext, now: Mono) -> Option<ReplicatedTime> {
        let oldest_snapshot = self.recent_snapshots(now).keys().next().copied();
        let is_polled = self.watched_for(now) > node.settings.watched_for.saturating_sub(PROTECT_FOR);
        let oldest_token = is_polled.then(|| ReplicatedTime(self.history_time(now).0.saturating_sub(TOKEN_AGE_MS)));
        oldest_snapshot.into_iter().chain(oldest_token).min()
    }

    /// The time by which changes age. It advances without writes.
    fn history_time(&self, now: Mono) -> ReplicatedTime {
        self.log().replicated_time(now).unwrap_or(self.replica.machine.time())
    }

    fn notify_watched(&mut self, node: &mut NodeContext, now: Mono) {
        let options = &self.keyspace().options;
        let remaining = self.watched_for(now);
        if remaining.is_zero() {
            return;
        }

        // Placement keeps the replica that leaves until the others agree that the group is watched.
        let group = self.replica.id;
        let is_replacing = peers(node, group).count() >= options.replication_factor as usize;
        let applied = self.replica.applied().index;
        let is_due = self.watched.notified.is_none_or(|(at, index)| {
            now.since(at) >= if index != applied || is_replacing { NOTIFY_BUSY_EVERY } else { NOTIFY_IDLE_EVERY }
        });
        if !is_due || !(self.watched.is_polled || self.log().is_primary() || is_replacing) {
            return;
        }

        self.watched.notified = Some((now, applied));
        self.watched.is_polled = false;
        for peer in Vec::from_iter(peers(node, group)) {
            BackfillMessage::Watched { remaining_ms: remaining.as_millis() as u64 }.send(node, peer, group);
        }
    }

    /// Gives up the oldest part of the history for its disk space. Returns its size.
    pub(crate) fn shorten_history(&mut self, node: &mut NodeContext, now: Mono) -> Option<u64> {
        let bytes = self.replica.log.backlog_storage().shorten_backlog(&mut node.io.store)?;
        self.backfill.pause_for_space(now);
        Some(bytes)
    }

    /// Gives up unreadable entries, which a backfill then replaces. Returns whether the replica is intact without them.
    pub(crate) fn discard_history(&mut self, node: &mut NodeContext, entries: &RangeInclusive<Index>) -> bool {
        self.backfill.restart();
        self.replica.log.backlog_storage().discard_entries(&mut node.io.store, entries)
    }

    pub(in crate::kv) fn history_status(&self, now: Mono) -> HistoryStatus {
        let storage = self.log().storage();
        let age = |oldest: ReplicatedTime| Duration::from_millis(self.history_time(now).0.saturating_sub(oldest.0));
        HistoryStatus {
            is_kept: storage.is_watched() || self.keyspace().options.has_history(),
            kept_after: storage.kept_after(),
            bytes: storage.backlog_bytes(),
            age: storage.oldest_time().map(age),
            is_backfilling: self.backfill.is_unfinished(&self.replica, now),
            lacks_space: self.backfill.lacks_space(now),
        }
    }
}

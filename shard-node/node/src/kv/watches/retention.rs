//! Decides how much change history a replica keeps.
//!
//! The options of the keyspace set the limits. Without them, only a *watched* group keeps history. A poll reaches one
//! replica, which tells the others. The primary repeats that notice, and so does each replica when the members change.
//! A cut that asks for the history counts as a watch, because its reader can begin one long after its end.
//!
//! A flood writes the default size within a second. Whatever its limits, a replica therefore *protects* the entries
//! that running watches and the readers of snapshots need. New replicas and children lack the pin of a snapshot, so
//! they learn its time from their peers and their parent.

use super::backfill::{Backfill, BackfillMessage, peers};
use crate::context::NodeContext;
use crate::group_status::HistoryStatus;
use crate::kv::cuts::Cuts;
use crate::kv::replica::LocalReplica;
use fulcrum_storage::Retention;
use fulcrum_types::{Index, Mono, ReplicatedTime};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

/// Interval between notices while the group has writes, or replaces a replica.
const NOTIFY_BUSY_EVERY: Duration = Duration::from_secs(1);
const NOTIFY_IDLE_EVERY: Duration = Duration::from_secs(30);
/// Interval between notices of snapshots. Ten generations of children must pass one on within [`PROTECT_FOR`].
const NOTIFY_SNAPSHOTS_EVERY: Duration = Duration::from_secs(5);
/// The token of a running watch is at most this old when its client has noticed the failure of a router.
const TOKEN_AGE_MS: u64 = 30_000;
/// Entries stay protected for this long after the last poll, and after the end of a snapshot.
const PROTECT_FOR: Duration = Duration::from_secs(60);

/// Whether a group counts as watched, and what its other replicas know about that.
#[derive(Default)]
pub(crate) struct WatchDemand {
    until: Mono,
    /// Whether a poll or a new configuration has arrived since the last notice.
    owes_notice: bool,
    /// The time of the last notice, and the applied index then.
    notified: Option<(Mono, Index)>,
    /// The time of each snapshot that has recently been the oldest, and until when it counts.
    snapshots: BTreeMap<ReplicatedTime, Mono>,
    snapshots_notified_at: Mono,
    /// A restarted child protects all its entries until then, because it has forgotten the snapshots of its parent.
    awaits_parent_until: Mono,
    /// Whether the history of the whole keyspace exceeds its quota.
    exceeds_quota: bool,
}

impl WatchDemand {
    /// For how much longer the group counts as watched.
    pub(in crate::kv) fn remaining(&self, now: Mono) -> Duration {
        self.until.since(now)
    }

    pub(in crate::kv) fn history_status(
        &self,
        replica: &LocalReplica,
        backfill: &Backfill,
        now: Mono,
    ) -> HistoryStatus {
        let storage = replica.log.storage();
        let age = |oldest: ReplicatedTime| Duration::from_millis(history_time(replica, now).0.saturating_sub(oldest.0));
        let options = &replica.keyspace().options;
        let oldest_age = storage.oldest_time().map(age);
        let lacks_space = backfill.lacks_space(now);

        // The limit that a watch reaches first decides, but no limit applies to the protected entries.
        let age_limit = if options.has_history() { options.history } else { self.remaining(now) };
        let by_age = (!age_limit.is_zero()).then_some(age_limit / 2);
        let by_size = storage.half_full_since().map(age);
        let by_space = lacks_space.then(|| oldest_age.unwrap_or_default() / 2);
        let safe_lag = [by_age, by_size, by_space].into_iter().flatten().min();

        HistoryStatus {
            is_kept: storage.is_watched() || !self.snapshots.is_empty() || options.has_history(),
            kept_after: storage.kept_after(),
            bytes: storage.backlog_bytes(),
            age: oldest_age,
            safe_lag: safe_lag.map(|lag| lag.max(Duration::from_millis(TOKEN_AGE_MS / 2))),
            is_backfilling: backfill.is_unfinished(replica, now),
            lacks_space,
        }
    }

    /// Makes the next notice due. A member with a new disk copies no history before it.
    pub(in crate::kv) fn repeat_notice(&mut self) {
        self.owes_notice = true;
        self.notified = None;
    }
}

/// Sets the limits of a replica's change history, and tells the peers what they must keep.
pub(crate) struct ChangeHistory<'a> {
    replica: &'a mut LocalReplica,
    demand: &'a mut WatchDemand,
    backfill: &'a mut Backfill,
    cuts: &'a Cuts,
}

impl<'a> ChangeHistory<'a> {
    pub(in crate::kv) fn new(
        replica: &'a mut LocalReplica,
        demand: &'a mut WatchDemand,
        backfill: &'a mut Backfill,
        cuts: &'a Cuts,
    ) -> Self {
        Self { replica, demand, backfill, cuts }
    }

    /// Sets the limits of an opened replica, before its core can compact the log.
    pub(in crate::kv) fn restore_retention(&mut self, node: &mut NodeContext, now: Mono) {
        if self.replica.log.storage().is_watched() {
            self.demand.until = now + node.settings.watched_for;
        }
        if self.replica.keyspace().scaling.parents.contains_key(&self.replica.id)
            && self.replica.log.storage().backlog_bytes() > 0
        {
            self.demand.awaits_parent_until = now + PROTECT_FOR;
        }
        self.apply_retention(node, now);
    }

    pub(crate) fn note_poll(&mut self, node: &mut NodeContext, now: Mono) {
        self.count_as_watched(node, now, node.settings.watched_for);
        self.demand.owes_notice = true;
        self.notify_watched(node, now);
    }

    /// Makes the group count as watched for at least this time.
    pub(crate) fn count_as_watched(&mut self, node: &mut NodeContext, now: Mono, time: Duration) {
        self.demand.until = self.demand.until.max(now + time.min(node.settings.watched_for));
        if !self.replica.log.storage().is_watched() {
            self.apply_retention(node, now);
        }
    }

    /// Runs the timers of the history. It does not need an active replica.
    pub(crate) fn tend(&mut self, node: &mut NodeContext, now: Mono) {
        self.apply_retention(node, now);
        self.notify_watched(node, now);
        self.notify_snapshots(node, now);
        self.backfill.find_source(self.replica, node, now);
    }

    /// Passes the present limits to the storage, which deletes the entries beyond them.
    pub(crate) fn apply_retention(&mut self, node: &mut NodeContext, now: Mono) {
        let quota = node.exceeded_history_quota(self.replica.keyspace());
        self.demand.exceeds_quota = quota.is_some();

        let oldest_snapshot = self.recent_snapshots(now).keys().next().copied();
        if let Some(asked_at) = self.cuts.history_asked_at() {
            // The whole time would count as a recent poll.
            let time = node.settings.watched_for.saturating_sub(PROTECT_FOR);
            self.demand.until = self.demand.until.max(asked_at + time);
        }

        let options = &self.replica.keyspace().options;
        let is_watched = now < self.demand.until;
        let mut retention = Retention {
            keyspace_bytes: quota.unwrap_or(u64::MAX),
            slots: self.replica.slot_count(),
            protected_since: self.protected_since(node, now, oldest_snapshot),
            required_since: oldest_snapshot,
            ..Retention::default()
        };
        if options.has_history() {
            retention.group_bytes = u64::MAX;
        } else if is_watched || oldest_snapshot.is_some() || self.cuts.has_snapshots() {
            retention.group_bytes = node.settings.watch_log_bytes as u64;
        }
        if options.history_bytes > 0 {
            retention.keyspace_bytes = retention.keyspace_bytes.min(options.history_bytes);
        }
        if !options.history.is_zero() {
            retention.since.0 = history_time(self.replica, now).0.saturating_sub(options.history.as_millis() as u64);
        }

        let storage = self.replica.log.backlog_storage();
        storage.set_watched(&mut node.io.store, is_watched);
        storage.retain(&mut node.io.store, retention);
    }

    /// The times of the snapshots that protect entries, and until when they do.
    pub(crate) fn recent_snapshots(&mut self, now: Mono) -> &BTreeMap<ReplicatedTime, Mono> {
        self.demand.snapshots.retain(|_, until| now < *until);

        if let Some(time) = self.cuts.oldest_snapshot_time(now, self.demand.exceeds_quota) {
            self.demand.snapshots.insert(time, now + PROTECT_FOR);
        }
        &self.demand.snapshots
    }

    /// Also protects the entries since a snapshot of the parent or a peer.
    pub(crate) fn protect_snapshot(&mut self, time: ReplicatedTime, until: Mono) {
        let own = self.demand.snapshots.entry(time).or_insert(until);
        *own = until.max(*own);
    }

    /// Handles a [`BackfillMessage::Protected`].
    pub(crate) fn note_snapshots(&mut self, node: &mut NodeContext, now: Mono, snapshots: &[(ReplicatedTime, u64)]) {
        for &(time, remaining_ms) in snapshots {
            self.protect_snapshot(time, now + Duration::from_millis(remaining_ms).min(PROTECT_FOR));
        }
        self.apply_retention(node, now);
    }

    fn protected_since(
        &self,
        node: &NodeContext,
        now: Mono,
        oldest_snapshot: Option<ReplicatedTime>,
    ) -> Option<ReplicatedTime> {
        if now < self.demand.awaits_parent_until {
            return Some(ReplicatedTime(0));
        }
        let is_polled = self.demand.remaining(now) > node.settings.watched_for.saturating_sub(PROTECT_FOR);
        if !is_polled {
            return oldest_snapshot;
        }

        let oldest_token = ReplicatedTime(history_time(self.replica, now).0.saturating_sub(TOKEN_AGE_MS));
        Some(oldest_snapshot.map_or(oldest_token, |snapshot| snapshot.min(oldest_token)))
    }

    /// Whether the group has an extra replica. Placement keeps the one that leaves until the others keep history too.
    fn is_replacing(&self, node: &NodeContext) -> bool {
        peers(node, self.replica.id).count() >= self.replica.keyspace().options.replication_factor as usize
    }

    fn notify_watched(&mut self, node: &mut NodeContext, now: Mono) {
        let remaining = self.demand.remaining(now);
        if remaining.is_zero() {
            return;
        }

        let group = self.replica.id;
        let is_replacing = self.is_replacing(node);
        let applied = self.replica.applied().index;
        let is_due = self.demand.notified.is_none_or(|(at, index)| {
            now.since(at) >= if index != applied || is_replacing { NOTIFY_BUSY_EVERY } else { NOTIFY_IDLE_EVERY }
        });
        if !is_due || !(self.demand.owes_notice || self.replica.log.is_primary() || is_replacing) {
            return;
        }

        self.demand.notified = Some((now, applied));
        self.demand.owes_notice = false;
        for peer in Vec::from_iter(peers(node, group)) {
            BackfillMessage::Watched { remaining_ms: remaining.as_millis() as u64 }.send(node, peer, group);
        }
    }

    /// Passes the recent snapshots to the peers, and to the children on nodes that lack this group.
    fn notify_snapshots(&mut self, node: &mut NodeContext, now: Mono) {
        if self.demand.snapshots.is_empty() {
            return;
        }
        let interval = if self.is_replacing(node) { NOTIFY_BUSY_EVERY } else { NOTIFY_SNAPSHOTS_EVERY };
        if now.since(self.demand.snapshots_notified_at) < interval {
            return;
        }
        self.demand.snapshots_notified_at = now;

        let snapshots = self.demand.snapshots.iter().map(|(time, until)| (*time, until.since(now).as_millis() as u64));
        let notice = BackfillMessage::Protected(snapshots.collect());
        let group = self.replica.id;
        let own_peers = Vec::from_iter(peers(node, group));
        for &peer in &own_peers {
            notice.send(node, peer, group);
        }

        for (&child, _) in self.replica.keyspace().scaling.parents.iter().filter(|(_, parent)| **parent == group) {
            for peer in Vec::from_iter(peers(node, child).filter(|peer| !own_peers.contains(peer))) {
                notice.send(node, peer, child);
            }
        }
    }

    /// Gives up the oldest part of the history for its disk space. Returns its size.
    pub(crate) fn shorten(&mut self, node: &mut NodeContext, now: Mono) -> Option<u64> {
        let bytes = self.replica.log.backlog_storage().shorten_backlog(&mut node.io.store)?;
        self.backfill.pause_for_space(now);
        Some(bytes)
    }

    /// Gives up unreadable entries, which a backfill then replaces. Returns whether the replica is intact without them.
    pub(crate) fn discard(&mut self, node: &mut NodeContext, entries: &RangeInclusive<Index>) -> bool {
        self.backfill.restart();
        self.replica.log.backlog_storage().discard_entries(&mut node.io.store, entries)
    }
}

/// The time by which changes age. It advances without writes.
pub(super) fn history_time(replica: &LocalReplica, now: Mono) -> ReplicatedTime {
    replica.log.replicated_time(now).unwrap_or(replica.machine.time())
}

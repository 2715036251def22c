//! Slow disks. A member that delays commits leaves the in-sync set until it is fast again.
//!
//! The primary measures how long each replica, including itself, takes to persist an entry. A replica's delay is how
//! much longer it takes than the fastest quorum. If all replicas are equally slow, the cause is load, and none of them
//! has a delay.
//!
//! A far replica is not a slow one. Each backup therefore also measures its own disk, and reports the result. The
//! primary counts the smaller of the two times, which excludes the network.

use super::core::OrderedReplica;
use crate::contract::{Effect, SlowLimits};
use fulcrum_types::{Index, Mono, Now};
use std::time::Duration;

/// Maximum number of doublings for two backoffs: the time that a slow replica stays out of the in-sync set, and the
/// time that a slow primary waits after a failed hand-over.
const MAX_DOUBLINGS: u32 = 4;

/// Measurements that are further apart than this are not averaged. In a quiet group, one slow write would otherwise
/// make a replica count as slow for several more writes.
const AVERAGED_WITHIN: Duration = Duration::from_millis(500);

/// How fast one replica persists entries.
#[derive(Clone, Debug, Default)]
pub(super) struct Pace {
    /// The entry that is being measured, and when it was sent to the replica's disk.
    timed: Option<(Index, Mono)>,
    /// Average time until an entry is durable, and when it was last measured.
    average: Option<(Duration, Mono)>,
    /// Since when the replica has delayed commits without interruption.
    slow_since: Option<Mono>,
    /// Earliest time at which the replica may rejoin the in-sync set.
    held_until: Option<Mono>,
    /// How many times in a row the replica became slow again soon after it was allowed to rejoin the in-sync set.
    relapses: u32,
}

impl Pace {
    pub(super) fn sent(&mut self, last: Index, now: Mono) {
        self.timed.get_or_insert((last, now));
    }

    /// Ends the measurement if its entry is durable. `reported` is the time that a backup has measured itself.
    pub(super) fn persisted(&mut self, through: Index, now: Mono, reported: Option<Duration>) {
        let Some((_, since)) = self.timed.take_if(|(index, _)| *index <= through) else {
            return;
        };
        let took = now.since(since).min(reported.unwrap_or(Duration::MAX));
        let recent = self.average.filter(|(_, at)| now.since(*at) <= AVERAGED_WITHIN);
        let average = recent.map_or(took, |(average, _)| (average + took) / 2);
        self.average = Some((average, now));
    }

    /// The average time until an entry is durable, however old it is. Zero before the first measurement.
    pub(super) fn last_average(&self) -> Duration {
        self.average.map_or(Duration::ZERO, |(average, _)| average)
    }

    /// Cancels the current measurement, which would include time without a connection.
    pub(super) fn interrupt(&mut self) {
        self.timed = None;
    }

    /// Returns the average time that the replica takes to persist an entry. None if the last measurement is older than
    /// `remove_after`.
    fn current(&self, now: Mono, limits: &SlowLimits) -> Option<Duration> {
        let (average, measured) = self.average?;
        (now.since(measured) < limits.remove_after).then_some(average)
    }

    fn judge(&mut self, now: Mono, usual: Duration, limits: &SlowLimits) {
        let delay = self.current(now, limits).map_or(Duration::ZERO, |own| own.saturating_sub(usual));
        self.slow_since = (delay > limits.remove_above).then(|| self.slow_since.unwrap_or(now));
        let hold = limits.return_after * (1 << self.relapses.min(MAX_DOUBLINGS));
        match self.held_until {
            Some(until) if now < until && delay > limits.return_below => self.held_until = Some(now + hold),
            Some(until) if now < until => {}
            Some(until) if self.is_slow(now, limits) => {
                self.relapses = if now.since(until) < hold * 2 { self.relapses + 1 } else { 0 };
                self.held_until = Some(now + limits.return_after * (1 << self.relapses.min(MAX_DOUBLINGS)));
            }
            None if self.is_slow(now, limits) => self.held_until = Some(now + hold),
            _ => {}
        }
    }

    /// Whether the replica has delayed commits for longer than `remove_after`.
    pub(super) fn is_slow(&self, now: Mono, limits: &SlowLimits) -> bool {
        self.is_slow_for(now, limits.remove_after)
    }

    /// Whether the replica delayed commits at the last tick. Only a later tick can clear this state.
    pub(super) fn is_delaying(&self) -> bool {
        self.slow_since.is_some()
    }

    fn is_slow_for(&self, now: Mono, time: Duration) -> bool {
        self.slow_since.is_some_and(|since| now.since(since) >= time)
    }

    /// Whether the replica must still stay out of the in-sync set.
    pub(super) fn is_held(&self, now: Mono) -> bool {
        self.held_until.is_some_and(|until| now < until)
    }
}

impl OrderedReplica {
    /// Finds the replicas that delay commits. A slow primary hands over to the fastest member.
    pub(super) fn tend_pace(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let limits = self.options.slow;
        let usual = self.usual_pace(now.mono);
        let backups_count = !self.is_async();
        let Some(primary) = &mut self.primary else { return };
        primary.pace.judge(now.mono, usual, &limits);
        for peer in primary.peers.values_mut() {
            if backups_count {
                peer.pace.judge(now.mono, usual, &limits)
            } else {
                // In `async`, backups do not delay commits. Clear any slow state from before the change to `async`.
                (peer.pace.slow_since, peer.pace.held_until) = (None, None)
            }
        }
        // Double the wait after each hand-over attempt, because every attempt blocks writes until the successor leads.
        // If the successor cannot take over, writes are blocked for more than one `grace`.
        let hand_over_after = limits.remove_after * (1 << primary.slow_hand_overs.min(MAX_DOUBLINGS));
        if !primary.pace.is_slow_for(now.mono, hand_over_after) || primary.hand_over.is_some() {
            return;
        }
        primary.pace.slow_since = None;
        let members = &self.hard.configuration.in_sync;
        let able = primary.peers.values().filter(|p| !p.leaving && members.iter().any(|m| p.is(*m)));
        let timed = able.filter_map(|p| Some((p.pace.current(now.mono, &limits)?, p.node)));
        if let Some((_, fastest)) = timed.min() {
            primary.slow_hand_overs = primary.slow_hand_overs.saturating_add(1);
            self.on_hand_over(now, Some(fastest), effects);
        }
    }

    /// Time that the fastest quorum needs to persist an entry. A quorum is more than half of the members, and at least
    /// `min_in_sync`. If too few members were measured, returns `Duration::MAX`, so that no replica counts as slow.
    fn usual_pace(&self, now: Mono) -> Duration {
        let Some(primary) = &self.primary else {
            return Duration::MAX;
        };
        let (limits, members) = (&self.options.slow, &self.hard.configuration.in_sync);
        let listed = primary.peers.values().filter(|p| members.iter().any(|m| p.is(*m)));
        let paces = listed.map(|p| &p.pace).chain([&primary.pace]);
        let mut times: Vec<Duration> = paces.filter_map(|pace| pace.current(now, limits)).collect();
        times.sort_unstable();
        let enough = self.options.min_in_sync.max(members.len() / 2 + 1);
        times.get(enough - 1).copied().unwrap_or(Duration::MAX)
    }
}

//! The primary's duties for replicated time: it sets and corrects the time, and stamps the entries with it.
//!
//! [`crate::ordered::replicated_time`] states the rules.
//!
//! Values expire by replicated time. It advances with the primary's monotonic clock, and is *anchored* once it has a
//! starting value. The primary steers it towards the *agreed time*, which the wall clocks of a majority have reached.

use super::Primary;
use crate::contract::Effect;
use crate::ordered::local::LocalState;
use crate::ordered::replicated_time::Correction;
use crate::ordered::timers::READING_GRACES;
use fulcrum_types::{Entry, LogPosition, Now, Payload, ReplicatedTime};

/// Creates the entry that follows the log. Its time is never earlier than that of the last entry.
pub(super) fn next_entry(local: &LocalState, now: Now, payload: Payload) -> Entry {
    let reading = local.time.at(now.mono).unwrap_or_default();
    Entry {
        position: LogPosition { epoch: local.epoch(), index: local.log().last().index.next() },
        time: reading.max(local.log().last_time()),
        payload,
    }
}

/// Lets a new primary continue from the last time in its log, if that is later than the time of its last heartbeat.
///
/// An election can fetch entries of a primary whose time has jumped. Entries never go back in time, so the group's
/// time would otherwise stand still for the length of that jump, and nothing would expire.
pub(super) fn inherit_time(local: &mut LocalState, now: Now) {
    let last_time = local.log().last_time();
    if local.time.at(now.mono).is_some_and(|time| time < last_time) {
        local.time.set(last_time, now.mono);
    }
}

impl Primary {
    /// Initializes the group's time on a new primary, or keeps it close to the agreed time.
    pub(crate) fn tend_time(&self, local: &mut LocalState, now: Now) {
        let peers = local.peers().count();
        let agreed = local.wall_clocks.agreed_time(now, peers);
        if local.time.is_anchored() {
            let correction = if peers == 0 { Correction::Gradual } else { Correction::MayJump };
            return local.time.correct(now.mono, agreed, correction);
        }

        // No write is accepted until the time is set, so the wait for a majority of the clocks is limited.
        let is_overdue = now.mono.since(self.since) > local.options().grace * READING_GRACES;
        let anchor = match agreed {
            Some(agreed) => agreed,
            None if is_overdue => local.wall_clocks.lowest_time(now),
            None => return,
        };

        let anchor_ms = u64::try_from(anchor.as_millis()).unwrap_or(u64::MAX);
        let time = ReplicatedTime(anchor_ms).max(local.log().last_time());
        local.time.set(time, now.mono);
    }

    /// Appends a no-op if the group's replicated time has reached `due` and no other entry will advance the state
    /// machine's time.
    ///
    /// The primary needs a lease for this no-op even in `sync`, because a primary without a lease may have been
    /// deposed. No client waits for the no-op, so loss certificates do not count it.
    pub(crate) fn on_expiry_tick(
        &mut self,
        local: &mut LocalState,
        now: Now,
        due: ReplicatedTime,
        effects: &mut Vec<Effect>,
    ) {
        let has_entry_in_flight = local.applied() < local.log().last().index;
        let has_lease = self.lease().lease_until(local, now.mono).is_some();
        if has_entry_in_flight || !has_lease || !self.write_path().accepts_writes(local, now.mono) {
            return;
        }

        let entry = next_entry(local, now, Payload::Noop);
        if entry.time >= due {
            local.append(vec![entry], effects);
            self.replicator().replicate(local, now, effects);
        }
    }
}

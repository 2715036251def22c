//! A backup's promises not to take over, and the timeouts after which it suspects the primary.
//!
//! The primary's lease relies on the promises, so only the primary can end one early. The timeouts only avoid needless
//! failovers.
//!
//! A heartbeat moves three deadlines, which normally pass in this order:
//!
//! | deadline | afterwards |
//! | --- | --- |
//! | `promise_until` | replacing the primary is safe |
//! | `trusts_until` | the backup suspects the primary, and may vote for a candidate |
//! | `election_timeout` | the backup campaigns when it is its turn |
//!
//! # Closed connections
//! The kernel closes the connections of a killed process at once, so a backup need not wait for a timeout. A firewall
//! or a proxy can also close them while the primary still serves reads. A closed connection therefore shortens only
//! timeouts, and never a promise (rule "closed connections"). A new heartbeat ends the suspicion.

use crate::contract::Options;
use crate::contract::body::HeartbeatClocks;
use crate::ordered::local::LocalState;
use fulcrum_types::{Epoch, Mono};
use std::time::Duration;

/// What a backup has heard from its primary, and has promised in return.
#[derive(Clone, Debug, Default)]
pub(crate) struct Promises {
    /// The newest reading of the primary's clock that this replica has received in this epoch.
    heartbeat_ack: Option<Mono>,
    /// Length of the promise for `heartbeat_ack`.
    promised_length: Duration,
    /// The newest confirming round that this replica has received in this epoch.
    round: u64,
    /// See [`HeartbeatClocks::round_trip`].
    round_trip: Duration,
    /// A reading of the primary's clock, taken when the primary had no lease. This replica's promise not to take over
    /// no longer applies to heartbeats that were sent up to that reading.
    released_through: Option<Mono>,

    /// End of the promise not to take over, on this node's clock.
    promise_until: Mono,
    /// End of the startup grace period. This incarnation does not know the promises of earlier incarnations, so it
    /// waits for the longest possible one, `grace` (rule "lasting promises"). A hand-over does not shorten the wait.
    start_grace_until: Mono,

    /// Until then, this replica does not suspect the primary, so it neither campaigns nor votes. This is one `grace`
    /// after the last heartbeat, unless the connection has closed. Safety depends only on `promise_until`.
    trusts_until: Mono,
    /// End of the election timeout. Until then, this replica waits for a heartbeat even if no promise prevents it from
    /// campaigning.
    election_timeout: Mono,
    /// When the connection to the primary closed, if no heartbeat has arrived since.
    disconnected_at: Option<Mono>,
}

impl Promises {
    /// Creates the state at startup. The replica waits one `grace` before it campaigns, because it may have promised
    /// not to take over before the restart. The replica skips the wait if it was the primary of its newest stored
    /// epoch. In that case it has made no later promise, because a replica persists a new epoch before it promises
    /// anything in that epoch.
    pub(super) fn after_start(local: &LocalState, now: Mono) -> Self {
        let led_last = local.is_elected()
            && local.hard_state().led == local.epoch()
            && local.configuration().has_member(local.me());
        let promised_nothing = led_last || local.epoch() == Epoch::ZERO || local.restart.is_log_confirmed();
        let free_at = if promised_nothing { now } else { now + local.options().grace };

        Self {
            promise_until: now,
            start_grace_until: free_at,
            trusts_until: now,
            election_timeout: free_at,
            ..Self::default()
        }
    }

    /// Forgets the heartbeats of an epoch that has ended. The promises for them stay in force.
    pub(super) fn forget_primary(&mut self, election_timeout: Mono) {
        self.heartbeat_ack = None;
        self.round = 0;
        self.released_through = None;
        self.disconnected_at = None;
        self.election_timeout = election_timeout;
    }

    // ---- heartbeats ----

    /// Makes a promise for a heartbeat, or ends the promises if it releases them. Returns whether it made a promise.
    pub(super) fn on_heartbeat(&mut self, local: &LocalState, now: Mono, heartbeat: HeartbeatClocks) -> bool {
        // A late heartbeat must neither renew a released promise nor release a newer one.
        let sent = heartbeat.primary_clock;
        let is_released = self.released_through.is_some_and(|through| sent <= through);
        let is_late_release = heartbeat.unleased && self.heartbeat_ack.is_some_and(|newest| sent <= newest);
        if is_released || is_late_release {
            return false;
        }
        self.round = self.round.max(heartbeat.round);

        // A heartbeat of a primary without a lease releases the promises instead of asking for one.
        if heartbeat.unleased {
            self.heartbeat_ack = Some(sent);
            self.release_through(now, sent);
            return false;
        }

        if self.is_newest(sent) {
            self.round_trip = heartbeat.round_trip;
        }
        self.promise(now, local.options(), sent, promise_length(local, heartbeat.round_trip));
        true
    }

    /// Whether no heartbeat has arrived that the primary sent after `sent`.
    fn is_newest(&self, sent: Mono) -> bool {
        self.heartbeat_ack.is_none_or(|newest| sent >= newest)
    }

    /// Promises not to take over for `length` after a heartbeat was `received`. `sent` is on the primary's clock. An
    /// earlier promise that ends later stays in force.
    pub(super) fn promise(&mut self, received: Mono, options: &Options, sent: Mono, length: Duration) {
        self.promise_until = self.promise_until.max(received + length);
        self.trusts_until = self.trusts_until.max(received + options.grace);
        self.election_timeout = self.election_timeout.max(self.trusts_until);
        self.disconnected_at = None;

        if self.is_newest(sent) {
            self.heartbeat_ack = Some(sent);
            self.promised_length = length;
        }
    }

    /// Ends the promise not to take over, because the primary had no lease at `primary_clock`. The primary
    /// no longer counts acknowledgements of heartbeats sent up to `primary_clock`.
    ///
    /// This also ends promises to primaries of earlier epochs, whose leases have already ended. The current primary was
    /// in the in-sync sets of those epochs. It took over only after its own promises to those primaries had expired or
    /// been released.
    pub(super) fn release_through(&mut self, now: Mono, primary_clock: Mono) {
        self.released_through = Some(primary_clock);
        self.promise_until = self.promise_until.min(now);
        if self.trusts_until > now {
            self.trusts_until = now;
            self.election_timeout = now;
        }
    }

    pub(super) fn heartbeat_ack(&self) -> Option<Mono> {
        self.heartbeat_ack
    }

    pub(super) fn round(&self) -> u64 {
        self.round
    }

    pub(super) fn round_trip(&self) -> Duration {
        self.round_trip
    }

    /// Whether the newest heartbeat has a promise that the primary has not released.
    pub(super) fn is_binding(&self) -> bool {
        self.heartbeat_ack > self.released_through
    }

    /// The length of the promise that an acknowledgement states. Zero means no promise.
    pub(super) fn stated_length(&self) -> Duration {
        if self.is_binding() { self.promised_length } else { Duration::ZERO }
    }

    /// The length of the next promise, if the round-trip time stays the same.
    pub(crate) fn next_length(&self, local: &LocalState) -> Duration {
        promise_length(local, self.round_trip)
    }

    // ---- replacing the primary ----

    /// Whether all promises have ended, including those that an earlier incarnation may have made.
    pub(crate) fn have_ended(&self, now: Mono) -> bool {
        self.is_start_grace_over(now) && now >= self.promise_until
    }

    pub(crate) fn is_start_grace_over(&self, now: Mono) -> bool {
        now >= self.start_grace_until
    }

    /// Whether this replica suspects the primary, and all its promises have ended.
    pub(crate) fn may_replace_primary(&self, now: Mono) -> bool {
        now >= self.trusts_until && self.have_ended(now)
    }

    /// Whether a hand-over releases all promises of this epoch. If the primary has sent a heartbeat after
    /// `given_up_at`, it has cancelled the hand-over, and the promise for that heartbeat remains valid.
    pub(crate) fn are_released_by(&self, given_up_at: Mono) -> bool {
        self.heartbeat_ack.is_some_and(|sent| sent <= given_up_at)
    }

    /// Shortens the timeouts to the end of the promises, because the connection to the primary has closed.
    pub(super) fn suspect_primary(&mut self, now: Mono) {
        // A repeated report must not cut short the waits of a campaign that has begun.
        if self.disconnected_at.is_some() {
            return;
        }
        self.disconnected_at = Some(now);

        self.trusts_until = self.promise_until;
        self.election_timeout = self.election_timeout.min(self.suspects_from().max(now));
    }

    pub(crate) fn disconnected_at(&self) -> Option<Mono> {
        self.disconnected_at
    }

    pub(crate) fn trusts_until(&self) -> Mono {
        self.trusts_until
    }

    /// When this replica begins to suspect the primary, unless another heartbeat arrives.
    pub(crate) fn suspects_from(&self) -> Mono {
        self.trusts_until.max(self.start_grace_until)
    }

    pub(crate) fn election_timeout(&self) -> Mono {
        self.election_timeout
    }

    /// Moves the election timeout. This never shortens a promise.
    pub(crate) fn set_election_timeout(&mut self, until: Mono) {
        self.election_timeout = until;
    }
}

/// The length of a promise in a group with this round-trip time. An `async` primary acknowledges no write without a
/// lease, so its backups make the longest promise. A short stall of one backup would otherwise stop all writes.
fn promise_length(local: &LocalState, round_trip: Duration) -> Duration {
    if local.is_async() { local.options().grace } else { local.options().promise(round_trip) }
}

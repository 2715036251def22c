//! Options of a core: the part of the configuration that replication needs.

use super::{BrokenInvariant, ensure};
use fulcrum_types::{GroupId, Mode, ModeChange, NodeId};
use std::time::Duration;

/// Clock drift is given in parts per million.
const MILLION: u32 = 1_000_000;

/// Limits for slow disks. A replica's delay is how much longer it takes to persist an entry than the fastest quorum
/// does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlowLimits {
    /// A replica is slow if its delay exceeds this.
    pub remove_above: Duration,
    /// A replica that has been slow for this long leaves the in-sync set, unless `min_in_sync` needs it.
    pub remove_after: Duration,
    /// A replica that was removed for being slow counts as fast again while its delay stays below this limit.
    pub return_below: Duration,
    /// The [probation](super::Probation) of a slow replica. All other probations are multiples of it, up to 3 times.
    pub return_after: Duration,
}

impl Default for SlowLimits {
    fn default() -> Self {
        Self {
            remove_above: Duration::from_millis(100),
            remove_after: Duration::from_secs(5),
            return_below: Duration::from_millis(50),
            return_after: Duration::from_secs(30),
        }
    }
}

/// What a core allows for the stalls of its group. Both times are zero unless the group is starved.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StallAllowance {
    /// By how much stalls can delay a response. It is at most one `lease`.
    pub(crate) margin: Duration,
    /// The primary adds this to its heartbeat interval. Heartbeats would otherwise use up the time between the stalls.
    pub(crate) heartbeat_delay: Duration,
}

/// Options of a core. While it runs, only the inputs `Alter`, `Retain` and `Stall` change them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// The group.
    pub group: GroupId,
    /// The node of this replica.
    pub node: NodeId,
    /// The mode with which the keyspace was created. The core uses this mode until the group's configuration specifies
    /// another one.
    pub mode: Mode,
    /// The last mode change that the cluster map has requested.
    pub mode_change: Option<ModeChange>,
    /// Minimum size of the in-sync set for accepting and acknowledging writes (rule "minimum in sync"). Usually 1 in
    /// `async`.
    pub min_in_sync: usize,
    /// Whether a restarted replica waits without a time limit until enough other members have reported their logs,
    /// before it takes part in an election. Has no effect in `async`.
    pub wait_after_restart: bool,

    /// Interval between two heartbeats of the primary.
    pub heartbeat: Duration,
    /// The longest lease that an acknowledgement gives the primary, counted from when the heartbeat was sent.
    /// A short promise gives a shorter one.
    pub lease: Duration,
    /// How long a primary may be silent before its backups suspect it. This is also the longest promise not to take
    /// over. Must exceed `lease x (1 + drift)`.
    pub grace: Duration,
    /// Maximum difference between the rates of any two clocks, in parts per million.
    pub drift_ppm: u32,
    /// See [`super::Input::Stall`]. It is empty at the start.
    pub stalls: StallAllowance,

    /// The primary removes a backup from the in-sync set if the backup has not acknowledged a heartbeat for this long.
    pub silent_after: Duration,
    /// The primary also removes a backup that makes no progress for this long. In `async`, it removes a backup that has
    /// been more than `lag_entries` behind for this long.
    pub lag_after: Duration,
    /// Maximum lag of a backup in `async`, in entries. A learner may join the in-sync set once its lag is at most a
    /// quarter of this (hysteresis).
    pub lag_entries: u64,
    /// Limits for slow disks. A backup that exceeds them leaves the in-sync set (`sync`), and a primary that exceeds
    /// them hands over.
    pub slow: SlowLimits,

    /// How long writes in flight wait for the in-sync set to grow back to `min_in_sync`. After this time, they are
    /// answered UNKNOWN. Reads wait equally long for a lease or a confirming round.
    pub acknowledge_within: Duration,
    /// Interval between retries of configuration changes, metadata reads and requests to peers. It also staggers
    /// elections: each candidate campaigns this long after the candidate ranked before it.
    pub retry_after: Duration,
    /// Initial minimum pause between two failovers of the group. The pause doubles if the next failover happens within
    /// twice the current pause. A replica skips the pause if the primary's node has no lease at the metadata store.
    pub failover_pause: Duration,
    /// Upper limit of the pause between two failovers.
    pub failover_pause_max: Duration,

    /// Maximum size of the entries in one message, in bytes. A larger single entry is sent alone.
    pub append_bytes: usize,
    /// Limit for the total size of the entries that were sent to one peer and not acknowledged, in bytes. The limit is
    /// checked before each message is sent, so the total can exceed it by up to one message.
    pub in_flight_bytes: usize,
    /// How many bytes of applied entries the log retains although no peer needs them.
    ///
    /// While a peer catches up, the log may grow to 64 times this size, 16 times `in_flight_bytes` or twice
    /// `catch_up_bytes`, whichever is largest. Evicted entries count towards all limits.
    pub retain_bytes: usize,
    /// For a peer that has been silent for up to 5 minutes, the log may grow to this size or to 8 times `retain_bytes`.
    /// With 0, the replica keeps neither entries nor snapshots for silent peers, and less for slow ones.
    pub catch_up_bytes: usize,

    /// Maximum difference between the wall clocks of two nodes. If a node's clock differs from those of most peers by
    /// more than this, the node lets other replicas campaign first (rule "replicated time").
    pub wall_skew_max: Duration,
    /// Maximum number of proposals that may wait in the core. The same limit applies to reads. Further requests are
    /// rejected as overload.
    pub waiting_max: usize,
}

/// The default of [`Options::retain_bytes`].
pub const RETAIN_BYTES: usize = 4 * 1024 * 1024;

impl Options {
    /// Default options of a group. Failover normally takes less than 3 s, even on a busy machine.
    #[must_use]
    pub fn new(group: GroupId, node: NodeId, mode: Mode) -> Self {
        Self {
            group,
            node,
            mode,
            mode_change: None,
            min_in_sync: match mode {
                Mode::Sync | Mode::Raft | Mode::Paxos => 2,
                Mode::Async | Mode::Leaderless => 1,
            },
            wait_after_restart: false,

            // Leases and promises. The drift is 1 %.
            heartbeat: Duration::from_millis(100),
            lease: Duration::from_millis(1000),
            grace: Duration::from_millis(1300),
            drift_ppm: 10_000,
            stalls: StallAllowance::default(),

            // Membership of the in-sync set.
            silent_after: Duration::from_millis(1000),
            lag_after: Duration::from_secs(2),
            lag_entries: 20_000,
            slow: SlowLimits::default(),

            // Retries and failovers.
            acknowledge_within: Duration::from_secs(2),
            retry_after: Duration::from_millis(200),
            failover_pause: Duration::from_secs(2),
            failover_pause_max: Duration::from_secs(30),

            // Flow control and the size of the log.
            append_bytes: 512 * 1024,
            in_flight_bytes: 4 * 1024 * 1024,
            retain_bytes: RETAIN_BYTES,
            catch_up_bytes: 0,

            wall_skew_max: Duration::from_secs(10),
            waiting_max: 10_000,
        }
    }

    /// The longest time that can pass on this node's clock while `duration` passes on another node's clock.
    #[must_use]
    pub fn stretched(&self, duration: Duration) -> Duration {
        duration + duration * self.drift_ppm / MILLION
    }

    /// The inverse of [`Self::stretched`].
    pub(crate) fn unstretched(&self, duration: Duration) -> Duration {
        let million = u128::from(MILLION);
        let nanos = duration.as_nanos() * million / (million + u128::from(self.drift_ppm));
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    /// The length of a backup's promise in a group with this round-trip time, except in `async`. The resulting lease
    /// outlasts one lost heartbeat and a round trip that has doubled.
    #[must_use]
    pub fn promise(&self, round_trip: Duration) -> Duration {
        // The next heartbeat can leave one tick late, which is a quarter of an interval.
        let two_heartbeats = self.heartbeat * 2 + self.heartbeat / 4;
        (two_heartbeats + round_trip.min(self.grace) * 2).min(self.grace)
    }

    /// The lease that a promise gives the primary. The lease ends first, even if the backup's clock runs faster.
    #[must_use]
    pub fn lease_for(&self, promise: Duration) -> Duration {
        without_drift(promise.min(self.grace), self.drift_ppm).min(self.lease)
    }

    /// Checks that the options do not contradict each other.
    ///
    /// # Errors
    /// Names the contradicting options.
    pub fn validate(&self) -> Result<(), BrokenInvariant> {
        let Self { grace, lease, heartbeat, slow, .. } = *self;
        let stretched = self.stretched(lease);
        ensure!(
            grace > stretched,
            "grace ({grace:?}) must exceed lease x (1 + drift) = {stretched:?}, or two primaries could serve at once"
        );
        ensure!(lease >= heartbeat * 2, "lease ({lease:?}) must be at least two heartbeats ({heartbeat:?} each)");
        ensure!(self.failover_pause <= self.failover_pause_max, "failover_pause must not exceed failover_pause_max");
        ensure!(
            slow.return_below <= slow.remove_above,
            "slow.return_below must not exceed slow.remove_above; a slow replica would rejoin"
        );
        ensure!(
            self.min_in_sync > 0,
            "min_in_sync must be at least 1, because the primary counts as an in-sync replica"
        );
        Ok(())
    }
}

/// The shortest time that can pass on this node's clock while `duration` passes on another node's clock.
pub(super) fn without_drift(duration: Duration, drift_ppm: u32) -> Duration {
    duration.saturating_sub(duration.saturating_mul(drift_ppm) / MILLION)
}

//! The clock by which values expire. It keeps a step of a wall clock from shortening a lease.
//!
//! Replicated time can jump forward: when most wall clocks do, and when a group restarts. The holder of a lease counts
//! on its own monotonic clock, so a jump must not count towards the expiry.
//!
//! **Guarantees.** A lease lasts for its time to live, apart from the drift of replicated time. The expiry clock never
//! goes back. It shows replicated time again once the leases from before the last jump have run out.
//!
//! **Protocol.** A *lease* is a renewal or a conditional put with a time to live in [`LEASE_TTL`]. While a lease runs,
//! the primary appends an entry at least every [`LEASE_TICK_MS`]. Only two kinds of *gap* between entries can contain a
//! jump:
//!
//! - a gap of [`TIME_JUMP_MIN`] or more;
//! - the first gap of an epoch, because a restarted primary takes its time from wall clocks.
//!
//! The expiry clock skips such a gap, and so lags behind replicated time. The lag ends when the earlier leases have
//! run out. A later write expires at the time that the clock will show after its time to live, so neither the lag nor
//! its end affects it.
//!
//! **Example.** A lease of 10 s begins at time 100. At time 102, replicated time jumps to 500. The expiry clock
//! continues from 102. At time 508 it reaches 110: the lease expires, and the clock advances to 508.

use super::limits::millis;
use super::place::Place;
use super::read_decoded;
use crate::timers::LEASE_TICK_MS;
use fulcrum_cluster::limits::LEASE_TTL;
use fulcrum_replication::contract::TIME_JUMP_MIN;
use fulcrum_storage::{Reader, Space, StateKind, StorageError, Store};
use fulcrum_types::{Condition, Epoch, Mutation, ReplicatedTime, WriteOp, codec};
use serde::{Deserialize, Serialize};

/// Maximum number of stored gaps. A further gap joins the newest one.
const GAPS_MAX: usize = 16;

/// Returns the time to live of a write in milliseconds, if the write begins or renews a lease.
pub(super) fn lease_ms(op: &WriteOp) -> Option<u64> {
    let ttl = match op.mutation {
        Mutation::Renew { ttl } => ttl,
        Mutation::Put { ttl: Some(ttl), .. } if op.condition != Condition::None => ttl,
        _ => return None,
    };
    LEASE_TTL.contains(&ttl).then_some(millis(ttl))
}

/// The stored state of the clock.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Leases {
    /// The replicated time at which the last lease runs out.
    until_ms: u64,
    /// The last epoch whose first gap has passed.
    epoch: Epoch,
    /// The skipped gaps, oldest first.
    gaps: Vec<SkippedGap>,
}

/// A gap between two entries that the expiry clock has not counted.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct SkippedGap {
    length_ms: u64,
    /// The replicated time at which the leases from before the gap have run out.
    until_ms: u64,
}

impl Leases {
    /// By how much the expiry clock is behind at the replicated time `time`.
    fn lag_ms(&self, time: ReplicatedTime) -> u64 {
        self.gaps.iter().filter(|gap| gap.until_ms > time.0).map(|gap| gap.length_ms).sum()
    }

    /// Prolongs all leases by the gap from `start` to `end`.
    fn skip(&mut self, start: ReplicatedTime, end: ReplicatedTime) {
        let mut length_ms = end.0 - start.0;
        self.until_ms = self.until_ms.saturating_add(length_ms);
        self.gaps.retain(|gap| gap.until_ms > start.0);
        for gap in &mut self.gaps {
            gap.until_ms = gap.until_ms.saturating_add(length_ms);
        }

        // At the limit, the new gap absorbs the newest stored one.
        if self.gaps.len() == GAPS_MAX {
            length_ms += self.gaps.remove(GAPS_MAX - 1).length_ms;
        }
        self.gaps.push(SkippedGap { length_ms, until_ms: self.until_ms });
    }
}

/// The expiry clock of a group.
pub(crate) struct ExpiryClock {
    place: Place,
    /// Replicated time of the last entry.
    time: ReplicatedTime,
    leases: Leases,
}

impl ExpiryClock {
    pub(super) fn load(reader: &impl Reader, place: Place, time: ReplicatedTime) -> Result<Self, StorageError> {
        let leases = read_decoded(reader, &place.key(StateKind::Leases, &[]), "leases")?;
        Ok(Self { place, time, leases: leases.unwrap_or_default() })
    }

    /// What the clock shows at the last entry.
    pub(super) fn now(&self) -> ReplicatedTime {
        self.read_without_gap(self.time)
    }

    /// What the clock will show if the next entry has this epoch and replicated time.
    pub(super) fn read_at(&self, epoch: Epoch, time: ReplicatedTime) -> ReplicatedTime {
        let counted = if self.must_skip(epoch, time) { self.time } else { time.max(self.time) };
        self.read_without_gap(counted)
    }

    /// The expiry time of a key after a mutation in the current entry. `current_ms` is that of its live value.
    pub(super) fn expiry_after(&self, mutation: &Mutation, current_ms: Option<u64>) -> u64 {
        let lag_at_end_ms = match *mutation {
            Mutation::Put { ttl: Some(ttl), .. }
            | Mutation::Increment { ttl: Some(ttl), .. }
            | Mutation::IncrementUpTo { ttl: Some(ttl), .. }
            | Mutation::Renew { ttl } => self.leases.lag_ms(ReplicatedTime(self.time.0.saturating_add(millis(ttl)))),
            _ => 0,
        };
        mutation.expires_at_ms(self.time.0.saturating_sub(lag_at_end_ms), current_ms)
    }

    /// The replicated time at which the group needs its next entry, if its next record is due at `due_ms`.
    pub(super) fn next_entry_ms(&self, due_ms: u64) -> u64 {
        if !self.has_leases() {
            return due_ms;
        }
        let next_tick_ms = self.time.0.saturating_add(LEASE_TICK_MS);
        due_ms.saturating_add(self.leases.lag_ms(self.time)).min(next_tick_ms)
    }

    /// Advances the clock to the next entry.
    pub(super) fn advance(&mut self, store: &mut Store, epoch: Epoch, time: ReplicatedTime) {
        if self.must_skip(epoch, time) {
            self.leases.skip(self.time, time);
            self.leases.epoch = epoch;
            self.stage(store);
        }
        self.time = time;
    }

    /// Records that a lease of `ttl_ms` begins with the current entry, which belongs to `epoch`.
    pub(super) fn note_lease(&mut self, store: &mut Store, epoch: Epoch, ttl_ms: u64) {
        let until_ms = self.time.0.saturating_add(ttl_ms);
        if until_ms > self.leases.until_ms {
            self.leases.until_ms = until_ms;
            // A primary accepts commands only after it has set its time.
            self.leases.epoch = epoch;
            self.stage(store);
        }
    }

    /// Whether a lease can still be running.
    pub(super) fn has_leases(&self) -> bool {
        self.leases.until_ms > self.time.0
    }

    /// Whether the gap before the next entry could shorten a lease.
    fn must_skip(&self, epoch: Epoch, time: ReplicatedTime) -> bool {
        // A primary that has not set its time yet repeats the time of the last entry. Its first gap comes later.
        if !self.has_leases() || time <= self.time {
            return false;
        }
        epoch != self.leases.epoch || time.0 - self.time.0 >= millis(TIME_JUMP_MIN)
    }

    /// What the clock shows at the replicated time `time`, given the gaps that it has skipped so far.
    fn read_without_gap(&self, time: ReplicatedTime) -> ReplicatedTime {
        ReplicatedTime(time.0.saturating_sub(self.leases.lag_ms(time)))
    }

    fn stage(&self, store: &mut Store) {
        store.put(Space::State, self.place.key(StateKind::Leases, &[]), codec::encode(&self.leases));
    }
}

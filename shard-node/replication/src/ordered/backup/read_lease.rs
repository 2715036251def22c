//! A backup's read lease in `sync` (rule "read lease").
//!
//! While the lease lasts, this log holds every committed entry. The runner can then serve a linearizable read of each
//! key that no unapplied entry changes. The lease exists only in memory, and only within one epoch.
//!
//! A backup requests leases only after a local read, because they delay changes of the configuration.

use super::Backup;
use crate::contract::body::HeartbeatClocks;
use crate::contract::{Effect, ReadAnswer, ReadError, ReadPermit};
use crate::ordered::local::LocalState;
use fulcrum_types::{Mode, Mono, Now, READ_LEASE_DEMAND_HEARTBEATS, StalenessBasis};

/// The read lease, and the demand for it. All times are on this node's clock.
#[derive(Clone, Debug, Default)]
pub(super) struct ReadLease {
    valid_until: Mono,
    /// Acknowledgements request a lease until this time.
    wanted_until: Mono,
    /// Earliest time at which a read without a lease causes another acknowledgement.
    next_request: Mono,
}

impl ReadLease {
    /// Whether an acknowledgement requests a lease. Until the log is confirmed, the primary could still count a late
    /// acknowledgement of an earlier incarnation.
    pub(super) fn is_wanted(&self, local: &LocalState, now: Mono) -> bool {
        now < self.wanted_until && may_hold_lease(local) && local.restart.is_log_confirmed()
    }

    /// Takes the grant of an append, which must have proved that the log is complete.
    pub(super) fn accept(&mut self, local: &LocalState, now: Mono, heartbeat: HeartbeatClocks) {
        let Some(requested_at) = heartbeat.returned_backup_clock else { return };
        if heartbeat.read_lease.is_zero() || requested_at > now {
            return;
        }

        let length = heartbeat.read_lease.min(local.options().grace);
        self.valid_until = self.valid_until.max(requested_at + length);
    }

    /// Ends the lease, but keeps the demand.
    pub(super) fn end(&mut self) {
        self.valid_until = Mono::default();
    }
}

impl Backup {
    /// Permits a local read under the lease. Without a lease, rejects the read and requests one.
    pub(crate) fn read_locally(&mut self, local: &LocalState, now: Now, effects: &mut Vec<Effect>) -> ReadAnswer {
        let heartbeat = local.options().heartbeat;
        let lease = &mut self.read_lease;
        lease.wanted_until = now.mono + heartbeat * READ_LEASE_DEMAND_HEARTBEATS;

        if now.mono < lease.valid_until && may_hold_lease(local) {
            return ReadAnswer::Permit(ReadPermit {
                at: local.applied(),
                recheck_before: Some(lease.valid_until),
                fresh_as_of: Some(now.mono),
                drift_ppm: 0,
                basis: StalenessBasis::ReadLease,
                rounds: 0,
            });
        }

        // A quiescent primary sends no append whose acknowledgement could carry the request.
        if now.mono >= lease.next_request && lease.is_wanted(local, now.mono) {
            lease.next_request = now.mono + heartbeat;
            self.acknowledge(local, now, effects);
        }
        ReadAnswer::Rejected(ReadError::NotPrimary)
    }
}

fn may_hold_lease(local: &LocalState) -> bool {
    local.mode() == Mode::Sync && local.is_member()
}

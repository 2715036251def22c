//! Decides whether a replica counts as ready.

use super::LocalReplica;
use crate::unready::Unready;
use fulcrum_replication::Status;
use fulcrum_types::{NodeId, Now, Role};

/// A backup is ready only if it has heard from its primary within this many grace periods. A limit of one period would
/// make readiness flap under load.
const SILENT_GRACE_PERIODS: u32 = 2;

impl LocalReplica {
    /// Checks that the replica is ready: it serves as primary, or it is an in-sync backup.
    pub(crate) fn readiness(&self, node: NodeId, now: Now) -> Result<(), Unready> {
        let status = self.log.status(now);
        self.check_unblocked(&status)?;
        self.check_role(node, &status)
    }

    /// Checks that the replica waits for no repair, operator or other member.
    fn check_unblocked(&self, status: &Status) -> Result<(), Unready> {
        if self.log.awaits_repair() {
            return Err(Unready::AwaitsRepair(self.id));
        }
        if status.needs_forced_start {
            return Err(Unready::NeedsForcedStart(self.id));
        }
        if let Some(&member) = status.waits_for.first() {
            return Err(Unready::AwaitsMember { group: self.id, member });
        }
        Ok(())
    }

    /// Checks that a primary has taken over, or that a backup is in sync and has heard from its primary recently.
    fn check_role(&self, node: NodeId, status: &Status) -> Result<(), Unready> {
        if status.role == Role::Primary {
            return if status.ready { Ok(()) } else { Err(Unready::TakingOver(self.id)) };
        }

        if !self.hears_primary(status) {
            return Err(Unready::NoPrimary(self.id));
        }
        if !status.configuration.is_in_sync(node) {
            return Err(Unready::NotInSync(self.id));
        }
        Ok(())
    }

    /// Whether a serving primary has recently proved the freshness of this replica.
    pub(crate) fn hears_primary(&self, status: &Status) -> bool {
        let heard_within = self.keyspace().options.timing.grace * SILENT_GRACE_PERIODS;
        status.staleness.is_some_and(|staleness| staleness <= heard_within)
    }
}

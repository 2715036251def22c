//! Decides whether a replica counts as ready.

use super::LocalReplica;
use fulcrum_replication::Status;
use fulcrum_types::{NodeId, Now, Role};

/// A backup is ready only if it has heard from its primary within this many grace periods. A limit of one period would
/// make readiness flap under load.
const SILENT_GRACE_PERIODS: u32 = 2;

impl LocalReplica {
    /// Checks that the replica is ready: it serves as primary, or it is an in-sync backup. Otherwise the error gives
    /// the reason.
    pub(crate) fn readiness(&self, node: NodeId, now: Now) -> Result<(), String> {
        let status = self.log.status(now);
        self.check_unblocked(&status)
            .and_then(|()| self.check_role(node, &status))
            .map_err(|reason| format!("{}: {reason}", self.id))
    }

    /// Checks that the replica waits for no repair, operator or other member.
    fn check_unblocked(&self, status: &Status) -> Result<(), String> {
        if self.log.awaits_repair() {
            return Err("the replica on this node is damaged, and waits for an intact copy".to_owned());
        }
        if status.needs_forced_start {
            let advice = "an operator must run `fulcrum failover force`";
            return Err(format!("no replica is known to have all of the group's data; {advice}"));
        }
        if let Some(member) = status.waits_for.first() {
            return Err(format!("the restarted replica waits for {member}, which may hold writes that it lacks"));
        }
        Ok(())
    }

    /// Checks that a primary has taken over, or that a backup is in sync and has heard from its primary recently.
    fn check_role(&self, node: NodeId, status: &Status) -> Result<(), String> {
        if status.role == Role::Primary {
            return if status.ready { Ok(()) } else { Err("this node is taking over as primary".to_owned()) };
        }

        let heard_within = self.keyspace().options.timing.grace * SILENT_GRACE_PERIODS;
        if status.staleness.is_none_or(|staleness| staleness > heard_within) {
            return Err("no contact with the primary".to_owned());
        }
        if !status.configuration.is_in_sync(node) {
            return Err("the replica on this node is not in sync yet".to_owned());
        }
        Ok(())
    }
}

//! The service of a replica with an unreadable table. [`StateHealth`] lists the degrees of damage.

use super::KeyValueService;
use crate::context::NodeContext;
use crate::log::{ReplicaFault, StateHealth};
use fulcrum_types::{Now, RequestError};

impl KeyValueService {
    /// Records that the replica has an unreadable table, and whether it should wait for the primary's snapshot.
    pub(crate) fn set_damaged(&mut self, node: &mut NodeContext, now: Now, pauses: bool) -> Result<(), ReplicaFault> {
        if self.replica.log.is_halted() {
            return Ok(());
        }

        if pauses {
            self.give_up(node, &self.replica.not_primary(node));
        }
        self.replica.log.set_state_health(if pauses { StateHealth::Paused } else { StateHealth::Damaged });
        self.run_core(node, now)
    }

    /// Stops using the state, because the service needs an unreadable record. The log continues.
    pub(crate) fn halt(&mut self, node: &mut NodeContext, now: Now, reason: String) -> Result<(), ReplicaFault> {
        // Writes without a log position fail as "not applied", so the core must not order them afterwards.
        self.replica.log.withdraw_proposals();
        self.give_up(node, &RequestError::Stopped { reason: reason.clone() });
        self.replica.log.set_state_health(StateHealth::Halted(reason));

        // The fault may have ended the replay at the start, or interrupted the effects of a step.
        self.applier.end_replay();
        self.run_core(node, now)?;
        self.refresh_status(node, now);
        Ok(())
    }

    /// Rejects requests while the state is halted, or has fallen behind during a pause.
    pub(super) fn check_state(&self, node: &NodeContext) -> Result<(), RequestError> {
        let log = &self.replica.log;
        match log.state_health() {
            StateHealth::Halted(reason) if log.hint(&node.io).is_none() => {
                Err(RequestError::Stopped { reason: reason.clone() })
            }
            StateHealth::Halted(_) => Err(self.replica.not_primary(node)),
            StateHealth::Paused if log.has_committed() => Err(self.replica.not_primary(node)),
            StateHealth::Intact | StateHealth::Damaged | StateHealth::Paused => Ok(()),
        }
    }
}

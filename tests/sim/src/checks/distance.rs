//! Checks that a run in [zones](super::distance) without faults treats no delay as a fault.

use super::distance::{LIVENESS, WARM_UP};
use super::world::World;
use fulcrum_node::event::Observation;
use fulcrum_two_phase::Reply;
use fulcrum_types::{AbortCause, NodeId, Receipt, RequestError, StalenessBasis};

impl World {
    /// Fails the run if it has no faults, and distance is therefore the only explanation for this trouble.
    pub(super) fn note_trouble(&mut self, describe: impl FnOnce() -> String) {
        if self.plan.has_only_distance() && self.hostile && self.now > WARM_UP {
            self.fail(LIVENESS, describe());
        }
    }

    pub(super) fn check_observation(&mut self, node: NodeId, observation: &Observation) {
        let is_trouble = match observation {
            Observation::TookOver { group, .. } => self.took_over.insert(*group, self.now).is_some(),
            Observation::Evicted { .. } | Observation::TransactionResolved { on_its_own: true, .. } => true,
            _ => false,
        };
        if is_trouble {
            self.note_trouble(|| format!("{node}: {observation:?}"));
        }
    }

    pub(super) fn check_lease_use(&mut self, receipt: &Receipt) {
        let has_started = self.took_over.get(&receipt.group).is_some_and(|at| self.now > at + WARM_UP);
        if has_started && receipt.basis == StalenessBasis::ConfirmingRound {
            self.note_trouble(|| format!("a read needed a confirming round: {receipt:?}"));
        }
    }

    /// Only conflicts and slot moves may abort a transaction. A conflict can leave a group without a vote, too.
    pub(super) fn check_transaction_result(&mut self, result: &Result<Reply, RequestError>) {
        let Err(error) = result else { return };
        let is_contended = self.plan.moves.is_some() || self.record.reached.contains_key("lock timeout");
        let is_trouble = match error {
            RequestError::Aborted { cause: AbortCause::NotPrepared { .. }, .. } => !is_contended,
            RequestError::Aborted { cause, .. } => matches!(cause, AbortCause::OutOfTime | AbortCause::Abandoned),
            other => matches!(other, RequestError::Unknown { .. } | RequestError::DeadlineExceeded),
        };
        if is_trouble {
            self.note_trouble(|| format!("a transaction failed: {error}"));
        }
    }
}

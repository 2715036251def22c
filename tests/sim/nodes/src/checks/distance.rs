//! Checks that a run in [zones](crate::plan::zones) without faults treats no delay as a fault.

use crate::plan::zones::WARM_UP;
use crate::run::situations::Situation;
use crate::world::World;
use fulcrum_node::event::Observation;
use fulcrum_two_phase::Reply;
use fulcrum_types::{AbortCause, NodeId, Receipt, RequestError, StalenessBasis};

/// The property that a run without faults violates if it treats distance as a fault.
const LIVENESS: &str = "liveness at a distance";

impl World {
    /// Fails the run if it has no faults, and distance is therefore the only explanation for a delay or an error.
    pub(crate) fn fail_if_only_distance(&mut self, describe: impl FnOnce() -> String) {
        if self.plan.has_only_distance() && self.injects_faults && self.now > WARM_UP {
            self.fail(LIVENESS, describe());
        }
    }

    pub(crate) fn check_distance_is_tolerated(&mut self, node: NodeId, observation: &Observation) {
        let is_violation = match observation {
            Observation::TookOver { group, .. } => self.took_over.insert(*group, self.now).is_some(),
            Observation::Evicted { .. } | Observation::TransactionResolved { on_its_own: true, .. } => true,
            Observation::SplitAbandoned { .. } | Observation::ProbationBegan { .. } => true,
            _ => false,
        };
        if is_violation {
            self.fail_if_only_distance(|| format!("{node}: {observation:?}"));
        }
    }

    pub(crate) fn check_lease_use(&mut self, receipt: &Receipt) {
        let has_started = self.took_over.get(&receipt.group).is_some_and(|at| self.now > at + WARM_UP);
        if has_started && receipt.basis == StalenessBasis::ConfirmingRound {
            self.fail_if_only_distance(|| format!("a read needed a confirming round: {receipt:?}"));
        }
    }

    /// Only conflicts and splits may abort a transaction. A conflict can leave a group without a vote, too.
    pub(crate) fn check_transaction_result(&mut self, result: &Result<Reply, RequestError>) {
        let Err(error) = result else { return };
        let is_contended = self.plan.splits.is_some() || self.record.coverage.times(Situation::LockTimeout) > 0;
        let is_violation = match error {
            RequestError::Aborted { cause: AbortCause::NotPrepared { .. }, .. } => !is_contended,
            RequestError::Aborted { cause, .. } => matches!(cause, AbortCause::OutOfTime | AbortCause::Abandoned),
            other => matches!(other, RequestError::Unknown { .. } | RequestError::DeadlineExceeded),
        };
        if is_violation {
            self.fail_if_only_distance(|| format!("a transaction failed: {error}"));
        }
    }
}

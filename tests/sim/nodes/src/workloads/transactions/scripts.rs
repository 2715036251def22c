//! Calls of scripts to coordinators.

use super::TransactionEvent;
use super::actions::BackgroundCall;
use super::workload::{Call, CoordinatorRequest};
use crate::environment::time::{MS, Time};
use crate::world::{SCRIPT_TIMEOUT, World};
use fulcrum_two_phase::Reply;
use fulcrum_types::RequestError;

/// How long a script waits beyond its deadline, so that a response sent right at the deadline still arrives.
const LINGER: Time = 100 * MS;

impl World {
    /// Calls a coordinator and waits. Returns `None` if no response arrives.
    pub fn call_from_script(
        &mut self,
        coordinator: usize,
        request: CoordinatorRequest,
    ) -> Option<Result<Reply, RequestError>> {
        let attempt = self.transactions.register_background(BackgroundCall::Script);
        self.transactions.script_response = None;
        let call = Call { client: 0, attempt, timeout: SCRIPT_TIMEOUT, request };
        self.schedule_transaction_event(self.now + MS, TransactionEvent::Call(coordinator, Box::new(call)));

        let incarnation = self.transactions.coordinators[coordinator].incarnation;
        let until = self.now + SCRIPT_TIMEOUT + LINGER;
        while self.now < until && self.transactions.script_response.is_none() && self.failure.is_none() {
            self.run_until(self.now + MS);
            if !self.transactions.coordinators[coordinator].is_running(incarnation) {
                // Responses that the coordinator sent before its crash still arrive.
                self.run_until(self.now + 10 * MS);
                break;
            }
        }

        self.transactions.background.remove(&attempt);
        self.transactions.script_response.take()
    }
}

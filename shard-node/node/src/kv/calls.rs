//! Calls to other groups.

use super::KeyValueService;
use crate::context::NodeContext;
use crate::event::{CallId, Output};
use crate::log::ReplicaFault;
use fulcrum_types::{Answered, Now, Operation, Participant, RequestError, TransactionId, TransactionOperation};
use std::time::Duration;

/// Timeout of a call to another group.
pub(super) const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// Why another group is called.
#[derive(Debug)]
pub(super) enum CallPurpose {
    /// A participant asks the home group to decide a transaction.
    Decide(TransactionId),
    /// The home group tells a participant that these transactions have committed.
    Resolve { to: Participant, ids: Vec<TransactionId> },
    /// A read has found intents of this transaction and asks the home group for the decision.
    LookUp(TransactionId),
}

impl KeyValueService {
    /// Calls another group. [`KeyValueService::answered`] receives the result no later than the deadline.
    pub(super) fn call_group(
        &mut self,
        node: &mut NodeContext,
        to: Participant,
        operation: TransactionOperation,
        purpose: CallPurpose,
    ) -> CallId {
        let call = node.calls.open(self.id);
        self.transactions.calls.insert(call, purpose);
        node.io.out.push(Output::Call {
            call,
            to,
            operation: Operation::Transaction(operation),
            deadline: ANSWER_WITHIN,
        });
        call
    }

    /// Handles the result of a call.
    pub(crate) fn answered(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        call: CallId,
        result: Result<Answered, RequestError>,
    ) -> Result<(), ReplicaFault> {
        match self.transactions.calls.remove(&call) {
            Some(CallPurpose::Decide(id)) => self.on_decision(now.mono, id, result),
            Some(CallPurpose::Resolve { to, ids }) => self.on_resolved(to, &ids, &result),
            Some(CallPurpose::LookUp(id)) => return self.on_lookup(node, now, call, id, result),
            None => {}
        }
        Ok(())
    }
}

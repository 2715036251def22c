//! Calls that a replica makes to other groups, to learn or to deliver the decisions of transactions.

use crate::context::NodeContext;
use crate::event::{CallId, Output};
use crate::timers::CALL_TIMEOUT;
use fulcrum_types::{GroupId, Operation, Participant, TransactionId, TransactionOperation};
use std::collections::BTreeMap;

/// Why another group is called.
#[derive(Debug)]
pub(crate) enum CallPurpose {
    /// A participant asks the home group to decide a transaction.
    Decide(TransactionId),
    /// The home group tells a participant that these transactions have committed.
    Resolve { to: Participant, ids: Vec<TransactionId> },
    /// A read has found intents of this transaction and asks the home group for the decision.
    LookUp(TransactionId),
}

/// The calls of one replica that are in flight.
pub(crate) struct GroupCalls {
    caller: GroupId,
    purposes: BTreeMap<CallId, CallPurpose>,
}

impl GroupCalls {
    pub(super) fn new(caller: GroupId) -> Self {
        Self { caller, purposes: BTreeMap::new() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.purposes.is_empty()
    }

    /// Calls another group. The service receives the result within [`CALL_TIMEOUT`].
    pub(super) fn start(
        &mut self,
        node: &mut NodeContext,
        to: Participant,
        operation: TransactionOperation,
        purpose: CallPurpose,
    ) -> CallId {
        let call = node.calls.open(self.caller);
        self.purposes.insert(call, purpose);

        let operation = Operation::Transaction(operation);
        node.emit(Output::Call { call, to, operation, deadline: CALL_TIMEOUT });
        call
    }

    /// Removes a call that has ended, and returns why it was made.
    pub(crate) fn finish(&mut self, call: CallId) -> Option<CallPurpose> {
        self.purposes.remove(&call)
    }
}

//! The effects of the current step, and the calls to groups that still need a response.

use crate::contract::{CallId, Effect, Observation, Reply, RequestId, TransactionKey};
use fulcrum_types::{Decision, Mono, Participant, RequestError, TransactionId, TransactionOperation};
use std::collections::BTreeMap;

/// Collects effects, and remembers the purpose of each call until its response arrives.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outbox {
    effects: Vec<Effect>,
    pending_calls: BTreeMap<CallId, PendingCall>,
    next_call: u64,
}

impl Outbox {
    pub(crate) fn call(
        &mut self,
        to: Participant,
        operation: TransactionOperation,
        deadline: Mono,
        pending: PendingCall,
    ) -> CallId {
        let call = CallId(self.next_call);
        self.next_call += 1;
        self.effects.push(Effect::Call { call, to, operation, deadline, request: pending.request() });
        self.pending_calls.insert(call, pending);
        call
    }

    /// Stops waiting for a call. Returns its purpose, unless it has ended before.
    pub(crate) fn end_call(&mut self, call: CallId) -> Option<PendingCall> {
        self.pending_calls.remove(&call)
    }

    pub(crate) fn reply(&mut self, request: RequestId, result: Result<Reply, RequestError>) {
        self.effects.push(Effect::Reply { request, result });
    }

    pub(crate) fn observe(&mut self, observation: Observation) {
        self.effects.push(Effect::Observed(observation));
    }

    pub(crate) fn pending_calls(&self) -> &BTreeMap<CallId, PendingCall> {
        &self.pending_calls
    }

    pub(crate) fn effects(&self) -> &[Effect] {
        &self.effects
    }

    /// Ends a step, and appends its effects to `effects`.
    pub(crate) fn drain_into(&mut self, effects: &mut Vec<Effect>) {
        effects.append(&mut self.effects);
    }
}

/// The purpose of a call to a group. A `usize` is the index of a part, or of a candidate in a lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PendingCall {
    /// Collects a participant's vote, or the decision of a one-group transaction.
    Vote(TransactionKey, usize),
    /// Closes a participant's vote.
    Close(TransactionKey, Participant),
    /// Resolves transactions at a participant.
    Resolve(Participant, Vec<(TransactionKey, Decision)>),
    /// Lets a group forget transactions. Each entry has its retry deadline.
    Forget(Participant, Vec<(TransactionId, Mono)>),
    /// Tells a participant that the coordinator still works on its transactions.
    Heartbeat(Participant),
    /// Reads or validates keys.
    Read(RequestId, usize),
    /// Looks up an intent's transaction at a participant, for one part of a read.
    Intent(RequestId, usize, TransactionId, Participant),
    /// Resolves an intent that blocked one part of a read. The call goes to that part's group.
    ResolveIntent(RequestId, usize),
    /// Looks up a transaction at one group.
    LookUp(RequestId, usize),
}

impl PendingCall {
    /// Returns the read or lookup request that the call belongs to, or `None` if the call belongs to a commit.
    fn request(&self) -> Option<RequestId> {
        match self {
            PendingCall::Read(request, _)
            | PendingCall::Intent(request, ..)
            | PendingCall::ResolveIntent(request, _)
            | PendingCall::LookUp(request, _) => Some(*request),
            PendingCall::Vote(..)
            | PendingCall::Close(..)
            | PendingCall::Resolve(..)
            | PendingCall::Forget(..)
            | PendingCall::Heartbeat(_) => None,
        }
    }
}

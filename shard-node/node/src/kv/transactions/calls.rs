//! Calls that a replica makes to other groups, to learn or to deliver the decisions of transactions.

use crate::context::NodeContext;
use crate::event::{CallId, Output};
use crate::kv::replica::LocalReplica;
use crate::timers::CALL_TIMEOUT;
use fulcrum_types::{
    AbortCause, Answer, Answered, Close, GroupId, Operation, Participant, RequestError, Resolution, Tally,
    TransactionAnswer, TransactionId, TransactionOperation, TransactionState,
};
use std::collections::BTreeMap;

/// How a replica asks the participants of a transaction for their votes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Inquiry {
    /// The transaction is in doubt. A participant without a vote records a no.
    Close(TransactionId),
    /// A read has found intents of this transaction. The participants change nothing.
    LookUp(TransactionId),
}

impl Inquiry {
    fn operation(self) -> TransactionOperation {
        match self {
            Self::Close(id) => TransactionOperation::Close(Close { id, cause: AbortCause::Abandoned, home_slot: None }),
            Self::LookUp(id) => TransactionOperation::LookUp(id),
        }
    }
}

/// Identifies an inquiry of a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct InquiryNumber(u64);

/// Work that the result of a call has completed.
pub(crate) enum EndedCall {
    /// An inquiry has ended. Its tally has no state if a call has failed.
    Inquiry { inquiry: Inquiry, number: InquiryNumber, tally: Tally },
    /// A participant has answered the commits of these transactions, or has failed to.
    Resolve { to: Participant, ids: Vec<TransactionId>, result: Result<Answered, RequestError> },
}

/// Why another group is called.
enum CallPurpose {
    Vote { number: InquiryNumber, to: Participant },
    Resolve { to: Participant, ids: Vec<TransactionId> },
}

struct OpenInquiry {
    inquiry: Inquiry,
    tally: Tally,
    calls_in_flight: usize,
}

/// The calls of one replica that are in flight.
pub(crate) struct GroupCalls {
    caller: GroupId,
    purposes: BTreeMap<CallId, CallPurpose>,
    inquiries: BTreeMap<InquiryNumber, OpenInquiry>,
    last_inquiry: InquiryNumber,
}

impl GroupCalls {
    pub(super) fn new(caller: GroupId) -> Self {
        Self { caller, purposes: BTreeMap::new(), inquiries: BTreeMap::new(), last_inquiry: InquiryNumber::default() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.purposes.is_empty()
    }

    /// Sends commits to a participant.
    pub(super) fn resolve(&mut self, node: &mut NodeContext, to: Participant, resolutions: Vec<Resolution>) {
        let ids = resolutions.iter().map(|resolution| resolution.id).collect();
        self.call(node, to, TransactionOperation::Resolve(resolutions), CallPurpose::Resolve { to, ids });
    }

    /// Begins to count the votes of a transaction with the home group `home`. Its result comes from [`Self::finish`].
    pub(super) fn inquire(
        &mut self,
        replica: &LocalReplica,
        node: &mut NodeContext,
        inquiry: Inquiry,
        home: Participant,
    ) -> InquiryNumber {
        let (Inquiry::Close(id) | Inquiry::LookUp(id)) = inquiry;
        let tally = match replica.transactions().find_prepared(id) {
            Some(own) if !own.purpose.is_read_locks() => {
                Tally::beginning_with(replica.as_participant(), own.state(), None)
            }
            _ => Tally::new(home, None),
        };

        self.last_inquiry.0 += 1;
        let mut open = OpenInquiry { inquiry, tally, calls_in_flight: 0 };
        self.ask_next(node, self.last_inquiry, &mut open);
        debug_assert!(open.calls_in_flight > 0, "one vote must not decide a transaction");
        self.inquiries.insert(self.last_inquiry, open);
        self.last_inquiry
    }

    /// Calls the groups whose votes the tally needs next.
    fn ask_next(&mut self, node: &mut NodeContext, number: InquiryNumber, open: &mut OpenInquiry) {
        for to in open.tally.take_unasked() {
            if to != open.tally.home() && node.is_drained(to.group) {
                open.tally.count(to, TransactionState::Expired);
                self.ask_next(node, number, open);
            } else {
                open.calls_in_flight += 1;
                self.call(node, to, open.inquiry.operation(), CallPurpose::Vote { number, to });
            }
        }
    }

    /// Calls a group. The service receives the result within [`CALL_TIMEOUT`].
    fn call(&mut self, node: &mut NodeContext, to: Participant, operation: TransactionOperation, purpose: CallPurpose) {
        let call = node.calls.open(self.caller);
        self.purposes.insert(call, purpose);
        node.emit(Output::Call { call, to, operation: Operation::Transaction(operation), deadline: CALL_TIMEOUT });
    }

    /// Handles the result of a call. Returns `None` if its inquiry continues, or has ended before.
    pub(crate) fn finish(
        &mut self,
        node: &mut NodeContext,
        call: CallId,
        result: Result<Answered, RequestError>,
    ) -> Option<EndedCall> {
        let (number, from) = match self.purposes.remove(&call)? {
            CallPurpose::Resolve { to, ids } => return Some(EndedCall::Resolve { to, ids, result }),
            CallPurpose::Vote { number, to } => (number, to),
        };

        let mut open = self.inquiries.remove(&number)?;
        open.calls_in_flight -= 1;
        if let Ok(Answered { answer: Answer::Transaction(TransactionAnswer::State(state)), .. }) = result {
            open.tally.count(from, state);
            self.ask_next(node, number, &mut open);
        }

        if open.calls_in_flight > 0 && open.tally.state().is_none() {
            self.inquiries.insert(number, open);
            return None;
        }
        Some(EndedCall::Inquiry { inquiry: open.inquiry, number, tally: open.tally })
    }
}

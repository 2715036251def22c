//! Admits the requests of clients, and holds back the writes that must first inquire about earlier attempts.
//!
//! A client may have sent the same write to another replica before. A *mark* records that a request was applied or
//! replaced, so that a retry changes nothing. An *inquiry* asks the peers for the marks of a write. The write waits in
//! `Core::attempts` until enough peers have answered, and is checked again at each response and tick. It is not applied
//! yet, so it can still fail with a definite error.

use super::Core;
use crate::leaderless::attempts::Attempt;
use crate::leaderless::contract::{Fault, RequestId};
use crate::leaderless::message::{Header, KnownMarks};
use crate::leaderless::step::Step;
use fulcrum_types::{Mono, NodeId, ReadRequest, RequestError, WriteRequest};

impl Core {
    /// Admits and starts a read. Its level decides later how many replicas it needs.
    pub(super) fn read(
        &mut self,
        step: &mut Step<'_>,
        id: RequestId,
        request: ReadRequest,
        deadline: Mono,
    ) -> Result<(), Fault> {
        if let Err(error) = self.admit(step.now.mono, deadline, 1) {
            step.reply(id, Err(error));
            return Ok(());
        }
        self.reads.start(&mut self.replica, step, id, request, deadline)
    }

    /// Admits write requests. Applies them at once, unless they need an inquiry.
    pub(super) fn write(
        &mut self,
        step: &mut Step<'_>,
        id: RequestId,
        requests: Vec<WriteRequest>,
        deadline: Mono,
    ) -> Result<(), Fault> {
        let mut attempt = Attempt::new(&self.replica, id, requests, deadline);
        if let Err(error) = self.admit_write(step.now.mono, &attempt) {
            step.reply(id, Err(error));
            return Ok(());
        }

        attempt.prepare_inquiry(&self.replica, step)?;
        if !attempt.has_inquiry() {
            return self.writes.apply(&mut self.replica, step, attempt);
        }
        let inquiry_id = self.replica.next_id();
        self.advance_attempt(step, inquiry_id, attempt)
    }

    /// Rejects the writes that the core has received but not applied.
    pub(super) fn cancel_attempts(&mut self) {
        self.attempts.values_mut().for_each(Attempt::cancel);
    }

    pub(super) fn tick_attempts(&mut self, step: &mut Step<'_>) -> Result<(), Fault> {
        for (inquiry_id, attempt) in std::mem::take(&mut self.attempts) {
            self.advance_attempt(step, inquiry_id, attempt)?;
        }
        Ok(())
    }

    /// Merges the response to an inquiry, and continues the write or the read that has sent it.
    pub(super) fn on_known_marks(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        header: &Header,
        known: &KnownMarks,
    ) -> Result<(), Fault> {
        // Only a ready member's marks count.
        self.replica.peers.entry(from).on_response();
        if !self.replica.membership().counts_for_reads(from, known.responder) {
            return Ok(());
        }
        let Some(sender) = self.replica.sender(header, &known.objects) else {
            return Ok(());
        };

        // The peer counts only if this replica now has all its marks.
        let entries = &known.objects.entries;
        let accepted = self.replica.merge_all(step, &sender, entries)?;
        let responder = if known.is_complete && accepted == entries.len() { Some(from) } else { None };

        // The id belongs to a write or to a read.
        let Some(mut attempt) = self.attempts.remove(&known.id) else {
            return self.reads.on_known_marks(&mut self.replica, step, known, responder);
        };
        if let Some(node) = responder {
            attempt.inquiry.add_responder(node);
        }
        self.advance_attempt(step, known.id, attempt)
    }

    /// Number of requests that wait in the core.
    pub(super) fn waiting(&self) -> usize {
        self.attempts.len() + self.writes.waiting() + self.reads.waiting()
    }

    /// Applies an attempt once enough peers have answered its inquiry.
    fn advance_attempt(&mut self, step: &mut Step<'_>, inquiry_id: u64, mut attempt: Attempt) -> Result<(), Fault> {
        // Check the admission again, because the replica or its peers may have changed during the wait.
        let required = attempt.required_quorum(&self.replica);
        let admission = match self.admit(step.now.mono, attempt.deadline, required) {
            _ if attempt.is_cancelled() => Err(RequestError::NotReady),
            _ if !attempt.is_served(&self.replica, step) => Err(RequestError::SlotMoving),
            // The peers have not answered in time. Report that, because a retry at another replica may succeed.
            Err(RequestError::DeadlineExceeded) => Err(self.replica.quorums().no_quorum(required)),
            admission => admission,
        };
        if let Err(error) = admission {
            step.reply(attempt.id, Err(error));
            return Ok(());
        }

        // This replica counts as one of those that the inquiry needs.
        attempt.inquiry.forget_removed_responders(&self.replica);
        if attempt.inquiry.responders().len() + 1 >= self.replica.quorums().inquiry() {
            return self.writes.apply(&mut self.replica, step, attempt);
        }

        attempt.inquiry.send(&mut self.replica, step, inquiry_id)?;
        self.attempts.insert(inquiry_id, attempt);
        Ok(())
    }

    fn admit_write(&mut self, now: Mono, attempt: &Attempt) -> Result<(), RequestError> {
        if self.replica.is_leaving() {
            return Err(RequestError::NotReady);
        }
        self.admit(now, attempt.deadline, attempt.required_quorum(&self.replica))?;
        attempt.validate()
    }

    /// Checks that the replica can begin a request that needs `required` replicas.
    fn admit(&mut self, now: Mono, deadline: Mono, required: usize) -> Result<(), RequestError> {
        if self.needs_forced_start() {
            return Err(RequestError::NoDataLeft);
        }
        if !self.replica.state.ready {
            return Err(RequestError::NotReady);
        }
        if now >= deadline {
            return Err(RequestError::DeadlineExceeded);
        }
        if self.waiting() >= self.replica.options.waiting_max {
            return Err(RequestError::Overloaded);
        }
        self.replica.require_reachable(now, required)
    }
}

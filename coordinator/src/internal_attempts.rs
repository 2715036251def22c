//! Runs the [`InternalAttempts`] of a commit of increments.

use crate::coordinator::Coordinator;
use crate::event::ClientOperation;
use crate::lock_rights::LIMITED_LOCKS_FROM;
use fulcrum_api::task;
use fulcrum_os::entropy::random_u64;
use fulcrum_two_phase::{AfterAttempt, InternalAttempts, Plan, Reply, unknown_outcome};
use fulcrum_types::{AbortCause, Operation, RequestError, TraceContext, TransactionOperation};
use tokio::time::{Instant, sleep};

impl Coordinator {
    /// Commits `plan` in internal attempts. Returns what the core would return for the client's id.
    pub(crate) async fn run_internal_attempts(
        &self,
        plan: Plan,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> Result<Reply, RequestError> {
        let began = Instant::now();
        let mut attempts = InternalAttempts::new(plan, until.saturating_duration_since(began));
        let cause = loop {
            let attempt = attempts.attempt(random_u64() % LIMITED_LOCKS_FROM);
            let reply = self.ask(ClientOperation::Commit(attempt), began + attempts.time_limit(), trace).await;
            match attempts.after_attempt(reply, began.elapsed(), random_u64()) {
                AfterAttempt::Reply(reply) => return reply,
                AfterAttempt::Repeat(pause) => sleep(pause).await,
                AfterAttempt::Abort(cause) => break cause,
            }
            if let Err(group) = self.await_groups(attempts.plan(), began + attempts.time_limit()).await {
                break AbortCause::NotPrepared { group };
            }
        };
        self.abort_client_id(attempts, cause, until, trace).await
    }

    /// Aborts an id that this request has not prepared. The result can be the commit of an earlier request.
    pub(crate) async fn abort_client_id(
        &self,
        mut attempts: InternalAttempts,
        cause: AbortCause,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> Result<Reply, RequestError> {
        let Plan { id, home, home_slot, .. } = *attempts.plan();
        let abort = ClientOperation::LookUp { id, places: vec![home], home_slot, settle: Some(cause) };
        let reply = attempts.after_abort(self.ask(abort, until, trace).await)?;
        self.with_current_receipts(attempts.plan(), reply, until).await
    }

    /// Completes the commit of an earlier request, which has only the receipt of the home group, so that its receipts
    /// cover all writes. Each other participant answers the lookup from its record, or with a linearizable read.
    pub(crate) async fn with_current_receipts(
        &self,
        plan: &Plan,
        mut reply: Reply,
        until: Instant,
    ) -> Result<Reply, RequestError> {
        let Reply::Committed { receipts, .. } = &mut reply else { return Ok(reply) };
        let groups = self.groups();
        let time_left = until.saturating_duration_since(Instant::now());
        let look_up = Operation::Transaction(TransactionOperation::LookUp(plan.id));
        let home = receipts.first().map(|receipt| receipt.group);
        let others = plan.parts.iter().filter(|planned| Some(planned.participant.group) != home);
        let lookups = others.map(|planned| groups.ask(planned.participant, look_up.clone(), time_left));

        let answers = task::try_join_all(lookups).await.map_err(unknown_outcome)?;
        receipts.splice(..0, answers.into_iter().map(|answered| answered.receipt));
        Ok(reply)
    }
}

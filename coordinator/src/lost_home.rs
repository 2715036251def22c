//! Lets an operator resolve transactions whose home group was removed. The recorded decisions were lost with that
//! group.
//!
//! Only `fulcrum keyspace drop --force` leaves such transactions. No group can tell for certain how they ended, so the
//! operator decides. The command is rejected if a participant knows the opposite outcome.

use crate::coordinator::Coordinator;
use crate::in_doubt::{CONCURRENT_GROUPS, pending_in};
use fulcrum_types::{
    AbortCause, Answer, Answered, Decision, Operation, OutcomeResponse, Participant, Pending, RequestError, Resolution,
    ResolveRequest, TransactionAnswer, TransactionId, TransactionInfo, TransactionOperation, TransactionOutcome,
    TransactionState, Verdict,
};
use futures::StreamExt;
use std::time::Duration;
use tokio::time::Instant;

/// Time limit for a group to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

fn invalid(reason: String) -> RequestError {
    RequestError::Invalid { reason }
}

impl Coordinator {
    /// Commits or aborts a transaction at every participant that has it in doubt.
    ///
    /// # Errors
    /// No group has the transaction in doubt, a participant knows the opposite outcome, or a group does not answer.
    /// Participants that already received the decision keep it. The operator can repeat the command.
    pub(crate) async fn end_without_home(
        &self,
        request: ResolveRequest,
        until: Instant,
    ) -> Result<OutcomeResponse, RequestError> {
        let ResolveRequest { id, home, commit } = request;

        // Find the groups that wait for the decision. They must name the home group that the operator has named.
        let in_doubt = tokio::time::timeout_at(until, self.participants_in_doubt(id)).await;
        let in_doubt = in_doubt.map_err(|_| RequestError::DeadlineExceeded)??;
        let Some((_, info)) = in_doubt.first().filter(|(_, info)| info.home.group == home) else {
            return Err(invalid(format!(
                "no group has an in-doubt transaction {id} with home group {home}; nothing was changed; `fulcrum txn list` shows in-doubt transactions"
            )));
        };

        // A participant that is no longer in doubt may know the outcome.
        for participant in &info.participants {
            let is_in_doubt = in_doubt.iter().any(|(group, _)| group == participant);
            if !is_in_doubt && self.participant(participant.group).is_ok() {
                self.reject_opposite_outcome(id, *participant, commit).await?;
            }
        }

        // Send the operator's decision to each of them.
        let verdict = if commit {
            Verdict::Commit(info.fingerprint)
        } else {
            Verdict::Abort { of: None, cause: AbortCause::Operator }
        };
        let mut receipt = None;
        for (group, _) in &in_doubt {
            let resolve = TransactionOperation::Resolve(vec![Resolution { id, verdict }]);
            let answered = self.ask_group(*group, resolve).await?;
            receipt = Some(answered.receipt);
        }

        // The versions of a commit were lost with the home group.
        let outcome = if commit {
            TransactionOutcome::Committed(Vec::new())
        } else {
            TransactionOutcome::Aborted(AbortCause::Operator)
        };
        let receipt = receipt.ok_or_else(|| invalid(format!("transaction {id} is not in doubt in any group")))?;
        Ok(OutcomeResponse { outcome, receipt })
    }

    async fn ask_group(&self, to: Participant, operation: TransactionOperation) -> Result<Answered, RequestError> {
        let groups = self.groups();
        groups.ask(to, Operation::Transaction(operation), ANSWER_TIMEOUT).await
    }

    /// Returns the groups that have prepared the transaction and lack its decision. Fails unless all groups answer.
    async fn participants_in_doubt(
        &self,
        id: TransactionId,
    ) -> Result<Vec<(Participant, TransactionInfo)>, RequestError> {
        // Ask all groups, because only the transaction's own records name its participants.
        let groups: Vec<Participant> = self.map().transactional_groups().collect();
        let lists = groups.into_iter().map(|group| {
            let listed = pending_in(self.groups(), group, ANSWER_TIMEOUT);
            async move { (group, listed.await.1) }
        });
        let mut lists = futures::stream::iter(lists).buffer_unordered(CONCURRENT_GROUPS);

        // A group that does not answer may be a participant, so the result would be incomplete.
        let mut found = Vec::new();
        while let Some((group, pending)) = lists.next().await {
            let Some(pending) = pending else {
                let reason = format!(
                    "group {} does not respond and may hold transaction {id} in doubt; nothing was changed; retry when the group has a primary",
                    group.group
                );
                return Err(RequestError::Unreachable { reason });
            };
            let is_wanted = |info: &TransactionInfo| info.id == id && info.pending == Pending::InDoubt;
            found.extend(pending.into_iter().filter(is_wanted).map(|info| (group, info)));
        }
        Ok(found)
    }

    /// Rejects the operator's decision if `participant` has recorded the opposite outcome. Call this only for a
    /// participant in which the transaction is not in doubt.
    async fn reject_opposite_outcome(
        &self,
        id: TransactionId,
        participant: Participant,
        commit: bool,
    ) -> Result<(), RequestError> {
        let has_committed = match self.ask_group(participant, TransactionOperation::LookUp(id)).await {
            Ok(Answered {
                answer: Answer::Transaction(TransactionAnswer::State(TransactionState::Decided(decision))),
                ..
            }) => Some(matches!(decision, Decision::Committed { .. })),
            Ok(_) => None,
            // This error means "committed": a participant other than the home group rejects the lookup as `Invalid` if
            // it has committed the transaction.
            Err(RequestError::Invalid { .. }) => Some(true),
            Err(error) => return Err(error),
        };

        // A participant without a record contradicts neither decision.
        let outcome = match has_committed {
            Some(true) if !commit => "committed",
            Some(false) if commit => "aborted",
            _ => return Ok(()),
        };
        let option = if commit { "--abort" } else { "--commit" };
        let group = participant.group;
        Err(invalid(format!(
            "group {group} has recorded that transaction {id} was {outcome}; nothing was changed; use {option}"
        )))
    }
}

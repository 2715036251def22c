//! Lets an operator resolve transactions of which a participant was removed. Its vote was lost with that group.
//!
//! Only `fulcrum keyspace drop --force` leaves such transactions. No group can tell for certain how they ended, so the
//! operator decides. The command is rejected if a participant knows the opposite outcome.

use crate::coordinator::Coordinator;
use crate::in_doubt::{ANSWER_TIMEOUT, CONCURRENT_GROUPS, pending_in};
use fulcrum_api::task;
use fulcrum_two_phase::ForcedDecision;
use fulcrum_types::{
    Answer, Answered, Operation, OutcomeResponse, Participant, Pending, RequestError, Resolution, ResolveRequest,
    TransactionAnswer, TransactionId, TransactionInfo, TransactionOperation, TransactionState,
};
use futures::StreamExt;
use tokio::time::Instant;

fn invalid(reason: String) -> RequestError {
    RequestError::Invalid { reason }
}

impl Coordinator {
    /// Returns whether the home group has the transaction in doubt, and needs the vote of a group that was removed by
    /// force.
    pub(crate) async fn lacks_participant(&self, request: ResolveRequest) -> Result<bool, RequestError> {
        let (_, pending) = pending_in(self.groups(), self.participant(request.home)?, ANSWER_TIMEOUT).await;
        let map = self.map();
        let in_doubt =
            pending.iter().flatten().filter(|info| info.id == request.id && info.pending == Pending::InDoubt);
        let mut groups = in_doubt.flat_map(|info| &info.participants).map(|participant| participant.group);
        Ok(groups.any(|group| map.is_removed(group) && !map.is_drained(group)))
    }

    /// Commits or aborts a transaction at every participant that has it in doubt.
    ///
    /// # Errors
    /// No group has the transaction in doubt, a participant knows the opposite outcome, or a group does not answer.
    /// Participants that already received the decision keep it. The operator can repeat the command.
    pub(crate) async fn end_by_operator(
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

        // A participant that is no longer in doubt may know the outcome. Without a list, any group may be one.
        let forced = ForcedDecision::new(info, commit);
        let mut others = info.participants.clone();
        if others.is_empty() {
            others.extend(self.map().transactional_groups());
        }
        others
            .retain(|other| in_doubt.iter().all(|(group, _)| group != other) && self.participant(other.group).is_ok());
        for batch in others.chunks(CONCURRENT_GROUPS) {
            let lookups = batch.iter().map(|other| async {
                match self.ask_group(*other, TransactionOperation::LookUp(id)).await?.answer {
                    Answer::Transaction(TransactionAnswer::State(state)) => forced.check(other.group, &state.into()),
                    _ => Ok(()),
                }
            });
            task::try_join_all(lookups).await?;
        }

        // Send the operator's decision to each of them.
        let decision = forced.decision;
        let mut receipt = None;
        for (group, _) in &in_doubt {
            let resolve = TransactionOperation::Resolve(vec![Resolution::new(id, decision.clone())]);
            let answered = self.ask_group(*group, resolve).await?;
            receipt = Some(answered.receipt);
        }

        // The versions of a commit were lost with the removed group.
        let outcome = TransactionState::Decided(decision).into();
        let receipt = receipt.ok_or_else(|| invalid(format!("transaction {id} is not in doubt in any group")))?;
        Ok(OutcomeResponse { outcome, receipt })
    }

    async fn ask_group(&self, to: Participant, operation: TransactionOperation) -> Result<Answered, RequestError> {
        self.groups().ask(to, Operation::Transaction(operation), ANSWER_TIMEOUT).await
    }

    /// Returns the groups that have prepared the transaction and lack its decision. Fails unless all groups answer.
    async fn participants_in_doubt(
        &self,
        id: TransactionId,
    ) -> Result<Vec<(Participant, TransactionInfo)>, RequestError> {
        // Ask all groups, because only the transaction's own records name its participants.
        let mut lists = self.pending_in_each(self.map().transactional_groups().collect(), ANSWER_TIMEOUT);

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
        // The others follow the home group, even if the command is interrupted after it.
        found.sort_by_key(|(group, info)| *group != info.home);
        Ok(found)
    }
}

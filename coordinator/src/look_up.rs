//! The coordinator's API for outcome lookups and for an operator's abort.
//!
//! Only the *home group* of a transaction, the group of its first written key, keeps the outcome. A client can ask
//! to *settle* the transaction: to abort it unless it is decided, so that the outcome is definite. An abort record in
//! a group that is no participant would not prevent a commit, so the search depends on what the client knows:
//!
//! | first written key | lookup | settle |
//! | --- | --- | --- |
//! | verified | ask the owner of its slot | abort at that owner |
//! | unverified | ask the owner of its slot | find the home group among all groups, and abort there |
//! | in a recreated keyspace | ask the owner of its slot, which can prove no abort | as the lookup |
//! | missing | ask all groups | find the home group among all groups, and abort there |

use crate::coordinator::{Coordinator, unexpected_reply, with_lookup_hint};
use crate::event::ClientOperation;
use crate::timers::LOOK_BEFORE_RESOLVE;
use fulcrum_two_phase::{Rejection, Reply, is_recreated, keyspace_of, outcome_in_recreated, place};
use fulcrum_types::{
    AbortCause, OutcomeRequest, OutcomeResponse, Participant, RequestError, ResolveRequest, Slot, TransactionId,
    TransactionOutcome,
};
use tokio::time::Instant;

impl Coordinator {
    /// Looks up the outcome of a transaction. `verified` means that `first_written` was taken from the commit request
    /// itself, so its group is certainly the home group.
    ///
    /// # Errors
    /// The outcome could not be determined.
    pub async fn outcome(
        &self,
        request: OutcomeRequest,
        verified: bool,
        until: Instant,
    ) -> Result<OutcomeResponse, RequestError> {
        let map = self.map();
        let id = request.id;
        self.check_start_time(id)?;
        let Some(key) = &request.first_written else {
            return self.outcome_without_home(id, request.settle, until).await;
        };

        let (home, slot) = place(&map, key)?;
        if is_recreated(keyspace_of(&map, &key.keyspace)?, id, self.now_ms()) {
            let found = self.look_up_at(id, vec![home], Some(slot), None, until).await?;
            return Ok(OutcomeResponse { outcome: outcome_in_recreated(found.outcome), ..found });
        }
        if !request.settle {
            return self.look_up_at(id, vec![home], Some(slot), None, until).await;
        }
        if !verified {
            return self.find_home_and_abort(id, home, until).await;
        }

        match self.look_up_at(id, vec![home], Some(slot), Some(AbortCause::Client), until).await {
            // The slot's owner has prepared this id with a home group in another keyspace.
            Err(RequestError::Invalid { .. }) => self.find_home_and_abort(id, home, until).await,
            result => result,
        }
    }

    /// Returns the commit of an earlier request with the same id, or else the error of `rejection`.
    pub(crate) async fn earlier_commit_or(
        &self,
        rejection: Box<Rejection>,
        until: Instant,
    ) -> Result<Reply, RequestError> {
        let Rejection { id, group, slot, settle, .. } = *rejection;
        let look_up = ClientOperation::LookUp { id, places: vec![group], home_slot: Some(slot), settle };
        let (plan, reply) = rejection.after_look_up(self.ask(look_up, until, None).await)?;
        self.with_current_receipts(&plan, reply, until).await
    }

    /// Looks up a transaction whose client names no key. With `settle`, it aborts an undecided one.
    async fn outcome_without_home(
        &self,
        id: TransactionId,
        settle: bool,
        until: Instant,
    ) -> Result<OutcomeResponse, RequestError> {
        let response = self.look_up_everywhere(id, until).await?;

        match &response.outcome {
            // A participant has prepared the transaction, but there is no decision. The receipt identifies the home
            // group, which must record the abort.
            TransactionOutcome::Undecided if settle => {
                let home = self.participant(response.receipt.group)?;
                self.abort_at(id, home, AbortCause::Client, until).await
            }
            TransactionOutcome::NotSeen if settle => Err(RequestError::Invalid {
                reason: format!(
                    "no group has seen transaction {id}, so its home group is unknown; nothing was changed; \
                     to abort the transaction, set `first_written` to the first key that it writes, and set \
                     `first_written_verified` to true"
                ),
            }),
            _ => Ok(response),
        }
    }

    /// Aborts a transaction unless it is decided. `guess` is the client's unverified guess at the home group. Only an
    /// abort record in the real home group prevents a commit, so this function first queries all groups to find the
    /// home group. If no group has seen the transaction, nothing is aborted and the result is `NotSeen`: a commit can
    /// still arrive. Once such a transaction is 30 s old, groups reject it and the result is `Expired`.
    async fn find_home_and_abort(
        &self,
        id: TransactionId,
        guess: Participant,
        until: Instant,
    ) -> Result<OutcomeResponse, RequestError> {
        let response = self.look_up_everywhere(id, until).await?;
        if response.outcome != TransactionOutcome::Undecided {
            return Ok(response);
        }
        let home = self.participant(response.receipt.group)?;

        // The client's write right was checked only for the keyspace of the key that it named, so do not abort in
        // another keyspace.
        if home.keyspace != guess.keyspace {
            let reason = format!(
                "`first_written` names the wrong keyspace; {id} is undecided and was not aborted; specify the \
                 first key that the transaction writes"
            );
            return Err(RequestError::Invalid { reason });
        }
        self.abort_at(id, home, AbortCause::Client, until).await
    }

    /// Aborts an undecided transaction on an operator's command.
    /// If a participant was removed by force, the command can also commit the transaction.
    ///
    /// # Errors
    /// The command is invalid, or the outcome could not be determined.
    pub async fn resolve(&self, request: ResolveRequest, until: Instant) -> Result<OutcomeResponse, RequestError> {
        let id = request.id;
        self.check_start_time(id)?;

        if self.map().is_removed(request.home) || self.lacks_participant(request).await? {
            return self.end_by_operator(request, until).await;
        }
        if request.commit {
            let reason = format!(
                "the groups of {id} still exist, so only their votes can commit the transaction; nothing was \
                 changed; --abort aborts the transaction unless it is already committed"
            );
            return Err(RequestError::Invalid { reason });
        }
        let mut home = self.participant(request.home)?;

        // Search all groups for the home group, because the operator may have named the wrong group. The search has its
        // own timeout, so that a group without a primary cannot block the abort.
        let search_until = until.min(Instant::now() + LOOK_BEFORE_RESOLVE);
        if let Ok(response) = self.look_up_everywhere(id, search_until).await {
            match response.outcome {
                TransactionOutcome::Undecided => home = self.participant(response.receipt.group)?,
                // No participant has prepared, so another owner of the home slot could commit despite an abort here.
                TransactionOutcome::NotSeen if self.takes_part_in_split(home) => return Ok(response),
                TransactionOutcome::NotSeen | TransactionOutcome::Expired => {}
                TransactionOutcome::Committed(_) | TransactionOutcome::Aborted(_) => return Ok(response),
            }
        }

        self.abort_at(id, home, AbortCause::Operator, until).await
    }

    /// Returns whether a group takes part in a split, or did so earlier.
    fn takes_part_in_split(&self, Participant { keyspace, group }: Participant) -> bool {
        let map = self.map();
        map.keyspace(keyspace)
            .is_some_and(|found| found.scaling.plans.contains_key(&group) || found.scaling.has_split(group))
    }

    /// Looks up a transaction in all groups. Starts again if the map has lacked a child, which may be the home group.
    async fn look_up_everywhere(&self, id: TransactionId, until: Instant) -> Result<OutcomeResponse, RequestError> {
        loop {
            let asked = self.map();
            let response = self.look_up_at(id, asked.transactional_groups().collect(), None, None, until).await?;
            if matches!(response.outcome, TransactionOutcome::Committed(_)) {
                return Ok(response);
            }

            let newest = self.map_since(response.receipt.map_version, until).await?;
            if newest.transactional_groups().all(|participant| asked.groups().contains_key(&participant.group)) {
                return Ok(response);
            }
        }
    }

    /// Aborts a transaction unless it is decided. `home` must come from a prepared participant, not from a key.
    async fn abort_at(
        &self,
        id: TransactionId,
        home: Participant,
        cause: AbortCause,
        until: Instant,
    ) -> Result<OutcomeResponse, RequestError> {
        self.look_up_at(id, vec![home], None, Some(cause), until).await
    }

    /// Asks the `candidates` for the home group. With `home_slot`, the current owner of that slot replaces the only
    /// candidate. With `settle`, the candidate aborts an undecided transaction with that cause.
    async fn look_up_at(
        &self,
        id: TransactionId,
        candidates: Vec<Participant>,
        home_slot: Option<Slot>,
        settle: Option<AbortCause>,
        until: Instant,
    ) -> Result<OutcomeResponse, RequestError> {
        if candidates.is_empty() {
            let reason =
                "no keyspace of this cluster supports transactions; create a sync, raft or paxos keyspace".into();
            return Err(RequestError::Invalid { reason });
        }

        let operation = ClientOperation::LookUp { id, places: candidates, home_slot, settle };
        match self.ask(operation, until, None).await {
            Ok(Reply::State { state, receipt }) => Ok(OutcomeResponse { outcome: state.into(), receipt }),
            Ok(_) => Err(unexpected_reply()),
            Err(error) if settle.is_some() => Err(with_lookup_hint(id, error)),
            // Without `settle`, the lookup is read-only, so its error must not report an unknown outcome.
            Err(error) => Err(error.of_read()),
        }
    }
}

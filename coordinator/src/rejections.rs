//! Looks up the id of a commit before the coordinator rejects it for a cause that changes over time.
//!
//! A rejection tells the client that nothing was applied. But an earlier request can have committed the same id before
//! a keyspace was dropped or became `async`, or before a disk or a quota filled. The limits of a transaction need no
//! lookup, because they have rejected the earlier request too.

use crate::contents::place;
use crate::coordinator::{Coordinator, unexpected_reply};
use crate::event::ClientOperation;
use fulcrum_cluster::ClusterMap;
use fulcrum_two_phase::{Reply, plan_of_earlier_commit, unknown_outcome};
use fulcrum_types::{AbortCause, CommitRequest, Decision, InKeyspace, KeyWrite, RequestError, TransactionState};
use tokio::time::Instant;

/// Whether an older map may have allowed a commit that `map` rejects with this error.
pub(crate) fn depends_on_map(map: &ClusterMap, error: &RequestError) -> bool {
    matches!(error, RequestError::UnknownKeyspace { .. } | RequestError::NoTransactions { .. })
        || map.check_readable(None).is_err()
}

/// Whether a group returns this final error before it has looked for a record of the transaction.
pub(crate) fn precedes_lookup(error: &RequestError) -> bool {
    matches!(
        error,
        RequestError::DiskFull { .. } | RequestError::QuotaExceeded { .. } | RequestError::HistoryLost { .. }
    )
}

impl Coordinator {
    /// Returns the commit of an earlier request with the same id, or else `rejection`.
    pub(crate) async fn earlier_commit_or(
        &self,
        rejection: RequestError,
        map: &ClusterMap,
        request: &CommitRequest,
        until: Instant,
    ) -> Result<Reply, RequestError> {
        // If the keyspace of the home group is gone, another participant can still have its marker.
        let owner = |(index, write): (usize, &InKeyspace<KeyWrite>)| {
            let key = InKeyspace { keyspace: write.keyspace.clone(), what: write.what.key.clone() };
            Some((index == 0, place(map, &key).ok()?))
        };
        let Some((is_home, (group, slot))) = request.writes.iter().enumerate().find_map(owner) else {
            return Err(rejection);
        };

        // The abort stops an earlier request that still runs with an older map. A group without room gets no entry.
        let may_abort = is_home && !precedes_lookup(&rejection);
        let settle = may_abort.then_some(AbortCause::NotPrepared { group: group.group });
        let look_up = ClientOperation::LookUp { id: request.id, places: vec![group], home_slot: Some(slot), settle };
        let Reply::State { state, receipt } = self.ask(look_up, until, None).await.map_err(unknown_outcome)? else {
            return Err(unexpected_reply());
        };

        let unknown = |finding| RequestError::Unknown {
            reason: format!("an earlier request {finding} this id, but this one was rejected ({})", rejection.why()),
        };
        match (state, plan_of_earlier_commit(map, request.clone())) {
            (TransactionState::Decided(Decision::Committed { fingerprint, parts }), Ok(plan)) => {
                if fingerprint != plan.fingerprint {
                    return Err(RequestError::TransactionIdReused { id: plan.id });
                }
                let mut receipts = vec![receipt];
                self.add_current_receipts(&plan, &mut receipts, until).await.map_err(unknown_outcome)?;
                Ok(Reply::Committed { parts, receipts, rounds: 1 })
            }
            // Without a plan, the record can also belong to other contents.
            (TransactionState::Decided(Decision::Committed { .. }) | TransactionState::Resolved { .. }, _) => {
                Err(unknown("has committed"))
            }
            (TransactionState::Prepared { .. }, _) => Err(unknown("has prepared")),
            (TransactionState::Expired, _) => Err(RequestError::OutcomeExpired),
            (TransactionState::Decided(Decision::Aborted(_)) | TransactionState::NotSeen, _) => Err(rejection),
        }
    }
}

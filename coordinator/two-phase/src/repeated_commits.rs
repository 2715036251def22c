//! Looks up the id of a commit before the coordinator rejects it for a cause that changes over time.
//!
//! A rejection tells the client that nothing was applied. But an earlier request can have committed the same id before
//! a keyspace was dropped or became `async`, or before a disk or a quota filled. The limits of a transaction need no
//! lookup, because they have rejected the earlier request too.

use crate::contract::{Plan, Reply};
use crate::internal_attempts::unknown_outcome;
use crate::planning::{place, plan, plan_of_earlier_commit};
use crate::responses::unexpected_response;
use fulcrum_cluster::ClusterMap;
use fulcrum_types::{
    AbortCause, CommitRequest, Decision, InKeyspace, KeyWrite, Participant, RequestError, Slot, TransactionId,
    TransactionState,
};

/// What the coordinator does with a commit.
#[derive(Debug)]
pub enum Admission {
    /// Runs this plan.
    Run(Plan),
    /// Rejects it, unless a lookup finds an earlier commit.
    Reject(Box<Rejection>),
}

/// A rejection that needs a lookup first. The caller passes that to the core, and calls [`Self::after_look_up`].
#[derive(Debug)]
pub struct Rejection {
    /// The id to look up.
    pub id: TransactionId,
    /// The group to ask.
    pub group: Participant,
    /// The slot of a written key. After a split, its new owner answers.
    pub slot: Slot,
    /// Set if the lookup aborts an undecided transaction.
    pub settle: Option<AbortCause>,
    error: RequestError,
    /// Recognizes the record of an earlier commit. `None` if the map no longer yields its fingerprint.
    plan: Option<Plan>,
}

/// Plans a commit.
///
/// # Errors
/// The commit is rejected without a lookup.
pub fn admit(map: &ClusterMap, request: &CommitRequest) -> Result<Admission, RequestError> {
    match plan(map, request.clone()) {
        Ok(plan) => Ok(Admission::Run(plan)),
        Err(error) if depends_on_map(map, &error) => Rejection::new(error, map, request).map(Admission::Reject),
        Err(error) => Err(error),
    }
}

/// Whether an older map may have allowed a commit that `map` rejects with this error.
fn depends_on_map(map: &ClusterMap, error: &RequestError) -> bool {
    matches!(error, RequestError::UnknownKeyspace { .. } | RequestError::NoTransactions { .. })
        || map.check_readable(None).is_err()
}

/// Whether a group returns this final error before it has looked for a record of the transaction.
fn precedes_lookup(error: &RequestError) -> bool {
    matches!(
        error,
        RequestError::DiskFull { .. } | RequestError::QuotaExceeded { .. } | RequestError::HistoryLost { .. }
    )
}

impl Rejection {
    /// Handles the error with which the core has answered a commit.
    ///
    /// # Errors
    /// That error, if it needs no lookup.
    pub fn by_group(error: RequestError, map: &ClusterMap, request: &CommitRequest) -> Result<Box<Self>, RequestError> {
        if precedes_lookup(&error) { Self::new(error, map, request) } else { Err(error) }
    }

    fn new(error: RequestError, map: &ClusterMap, request: &CommitRequest) -> Result<Box<Self>, RequestError> {
        // If the keyspace of the home group is gone, another participant can still have its marker.
        let owner = |(index, write): (usize, &InKeyspace<KeyWrite>)| {
            let key = InKeyspace { keyspace: write.keyspace.clone(), what: write.what.key.clone() };
            Some((index == 0, place(map, &key).ok()?))
        };
        let Some((is_home, (group, slot))) = request.writes.iter().enumerate().find_map(owner) else {
            return Err(error);
        };

        // The abort stops an earlier request that still runs with an older map. A group without room gets no entry.
        let may_abort = is_home && !precedes_lookup(&error);
        let settle = may_abort.then_some(AbortCause::NotPrepared { group: group.group });
        let plan = plan_of_earlier_commit(map, request.clone()).ok();
        Ok(Box::new(Self { id: request.id, group, slot, settle, error, plan }))
    }

    /// Handles the core's reply to the lookup. Returns the commit of an earlier request with its plan. That commit has
    /// only the receipt of the home group.
    ///
    /// # Errors
    /// The rejection holds, or the outcome is unknown.
    pub fn after_look_up(self, reply: Result<Reply, RequestError>) -> Result<(Plan, Reply), RequestError> {
        let Reply::State { state, receipt } = reply.map_err(unknown_outcome)? else {
            return Err(unexpected_response());
        };

        match (state, self.plan) {
            (TransactionState::Decided(Decision::Committed { fingerprint, parts }), Some(plan)) => {
                if fingerprint != plan.fingerprint {
                    return Err(RequestError::TransactionIdReused { id: plan.id });
                }
                Ok((plan, Reply::Committed { parts, receipts: vec![receipt], rounds: 1 }))
            }
            // Without a plan, the record can also belong to other contents.
            (TransactionState::Decided(Decision::Committed { .. }) | TransactionState::Resolved { .. }, _) => {
                Err(unknown("has committed", &self.error.why()))
            }
            (TransactionState::Prepared { .. }, _) => Err(unknown("has prepared", &self.error.why())),
            (TransactionState::Expired, _) => Err(RequestError::OutcomeExpired),
            (TransactionState::Decided(Decision::Aborted(_)) | TransactionState::NotSeen, _) => Err(self.error),
        }
    }
}

fn unknown(finding: &str, why: &str) -> RequestError {
    RequestError::Unknown { reason: format!("an earlier request {finding} this id, but this one was rejected ({why})") }
}

//! Looks up the id of a commit before the coordinator rejects it for a cause that changes over time.
//!
//! A rejection tells the client that nothing was applied. But an earlier request can have committed the same id before
//! a keyspace was dropped or became `async`, or before a disk or a quota filled. The limits of a transaction need no
//! lookup, because they have rejected the earlier request too.
//!
//! A commit names its keyspaces, so its repetition can meet a *recreated* one: a new keyspace with the name of a
//! dropped one. Its groups have no record of the earlier commit. Their no would report an abort, and their yes could
//! apply an increment of another keyspace twice. Such a commit therefore never runs.

#[cfg(test)]
mod tests;

use crate::contract::{Plan, Reply};
use crate::internal_attempts::unknown_outcome;
use crate::planning::{place, plan, plan_of_earlier_commit};
use crate::responses::unexpected_response;
use fulcrum_cluster::{ClusterMap, Keyspace};
use fulcrum_types::{
    AbortCause, CommitRequest, Decision, InKeyspace, KeyWrite, Participant, RequestError, Slot, TransactionId,
    TransactionOutcome, TransactionState, Version,
};
use std::collections::BTreeSet;

/// A keyspace whose creation lies further in the future was stamped by a wrong clock. It does not count as recreated,
/// or it would reject every commit until then.
const CLOCK_TOLERANCE_MS: u64 = 2_000;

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
    cause: Cause,
    /// Recognizes the record of an earlier commit. `None` if the map no longer yields its fingerprint.
    plan: Option<Plan>,
}

/// Why a commit does not run.
#[derive(Debug)]
enum Cause {
    Error(RequestError),
    /// The name of a recreated keyspace.
    Recreated(String),
}

impl Cause {
    /// Returns the error for a commit that is not proved to be unapplied.
    fn unknown(&self, finding: &str) -> RequestError {
        let why = match self {
            Self::Error(error) => error.why(),
            Self::Recreated(name) => format!("keyspace '{name}' was created again after the transaction began"),
        };
        let reason = format!("an earlier request {finding} this id, but this one was rejected ({why})");
        RequestError::Unknown { reason }
    }
}

/// Plans a commit at the groups' time `now_ms`.
///
/// # Errors
/// The commit is rejected without a lookup.
pub fn admit(map: &ClusterMap, request: &CommitRequest, now_ms: u64) -> Result<Admission, RequestError> {
    let planned = plan(map, request.clone());
    let recreated = recreated_keyspaces(map, request, now_ms);
    let cause = match (&planned, recreated.first()) {
        (Err(error), _) if depends_on_map(map, error) => Cause::Error(error.clone()),
        (_, Some(name)) => Cause::Recreated((*name).to_owned()),
        (_, None) => return planned.map(Admission::Run),
    };
    match Rejection::new(cause, map, request, &recreated)? {
        Some(rejection) => Ok(Admission::Reject(rejection)),
        None => planned.map(Admission::Run),
    }
}

/// Whether `keyspace` has replaced one with the same name since the transaction `id` began. Its version base is the
/// time of that replacement.
#[must_use]
pub fn is_recreated(keyspace: &Keyspace, id: TransactionId, now_ms: u64) -> bool {
    let since_begin = Version::bound_at(id.begun_at_ms)..=Version::bound_at(now_ms.saturating_add(CLOCK_TOLERANCE_MS));
    keyspace.version_base > 0 && since_begin.contains(&Version(keyspace.version_base))
}

/// Converts what a lookup has found in a [recreated](is_recreated) keyspace. The record of a commit may have been
/// dropped with the earlier keyspace, so neither an abort nor a missing record proves anything.
#[must_use]
pub fn outcome_in_recreated(found: TransactionOutcome) -> TransactionOutcome {
    match found {
        TransactionOutcome::Aborted(_) | TransactionOutcome::NotSeen => TransactionOutcome::Expired,
        found => found,
    }
}

/// Returns the recreated keyspaces of a commit that names several. A commit on one keyspace may run again, because the
/// drop has removed all that it had written.
fn recreated_keyspaces<'a>(map: &ClusterMap, request: &'a CommitRequest, now_ms: u64) -> BTreeSet<&'a str> {
    fn names<T>(items: &[InKeyspace<T>]) -> impl Iterator<Item = &str> + Clone {
        items.iter().map(|item| item.keyspace.as_str())
    }
    let CommitRequest { id, reads, ranges, conditions, fences, writes, .. } = request;
    let names = names(writes).chain(names(reads)).chain(names(ranges)).chain(names(conditions)).chain(names(fences));

    let Some(home) = writes.first() else { return BTreeSet::new() };
    if names.clone().all(|name| name == home.keyspace) {
        return BTreeSet::new();
    }
    names.filter(|name| map.keyspace_by_name(name).is_some_and(|found| is_recreated(found, *id, now_ms))).collect()
}

/// Whether a commit on several groups runs in [internal attempts](crate::InternalAttempts). Only its home group then
/// has a record of its id.
fn has_internal_attempts(request: &CommitRequest) -> bool {
    let increments = request.writes.iter().any(|write| write.what.mutation.is_increment());
    increments && request.reads.is_empty() && request.ranges.is_empty()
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
        if !precedes_lookup(&error) {
            return Err(error);
        }
        Self::new(Cause::Error(error.clone()), map, request, &BTreeSet::new())?.ok_or(error)
    }

    /// Returns `None` if no written keyspace is left, and an error if no group can know the outcome.
    fn new(
        cause: Cause,
        map: &ClusterMap,
        request: &CommitRequest,
        recreated: &BTreeSet<&str>,
    ) -> Result<Option<Box<Self>>, RequestError> {
        // If the keyspace of the home group is gone, another participant still has its marker.
        let owner = |write: &InKeyspace<KeyWrite>| {
            place(map, &InKeyspace { keyspace: write.keyspace.clone(), what: write.what.key.clone() }).ok()
        };
        let owners = request.writes.iter().filter_map(|write| Some((write.keyspace.as_str(), owner(write)?)));
        let Some((keyspace, (group, slot))) = owners.min_by_key(|(keyspace, _)| recreated.contains(keyspace)) else {
            return Ok(None);
        };

        let home = request.writes[0].keyspace.as_str();
        let is_home_gone = recreated.contains(home) || map.is_dropped(home);
        let lacks_record = keyspace != home && is_home_gone && has_internal_attempts(request);
        if lacks_record || recreated.contains(keyspace) {
            return Err(cause.unknown("may have committed"));
        }

        // The abort stops an earlier request that still runs with another map. A group without room gets no entry.
        let may_abort = !matches!(&cause, Cause::Error(error) if precedes_lookup(error));
        let settle = may_abort.then_some(AbortCause::NotPrepared { group: group.group });

        // The fingerprint covers the ids of the keyspaces.
        let plan = if recreated.is_empty() { plan_of_earlier_commit(map, request.clone()).ok() } else { None };
        Ok(Some(Box::new(Self { id: request.id, group, slot, settle, cause, plan })))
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
                Err(self.cause.unknown("has committed"))
            }
            (TransactionState::Prepared { .. }, _) => Err(self.cause.unknown("has prepared")),
            (TransactionState::Expired, _) => Err(RequestError::OutcomeExpired),
            (TransactionState::Decided(Decision::Aborted(_)) | TransactionState::NotSeen, _) => Err(match self.cause {
                Cause::Error(error) => error,
                // A later attempt begins after the creation.
                Cause::Recreated(_) => {
                    RequestError::aborted(self.id, AbortCause::NotPrepared { group: self.group.group })
                }
            }),
        }
    }
}

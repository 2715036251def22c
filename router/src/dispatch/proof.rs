//! Checks that the receipt of each response proves the requested guarantees. Otherwise the router withholds the
//! response.
//!
//! The check compares the receipt with the request and the keyspace's options:
//!
//! - the group,
//! - the consistency level and its proof,
//! - the session's position,
//! - the replicas that acknowledged a write, or that answered a read of a `leaderless` group.
//!
//! After a violation, a read can be retried, whereas a write has an unknown outcome. `fulcrum-checker` checks the same
//! claims in recorded histories.
//!
//! A router cannot detect a false receipt that claims all requested guarantees. Some responses do not pass through this
//! check: those of transactions, of backup cuts, and of requests that tools send to nodes directly.

use crate::dispatch::RoutedRequest;
use crate::violation::ViolationReason;
use bytes::Bytes;
use fulcrum_api::wire::Malformed;
use fulcrum_api::wire::claims::{Claims, receipt_of};
use fulcrum_api::wire::shard::Reply;
use fulcrum_cluster::KeyspaceOptions;
use fulcrum_routing::RoutingTable;
use fulcrum_types::{
    GroupId, Index, Level, LogPosition, Mode, NodeId, Operation, ReadRequest, RequestError, Role, StalenessBasis,
};
use std::fmt;

/// A receipt that does not prove the requested guarantees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Violation {
    pub(crate) reason: ViolationReason,
    pub(crate) group: GroupId,
    /// The responding replica and its log position, if the receipt contains them.
    pub(crate) responder: Option<(NodeId, LogPosition)>,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.responder {
            Some((node, at)) => write!(f, "{}: {node} responded for group {} at entry {at}", self.reason, self.group),
            None => write!(f, "{}: response for group {}", self.reason, self.group),
        }
    }
}

/// Checks the receipts of a response against the request. A response to a coalesced request has one receipt per
/// operation.
pub(crate) fn check(table: &RoutingTable, request: &RoutedRequest, reply: &Reply) -> Result<(), Violation> {
    match reply {
        Reply::Answered(answered) => check_claims(table, request, 0, &Claims::from(&answered.receipt)),
        Reply::Passthrough { message, .. } => {
            let claims =
                receipt_of(message).and_then(Claims::read).map_err(|malformed| missing_receipt(request, &malformed))?;
            check_claims(table, request, 0, &claims)
        }
        Reply::PassthroughMany { messages, errors, .. } => check_coalesced(table, request, messages, errors),
    }
}

/// Checks the responses to a coalesced request. `errors` has the positions of the failed operations, in order.
fn check_coalesced(
    table: &RoutingTable,
    request: &RoutedRequest,
    messages: &[Bytes],
    errors: &[(usize, RequestError)],
) -> Result<(), Violation> {
    let mut failed_positions = errors.iter().map(|(position, _)| *position).peekable();
    let mut previous: Option<(&[u8], Claims)> = None;

    for (position, message) in messages.iter().enumerate() {
        let has_failed = failed_positions.next_if_eq(&position).is_some();
        if has_failed {
            continue;
        }

        // The receipts are usually identical. Coalesced gets also have equal options, so one check covers them.
        let receipt = receipt_of(message).map_err(|malformed| missing_receipt(request, &malformed))?;
        let claims = match previous {
            Some((bytes, claims)) if bytes == receipt => {
                if matches!(request.operation, Operation::Read(_)) {
                    continue;
                }
                claims
            }
            _ => Claims::read(receipt).map_err(|malformed| missing_receipt(request, &malformed))?,
        };
        previous = Some((receipt, claims));
        check_claims(table, request, position, &claims)?;
    }
    Ok(())
}

fn missing_receipt(request: &RoutedRequest, malformed: &Malformed) -> Violation {
    tracing::debug!(group = %request.group, %malformed, "a response has no valid receipt");
    Violation { reason: ViolationReason::Missing, group: request.group, responder: None }
}

/// Checks a receipt against the operation at `position` of a coalesced request. A single operation has position 0.
fn check_claims(
    table: &RoutingTable,
    request: &RoutedRequest,
    position: usize,
    claims: &Claims,
) -> Result<(), Violation> {
    let responder = Some((claims.replica, claims.position));
    check_operation(table, request, position, claims).map_err(|reason| Violation {
        reason,
        group: request.group,
        responder,
    })
}

/// The result of one rule.
type Verdict = Result<(), ViolationReason>;

fn require(condition: bool, otherwise: ViolationReason) -> Verdict {
    if condition { Ok(()) } else { Err(otherwise) }
}

fn check_operation(table: &RoutingTable, request: &RoutedRequest, position: usize, claims: &Claims) -> Verdict {
    require(claims.group == request.group, ViolationReason::Group)?;

    let is_leaderless = request.keyspace.is_leaderless();
    match &request.operation {
        Operation::Read(read) if is_leaderless => {
            check_with_options(table, request, claims, |options| check_leaderless_read(read, options, claims))
        }
        Operation::Write(writes) if is_leaderless => {
            let asked = writes.get(position).map_or(0, |write| write.quorum);
            check_with_options(table, request, claims, |options| check_quorum(claims, asked.max(options.write_quorum)))
        }
        Operation::Read(read) => check_read(read, request.keyspace.options.mode, claims),
        Operation::Write(writes) => {
            let seen = writes.get(position).and_then(|write| write.seen);
            require(!is_behind(claims.position, seen), ViolationReason::Session)?;
            check_with_options(table, request, claims, |options| check_write(options, claims))
        }
        Operation::Outcome { .. } => {
            check_with_options(table, request, claims, |options| check_write_level(options, claims))
        }
        Operation::Transaction(_) | Operation::Cut(_) => Ok(()),
    }
}

fn check_leaderless_read(read: &ReadRequest, options: &KeyspaceOptions, claims: &Claims) -> Verdict {
    require(satisfies(claims.achieved, read.level), ViolationReason::Level)?;

    let has_proof = match claims.achieved {
        Level::Linearizable => false,
        Level::Bounded(_) => is_proved(claims, None),
        Level::Session | Level::Eventual => true,
    };
    require(has_proof, ViolationReason::Proof)?;

    check_quorum(claims, read.quorum.max(options.read_quorum_at(claims.achieved)))
}

/// The responding replica need not be in the quorum, because it does not count while it takes over the data.
fn check_quorum(claims: &Claims, needed: u32) -> Verdict {
    require(claims.acknowledged_by.count() >= needed.max(1) as usize, ViolationReason::Acknowledgements)
}

fn check_read(read: &ReadRequest, mode: Mode, claims: &Claims) -> Verdict {
    require(satisfies(claims.achieved, read.level), ViolationReason::Level)?;
    let has_proof = match claims.basis {
        StalenessBasis::ReadLease => read.is_local && mode == Mode::Sync && claims.role == Role::Backup,
        _ => is_proved(claims, read.seen),
    };
    require(has_proof, ViolationReason::Proof)?;
    if matches!(claims.achieved, Level::Linearizable | Level::Session) {
        require(!is_behind(claims.position, read.seen), ViolationReason::Session)?;
    }
    Ok(())
}

/// Runs a check that depends on the options of the keyspace.
///
/// An operator can weaken the options while a request is in flight. If a receipt fails the check with the old options,
/// the router repeats the check with the current options. If the responding node has a newer map than this router, the
/// router does not know the current options and assumes the weakest possible ones.
fn check_with_options(
    table: &RoutingTable,
    request: &RoutedRequest,
    claims: &Claims,
    check: impl Fn(&KeyspaceOptions) -> Verdict,
) -> Verdict {
    let Err(reason) = check(&request.keyspace.options) else { return Ok(()) };

    let view = table.view();
    match view.map.keyspace(request.keyspace.id) {
        None => Err(reason),
        Some(_) if claims.map_version > view.map.version() => check(&KeyspaceOptions::of(Mode::Async, 1)),
        Some(current) => check(&current.options),
    }
}

fn check_write(options: &KeyspaceOptions, claims: &Claims) -> Verdict {
    check_write_level(options, claims)?;

    let needed = if options.mode.may_lose_writes() { 1 } else { options.min_in_sync as usize };
    let replicas = &claims.acknowledged_by;
    require(replicas.count() >= needed && replicas.contains(claims.replica), ViolationReason::Acknowledgements)
}

/// Checks the consistency level in the receipt of a write or of a write-outcome lookup.
fn check_write_level(options: &KeyspaceOptions, claims: &Claims) -> Verdict {
    require(satisfies(claims.achieved, options.mode.level_of_writes()), ViolationReason::Level)
}

/// Returns whether the achieved level guarantees everything that the wanted level does.
fn satisfies(achieved: Level, wanted: Level) -> bool {
    match (achieved, wanted) {
        (Level::Linearizable, _) | (_, Level::Eventual) | (Level::Session, Level::Session) => true,
        (Level::Bounded(bound), Level::Bounded(most)) => bound <= most,
        _ => false,
    }
}

/// Returns whether a read's receipt contains the proof that its level needs. If the session has not seen a log position
/// yet, a session read needs the same proof as a linearizable read.
fn is_proved(claims: &Claims, seen: Option<LogPosition>) -> bool {
    let by_primary =
        claims.role == Role::Primary && matches!(claims.basis, StalenessBasis::Lease | StalenessBasis::ConfirmingRound);
    match claims.achieved {
        Level::Linearizable => by_primary,
        Level::Session if seen.is_none() => by_primary,
        Level::Bounded(bound) => {
            claims.basis != StalenessBasis::None && claims.staleness.is_some_and(|behind| behind <= bound)
        }
        Level::Session | Level::Eventual => true,
    }
}

/// Returns whether `at` is behind the position that the session has seen. Neither index nor epoch ever decreases in a
/// log, so `at` is behind if its index or its epoch is lower.
fn is_behind(at: LogPosition, seen: Option<LogPosition>) -> bool {
    let seen = seen.filter(|seen| seen.index > Index::ZERO);
    seen.is_some_and(|seen| at.index < seen.index || at.epoch < seen.epoch)
}

#[cfg(test)]
mod tests;

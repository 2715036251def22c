//! Checks that the receipt of each response proves the requested guarantees. Otherwise the router withholds the
//! response.
//!
//! The check compares the receipt with the request and the keyspace's options:
//!
//! - the group,
//! - the consistency level and its proof,
//! - the position of the session or the snapshot,
//! - the replicas that acknowledged a write, or that answered a read of a `leaderless` group.
//!
//! After a violation, a read can be retried, whereas a write has an unknown outcome. `fulcrum-checker` checks the same
//! claims in recorded histories.
//!
//! A router cannot detect a false receipt that claims all requested guarantees. Some responses do not pass through this
//! check: those of transactions, of backup cuts, and of requests that tools send to nodes directly.

use crate::dispatch::RoutedRequest;
use crate::violation::ViolationReason;
use fulcrum_cluster::KeyspaceOptions;
use fulcrum_cluster::keyspace::MAX_REPLICATION_FACTOR;
use fulcrum_routing::RoutingTable;
use fulcrum_types::{
    Answer, Answered, CutOperation, GroupId, GroupPage, Index, Level, LogPosition, Mode, NodeId, NodeScan, Operation,
    Query, ReadRequest, Receipt, Role, ScanSource, StalenessBasis,
};

/// A receipt that does not prove the requested guarantees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}: {node} responded for group {group} at entry {at}", node = responder.0, at = responder.1)]
pub(crate) struct Violation {
    pub(crate) reason: ViolationReason,
    pub(crate) group: GroupId,
    /// The responding replica and its log position.
    pub(crate) responder: (NodeId, LogPosition),
}

/// Checks the receipt of a response against the request. Coalesced gets have equal options, so one check covers them.
/// Each coalesced write has its own session and quorum.
pub(crate) fn check(table: &RoutingTable, request: &RoutedRequest, reply: &Answered) -> Result<(), Violation> {
    if let (Operation::Scan(scan), Answer::Pages(pages)) = (&request.operation, &reply.answer) {
        return check_pages(table, request, scan, pages, &reply.receipt);
    }

    let check_at = |position| check_receipt(table, request, position, &reply.receipt);
    match &reply.answer {
        Answer::Written(results) if results.len() > 1 => {
            (0..results.len()).filter(|position| results[*position].is_ok()).try_for_each(check_at)
        }
        _ => check_at(0),
    }
}

/// Checks the receipt of each page of a node scan, like that of an ordinary read of its group.
fn check_pages(
    table: &RoutingTable,
    request: &RoutedRequest,
    scan: &NodeScan,
    pages: &[GroupPage],
    shared: &Receipt,
) -> Result<(), Violation> {
    let mut read = ReadRequest { quorum: scan.quorum, ..ReadRequest::new(scan.level, Query::Scan(scan.query.clone())) };
    // The pages have the order of the groups, so a repeated page finds no group.
    let mut groups = scan.groups.iter();
    for page in pages {
        let receipt = &page.receipt(shared);
        let verdict = match groups.find(|group| group.id == page.group).map(|group| &group.source) {
            None => Err(ViolationReason::Group),
            Some(ScanSource::Cut(_, cut)) => check_snapshot_read(cut.position, receipt),
            Some(ScanSource::Leaderless(_)) => {
                check_with_options(table, request, receipt, |options| check_leaderless_read(&read, options, receipt))
            }
            Some(ScanSource::Log(seen)) => {
                read.seen = *seen;
                check_read(&read, request.keyspace.options.mode, receipt)
            }
        };
        let responder = (receipt.replica, receipt.position());
        verdict.map_err(|reason| Violation { reason, group: page.group, responder })?;
    }
    Ok(())
}

/// Checks a receipt against the operation at `position` of a coalesced request. A single operation has position 0.
fn check_receipt(
    table: &RoutingTable,
    request: &RoutedRequest,
    position: usize,
    receipt: &Receipt,
) -> Result<(), Violation> {
    let responder = (receipt.replica, receipt.position());
    check_operation(table, request, position, receipt).map_err(|reason| Violation {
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

fn check_operation(table: &RoutingTable, request: &RoutedRequest, position: usize, receipt: &Receipt) -> Verdict {
    require(receipt.group == request.group, ViolationReason::Group)?;

    let is_leaderless = request.keyspace.is_leaderless();
    match &request.operation {
        Operation::Read(read) if is_leaderless => {
            check_with_options(table, request, receipt, |options| check_leaderless_read(read, options, receipt))
        }
        Operation::Write(writes) if is_leaderless => {
            let asked = writes.get(position).map_or(0, |write| write.quorum);
            check_with_options(table, request, receipt, |options| {
                check_quorum(receipt, asked.max(options.write_quorum))
            })
        }
        Operation::Read(read) => check_read(read, request.keyspace.options.mode, receipt),
        Operation::Write(writes) => {
            let seen = writes.get(position).and_then(|write| write.seen);
            require(!is_behind(receipt.position(), seen), ViolationReason::Session)?;
            check_with_options(table, request, receipt, |options| check_write(options, receipt))
        }
        Operation::Outcome { .. } => {
            check_with_options(table, request, receipt, |options| check_write_level(options, receipt))
        }
        // A response without pages proves nothing about the other groups.
        Operation::Scan(_) => Err(ViolationReason::Group),
        Operation::Cut(CutOperation::Read(read)) => check_snapshot_read(read.cut.position, receipt),
        Operation::Transaction(_) | Operation::Cut(CutOperation::Step(_)) => Ok(()),
    }
}

fn check_snapshot_read(cut: LogPosition, receipt: &Receipt) -> Verdict {
    require(receipt.achieved == Level::Snapshot, ViolationReason::Level)?;
    require(receipt.position() == cut, ViolationReason::Proof)
}

fn check_leaderless_read(read: &ReadRequest, options: &KeyspaceOptions, receipt: &Receipt) -> Verdict {
    require(satisfies(receipt.achieved, read.level), ViolationReason::Level)?;

    let has_proof = match receipt.achieved {
        Level::Linearizable | Level::Snapshot => false,
        Level::Bounded(_) => is_proved(receipt, None),
        Level::Session | Level::Eventual => true,
    };
    require(has_proof, ViolationReason::Proof)?;

    check_quorum(receipt, read.quorum.max(options.read_quorum_at(receipt.achieved)))
}

/// The responding replica need not be in the quorum, because it does not count while it takes over the data.
fn check_quorum(receipt: &Receipt, needed: u32) -> Verdict {
    require(count_distinct(&receipt.acknowledged_by) >= needed.max(1) as usize, ViolationReason::Acknowledgements)
}

/// A node that occurs twice counts once. The count ignores a list's excess over the largest group.
fn count_distinct(nodes: &[NodeId]) -> usize {
    let places = 0..nodes.len().min(MAX_REPLICATION_FACTOR as usize);
    places.filter(|place| !nodes[..*place].contains(&nodes[*place])).count()
}

fn check_read(read: &ReadRequest, mode: Mode, receipt: &Receipt) -> Verdict {
    require(satisfies(receipt.achieved, read.level), ViolationReason::Level)?;
    let has_proof = match receipt.basis {
        StalenessBasis::ReadLease => read.is_local && mode == Mode::Sync && receipt.role == Role::Backup,
        _ => is_proved(receipt, read.seen),
    };
    require(has_proof, ViolationReason::Proof)?;
    if matches!(receipt.achieved, Level::Linearizable | Level::Session) {
        require(!is_behind(receipt.position(), read.seen), ViolationReason::Session)?;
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
    receipt: &Receipt,
    check: impl Fn(&KeyspaceOptions) -> Verdict,
) -> Verdict {
    let Err(reason) = check(&request.keyspace.options) else { return Ok(()) };

    let view = table.view();
    match view.map.keyspace(request.keyspace.id) {
        None => Err(reason),
        Some(_) if receipt.map_version > view.map.version() => check(&KeyspaceOptions::of(Mode::Async, 1)),
        Some(current) => check(&current.options),
    }
}

fn check_write(options: &KeyspaceOptions, receipt: &Receipt) -> Verdict {
    check_write_level(options, receipt)?;

    let needed = if options.mode.may_lose_writes() { 1 } else { options.min_in_sync as usize };
    let replicas = &receipt.acknowledged_by;
    require(
        count_distinct(replicas) >= needed && replicas.contains(&receipt.replica),
        ViolationReason::Acknowledgements,
    )
}

/// Checks the consistency level in the receipt of a write or of a write-outcome lookup.
fn check_write_level(options: &KeyspaceOptions, receipt: &Receipt) -> Verdict {
    require(satisfies(receipt.achieved, options.mode.level_of_writes()), ViolationReason::Level)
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
fn is_proved(receipt: &Receipt, seen: Option<LogPosition>) -> bool {
    let by_primary = receipt.role == Role::Primary
        && matches!(receipt.basis, StalenessBasis::Lease | StalenessBasis::ConfirmingRound);
    match receipt.achieved {
        Level::Linearizable => by_primary,
        Level::Session if seen.is_none() => by_primary,
        Level::Bounded(bound) => {
            receipt.basis != StalenessBasis::None && receipt.staleness.is_some_and(|behind| behind <= bound)
        }
        Level::Session | Level::Eventual => true,
        Level::Snapshot => false,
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

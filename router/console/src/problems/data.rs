//! Problems of the data: lost writes, transactions that keep their locks, and changes without a backup.

use super::Severity::{Critical, Warning};
use super::{Problem, counted, names, rough_time};
use crate::model::Certificate;
use crate::view::View;
use fulcrum_types::GroupId;
use std::collections::BTreeSet;
use std::ops::Range;

/// How long a failover whose loss is unknown stays a problem, unless its old primary is down.
const UNKNOWN_SHOWN_MS: u64 = 15 * 60 * 1000;
/// Age from which a transaction in doubt is a warning.
pub const IN_DOUBT_WARNING_MS: u64 = 1_000;
/// Age from which it is critical.
const IN_DOUBT_CRITICAL_MS: u64 = 10_000;
/// Ages at which the newest restorable moment is a problem. After a day, the continuous backup counts as switched off.
const OLD_MOMENT_SECONDS: Range<u64> = 300..86_400;

/// For each keyspace: the lost writes that no operator has closed, and the failovers whose loss is unknown.
pub(super) fn losses(view: &View<'_>) -> Vec<Problem> {
    let mut problems = Vec::new();
    for keyspace in view.keyspaces.iter().filter(|keyspace| keyspace.lost > 0 || keyspace.lost_unknown) {
        let losses = view.certificates.iter().copied().filter(|loss| loss.keyspace == keyspace.name);
        let open: Vec<_> = losses.clone().filter(|loss| loss.acknowledged_lost > 0 && !loss.closed).collect();
        let unreported: Vec<_> = losses.filter(|loss| awaits_report(view, loss)).collect();
        problems.extend(lost_writes(&open));
        problems.extend(unknown_loss(&unreported));
    }
    problems
}

/// Whether the extent of a loss is unknown, and the old primary can still be expected to report it.
fn awaits_report(view: &View<'_>, loss: &Certificate) -> bool {
    let snapshot = view.snapshot;
    let is_recent = loss.at_ms.is_some_and(|at_ms| snapshot.time_ms.saturating_sub(at_ms) < UNKNOWN_SHOWN_MS);
    let is_old_primary_down = snapshot.nodes.iter().any(|node| loss.waits_for == Some(node.id) && !node.reachable);
    !loss.extent_known && (is_recent || is_old_primary_down)
}

/// One problem for the open losses of a keyspace. `None` if there are none.
fn lost_writes(certificates: &[&Certificate]) -> Option<Problem> {
    let newest = certificates.first()?;
    let lost = certificates.iter().map(|loss| loss.acknowledged_lost).sum();
    let what = format!("{} lost {} in a failover.", newest.keyspace, counted(lost, "acknowledged write"));
    let effect =
        "Reads no longer return the lost data. The command writes it again, except to keys that have changed since.";

    let problem = Problem::new("acknowledged-writes-lost", Critical, what, effect);
    let problem = about_certificates(problem, certificates);
    let groups: Vec<String> = problem.groups.iter().map(|group| GroupId(*group).to_string()).collect();
    Some(problem.command(format!("fulcrum failover replay {}", groups.join(" "))))
}

/// One problem for the failovers of a keyspace whose old primaries have not reported. `None` if there are none.
fn unknown_loss(certificates: &[&Certificate]) -> Option<Problem> {
    let what = format!("{} may have lost acknowledged writes.", certificates.first()?.keyspace);
    let old = names('n', certificates.iter().filter_map(|loss| loss.waits_for));
    let old = if old.is_empty() { "the old primary" } else { &old };
    let effect = format!("The number of lost writes is unknown until the cluster hears from {old} again.");
    let problem = Problem::new("loss-unknown", Warning, what, effect).runbook("acknowledged-writes-lost");
    Some(about_certificates(problem.command("fulcrum failover report"), certificates))
}

/// Names the keyspace and the groups of the certificates, which all belong to one keyspace.
fn about_certificates(mut problem: Problem, certificates: &[&Certificate]) -> Problem {
    let groups: BTreeSet<u64> = certificates.iter().map(|loss| loss.group).collect();
    problem.groups = groups.into_iter().collect();
    problem.about_keyspace(certificates.first().map_or("", |loss| &loss.keyspace))
}

/// One problem for all transactions that have been in doubt for a second or more.
pub(super) fn in_doubt(view: &View<'_>) -> Option<Problem> {
    // The list has one entry for each participant of a transaction.
    let entries: Vec<_> = view.in_doubt.iter().filter(|entry| entry.age_ms >= IN_DOUBT_WARNING_MS).collect();
    let oldest_ms = entries.iter().map(|entry| entry.age_ms).max()?;
    let transactions = entries.iter().map(|entry| &entry.id).collect::<BTreeSet<_>>().len();

    let what = match transactions {
        1 => format!("A transaction has been in doubt for {} s.", oldest_ms / 1000),
        more => format!("{more} transactions have been in doubt for up to {} s.", oldest_ms / 1000),
    };
    let keys = counted(entries.iter().map(|entry| u64::from(entry.locked_keys)).sum(), "locked key");
    let effect = format!("Writes to {keys} wait until each group learns whether its transaction committed.");
    let severity = if oldest_ms > IN_DOUBT_CRITICAL_MS { Critical } else { Warning };

    let mut groups = view.groups.clone();
    groups.retain(|group| entries.iter().any(|entry| entry.group == group.id));
    let problem = Problem::new("transaction-in-doubt", severity, what, effect);
    Some(problem.command("fulcrum txn list").about_groups(&groups))
}

/// A continuous backup that has stopped storing moments. It reports to one router at a time.
pub(super) fn old_moment(view: &View<'_>) -> Option<Problem> {
    let newest =
        view.snapshot.routers.iter().map(|router| router.restorable_seconds).filter(|seconds| *seconds > 0).max()?;
    let age = (view.snapshot.time_ms / 1000).saturating_sub(newest);
    let what = format!("The newest restorable moment is {} old.", rough_time(age));
    let effect = "No backup file has the later changes. Check `fulcrum backup create --follow`.";
    OLD_MOMENT_SECONDS.contains(&age).then(|| Problem::new("restorable-moment-too-old", Warning, what, effect))
}

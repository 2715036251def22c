//! Problems of the data: lost writes, and transactions that keep their locks.

use super::Severity::{Critical, Warning};
use super::{Problem, counted, names};
use crate::console::model::Certificate;
use crate::console::view::View;
use fulcrum_types::GroupId;
use std::collections::BTreeSet;

/// How long a failover whose loss is unknown stays a problem, unless its old primary is down.
const UNKNOWN_SHOWN_MS: u64 = 15 * 60 * 1000;
/// Age from which a transaction in doubt is a warning, and from which it is critical.
const IN_DOUBT_WARNING_MS: u64 = 1_000;
const IN_DOUBT_CRITICAL_MS: u64 = 10_000;

/// For each keyspace: the lost writes that no operator has closed, and the failovers whose loss is unknown.
pub(super) fn losses(view: &View<'_>) -> Vec<Problem> {
    let is_recent = |one: &Certificate| {
        let age_ms = one.at_ms.map(|at_ms| view.snapshot.time_ms.saturating_sub(at_ms));
        age_ms.is_some_and(|age_ms| age_ms < UNKNOWN_SHOWN_MS)
    };
    let is_down = |id: u64| view.snapshot.nodes.iter().any(|node| node.id == id && !node.reachable);
    let is_unknown = |one: &Certificate| !one.extent_known && (is_recent(one) || one.waits_for.is_some_and(is_down));
    let mut problems = Vec::new();
    for keyspace in view.keyspaces.iter().filter(|one| one.lost > 0 || one.lost_unknown) {
        let own = || view.certificates.iter().copied().filter(|one| one.keyspace == keyspace.name);
        let known: Vec<_> = own().filter(|one| one.acknowledged_lost > 0 && !one.closed).collect();
        let unreported: Vec<_> = own().filter(|one| is_unknown(one)).collect();
        problems.extend(lost(&known).into_iter().chain(unknown(&unreported)));
    }
    problems
}

fn lost(certificates: &[&Certificate]) -> Option<Problem> {
    let newest = certificates.first()?;
    let lost = certificates.iter().map(|one| one.acknowledged_lost).sum();
    let what = format!("{} lost {} in a failover.", newest.keyspace, counted(lost, "acknowledged write"));
    let effect =
        "Reads no longer return the lost data. The command writes it again, except to keys that have changed since.";
    let problem = Problem::new("acknowledged-writes-lost", Critical, what, effect);
    let problem = about(problem, certificates);
    let groups: Vec<String> = problem.groups.iter().map(|group| GroupId(*group).to_string()).collect();
    Some(problem.command(format!("fulcrum failover replay {}", groups.join(" "))))
}

fn unknown(certificates: &[&Certificate]) -> Option<Problem> {
    let what = format!("{} may have lost acknowledged writes.", certificates.first()?.keyspace);
    let old = names('n', certificates.iter().filter_map(|one| one.waits_for));
    let old = if old.is_empty() { "the old primary" } else { &old };
    let effect = format!("The number of lost writes is unknown until the cluster hears from {old} again.");
    let problem = Problem::new("loss-unknown", Warning, what, effect).runbook("acknowledged-writes-lost");
    Some(about(problem.command("fulcrum failover report"), certificates))
}

/// Names the keyspace and the groups of the certificates, which all belong to one keyspace.
fn about(mut problem: Problem, certificates: &[&Certificate]) -> Problem {
    let groups: BTreeSet<u64> = certificates.iter().map(|one| one.group).collect();
    problem.groups = groups.into_iter().collect();
    problem.about_keyspace(certificates.first().map_or("", |one| &one.keyspace))
}

pub(super) fn in_doubt(view: &View<'_>) -> Option<Problem> {
    let old = || view.in_doubt.iter().filter(|one| one.age_ms >= IN_DOUBT_WARNING_MS);
    let oldest_ms = old().map(|one| one.age_ms).max()?;
    let transactions = old().map(|one| &one.id).collect::<BTreeSet<_>>().len();
    let what = match transactions {
        1 => format!("A transaction has been in doubt for {} s.", oldest_ms / 1000),
        more => format!("{more} transactions have been in doubt for up to {} s.", oldest_ms / 1000),
    };
    let keys = counted(old().map(|one| u64::from(one.locked_keys)).sum(), "locked key");
    let effect = format!("Writes to {keys} wait until each group learns whether its transaction committed.");
    let severity = if oldest_ms > IN_DOUBT_CRITICAL_MS { Critical } else { Warning };
    let mut groups = view.groups.clone();
    groups.retain(|group| old().any(|one| one.group == group.id));
    let problem = Problem::new("transaction-in-doubt", severity, what, effect);
    Some(problem.command("fulcrum txn list").about_groups(&groups))
}

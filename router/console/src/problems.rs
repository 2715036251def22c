//! Derives the problems and the headline from a view.
//!
//! The conditions and runbooks are those of `deploy/prometheus/rules/alerts.yml`. An alert waits before it fires, but a
//! problem appears at once. `docs/reference/problems.md` names the problem of each alert and error.

mod data;
mod encryption;
mod groups;
mod machines;
mod processes;
mod requests;
mod space;

#[cfg(test)]
mod tests;

pub use data::IN_DOUBT_WARNING_MS;

use crate::model::Group;
use crate::view::View;
use fulcrum_api::wire::v1::status_response as wire;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// Number of groups or nodes that a sentence names.
const NAMED: usize = 4;

/// How bad a problem is, worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Severity {
    Critical,
    Warning,
    /// Only the headline has this severity.
    Ok,
}

impl Severity {
    fn name(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
            Self::Ok => "ok",
        }
    }
}

/// Something that is wrong, with its effect and the next step.
#[derive(Debug, Serialize)]
pub(crate) struct Problem {
    /// The kind of problem. It is unique together with `subject`.
    id: &'static str,
    /// Distinguishes problems of the same kind, for example by their node or keyspace.
    subject: String,
    severity: Severity,
    /// One sentence that says what is wrong.
    what: String,
    /// What this means for clients.
    effect: String,
    /// The command that an operator should run next.
    command: String,
    /// The name of the runbook that explains the problem.
    runbook: &'static str,
    /// Empty if the problem concerns the whole cluster.
    keyspaces: BTreeSet<String>,
    groups: Vec<u64>,
    nodes: Vec<u64>,
}

impl Problem {
    /// A problem whose runbook has the name `id`. Its command is `fulcrum status`.
    fn new(id: &'static str, severity: Severity, what: impl Into<String>, effect: impl Into<String>) -> Self {
        Self {
            id,
            subject: String::new(),
            severity,
            what: what.into(),
            effect: effect.into(),
            command: "fulcrum status".to_owned(),
            runbook: id,
            keyspaces: BTreeSet::new(),
            groups: Vec::new(),
            nodes: Vec::new(),
        }
    }

    fn command(mut self, command: impl Into<String>) -> Self {
        self.command = command.into();
        self
    }

    fn runbook(mut self, runbook: &'static str) -> Self {
        self.runbook = runbook;
        self
    }

    fn about_groups(mut self, groups: &[&Group]) -> Self {
        self.keyspaces = groups.iter().map(|group| group.keyspace.clone()).collect();
        self.groups = groups.iter().map(|group| group.id).collect();
        self
    }

    fn about_node(mut self, node: u64) -> Self {
        self.subject = format!("n{node}");
        self.nodes = vec![node];
        self
    }

    fn about_keyspace(mut self, keyspace: &str) -> Self {
        self.subject = keyspace.to_owned();
        self.keyspaces = [keyspace.to_owned()].into();
        self
    }
}

/// Returns all problems. Causes come before their symptoms, even if those are worse.
pub(crate) fn find(view: &View<'_>) -> Vec<Problem> {
    let mut problems = Vec::new();
    for mut layer in [causes(view), of_groups(view), of_data(view), of_router(view), risks(view)] {
        layer.sort_by_key(|problem| problem.severity);
        problems.append(&mut layer);
    }
    problems
}

/// Returns the problems of each keyspace that shares one of `problems` with another keyspace. They name and count only
/// its own groups, for the page's filter.
pub(crate) fn by_keyspace<'a>(view: &View<'_>, problems: &'a [Problem]) -> BTreeMap<&'a String, Vec<Problem>> {
    let shared = problems.iter().filter(|problem| problem.keyspaces.len() > 1);
    let names = BTreeSet::from_iter(shared.flat_map(|problem| &problem.keyspaces));
    names.into_iter().map(|name| (name, find(&View::of(view.snapshot, |other| other == name)))).collect()
}

/// The problems of the metadata store, of processes, and of disks and quotas. They explain those of the groups.
fn causes(view: &View<'_>) -> Vec<Problem> {
    let mut problems = processes::metadata(view);
    problems.extend(processes::etcd(view));
    problems.extend(processes::nodes(view));
    problems.extend(processes::silent_routers(view));
    problems.extend(machines::recent_faults(view));
    problems.extend(machines::wrong_clocks(view));
    problems.extend(space::full_disks(view));
    problems.extend(space::exceeded_quotas(view));
    problems.extend(space::disk_shortage(view));
    problems.extend(groups::damaged(view));
    problems.extend(groups::slow_replica(view));
    problems.extend(groups::on_probation(view));
    problems
}

fn of_groups(view: &View<'_>) -> Vec<Problem> {
    let mut problems = groups::unavailable(view);
    problems.extend(groups::under_replicated(view));
    problems.extend(groups::lagging(view));
    problems.extend(groups::repair_backlogs(view));
    problems.extend(groups::stuck_splits(view));
    problems
}

fn of_data(view: &View<'_>) -> Vec<Problem> {
    let mut problems = data::losses(view);
    problems.extend(data::in_doubt(view));
    problems.extend(data::old_moment(view));
    problems.extend(groups::short_history(view));
    problems
}

/// The problems that only the metrics of this router show, worst first.
pub(crate) fn of_router(view: &View<'_>) -> Vec<Problem> {
    let mut problems = processes::router(view);
    problems.extend(requests::by_keyspace(view));
    problems.sort_by_key(|problem| problem.severity);
    problems
}

/// The problems that have no effect on clients yet.
fn risks(view: &View<'_>) -> Vec<Problem> {
    let mut problems = processes::expiring_nodes(view);
    problems.extend(encryption::expiring_clients(view));
    problems.extend(encryption::transition(view));
    problems.extend(space::filling_disks(view));
    problems.extend(space::filling_quotas(view));
    problems.extend(groups::sharing_machine(view));
    problems.extend(groups::outside_zones(view));
    problems
}

/// The first line of the page: how many groups accept writes.
#[derive(Debug, Serialize)]
pub(crate) struct Headline {
    level: Severity,
    text: String,
    /// Whether the counts cover the whole cluster. The token limits them otherwise.
    sees_all: bool,
    groups: usize,
    writable: usize,
    replicas: usize,
    in_sync: usize,
}

/// Summarizes a view in one sentence. `problems` is the result of [`find`].
pub(crate) fn headline(view: &View<'_>, problems: &[Problem]) -> Headline {
    let groups = view.groups.len();
    let writable = view.groups.iter().filter(|group| group.writable).count();
    let lacks_replicas = view.groups.iter().any(|group| group.live_in_sync() < group.wanted);
    let redundancy = if lacks_replicas { ", with less redundancy" } else { "" };
    let rejecting = view.groups.iter().filter(|group| group.writable && group.rejects_data).count();

    let text = match (groups, groups - writable, rejecting) {
        (0, ..) if !view.snapshot.nodes.iter().any(|node| node.reachable) => "No shard-node answers".to_owned(),
        (0, ..) if !view.sees_all => "No keyspace that this token may read".to_owned(),
        (0, ..) => "No keyspace yet".to_owned(),
        (1, 0, 0) => format!("The only group accepts writes{redundancy}"),
        (1, 0, _) => "The only group rejects new data".to_owned(),
        (1, ..) => "The only group does not accept writes".to_owned(),
        (_, 0, 0) => format!("All {groups} groups accept writes{redundancy}"),
        (_, 0, 1) => format!("1 of {groups} groups rejects new data"),
        (_, 0, _) => format!("{rejecting} of {groups} groups reject new data"),
        (_, 1, 0) => format!("1 of {groups} groups does not accept writes"),
        (_, paused, 0) => format!("{paused} of {groups} groups do not accept writes"),
        (_, paused, _) => format!("{} of {groups} groups reject writes or new data", paused + rejecting),
    };

    Headline {
        level: problems.iter().map(|problem| problem.severity).min().unwrap_or(Severity::Ok),
        text,
        sees_all: view.sees_all,
        groups,
        writable,
        replicas: view.groups.iter().map(|group| group.replicas.len()).sum(),
        in_sync: view.groups.iter().map(|group| group.live_in_sync()).sum(),
    }
}

/// The headline and the problems, for a status response. `reported` has the problems of other routers.
pub(crate) fn verdict(view: &View<'_>, reported: Vec<wire::Problem>) -> wire::Verdict {
    let found = find(view);
    let Headline { mut level, text, .. } = headline(view, &found);
    let mut problems: Vec<wire::Problem> = found.into_iter().map(Into::into).collect();

    // All routers see the failing calls of a keyspace. One problem suffices.
    for other in reported {
        let is_same = |known: &wire::Problem| known.id == other.id && known.keyspace == other.keyspace;
        if other.keyspace.is_empty() || !problems.iter().any(is_same) {
            let is_critical = other.severity == Severity::Critical.name();
            level = level.min(if is_critical { Severity::Critical } else { Severity::Warning });
            problems.push(other);
        }
    }
    wire::Verdict { level: level.name().to_owned(), headline: text, problems }
}

impl From<Problem> for wire::Problem {
    fn from(mut problem: Problem) -> Self {
        Self {
            id: problem.id.to_owned(),
            severity: problem.severity.name().to_owned(),
            what: problem.what,
            effect: problem.effect,
            command: problem.command,
            runbook: problem.runbook.to_owned(),
            groups: problem.groups,
            keyspace: problem.keyspaces.pop_first().filter(|_| problem.keyspaces.is_empty()).unwrap_or_default(),
        }
    }
}

/// Names groups or nodes in a sentence: "g1", "g1 and g2", or "g1, g2, g3 and 9 more".
fn names(prefix: char, ids: impl IntoIterator<Item = u64>) -> String {
    listed(BTreeSet::from_iter(ids).iter().map(|id| format!("{prefix}{id}")).collect())
}

/// Joins names in a sentence, and counts those that exceed the limit.
fn listed(mut names: Vec<String>) -> String {
    // The count of the others takes the place of the last name.
    if names.len() > NAMED {
        let others = names.split_off(NAMED - 1);
        names.push(format!("{} more", others.len()));
    }

    match names.split_last() {
        Some((last, others)) if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => names.concat(),
    }
}

/// A number with its noun: "1 group", "2 groups".
fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// A time in its largest unit: "90 s", "5 minutes", "48 hours".
fn rough_time(seconds: u64) -> String {
    match seconds {
        ..120 => format!("{seconds} s"),
        120..7_200 => counted(seconds.div_ceil(30) / 2, "minute"),
        7_200..259_200 => counted(seconds.div_ceil(1_800) / 2, "hour"),
        _ => counted(seconds.div_ceil(43_200) / 2, "day"),
    }
}

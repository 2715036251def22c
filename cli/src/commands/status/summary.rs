//! `fulcrum status` without `-v`: at most 100 columns, and a limited number of lines for a cluster of any size.
//!
//! Each table begins with the rows that need attention, so that its limit omits healthy rows first.

use super::{
    absent_replicas, columns, data_on_node, failover_section, group_state, hot_slots, is_healthy, live_members,
    metadata_problems, node_state, omitted, placement_section, routers, section, survival, verdict, zone_name,
};
use crate::commands::keyspace::scale;
use crate::commands::upgrade;
use crate::ids::group_names;
use crate::render::{Paint, Table, bytes, count, names, number_of, shorten, visible, wrap};
use fulcrum_api::wire::types::mode;
use fulcrum_client::v1::GroupState;
use fulcrum_client::{ClusterStatus, GroupStatus, NodeStatus};
use fulcrum_types::{DataSize, GroupId, Mode};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Limit of the nodes, of the routers and of the keyspaces.
const ROWS_MAX: usize = 20;
const PROBLEMS_PER_KIND: usize = 3;
/// Limit of the groups, of the hot slots and of the lines in a note.
const FINDINGS_MAX: usize = 10;
/// Number of groups or keyspaces that a line of a note names.
const NAMES_MAX: usize = 6;

/// How much attention a group needs, most first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    Unavailable,
    RejectsData,
    Degraded,
    Ok,
}

type RatedGroup<'a> = (Health, &'a GroupStatus);

/// Formats the verdict and the short tables.
pub(super) fn render(status: &ClusterStatus, paint: Paint) -> String {
    let paint = paint.fitting(columns(paint));
    let groups = rated_groups(status);
    let sections = [
        verdict::render(status, paint, PROBLEMS_PER_KIND),
        limited(node_table(status, paint), ROWS_MAX, paint),
        note(&node_problems(status, paint), paint),
        limited(routers::table(status, paint), ROWS_MAX, paint),
        limited(keyspace_table(&groups, paint), ROWS_MAX, paint),
        note(&survival::render(status, paint, NAMES_MAX), paint),
        limited(super::quotas::table(status, paint), ROWS_MAX, paint),
        limited(group_table(&groups, status, paint), FINDINGS_MAX, paint),
        limited(hot_slots::key_table(status), FINDINGS_MAX, paint),
        section(&routers::client_table(status), paint),
        note(&remarks(status, paint), paint),
        paint.dim(&format!("\ncluster {}; -v shows all groups", status.cluster_id)),
    ];
    // Wrapping keeps a long word whole.
    sections.concat().lines().map(|line| shorten(line, columns(paint)) + "\n").collect()
}

fn limited(mut table: Table, rows: usize, paint: Paint) -> String {
    let others = table.truncate(rows);
    section(&table, paint) + &omitted(others, paint)
}

/// Wraps the first lines of a text, after an empty line. An empty text is omitted.
fn note(text: &str, paint: Paint) -> String {
    let mut lines = text.lines().filter(|line| !line.is_empty());
    let shown: String = lines.by_ref().take(FINDINGS_MAX).map(|line| wrap(line, columns(paint), 4) + "\n").collect();
    if shown.is_empty() { shown } else { format!("\n{shown}{}", omitted(lines.count(), paint)) }
}

fn few_group_names(ids: &[u64]) -> String {
    match ids.split_at_checked(NAMES_MAX) {
        Some((named, others)) if !others.is_empty() => format!("{} and {} more", group_names(named), others.len()),
        _ => group_names(ids),
    }
}

/// The details of the metadata store, and the changes in progress.
fn remarks(status: &ClusterStatus, paint: Paint) -> String {
    let mut parts: Vec<String> = metadata_problems(status).iter().map(|problem| paint.red(problem)).collect();
    parts.push(failover_section(status, paint, few_group_names));
    parts.extend(upgrade::next_steps(status, paint, few_group_names));
    parts.push(scale::render(status));
    if status.groups.is_empty() {
        parts.push("no groups; create a keyspace with `fulcrum keyspace create NAME`".to_owned());
    } else if status.placement.is_some() {
        parts.push(placement_section(status, paint, few_group_names));
    }
    parts.join("\n")
}

fn node_table(status: &ClusterStatus, paint: Paint) -> Table {
    let mut table =
        Table::new(&["node", "address", "zone"]).right(&["primaries", "replicas", "data", "free disk"]).whole("state");
    let mut nodes = Vec::from_iter(&status.nodes);
    nodes.sort_by_cached_key(|node| (node.reachable, is_healthy(node, status)));
    for node in nodes {
        let if_reachable = |text: String| if node.reachable { text } else { "?".to_owned() };
        let state = match node {
            NodeStatus { reachable: false, .. } => paint.red("unreachable"),
            NodeStatus { peer_problem: Some(_), .. } => paint.red("isolated"),
            NodeStatus { draining: true, .. } => paint.yellow("draining"),
            _ if is_healthy(node, status) => paint.green("up"),
            _ => paint.yellow("degraded"),
        };
        table.row([
            format!("n{}", node.id),
            visible(node.address.as_bytes()),
            zone_name(&node.zone),
            if_reachable(node.primaries.to_string()),
            if_reachable(node.replicas.to_string()),
            if_reachable(bytes(data_on_node(status, node.id).bytes)),
            node.disk.map_or("?".to_owned(), |disk| bytes(disk.free_bytes)),
            state,
        ]);
    }
    table
}

/// The reasons for the states of the nodes. Nodes with the same reason share a line.
fn node_problems(status: &ClusterStatus, paint: Paint) -> String {
    let mut nodes: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for node in status.nodes.iter().filter(|node| !is_healthy(node, status)) {
        nodes.entry(visible(node_state(node, status, Paint::plain()).as_bytes())).or_default().push(node.id);
    }
    let lines: Vec<_> =
        nodes.iter().map(|(state, nodes)| format!("{}: {state}", paint.bold(&names('n', nodes)))).collect();
    lines.join("\n")
}

/// Returns all groups, worst first.
fn rated_groups(status: &ClusterStatus) -> Vec<RatedGroup<'_>> {
    let problems = status.verdict.iter().flat_map(|verdict| &verdict.problems);
    let named: BTreeSet<&u64> = problems.flat_map(|problem| &problem.groups).collect();
    let health = |group: &GroupStatus| match group.state() {
        GroupState::Ok if !named.contains(&group.id) && absent_replicas(group, status).is_empty() => Health::Ok,
        GroupState::Ok if verdict::rejects_data(status, group.id) => Health::RejectsData,
        GroupState::Ok => Health::Degraded,
        _ => Health::Unavailable,
    };
    let mut groups: Vec<_> = status.groups.iter().map(|group| (health(group), group)).collect();
    groups.sort_by_cached_key(|(health, group)| (*health, live_members(group).len()));
    groups
}

/// Table of the keyspaces. Among equally healthy ones, the busiest comes first.
fn keyspace_table(groups: &[RatedGroup<'_>], paint: Paint) -> Table {
    let mut by_name: BTreeMap<&str, Vec<RatedGroup<'_>>> = BTreeMap::new();
    for &(health, group) in groups {
        by_name.entry(&group.keyspace).or_default().push((health, group));
    }
    let requests = |groups: &[RatedGroup<'_>]| {
        groups.iter().map(|(_, group)| group.traffic().total.requests).fold(0, u64::saturating_add)
    };
    let mut keyspaces = Vec::from_iter(by_name.into_values());
    keyspaces.sort_by_cached_key(|groups| (groups[0].0, Reverse(requests(groups))));

    let mut table = Table::new(&["keyspace", "mode"]).right(&["groups", "keys", "data", "requests/s"]).whole("state");
    for groups in keyspaces {
        let (worst, first) = groups[0];
        let affected = number_of(groups.iter().filter(|(health, _)| *health == worst).count() as u64, "group");
        let data: DataSize = groups.iter().map(|(_, group)| group.data()).sum();
        // A partial sum would look like lost data.
        let is_known = groups.iter().all(|(_, group)| group.replicas.iter().any(|replica| replica.reachable));
        let if_known = |text: String| if is_known { text } else { "?".to_owned() };
        table.row([
            first.keyspace.clone(),
            mode(first.mode).map_or("?", Mode::name).to_owned(),
            count(groups.len() as u64),
            if_known(count(data.keys)),
            if_known(bytes(data.bytes)),
            count(requests(&groups)),
            match worst {
                Health::Unavailable => paint.red(&format!("no writes in {affected}")),
                Health::RejectsData => paint.red(&format!("no new data in {affected}")),
                Health::Degraded => paint.yellow(&format!("{affected} degraded")),
                Health::Ok => paint.green("ok"),
            },
        ]);
    }
    table
}

/// Table of the groups that need attention.
fn group_table(groups: &[RatedGroup<'_>], status: &ClusterStatus, paint: Paint) -> Table {
    let mut table = Table::new(&["group", "keyspace", "primary", "in sync", "state"]);
    for (health, group) in groups.iter().filter(|(health, _)| *health != Health::Ok) {
        let reason = reason(group, status);
        let live = live_members(group);
        table.row([
            GroupId(group.id).to_string(),
            group.keyspace.clone(),
            group.primary.filter(|_| group.ready).map_or("-".to_owned(), |node| format!("n{node}")),
            if live.is_empty() { "-".to_owned() } else { names('n', &live) },
            if *health < Health::Degraded { paint.red(&reason) } else { paint.yellow(&reason) },
        ]);
    }
    table
}

/// Says why a group needs attention. The advice after a semicolon is left to the verdict.
fn reason(group: &GroupStatus, status: &ClusterStatus) -> String {
    let state = group_state(group, status, Paint::plain());
    let mut problems = status.verdict.iter().flat_map(|verdict| &verdict.problems);
    match problems.find(|problem| state == "ok" && problem.groups.contains(&group.id)) {
        Some(problem) => problem.id.replace('-', " "),
        None => state.split(';').next().unwrap_or_default().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::COLUMNS_MAX;
    use super::super::tests::sample;
    use super::*;
    use crate::render::width;
    use fulcrum_client::v1::status_response::{Client, Clients, HotKey, Problem, Router, Verdict};
    use fulcrum_types::{Rate, Slot, Traffic};

    /// n3 and a router are down. g1 is degraded and has a hot slot, and g2 is healthy.
    fn incident() -> ClusterStatus {
        let mut status = sample();
        status.groups.push(GroupStatus { id: 2, ..status.groups[0].clone() });
        status.groups[1].replicas.pop();
        let rate = Rate { requests: 800, bytes: 900 };
        status.groups[0].replicas[0].traffic = Some((&Traffic::new(rate, [(Slot(7), rate)])).into());
        let key = HotKey {
            keyspace: "users".into(),
            slot: 7,
            key: "a\n".into(),
            is_truncated: false,
            requests_per_second: 600,
        };
        let problem = Problem {
            severity: "critical".into(),
            what: "n3 does not answer.".into(),
            command: "fulcrum status".into(),
            runbook: "process-down".into(),
            ..Problem::default()
        };
        let router = |address: &str| Router { address: address.into(), host: "m".into(), ..Router::default() };
        let tokens = vec![Client { name: "shop".into(), requests_per_second: 400 }];
        ClusterStatus {
            verdict: Some(Verdict { level: "critical".into(), headline: "Headline".into(), problems: vec![problem] }),
            routers: vec![
                Router { requests_per_second: Some(800), ..router("a:1") },
                Router { silent_ms: Some(20_000), ..router("b:1") },
            ],
            clients: Some(Clients { tokens, addresses: Vec::new() }),
            hot_keys: vec![key],
            ..status
        }
    }

    #[test]
    fn the_summary_begins_with_the_verdict_and_omits_healthy_groups() {
        let shown = render(&incident(), Paint::plain());
        let words = shown.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(words.starts_with("CRITICAL: Headline critical n3 does not answer. See docs/runbooks/"), "{shown}");
        for part in [
            "n3: unreachable: refused",
            "b:1 m - - silent for 20",
            "users sync 2 2,400 6.0 MiB 800 1 group degraded",
            "g1 users n1 n1 n2 n3 unreachable",
            r#"7 in g1 users 800 900 B b"a\n" 75 %"#,
            "token shop 400 50 %",
        ] {
            assert!(words.contains(part), "{part} is missing in\n{shown}");
        }
        assert!(!shown.contains("g2"), "{shown}");
    }

    #[test]
    fn the_tables_show_a_group_above_its_quota_as_rejecting_data() {
        let mut status = incident();
        let problem = Problem { id: "quota-exceeded".into(), groups: vec![2], ..Problem::default() };
        status.verdict.as_mut().unwrap().problems.push(problem);
        let shown = render(&status, Paint::plain());
        assert!(shown.contains("no new data in 1 group") && shown.contains("rejects new data"), "{shown}");
    }

    #[test]
    fn many_dead_nodes_hide_no_other_problem_and_leave_sizes_unknown() {
        let mut status = incident();
        let problems = &mut status.verdict.as_mut().unwrap().problems;
        problems.resize(30, problems[0].clone());
        problems.push(Problem { id: "other".into(), what: "No etcd.".into(), ..Problem::default() });
        status.groups[0].replicas.iter_mut().for_each(|replica| replica.reachable = false);
        let shown = render(&status, Paint::plain()).split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(["No etcd.", "and 27 more", "users sync 2 ? ?"].iter().all(|part| shown.contains(part)), "{shown}");
    }

    #[test]
    fn a_large_cluster_with_long_names_stays_short_and_shows_its_worst_group() {
        let mut status = incident();
        let long = "x".repeat(60);
        let group = |id| GroupStatus { id, keyspace: format!("{id}{long}"), ..status.groups[0].clone() };
        status.groups = (1..=1000).map(group).collect();
        status.groups[999].ready = false;
        status.groups[999].set_state(GroupState::NoPrimary);
        status.placement.as_mut().unwrap().under_replicated = (1..=1000).collect();
        status.nodes[1] = NodeStatus {
            id: 3,
            address: long.clone(),
            zone: long.clone(),
            error: Some(long.repeat(3)),
            ..NodeStatus::default()
        };

        let shown = render(&status, Paint::plain());
        assert!(shown.lines().count() < 90 && shown.lines().all(|line| width(line) <= COLUMNS_MAX), "{shown}");
        for part in ["?  unreachable\n", "no writes in 1 group\n", "─\ng1000 ", "no serving primary\n", "and 990 more"]
        {
            assert!(shown.contains(part), "{part} is missing in\n{shown}");
        }
    }
}

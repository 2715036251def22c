//! `fulcrum status`: shows the router's verdict, and then a summary or, with `-v`, the full tables of this file.
//!
//! The full text has these sections, in order: problems of metadata and failovers, nodes, machines, routers, keyspaces,
//! groups, change histories, uses of the disks, hot slots, clients, placement, running scales, and releases. Red marks
//! what needs an operator, and yellow what is degraded.

mod disk_use;
mod history;
mod hot_slots;
mod quotas;
mod routers;
mod summary;
mod survival;
mod verdict;

#[cfg(test)]
mod tests;

use super::failover_risks::{self, Risk};
use super::keyspace::{moves, scale};
use super::{node, upgrade};
use crate::args::StatusArgs;
use crate::context::{CommandResult, Context};
use crate::exit::{CheckResult, CliError, Exit, OrFail};
use crate::ids::group_names;
use crate::render::{Paint, Table, bytes, count, names, number_of, percent, span, visible};
use crate::timers::LONG_SILENCE_MS;
use fulcrum_api::wire::types::mode;
use fulcrum_client::v1::status_response::UnreadableKeyspace;
use fulcrum_client::v1::{self, GroupState, Role};
use fulcrum_client::{ClusterStatus, GroupStatus, NodeStatus, ReplicaStatus};
use fulcrum_types::{DataSize, GroupId, Mode};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

/// Minimum share of free disk space. Nodes below it are shown in red. The alert `FulcrumDiskAlmostFull` uses the same
/// limit.
const FREE_DISK_MIN: f64 = 0.15;
const COLUMNS_MAX: usize = 100;

/// Formats a list of groups, whole or shortened.
type GroupNames = fn(&[u64]) -> String;

/// Shows the cluster status.
pub(crate) async fn run(context: &Context, args: &StatusArgs) -> CommandResult {
    match show(context, args.keyspace.as_deref()).await {
        Ok(result) if args.check => Ok(Exit::Check(result)),
        Err(failure) if args.check => Err(CliError { exit: Exit::Check(CheckResult::Unknown), ..failure }),
        shown => shown.map(|_| Exit::Ok),
    }
}

/// Prints the status, and returns its verdict.
async fn show(context: &Context, keyspace: Option<&str>) -> Result<CheckResult, CliError> {
    let admin = context.admin().await?;
    let status = admin.status_with_verdict(keyspace).await.or_fail("cannot show the status")?;
    let paint = context.paint;
    let text = if context.global.verbose > 0 {
        let verdict = verdict::render(&status, paint, usize::MAX);
        verdict + "\n" + &render(&status, paint) + &scale::render(&status) + &upgrade::render(&status, paint)
    } else {
        summary::render(&status, paint)
    };
    context.show(as_json(&status), text)?;
    Ok(verdict::result(&status))
}

/// Formats the sections from the problems to placement.
fn render(status: &ClusterStatus, paint: Paint) -> String {
    let mut text = format!("cluster {}, map m{}\n\n", status.cluster_id, status.map_version);

    // Problems of the metadata store come first, because they affect the whole cluster.
    for problem in metadata_problems(status) {
        text.push_str(&paint.red(&problem));
        text.push_str("\n\n");
    }

    text.push_str(&failover_section(status, paint, group_names));

    // The servers.
    text.push_str(&node_table(status, paint));
    text.push_str(&machine_table(status, paint));
    text.push_str(&section(&routers::table(status, paint), paint));
    if status.groups.is_empty() {
        return text + "\nno groups; create a keyspace with `fulcrum keyspace create NAME`\n";
    }

    // The data.
    text.push_str(&keyspace_table(status, paint));
    text.push_str(&survival::render(status, paint, usize::MAX));
    text.push_str(&section(&quotas::table(status, paint), paint));
    text.push_str(&group_table(status, paint));
    text.push_str(&history::render(status, paint));
    text.push_str(&disk_use::render(status, paint));
    text.push_str(&hot_slots::render(status, paint));
    text.push_str(&section(&hot_slots::key_table(status), paint));
    text.push_str(&section(&routers::client_table(status), paint));
    text.push_str(&placement_section(status, paint, group_names));
    text
}

/// Describes a rollback, a lack of space and unreadable keyspaces.
fn metadata_problems(status: &ClusterStatus) -> Vec<String> {
    let unreadable = status.unreadable_keyspaces.iter().map(|UnreadableKeyspace { name, reason }| {
        format!("keyspace {name} is unreadable: {reason}; repair that key, or run `fulcrum keyspace drop {name}`")
    });
    status.metadata_rollback.clone().into_iter().chain(metadata_space_warning(status)).chain(unreadable).collect()
}

/// Returns a warning if etcd is more than half full. The alert `FulcrumMetadataFillsUp` uses the same limit.
fn metadata_space_warning(status: &ClusterStatus) -> Option<String> {
    let space = status.metadata_space?;
    if space.free_bytes >= space.size_bytes / 2 {
        return None;
    }

    Some(format!(
        "etcd has used {} of {}, and a full etcd blocks failovers; compact and defragment it (see \
         docs/runbooks/metadata-fills-up.md)",
        bytes(space.size_bytes - space.free_bytes),
        bytes(space.size_bytes)
    ))
}

/// Lists the silent members of etcd, and the groups that may not survive the loss of their primary.
fn failover_section(status: &ClusterStatus, paint: Paint, group_names: GroupNames) -> String {
    let mut lines = Vec::new();
    for member in status.metadata_members.iter().filter(|member| member.reachable == Some(false)) {
        lines.push(paint.yellow(&format!("etcd member {} ({}) is not responding", member.name, member.peer_url)));
    }

    let mut groups_at_risk: BTreeMap<Risk, Vec<u64>> = BTreeMap::new();
    for group in &status.groups {
        if let Some(risk) = failover_risk(status, group) {
            groups_at_risk.entry(risk).or_default().push(group.id);
        }
    }
    for (risk, groups) in groups_at_risk {
        lines.push(paint.red(&format!(
            "{} may not fail over, because {risk}; {}",
            group_names(&groups),
            risk.remedy()
        )));
    }

    if lines.is_empty() { String::new() } else { format!("{}\n\n", lines.join("\n")) }
}

/// Returns what could prevent the replacement of a serving primary.
fn failover_risk(status: &ClusterStatus, group: &GroupStatus) -> Option<Risk> {
    if !group.ready {
        return None;
    }
    failover_risks::without_nodes(status, group, &[group.primary?])
}

fn node_table(status: &ClusterStatus, paint: Paint) -> String {
    let mut table = Table::new(&["node", "address", "zone"])
        .right(&["primaries", "replicas", "data", "free disk"])
        .left(&["state"]);

    for node in &status.nodes {
        let if_reachable = |text: String| if node.reachable { text } else { "?".to_owned() };
        table.row([
            format!("n{}", node.id),
            visible(node.address.as_bytes()),
            zone_name(&node.zone),
            if_reachable(node.primaries.to_string()),
            if_reachable(node.replicas.to_string()),
            if_reachable(bytes(data_on_node(status, node.id).bytes)),
            free_disk(node, paint),
            node_state(node, status, paint),
        ]);
    }
    table.render(paint)
}

fn zone_name(zone: &str) -> String {
    if zone.is_empty() { "-".to_owned() } else { visible(zone.as_bytes()) }
}

/// Table of the machines with their nodes. Empty if no node names its machine.
fn machine_table(status: &ClusterStatus, paint: Paint) -> String {
    let mut machines: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for node in &status.nodes {
        if let Some(machine) = &node.machine {
            machines.entry(machine).or_default().push(node.id);
        }
    }

    let mut table = Table::new(&["machine", "nodes"]);
    for (machine, nodes) in machines {
        table.row([visible(machine.as_bytes()), names('n', &nodes)]);
    }
    section(&table, paint)
}

/// Formats a table after an empty line. A table without rows is omitted.
fn section(table: &Table, paint: Paint) -> String {
    if table.is_empty() { String::new() } else { format!("\n{}", table.render(paint)) }
}

/// The width of the text, also in a pipe.
fn columns(paint: Paint) -> usize {
    paint.columns().unwrap_or(COLUMNS_MAX).min(COLUMNS_MAX)
}

/// The line after a shortened list. Empty if the list is whole.
fn omitted(number: usize, paint: Paint) -> String {
    if number == 0 { String::new() } else { paint.dim(&format!("and {} more", count(number as u64))) + "\n" }
}

/// Total data size of a node's replicas. Includes only keyspaces that the caller may see.
fn data_on_node(status: &ClusterStatus, node: u64) -> DataSize {
    let replicas = status.groups.iter().flat_map(|group| &group.replicas);
    replicas.filter(|replica| replica.node == node).map(ReplicaStatus::data).sum()
}

/// The cell with the free disk space and its share, or `?` if the node did not report it.
fn free_disk(node: &NodeStatus, paint: Paint) -> String {
    let Some(disk) = &node.disk else {
        return "?".to_owned();
    };
    let share = disk.free_bytes as f64 / disk.size_bytes.max(1) as f64;
    let text = format!("{} ({})", bytes(disk.free_bytes), percent(share));
    if share < FREE_DISK_MIN { paint.red(&text) } else { text }
}

/// Table of keyspaces with their number of groups and data size.
fn keyspace_table(status: &ClusterStatus, paint: Paint) -> String {
    let mut table = Table::new(&["keyspace"]).right(&["groups", "keys", "data"]);
    for (name, KeyspaceTotals { groups, data }) in by_keyspace(status) {
        table.row([name.to_owned(), groups.to_string(), count(data.keys), bytes(data.bytes)]);
    }
    section(&table, paint)
}

/// The sums over the groups of a keyspace.
#[derive(Default)]
struct KeyspaceTotals {
    groups: usize,
    /// Size of one copy of the data.
    data: DataSize,
}

fn by_keyspace(status: &ClusterStatus) -> BTreeMap<&str, KeyspaceTotals> {
    let mut keyspaces: BTreeMap<&str, KeyspaceTotals> = BTreeMap::new();
    for group in &status.groups {
        let totals = keyspaces.entry(&group.keyspace).or_default();
        totals.data = totals.data + group.data();
        totals.groups += 1;
    }
    keyspaces
}

/// The last cell of a node's row: red if the node is unreachable or isolated, and yellow if it is degraded.
fn node_state(node: &NodeStatus, status: &ClusterStatus, paint: Paint) -> String {
    if let Some(why) = &node.peer_problem {
        let state = if node.reachable { "isolated" } else { "unreachable" };
        return paint.red(&format!("{state}: {why}; gets no replicas and no primaries"));
    }
    if let Some(why) = &node.error {
        return paint.red(&format!("unreachable: {why}"));
    }

    let remarks = node_remarks(node, status);
    if remarks.is_empty() { paint.green("up") } else { paint.yellow(&format!("up, {}", remarks.join(", "))) }
}

fn is_healthy(node: &NodeStatus, status: &ClusterStatus) -> bool {
    node.peer_problem.is_none() && node.error.is_none() && node_remarks(node, status).is_empty()
}

/// Lists the problems of a reachable node. Its optional fields are `None` if their state is unknown.
fn node_remarks(node: &NodeStatus, status: &ClusterStatus) -> Vec<String> {
    let mut remarks = Vec::new();
    if node.draining {
        remarks.push("draining".to_owned());
    }
    if node.disk_full {
        remarks.push("disk full: takes no new data".to_owned());
    }
    if node.disk_healthy == Some(false) {
        remarks.push("disk stalled or failing".to_owned());
    }
    remarks.extend(node.metadata_problem.clone());
    if node.leased == Some(false) {
        remarks.push("no lease in the metadata store".to_owned());
    }
    if node.map_version < status.map_version {
        remarks.push(match node.map_version {
            0 => "no cluster map".to_owned(),
            version => format!("old cluster map m{version}"),
        });
    }
    remarks
}

/// Lists under-replicated groups, rebuilds, drains, moves and groups that could use more zones. Empty if there is nothing to
/// report.
fn placement_section(status: &ClusterStatus, paint: Paint, group_names: GroupNames) -> String {
    let Some(placement) = &status.placement else {
        return paint.yellow("\nthe metadata store is not responding; cannot list under-replicated groups\n");
    };

    // Replicas that are missing or moving.
    let mut lines = Vec::new();
    if !placement.under_replicated.is_empty() {
        let groups = group_names(&placement.under_replicated);
        lines.push(paint.yellow(&format!("under-replicated: {groups}")));
    }
    for rebuild in &placement.rebuilds {
        lines.push(format!("{} is being rebuilt on n{}", GroupId(rebuild.group), rebuild.node));
    }
    lines.extend(placement.draining.iter().map(node::progress));
    lines.extend(moves::listed(status).map(moves::line));

    if placement.needs_disks() {
        lines.push(paint.red("the cluster needs more disks: start more nodes, or enlarge the disks"));
    }
    if !placement.overfull_nodes.is_empty() {
        lines.push(format!("  above 80 %, with no room elsewhere: {}", names('n', &placement.overfull_nodes)));
    }
    if !placement.groups_without_room.is_empty() {
        lines.push(format!("  no room for a new replica: {}", group_names(&placement.groups_without_room)));
    }

    // Replicas and primaries that are badly placed.
    if placement.zones > 0 && placement.zones < placement.wanted {
        let zones = number_of(placement.zones.into(), "zone");
        let wanted = number_of(placement.wanted.into(), "replica");
        lines.push(format!("only {zones} for {wanted}: some replicas of a group share a zone"));
    }
    if !placement.sharing_machine.is_empty() {
        lines.push(paint.red(&format!("replicas share a machine: {}", group_names(&placement.sharing_machine))));
    }
    if !placement.narrow.is_empty() {
        lines.push(format!("could use more zones: {}", group_names(&placement.narrow)));
    }
    if !placement.outside_primary_zone.is_empty() {
        let outside = group_names(&placement.outside_primary_zone);
        lines.push(paint.yellow(&format!("primary outside its primary_zone: {outside}")));
    }

    if placement.acting.is_none() {
        lines.push(paint.yellow("placement is not active on any node"));
    }
    if lines.is_empty() { String::new() } else { format!("\n{}\n", lines.join("\n")) }
}

fn group_table(status: &ClusterStatus, paint: Paint) -> String {
    let mut table = Table::new(&["group", "keyspace", "mode"])
        .right(&["slots", "keys", "data", "epoch"])
        .left(&["primary", "in sync"])
        .right(&["commit"])
        .left(&["worst lag", "state"]);

    for group in &status.groups {
        let commit = group.replicas.iter().map(|replica| replica.commit_index).max();
        // A leaderless group has no epoch, primary or log.
        let if_ordered = |text: String| if group.is_leaderless() { "-".to_owned() } else { text };
        table.row([
            GroupId(group.id).to_string(),
            group.keyspace.clone(),
            mode(group.mode).map_or("?", Mode::name).to_owned(),
            group.slots.to_string(),
            count(group.data().keys),
            bytes(group.data().bytes),
            if_ordered(group.epoch.to_string()),
            if_ordered(group.primary.map_or("none".to_owned(), |node| format!("n{node}"))),
            names('n', &shown_in_sync(group)),
            if_ordered(commit.unwrap_or(0).to_string()),
            worst_lag(group),
            group_state(group, status, paint),
        ]);
    }
    section(&table, paint)
}

/// The members that answer. `sync` and `async` groups show all members, because only those can take over.
fn shown_in_sync(group: &GroupStatus) -> Vec<u64> {
    if matches!(group.mode(), v1::Mode::Sync | v1::Mode::Async) { group.in_sync.clone() } else { live_members(group) }
}

/// The members that answer the router and their primary.
fn live_members(group: &GroupStatus) -> Vec<u64> {
    let is_live = |node: &u64| {
        group.replicas.iter().any(|replica| replica.node == *node && replica.reachable && !is_cut_off(replica, group))
    };
    group.in_sync.iter().copied().filter(is_live).collect()
}

/// Whether the primary has not heard a replica for a long time.
fn is_cut_off(replica: &ReplicaStatus, group: &GroupStatus) -> bool {
    !group.is_leaderless() && replica.silent_ms >= LONG_SILENCE_MS
}

/// Names the replica that is furthest behind, with its lag. A leaderless replica lags by writes, not by log entries.
fn worst_lag(group: &GroupStatus) -> String {
    let others = group.replicas.iter().filter(|replica| replica.role() != Role::Primary);
    match others.max_by_key(|replica| (replica.lag_entries, replica.lag_ms)) {
        Some(worst) if worst.lag_entries > 0 && group.is_leaderless() => {
            format!("n{}: {}", worst.node, number_of(worst.lag_entries, "write"))
        }
        Some(worst) if worst.lag_entries > 0 => {
            let unit = if worst.lag_entries == 1 { "entry" } else { "entries" };
            format!("n{}: {} {unit}, {}", worst.node, worst.lag_entries, span(Duration::from_millis(worst.lag_ms)))
        }
        _ => "none".to_owned(),
    }
}

/// The last cell of a group's row: red if the group needs an operator, and yellow if it is degraded.
fn group_state(group: &GroupStatus, status: &ClusterStatus, paint: Paint) -> String {
    let absent = absent_replicas(group, status);
    match (group.state(), awaited_members(group)) {
        (GroupState::NeedsForcedStart, _) if group.is_leaderless() => {
            paint.red("too many members have lost data: run `fulcrum failover force`")
        }
        (GroupState::NeedsForcedStart, _) => paint.red("no in-sync replica has data: run `fulcrum failover force`"),
        (GroupState::NoMajority, _) => {
            let missing = names('n', &group.missing_voters);
            paint.red(&format!("no majority: no answer from {missing}; start them or repair their network"))
        }
        _ if !group.ready && !group.waits_for.is_empty() => paint.red(&format!(
            "a restarted replica waits for {}; start them or see docs/runbooks/group-without-primary.md",
            names('n', &group.waits_for)
        )),
        (_, Some(awaited)) => {
            paint.red(&format!("writes wait for {awaited}; start them or see docs/runbooks/in-sync-below-minimum.md"))
        }

        // The state covers only the write quorum. A leaderless group is also unready without its read quorum.
        (state, _) if state == GroupState::NoQuorum || (group.is_leaderless() && !group.ready) => {
            paint.red(format!("no quorum: {absent}").trim_end_matches([':', ' ']))
        }
        _ if !group.ready => paint.yellow("no serving primary"),
        (GroupState::BelowMinimum, _) => paint.red(format!("below min_in_sync: {absent}").trim_end_matches([':', ' '])),
        (GroupState::Waiting, _) => paint.yellow(&format!("writes wait for {}", names('n', &group.blocked_by))),
        (GroupState::Sealed, _) => paint.red("sealed slots wait for a split; see docs/runbooks/split-stuck.md"),
        _ if !absent.is_empty() => paint.yellow(&absent),
        _ if verdict::rejects_data(status, group.id) => paint.red("rejects new data"),
        _ if failover_risk(status, group).is_some() => paint.yellow("may not fail over"),
        _ => paint.green("ok"),
    }
}

/// Names the members that block the writes of a `sync` group, if its primary has had the time to remove them.
fn awaited_members(group: &GroupStatus) -> Option<String> {
    let silent = group.replicas.iter().filter(|replica| replica.silent_ms >= LONG_SILENCE_MS);
    let awaited: Vec<u64> = silent.map(|replica| replica.node).filter(|node| group.blocked_by.contains(node)).collect();
    (group.mode() == v1::Mode::Sync && !awaited.is_empty()).then(|| names('n', &awaited))
}

/// Lists the replicas that do not take part in their group, each with its problem.
fn absent_replicas(group: &GroupStatus, status: &ClusterStatus) -> String {
    let describe =
        |replica: &ReplicaStatus| Some(format!("n{} {}", replica.node, replica_problem(replica, group, status)?));
    group.replicas.iter().filter_map(describe).collect::<Vec<_>>().join(", ")
}

/// Says why a replica does not take part in its group. It can stay in the in-sync set while it is down or full.
fn replica_problem(replica: &ReplicaStatus, group: &GroupStatus, status: &ClusterStatus) -> Option<&'static str> {
    match replica.role() {
        _ if !replica.reachable => Some("unreachable"),
        Role::Unspecified => Some("damaged or stopped"),
        _ if status.nodes.iter().any(|node| node.id == replica.node && node.disk_full) => Some("has a full disk"),
        _ if replica.probation_ms > 0 => Some("on probation"),
        _ if is_cut_off(replica, group) => Some("cut off"),
        _ if group.in_sync.contains(&replica.node) => None,
        Role::Learner => Some("catching up"),
        _ => Some("not in sync"),
    }
}

/// The JSON of the response, with the sums of each node, group and keyspace.
fn as_json(status: &ClusterStatus) -> Value {
    let mut document = json!(status);
    for (index, node) in status.nodes.iter().enumerate() {
        document["nodes"][index]["data"] = json!(data_on_node(status, node.id));
    }
    for (index, group) in status.groups.iter().enumerate() {
        document["groups"][index]["data"] = json!(group.data());
        document["groups"][index]["failover_risk"] = json!(failover_risk(status, group).map(|risk| risk.to_string()));
        document["groups"][index]["traffic"] = json!(v1::Traffic::from(&group.traffic()));
    }

    let keyspaces = by_keyspace(status).into_iter().map(|(name, KeyspaceTotals { groups, data })| {
        json!({"name": name, "groups": groups, "data": data, "traffic": hot_slots::as_json(status, name)})
    });
    document["keyspaces"] = keyspaces.collect();
    document
}

//! `fulcrum status`: shows nodes and groups as the nodes report them.
//!
//! The text has these sections, in order: problems of metadata and failovers, nodes, machines, keyspaces, groups, change
//! histories, uses of the disks, hot slots, placement, running scales, and releases. Red marks what needs an operator,
//! and yellow what is degraded.

mod disk_use;
mod history;

use super::failover_risks::{self, Risk};
use super::{hot_slots, node, scale, upgrade};
use crate::args::StatusArgs;
use crate::context::{CommandResult, Context};
use crate::exit::OrFail;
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

/// Shows the cluster status.
pub async fn run(context: &Context, args: &StatusArgs) -> CommandResult {
    let admin = context.admin().await?;
    let keyspace = args.keyspace.as_deref();
    let status = admin.status(keyspace).await.or_fail("cannot show the status")?;
    let text = render(&status, context.paint) + &scale::render(&status) + &upgrade::render(&status, context.paint);
    context.show(as_json(&status), text)
}

/// Formats the sections from the problems to placement.
fn render(status: &ClusterStatus, paint: Paint) -> String {
    let mut text = format!("cluster {}, map m{}\n\n", status.cluster_id, status.map_version);

    // Problems of the metadata store come first, because they affect the whole cluster.
    let unreadable = status.unreadable_keyspaces.iter().map(|UnreadableKeyspace { name, reason }| {
        format!("keyspace {name} is unreadable: {reason}; repair that key, or run `fulcrum keyspace drop {name}`")
    });
    let problems = status.metadata_rollback.clone().into_iter().chain(metadata_space_warning(status)).chain(unreadable);
    for problem in problems {
        text.push_str(&paint.red(&problem));
        text.push_str("\n\n");
    }

    text.push_str(&failover_section(status, paint));

    // The servers.
    text.push_str(&node_table(status, paint));
    text.push_str(&machine_table(status, paint));
    if status.groups.is_empty() {
        return text + "\nno groups; create a keyspace with `fulcrum keyspace create NAME`\n";
    }

    // The data.
    text.push_str(&keyspace_table(status, paint));
    text.push_str(&group_table(status, paint));
    text.push_str(&history::render(status, paint));
    text.push_str(&disk_use::render(status, paint));
    text.push_str(&hot_slots::render(status, paint));
    text.push_str(&placement_section(status, paint));
    text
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
fn failover_section(status: &ClusterStatus, paint: Paint) -> String {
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
            if node.zone.is_empty() { "-".to_owned() } else { visible(node.zone.as_bytes()) },
            if_reachable(node.primaries.to_string()),
            if_reachable(node.replicas.to_string()),
            if_reachable(bytes(data_on_node(status, node.id).bytes)),
            free_disk(node, paint),
            node_state(node, status, paint),
        ]);
    }
    table.render(paint)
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
pub(super) fn section(table: &Table, paint: Paint) -> String {
    if table.is_empty() { String::new() } else { format!("\n{}", table.render(paint)) }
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

    // A reachable node can have several problems at once. Optional fields are `None` if their state is unknown.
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

    if remarks.is_empty() { paint.green("up") } else { paint.yellow(&format!("up, {}", remarks.join(", "))) }
}

/// Lists under-replicated groups, rebuilds, drains and groups that could use more zones. Empty if there is nothing to
/// report.
fn placement_section(status: &ClusterStatus, paint: Paint) -> String {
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
            names('n', &group.in_sync),
            if_ordered(commit.unwrap_or(0).to_string()),
            worst_lag(group),
            group_state(group, status, paint),
        ]);
    }
    section(&table, paint)
}

/// Names the replica that is furthest behind, with its lag. A leaderless replica lags by writes, not by log entries.
fn worst_lag(group: &GroupStatus) -> String {
    let followers = group.replicas.iter().filter(|replica| replica.role() != Role::Primary);
    match followers.max_by_key(|replica| (replica.lag_entries, replica.lag_ms)) {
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

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_client::v1::DiskSpace;
    use fulcrum_client::v1::status_response::Placement;
    use fulcrum_client::v1::status_response::placement::{Draining, Rebuild};
    use fulcrum_types::{Rate, Slot, Traffic};

    fn replica(node: u64, role: Role, behind: u64) -> ReplicaStatus {
        ReplicaStatus {
            node,
            role: role.into(),
            commit_index: 40 - behind,
            applied_index: 40 - behind,
            lag_entries: behind,
            lag_ms: behind * 10,
            reachable: role != Role::Unspecified,
            keys: 1200 - behind,
            data_bytes: 3 << 20,
            ..ReplicaStatus::default()
        }
    }

    fn sample() -> ClusterStatus {
        let node = |id: u64| NodeStatus { id, address: format!("127.0.0.1:740{id}"), ..NodeStatus::default() };
        let disk = Some(DiskSpace { free_bytes: 40 << 30, size_bytes: 100 << 30 });
        let group = GroupStatus {
            id: 1,
            keyspace: "users".into(),
            mode: v1::Mode::Sync.into(),
            slots: 1024,
            epoch: 2,
            primary: Some(1),
            in_sync: vec![1, 2],
            replicas: vec![replica(1, Role::Primary, 0), replica(2, Role::Backup, 3), replica(3, Role::Unspecified, 0)],
            ready: true,
            state: GroupState::Ok.into(),
            ..GroupStatus::default()
        };
        ClusterStatus {
            cluster_id: "c".into(),
            map_version: 5,
            nodes: vec![
                NodeStatus { reachable: true, primaries: 1, replicas: 2, map_version: 5, disk, ..node(1) },
                NodeStatus { error: Some("refused".into()), ..node(3) },
            ],
            groups: vec![group],
            placement: Some(Placement {
                acting: Some(1),
                under_replicated: vec![1],
                rebuilds: vec![Rebuild { group: 1, node: 4 }],
                zones: 2,
                wanted: 3,
                draining: vec![Draining { node: 2, replicas: 3, primaries: 1 }],
                ..Placement::default()
            }),
            ..ClusterStatus::default()
        }
    }

    #[test]
    fn the_json_names_modes_and_roles_and_has_null_for_what_is_unknown() {
        let json = as_json(&sample());
        let (group, node) = (&json["groups"][0], &json["nodes"][0]);
        assert_eq!(json!([group["mode"], group["primary"], group["in_sync"]]), json!(["sync", 1, [1, 2]]));
        assert_eq!(json!([group["replicas"][0]["role"], group["replicas"][2]["role"]]), json!(["primary", null]));
        assert_eq!(json!([node["reachable"], node["error"], node["metadata_problem"]]), json!([true, null, null]));
    }

    #[test]
    fn names_and_messages_of_nodes_contain_no_control_codes() {
        let mut status = sample();
        status.nodes[0].zone = "\x1b[31m\x1b]0;title\x07".to_owned();
        status.nodes[0].machine = Some("\x1b[1m".to_owned());
        status.nodes[1].error = Some("\x1b[2J\u{9b}".to_owned());
        let text = render(&status, Paint::plain());
        assert!(!text.contains(['\x1b', '\x07', '\u{9b}']), "{text:?}");
    }

    #[test]
    fn a_node_without_etcd_or_with_an_old_map_is_marked() {
        let mut status = sample();
        status.nodes[0].metadata_problem = Some("no connection to etcd".to_owned());
        status.nodes[0].map_version = 4;
        let state = node_state(&status.nodes[0], &status, Paint::plain());
        assert_eq!(state, "up, no connection to etcd, old cluster map m4");
    }

    #[test]
    fn an_isolated_node_is_not_up_although_the_router_reaches_it() {
        let mut status = sample();
        status.nodes[0].peer_problem = Some("n2 cannot reach n1: refused".to_owned());
        let state = node_state(&status.nodes[0], &status, Paint::plain());
        assert_eq!(state, "isolated: n2 cannot reach n1: refused; gets no replicas and no primaries");
    }

    #[test]
    fn the_status_shows_nodes_keyspaces_groups_and_placement() {
        let golden = "\
cluster c, map m5

node  address         zone  primaries  replicas  data  free disk  state
───────────────────────────────────────────────────────────
n1    127.0.0.1:7401  -  1         2  3.0 MiB  40.0 GiB (40.00 %)  up
n3    127.0.0.1:7403  -  ?         ?  ?  ?  unreachable: refused

keyspace  groups  keys  data
────────────────────────────
users  1  1,200  3.0 MiB

group  keyspace  mode  slots  keys  data  epoch  primary  in sync  commit  worst lag             state
──────────────────────────────────────────────────────────────────────────────────────────────────
g1     users     sync   1024      1,200  3.0 MiB  2  n1       n1 n2        40  n2: 3 entries, 30 ms  n3 unreachable

under-replicated: g1
g1 is being rebuilt on n4
draining n2: 3 replicas left, 1 of them primary
only 2 zones for 3 replicas: some replicas of a group share a zone
";
        let shown = render(&sample(), Paint::plain());
        let words = |text: &str| text.replace('─', "").split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        assert_eq!(words(&shown), words(golden), "{shown}");
    }

    #[test]
    fn free_disk_space_and_data_sizes_are_shown() {
        let mut status = sample();
        status.nodes[0].disk = Some(DiskSpace { free_bytes: 10, size_bytes: 100 });
        let paint = Paint::plain();
        assert_eq!(free_disk(&status.nodes[0], paint), "10 B (10.00 %)");
        let json = as_json(&status);
        assert_eq!(json["nodes"][0]["disk"]["free_bytes"], 10);
        assert_eq!(json["nodes"][0]["data"]["keys"], 1200);
        assert_eq!(json["keyspaces"][0]["data"]["bytes"], 3 << 20);
        assert_eq!(json["groups"][0]["data"]["keys"], 1200);
    }

    #[test]
    fn only_slots_with_a_large_share_of_a_real_load_are_hot() {
        let mut status = sample();
        let rate = |requests, bytes| Rate { requests, bytes };
        let slots = [(Slot(7), rate(700, 1)), (Slot(6), rate(100, 2)), (Slot(5), rate(2, 2 << 20))];
        status.groups[0].replicas[0].traffic = Some((&Traffic::new(rate(3000, 3 << 20), slots)).into());
        status.groups[0].replicas[1].traffic = Some((&Traffic::new(rate(50, 0), [(Slot(7), rate(50, 0))])).into());
        let shown = render(&status, Paint::plain());
        let shown = shown.split_whitespace().collect::<Vec<_>>().join(" ");
        let rows = "users all 3,050 3.0 MiB users hot slot 7 in g1 750 1 B users hot slot 5 in g1 2 2.0 MiB";
        assert!(shown.contains(rows), "{shown}");
        assert_eq!(
            as_json(&status)["keyspaces"][0]["traffic"]["hot_slots"][0],
            json!({"slot": 7, "group": 1, "requests_per_second": 750, "bytes_per_second": 1})
        );

        let mut status = sample();
        status.groups[0].replicas[0].traffic = Some((&Traffic::new(rate(3, 9), [(Slot(7), rate(3, 9))])).into());
        assert!(!render(&status, Paint::plain()).contains("hot"));
    }

    #[test]
    fn a_rollback_of_the_metadata_store_is_shown_first() {
        let mut status = sample();
        status.metadata_rollback = Some("restored; run `fulcrum metadata repair`".into());
        let shown = render(&status, Paint::plain());
        assert!(shown.lines().nth(2).unwrap().contains("fulcrum metadata repair"), "{shown}");
        assert_eq!(as_json(&status)["metadata_rollback"], status.metadata_rollback.unwrap());
    }

    #[test]
    fn a_cluster_that_needs_disks_names_the_nodes_and_groups() {
        assert!(!render(&sample(), Paint::plain()).contains("needs more disks"));

        let placement = Placement { overfull_nodes: vec![3], groups_without_room: vec![1], ..Placement::default() };
        let shown = render(&ClusterStatus { placement: Some(placement), ..sample() }, Paint::plain());
        for line in ["the cluster needs more disks", "no room elsewhere: n3", "no room for a new replica: g1"] {
            assert!(shown.contains(line), "{shown}");
        }
    }

    #[test]
    fn an_etcd_that_is_more_than_half_full_causes_a_warning() {
        for (free_bytes, warns) in [(50, false), (49, true), (0, true)] {
            let status = ClusterStatus { metadata_space: Some(DiskSpace { free_bytes, size_bytes: 100 }), ..sample() };
            assert_eq!(render(&status, Paint::plain()).contains("compact and defragment"), warns);
        }
    }

    #[test]
    fn a_sync_group_without_the_metadata_store_is_not_ok() {
        let mut status = ClusterStatus { placement: None, ..sample() };
        status.groups[0].replicas.pop();
        let shown = render(&status, Paint::plain());
        assert!(shown.contains("g1 may not fail over, because the metadata store is not responding"), "{shown}");
        assert_eq!(group_state(&status.groups[0], &status, Paint::plain()), "may not fail over");
    }

    #[test]
    fn an_unreadable_keyspace_is_shown_with_its_reason() {
        let mut status = sample();
        status.unreadable_keyspaces = vec![UnreadableKeyspace { name: "orders".into(), reason: "no JSON".into() }];
        let shown = render(&status, Paint::plain());
        assert!(shown.contains("keyspace orders is unreadable: no JSON"), "{shown}");
        assert_eq!(as_json(&status)["unreadable_keyspaces"][0]["name"], "orders");
    }

    #[test]
    fn a_group_without_a_majority_names_the_missing_voters() {
        let mut status = sample();
        let group = &mut status.groups[0];
        (group.mode, group.ready, group.primary) = (v1::Mode::Raft.into(), false, None);
        group.in_sync = vec![1, 2, 3];
        group.missing_voters = vec![2, 3];
        group.set_state(GroupState::NoMajority);
        let shown = render(&status, Paint::plain());
        assert!(shown.contains("no majority: no answer from n2 n3"), "{shown}");
        assert_eq!(as_json(&status)["groups"][0]["missing_voters"], json!([2, 3]));
    }

    #[test]
    fn a_group_that_waits_after_a_restart_names_the_awaited_members() {
        let mut status = sample();
        let group = &mut status.groups[0];
        (group.ready, group.primary, group.waits_for) = (false, None, vec![3]);
        let shown = render(&status, Paint::plain());
        assert!(shown.contains("a restarted replica waits for n3; start"), "{shown}");
        assert_eq!(as_json(&status)["groups"][0]["waits_for"], json!([3]));
    }

    #[test]
    fn a_leaderless_group_needs_a_quorum_but_no_primary() {
        let mut status = sample();
        let group = &mut status.groups[0];
        (group.mode, group.primary) = (v1::Mode::Leaderless.into(), None);
        let row = |status: &ClusterStatus| {
            let table = group_table(status, Paint::plain());
            table.split_whitespace().collect::<Vec<_>>().join(" ")
        };
        let shown = row(&status);
        assert!(shown.ends_with("- - n1 n2 - n2: 3 writes n3 unreachable"), "{shown}");
        status.groups[0].ready = false;
        let shown = row(&status);
        assert!(shown.ends_with("no quorum: n3 unreachable"), "{shown}");
    }

    #[test]
    fn a_sync_group_names_the_silent_members_that_it_waits_for() {
        let mut status = sample();
        let backup = status.groups[0].replicas.iter_mut().find(|replica| replica.node == 2).unwrap();
        backup.silent_ms = LONG_SILENCE_MS;
        status.groups[0].blocked_by = vec![2];
        let shown = render(&status, Paint::plain());
        assert!(shown.contains("writes wait for n2; start"), "{shown}");
    }

    #[test]
    fn only_a_group_that_accepts_writes_is_ok() {
        let status = sample();
        let mut group = GroupStatus { mode: v1::Mode::Raft.into(), ..status.groups[0].clone() };
        group.replicas.pop();
        for state in [GroupState::Ok, GroupState::BelowMinimum, GroupState::Waiting, GroupState::Sealed] {
            group.set_state(state);
            assert_eq!(group_state(&group, &status, Paint::plain()) == "ok", state == GroupState::Ok, "{state:?}");
        }
    }

    #[test]
    fn a_voter_that_is_down_or_full_is_shown() {
        let mut status = sample();
        status.nodes.push(NodeStatus { id: 2, reachable: true, disk_full: true, ..NodeStatus::default() });
        let group = &mut status.groups[0];
        (group.mode, group.in_sync) = (v1::Mode::Raft.into(), vec![1, 2, 3]);
        let shown = render(&status, Paint::plain());
        assert!(shown.contains("n2 has a full disk, n3 unreachable"), "{shown}");
    }

    #[test]
    fn a_group_that_needs_a_forced_start_names_the_command() {
        let mut status = sample();
        status.groups[0].needs_forced_start = true;
        status.groups[0].set_state(GroupState::NeedsForcedStart);
        assert!(render(&status, Paint::plain()).contains("fulcrum failover force"));
        assert_eq!(as_json(&status)["groups"][0]["needs_forced_start"], true);
        assert_eq!(as_json(&status)["groups"][0]["state"], "needs_forced_start");
    }
}

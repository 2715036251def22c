//! `fulcrum status`: shows nodes and groups as the nodes report them.

use super::keyspace::names;
use super::{hot_slots, node, scale};
use crate::args::StatusArgs;
use crate::context::{CommandResult, Context, print};
use crate::exit::{CliError, Exit};
use crate::render::{Align, Paint, Table, bytes, count, latency, number_of, percent};
use fulcrum_client::{ClusterStatus, GroupStatus, NodeStatus, PlacementStatus, ReplicaStatus};
use fulcrum_types::{DataSize, GroupId, MapVersion, NodeId, Role};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Minimum share of free disk space. Nodes below it are shown in red. The alert `FulcrumDiskAlmostFull` uses the same
/// limit.
const FREE_DISK_MIN: f64 = 0.15;

/// Shows the cluster status.
pub async fn run(context: &Context, args: &StatusArgs) -> CommandResult {
    let admin = context.client().await?.admin();
    let only = args.keyspace.as_deref();
    let (status, scales) = tokio::join!(admin.status(only), admin.list_moves(only));
    let status = status.map_err(|error| CliError::client("cannot show the status", &error))?;
    // A router of an older release cannot list moves.
    let scales = scales.iter().flatten().filter(|report| !report.moves.is_empty());
    if context.json() {
        let mut all = as_json(&status);
        all["scales"] = scales.map(scale::as_json).collect();
        context.print_json(&all)?;
    } else {
        let scales: String = scales.map(|report| format!("\n{}\n", scale::summary(report))).collect();
        print(&(render(&status, context.paint) + &scales))?;
    }
    Ok(Exit::Ok)
}

fn render(status: &ClusterStatus, paint: Paint) -> String {
    let mut text = format!("cluster {}, map {}\n\n", status.cluster_id, status.map_version);
    let unreadable = status.unreadable_keyspaces.iter().map(|(name, reason)| {
        format!("keyspace {name} is unreadable: {reason}; repair that key, or run `fulcrum keyspace drop {name}`")
    });
    for problem in status.metadata_rollback.clone().into_iter().chain(unreadable) {
        text.push_str(&paint.red(&problem));
        text.push_str("\n\n");
    }
    text.push_str(&nodes(status, paint));
    if status.groups.is_empty() {
        return text + "\nno groups; create a keyspace with `fulcrum keyspace create NAME`\n";
    }
    text.push('\n');
    text.push_str(&keyspaces(status, paint));
    text.push('\n');
    text.push_str(&groups(status, paint));
    text.push_str(&hot_slots::render(status, paint));
    text.push_str(&placement(status, paint));
    text
}

fn nodes(status: &ClusterStatus, paint: Paint) -> String {
    let mut table = Table::new(&[
        ("node", Align::Left),
        ("address", Align::Left),
        ("zone", Align::Left),
        ("primaries", Align::Right),
        ("replicas", Align::Right),
        ("data", Align::Right),
        ("free disk", Align::Right),
        ("state", Align::Left),
    ]);
    for node in &status.nodes {
        let state = node_state(node, status, paint);
        let zone = if node.zone.is_empty() { "-" } else { &node.zone };
        let counts = [node.primaries, node.replicas].map(|count| match node.unreachable {
            None => count.to_string(),
            Some(_) => "?".to_owned(),
        });
        let [primaries, replicas] = counts;
        table.row([
            node.id.to_string(),
            node.address.clone(),
            zone.to_owned(),
            primaries,
            replicas,
            node.unreachable.as_ref().map_or_else(|| bytes(on_node(status, node.id).bytes), |_| "?".to_owned()),
            free_disk(node, paint),
            state,
        ]);
    }
    table.render(paint)
}

/// Total data size of a node's replicas. Includes only keyspaces that the caller may see.
fn on_node(status: &ClusterStatus, node: NodeId) -> DataSize {
    let replicas = status.groups.iter().flat_map(|group| &group.replicas);
    replicas.filter(|replica| replica.node == node).map(|replica| replica.data).sum()
}

fn free_disk(node: &NodeStatus, paint: Paint) -> String {
    let Some(disk) = &node.disk else {
        return "?".to_owned();
    };
    let share = disk.free as f64 / disk.size.max(1) as f64;
    let text = format!("{} ({})", bytes(disk.free), percent(share));
    match share < FREE_DISK_MIN {
        true => paint.red(&text),
        false => text,
    }
}

/// Table of keyspaces with their number of groups and data size.
fn keyspaces(status: &ClusterStatus, paint: Paint) -> String {
    let mut table = Table::new(&[
        ("keyspace", Align::Left),
        ("groups", Align::Right),
        ("keys", Align::Right),
        ("data", Align::Right),
    ]);
    for (name, (groups, data)) in by_keyspace(status) {
        table.row([name.to_owned(), groups.to_string(), count(data.keys), bytes(data.bytes)]);
    }
    table.render(paint)
}

/// Returns the number of groups of each keyspace and the size of one copy of its data.
fn by_keyspace(status: &ClusterStatus) -> BTreeMap<&str, (usize, DataSize)> {
    let mut keyspaces: BTreeMap<&str, (usize, DataSize)> = BTreeMap::new();
    for group in &status.groups {
        let (groups, data) = keyspaces.entry(&group.keyspace).or_default();
        *groups += usize::from(!group.retired);
        *data = *data + group.data();
    }
    keyspaces
}

fn node_state(node: &NodeStatus, status: &ClusterStatus, paint: Paint) -> String {
    if let Some(why) = &node.unreachable {
        return paint.red(&format!("unreachable: {why}"));
    }
    let has_no_lease = status.placement.is_some() && !node.leased;
    let remarks = [
        node.draining.then(|| "draining".to_owned()),
        node.metadata_problem.clone(),
        has_no_lease.then(|| "no lease in the metadata store".to_owned()),
        (node.map_version < status.map_version).then(|| match node.map_version {
            MapVersion::ZERO => "no cluster map".to_owned(),
            version => format!("old cluster map {version}"),
        }),
    ];
    match remarks.into_iter().flatten().collect::<Vec<_>>().join(", ").as_str() {
        "" => paint.green("up"),
        remarks => paint.yellow(&format!("up, {remarks}")),
    }
}

/// Lists under-replicated groups, rebuilds, drains and groups that could use more zones. Empty if there is nothing to
/// report.
fn placement(status: &ClusterStatus, paint: Paint) -> String {
    let Some(placement) = &status.placement else {
        return paint.yellow("\nthe metadata store is not responding; cannot list under-replicated groups\n");
    };
    let mut lines = Vec::new();
    if !placement.under_replicated.is_empty() {
        let short = names(&placement.under_replicated);
        lines.push(paint.yellow(&format!("under-replicated: {short}")));
    }
    for (group, node) in &placement.rebuilds {
        lines.push(format!("{group} is being rebuilt on {node}"));
    }
    lines.extend(placement.draining.iter().map(node::progress));
    lines.extend(zones(placement));
    if placement.acting.is_none() {
        lines.push(paint.yellow("placement is not active on any node"));
    }
    lines.iter().map(|line| format!("\n{line}")).collect::<String>() + if lines.is_empty() { "" } else { "\n" }
}

fn zones(placement: &PlacementStatus) -> Vec<String> {
    let mut lines = Vec::new();
    if placement.zones > 0 && placement.zones < placement.wanted {
        lines.push(format!(
            "only {} for {}: some replicas of a group share a zone",
            number_of(placement.zones.into(), "zone"),
            number_of(placement.wanted.into(), "replica")
        ));
    }
    if !placement.narrow.is_empty() {
        let narrow = names(&placement.narrow);
        lines.push(format!("could use more zones: {narrow}"));
    }
    lines
}

fn groups(status: &ClusterStatus, paint: Paint) -> String {
    let mut table = Table::new(&[
        ("group", Align::Left),
        ("keyspace", Align::Left),
        ("mode", Align::Left),
        ("slots", Align::Right),
        ("keys", Align::Right),
        ("data", Align::Right),
        ("epoch", Align::Right),
        ("primary", Align::Left),
        ("in sync", Align::Left),
        ("commit", Align::Right),
        ("worst lag", Align::Left),
        ("state", Align::Left),
    ]);
    for group in &status.groups {
        let commit = group.replicas.iter().map(|replica| replica.commit_index.0).max();
        // A leaderless group has no epoch, primary or log.
        let if_ordered = |text: String| if group.mode.is_ordered() { text } else { "-".to_owned() };
        table.row([
            group.id.to_string(),
            group.keyspace.clone(),
            group.mode.to_string(),
            group.slots.to_string(),
            count(group.data().keys),
            bytes(group.data().bytes),
            if_ordered(group.epoch.0.to_string()),
            if_ordered(group.primary.map_or("none".to_owned(), |node| node.to_string())),
            nodes_in_line(&group.in_sync),
            if_ordered(commit.unwrap_or(0).to_string()),
            lag(group),
            state(group, paint),
        ]);
    }
    table.render(paint)
}

fn nodes_in_line(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(" ")
}

fn lag(group: &GroupStatus) -> String {
    let followers = group.replicas.iter().filter(|replica| replica.role != Some(Role::Primary));
    match followers.max_by_key(|replica| (replica.lag_entries, replica.lag)) {
        Some(worst) if worst.lag_entries > 0 && !group.mode.is_ordered() => {
            format!("{}: {}", worst.node, number_of(worst.lag_entries, "write"))
        }
        Some(worst) if worst.lag_entries > 0 => {
            let unit = if worst.lag_entries == 1 { "entry" } else { "entries" };
            format!("{}: {} {unit}, {}", worst.node, worst.lag_entries, latency(worst.lag))
        }
        _ => "none".to_owned(),
    }
}

fn state(group: &GroupStatus, paint: Paint) -> String {
    if group.retired && group.ready {
        return "retired".to_owned();
    }
    if group.needs_forced_start {
        return paint.red("no in-sync replica has data: run `fulcrum failover force`");
    }
    if !group.missing_voters.is_empty() {
        let missing = nodes_in_line(&group.missing_voters);
        return paint.red(&format!("no majority: no answer from {missing}; start them or repair their network"));
    }
    if !group.ready && !group.waits_for.is_empty() {
        let awaited = nodes_in_line(&group.waits_for);
        return paint.red(&format!(
            "a restarted replica waits for {awaited}; start them or see docs/runbooks/group-without-primary.md"
        ));
    }
    if !group.ready && group.mode.is_ordered() {
        return paint.yellow("no serving primary");
    }
    let missing: Vec<String> = group
        .replicas
        .iter()
        // A voter stays in the in-sync set while it is down, so also check that the replica is reachable.
        .filter(|replica| !group.in_sync.contains(&replica.node) || !replica.reachable)
        .map(|replica| format!("{} {}", replica.node, doing(replica)))
        .collect();
    match missing.is_empty() {
        _ if !group.ready => paint.red(format!("no quorum: {}", missing.join(", ")).trim_end_matches([':', ' '])),
        true => paint.green("ok"),
        false => paint.yellow(&missing.join(", ")),
    }
}

fn doing(replica: &ReplicaStatus) -> &'static str {
    match (replica.reachable, replica.role) {
        (false, _) => "unreachable",
        (true, Some(Role::Learner)) => "catching up",
        (true, _) => "not in sync",
    }
}

fn as_json(status: &ClusterStatus) -> Value {
    json!({
        "cluster_id": status.cluster_id,
        "map_version": status.map_version.0,
        "nodes": status.nodes.iter().map(|node| json!({
            "id": node.id.0,
            "address": node.address,
            "zone": node.zone,
            "reachable": node.unreachable.is_none(),
            "error": node.unreachable,
            "primaries": node.primaries,
            "replicas": node.replicas,
            "data": data_json(on_node(status, node.id)),
            "disk": node.disk.map(|disk| json!({"free_bytes": disk.free, "size_bytes": disk.size})),
            "leased": node.leased,
            "map_version": node.map_version.0,
            "metadata_problem": node.metadata_problem,
            "draining": node.draining,
        })).collect::<Vec<_>>(),
        "keyspaces": by_keyspace(status).into_iter().map(|(name, (groups, data))| json!({
            "name": name,
            "groups": groups,
            "data": data_json(data),
            "traffic": hot_slots::as_json(status, name),
        })).collect::<Vec<_>>(),
        "groups": status.groups.iter().map(group_json).collect::<Vec<_>>(),
        "placement": status.placement.as_ref().map(placement_json),
        "metadata_rollback": status.metadata_rollback,
        "unreadable_keyspaces": status.unreadable_keyspaces.iter().map(|(name, reason)| json!({
            "name": name,
            "reason": reason,
        })).collect::<Vec<_>>(),
    })
}

fn data_json(data: DataSize) -> Value {
    json!({"keys": data.keys, "bytes": data.bytes})
}

fn placement_json(placement: &PlacementStatus) -> Value {
    let ids = |groups: &[GroupId]| groups.iter().map(|group| group.0).collect::<Vec<_>>();
    json!({
        "acting": placement.acting.map(|node| node.0),
        "under_replicated": ids(&placement.under_replicated),
        "rebuilds": placement.rebuilds.iter().map(|(group, node)| json!({"group": group.0, "node": node.0})).collect::<Vec<_>>(),
        "narrow": ids(&placement.narrow),
        "zones": placement.zones,
        "wanted": placement.wanted,
        "draining": placement.draining.iter().map(|left| json!({
            "node": left.node.0,
            "replicas": left.replicas,
            "primaries": left.primaries,
        })).collect::<Vec<_>>(),
    })
}

fn group_json(group: &GroupStatus) -> Value {
    json!({
        "id": group.id.0,
        "keyspace": group.keyspace,
        "mode": group.mode.name(),
        "slots": group.slots,
        "data": data_json(group.data()),
        "traffic": hot_slots::rate_json(group.traffic().total),
        "epoch": group.epoch.0,
        "config_version": group.config_version.0,
        "primary": group.primary.map(|node| node.0),
        "in_sync": group.in_sync.iter().map(|node| node.0).collect::<Vec<_>>(),
        "ready": group.ready,
        "retired": group.retired,
        "needs_forced_start": group.needs_forced_start,
        "missing_voters": group.missing_voters.iter().map(|node| node.0).collect::<Vec<_>>(),
        "waits_for": group.waits_for.iter().map(|node| node.0).collect::<Vec<_>>(),
        "replicas": group.replicas.iter().map(|replica| json!({
            "node": replica.node.0,
            "role": replica.role.map(Role::name),
            "epoch": replica.epoch.0,
            "last_index": replica.last_index.0,
            "commit_index": replica.commit_index.0,
            "applied_index": replica.applied_index.0,
            "lag_entries": replica.lag_entries,
            "lag_ms": u64::try_from(replica.lag.as_millis()).unwrap_or(u64::MAX),
            "staleness_us": replica.staleness.map(|bound| u64::try_from(bound.as_micros()).unwrap_or(u64::MAX)),
            "reachable": replica.reachable,
            "data": data_json(replica.data),
        })).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_client::{DiskSpace, DrainingNode};
    use fulcrum_types::{ConfigVersion, Epoch, GroupId, Index, MapVersion, Mode, Rate, Slot, Traffic};
    use std::time::Duration;

    fn replica(node: u64, role: Option<Role>, behind: u64) -> ReplicaStatus {
        ReplicaStatus {
            node: NodeId(node),
            role,
            epoch: Epoch(2),
            last_index: Index(40),
            commit_index: Index(40 - behind),
            applied_index: Index(40 - behind),
            lag_entries: behind,
            lag: Duration::from_millis(behind * 10),
            staleness: None,
            reachable: role.is_some(),
            data: DataSize { keys: 1200 - behind, bytes: 3 << 20 },
            traffic: Traffic::default(),
        }
    }

    fn sample() -> ClusterStatus {
        let node = |id: u64, unreachable: Option<&str>| NodeStatus {
            id: NodeId(id),
            address: format!("127.0.0.1:740{id}"),
            zone: String::new(),
            unreachable: unreachable.map(str::to_owned),
            primaries: 1,
            replicas: 2,
            leased: unreachable.is_none(),
            map_version: MapVersion(5),
            metadata_problem: None,
            draining: false,
            failover_pauses: None,
            disk: unreachable.is_none().then_some(DiskSpace { free: 40 << 30, size: 100 << 30 }),
        };
        let group = GroupStatus {
            id: GroupId(1),
            keyspace: "users".into(),
            mode: Mode::Sync,
            slots: 1024,
            epoch: Epoch(2),
            config_version: ConfigVersion(7),
            primary: Some(NodeId(1)),
            in_sync: vec![NodeId(1), NodeId(2)],
            replicas: vec![replica(1, Some(Role::Primary), 0), replica(2, Some(Role::Backup), 3), replica(3, None, 0)],
            ready: true,
            needs_forced_start: false,
            missing_voters: Vec::new(),
            waits_for: Vec::new(),
            retired: false,
        };
        ClusterStatus {
            cluster_id: "c".into(),
            map_version: MapVersion(5),
            nodes: vec![node(1, None), node(3, Some("refused"))],
            groups: vec![group],
            placement: Some(PlacementStatus {
                acting: Some(NodeId(1)),
                under_replicated: vec![GroupId(1)],
                rebuilds: vec![(GroupId(1), NodeId(4))],
                zones: 2,
                wanted: 3,
                draining: vec![DrainingNode { node: NodeId(2), replicas: 3, primaries: 1 }],
                ..PlacementStatus::default()
            }),
            metadata_rollback: None,
            unreadable_keyspaces: Vec::new(),
        }
    }

    #[test]
    fn a_node_without_etcd_or_with_an_old_map_is_marked() {
        let mut status = sample();
        status.nodes[0].metadata_problem = Some("no connection to etcd".to_owned());
        status.nodes[0].map_version = MapVersion(4);
        let state = node_state(&status.nodes[0], &status, Paint::plain());
        assert_eq!(state, "up, no connection to etcd, old cluster map m4");
    }

    #[test]
    fn the_status_shows_nodes_keyspaces_groups_and_placement() {
        let golden = "\
cluster c, map m5

node  address         zone  primaries  replicas  data  free disk  state
───────────────────────────────────────────────────────────
n1    127.0.0.1:7401  -  1         2  3.0 MiB  40 GiB (40.00 %)  up
n3    127.0.0.1:7403  -  ?         ?  ?  ?  unreachable: refused

keyspace  groups  keys  data
────────────────────────────
users  1  1,200  3.0 MiB

group  keyspace  mode  slots  keys  data  epoch  primary  in sync  commit  worst lag             state
──────────────────────────────────────────────────────────────────────────────────────────────────
g1     users     sync   1024      1,200  3.0 MiB  2  n1       n1 n2        40  n2: 3 entries, 30.0 ms  n3 unreachable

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
        status.nodes[0].disk = Some(DiskSpace { free: 10, size: 100 });
        let paint = Paint::plain();
        assert_eq!(free_disk(&status.nodes[0], paint), "10 B (10.00 %)");
        let json = as_json(&status);
        assert_eq!(json["nodes"][0]["disk"]["free_bytes"], 10);
        assert_eq!(json["nodes"][0]["data"]["keys"], 1200);
        assert_eq!(json["keyspaces"][0]["data"]["bytes"], 3 << 20);
        assert_eq!(json["groups"][0]["data"]["keys"], 1200);
    }

    #[test]
    fn the_hottest_slots_by_requests_and_by_bytes_are_shown() {
        let mut status = sample();
        let rate = |requests, bytes| Rate { requests, bytes };
        let slots = (1..=7).map(|n| (Slot(n), rate(u64::from(n) * 100, u64::from(8 - n))));
        status.groups[0].replicas[0].traffic = Traffic::new(rate(3000, 50), slots);
        status.groups[0].replicas[1].traffic = Traffic::new(rate(50, 0), [(Slot(7), rate(50, 0))]);
        let shown = render(&status, Paint::plain());
        let shown = shown.split_whitespace().collect::<Vec<_>>().join(" ");
        let rows = "users all - 3,050 50 B users 7 g1 750 1 B users 6 g1 600 2 B users 5 g1 500 3 B users 3 g1 300 5 B";
        assert!(shown.contains(rows), "{shown}");
        assert_eq!(
            as_json(&status)["keyspaces"][0]["traffic"]["hot_slots"][0],
            json!({"slot": 7, "group": 1, "requests_per_second": 750, "bytes_per_second": 1})
        );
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
    fn an_unreadable_keyspace_is_shown_with_its_reason() {
        let mut status = sample();
        status.unreadable_keyspaces = vec![("orders".into(), "no JSON".into())];
        let shown = render(&status, Paint::plain());
        assert!(shown.contains("keyspace orders is unreadable: no JSON"), "{shown}");
        assert_eq!(as_json(&status)["unreadable_keyspaces"][0]["name"], "orders");
    }

    #[test]
    fn a_group_without_a_majority_names_the_missing_voters() {
        let mut status = sample();
        let group = &mut status.groups[0];
        (group.mode, group.ready, group.primary) = (Mode::Raft, false, None);
        group.in_sync = [1, 2, 3].map(NodeId).to_vec();
        group.missing_voters = [2, 3].map(NodeId).to_vec();
        let shown = render(&status, Paint::plain());
        assert!(shown.contains("no majority: no answer from n2 n3"), "{shown}");
        assert_eq!(as_json(&status)["groups"][0]["missing_voters"], json!([2, 3]));
    }

    #[test]
    fn a_group_that_waits_after_a_restart_names_the_awaited_members() {
        let mut status = sample();
        let group = &mut status.groups[0];
        (group.ready, group.primary, group.waits_for) = (false, None, vec![NodeId(3)]);
        let shown = render(&status, Paint::plain());
        assert!(shown.contains("a restarted replica waits for n3; start"), "{shown}");
        assert_eq!(as_json(&status)["groups"][0]["waits_for"], json!([3]));
    }

    #[test]
    fn a_leaderless_group_needs_a_quorum_but_no_primary() {
        let mut status = sample();
        let group = &mut status.groups[0];
        (group.mode, group.primary) = (Mode::Leaderless, None);
        let row = |status: &ClusterStatus| {
            let table = groups(status, Paint::plain());
            table.split_whitespace().collect::<Vec<_>>().join(" ")
        };
        let shown = row(&status);
        assert!(shown.ends_with("- - n1 n2 - n2: 3 writes n3 unreachable"), "{shown}");
        status.groups[0].ready = false;
        let shown = row(&status);
        assert!(shown.ends_with("no quorum: n3 unreachable"), "{shown}");
    }

    #[test]
    fn a_voter_that_is_down_is_shown() {
        let mut status = sample();
        let group = &mut status.groups[0];
        (group.mode, group.in_sync) = (Mode::Raft, [1, 2, 3].map(NodeId).to_vec());
        let shown = render(&status, Paint::plain());
        assert!(shown.contains("n3 unreachable"), "{shown}");
    }

    #[test]
    fn a_group_that_needs_a_forced_start_names_the_command() {
        let mut status = sample();
        status.groups[0].needs_forced_start = true;
        assert!(render(&status, Paint::plain()).contains("fulcrum failover force"));
        assert_eq!(as_json(&status)["groups"][0]["needs_forced_start"], true);
    }
}

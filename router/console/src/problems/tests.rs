//! Tests of the problems and the headline.

use super::*;
use crate::model::{Cost, Outcomes, Rejections, Snapshot};
use crate::poll::slots::SlotTracker;
use crate::runbooks;
use crate::testing::{Recording, certificate, failover};

/// Returns the headline and the problems. Checks that each problem has a runbook.
fn look(snapshot: &Snapshot) -> (String, Vec<Problem>) {
    let view = View::of(snapshot, |_| true);
    let problems = find(&view);
    for problem in &problems {
        assert!(runbooks::find(problem.runbook).is_some(), "{problem:?}");
    }
    (headline(&view, &problems).text, problems)
}

fn ids(snapshot: &Snapshot) -> Vec<&'static str> {
    look(snapshot).1.iter().map(|problem| problem.id).collect()
}

#[test]
fn a_healthy_cluster_has_no_problems() {
    assert_eq!(ids(&Recording::healthy().snapshot()), [""; 0]);
}

#[test]
fn a_dead_node_is_reported_before_its_groups_and_the_effect_names_a_missing_store() {
    let mut snapshot = Recording::healthy().without_node(1).snapshot();
    let (headline, problems) = look(&snapshot);
    assert_eq!(headline, "2 of 2 groups do not accept writes");
    let texts: Vec<&str> = problems.iter().map(|problem| problem.what.as_str()).collect();
    assert_eq!(texts, ["n1 does not answer.", "g1 and g2 have no primary."]);
    assert!(!problems[1].effect.contains("metadata store"));

    snapshot.cluster.metadata = false;
    assert!(look(&snapshot).1[2].effect.contains("metadata store"));
    assert_eq!(ids(&snapshot), ["metadata-unreachable", "process-down", "group-without-primary"]);
}

#[test]
fn no_problem_promises_service_while_all_nodes_are_dead() {
    let promises = |recording: Recording| {
        let mut snapshot = recording.snapshot();
        snapshot.cluster.metadata = false;
        look(&snapshot).1.iter().filter(|problem| problem.effect.contains("continue")).count()
    };
    assert_eq!(promises(Recording::healthy()), 1);

    let mut dead = (1..=3).fold(Recording::healthy().with_leaderless(), Recording::without_node);
    // Only replicas report the epoch.
    dead.status.groups.iter_mut().for_each(|group| group.epoch = 0);
    assert!(look(&dead.snapshot()).1[3].effect.ends_with("until an in-sync replica is back."));
    assert_eq!(promises(dead), 0);
}

#[test]
fn a_keyspace_gets_a_shared_problem_without_the_groups_of_others() {
    let snapshot = Recording::healthy().without_node(3).snapshot();
    let view = View::of(&snapshot, |_| true);
    let problems = find(&view);
    let own = &by_keyspace(&view, &problems)[&"feed".to_owned()];
    assert_eq!([&own[0].effect, &own[1].what], ["It holds replicas of 1 group.", "g2 has 2 of 3 replicas in sync."]);

    let limited = View::of(&snapshot, |name| name == "orders");
    assert!(by_keyspace(&limited, &find(&limited)).is_empty());
}

#[test]
fn faults_that_stop_no_group_yet_are_warnings() {
    let mut recording = Recording::healthy();
    recording.status.nodes[1].peer_problem = Some("n1 cannot reach n2".to_owned());
    recording.status.groups[0].replicas[2].role = 0;
    let snapshot = Snapshot {
        routers: vec![wire::Router { silent_ms: Some(7_000), ..Default::default() }],
        metadata_space: Some(fulcrum_api::wire::v1::DiskSpace { free_bytes: 49, size_bytes: 100 }),
        metadata_members: vec![wire::MetadataMember { reachable: Some(false), ..Default::default() }],
        ..recording.snapshot()
    };
    let expected = ["metadata-fills-up", "metadata-member-down", "node-isolated", "router-silent", "data-damaged"];
    assert_eq!(ids(&snapshot), expected);
    assert_eq!(verdict(&View::of(&snapshot, |_| true), Vec::new()).level, "warning");
}

#[test]
fn a_relayed_node_is_a_problem_unless_the_store_is_down() {
    let mut recording = Recording::healthy();
    recording.status.nodes[1].metadata_problem = Some("no connection to etcd (relayed by 127.0.0.1:7401)".to_owned());
    let mut snapshot = recording.snapshot();
    assert_eq!(look(&snapshot).1[0].what, "n2 cannot reach the metadata store.");
    snapshot.cluster.metadata = false;
    assert_eq!(ids(&snapshot), ["metadata-unreachable"]);
}

#[test]
fn an_unreadable_keyspace_is_a_problem_for_the_tokens_that_may_read_it() {
    let mut snapshot = Recording::healthy().snapshot();
    snapshot.unreadable = vec!["carts".to_owned()];
    assert_eq!(look(&snapshot).1[0].what, "The metadata of carts is unreadable.");
    assert!(find(&View::of(&snapshot, |name| name == "orders")).is_empty());
}

#[test]
fn a_dead_backup_reduces_redundancy() {
    let (headline, problems) = look(&Recording::healthy().without_node(3).snapshot());
    assert_eq!(headline, "All 2 groups accept writes, with less redundancy");
    assert_eq!(problems[1].what, "g1 and g2 have 2 of 3 replicas in sync.");
}

#[test]
fn each_reason_for_rejected_writes_has_its_own_problem() {
    use fulcrum_api::wire::v1::status_response::Group;
    let first = |change: fn(&mut Group)| {
        let mut recording = Recording::healthy();
        change(&mut recording.status.groups[0]);
        ids(&recording.snapshot())[0]
    };
    assert_eq!(first(|group| group.needs_forced_start = true), "needs-forced-start");
    assert_eq!(first(|group| group.in_sync = vec![1]), "in-sync-below-minimum");
    assert_eq!(first(|group| group.replicas[1].silent_ms = 700), "writes-wait");
    assert_eq!(first(|group| group.has_overdue_seal = true), "slots-sealed");
    let no_majority = |group: &mut Group| (group.ready, group.missing_voters) = (false, vec![1, 2]);
    assert_eq!(first(no_majority), "majority-lost");
    assert_eq!(first(|group| group.replicas[1].lag_ms = 6_000), "replication-lag");
    assert_eq!(first(|group| group.replicas[1].probation_ms = 1), "probation");
}

#[test]
fn a_leaderless_group_needs_its_write_quorum_and_no_primary() {
    use fulcrum_api::wire::v1::Role;
    use fulcrum_api::wire::v1::status_response::Replica;
    let problems = |change: fn(&mut [Replica])| {
        let mut recording = Recording::healthy().with_leaderless();
        change(&mut recording.status.groups[2].replicas);
        ids(&recording.snapshot())
    };
    assert_eq!(problems(|_| {}), [""; 0]);
    assert_eq!(problems(|all| all[0].reachable = false), ["under-replicated"]);
    assert_eq!(problems(|all| all[0].lag_ms = 61_000), ["repair-backlog"]);
    let catching_up = |all: &mut [Replica]| (all[0].reachable, all[1].role) = (false, Role::Learner.into());
    assert_eq!(problems(catching_up), ["no-quorum"]);
    let partitioned = |all: &mut [Replica]| (all[0].silent_ms, all[1].silent_ms) = (5_000, 5_000);
    assert_eq!(problems(partitioned), ["no-quorum"]);
}

#[test]
fn the_problem_of_lost_writes_names_every_group_with_an_open_loss() {
    let problem = |closed: [bool; 3]| {
        let mut recording = Recording::healthy();
        let mut certificates = [(); 3].map(|()| certificate(Some(4)));
        for ((one, group), closed) in certificates.iter_mut().zip([2, 5, 7]).zip(closed) {
            (one.group, one.closed) = (group, closed);
        }
        recording.history.note_certificates(&certificates);
        look(&recording.snapshot()).1.pop()
    };
    let lost = problem([false, true, false]).unwrap();
    assert_eq!(lost.what, "feed lost 8 acknowledged writes in a failover.");
    assert_eq!(lost.command, "fulcrum failover replay g2 g7");
    assert!(problem([true; 3]).is_none());
}

#[test]
fn an_old_loss_stays_a_problem_and_an_unknown_one_while_its_node_is_down() {
    let after = |mut recording: Recording, minutes: u64, lost| {
        let now = Recording::NOW_MS;
        recording.history.note_failovers(&[failover(2, minutes * 60_000)], now);
        recording.history.note_certificates(&[certificate(lost)]);
        look(&recording.snapshot()).1.pop()
    };
    let lost = after(Recording::healthy(), 600, Some(7)).unwrap();
    assert_eq!(lost.what, "feed lost 7 acknowledged writes in a failover.");
    assert_eq!(lost.command, "fulcrum failover replay g2");
    assert!(after(Recording::healthy(), 16, None).is_none());
    assert!(after(Recording::healthy(), 1, Some(0)).is_none());
    let unknown = after(Recording::healthy().without_node(1), 60, None).unwrap();
    assert_eq!(unknown.effect, "The number of lost writes is unknown until the cluster hears from n1 again.");
}

#[test]
fn the_slowest_node_is_a_problem_only_if_sync_writes_are_slow_for_the_latency_goal() {
    let with_median = |p50_ms, goal_ms| {
        let mut snapshot = Recording::healthy().snapshot();
        snapshot.traffic.slowest_node = Some(3);
        snapshot.traffic.latency_goal = std::time::Duration::from_millis(goal_ms);
        snapshot.traffic.costs.push(Cost {
            keyspace: "orders".to_owned(),
            mode: "sync",
            level: "write".to_owned(),
            rate: 100.0,
            p50_ms: Some(p50_ms),
            p99_ms: Some(p50_ms),
            answered: Some(1.0),
            stale_ms: None,
        });
        ids(&snapshot)
    };
    assert_eq!(with_median(44.0, 100), ["slow-replica"]);
    assert_eq!(with_median(3.0, 100), [""; 0]);
    assert_eq!(with_median(95.0, 800), [""; 0]);
}

#[test]
fn disks_requests_and_the_router_have_the_conditions_of_their_alerts() {
    let mut snapshot = Recording::healthy().snapshot();
    snapshot.metadata_rollback = Some("restored".to_owned());
    snapshot.needs_disks = true;
    let node = &mut snapshot.nodes[1].status;
    (node.disk_healthy, node.invalid_aborts) = (Some(false), 1);
    node.disk = Some(fulcrum_api::wire::v1::DiskSpace { free_bytes: 14, size_bytes: 100 });
    let traffic = &mut snapshot.traffic;
    (traffic.receipts_violated, traffic.tokens_unreadable) = (1, true);
    traffic.tls_expires = Some(Recording::NOW_MS / 1000 + 13 * 86_400);
    traffic.rejections = Rejections { handshakes: 7, calls: 61, connections: 1 };
    let outcomes = Outcomes { calls: 100, failed: 5, errors: [("deadline".to_owned(), 5)].into(), timed: 95, slow: 15 };
    traffic.outcomes.insert("orders".to_owned(), outcomes);
    let causes = "metadata-rolled-back fsync-slow invalid-aborts needs-disks";
    let of_router = "receipt-violated tokens-unreadable certificate-expires connections-full connections-refused \
                     calls-rejected request-errors latency-budget-burns";
    assert_eq!(ids(&snapshot).join(" "), format!("{causes} {of_router} disk-almost-full"));
}

#[test]
fn a_scale_is_a_problem_after_10_seconds_without_a_new_group() {
    let mut recording = Recording::healthy();
    let orders = recording.map.keyspace_by_name("orders").unwrap().id;
    recording.map.begin_scale(orders, 4).unwrap();
    let mut tracker = SlotTracker::default();
    let mut poll = |now_ms, new_group: Option<u64>| {
        let mut snapshot = recording.snapshot();
        snapshot.keyspaces[0].groups.extend(new_group);
        tracker.add(&mut snapshot.keyspaces, &recording.status, now_ms);
        look(&snapshot).1.pop().map(|problem| problem.what)
    };

    for (now_ms, new_group) in [(0, None), (9_000, None), (10_000, Some(3)), (19_000, Some(3))] {
        assert_eq!(poll(now_ms, new_group), None);
    }
    assert_eq!(poll(20_000, Some(3)).unwrap(), "The splits of orders make no progress.");
}

#[test]
fn a_hot_slot_is_no_problem() {
    use fulcrum_types::{Rate, Slot, Traffic};
    let mut recording = Recording::healthy();
    let rate = |requests| Rate { requests, bytes: 0 };
    let traffic = Traffic::new(rate(10_000), [(Slot(7), rate(4000)), (Slot(8), rate(400))]);
    recording.status.groups[0].replicas[0].traffic = Some((&traffic).into());
    let mut snapshot = recording.snapshot();
    SlotTracker::default().add(&mut snapshot.keyspaces, &recording.status, 0);
    assert_eq!(ids(&snapshot), [""; 0]);
    let hot = snapshot.keyspaces.iter().flat_map(|keyspace| &keyspace.hot_slots);
    assert_eq!(hot.map(|hot| (hot.slot, hot.share)).collect::<Vec<_>>(), [(7, 0.4)]);
}

#[test]
fn a_cluster_without_nodes_is_critical() {
    let snapshot = Snapshot { cluster: Recording::healthy().snapshot().cluster, ..Snapshot::default() };
    let verdict = verdict(&View::of(&snapshot, |_| true), Vec::new());
    assert_eq!([verdict.level, verdict.headline], ["critical", "No shard-node answers"]);
    assert_eq!(ids(&snapshot), ["no-nodes"]);
}

#[test]
fn a_quota_warns_from_80_percent_and_changes_the_headline_above_100() {
    let with_bytes = |used_bytes| {
        let mut recording = Recording::healthy();
        recording.status.quotas.insert("orders".to_owned(), 1000);
        recording.status.quota_used_bytes.insert("orders".to_owned(), used_bytes);
        recording.snapshot()
    };
    assert_eq!(ids(&with_bytes(799)), [""; 0]);
    assert_eq!([800, 1000].map(|bytes| ids(&with_bytes(bytes))), [["quota-almost-full"]; 2]);

    let above = with_bytes(1001);
    let (headline, problems) = look(&above);
    assert_eq!([&headline, &problems[0].what], ["1 of 2 groups rejects new data", "orders uses 101 % of its quota."]);
    assert_eq!(ids(&above), ["quota-exceeded"]);
    assert_eq!(verdict(&View::of(&above, |name| name == "feed"), Vec::new()).level, "ok");
}

#[test]
fn a_full_disk_stops_only_the_groups_that_have_not_suspended_its_replica() {
    let mut recording = Recording::healthy().with_leaderless();
    recording.status.nodes[2].disk_full = true;
    recording.status.groups[0].suspended = vec![3];
    let (headline, problems) = look(&recording.snapshot());
    assert_eq!(headline, "2 of 3 groups reject new data");
    assert_eq!((problems[0].id, &problems[0].groups[..]), ("disk-full", &[2, 3][..]));
}

#[test]
fn a_warning_that_is_a_cause_precedes_a_critical_symptom_and_does_not_lower_the_level() {
    let mut recording = Recording::healthy();
    recording.status.nodes[0].crashes = 3;
    recording.status.nodes[1].crashes = 2;
    recording.status.groups[0].ready = false;
    let verdict = verdict(&View::of(&recording.snapshot(), |_| true), Vec::new());
    let texts = Vec::from_iter(verdict.problems.iter().map(|problem| &problem.what));
    assert_eq!(texts, ["n1 has crashed 3 times in the last 30 minutes.", "g1 has no primary."]);
    assert_eq!(verdict.level, "critical");
}

#[test]
fn the_findings_of_nodes_routers_and_placement_are_problems() {
    let now_seconds = Recording::NOW_MS / 1000;
    let mut recording = Recording::healthy();
    let node = &mut recording.status.nodes[0];
    node.has_damaged_files = true;
    node.has_scrub_differences = true;
    node.certificate_expires_seconds = Some(now_seconds + 60);
    recording.status.groups[0].replicas[0].history = Some(wire::History { lacks_space: true, ..Default::default() });
    let router = wire::Router { crashes: 3, restorable_seconds: now_seconds - 300, ..Default::default() };
    let mut snapshot = Snapshot { routers: vec![router], sharing_machine: vec![2], ..recording.snapshot() };
    let stuck = wire::placement::Move { nodes_down: vec![3], shortage: Some("no room".into()), ..Default::default() };
    let names = [snapshot.keyspaces[0].name.clone(), "hidden".to_owned()];
    snapshot.moves = names.map(|keyspace| wire::placement::Move { keyspace, ..stuck.clone() }).into();
    let expected = "files-damaged scrub-differences process-crashes restorable-moment-too-old history-shortened \
                    certificate-expires replicas-share-machine zone-shortage data-outside-zones";
    assert_eq!(ids(&snapshot).join(" "), expected);

    // The continuous backup has moved to another router.
    snapshot.routers.push(wire::Router { restorable_seconds: now_seconds - 299, ..Default::default() });
    assert!(!ids(&snapshot).contains(&"restorable-moment-too-old"));
}

#[test]
fn a_transition_is_a_problem_that_names_the_users_of_plain_text() {
    let with_steps = |steps: [&str; 3]| {
        let mut recording = Recording::healthy();
        for (node, step) in recording.status.nodes.iter_mut().zip(steps) {
            node.tls_transition = step.to_owned();
        }
        recording.snapshot()
    };
    assert_eq!(ids(&with_steps([""; 3])), [""; 0]);
    assert_eq!(ids(&with_steps(["off"; 3])), [""; 0]);
    assert_eq!(look(&with_steps(["off", "connect", "off"])).1[0].what, "The ports of n2 accept plain text.");
    assert_eq!(look(&with_steps(["off", "etcd", "off"])).1[0].what, "The ports of etcd accept plain text.");

    let mut snapshot = with_steps(["", "accept", "connect"]);
    snapshot.routers = vec![wire::Router { address: "r:1".into(), ..Default::default() }];
    let member =
        |name: &str, url: &str| wire::MetadataMember { name: name.into(), peer_url: url.into(), reachable: None };
    snapshot.metadata_members = vec![member("a", "https://a"), member("b", "http://b")];
    snapshot.tls_peers.plain_text_addresses = vec!["10.0.0.7".into()];
    assert_eq!(
        look(&snapshot).1[0].what,
        "The ports of n2 and n3 accept plain text. Processes that call in plain text: n1, n2 and the router r:1. \
         Members of etcd without TLS: b. Addresses that have used it in the last minute: 10.0.0.7."
    );
}

#[test]
fn a_hidden_size_of_etcd_and_an_expiring_client_are_problems() {
    let mut snapshot = Snapshot { is_metadata_space_denied: true, ..Recording::healthy().snapshot() };
    let expires_seconds = Recording::NOW_MS / 1000 + 5 * 86_400;
    snapshot.tls_peers.expiring_certificates =
        vec![wire::ClientCertificate { expires_seconds, subject: "CN=shop".into(), address: "10.0.0.7".into() }];
    assert_eq!(ids(&snapshot), ["metadata-size-unknown", "client-certificate-expires"]);
    assert_eq!(look(&snapshot).1[1].what, "The certificate 'CN=shop' of the client at 10.0.0.7 expires in 5 days.");
}

#[test]
fn a_wrong_clock_names_its_node_and_also_the_router_if_the_nodes_outvote_it() {
    let texts = |offsets: [i64; 3]| {
        let mut recording = Recording::healthy();
        for (node, offset) in recording.status.nodes.iter_mut().zip(offsets) {
            node.clock_offset_seconds = offset;
        }
        Vec::from_iter(look(&recording.snapshot()).1.into_iter().map(|problem| problem.what))
    };
    assert_eq!(texts([10, -10, 0]), [""; 0]);
    let two = ["The clock of n1 is 48 hours ahead of the router's.", "The clock of n3 is 11 s behind the router's."];
    assert_eq!(texts([172_799, 0, -11]), two);
    assert_eq!(
        texts([600; 3]),
        ["The clock of the router r:1 differs from those of n1, n2 and n3 by up to 10 minutes."]
    );
}

#[test]
fn five_failed_calls_are_a_problem_which_other_routers_report_once() {
    let with_failures = |failed| {
        let mut snapshot = Recording::healthy().snapshot();
        let errors = [("overload".to_owned(), failed)].into();
        snapshot.traffic.outcomes.insert("orders".to_owned(), Outcomes { calls: 5, failed, errors, timed: 0, slow: 0 });
        snapshot
    };
    assert_eq!(ids(&with_failures(4)), [""; 0]);

    let failing = with_failures(5);
    let reported = wire::Problem::from(of_router(&View::of(&failing, |_| true)).remove(0));
    for snapshot in [Recording::healthy().snapshot(), failing] {
        let verdict = verdict(&View::of(&snapshot, |_| true), vec![reported.clone(); 2]);
        assert_eq!((verdict.level.as_str(), &verdict.problems), ("warning", &vec![reported.clone()]));
    }
}

const REFERENCE: &str = include_str!("../../../../docs/reference/problems.md");

/// The cells of the rows in the tables of the reference.
fn reference_rows() -> impl Iterator<Item = Vec<&'static str>> {
    REFERENCE.lines().filter_map(|line| line.strip_prefix('|')).map(|row| row.split('|').map(str::trim).collect())
}

#[test]
fn the_reference_has_a_row_for_each_alert_and_names_each_error() {
    let rules = include_str!("../../../../deploy/helm/fulcrum/files/rules/alerts.yml");
    let alerts = BTreeSet::from_iter(rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")));
    let listed = BTreeSet::from_iter(reference_rows().map(|row| row[0]).filter(|name| name.starts_with("Fulcrum")));
    let differing = Vec::from_iter(alerts.symmetric_difference(&listed));
    assert!(differing.is_empty(), "docs/reference/problems.md needs one row for each alert: {differing:?}");

    let errors = include_str!("../../../../common/types/src/error.rs");
    let is_code = |text: &&str| text.len() > 3 && text.chars().all(|c| c.is_ascii_uppercase() || c == '_');
    let codes = Vec::from_iter(errors.split('"').filter(is_code));
    assert!(codes.contains(&"DISK_FULL"));
    for code in codes {
        assert!(REFERENCE.contains(&format!("`{code}`")), "docs/reference/problems.md lacks {code}");
    }
}

#[test]
fn each_row_of_the_reference_names_existing_problems_or_gives_a_reason() {
    let sources = [
        include_str!("data.rs"),
        include_str!("encryption.rs"),
        include_str!("groups.rs"),
        include_str!("machines.rs"),
        include_str!("processes.rs"),
        include_str!("requests.rs"),
        include_str!("space.rs"),
    ];
    let sources = sources.concat();
    for row in reference_rows().filter(|row| row[0].starts_with(['F', '`'])) {
        let problems = Vec::from_iter(row[1].split('`').skip(1).step_by(2));
        assert!(!problems.is_empty() || !row[2].is_empty(), "{} needs a problem or a reason", row[0]);
        for id in problems {
            assert!(sources.contains(&format!("Problem::new(\"{id}\"")), "{} names no problem: {id}", row[0]);
        }
    }
}

#[test]
fn a_sentence_names_at_most_four_groups() {
    assert_eq!(names('g', [2, 2]), "g2");
    assert_eq!(names('g', 1..=4), "g1, g2, g3 and g4");
    assert_eq!(names('g', 1..=12), "g1, g2, g3 and 9 more");
}

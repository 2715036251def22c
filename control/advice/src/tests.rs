//! Tables of cases for the model. The round trips are a-b 30 ms, a-c 80 ms and b-c 60 ms, and an fsync takes 2 ms.

use crate::Request::{BatchGet, Bounded, CrossGroupCommit, Eventual, Linearizable, Scan, Session, Write};
use crate::Writes::{Continue, FailOver, Stop};
use crate::*;
use fulcrum_cluster::{Keyspace, KeyspaceOptions, SlotTable};
use fulcrum_placement::Load;
use fulcrum_types::Mode::{self, Async, Leaderless, Paxos, Raft, Sync};
use fulcrum_types::{Conflicts, Fsync, GroupId, KeyspaceId, NodeId, SLOTS};

struct Case {
    keyspace: Keyspace,
    observed: Observations,
}

/// Changes a case.
type Change = fn(&mut Case);

fn by_zone<T>(values: [T; 3]) -> ByZone<T> {
    ["a", "b", "c"].map(str::to_owned).into_iter().zip(values).collect()
}

fn layout(zones: &str) -> Layout {
    Layout(zones.chars().map(String::from).collect())
}

impl Case {
    /// Each word of `groups` is a layout. Clients in a and c write and read.
    fn new(mode: Mode, groups: &str) -> Self {
        let layouts: Vec<_> = groups.split(' ').map(layout).collect();
        let keyspace = Keyspace {
            id: KeyspaceId(1),
            name: "shop".into(),
            options: KeyspaceOptions::of(mode, layouts[0].0.len() as u32),
            slots: SlotTable::from_ranges(&[(0, SLOTS, GroupId(1))]).unwrap(),
            dropping: false,
            alteration: Default::default(),
            scaling: Default::default(),
            version_base: 0,
            former_nodes: Default::default(),
            initial_cluster_version: None,
        };

        let round_trips_ms = by_zone([[0.0, 30.0, 80.0], [30.0, 0.0, 60.0], [80.0, 60.0, 0.0]].map(by_zone));
        let clients = [("a", 90.0), ("c", 10.0)].map(|(zone, per_second)| {
            let demand = [Write, Eventual].map(|kind| (kind, Demand { requests: 30, per_second, measured_ms: None }));
            let round_trips_ms = round_trips_ms[zone].clone();
            (
                zone.to_owned(),
                Clients { round_trips_ms, demand: demand.into(), local_reads: true, ..Clients::default() },
            )
        });
        let observed = Observations {
            layouts: layouts.into_iter().map(|layout| (layout, 1)).collect(),
            disks: by_zone([Disk { fsync_ms: 2.0, utilization: 0.1 }; 3]),
            round_trips_ms,
            clients: clients.into(),
            ..Observations::default()
        };
        Self { keyspace, observed }
    }

    fn disk(&mut self, zone: &str, fsync_ms: f64, utilization: f64) {
        self.observed.disks.insert(zone.to_owned(), Disk { fsync_ms, utilization });
    }

    /// Adds 1,000 requests per second in zone c, and returns their path. Each round lists the layouts that it calls.
    fn send(&mut self, request: Request, access: Access, rounds: &[&str]) -> &mut Path {
        let call = |zones| Call { access, layout: layout(zones), other_keyspace: None };
        let rounds = rounds.iter().map(|round| (round.split(' ').map(call).collect(), 1)).collect();
        self.far().demand.insert(request, Demand { requests: 1000, per_second: 1000.0, measured_ms: None });
        &mut self.far().paths.entry(request).or_insert(vec![(Path { rounds, keys: 1 }, 1000.0)])[0].0
    }

    /// Zone c reads the keys 0 to 99. Zone a writes the `keys` at this total rate.
    fn write_keys(&mut self, keys: std::ops::Range<u32>, per_second: f64) {
        self.far().read_keys = vec![KeySample { per_second: 10.0, hashes: (0..100).collect() }];
        let written = KeySample { per_second, hashes: keys.cycle().take(100).collect() };
        self.observed.clients.get_mut("a").unwrap().written_keys = vec![written];
    }

    fn far(&mut self) -> &mut Clients {
        self.observed.clients.get_mut("c").unwrap()
    }
}

fn advice(mode: Mode, groups: &str, change: Change, within_ms: Option<f64>) -> Advice {
    let mut case = Case::new(mode, groups);
    change(&mut case);
    advise(&case.keyspace, &case.observed, within_ms)
}

fn present(mode: Mode, groups: &str, change: Change) -> Choice {
    advice(mode, groups, change, None).present().unwrap().clone()
}

fn names(advice: &Advice, indices: &[usize]) -> String {
    let name = |choice: &Choice| format!("{}:{}", choice.mode, choice.primary_zone.as_deref().unwrap_or(""));
    indices.iter().map(|index| name(&advice.choices[*index])).collect::<Vec<_>>().join(" ")
}

#[test]
fn latencies_follow_the_path_of_a_request() {
    let cases: &[(Mode, &str, Change, Request, [u32; 2])] = &[
        (Sync, "abc", |_| {}, Write, [82, 162]),
        (Paxos, "abc", |_| {}, Write, [32, 112]),
        (Async, "abc", |_| {}, Write, [2, 82]),
        (Leaderless, "abc", |_| {}, Write, [32, 62]),
        (Leaderless, "abc", |case| case.keyspace.options.conflicts = Conflicts::Counter, Write, [62, 122]),
        // Layouts.
        (Raft, "aab", |_| {}, Write, [2, 82]),
        (Raft, "caabb", |_| {}, Write, [142, 62]),
        (Raft, "abc bca cab", |_| {}, Write, [62, 92]),
        (Raft, "aab", |case| case.keyspace.options.primary_zone = Some("c".into()), Write, [142, 62]),
        // Disks.
        (Sync, "abc", |case| case.keyspace.options.fsync = Fsync::Never, Write, [80, 160]),
        (Raft, "abc", |case| case.disk("a", 20.0, 0.1), Write, [32, 112]),
        (Raft, "abc", |case| case.disk("a", 90.0, 0.1), Write, [90, 170]),
        (Leaderless, "abc", |case| case.disk("a", 90.0, 0.1), Write, [82, 62]),
        (Raft, "abc", |case| case.disk("b", 20.0, 1.0), Write, [60, 140]),
        (Raft, "abc", |case| case.disk("b", 70.0, 0.1), Write, [82, 162]),
        (Sync, "abc", |case| case.disk("c", 200.0, 0.1), Write, [32, 112]),
        (Raft, "abc", |case| case.disk("a", 200.0, 0.1), Write, [92, 122]),
        // Reads.
        (Raft, "abc", |_| {}, Linearizable, [0, 80]),
        (Raft, "aab", |_| {}, Eventual, [0, 60]),
        (Raft, "abc", |_| {}, Bounded, [0, 0]),
        (Raft, "abc", |case| case.far().bound_ms = Some(100.0), Bounded, [0, 80]),
        (Raft, "abc", |_| {}, Session, [0, 0]),
        (Raft, "abc", |case| _ = case.send(Session, Access::NewSession, &["abc"]), Session, [0, 80]),
        (Leaderless, "abc", |_| {}, Session, [30, 60]),
        (Leaderless, "abc", |case| case.far().bound_ms = Some(5000.0), Bounded, [30, 0]),
        // Local reads.
        (Sync, "abc", |_| {}, Linearizable, [0, 0]),
        (Sync, "aab", |_| {}, Linearizable, [0, 80]),
        (Sync, "abc", |case| case.disk("c", 200.0, 0.1), Linearizable, [0, 80]),
        (Sync, "abc", |case| case.far().local_reads = false, Linearizable, [0, 80]),
        (Sync, "abc", |case| case.write_keys(0..100, 500.0), Linearizable, [0, 0]),
        (Sync, "abc", |case| case.write_keys(0..100, 1000.0), Linearizable, [0, 80]),
        (Sync, "abc", |case| case.write_keys(0..1, 10_000.0), Linearizable, [0, 0]),
        (Sync, "abc", |case| case.write_keys(100..200, 10_000.0), Linearizable, [0, 0]),
        // Two samples from 1,000 keys have a tenth in common.
        (Sync, "abc", |case| case.write_keys(90..190, 10_000.0), Linearizable, [0, 80]),
    ];
    for (number, (mode, groups, change, request, expected)) in cases.iter().enumerate() {
        let choice = present(*mode, groups, *change);
        assert_eq!(["a", "c"].map(|zone| choice.latency_ms[zone][request] as u32), *expected, "case {number}");
    }
}

#[test]
fn a_write_is_visible_after_its_commit_notice_or_its_own_arrival() {
    assert_eq!(present(Sync, "abc", |_| {}).visibility_ms, by_zone([0.0, 18.0, 43.0]));
    assert_eq!(present(Leaderless, "abc", |_| {}).visibility_ms, by_zone([0.0, 0.0, 8.0]));
}

#[test]
fn faults_stop_the_side_that_lacks_replicas_or_etcd() {
    // The writes inside and outside of zone a and those without etcd. Losses if a is cut off, and if it is destroyed.
    type Effects = ([Writes; 3], [bool; 2]);
    let cases: &[(Mode, &str, Change, Effects)] = &[
        (Sync, "abc", |_| {}, ([Stop, FailOver, Stop], [false, false])),
        (Sync, "bac", |_| {}, ([Stop, Continue, Stop], [false, false])),
        (Sync, "abc", |case| case.keyspace.options.min_in_sync = 3, ([Stop, Stop, Stop], [false, false])),
        (Raft, "abc", |_| {}, ([Stop, FailOver, FailOver], [false, false])),
        (Raft, "aab", |_| {}, ([Continue, Stop, FailOver], [false, true])),
        (Raft, "a", |_| {}, ([Continue, Stop, Stop], [false, true])),
        (Async, "abc", |_| {}, ([Stop, FailOver, Stop], [true, true])),
        (Leaderless, "abc", |_| {}, ([Stop, Continue, Continue], [false, false])),
        (Leaderless, "abc", |case| case.keyspace.options.write_quorum = 1, ([Continue; 3], [false, true])),
    ];
    for (number, (mode, groups, change, expected)) in cases.iter().enumerate() {
        let choice = present(*mode, groups, *change);
        let cut = choice.cut_off["a"];
        let writes = [cut.inside, cut.outside, choice.without_etcd];
        assert_eq!((writes, [cut.loses_writes, choice.loses_writes_with_zone]), *expected, "case {number}");
    }
}

#[test]
fn a_faster_choice_keeps_the_guarantees_and_is_a_valid_alter() {
    let cases: &[(Mode, &str, Change, &str)] = &[
        (Sync, "bac", |_| {}, "raft:a paxos:a raft: raft:b paxos: paxos:b sync:a"),
        (Raft, "abc", |_| {}, ""),
        (Paxos, "bac", |_| {}, "paxos:a raft:a"),
        (Raft, "cab", |_| {}, "raft:a paxos:a raft:b paxos:b"),
        (Sync, "cab", |case| case.keyspace.options.min_in_sync = 3, "sync:a sync:b"),
        (Sync, "cab", |case| case.keyspace.options.fsync = Fsync::Never, "sync:a sync:b"),
        (Sync, "ab", |_| {}, ""),
        (Sync, "aab", |_| {}, ""),
        (Async, "bac", |_| {}, "async:a"),
        (Leaderless, "abc", |_| {}, ""),
    ];
    for (number, (mode, groups, change, expected)) in cases.iter().enumerate() {
        let advice = advice(*mode, groups, *change, None);
        assert_eq!(names(&advice, &advice.faster), *expected, "case {number}");
    }
}

#[test]
fn a_target_selects_the_strongest_choices_and_marks_missing_features() {
    for (target, expected, words) in [
        (100.0, "raft:b paxos:b", "The strongest"),
        (70.0, "async:b leaderless:", "It lacks transactions"),
        (50.0, "", "No choice keeps every median within 50 ms. The closest needs 62 ms."),
    ] {
        let advice = advice(Sync, "abc", |case| case.far().features = [UsedFeature::Transactions].into(), Some(target));
        let mut within = advice.within.clone();
        within.sort_unstable();
        assert_eq!(names(&advice, &within), expected);
        assert!(advice.report().verdict.iter().any(|statement| statement.text.contains(words)), "{words}");
    }
}

#[test]
fn missing_measurements_prevent_a_prediction() {
    let cases: &[(&str, Change, &str)] = &[
        ("aaa", |case| case.observed.disks.retain(|zone, _| zone == "a"), "one zone"),
        ("abc", |case| case.far().demand.clear(), "too little traffic: 60 of 100"),
        ("abc", |case| _ = case.observed.disks.remove("b"), "zone b are missing"),
        ("abc", |case| _ = case.far().round_trips_ms.remove("b"), "zone b are missing"),
        ("abc", |case| case.observed.round_trips_ms.retain(|zone, _| zone == "a"), "zone b are missing"),
    ];
    for (groups, change, words) in cases {
        let report = advice(Sync, groups, *change, None).report();
        assert!(report.tables.is_empty() && report.verdict[0].text.contains(words), "{report:?}");
    }
}

#[test]
fn a_measurement_that_contradicts_the_model_prevents_a_recommendation() {
    for (measured_ms, is_reliable) in [(120.0, false), (180.0, true), (220.0, false)] {
        let mut case = Case::new(Sync, "abc");
        case.far().demand.get_mut(&Write).unwrap().measured_ms = Some(measured_ms);
        let advice = advise(&case.keyspace, &case.observed, Some(500.0));
        assert_eq!([advice.is_reliable, !advice.faster.is_empty(), !advice.within.is_empty()], [is_reliable; 3]);
        assert_eq!(verdict(&advice).contains("instead of the predicted 162"), !is_reliable);
        assert_eq!(verdict(&advice).starts_with("No recommendation"), !is_reliable);
    }
}

fn verdict(advice: &Advice) -> String {
    advice.report().verdict.into_iter().map(|statement| statement.text).collect()
}

#[test]
fn each_round_waits_for_its_slowest_group() {
    let cases: &[(Mode, Request, Access, &[&str], u32)] = &[
        (Sync, Scan, Access::Linearizable, &["abc bac cab"], 80),
        (Sync, Scan, Access::Linearizable, &["abc bac cab", "bac"], 140),
        (Raft, Scan, Access::Eventual, &["abc bac cab"], 0),
        (Raft, CrossGroupCommit, Access::Write, &["abc", "abc"], 224),
        (Sync, CrossGroupCommit, Access::Write, &["abc", "abc"], 324),
        (Raft, CrossGroupCommit, Access::Write, &["abc bac", "cab"], 174),
    ];
    for (number, (mode, request, access, rounds, expected)) in cases.iter().enumerate() {
        let mut case = Case::new(*mode, "abc bac cab");
        case.send(*request, *access, rounds);
        let advice = advise(&case.keyspace, &case.observed, None);
        assert_eq!(advice.present().unwrap().latency_ms["c"][request] as u32, *expected, "case {number}");
    }
}

#[test]
fn one_dirty_key_sends_a_batch_to_the_primary() {
    for (keys, expected) in [(2, 0), (20, 80)] {
        let mut case = Case::new(Raft, "abc");
        case.write_keys(0..100, 100.0);
        case.send(BatchGet, Access::Local, &["abc"]).keys = keys;
        let advice = advise(&case.keyspace, &case.observed, None);
        assert_eq!(advice.choice(Sync, None).unwrap().latency_ms["c"][&BatchGet] as u32, expected);
    }
}

#[test]
fn a_choice_does_not_affect_the_other_keyspace_of_a_commit() {
    let mut case = Case::new(Raft, "abc");
    case.observed.other_keyspaces.insert(KeyspaceId(2), KeyspaceOptions::of(Sync, 3));
    let call = Call { access: Access::Write, layout: layout("abc"), other_keyspace: Some(KeyspaceId(2)) };
    case.send(CrossGroupCommit, Access::Write, &["abc"]).rounds.push(([call].into(), 1));
    let advice = advise(&case.keyspace, &case.observed, None);
    assert_eq!(advice.choice(Raft, Some("c")).unwrap().latency_ms["c"][&CrossGroupCommit] as u32, 62 + 162);
}

#[test]
fn distant_commits_across_groups_are_faster_at_a_router_beside_the_primaries() {
    let advice = advice(Raft, "abc", |case| _ = case.send(CrossGroupCommit, Access::Write, &["abc", "abc"]), None);
    assert!(verdict(&advice).contains("from c to a router in a (144 ms instead of 224)"));
    assert!(advice.choice(Raft, Some("c")).unwrap().commit_routers.is_empty());
}

#[test]
fn the_verdict_names_the_guarantee_that_another_mode_gives_up() {
    let to_raft = verdict(&advice(Sync, "bac", |_| {}, None));
    assert!(to_raft.contains("old disk") && to_raft.contains("same guarantees: sync"), "{to_raft}");
    assert_eq!(verdict(&advice(Sync, "abc", |_| {}, Some(115.0))).matches("old disk").count(), 1);
    let waiting = verdict(&advice(Sync, "bac", |case| case.keyspace.options.wait_after_restart = true, None));
    assert!(waiting.starts_with("Fastest: raft") && !waiting.contains("old disk"), "{waiting}");

    let mut case = Case::new(Raft, "abc");
    case.send(Linearizable, Access::Local, &["abc"]);
    let to_sync = verdict(&advise(&case.keyspace, &case.observed, None));
    assert!(to_sync.starts_with("Fastest: sync") && to_sync.contains("etcd is down"), "{to_sync}");
}

#[test]
fn a_mirror_saves_the_time_of_a_read_and_is_offered_only_for_many_reads() {
    // 1,000 reads per second take 80.3 ms, and 100 take 0.3 ms.
    let read_mostly = verdict(&advice(Raft, "abc", |case| _ = case.send(Scan, Access::Linearizable, &["abc"]), None));
    assert!(read_mostly.ends_with(&format!("A mirror would save 73.0 ms per read. {MIRROR_SUITS}")), "{read_mostly}");

    let balanced = advice(Raft, "abc", |_| {}, None);
    assert!(!verdict(&balanced).contains("mirror"));
    assert!(balanced.report().facts.last().unwrap().starts_with("A mirror would save 0.3 ms per read."));
    assert!(!advice(Leaderless, "abc", |_| {}, None).report().facts.concat().contains("mirror"));

    for (mode, has_mirrors) in [(Sync, true), (Leaderless, false)] {
        let one_zone = advice(mode, "aaa", |case| case.observed.disks.retain(|zone, _| zone == "a"), None);
        assert_eq!(verdict(&one_zone).contains(MIRROR_SUITS), has_mirrors);
    }
}

#[test]
fn raft_and_paxos_share_a_column_that_keeps_the_measured_times() {
    let measure: Change = |case| case.far().demand.get_mut(&Write).unwrap().measured_ms = Some(115.0);
    let tables = advice(Paxos, "abc", measure, None).report().tables;
    assert!(tables.iter().all(|table| table.headings() == ["sync", "raft/paxos", "async", "leaderless"]));
    assert_eq!((tables[1].present, &*tables[1].sections[1].rows[0].cells[1].text), (Some(Raft), "112 (115)"));
}

/// The zones a and b are 2 ms apart, and have two machines each. Zone c has one.
fn with_region(case: &mut Case) {
    let node = |zone: char| Load { zone: Some(zone.into()), ..Load::default() };
    case.observed.nodes = (1..).map(NodeId).zip("ababc".chars().map(node)).collect();
    case.observed.round_trips_ms.get_mut("a").unwrap().insert("b".into(), 2.0);
    case.observed.clients.get_mut("a").unwrap().round_trips_ms.insert("b".into(), 2.0);
}

#[test]
fn a_list_of_near_zones_is_offered_with_the_outage_that_it_gives_up() {
    for (groups, words) in [
        ("acc", "It gives up surviving the loss of a,b together"),
        ("abc", "which already stops some. The loss of one of these zones can then stop writes too."),
    ] {
        let advice = advice(Sync, groups, with_region, None);
        let near = &advice.choices[advice.nearer.unwrap()];
        assert_eq!(near.command.as_deref(), Some("fulcrum keyspace alter shop --mode sync --zones a,b"));
        assert!(near.latency_ms["a"][&Write] < 7.0 && verdict(&advice).contains(words), "{}", verdict(&advice));
        assert!(advice.faster.iter().all(|index| advice.choices[*index].move_to.is_none()));
        assert_eq!(advice.report().tables[0].sections[0].rows.last().unwrap().label, "replicas in a,b");
    }
    assert_eq!(advice(Sync, "aab", with_region, None).nearer, None);
}

#[test]
fn no_choice_has_its_primary_zone_outside_its_zones() {
    let mut case = Case::new(Sync, "cab");
    with_region(&mut case);
    case.keyspace.options.primary_zone = Some("c".into());
    let moved = advise(&case.keyspace, &case.observed, None);
    assert!(moved.choices[moved.nearer.unwrap()].command.as_ref().unwrap().ends_with("a,b --primary-zone ''"));

    let list: Change = |case| case.keyspace.options.zones = "a,b".parse().unwrap();
    assert!(advice(Sync, "aab", list, None).choice(Sync, Some("c")).is_none());
    assert!(advice(Sync, "abc", list, None).obstacle.unwrap().contains("is moving"));
}

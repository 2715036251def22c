//! Tables of cases for the model. The round trips are a-b 30 ms, a-c 80 ms and b-c 60 ms, and an fsync takes 2 ms.

use crate::Request::{Bounded, Eventual, Linearizable, Session, Write};
use crate::Writes::{Continue, FailOver, Stop};
use crate::*;
use fulcrum_cluster::{Keyspace, KeyspaceOptions, SlotTable};
use fulcrum_types::Mode::{self, Async, Leaderless, Paxos, Raft, Sync};
use fulcrum_types::{Conflicts, Fsync, GroupId, KeyspaceId, SLOTS};

struct Case {
    keyspace: Keyspace,
    observed: Observations,
}

/// Changes a case.
type Change = fn(&mut Case);

fn by_zone<T>(values: [T; 3]) -> ByZone<T> {
    ["a", "b", "c"].map(str::to_owned).into_iter().zip(values).collect()
}

impl Case {
    /// Each word of `groups` is a layout. Clients in a and c write and read.
    fn new(mode: Mode, groups: &str) -> Self {
        let layouts: Vec<_> = groups.split(' ').map(|word| Layout(word.chars().map(String::from).collect())).collect();
        let keyspace = Keyspace {
            id: KeyspaceId(1),
            name: "shop".into(),
            options: KeyspaceOptions::of(mode, layouts[0].0.len() as u32),
            slots: SlotTable::from_ranges(&[(0, SLOTS, GroupId(1))]).unwrap(),
            dropping: false,
            alteration: Default::default(),
            scaling: Default::default(),
            version_base: 0,
        };

        let round_trips_ms = by_zone([[0.0, 30.0, 80.0], [30.0, 0.0, 60.0], [80.0, 60.0, 0.0]].map(by_zone));
        let clients = [("a", 90.0), ("c", 10.0)].map(|(zone, per_second)| {
            let demand = [Write, Eventual].map(|kind| (kind, Demand { requests: 30, per_second, measured_ms: None }));
            let round_trips_ms = round_trips_ms[zone].clone();
            (zone.to_owned(), Clients { round_trips_ms, demand: demand.into(), ..Clients::default() })
        });
        let observed = Observations {
            layouts: layouts.into_iter().map(|layout| (layout, 1)).collect(),
            disks: by_zone([Disk { fsync_ms: 2.0, utilization: 0.1 }; 3]),
            round_trips_ms,
            clients: clients.into(),
            warnings: Vec::new(),
        };
        Self { keyspace, observed }
    }

    fn disk(&mut self, zone: &str, fsync_ms: f64, utilization: f64) {
        self.observed.disks.insert(zone.to_owned(), Disk { fsync_ms, utilization });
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
        (Raft, "abc", |case| case.far().sessions_are_new = true, Session, [0, 80]),
        (Leaderless, "abc", |_| {}, Session, [30, 60]),
        (Leaderless, "abc", |case| case.far().bound_ms = Some(5000.0), Bounded, [30, 0]),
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
        assert!(report.tables.is_empty() && report.facts[0].contains(words), "{report:?}");
    }
}

#[test]
fn a_measurement_that_contradicts_the_model_causes_a_warning() {
    let warnings = |measured_ms| {
        let mut case = Case::new(Sync, "abc");
        case.far().demand.get_mut(&Write).unwrap().measured_ms = Some(measured_ms);
        advise(&case.keyspace, &case.observed, None).warnings.concat()
    };
    assert_eq!(warnings(180.0), "");
    assert!(warnings(300.0).contains("writes from c take 300 ms instead of 162"));
}

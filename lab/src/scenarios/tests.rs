//! Plays every scenario in three zones, and the long search in all topologies. A scenario mostly waits, so a few labs
//! share the work.

use super::stage::Failure;
use super::*;
use crate::fault::{Direction, Fault, Peers, ZoneFault};
use crate::lab::faults::Part;
use crate::mutex::lock;
use crate::{Lab, LabOptions, Topology, Zone};
use fulcrum_api::task;
use fulcrum_client::KeyspaceSpec;
use fulcrum_types::{NodeId, Role};
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// The number of nodes of each lab.
const LABS: [u64; 4] = [5, 3, 3, 3];

/// A run of a scenario, and what it must end with.
struct Case {
    scenario: &'static Scenario,
    /// Runs after each change of the report.
    interfere: fn(&Lab),
    /// A part of the reason why the run must not show its effect.
    fails_with: Option<&'static str>,
}

impl Case {
    fn passing(scenario: &'static Scenario) -> Self {
        Self { scenario, interfere: |_| {}, fails_with: None }
    }
}

static DEAD_BACKUP: Scenario = Scenario { script: |stage| Box::pin(kill_backup(stage)), ..split_vote::SCENARIO };

/// A dead backup does not show that its group has no primary.
async fn kill_backup(stage: &Stage<'_>) -> Result<String, Failure> {
    let (_, [ledger]) = stage.arrange([("ledger", Role::Primary)]).await?;
    stage.lab.begin(Fault::Kill, ledger.backups[0]).await;
    ledger.stays_without_primary(Duration::from_secs(1)).await?;
    Ok(String::new())
}

fn cases() -> Vec<Case> {
    let failing = |scenario, reason, interfere: fn(&Lab)| Case { scenario, interfere, fails_with: Some(reason) };
    let open_links = |lab: &Lab| lab.end(Fault::Partition(Peers::Nodes, Direction::Both), Part::Nodes);
    let mut cases = vec![
        failing(&DEAD_BACKUP, "is down", |_| {}),
        failing(&split_vote::SCENARIO, "elected a primary despite the delays", |lab| {
            lab.end(Fault::DelayVotes, Part::Nodes)
        }),
        failing(&siblings::SCENARIO, "despite the partition", open_links),
        failing(&lose_a_region::SCENARIO, "accepted a write without its region", |lab| {
            lab.end(Fault::Zone(ZoneFault::Lost), Part::Zone(Zone::B))
        }),
    ];
    cases.extend(all().iter().rev().map(Case::passing));
    cases
}

/// Counts the moments in the last recording.
fn moments(lab: &Lab) -> usize {
    let (mut from, mut moments) = (0, 0);
    loop {
        let page = lab.recorder().page(from);
        let events = page["events"].as_array().unwrap();
        if events.is_empty() {
            return moments;
        }
        from += events.len();
        moments += events.iter().filter(|event| event["type"] == "moment").count();
    }
}

/// An overloaded machine can fail a step, so the function repeats a run that has broken no guarantee.
async fn play(lab: &Lab, case: Case) {
    let (id, until) = (case.scenario.id, Instant::now() + Duration::from_secs(120));
    let topology = lab.topology();
    let report = loop {
        let report = case.scenario.play(lab, |_| (case.interfere)(lab)).await;
        let Outcome { verdict, text } = report.outcome.as_ref().unwrap();
        println!("{topology}, {id}, {} ms: {verdict:?}: {text}", report.took_ms);
        match case.fails_with {
            None if *verdict == Verdict::Shown => break report,
            Some(reason) if *verdict == Verdict::NotShown && text.contains(reason) => break report,
            _ => assert!(*verdict == Verdict::NotShown && Instant::now() < until, "{id}: {report:?}"),
        }
    };
    let status = lab.status().await.unwrap();
    assert!(status.nodes.iter().all(|node| node.reachable), "{id} left a node down");
    assert_eq!(lab.topology(), topology, "{id} left its topology");
    let is_of_workload = |name: &str| crate::KEYSPACES.iter().any(|(keyspace, _)| *keyspace == name);
    assert!(status.groups.iter().all(|group| is_of_workload(&group.keyspace)), "{id} left a keyspace");
    if case.fails_with.is_none() {
        assert_eq!(report.steps.len(), case.scenario.steps.len(), "{id}");
        assert_eq!(moments(lab), 1, "{id} must select one moment of its diagram");
    }
    if id == eventually::SCENARIO.id {
        check_curves(&report.steps[0].curves);
    }
}

/// Checks only what holds at any speed of the machine. One of the 3 replicas has acknowledged the write, and serves it.
fn check_curves(curves: &[Curve]) {
    let modes: Vec<_> = curves.iter().map(|curve| curve.mode).collect();
    assert_eq!(modes, ["sync", "async", "raft", "paxos", "leaderless"]);
    for curve in curves {
        assert!(curve.points.iter().all(|point| 3 * point.current >= point.reads), "{curve:?}");
        assert!(curve.points.iter().any(|point| point.current < point.reads), "{curve:?}");
    }
}

/// Changes or drops each keyspace, as a user can.
async fn change_keyspaces(lab: &Lab) {
    let admin = lab.client().admin();
    for (name, mode) in [("orders", "raft"), ("feed", "sync"), ("ledger", "async"), ("stock", "raft")] {
        let spec = KeyspaceSpec { mode: Some(mode.into()), primary_zone: Some("c".into()), ..KeyspaceSpec::default() };
        admin.alter_keyspace(name, spec).await.unwrap();
    }
    admin.force_drop_keyspace("carts").await.unwrap();
}

/// Plays each scenario in a new lab, and then again after changes and faults.
async fn play_each_scenario_twice(topology: Topology) {
    let lab = Lab::start(LabOptions { topology, ..LabOptions::default() }).await.unwrap();
    lab.set_load(1);
    for scenario in all() {
        play(&lab, Case::passing(scenario)).await;
    }

    for (scenario, node) in all().iter().rev().zip(lab.nodes().into_iter().cycle()) {
        change_keyspaces(&lab).await;
        lab.client().admin().drain_node(node).await.unwrap();
        tokio::time::sleep(Duration::from_secs(2)).await;
        lab.begin(Fault::JumpClock(3600), NodeId(1)).await;
        lab.begin(Fault::ISOLATE, NodeId(2)).await;
        lab.begin(Fault::Kill, node).await;
        lab.begin(Fault::Kill, Part::Etcd).await;
        play(&lab, Case::passing(scenario)).await;
    }
    lab.stop().await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "long search"]
async fn long_search_plays_each_scenario_in_one_room() {
    play_each_scenario_twice(Topology::OneRoom).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "long search"]
async fn long_search_plays_each_scenario_in_three_zones() {
    play_each_scenario_twice(Topology::ThreeZones).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "long search"]
async fn long_search_plays_each_scenario_in_two_regions() {
    play_each_scenario_twice(Topology::TwoRegions).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "long search"]
async fn long_search_plays_each_scenario_in_three_regions() {
    play_each_scenario_twice(Topology::ThreeRegions).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn each_scenario_shows_its_effect_and_fails_without_its_fault() {
    let cases = Mutex::new(cases());
    // A lab takes the largest of the remaining scenarios that fit it.
    let next = &|nodes: u64| {
        let mut cases = lock(&cases);
        let fitting = cases.iter().enumerate().filter(|(_, case)| case.scenario.nodes as u64 <= nodes);
        let (at, _) = fitting.max_by_key(|(_, case)| case.scenario.nodes)?;
        Some(cases.remove(at))
    };
    let labs = LABS.map(|nodes| async move {
        let options = LabOptions { nodes, groups: 1, topology: Topology::ThreeZones, ..LabOptions::default() };
        let lab = Lab::start(options).await.unwrap();
        change_keyspaces(&lab).await;
        while let Some(case) = next(nodes) {
            play(&lab, case).await;
        }
        lab.stop().await;
    });
    task::join_all(labs).await;
}

#[test]
fn the_concepts_page_has_the_command_of_each_scenario_in_its_chapter() {
    let page = include_str!("../../../docs/concepts.md");
    for scenario in all() {
        let heading = format!("{}\n", scenario.chapter.title());
        let section = page.split("\n## ").find(|section| section.starts_with(&heading));
        let command = format!("`fulcrum lab run {}`", scenario.id);
        assert!(section.is_some_and(|text| text.contains(&command)), "{command}");
    }
}

#[test]
fn the_course_finishes_each_chapter_before_the_next() {
    let mut chapters: Vec<Chapter> = all().iter().map(|scenario| scenario.chapter).collect();
    chapters.dedup();
    assert_eq!(chapters, Chapter::ALL);
}

//! Cuts off each zone, and compares what happens to the writes with what the status has said before.

use crate::parallel;
use crate::site::{Geography, MODES, Regions, ms, zone_list};
use fulcrum_api::task;
use fulcrum_client::v1::status_response::Survival;
use fulcrum_client::{KeyspaceSpec, Mode, NodeId};
use fulcrum_lab::checked_load::spec;
use std::collections::BTreeSet;
use tokio::time::sleep;

/// A cluster and its keyspaces.
struct Layout {
    name: &'static str,
    zones: u64,
    nodes: u64,
    keyspaces: Vec<(String, KeyspaceSpec)>,
    /// A node that dies before the status.
    dead_node: Option<NodeId>,
    /// Whether etcd fails together with each zone.
    loses_etcd: bool,
}

impl Layout {
    /// Has a keyspace of 3 replicas in each mode.
    fn new(name: &'static str, zones: u64, nodes: u64) -> Self {
        let keyspaces = MODES.map(|mode| (mode.to_string(), spec(mode, 2, 3))).into();
        Self { name, zones, nodes, keyspaces, dead_node: None, loses_etcd: false }
    }

    /// Adds keyspaces whose writes need these numbers of replicas.
    fn with(mut self, mode: Mode, replicas: u32, needed: &[u32]) -> Self {
        for needed in needed.iter().copied() {
            let mut spec = spec(mode, 2, replicas);
            *(if mode.is_ordered() { &mut spec.min_in_sync } else { &mut spec.write_quorum }) = Some(needed);
            self.keyspaces.push((format!("{mode}-{needed}-of-{replicas}"), spec));
        }
        self
    }

    /// Returns the statement about each keyspace, and whether it accepts writes 5 s after the loss of the zone.
    async fn cut_off(&self, zone: u64) -> Vec<(Survival, bool)> {
        let etcd_zone = if self.loses_etcd { zone } else { self.zones + 1 };
        let geography = Geography { zones: self.zones, nodes: self.nodes, etcd_zone, round_trip: |_, _| ms(10) };
        let client_zone = zone % self.zones + 1;
        let mut regions = Regions::start(geography, &[client_zone]).await;
        regions.create(&self.keyspaces).await;
        if let Some(node) = self.dead_node {
            regions.cluster.crash_node(node).await;
            sleep(ms(4_000)).await;
        }

        let statements = regions.observer.admin().status(None).await.unwrap().survival;
        regions.cut_off(&[zone]);
        sleep(ms(5_000)).await;
        let outcome =
            async |name: &String| (statements[name].clone(), Regions::written_share(client_zone, name).await == 1.0);
        task::join_all(self.keyspaces.iter().map(|(name, _)| outcome(name))).await
    }
}

fn layouts() -> Vec<Layout> {
    let mut listed = Layout::new("2 of 3 zones listed", 3, 4);
    listed.keyspaces.iter_mut().for_each(|(_, spec)| spec.zones = zone_list(&[1, 2]));
    let two_by_two = Layout { keyspaces: Vec::new(), ..Layout::new("2 zones, 2 + 2 nodes", 2, 4) };
    vec![
        Layout::new("3 zones", 3, 3).with(Mode::Sync, 3, &[3]),
        Layout { loses_etcd: true, ..Layout::new("3 zones, etcd fails too", 3, 3) },
        Layout { dead_node: Some(NodeId(3)), ..Layout::new("3 zones, node in z3 dead", 3, 3) },
        Layout::new("2 zones, 2 + 1 nodes", 2, 3).with(Mode::Sync, 3, &[1]).with(Mode::Async, 3, &[2]),
        two_by_two.with(Mode::Sync, 4, &[1, 2, 3]).with(Mode::Async, 4, &[1, 2, 3]).with(Mode::Leaderless, 4, &[2, 3]),
        listed,
    ]
}

#[test]
#[ignore = "slow"]
fn writes_continue_after_the_loss_of_exactly_the_zones_that_the_status_names() {
    let mut seen = BTreeSet::new();
    let mut contradictions = Vec::new();
    println!("| layout | keyspace | statement | writes continued without | writes stopped without |");
    for layout in layouts() {
        let runs = parallel::map(1..=layout.zones, |zone| fulcrum_sim_hosts::run_test(|| layout.cut_off(zone)));
        for (index, (name, spec)) in layout.keyspaces.iter().enumerate() {
            let mut outcomes = [Vec::new(), Vec::new()];
            for (number, run) in (1..).zip(&runs) {
                let zone = format!("z{number}");
                let (statement, has_continued) = &run[index];
                let is_promised =
                    statement.survived_zones.contains(&zone) && !(layout.loses_etcd && statement.needs_etcd);
                if is_promised != *has_continued {
                    contradictions.push(format!("{}: {name} without {zone}", layout.name));
                }
                seen.insert((spec.mode.clone(), *has_continued));
                outcomes[usize::from(*has_continued)].push(zone);
            }
            let [stopped, continued] = outcomes.map(|zones| zones.join(" "));
            println!("| {} | {name} | {} | {continued} | {stopped} |", layout.name, runs[0][index].0.summary);
        }
    }
    assert!(contradictions.is_empty(), "{contradictions:#?}");
    assert_eq!(seen.len(), 2 * MODES.len(), "a mode lacks one of the two outcomes");
}

//! Builds the simulation plan for the cluster in which a conformance scenario runs.

use super::Scenario;
use super::harness::{KEYSPACE, KEYSPACE_NAME};
use crate::environment::metadata::MetadataQuality;
use crate::environment::time::Time;
use crate::plan::{GroupPlan, Load, Plan, PlanOptions, Workload};
use crate::workloads::transactions::plan::TransactionPlan;
use bytes::Bytes;
use fulcrum_cluster::keyspace::KeyspaceOptions;
use fulcrum_cluster::map::{ClusterId, ClusterMap, NodeInfo};
use fulcrum_replication::Options;
use fulcrum_types::{Fsync, GroupId, MapVersion, Mode, NodeId};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Returns the plan of a cluster without random faults. All groups belong to one keyspace.
pub(super) fn plan(mode: Mode, seed: u64, scenario: &Scenario) -> Plan {
    let groups = scenario.groups;
    let base = Plan::of(seed, PlanOptions::scripted(Workload::SingleKeys, mode));
    let placement: Vec<Vec<NodeId>> = groups.iter().map(|nodes| nodes.iter().copied().map(NodeId).collect()).collect();
    let nodes: BTreeSet<NodeId> = placement.iter().flatten().copied().collect();

    let keyspace = keyspace_options(mode, scenario, &placement);
    let options =
        Options { min_in_sync: keyspace.min_in_sync as usize, ..Options::new(GroupId::ZERO, NodeId::ZERO, mode) };
    let map = Arc::new(cluster_map(&nodes, keyspace, &placement));

    Plan {
        fsync: Fsync::Always,
        tick: options.heartbeat.as_nanos() as Time / 4,
        store_quality: MetadataQuality::GOOD,
        iteration_stall_ppm: 0,
        load: Load { processes: 0, ..base.load },
        groups: (1..)
            .map(GroupId)
            .zip(placement)
            .map(|(group, replicas)| GroupPlan { keyspace: KEYSPACE, group, replicas, keys: keys_of(&map, group) })
            .collect(),
        nodes: nodes.into_iter().collect(),
        transactions: Some(one_coordinator(seed)),
        leaderless: None,
        map,
        options,
        ..base
    }
}

fn keyspace_options(mode: Mode, scenario: &Scenario, placement: &[Vec<NodeId>]) -> KeyspaceOptions {
    // Round the replication factor down to an odd number. A group has an even number of replicas only while one of them
    // is being replaced.
    let largest = placement.iter().map(Vec::len).max().unwrap_or(1);
    let factor = (largest - 1) / 2 * 2 + 1;
    let mut keyspace = KeyspaceOptions { groups: placement.len() as u32, ..KeyspaceOptions::of(mode, factor as u32) };
    if let Some((conflicts, write_quorum, read_quorum)) = scenario.leaderless {
        keyspace.replication_factor = largest as u32;
        keyspace.conflicts = conflicts;
        keyspace.write_quorum = write_quorum;
        keyspace.read_quorum = read_quorum;
    }
    keyspace
}

fn cluster_map(nodes: &BTreeSet<NodeId>, keyspace: KeyspaceOptions, placement: &[Vec<NodeId>]) -> ClusterMap {
    let mut map = ClusterMap::new(ClusterId::new("conformance").expect("the name is valid"));
    for node in nodes {
        map.set_node(*node, NodeInfo::new(node.to_string()));
    }
    map.add_keyspace(KEYSPACE_NAME, keyspace).expect("the keyspace options are valid");
    for (group, replicas) in (1..).map(GroupId).zip(placement) {
        map.set_replicas(group, replicas.clone());
    }
    map.with_version(MapVersion(1))
}

/// Returns two keys of a group.
fn keys_of(map: &ClusterMap, group: GroupId) -> Vec<Bytes> {
    let names = std::iter::once("k".to_owned()).chain((1..).map(|number| format!("k{number}")));
    let own = names.map(Bytes::from).filter(|name| map.group_of(KEYSPACE, name) == Some(group));
    own.take(2).collect()
}

/// Returns a plan with one client and one coordinator. The coordinator crashes only when the scenario requests it.
fn one_coordinator(seed: u64) -> TransactionPlan {
    let base = Plan::of(seed, PlanOptions::scripted(Workload::Transactions, Mode::Sync)).transactions;
    TransactionPlan {
        coordinators: 1,
        clients: 1,
        crash_ppm: 0,
        options: fulcrum_two_phase::Options::default(),
        ..base.expect("the plan has transactions")
    }
}

//! Builds the simulation plan for the cluster in which a conformance scenario runs.

use super::Scenario;
use super::harness::{GROUP, KEY};
use crate::environment::metadata::MetadataQuality;
use crate::environment::time::Time;
use crate::plan::{GroupPlan, Load, Plan, PlanOptions, Workload};
use fulcrum_cluster::keyspace::KeyspaceOptions;
use fulcrum_cluster::map::{ClusterId, ClusterMap, NodeInfo};
use fulcrum_placement::AddKeyspace;
use fulcrum_replication::Options;
use fulcrum_types::{Conflicts, Fsync, GroupId, KeyspaceId, MapVersion, Mode, NodeId};
use std::sync::Arc;

/// Returns the plan of a cluster with one group, and without random faults.
pub(super) fn plan(mode: Mode, seed: u64, scenario: &Scenario) -> Plan {
    let base = Plan::of(seed, PlanOptions::scripted(Workload::SingleKeys, mode));
    let nodes: Vec<NodeId> = (1..=scenario.replicas).map(NodeId).collect();

    let keyspace = keyspace_options(mode, scenario);
    let options =
        Options { min_in_sync: keyspace.min_in_sync as usize, ..Options::new(GroupId::ZERO, NodeId::ZERO, mode) };
    let map = Arc::new(cluster_map(&nodes, keyspace));

    Plan {
        fsync: Fsync::Always,
        tick: options.heartbeat.as_nanos() as Time / 4,
        store_quality: MetadataQuality::GOOD,
        iteration_stall_ppm: 0,
        load: Load { processes: 0, ..base.load },
        groups: vec![GroupPlan { keyspace: KeyspaceId(1), group: GROUP, replicas: nodes.clone(), keys: vec![KEY] }],
        nodes,
        leaderless: None,
        map,
        options,
        ..base
    }
}

fn keyspace_options(mode: Mode, scenario: &Scenario) -> KeyspaceOptions {
    // Round the replication factor down to an odd number. An ordered group has an even number of replicas only while
    // one of them is being replaced.
    let replicas = scenario.replicas as u32;
    let factor = (replicas - 1) / 2 * 2 + 1;
    let mut keyspace = KeyspaceOptions { groups: 1, ..KeyspaceOptions::of(mode, factor) };
    if let Some((write_quorum, read_quorum)) = scenario.quorums {
        keyspace.replication_factor = replicas;
        keyspace.conflicts = Conflicts::Siblings;
        keyspace.write_quorum = write_quorum;
        keyspace.read_quorum = read_quorum;
    }
    keyspace
}

fn cluster_map(nodes: &[NodeId], keyspace: KeyspaceOptions) -> ClusterMap {
    let mut map = ClusterMap::new(ClusterId::new("conformance").expect("the name is valid"));
    for node in nodes {
        map.set_node(*node, NodeInfo::new(node.to_string()));
    }
    map.add_keyspace("orders", keyspace).expect("the keyspace options are valid");
    map.set_replicas(GROUP, nodes.to_vec());
    map.with_version(MapVersion(1))
}

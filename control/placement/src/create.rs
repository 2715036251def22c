//! Lays out a new keyspace: its slots come from the [ring](crate::ring), and its replicas go to the emptiest nodes.

use crate::choose::{Load, count_replicas, place};
use crate::cluster_state::Measurements;
use crate::disks::Disks;
use crate::ring::propose_slots;
use fulcrum_cluster::map::Layout;
use fulcrum_cluster::{ClusterMap, KeyspaceOptions, MapError, SlotTable};
use fulcrum_types::{GroupId, KeyspaceId, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// Nodes that should get no replicas of new groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnsuitableNodes {
    /// Nodes that have no lease, or are isolated. They get replicas only if there are too few other nodes.
    pub dead: BTreeSet<NodeId>,
    /// Nodes that are being drained. They get no replicas.
    pub drained: BTreeSet<NodeId>,
    /// The disks. A node with a full one counts like a dead node, and one with a small disk gets fewer replicas.
    pub measured: Measurements,
}

/// Adds keyspaces to a [`ClusterMap`], and chooses their nodes.
pub trait AddKeyspace {
    /// Adds a keyspace, and avoids the nodes in `unsuitable`. After an error, the map is unchanged.
    fn add_keyspace_beside(&mut self, name: &str, options: KeyspaceOptions, unsuitable: &UnsuitableNodes) -> Added;

    /// Adds a keyspace to a cluster whose nodes are all suitable.
    fn add_keyspace(&mut self, name: &str, options: KeyspaceOptions) -> Added {
        self.add_keyspace_beside(name, options, &UnsuitableNodes::default())
    }
}

type Added = Result<KeyspaceId, MapError>;

impl AddKeyspace for ClusterMap {
    fn add_keyspace_beside(&mut self, name: &str, options: KeyspaceOptions, unsuitable: &UnsuitableNodes) -> Added {
        let mut loads = loads(self, unsuitable);
        loads.retain(|_, load| options.zones.allows(load.zone.as_deref()));
        self.add_keyspace_with(name, options.clone(), &unsuitable.drained, |groups| lay_out(groups, &options, loads))
    }
}

fn lay_out(
    groups: &[GroupId],
    options: &KeyspaceOptions,
    mut loads: BTreeMap<NodeId, Load>,
) -> Result<Layout, MapError> {
    let rejection = |reason: &str| MapError::Placement(reason.to_owned());

    // Each placement raises the loads that the next one sees.
    let mut replicas = Vec::new();
    for group in groups {
        let nodes = place(*group, options.replication_factor as usize, options.primary_zone.as_deref(), &mut loads);
        replicas.push(nodes.ok_or_else(|| rejection("the nodes are too few for the replicas; nothing was created"))?);
    }
    let slots = propose_slots(groups).and_then(SlotTable::new);
    Ok(Layout { slots: slots.ok_or_else(|| rejection("a keyspace needs at least one group"))?, replicas })
}

/// Returns the load of each node that may receive replicas.
fn loads(map: &ClusterMap, unsuitable: &UnsuitableNodes) -> BTreeMap<NodeId, Load> {
    let mut loads = BTreeMap::new();
    for (id, info) in map.nodes().iter().filter(|(id, _)| !unsuitable.drained.contains(id)) {
        let load = Load { zone: info.zone.clone(), machine: info.machine.clone(), ..Load::default() };
        loads.insert(*id, Load { unsuitable: unsuitable.dead.contains(id), ..load });
    }
    Disks::reported(&unsuitable.measured).describe(&mut loads);

    for (id, group) in map.groups() {
        let primary_zone = map.keyspace_of(*id).and_then(|keyspace| keyspace.options.primary_zone.as_deref());
        count_replicas(&mut loads, &group.replicas, primary_zone);
    }
    loads
}

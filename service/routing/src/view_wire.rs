//! Converts a routing view to the message of `Admin.WatchMap`.

use crate::RoutingView;
use fulcrum_api::wire::v1::{self, cluster_map};
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_cluster::map::{NodeInfo, ShardGroup};
use fulcrum_types::{GroupId, NodeId, SLOTS, Slot};

impl RoutingView {
    /// Returns the cluster map with the known primaries. It lacks the keyspaces that are being dropped.
    #[must_use]
    pub fn to_wire(&self) -> v1::ClusterMap {
        let map = &self.map;
        let usable_keyspaces = map.keyspaces().values().filter(|keyspace| !keyspace.dropping);
        v1::ClusterMap {
            cluster_id: map.cluster_id().to_string(),
            version: map.version().0,
            nodes: map.nodes().iter().map(|(id, node)| node_to_wire(*id, node)).collect(),
            keyspaces: usable_keyspaces.map(|keyspace| keyspace_to_wire(keyspace)).collect(),
            groups: map.groups().iter().map(|(id, group)| self.group_to_wire(*id, group)).collect(),
        }
    }

    /// A group without a known primary has 0 as its primary and epoch.
    fn group_to_wire(&self, id: GroupId, group: &ShardGroup) -> cluster_map::Group {
        let primary = self.primary(id);
        cluster_map::Group {
            id: id.0,
            keyspace: group.keyspace.0,
            replicas: group.replicas.iter().map(|node| node.0).collect(),
            primary: primary.map_or(0, |primary| primary.node.0),
            epoch: primary.map_or(0, |primary| primary.epoch.0),
        }
    }
}

fn node_to_wire(id: NodeId, node: &NodeInfo) -> cluster_map::Node {
    cluster_map::Node { id: id.0, address: node.address.clone(), zone: node.zone.clone().unwrap_or_default() }
}

fn keyspace_to_wire(keyspace: &Keyspace) -> cluster_map::Keyspace {
    cluster_map::Keyspace {
        id: keyspace.id.0,
        name: keyspace.name.clone(),
        options: Some((&keyspace.options).into()),
        slots: (0..SLOTS).map(|slot| keyspace.slots.group_of(Slot(slot)).0).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Primary;
    use fulcrum_cluster::KeyspaceOptions;
    use fulcrum_cluster::map::{ClusterId, ClusterMap};
    use fulcrum_placement::AddKeyspace;
    use fulcrum_types::{Epoch, Mode};

    #[test]
    fn the_message_has_the_options_and_the_primaries() {
        let mut map = ClusterMap::new(ClusterId::new("test").unwrap());
        for id in 1..=3 {
            map.set_node(NodeId(id), NodeInfo::new(format!("127.0.0.1:{id}")));
        }
        let id = map.add_keyspace("orders", KeyspaceOptions::of(Mode::Async, 2)).unwrap();
        let options = map.keyspace(id).unwrap().options.clone();
        let primary = Primary { node: NodeId(2), epoch: Epoch(5) };

        let mut wire = RoutingView::with_primaries(map.into(), [(GroupId(1), primary)]).to_wire();
        assert_eq!((wire.groups[0].primary, wire.groups[0].epoch, wire.groups[1].primary), (2, 5, 0));
        let keyspace = wire.keyspaces.remove(0);
        assert_eq!(KeyspaceOptions::try_from(keyspace.options.unwrap()), Ok(options));
    }
}

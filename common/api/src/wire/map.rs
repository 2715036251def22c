//! Conversions of the cluster map and of keyspaces, for operators and for clients that route requests themselves.

use super::leaderless::conflicts;
use super::types::{fsync, millis, mode};
use super::{Malformed, v1};
use crate::routing::{Primary, RoutingView};
use fulcrum_cluster::SlotTable;
use fulcrum_cluster::keyspace::{Alteration, Keyspace, KeyspaceOptions, KeyspaceSpec, Scale, Scaling, Timing};
use fulcrum_cluster::map::{ClusterId, ClusterMap, NodeInfo, ShardGroup};
use fulcrum_types::{Epoch, GroupId, KeyspaceId, MapVersion, MoveId, NodeId, SlotMove};
use std::sync::Arc;
use std::time::Duration;

impl From<&KeyspaceOptions> for v1::KeyspaceOptions {
    fn from(options: &KeyspaceOptions) -> Self {
        let conflicts = if options.mode.is_ordered() { v1::Conflicts::Unspecified } else { options.conflicts.into() };
        Self {
            mode: v1::Mode::from(options.mode).into(),
            replication_factor: options.replication_factor,
            groups: options.groups,
            default_consistency: Some(options.default_level.into()),
            fsync: v1::Fsync::from(options.fsync).into(),
            min_in_sync: options.min_in_sync,
            delimiter: options.delimiter.map(String::from).unwrap_or_default(),
            idempotency_retention_ms: millis(options.idempotency_retention),
            tombstone_retention_ms: millis(options.tombstone_retention),
            heartbeat_ms: millis(options.timing.heartbeat),
            lease_ms: millis(options.timing.lease),
            grace_ms: millis(options.timing.grace),
            wait_after_restart: options.wait_after_restart,
            primary_zone: options.primary_zone.clone().unwrap_or_default(),
            conflicts: conflicts.into(),
            write_quorum: options.write_quorum,
            read_quorum: options.read_quorum,
        }
    }
}

impl TryFrom<v1::KeyspaceOptions> for KeyspaceOptions {
    type Error = Malformed;
    fn try_from(wire: v1::KeyspaceOptions) -> Result<Self, Malformed> {
        let default_level = wire.default_consistency.ok_or_else(|| Malformed::missing("default_consistency"))?;
        Ok(Self {
            mode: mode(wire.mode)?,
            replication_factor: wire.replication_factor,
            groups: wire.groups,
            default_level: default_level.try_into()?,
            fsync: fsync(wire.fsync)?,
            min_in_sync: wire.min_in_sync,
            delimiter: wire.delimiter.chars().next(),
            idempotency_retention: Duration::from_millis(wire.idempotency_retention_ms),
            tombstone_retention: Duration::from_millis(wire.tombstone_retention_ms),
            timing: Timing {
                heartbeat: Duration::from_millis(wire.heartbeat_ms),
                lease: Duration::from_millis(wire.lease_ms),
                grace: Duration::from_millis(wire.grace_ms),
            },
            primary_zone: Some(wire.primary_zone).filter(|zone| !zone.is_empty()),
            conflicts: conflicts(wire.conflicts)?,
            wait_after_restart: wire.wait_after_restart,
            write_quorum: wire.write_quorum,
            read_quorum: wire.read_quorum,
        })
    }
}

impl From<KeyspaceSpec> for v1::KeyspaceSpec {
    fn from(spec: KeyspaceSpec) -> Self {
        Self {
            mode: spec.mode,
            replication_factor: spec.replication_factor,
            groups: spec.groups,
            default_level: spec.default_level,
            fsync: spec.fsync,
            min_in_sync: spec.min_in_sync,
            delimiter: spec.delimiter,
            idempotency_retention_ms: spec.idempotency_retention.map(millis),
            tombstone_retention_ms: spec.tombstone_retention.map(millis),
            heartbeat_ms: spec.heartbeat.map(millis),
            lease_ms: spec.lease.map(millis),
            grace_ms: spec.grace.map(millis),
            wait_after_restart: spec.wait_after_restart,
            primary_zone: spec.primary_zone,
            conflicts: spec.conflicts,
            write_quorum: spec.write_quorum,
            read_quorum: spec.read_quorum,
        }
    }
}

/// Sets every option that applies to the mode.
impl From<&KeyspaceOptions> for v1::KeyspaceSpec {
    fn from(options: &KeyspaceOptions) -> Self {
        let is_leaderless = !options.mode.is_ordered();
        Self {
            mode: Some(options.mode.to_string()),
            replication_factor: Some(options.replication_factor),
            groups: Some(options.groups),
            default_level: Some(options.default_level.to_string()),
            fsync: Some(options.fsync.to_string()),
            min_in_sync: (!is_leaderless).then_some(options.min_in_sync),
            delimiter: options.delimiter.map(String::from),
            idempotency_retention_ms: Some(millis(options.idempotency_retention)),
            tombstone_retention_ms: Some(millis(options.tombstone_retention)),
            heartbeat_ms: Some(millis(options.timing.heartbeat)),
            lease_ms: Some(millis(options.timing.lease)),
            grace_ms: Some(millis(options.timing.grace)),
            wait_after_restart: Some(options.wait_after_restart),
            primary_zone: options.primary_zone.clone(),
            conflicts: is_leaderless.then(|| options.conflicts.to_string()),
            write_quorum: is_leaderless.then_some(options.write_quorum),
            read_quorum: is_leaderless.then_some(options.read_quorum),
        }
    }
}

impl From<v1::KeyspaceSpec> for KeyspaceSpec {
    fn from(wire: v1::KeyspaceSpec) -> Self {
        let ms = |value: Option<u64>| value.map(Duration::from_millis);
        Self {
            mode: wire.mode,
            replication_factor: wire.replication_factor,
            groups: wire.groups,
            default_level: wire.default_level,
            fsync: wire.fsync,
            min_in_sync: wire.min_in_sync,
            delimiter: wire.delimiter,
            idempotency_retention: ms(wire.idempotency_retention_ms),
            tombstone_retention: ms(wire.tombstone_retention_ms),
            heartbeat: ms(wire.heartbeat_ms),
            lease: ms(wire.lease_ms),
            grace: ms(wire.grace_ms),
            wait_after_restart: wire.wait_after_restart,
            primary_zone: wire.primary_zone,
            conflicts: wire.conflicts,
            write_quorum: wire.write_quorum,
            read_quorum: wire.read_quorum,
        }
    }
}

impl From<&Scale> for v1::Scale {
    fn from(scale: &Scale) -> Self {
        Self {
            id: scale.first_move.0,
            from_groups: scale.from_groups,
            to_groups: scale.to_groups,
            slots: scale.slots,
            slots_moved: scale.slots_moved,
            cancelled: scale.cancelled,
        }
    }
}

/// Converts a keyspace for operators.
#[must_use]
pub fn keyspace_to_wire(keyspace: &Keyspace, groups: impl Iterator<Item = fulcrum_types::GroupId>) -> v1::Keyspace {
    v1::Keyspace {
        id: keyspace.id.0,
        name: keyspace.name.clone(),
        options: Some((&keyspace.options).into()),
        groups: groups.map(|group| group.0).collect(),
        dropping: keyspace.dropping,
        becoming: keyspace.alteration.becoming.as_ref().map(Into::into),
        scaling: keyspace.scaling.running().filter(|_| !keyspace.dropping).map(Into::into),
        retired: keyspace.scaling.retired.iter().map(|group| group.0).collect(),
        may_repeat_puts: keyspace.options.recognises_late_attempts(),
        may_repeat_increments: keyspace.options.may_repeat_increments(),
    }
}

/// Converts the complete routing view for clients that route requests themselves.
#[must_use]
pub fn view_to_wire(view: &RoutingView) -> v1::ClusterMap {
    use v1::cluster_map as m;
    let map = &view.map;
    let nodes = map.nodes().iter().map(|(id, node)| m::Node {
        id: id.0,
        address: node.address.clone(),
        zone: node.zone.clone().unwrap_or_default(),
    });
    let keyspaces = map.keyspaces().values().filter(|keyspace| !keyspace.dropping);
    let keyspaces = keyspaces.map(|keyspace| m::Keyspace {
        id: keyspace.id.0,
        name: keyspace.name.clone(),
        options: Some((&keyspace.options).into()),
        slots: (0..fulcrum_types::SLOTS).map(|slot| keyspace.slots.group_of(fulcrum_types::Slot(slot)).0).collect(),
        moving: keyspace.scaling.current.as_ref().map(|record| m::Move {
            id: record.id.0,
            from: record.from.0,
            to: record.to.0,
        }),
    });
    let groups = map.groups().iter().map(|(id, group)| {
        let primary = view.primary(*id);
        m::Group {
            id: id.0,
            keyspace: group.keyspace.0,
            replicas: group.replicas.iter().map(|node| node.0).collect(),
            primary: primary.map_or(0, |primary| primary.node.0),
            epoch: primary.map_or(0, |primary| primary.epoch.0),
        }
    });
    v1::ClusterMap {
        cluster_id: map.cluster_id().to_string(),
        version: map.version().0,
        nodes: nodes.collect(),
        keyspaces: keyspaces.collect(),
        groups: groups.collect(),
    }
}

/// Converts a routing view from the wire. Use the result only for routing, because its cluster map lacks the counters
/// that assign new keyspace and group ids. Of a scale, it has only the id and the groups of the move in progress.
///
/// # Errors
/// Names the missing or invalid field. Also fails if a slot refers to a group that the map does not contain.
pub fn view_from_wire(wire: v1::ClusterMap) -> Result<RoutingView, Malformed> {
    let cluster_id = ClusterId::new(wire.cluster_id).map_err(|error| Malformed(error.to_string()))?;
    let mut map = ClusterMap::new(cluster_id).with_version(MapVersion(wire.version));
    for node in wire.nodes {
        let info =
            NodeInfo { address: node.address, zone: Some(node.zone).filter(|zone| !zone.is_empty()), machine: None };
        map.set_node(NodeId(node.id), info);
    }
    let mut primaries = Vec::new();
    for group in wire.groups {
        let id = GroupId(group.id);
        if group.primary != 0 {
            let node = NodeId(group.primary);
            let epoch = Epoch(group.epoch);
            primaries.push((id, Primary { node, epoch }));
        }
        let replicas = group.replicas.into_iter().map(NodeId).collect();
        let keyspace = KeyspaceId(group.keyspace);
        map.groups.insert(id, ShardGroup { keyspace, replicas });
    }
    for wire in wire.keyspaces {
        let keyspace = keyspace_from_wire(wire)?;
        let slots = keyspace.slots.ranges();
        if let Some((_, _, group)) = slots.iter().find(|(_, _, group)| !map.groups.contains_key(group)) {
            return Err(Malformed(format!(
                "a slot of keyspace {} is in {group}, which is not in the map",
                keyspace.id
            )));
        }
        map.insert_keyspace(keyspace);
    }
    Ok(RoutingView::with_primaries(Arc::new(map), primaries))
}

fn keyspace_from_wire(wire: v1::cluster_map::Keyspace) -> Result<Keyspace, Malformed> {
    let options = wire.options.ok_or_else(|| Malformed::missing("keyspace.options"))?;
    let slots = SlotTable::new(wire.slots.into_iter().map(GroupId).collect());
    let current = wire.moving.map(|moving| SlotMove {
        id: MoveId(moving.id),
        from: GroupId(moving.from),
        to: GroupId(moving.to),
        ..SlotMove::default()
    });
    Ok(Keyspace {
        id: KeyspaceId(wire.id),
        name: wire.name,
        options: options.try_into()?,
        slots: slots.ok_or_else(|| Malformed("keyspace.slots must contain one group for each slot".into()))?,
        dropping: false,
        version_base: 0,
        alteration: Alteration::default(),
        scaling: Scaling { current, ..Scaling::default() },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::Mode;

    fn view() -> RoutingView {
        let mut map = ClusterMap::new(ClusterId::new("test").unwrap());
        for id in 1..=3 {
            let address = format!("127.0.0.1:{id}");
            map.set_node(NodeId(id), NodeInfo::new(address));
        }
        map.add_keyspace("orders", KeyspaceOptions::of(Mode::Async, 2)).unwrap();
        let primary = Primary { node: NodeId(2), epoch: Epoch(5) };
        RoutingView::with_primaries(Arc::new(map.with_version(MapVersion(7))), vec![(GroupId(1), primary)])
    }

    #[test]
    fn a_view_survives_a_round_trip() {
        let sent = view();
        let got = view_from_wire(view_to_wire(&sent)).unwrap();
        assert_eq!(got.map.version(), sent.map.version());
        assert_eq!(got.map.nodes(), sent.map.nodes());
        assert_eq!(got.map.groups(), sent.map.groups());
        assert_eq!(got.map.keyspaces(), sent.map.keyspaces());
        assert_eq!(got.primary(GroupId(1)), sent.primary(GroupId(1)));
        assert_eq!(got.primary(GroupId(2)), None);
    }

    #[test]
    fn a_client_learns_of_the_move_in_progress() {
        let mut map = ClusterMap::clone(&view().map);
        let request = fulcrum_cluster::map::ScaleRequest { groups: 9, ..Default::default() };
        map.begin_scale(KeyspaceId(1), &request).unwrap();
        let got = view_from_wire(view_to_wire(&RoutingView::new(Arc::new(map)))).unwrap();
        let current = got.map.keyspace(KeyspaceId(1)).unwrap().scaling.current.as_ref();
        assert_eq!(current.map(|record| (record.id, record.to)), Some((MoveId(1), GroupId(9))));
    }

    #[test]
    fn an_inconsistent_map_is_rejected() {
        let mut few_slots = view_to_wire(&view());
        few_slots.keyspaces[0].slots.pop();
        assert!(view_from_wire(few_slots).is_err());
        let mut no_group = view_to_wire(&view());
        no_group.groups.pop();
        assert!(view_from_wire(no_group).is_err());
    }
}

//! Conversions of the keyspaces in the cluster map and of their options, for the `Admin` service.
//!
//! Options have two forms. [`KeyspaceOptions`] are complete, and servers report them. A [`KeyspaceSpec`] has only what
//! a user has set, and the server that receives it validates it. In the complete form, an empty text means "not set".

use super::leaderless::conflicts;
use super::types::{fsync, millis, mode};
use super::{Malformed, v1};
use fulcrum_cluster::keyspace::{Keyspace, KeyspaceOptions, KeyspaceSpec, Timing};
use std::time::Duration;

impl From<&KeyspaceOptions> for v1::KeyspaceOptions {
    fn from(options: &KeyspaceOptions) -> Self {
        let conflicts = if options.mode.is_ordered() { v1::Conflicts::Unspecified } else { options.conflicts.into() };
        Self {
            mode: v1::Mode::from(options.mode).into(),
            replication_factor: options.replication_factor,
            groups: options.groups,
            max_groups: options.max_groups,
            history_ms: millis(options.history),
            history_bytes: options.history_bytes,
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
            max_groups: wire.max_groups,
            default_level: default_level.try_into()?,
            fsync: fsync(wire.fsync)?,
            min_in_sync: wire.min_in_sync,
            delimiter: wire.delimiter.chars().next(),
            idempotency_retention: Duration::from_millis(wire.idempotency_retention_ms),
            tombstone_retention: Duration::from_millis(wire.tombstone_retention_ms),
            history: Duration::from_millis(wire.history_ms),
            history_bytes: wire.history_bytes,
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
            max_groups: spec.max_groups,
            history_ms: spec.history.map(millis),
            history_bytes: spec.history_bytes,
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
            max_groups: Some(options.max_groups),
            history_ms: Some(millis(options.history)).filter(|ms| *ms > 0),
            history_bytes: Some(options.history_bytes).filter(|bytes| *bytes > 0),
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
        Self {
            mode: wire.mode,
            replication_factor: wire.replication_factor,
            groups: wire.groups,
            max_groups: wire.max_groups,
            default_level: wire.default_level,
            fsync: wire.fsync,
            min_in_sync: wire.min_in_sync,
            delimiter: wire.delimiter,
            idempotency_retention: wire.idempotency_retention_ms.map(Duration::from_millis),
            tombstone_retention: wire.tombstone_retention_ms.map(Duration::from_millis),
            history: wire.history_ms.map(Duration::from_millis),
            history_bytes: wire.history_bytes,
            heartbeat: wire.heartbeat_ms.map(Duration::from_millis),
            lease: wire.lease_ms.map(Duration::from_millis),
            grace: wire.grace_ms.map(Duration::from_millis),
            wait_after_restart: wire.wait_after_restart,
            primary_zone: wire.primary_zone,
            conflicts: wire.conflicts,
            write_quorum: wire.write_quorum,
            read_quorum: wire.read_quorum,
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
        target_groups: keyspace.scaling.target,
        may_repeat_puts: keyspace.options.recognises_late_attempts(),
        may_repeat_increments: keyspace.options.may_repeat_increments(),
    }
}

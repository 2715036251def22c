//! Methods of the messages for operators, and the parts of their JSON that `cargo xtask generate` cannot derive.

use super::v1::status_response::placement::Move;
use super::v1::status_response::{Group, Placement, Process, Replica};
use super::{internal, types, v1};
use crate::error::Unreachable;
use fulcrum_types::{ClusterVersion, DataSize, Mode, NodeId, Release, Role, Traffic};
use serde::{Serialize, Serializer};
use std::collections::BTreeMap;
use std::fmt;

/// The status that each node reported, or the reason why it did not.
pub type NodeAnswers = BTreeMap<NodeId, Result<internal::NodeStatusResponse, Unreachable>>;

impl From<Release> for v1::Release {
    fn from(release: Release) -> Self {
        Self { name: release.name, oldest_version: release.oldest.0, newest_version: release.newest.0 }
    }
}

impl From<&v1::Release> for Release {
    fn from(wire: &v1::Release) -> Self {
        Self::new(&wire.name, ClusterVersion(wire.oldest_version), ClusterVersion(wire.newest_version))
    }
}

/// The kind of a [`Process`]. The name of a process consists of its kind and its address, as in `router a:7400`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcessKind {
    /// A router, with the coordinator that it contains.
    Router,
    /// A coordinator in a process of its own.
    Coordinator,
}

impl ProcessKind {
    /// The word for this kind in names and messages.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Router => "router",
            Self::Coordinator => "coordinator",
        }
    }

    /// Returns the name under which a process of this kind registers.
    #[must_use]
    pub fn process_name(self, address: &str) -> String {
        format!("{} {address}", self.name())
    }

    /// Returns the address of a registered process, if it is of this kind.
    #[must_use]
    pub fn address_of(self, process: &Process) -> Option<&str> {
        process.name.strip_prefix(&self.process_name(""))
    }
}

impl Group {
    /// Whether the group has neither a primary nor a log.
    #[must_use]
    pub fn is_leaderless(&self) -> bool {
        self.mode() == v1::Mode::Leaderless
    }

    /// The amount of data that the primary has applied. If the primary did not answer, the most advanced reachable
    /// replica counts instead.
    #[must_use]
    pub fn data(&self) -> DataSize {
        self.replicas
            .iter()
            .filter(|replica| replica.reachable)
            .max_by_key(|replica| {
                let is_primary = Some(replica.node) == self.primary;
                (is_primary, replica.applied_index, replica.keys)
            })
            .map(Replica::data)
            .unwrap_or_default()
    }

    /// The requests that the reachable replicas have served recently.
    #[must_use]
    pub fn traffic(&self) -> Traffic {
        let reported = self.replicas.iter().flat_map(|replica| &replica.traffic);
        Traffic::sum(&reported.map(Traffic::from).collect::<Vec<_>>())
    }
}

impl Placement {
    /// Whether the cluster lacks space that no relocation can provide.
    #[must_use]
    pub fn needs_disks(&self) -> bool {
        !self.overfull_nodes.is_empty() || !self.groups_without_room.is_empty()
    }
}

impl Move {
    /// Whether replicas are still outside the zones, or live nodes there have yet to delete their data.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.replicas_outside > 0 || self.nodes_outside.len() > self.nodes_down.len()
    }
}

impl Replica {
    /// The amount of data that the replica has applied.
    #[must_use]
    pub fn data(&self) -> DataSize {
        DataSize { keys: self.keys, bytes: self.data_bytes }
    }
}

/// Formats a right as `keyspace:right`.
impl fmt::Display for v1::TokenRight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.keyspace, self.right)
    }
}

impl Serialize for v1::TokenRight {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// Writes the name of a mode instead of its number.
pub(crate) fn mode_name<S: Serializer>(mode: &i32, serializer: S) -> Result<S::Ok, S::Error> {
    types::mode(*mode).ok().map(Mode::name).serialize(serializer)
}

/// Writes the name of a role instead of its number.
pub(crate) fn role_name<S: Serializer>(role: &i32, serializer: S) -> Result<S::Ok, S::Error> {
    types::role(*role).ok().map(Role::name).serialize(serializer)
}

/// Writes the name of a group's state instead of its number, such as `no_primary`.
pub(crate) fn state_name<S: Serializer>(state: &i32, serializer: S) -> Result<S::Ok, S::Error> {
    let known = v1::GroupState::try_from(*state).ok().filter(|state| *state != v1::GroupState::Unspecified);
    known.map(|state| state.as_str_name().trim_start_matches("GROUP_STATE_").to_lowercase()).serialize(serializer)
}

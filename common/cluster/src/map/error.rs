//! The reasons for which a change of the cluster map is rejected. Operators see these messages unchanged.

use crate::keyspace::{COPY_INSTEAD, OptionsError, ZoneList};
use fulcrum_types::{ClusterVersion, GroupId, NodeId};
use thiserror::Error;

/// A keyspace whose part of the stored map cannot be decoded. It serves nothing, but nodes keep its data.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "keyspace '{name}' is unreadable: {reason}; the request was not applied; repair that key, or run \
     `fulcrum keyspace drop {name}`"
)]
pub struct UnreadableKeyspace {
    /// The name. `unreadable-ID` if the part does not reveal it.
    pub name: String,
    /// Why the part cannot be decoded.
    pub reason: String,
    /// The groups that the part seems to list. The list may be incomplete.
    pub groups: Vec<GroupId>,
}

/// Why a change of the map was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum MapError {
    /// The options are out of range or contradict each other.
    #[error(transparent)]
    Options(#[from] OptionsError),
    /// A keyspace with this name exists.
    #[error("a keyspace '{0}' already exists; nothing was created; choose another name or drop it first")]
    Exists(String),
    /// A keyspace with this name is being dropped.
    #[error(
        "keyspace '{0}' is being dropped; nothing was created; the name is free once `fulcrum keyspace list` no \
         longer shows it, or after `fulcrum keyspace drop {0} --yes --force`"
    )]
    Dropping(String),
    /// There is no keyspace with this name.
    #[error("no keyspace '{0}'; see `fulcrum keyspace list`")]
    NoSuchKeyspace(String),
    /// There is no node with this id.
    #[error("{0} is not in the cluster map; see `fulcrum status`")]
    NoSuchNode(NodeId),
    /// A running node cannot be removed.
    #[error(
        "{0} was not removed because it is running; run `fulcrum node drain {0}`, stop its process, then remove it"
    )]
    NodeAlive(NodeId),
    /// A node that holds replicas cannot be removed.
    #[error(
        "{node} was not removed because it still holds replicas (number of groups: {groups}); run \
         `fulcrum node drain {node}`, then remove it"
    )]
    NodeInUse {
        /// The node.
        node: NodeId,
        /// The number of groups that have the node as a replica, in the cluster map or in their configuration.
        groups: usize,
    },
    /// The placement settings are invalid.
    #[error("{0}")]
    Placement(String),
    /// A value is too large for the metadata store, or could not be read back.
    #[error("{0}; nothing was changed")]
    Unstorable(String),
    /// Some processes prevent a newer cluster version.
    #[error("cluster version {version} was not activated: {reasons}; see `fulcrum status`")]
    Upgrade {
        /// The newest version that any process supports.
        version: ClusterVersion,
        /// Names the processes.
        reasons: String,
    },
    /// The request concerns a keyspace that this process cannot decode.
    #[error(transparent)]
    Unreadable(Box<UnreadableKeyspace>),
    /// The cluster map is full.
    #[error("too many {what}: the cluster has {present} and the limit is {limit}; nothing was created; {advice}")]
    Full {
        /// The kind of item that exceeds the limit, for example `nodes`.
        what: &'static str,
        /// The present number of items.
        present: usize,
        /// The maximum number of items.
        limit: usize,
        /// How to make room.
        advice: &'static str,
    },
    /// There are fewer nodes than replicas.
    #[error(
        "replication_factor = {replication_factor} needs that many nodes on different machines, but only {nodes} are \
         registered and not drained{}; nothing was changed; start more nodes or use fewer replicas",
        if zones.is_any() { String::new() } else { format!(" in the zones {zones}") }
    )]
    TooFewNodes {
        /// The requested number of replicas.
        replication_factor: u32,
        /// The number of machines with registered nodes that are not drained.
        nodes: usize,
        /// The zones in which nodes count.
        zones: ZoneList,
    },
    /// No node is in a zone that a keyspace names.
    #[error("{option}: no node is in zone '{zone}'; nothing was changed; {advice}")]
    UnknownZone {
        /// `zones` or `primary_zone`.
        option: &'static str,
        /// The requested zone.
        zone: String,
        /// Names the zones that exist.
        advice: String,
    },
    /// A scale has requested fewer groups than the keyspace has.
    #[error("keyspace '{keyspace}' has {groups} groups, and groups never merge; {COPY_INSTEAD}")]
    FewerGroups {
        /// The name of the keyspace.
        keyspace: String,
        /// The present number of groups.
        groups: u32,
    },
}

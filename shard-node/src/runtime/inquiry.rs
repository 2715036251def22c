//! Queries about the node itself, which the event loop answers.

use crate::telemetry::failover_history::PastFailover;
use fulcrum_api::wire::internal::{StalenessRequest, StalenessResponse};
use fulcrum_node::state_machine::VersionBases;
use fulcrum_node::{GroupStatus, NodeStatus};
use fulcrum_storage::{Certificate, StorageError};
use fulcrum_types::{BootId, GroupId, Mono, NodeId};
use std::collections::BTreeMap;
use tokio::sync::oneshot;

/// A query about the node itself.
pub(crate) enum Inquiry {
    /// State of the node and its replicas.
    Status(oneshot::Sender<(NodeStatus, Vec<GroupStatus>)>),
    /// Health of the disk, recent failovers, and counters for operators.
    Health(oneshot::Sender<NodeHealth>),
    /// What a probe needs to know.
    Probe(oneshot::Sender<ProbedState>),
    /// A router's questions about its sampled requests.
    Staleness(Box<StalenessRequest>, oneshot::Sender<StalenessResponse>),
    /// Loss certificates stored on the node, of one group or of all groups.
    Certificates(Option<GroupId>, oneshot::Sender<Result<Vec<Certificate>, StorageError>>),
    /// The node's incarnation, and the number of records that it has added to its loss certificates since its start.
    CertificatesVersion(oneshot::Sender<(BootId, u64)>),
    /// Version bases of the node's replicas.
    VersionBases(oneshot::Sender<BTreeMap<GroupId, VersionBases>>),
}

/// The part of a node's status that each router asks for every second.
pub(crate) struct ProbedState {
    /// Lowest and highest replicated time among the node's groups, in milliseconds.
    pub(crate) group_times: Option<(u64, u64)>,
    pub(crate) is_disk_full: bool,
    /// See [`fulcrum_node::Node::writable_groups`]. Empty while the disk fails or hangs.
    pub(crate) writable_groups: Vec<GroupId>,
}

/// The part of a node's status that only routers and placement ask for.
pub(crate) struct NodeHealth {
    pub(crate) now: Mono,
    pub(crate) disk_healthy: bool,
    /// `None` until the node has measured its disk.
    pub(crate) disk_id: Option<String>,
    /// See [`fulcrum_node::Node::spare_bytes`].
    pub(crate) spare_bytes: u64,
    /// See [`fulcrum_node::Node::replica_bytes`].
    pub(crate) replica_bytes: BTreeMap<GroupId, u64>,
    /// See [`fulcrum_node::Node::bookkeeping_bytes`].
    pub(crate) bookkeeping_bytes: BTreeMap<GroupId, u64>,
    /// Oldest first.
    pub(crate) failovers: Vec<PastFailover>,
    /// How often a commit waited only for one peer, by peer.
    pub(crate) commit_waits: BTreeMap<NodeId, u64>,
    pub(crate) invalid_aborts: u64,
    pub(crate) has_damaged_files: bool,
    pub(crate) has_scrub_differences: bool,
}

//! Operator requests: keyspaces, status, failover reports, planned and forced changes of primary.

use crate::client::Client;
use crate::error::Error;
use crate::placement::{self, PlacementStatus};
use crate::rpc::Unary;
use crate::scaling::{self, ScaleInfo};
use fulcrum_api::wire::{Malformed, types, v1};
use fulcrum_cluster::failover_budget::FailoverPauses;
use fulcrum_cluster::keyspace::{KeyspaceOptions, KeyspaceSpec};
use fulcrum_types::{
    ConfigVersion, DataSize, Epoch, GroupId, IdempotencyKey, InDoubt, Index, KeyspaceId, ListInDoubt, LogPosition,
    MapVersion, Mode, NodeId, OutcomeResponse, ResolveRequest, Role, Traffic, TransactionId, TransactionOutcome,
    WriteOp,
};
use std::time::Duration;

/// Operator requests. Obtained from [`Client::admin`].
///
/// Every method fails with [`Error::Request`] if the token lacks a right, and with [`Error::Unreachable`] if no router
/// answers before the deadline. Each method names its further reasons for [`Error::Request`].
///
/// ```no_run
/// # async fn example(client: fulcrum_client::Client) -> Result<(), fulcrum_client::Error> {
/// let admin = client.admin();
/// admin.create_keyspace("orders", fulcrum_client::KeyspaceSpec::default()).await?;
/// let status = admin.status(Some("orders")).await?;
/// println!("{} groups on {} nodes", status.groups.len(), status.nodes.len());
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Admin {
    client: Client,
}

/// The primary of a group and its epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupPrimary {
    /// The primary.
    pub node: NodeId,
    /// Epoch of the group.
    pub epoch: Epoch,
}

/// A keyspace and its options.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyspaceInfo {
    /// Id of the keyspace. Never reused.
    pub id: KeyspaceId,
    /// Name of the keyspace.
    pub name: String,
    /// All options of the keyspace.
    pub options: KeyspaceOptions,
    /// Shard groups of the keyspace, including the new groups of a scale in progress.
    pub groups: Vec<GroupId>,
    /// The keyspace was dropped, but its data is not removed yet. Clients cannot use it.
    pub dropping: bool,
    /// The options that the keyspace is changing to. `None` if no change is in progress.
    pub becoming: Option<KeyspaceOptions>,
    /// The scale in progress.
    pub scaling: Option<ScaleInfo>,
    /// Groups that a scale has left without slots. The cluster removes them after `idempotency_retention`.
    pub retired: Vec<GroupId>,
}

/// The state of the cluster, as its nodes report it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterStatus {
    /// Name of the cluster.
    pub cluster_id: String,
    /// Version of the cluster map that the router uses.
    pub map_version: MapVersion,
    /// All nodes of the map.
    pub nodes: Vec<NodeStatus>,
    /// The groups of the requested keyspaces.
    pub groups: Vec<GroupStatus>,
    /// Placement status. `None` if the metadata store does not answer.
    pub placement: Option<PlacementStatus>,
    /// Description of the rollback, if the metadata store was restored from an older state.
    pub metadata_rollback: Option<String>,
    /// The name of each keyspace whose metadata cannot be decoded, with the reason. It serves no request.
    pub unreadable_keyspaces: Vec<(String, String)>,
}

/// What a repair of the metadata store did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MetadataRepair {
    /// Whether the store had been rolled back to an older state. If not, the repair changed nothing.
    pub was_needed: bool,
    /// Revision of the restored state.
    pub revision: u64,
    /// Number of keys that were written back.
    pub written: u64,
    /// Number of keys that were removed.
    pub removed: u64,
}

/// A shard-node and its load.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// Id of the node.
    pub id: NodeId,
    /// Address of the node, as `host:port`.
    pub address: String,
    /// Failure zone of the node. Empty if the node has none.
    pub zone: String,
    /// Why the router could not query the node. `None` if the node answered.
    pub unreachable: Option<String>,
    /// Number of groups that the node leads.
    pub primaries: u32,
    /// Number of groups of which the node holds a replica.
    pub replicas: u32,
    /// Whether the node holds a valid lease in the metadata store, as far as the router can tell.
    pub leased: bool,
    /// Version of the node's cluster map. Zero if the node has none, or is unreachable.
    pub map_version: MapVersion,
    /// Describes the problem if the node has no connection of its own to the metadata store.
    pub metadata_problem: Option<String>,
    /// Whether the node is being drained.
    pub draining: bool,
    /// Minimum time between two failovers of one group. `None` if the node did not report it.
    pub failover_pauses: Option<FailoverPauses>,
    /// Free and total space on the node's data disk. `None` if the node did not report it.
    pub disk: Option<DiskSpace>,
}

/// Disk space, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Free space.
    pub free: u64,
    /// Total space.
    pub size: u64,
}

/// A shard group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupStatus {
    /// Id of the group.
    pub id: GroupId,
    /// Name of the keyspace.
    pub keyspace: String,
    /// Replication mode of the keyspace.
    pub mode: Mode,
    /// Number of slots that the group owns.
    pub slots: u32,
    /// Current epoch.
    pub epoch: Epoch,
    /// Version of the group's configuration.
    pub config_version: ConfigVersion,
    /// The primary, if known.
    pub primary: Option<NodeId>,
    /// The replicas that hold every committed entry. In `raft` and `paxos` keyspaces, the voters.
    pub in_sync: Vec<NodeId>,
    /// Replicas of the group.
    pub replicas: Vec<ReplicaStatus>,
    /// Whether the primary has completed its takeover and serves requests.
    pub ready: bool,
    /// Whether the group needs a forced start by an operator, because no listed replica has the group's data.
    pub needs_forced_start: bool,
    /// The unresponsive voters, if a `raft` or `paxos` group has lost its majority. Otherwise empty.
    pub missing_voters: Vec<NodeId>,
    /// The members that restarted replicas wait for before they take part in an election.
    pub waits_for: Vec<NodeId>,
    /// Whether a scale has left the group without slots. The cluster will remove it.
    pub retired: bool,
}

impl GroupStatus {
    /// Amount of data in the group, as applied by its primary. If the primary did not answer, this method uses the
    /// reachable replica with the highest applied index.
    #[must_use]
    pub fn data(&self) -> DataSize {
        let order = |replica: &&ReplicaStatus| (Some(replica.node) == self.primary, replica.applied_index);
        let newest = self.replicas.iter().filter(|replica| replica.reachable).max_by_key(order);
        newest.map_or(DataSize::default(), |replica| replica.data)
    }

    /// The requests that the reachable replicas have served recently.
    #[must_use]
    pub fn traffic(&self) -> Traffic {
        Traffic::sum(self.replicas.iter().map(|replica| &replica.traffic))
    }
}

/// One replica of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaStatus {
    /// The node that holds the replica.
    pub node: NodeId,
    /// Role in the group. `None` if the node could not be queried.
    pub role: Option<Role>,
    /// Epoch that the replica knows.
    pub epoch: Epoch,
    /// Index of the last entry in its log.
    pub last_index: Index,
    /// Highest index that the replica knows to be committed.
    pub commit_index: Index,
    /// Highest index that the replica has applied.
    pub applied_index: Index,
    /// Number of entries by which the replica lags behind the primary, as measured by the primary.
    pub lag_entries: u64,
    /// How long the replica has been behind the primary, as measured by the primary.
    pub lag: Duration,
    /// Staleness bound that the replica can currently prove, if any.
    pub staleness: Option<Duration>,
    /// Whether the replica's node answered the status request.
    pub reachable: bool,
    /// Amount of data that the replica holds, as of its applied index.
    pub data: DataSize,
    /// The requests that the replica has served recently.
    pub traffic: Traffic,
}

/// Loss certificates of past failovers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailoverReport {
    /// One certificate per failover.
    pub certificates: Vec<Certificate>,
    /// Nodes that did not answer. The report lacks any losses that are recorded only on these nodes.
    pub unreachable: Vec<NodeId>,
}

/// What one failover lost or may have lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The group.
    pub group: GroupId,
    /// Name of the keyspace.
    pub keyspace: String,
    /// Epoch of the replaced primary.
    pub old_epoch: Epoch,
    /// Epoch of the new primary.
    pub new_epoch: Epoch,
    /// Last log position of the new primary when it was promoted. `None` while the node that recorded this position is
    /// unreachable.
    pub promotion: Option<LogPosition>,
    /// Whether the old primary's log was compared with the surviving log. If not, the extent of the loss is unknown.
    pub extent_known: bool,
    /// Number of lost writes that may have been acknowledged.
    pub acknowledged_lost: u64,
    /// Number of lost writes that were certainly not acknowledged.
    pub never_acknowledged: u64,
    /// Last log position that the lost and the surviving history have in common. `None` until a replica reports.
    pub common: Option<LogPosition>,
    /// Add this number to the index of `common` or of a lost entry to get its version. 0 unless the group had adopted
    /// slots. It can be too low in a report without entries, or if no replica of the group answers.
    pub version_base: u64,
    /// The lost entries, if requested.
    pub entries: Vec<LostEntry>,
    /// The node whose log held the lost entries. `None` until that log has been compared with the surviving log.
    pub seen_on: Option<NodeId>,
    /// Identifies the loss for [`Admin::close_losses`]. It changes when a node reports more about the same failover.
    pub loss_id: u64,
    /// Whether an operator has replayed or dismissed the lost writes.
    pub closed: bool,
}

/// A log entry that did not survive a failover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostEntry {
    /// The position that the entry had in the group's log before the failover.
    pub position: LogPosition,
    /// Whether the entry may have been acknowledged.
    pub acknowledged: bool,
    /// Replicated time of the entry, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The writes that the entry contained.
    pub writes: Vec<WriteOp>,
    /// Idempotency key of each write, if it had one.
    pub idempotency: Vec<Option<IdempotencyKey>>,
}

impl Admin {
    pub(crate) fn new(client: Client) -> Self {
        Self { client }
    }

    pub(crate) async fn call<Q: Unary>(&self, request: Q) -> Result<Q::Answer, Error> {
        let inner = &self.client.inner;
        let answer = inner.call(request, inner.until(None)).await;
        answer.map_err(|final_error| final_error.error())
    }

    /// Creates a keyspace. The keyspace is usable when this call returns.
    ///
    /// # Errors
    /// The name is taken, the options contradict each other, or there are too few nodes.
    pub async fn create_keyspace(&self, name: &str, spec: KeyspaceSpec) -> Result<KeyspaceInfo, Error> {
        let request = v1::CreateKeyspaceRequest { name: name.to_owned(), spec: Some(spec.into()) };
        keyspace(self.call(request).await?)
    }

    /// Starts to change the mode, replication factor, default level, `min_in_sync` or `wait_after_restart` of a
    /// keyspace. The cluster completes the change in the background. [`KeyspaceInfo::becoming`] is `None` once the
    /// change is complete.
    ///
    /// # Errors
    /// The options contradict each other or cannot be changed, or there are too few nodes.
    pub async fn alter_keyspace(&self, name: &str, spec: KeyspaceSpec) -> Result<KeyspaceInfo, Error> {
        let request = v1::AlterKeyspaceRequest { name: name.to_owned(), spec: Some(spec.into()) };
        keyspace(self.call(request).await?)
    }

    /// Lists the keyspaces that the client's token gives access to, in order of their ids.
    ///
    /// # Errors
    /// No router can be reached.
    pub async fn list_keyspaces(&self) -> Result<Vec<KeyspaceInfo>, Error> {
        let answer = self.call(v1::ListKeyspacesRequest {}).await?;
        answer.keyspaces.into_iter().map(keyspace).collect()
    }

    /// Returns one keyspace.
    ///
    /// # Errors
    /// No keyspace has this name.
    pub async fn show_keyspace(&self, name: &str) -> Result<KeyspaceInfo, Error> {
        let request = v1::GetKeyspaceRequest { name: name.to_owned() };
        keyspace(self.call(request).await?)
    }

    /// Drops a keyspace with all its data, after its transactions have finished.
    ///
    /// # Errors
    /// No keyspace has this name, or some of its transactions have not finished yet. In the second case, the drop
    /// continues: clients can no longer use the keyspace, and the routers remove its data as soon as the transactions
    /// have finished.
    pub async fn drop_keyspace(&self, name: &str) -> Result<(), Error> {
        self.drop_with(name, false).await
    }

    /// Drops a keyspace with all its data immediately. Use this method if the keyspace's groups cannot finish their
    /// transactions. Unfinished transactions keep their locks in other keyspaces until [`Self::end_transaction`] ends
    /// them.
    ///
    /// # Errors
    /// No keyspace has this name.
    pub async fn force_drop_keyspace(&self, name: &str) -> Result<(), Error> {
        self.drop_with(name, true).await
    }

    async fn drop_with(&self, name: &str, force: bool) -> Result<(), Error> {
        let name = name.to_owned();
        self.call(v1::DropKeyspaceRequest { name, force }).await.map(drop)
    }

    /// Returns the status of all nodes and of the groups of one keyspace, or of all keyspaces.
    ///
    /// # Errors
    /// No router can be reached. Unreachable nodes are not an error: the response lists them.
    pub async fn status(&self, keyspace: Option<&str>) -> Result<ClusterStatus, Error> {
        let request = v1::StatusRequest { keyspace: keyspace.unwrap_or_default().to_owned() };
        status(self.call(request).await?)
    }

    /// Repairs a metadata store that was restored from an older state, by writing back the newest state that any
    /// process knows. With `force`, the repair proceeds even if some shard-nodes did not report their state.
    ///
    /// # Errors
    /// Some nodes did not report, or the store does not answer. The repair can be repeated.
    pub async fn repair_metadata(&self, force: bool) -> Result<MetadataRepair, Error> {
        let done = self.call(v1::RepairMetadataRequest { force }).await?;
        Ok(MetadataRepair {
            was_needed: done.was_needed,
            revision: done.revision,
            written: done.written,
            removed: done.removed,
        })
    }

    /// Returns the loss certificates of one group or of all groups. `with_entries` includes the lost entries.
    ///
    /// # Errors
    /// No router can be reached. Unreachable nodes are not an error: the response lists them.
    pub async fn failover_report(&self, group: Option<GroupId>, with_entries: bool) -> Result<FailoverReport, Error> {
        let request = v1::FailoverReportRequest { group: group.map_or(0, |group| group.0), with_entries };
        let answer = self.call(request).await?;
        let certificates = answer.certificates.into_iter().map(certificate);
        Ok(FailoverReport {
            certificates: certificates.collect::<Result<_, _>>()?,
            unreachable: answer.unreachable.into_iter().map(NodeId).collect(),
        })
    }

    /// Records that the lost writes of some of a group's certificates were replayed or dismissed. Their alert ends, and
    /// the certificates stay. `loss_ids` contains the [`Certificate::loss_id`] of each certificate.
    ///
    /// # Errors
    /// The group has no such loss, or the metadata store is unavailable. The call can be repeated.
    pub async fn close_losses(&self, group: GroupId, loss_ids: Vec<u64>) -> Result<(), Error> {
        let group = group.0;
        self.call(v1::CloseLossesRequest { group, loss_ids }).await.map(drop)
    }

    /// Makes another replica the primary. Without `node`, the most advanced replica is chosen. This planned change
    /// loses no writes.
    ///
    /// # Errors
    /// The replica is not in sync, the group has no primary, or the change did not complete before the deadline.
    pub async fn promote(&self, group: GroupId, node: Option<NodeId>) -> Result<GroupPrimary, Error> {
        let request = v1::PromoteRequest { group: group.0, node: node.map_or(0, |node| node.0) };
        let led = self.call(request).await?;
        Ok(GroupPrimary { node: NodeId(led.node), epoch: Epoch(led.epoch) })
    }

    /// Starts a group from the data of one node. Every member of the in-sync set must have lost its data or be on a
    /// dead node. In `raft` and `paxos`, the remaining voters must be fewer than a majority. This may lose acknowledged
    /// writes. A loss certificate records the loss.
    ///
    /// # Errors
    /// The group still has data, the node cannot be reached, or the node did not become primary before the deadline.
    pub async fn force_start(&self, group: GroupId, node: NodeId) -> Result<GroupPrimary, Error> {
        let request = v1::ForceStartRequest { group: group.0, node: node.0 };
        let epoch = Epoch(self.call(request).await?.epoch);
        Ok(GroupPrimary { node, epoch })
    }

    /// Lists transactions that some group has prepared without knowing the decision. The oldest comes first.
    ///
    /// # Errors
    /// No router can be reached, or the keyspace does not exist. Groups that do not answer are not an error: the
    /// response lists them.
    pub async fn in_doubt(&self, which: ListInDoubt) -> Result<InDoubt, Error> {
        let answer = self.call(v1::ListInDoubtRequest::from(which)).await?;
        Ok(answer.try_into()?)
    }

    /// Aborts a transaction unless it is already decided, and returns the decision. After an abort, a late commit of
    /// the transaction fails. [`Admin::in_doubt`] reports the home group of each transaction.
    ///
    /// # Errors
    /// The group `home` cannot be reached, or it is not the home group of this transaction.
    pub async fn abort_transaction(&self, id: TransactionId, home: GroupId) -> Result<TransactionOutcome, Error> {
        self.end_transaction(id, home, false).await
    }

    /// Ends a transaction whose decision was lost when [`Self::force_drop_keyspace`] removed its home group. `commit`
    /// selects the outcome. For any other transaction, this method acts like [`Self::abort_transaction`] if `commit` is
    /// false, and fails if `commit` is true.
    ///
    /// # Errors
    /// A group cannot be reached, or a group has already recorded the opposite of the requested outcome.
    pub async fn end_transaction(
        &self,
        id: TransactionId,
        home: GroupId,
        commit: bool,
    ) -> Result<TransactionOutcome, Error> {
        let request = ResolveRequest { id, home, commit };
        let answer = self.call(v1::ResolveRequest::from(request)).await?;
        Ok(OutcomeResponse::try_from(answer)?.outcome)
    }
}

pub(crate) fn keyspace(wire: v1::Keyspace) -> Result<KeyspaceInfo, Error> {
    let options = wire.options.ok_or_else(|| Malformed::missing("keyspace.options"))?;
    Ok(KeyspaceInfo {
        id: KeyspaceId(wire.id),
        name: wire.name,
        options: options.try_into()?,
        groups: wire.groups.into_iter().map(GroupId).collect(),
        dropping: wire.dropping,
        becoming: wire.becoming.map(TryInto::try_into).transpose()?,
        scaling: wire.scaling.map(scaling::scale),
        retired: wire.retired.into_iter().map(GroupId).collect(),
    })
}

pub(crate) fn known_node(id: u64) -> Option<NodeId> {
    (id != 0).then_some(NodeId(id))
}

fn status(wire: v1::StatusResponse) -> Result<ClusterStatus, Error> {
    let nodes = wire.nodes.into_iter().map(|node| NodeStatus {
        id: NodeId(node.id),
        address: node.address,
        zone: node.zone,
        unreachable: (!node.reachable).then_some(node.error),
        primaries: node.primaries,
        replicas: node.replicas,
        leased: node.leased,
        map_version: MapVersion(node.map_version),
        metadata_problem: Some(node.metadata_problem).filter(|problem| !problem.is_empty()),
        draining: node.draining,
        failover_pauses: node.failover_pauses.map(Into::into),
        disk: node.disk.map(|disk| DiskSpace { free: disk.free_bytes, size: disk.size_bytes }),
    });
    let unreadable = wire.unreadable_keyspaces.into_iter();
    Ok(ClusterStatus {
        cluster_id: wire.cluster_id,
        map_version: MapVersion(wire.map_version),
        nodes: nodes.collect(),
        groups: wire.groups.into_iter().map(group).collect::<Result<_, _>>()?,
        placement: wire.placement.map(placement::status),
        metadata_rollback: Some(wire.metadata_rollback).filter(|reason| !reason.is_empty()),
        unreadable_keyspaces: unreadable.map(|one| (one.name, one.reason)).collect(),
    })
}

fn group(wire: v1::status_response::Group) -> Result<GroupStatus, Error> {
    let replicas = wire.replicas.into_iter().map(|replica| ReplicaStatus {
        node: NodeId(replica.node),
        role: types::role(replica.role).ok(),
        epoch: Epoch(replica.epoch),
        last_index: Index(replica.last_index),
        commit_index: Index(replica.commit_index),
        applied_index: Index(replica.applied_index),
        lag_entries: replica.lag_entries,
        lag: Duration::from_millis(replica.lag_ms),
        staleness: replica.staleness_us.map(Duration::from_micros),
        reachable: replica.reachable,
        data: DataSize { keys: replica.keys, bytes: replica.data_bytes },
        traffic: replica.traffic.as_ref().map(Traffic::from).unwrap_or_default(),
    });
    Ok(GroupStatus {
        id: GroupId(wire.id),
        keyspace: wire.keyspace,
        mode: types::mode(wire.mode)?,
        slots: wire.slots,
        epoch: Epoch(wire.epoch),
        config_version: ConfigVersion(wire.config_version),
        primary: known_node(wire.primary),
        in_sync: wire.in_sync.into_iter().map(NodeId).collect(),
        replicas: replicas.collect(),
        ready: wire.ready,
        needs_forced_start: wire.needs_forced_start,
        missing_voters: wire.missing_voters.into_iter().map(NodeId).collect(),
        waits_for: wire.waits_for.into_iter().map(NodeId).collect(),
        retired: wire.retired,
    })
}

fn certificate(wire: v1::failover_report_response::Certificate) -> Result<Certificate, Error> {
    Ok(Certificate {
        group: GroupId(wire.group),
        keyspace: wire.keyspace,
        old_epoch: Epoch(wire.old_epoch),
        new_epoch: Epoch(wire.new_epoch),
        promotion: wire.promotion.map(Into::into),
        extent_known: wire.extent_known,
        acknowledged_lost: wire.acknowledged_lost,
        never_acknowledged: wire.never_acknowledged,
        entries: wire.entries.into_iter().map(lost_entry).collect::<Result<_, _>>()?,
        seen_on: known_node(wire.seen_on),
        common: wire.common.map(Into::into),
        version_base: wire.version_base,
        loss_id: wire.loss_id,
        closed: wire.closed,
    })
}

fn lost_entry(wire: v1::failover_report_response::LostEntry) -> Result<LostEntry, Malformed> {
    let position = wire.position.ok_or_else(|| Malformed::missing("entry.position"))?;
    let key = |key: v1::IdempotencyKey| match key.client {
        0 => Ok(None),
        _ => key.try_into().map(Some),
    };
    Ok(LostEntry {
        idempotency: wire.idempotency.into_iter().map(key).collect::<Result<_, Malformed>>()?,
        position: position.into(),
        acknowledged: wire.acknowledged,
        time_ms: wire.time_ms,
        writes: wire.writes.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
    })
}

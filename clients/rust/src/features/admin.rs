//! Operator requests: keyspaces, scales, status, placement, failover reports, planned and forced changes of primary.
//!
//! Most requests return the message of the gRPC API. Keyspaces and loss certificates have their own types, because
//! their options and writes need validation.

mod tokens;

pub use tokens::NewToken;

use crate::dispatch::unary::Unary;
use crate::handles::client::Client;
use crate::values::error::Error;
use fulcrum_api::wire::v1::{
    PlacementRequest as PlacementChange, PlacementSettings, PromoteResponse as GroupPrimary,
    RepairMetadataResponse as MetadataRepair, StatusResponse as ClusterStatus,
};
use fulcrum_api::wire::{Malformed, v1};
use fulcrum_cluster::keyspace::{KeyspaceOptions, KeyspaceSpec};
use fulcrum_types::{
    Epoch, GroupId, IdempotencyKey, InDoubt, KeyspaceId, ListInDoubt, LogPosition, NodeId, OutcomeResponse,
    RequestError, ResolveRequest, TransactionId, TransactionOutcome, WriteOp,
};
use serde::Serialize;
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

/// A keyspace and its options.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyspaceInfo {
    /// Id of the keyspace. Never reused.
    pub id: KeyspaceId,
    /// Name of the keyspace.
    pub name: String,
    /// All options of the keyspace.
    pub options: KeyspaceOptions,
    /// Shard groups of the keyspace.
    pub groups: Vec<GroupId>,
    /// The keyspace was dropped, but its data is not removed yet. Clients cannot use it.
    pub dropping: bool,
    /// The options that the keyspace is changing to. `None` if no change is in progress.
    pub becoming: Option<KeyspaceOptions>,
    /// The number of groups that the scale in progress requests.
    pub target_groups: Option<u32>,
}

/// Loss certificates of past failovers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct FailoverReport {
    /// One certificate per failover.
    pub certificates: Vec<Certificate>,
    /// Nodes that did not answer. The report lacks any losses that are recorded only on these nodes.
    pub unreachable: Vec<NodeId>,
}

/// What one failover lost or may have lost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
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
    /// Add this number to the index of `common` or of a lost entry to get its version. It can be too low in a report
    /// without entries, or if no replica of the group answers.
    pub version_base: u64,
    /// The lost entries, if requested.
    #[serde(skip)]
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

impl Client {
    /// Operator requests: keyspaces, status, failovers.
    #[must_use]
    pub fn admin(&self) -> Admin {
        Admin { client: self.clone() }
    }
}

impl Admin {
    /// Sends a request with the client's default deadline.
    pub(crate) async fn call<Q: Unary>(&self, request: Q) -> Result<Q::Answer, Error> {
        let inner = &self.client.inner;
        Ok(inner.call(&request, inner.until(None)).await?)
    }

    /// Creates a keyspace. The keyspace is usable when this call returns.
    ///
    /// # Errors
    /// The name is taken, the options contradict each other, or there are too few nodes.
    pub async fn create_keyspace(&self, name: &str, spec: KeyspaceSpec) -> Result<KeyspaceInfo, Error> {
        let request = v1::CreateKeyspaceRequest { name: name.to_owned(), spec: Some(spec.into()) };
        KeyspaceInfo::from_wire(self.call(request).await?)
    }

    /// Creates a keyspace unless it exists. An existing keyspace keeps its options, and may be stronger than `spec`.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] if the existing keyspace can lose what an option of `spec` would keep. Otherwise as
    /// for [`Admin::create_keyspace`], except that the name may be taken.
    pub async fn ensure_keyspace(&self, name: &str, spec: KeyspaceSpec) -> Result<KeyspaceInfo, Error> {
        let request = v1::GetKeyspaceRequest { name: name.to_owned(), required: Some(spec.clone().into()) };
        match self.call(request.clone()).await {
            Err(Error::Request(RequestError::UnknownKeyspace { .. })) => {}
            found => return KeyspaceInfo::from_wire(found?),
        }

        let failure = match self.create_keyspace(name, spec).await {
            Ok(created) => return Ok(created),
            Err(failure) => failure,
        };

        // Another client may have created it meanwhile, with any options.
        match self.call(request).await {
            Ok(found) => KeyspaceInfo::from_wire(found),
            Err(weaker @ Error::Request(RequestError::Invalid { .. })) => Err(weaker),
            Err(_) => Err(failure),
        }
    }

    /// Starts to change the mode, replication factor, default level, `min_in_sync`, `wait_after_restart`,
    /// `zones`, `primary_zone`, `max_groups` or history of a keyspace. The cluster completes the change in the background.
    /// [`KeyspaceInfo::becoming`] is `None` once the change is complete.
    ///
    /// # Errors
    /// The options contradict each other or cannot be changed, or there are too few nodes.
    pub async fn alter_keyspace(&self, name: &str, spec: KeyspaceSpec) -> Result<KeyspaceInfo, Error> {
        let request = v1::AlterKeyspaceRequest { name: name.to_owned(), spec: Some(spec.into()) };
        KeyspaceInfo::from_wire(self.call(request).await?)
    }

    /// Requests splits until a keyspace has this many groups. The present number cancels the scale in progress.
    /// [`KeyspaceInfo::target_groups`] is `None` once the scale has ended. [`Admin::status`] tells what it waits for.
    ///
    /// # Errors
    /// The keyspace already has more groups, or a limit is exceeded.
    pub async fn scale_keyspace(&self, name: &str, groups: u32) -> Result<KeyspaceInfo, Error> {
        KeyspaceInfo::from_wire(self.call(v1::ScaleKeyspaceRequest { name: name.to_owned(), groups }).await?)
    }

    /// Lists the keyspaces that the client's token gives access to, in order of their ids.
    ///
    /// # Errors
    /// No router can be reached.
    pub async fn list_keyspaces(&self) -> Result<Vec<KeyspaceInfo>, Error> {
        let answer = self.call(v1::ListKeyspacesRequest {}).await?;
        answer.keyspaces.into_iter().map(KeyspaceInfo::from_wire).collect()
    }

    /// Returns one keyspace.
    ///
    /// # Errors
    /// No keyspace has this name.
    pub async fn show_keyspace(&self, name: &str) -> Result<KeyspaceInfo, Error> {
        let request = v1::GetKeyspaceRequest { name: name.to_owned(), required: None };
        KeyspaceInfo::from_wire(self.call(request).await?)
    }

    /// Predicts what each mode and each primary zone would cost the recent traffic of a keyspace. `within` is a target
    /// for the median latencies. Returns the document that `fulcrum advise -o json` prints.
    ///
    /// # Errors
    /// No keyspace has this name.
    pub async fn advise(&self, name: &str, within: Option<Duration>) -> Result<String, Error> {
        let within_us = within.map(|time| u64::try_from(time.as_micros()).unwrap_or(u64::MAX));
        Ok(self.call(v1::AdviseRequest { keyspace: name.to_owned(), within_us }).await?.json)
    }

    /// Drops a keyspace with all its data, after its transactions have finished.
    ///
    /// # Errors
    /// No keyspace has this name, or some of its transactions have not finished yet. In the second case, the drop
    /// continues: clients can no longer use the keyspace, and the routers remove its data as soon as the transactions
    /// have finished.
    pub async fn drop_keyspace(&self, name: &str) -> Result<(), Error> {
        self.call(v1::DropKeyspaceRequest { name: name.to_owned(), force: false }).await.map(drop)
    }

    /// Drops a keyspace with all its data immediately. Use this method if the keyspace's groups cannot finish their
    /// transactions. Unfinished transactions keep their locks in other keyspaces until [`Self::end_transaction`] ends
    /// them.
    ///
    /// # Errors
    /// No keyspace has this name.
    pub async fn force_drop_keyspace(&self, name: &str) -> Result<(), Error> {
        self.call(v1::DropKeyspaceRequest { name: name.to_owned(), force: true }).await.map(drop)
    }

    /// Returns the status of all nodes and of the groups of one keyspace, or of all keyspaces.
    ///
    /// # Errors
    /// No router can be reached. Unreachable nodes are not an error: the response lists them.
    pub async fn status(&self, keyspace: Option<&str>) -> Result<ClusterStatus, Error> {
        let request = v1::StatusRequest { keyspace: keyspace.unwrap_or_default().to_owned(), with_verdict: false };
        self.call(request).await
    }

    /// Like [`Admin::status`], with the headline and the problems that the web console shows.
    ///
    /// # Errors
    /// No router can be reached.
    pub async fn status_with_verdict(&self, keyspace: Option<&str>) -> Result<ClusterStatus, Error> {
        let request = v1::StatusRequest { keyspace: keyspace.unwrap_or_default().to_owned(), with_verdict: true };
        self.call(request).await
    }

    /// Drains a node: moves its primaries and replicas to other nodes, a few at a time. [`Admin::status`] shows the
    /// progress.
    ///
    /// # Errors
    /// The node does not exist, or there are too few other nodes for its replicas.
    pub async fn drain_node(&self, node: NodeId) -> Result<(), Error> {
        self.call(v1::DrainNodeRequest { node: node.0, abort: false }).await.map(drop)
    }

    /// Cancels a drain. Replicas that have already moved stay where they are.
    ///
    /// # Errors
    /// The node does not exist.
    pub async fn abort_drain(&self, node: NodeId) -> Result<(), Error> {
        self.call(v1::DrainNodeRequest { node: node.0, abort: true }).await.map(drop)
    }

    /// Removes a node from the cluster map. The node must be stopped and must hold no replicas.
    ///
    /// # Errors
    /// The node does not exist, is alive or still holds replicas. Nothing was changed.
    pub async fn remove_node(&self, node: NodeId) -> Result<(), Error> {
        self.call(v1::RemoveNodeRequest { node: node.0 }).await.map(drop)
    }

    /// Reserves the stop of the given nodes, as `fulcrum node can-stop --reserve` does after its check. Without nodes,
    /// returns the reservations.
    ///
    /// # Errors
    /// The duration is invalid, or the metadata store cannot be changed.
    pub async fn reserve_stop(&self, request: v1::ReserveStopRequest) -> Result<v1::ReserveStopResponse, Error> {
        self.call(request).await
    }

    /// Changes the given settings, if any, and returns the settings in force.
    ///
    /// # Errors
    /// A value is invalid, or the metadata store cannot be reached.
    pub async fn placement(&self, change: PlacementChange) -> Result<PlacementSettings, Error> {
        self.call(change).await
    }

    /// Repairs a metadata store that was restored from an older state, by writing back the newest state that any
    /// process knows. With `force`, the repair proceeds even if some shard-nodes did not report their state.
    ///
    /// # Errors
    /// Some nodes did not report, or the store does not answer. The repair can be repeated.
    pub async fn repair_metadata(&self, force: bool) -> Result<MetadataRepair, Error> {
        self.call(v1::RepairMetadataRequest { force }).await
    }

    /// Activates the newest cluster version that all processes support. Older releases can then no longer run.
    ///
    /// # Errors
    /// A shard-node is down, a process runs an older release, or the metadata store cannot be reached.
    pub async fn finalize_upgrade(&self) -> Result<v1::FinalizeUpgradeResponse, Error> {
        self.call(v1::FinalizeUpgradeRequest {}).await
    }

    /// Returns the loss certificates of one group or of all groups. `with_entries` includes the lost entries.
    ///
    /// # Errors
    /// No router can be reached. Unreachable nodes are not an error: the response lists them.
    pub async fn failover_report(&self, group: Option<GroupId>, with_entries: bool) -> Result<FailoverReport, Error> {
        let request = v1::FailoverReportRequest { group: group.map_or(0, |group| group.0), with_entries };
        let answer = self.call(request).await?;
        let certificates = answer.certificates.into_iter().map(Certificate::from_wire);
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
        self.call(v1::PromoteRequest { group: group.0, node: node.map_or(0, |node| node.0) }).await
    }

    /// Starts a group from the data of one node. Every member of the in-sync set must have lost its data or be on a
    /// dead node. In `raft` and `paxos`, the remaining voters must be fewer than a majority. This may lose acknowledged
    /// writes. A loss certificate records the loss.
    ///
    /// # Errors
    /// The group still has data, the node cannot be reached, or the node did not become primary before the deadline.
    pub async fn force_start(&self, group: GroupId, node: NodeId) -> Result<GroupPrimary, Error> {
        let request = v1::ForceStartRequest { group: group.0, node: node.0 };
        Ok(GroupPrimary { node: node.0, epoch: self.call(request).await?.epoch })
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
        self.resolve(ResolveRequest { id, home, commit: false }).await
    }

    /// Ends a transaction whose decision was lost when [`Self::force_drop_keyspace`] removed one of its groups.
    /// `commit` selects the outcome. For any other transaction, this method acts like [`Self::abort_transaction`] if
    /// `commit` is false, and fails if `commit` is true.
    ///
    /// # Errors
    /// A group cannot be reached, or a group has already recorded the opposite of the requested outcome.
    pub async fn end_transaction(
        &self,
        id: TransactionId,
        home: GroupId,
        commit: bool,
    ) -> Result<TransactionOutcome, Error> {
        self.resolve(ResolveRequest { id, home, commit }).await
    }

    async fn resolve(&self, request: ResolveRequest) -> Result<TransactionOutcome, Error> {
        let answer = self.call(v1::ResolveRequest::from(request)).await?;
        Ok(OutcomeResponse::try_from(answer)?.outcome)
    }
}

impl KeyspaceInfo {
    pub(crate) fn from_wire(wire: v1::Keyspace) -> Result<Self, Error> {
        let options = wire.options.ok_or_else(|| Malformed::missing("keyspace.options"))?;
        Ok(KeyspaceInfo {
            id: KeyspaceId(wire.id),
            name: wire.name,
            options: options.try_into()?,
            groups: wire.groups.into_iter().map(GroupId).collect(),
            dropping: wire.dropping,
            becoming: wire.becoming.map(TryInto::try_into).transpose()?,
            target_groups: wire.target_groups,
        })
    }
}

impl Certificate {
    fn from_wire(wire: v1::failover_report_response::Certificate) -> Result<Certificate, Error> {
        Ok(Certificate {
            group: GroupId(wire.group),
            keyspace: wire.keyspace,
            old_epoch: Epoch(wire.old_epoch),
            new_epoch: Epoch(wire.new_epoch),
            promotion: wire.promotion.map(Into::into),
            extent_known: wire.extent_known,
            acknowledged_lost: wire.acknowledged_lost,
            never_acknowledged: wire.never_acknowledged,
            entries: wire.entries.into_iter().map(LostEntry::from_wire).collect::<Result<_, _>>()?,
            seen_on: (wire.seen_on != 0).then_some(NodeId(wire.seen_on)),
            common: wire.common.map(Into::into),
            version_base: wire.version_base,
            loss_id: wire.loss_id,
            closed: wire.closed,
        })
    }
}

impl LostEntry {
    fn from_wire(wire: v1::failover_report_response::LostEntry) -> Result<LostEntry, Malformed> {
        let position = wire.position.ok_or_else(|| Malformed::missing("entry.position"))?;
        Ok(LostEntry {
            idempotency: wire.idempotency.into_iter().map(idempotency_from_wire).collect::<Result<_, Malformed>>()?,
            position: position.into(),
            acknowledged: wire.acknowledged,
            time_ms: wire.time_ms,
            writes: wire.writes.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
        })
    }
}

/// The client id 0 stands for a write without an idempotency key.
fn idempotency_from_wire(wire: v1::IdempotencyKey) -> Result<Option<IdempotencyKey>, Malformed> {
    if wire.client == 0 {
        return Ok(None);
    }
    Ok(Some(wire.try_into()?))
}

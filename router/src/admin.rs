//! The API for operators: keyspaces, status, failover reports, and planned or forced changes of primary. The module
//! `tokens` handles access tokens.
//!
//! Keyspaces are stored in the metadata store. For everything else the router asks the shard-nodes and merges their
//! answers. If a node does not answer, the response names it instead of failing. Every change is recorded in the audit
//! log. Responses contain only what the caller may see (module `visible`).

pub(crate) mod cluster_status;
mod loss_reports;
mod primary_change;
pub(crate) mod scaling;

use crate::dispatch::Dispatch;
use crate::drops::{DropError, KeyspaceDrops};
use crate::losses::LossLedger;
use crate::service::until;
use crate::visible;
use cluster_status::status_response;
use fulcrum_api::Clock;
use fulcrum_api::wire::{internal, map, status, v1};
use fulcrum_cluster::keyspace::KeyspaceSpec;
use fulcrum_cluster::{ClusterMap, Keyspace, MapError};
use fulcrum_metadata::{ClusterStore, MetadataError, StoreError};
use fulcrum_server::audit::{Audit, AuditedCall};
use fulcrum_server::auth::{Caller, Guard, Verb};
use fulcrum_server::lifecycle::Lifecycle;
use fulcrum_server::listener::StreamMessages;
use fulcrum_server::pools::{Account, Charge};
use fulcrum_server::routing::{AttemptError, NodeClient, Primary, RoutingView};
use fulcrum_types::{Epoch, GroupId, NodeId, RequestError, Right};
use futures::future::join_all;
use futures::stream::BoxStream;
use primary_change::{PrimaryChange, PromotionCommand, has_primary};
use prost::Message;
use serde::Serialize;
use serde_json::json;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

/// Time limit for one node to answer.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long before the client's deadline the router stops waiting for a keyspace drop and responds. The client then
/// learns why the drop is incomplete, instead of timing out.
const REPLY_MARGIN: Duration = Duration::from_millis(300);

/// Memory that a call reserves for the reports of the nodes. A larger reservation would wait behind slow reads.
const REPORT_BYTES: usize = 3 * 1024 * 1024;

/// Approximate rate limit for streaming cluster maps to one client, in bytes per second. A map of 10,000 groups takes 3
/// MiB, and the failure of one node changes thousands of primaries. Changes in quick succession are therefore sent as
/// one map.
const MAP_BYTES_A_SECOND: usize = 10 * 1024 * 1024;

#[derive(Clone)]
pub(crate) struct AdminService {
    pub(crate) dispatch: Arc<Dispatch>,
    pub(crate) store: ClusterStore,
    pub(crate) drops: KeyspaceDrops,
    pub(crate) losses: Arc<LossLedger>,
    pub(crate) guard: Arc<Guard>,
    pub(crate) audit: Audit,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) default_deadline: Duration,
    /// The router's lifecycle, used to end the streams of cluster maps when the router stops.
    pub(crate) lifecycle: Lifecycle,
}

pub(crate) fn store_error(error: StoreError) -> Status {
    let error = match error {
        StoreError::Map(MapError::NoSuchKeyspace(name)) => RequestError::UnknownKeyspace { keyspace: name },
        StoreError::Map(other) => RequestError::Invalid { reason: other.to_string() },
        StoreError::Token(other) => RequestError::Invalid { reason: other.to_string() },
        StoreError::RolledBack(_) => RequestError::Invalid { reason: error.to_string() },
        StoreError::Unknown(reason) => RequestError::Unknown { reason },
        other => RequestError::Unreachable { reason: other.to_string() },
    };
    status::error_to_status(&error)
}

fn not_removed(name: &str, why: &DropError) -> Status {
    let reason = format!(
        "keyspace '{name}' is hidden from clients, but its data is not removed yet: {why}; the routers keep \
         retrying; to remove the data now, run `fulcrum keyspace drop {name} --yes --force`"
    );
    status::error_to_status(&RequestError::Unfinished { reason })
}

/// Waits for the memory of a call that asks all nodes. The memory budget thus limits the number of such calls.
async fn reserve_reports() -> Result<Charge, Status> {
    let reserved = Account::current().reserve_response(REPORT_BYTES).await;
    reserved.map_err(|error| status::error_to_status(&error))
}

pub(crate) fn invalid(reason: impl Into<String>) -> Status {
    status::error_to_status(&RequestError::Invalid { reason: reason.into() })
}

impl AdminService {
    fn keyspace(&self, name: &str) -> Result<(Arc<RoutingView>, Arc<Keyspace>), Status> {
        let view = self.dispatch.table.view();
        let found = view.map.keyspace_by_name(name).cloned();
        let keyspace = found.ok_or_else(|| status::error_to_status(&view.map.missing_keyspace(name)))?;
        Ok((view, keyspace))
    }

    fn client(&self, view: &RoutingView, node: NodeId) -> Result<ShardClient, String> {
        let address = view.map.address(node).ok_or_else(|| format!("{node} is not in the cluster map"))?;
        self.dispatch.backends.client(node, address).map_err(|failure| match failure {
            AttemptError::Rejected(error) => error.to_string(),
            AttemptError::NotSent(reason) | AttemptError::Lost(reason) => reason,
        })
    }

    pub(crate) async fn node_status(
        &self,
        view: &RoutingView,
        node: NodeId,
    ) -> Result<internal::NodeStatusResponse, String> {
        let mut client = self.client(view, node)?;
        let call = client.node_status(timed(internal::NodeStatusRequest {}));
        call.await.map(Response::into_inner).map_err(|status| status.message().to_owned())
    }

    /// Returns the id of the group that an operator has named by its id or number. An unknown group stays as it is.
    fn group_id(&self, given: u64) -> u64 {
        let given = GroupId(given);
        let current = self.dispatch.table.view().map.group_named(given);
        current.or_else(|| self.losses.group_named(given)).unwrap_or(given).0
    }

    /// Returns the last known primary of a group.
    fn leader(&self, group: GroupId) -> Result<(Arc<RoutingView>, Primary), Status> {
        let view = self.dispatch.table.view();
        if !view.map.groups().contains_key(&group) {
            return Err(invalid(format!("no group {group}; see `fulcrum status`")));
        }
        has_primary(&view, group)?;
        let primary = view.primary(group);
        let primary = primary.ok_or_else(|| status::error_to_status(&RequestError::NotPrimary { hint: None }))?;
        Ok((view, primary))
    }

    /// Performs the request if the caller may administer `keyspace`, or else the cluster. Logs it with all its fields.
    async fn audited<Q: Serialize + Sync, A>(
        &self,
        request: &Request<Q>,
        verb: Verb,
        keyspace: Option<&str>,
        work: impl Future<Output = Result<A, Status>>,
    ) -> Result<Response<A>, Status> {
        self.audit.verb(request, verb, json!(request.get_ref()), keyspace, work).await.map(Response::new)
    }

    /// Waits until this router uses the `changed` map, and describes one of its keyspaces.
    async fn changed_keyspace(&self, changed: &ClusterMap, name: &str, until: Instant) -> Result<v1::Keyspace, Status> {
        self.wait_for_map(changed.version(), until).await;
        let keyspace = changed.keyspace_by_name(name);
        let keyspace = keyspace.ok_or_else(|| store_error(MapError::NoSuchKeyspace(name.to_owned()).into()))?;
        Ok(map::keyspace_to_wire(keyspace, changed.active_groups_of(keyspace.id)))
    }

    /// Waits until this router uses a map of at least this version. A new keyspace can then be used immediately.
    async fn wait_for_map(&self, version: fulcrum_types::MapVersion, until: Instant) {
        let mut changes = self.dispatch.table.changes();
        while self.dispatch.table.view().map.version() < version {
            if !matches!(tokio::time::timeout_at(until, changes.changed()).await, Ok(Ok(()))) {
                return;
            }
        }
    }
}

/// Operations that change a group's primary.
impl AdminService {
    /// Checks whether the caller may perform the operation on a group. The error does not reveal the group's keyspace,
    /// nor whether the group exists.
    fn permitted_in(&self, call: &AuditedCall, group: GroupId) -> Result<(), RequestError> {
        let view = self.dispatch.table.view();
        let found = view.map.groups().get(&group);
        let keyspace = found.and_then(|found| view.map.keyspace(found.keyspace));
        let permitted = call.permitted(keyspace.map(|keyspace| keyspace.name.as_str()));
        permitted.map_err(|_| RequestError::Denied { scope: format!("group {group}"), right: Right::Admin })
    }

    async fn hand_over(
        &self,
        request: v1::PromoteRequest,
        until: Instant,
    ) -> Result<Response<v1::PromoteResponse>, Status> {
        let (group, wanted) = (GroupId(request.group), known(request.node));
        let (view, leader) = self.leader(group)?;
        if let Some(node) = wanted.filter(|node| !view.map.replicas(group).contains(node)) {
            return Err(invalid(format!("{node} has no replica of group {group}; see `fulcrum status`")));
        }
        let led = match wanted {
            Some(node) if node == leader.node => leader,
            _ => {
                let client = self.client(&view, leader.node).map_err(Status::unavailable)?;
                let primary_change = PrimaryChange {
                    group,
                    command: PromotionCommand::HandOver(internal::HandOverRequest {
                        group: request.group,
                        to: request.node,
                    }),
                    after: leader.epoch,
                    wanted,
                };
                self.until_led(&primary_change, until, client).await?
            }
        };
        Ok(Response::new(v1::PromoteResponse { node: led.node.0, epoch: led.epoch.0 }))
    }

    /// Returns the nodes of the group's dead replicas, in sync or not. A replica counts as dead if its node has no node
    /// lease and does not answer a status request. A missing node lease alone is not enough, because a `raft` or
    /// `paxos` primary can serve without one.
    async fn dead_replicas(&self, view: &RoutingView, group: GroupId) -> Result<Vec<u64>, Status> {
        let configuration = self.store.configuration(group).await.map_err(store_error)?;
        let live = self.store.live_nodes().await.map_err(store_error)?;
        let configuration = configuration.unwrap_or_default();
        let members = configuration.in_sync.iter().map(|member| member.node);
        let without_lease = members.chain(configuration.replicas).filter(|node| !live.contains(node));
        let without_lease: BTreeSet<NodeId> = without_lease.collect();
        let asked = without_lease
            .into_iter()
            .map(|node| async move { self.node_status(view, node).await.is_err().then_some(node.0) });
        Ok(join_all(asked).await.into_iter().flatten().collect())
    }

    async fn start_from(
        &self,
        request: v1::ForceStartRequest,
        until: Instant,
    ) -> Result<Response<v1::ForceStartResponse>, Status> {
        let (group, node) = (GroupId(request.group), NodeId(request.node));
        let view = self.dispatch.table.view();
        has_primary(&view, group)?;
        let client = self.client(&view, node).map_err(Status::unavailable)?;
        let command =
            internal::ForceStartRequest { group: request.group, dead: self.dead_replicas(&view, group).await? };
        let primary_change = PrimaryChange {
            group,
            command: PromotionCommand::ForceStart(command),
            after: view.primary(group).map_or(Epoch::ZERO, |primary| primary.epoch),
            wanted: Some(node),
        };
        let led = self.until_led(&primary_change, until, client).await?;
        Ok(Response::new(v1::ForceStartResponse { epoch: led.epoch.0 }))
    }
}

pub(crate) type ShardClient = NodeClient;

pub(crate) fn timed<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(NODE_TIMEOUT);
    request
}

#[tonic::async_trait]
impl v1::admin_server::Admin for AdminService {
    async fn create_keyspace(
        &self,
        request: Request<v1::CreateKeyspaceRequest>,
    ) -> Result<Response<v1::Keyspace>, Status> {
        let until = until(&request, self.default_deadline);
        let v1::CreateKeyspaceRequest { name, spec } = request.get_ref();
        let spec: KeyspaceSpec = spec.clone().unwrap_or_default().into();
        let work = async {
            let options = spec.resolve().map_err(|error| invalid(error.to_string()))?;
            let created = self.store.create_keyspace_at(name, options, self.clock.now().wall_ms);
            let (id, created) = created.await.map_err(store_error)?;
            self.wait_for_map(created.version(), until).await;
            let keyspace = created
                .keyspace(id)
                .ok_or_else(|| invalid("the keyspace was created, but another client has since dropped it"))?;
            Ok(map::keyspace_to_wire(keyspace, created.groups_of(id)))
        };
        self.audited(&request, Verb::CreateKeyspace, Some(name), work).await
    }

    async fn alter_keyspace(
        &self,
        request: Request<v1::AlterKeyspaceRequest>,
    ) -> Result<Response<v1::Keyspace>, Status> {
        let until = until(&request, self.default_deadline);
        let v1::AlterKeyspaceRequest { name, spec } = request.get_ref();
        let work = async {
            let spec = spec.clone().unwrap_or_default().into();
            let begun = in_time(until, self.store.begin_alter(name, &spec)).await?.map_err(store_error)?;
            self.changed_keyspace(&begun, name, until).await
        };
        self.audited(&request, Verb::AlterKeyspace, Some(name), work).await
    }

    async fn scale_keyspace(
        &self,
        request: Request<v1::ScaleKeyspaceRequest>,
    ) -> Result<Response<v1::Keyspace>, Status> {
        let until = until(&request, self.default_deadline);
        let wanted = request.get_ref();
        self.audited(&request, Verb::ScaleKeyspace, Some(&wanted.name), self.scale(wanted, until)).await
    }

    async fn list_moves(
        &self,
        request: Request<v1::ListMovesRequest>,
    ) -> Result<Response<v1::ListMovesResponse>, Status> {
        let caller = visible::looking(&request)?;
        let only = request.into_inner().keyspace;
        if !only.is_empty() {
            visible::sees(&caller, &only)?;
            self.keyspace(&only)?;
        }
        let wanted = |name: &str| caller.sees(name) && (only.is_empty() || only == name);
        let _reports = reserve_reports().await?;
        let scales = self.scales(wanted).await;
        Ok(Response::new(v1::ListMovesResponse { scales }))
    }

    async fn list_keyspaces(
        &self,
        request: Request<v1::ListKeyspacesRequest>,
    ) -> Result<Response<v1::ListKeyspacesResponse>, Status> {
        let caller = visible::looking(&request)?;
        let view = self.dispatch.table.view();
        let keyspaces = view.map.keyspaces().values();
        let keyspaces = keyspaces.filter(|keyspace| caller.sees(&keyspace.name));
        let keyspaces =
            keyspaces.map(|keyspace| map::keyspace_to_wire(keyspace, view.map.active_groups_of(keyspace.id)));
        Ok(Response::new(v1::ListKeyspacesResponse { keyspaces: keyspaces.collect() }))
    }

    async fn get_keyspace(&self, request: Request<v1::GetKeyspaceRequest>) -> Result<Response<v1::Keyspace>, Status> {
        // Any right is enough, because a client that only writes must know whether the keyspace is leaderless.
        let caller = Caller::of(&request)?;
        if !caller.knows(&request.get_ref().name) {
            visible::sees(&caller, &request.get_ref().name)?;
        }
        let (view, keyspace) = self.keyspace(&request.into_inner().name)?;
        Ok(Response::new(map::keyspace_to_wire(&keyspace, view.map.active_groups_of(keyspace.id))))
    }

    async fn drop_keyspace(
        &self,
        request: Request<v1::DropKeyspaceRequest>,
    ) -> Result<Response<v1::DropKeyspaceResponse>, Status> {
        let until = until(&request, self.default_deadline);
        let v1::DropKeyspaceRequest { name, force } = request.get_ref();
        let work = async {
            let (id, _) = self.store.begin_drop(name).await.map_err(store_error)?;
            let dropped = if *force {
                self.store.finish_drop(id, false).await.map_err(store_error)?
            } else {
                self.drops.finish(id, until - REPLY_MARGIN).await.map_err(|why| not_removed(name, &why))?
            };
            self.wait_for_map(dropped.version(), until).await;
            Ok(v1::DropKeyspaceResponse {})
        };
        self.audited(&request, Verb::DropKeyspace, Some(name), work).await
    }

    async fn status(&self, request: Request<v1::StatusRequest>) -> Result<Response<v1::StatusResponse>, Status> {
        let caller = visible::looking(&request)?;
        let name = request.into_inner().keyspace;
        let only = if name.is_empty() {
            None
        } else {
            visible::sees(&caller, &name)?;
            Some(self.keyspace(&name)?.1)
        };
        let _reports = reserve_reports().await?;
        let view = self.dispatch.table.view();
        let asked = view.map.nodes().keys().map(|node| async { (*node, self.node_status(&view, *node).await) });
        let answers = join_all(asked).await.into_iter().collect();
        let mut response = status_response(&view, only.as_deref(), &answers);
        (response.placement, response.processes, response.metadata_space) =
            tokio::join!(self.placement_status(&mut response.nodes), self.processes(), self.metadata_space());
        response.metadata_rollback = self.store.rollback();
        visible::status(&caller, &view.map, &mut response);
        Ok(Response::new(response))
    }

    type WatchMapStream = BoxStream<'static, Result<v1::ClusterMap, Status>>;

    async fn watch_map(&self, request: Request<v1::WatchMapRequest>) -> Result<Response<Self::WatchMapStream>, Status> {
        let caller = Caller::of(&request)?;
        let (maps, stream) = mpsc::channel(1);
        let table = self.dispatch.table.clone();
        let lifecycle = self.lifecycle.clone();
        tokio::spawn(async move {
            let mut changes = table.changes();
            loop {
                changes.mark_unchanged();
                let mut map = table.view().to_wire();
                visible::map(&caller, &mut map);
                let pause = Duration::from_secs_f64(map.encoded_len() as f64 / MAP_BYTES_A_SECOND as f64);
                let next = async {
                    tokio::time::sleep(pause).await;
                    changes.changed().await
                };
                if maps.send(Ok(map)).await.is_err() {
                    return;
                }
                tokio::select! {
                    () = maps.closed() => return,
                    () = lifecycle.stopped() => return,
                    changed = next => if changed.is_err() { return },
                }
            }
        });
        let messages = StreamMessages::of(&request);
        Ok(Response::new(messages.responses(ReceiverStream::new(stream))))
    }

    async fn failover_report(
        &self,
        request: Request<v1::FailoverReportRequest>,
    ) -> Result<Response<v1::FailoverReportResponse>, Status> {
        let caller = visible::looking(&request)?;
        let _reports = reserve_reports().await?;
        let mut response = self.loss_report(request.into_inner()).await;
        response.certificates.retain(|one| visible::certificate(&caller, one));
        Ok(Response::new(response))
    }

    async fn close_losses(
        &self,
        request: Request<v1::CloseLossesRequest>,
    ) -> Result<Response<v1::CloseLossesResponse>, Status> {
        let until = until(&request, self.default_deadline);
        let command = request.get_ref();
        let arguments = json!({"group": command.group, "losses": command.loss_ids.len()});
        let call = AuditedCall::by(&request, Verb::CloseLosses, arguments)?;
        let permitted = self.permitted_in(&call, GroupId(command.group));
        let work = async { in_time(until, self.close(command)).await?.map(Response::new) };
        self.audit.perform(call, permitted, work).await
    }

    async fn promote(&self, request: Request<v1::PromoteRequest>) -> Result<Response<v1::PromoteResponse>, Status> {
        let until = until(&request, self.default_deadline);
        let mut command = *request.get_ref();
        command.group = self.group_id(command.group);
        let call = AuditedCall::by(&request, Verb::Promote, json!(command))?;
        let permitted = self.permitted_in(&call, GroupId(command.group));
        self.audit.perform(call, permitted, self.hand_over(command, until)).await
    }

    async fn drain_node(
        &self,
        request: Request<v1::DrainNodeRequest>,
    ) -> Result<Response<v1::DrainNodeResponse>, Status> {
        let until = until(&request, self.default_deadline);
        let work = async { in_time(until, self.drain(*request.get_ref())).await? };
        self.audited(&request, Verb::DrainNode, None, work).await
    }

    async fn remove_node(
        &self,
        request: Request<v1::RemoveNodeRequest>,
    ) -> Result<Response<v1::RemoveNodeResponse>, Status> {
        let until = until(&request, self.default_deadline);
        let node = NodeId(request.get_ref().node);
        let work = async {
            let map = in_time(until, self.store.remove_node(node)).await?.map_err(store_error)?;
            self.wait_for_map(map.version(), until).await;
            Ok(v1::RemoveNodeResponse {})
        };
        self.audited(&request, Verb::RemoveNode, None, work).await
    }

    async fn placement(
        &self,
        request: Request<v1::PlacementRequest>,
    ) -> Result<Response<v1::PlacementSettings>, Status> {
        let until = until(&request, self.default_deadline);
        let wanted = *request.get_ref();
        let work = async { in_time(until, self.settings(wanted)).await? };
        if wanted == v1::PlacementRequest::default() {
            visible::looking(&request)?;
            return work.await.map(Response::new);
        }
        self.audited(&request, Verb::SetPlacement, None, work).await
    }

    async fn repair_metadata(
        &self,
        request: Request<v1::RepairMetadataRequest>,
    ) -> Result<Response<v1::RepairMetadataResponse>, Status> {
        let until = until(&request, self.default_deadline);
        let force = request.get_ref().force;
        let work = async {
            let repaired = in_time(until, self.store.repair(force)).await?.map_err(|error| match error {
                MetadataError::Invalid(reason) => invalid(reason),
                other => store_error(other.into()),
            })?;
            Ok(v1::RepairMetadataResponse {
                was_needed: repaired.was_needed,
                revision: repaired.revision,
                written: repaired.written,
                removed: repaired.removed,
            })
        };
        self.audited(&request, Verb::RepairMetadata, None, work).await
    }

    async fn finalize_upgrade(
        &self,
        request: Request<v1::FinalizeUpgradeRequest>,
    ) -> Result<Response<v1::FinalizeUpgradeResponse>, Status> {
        let until = until(&request, self.default_deadline);
        let work = async {
            let (previous, map) = in_time(until, self.store.finalize_upgrade()).await?.map_err(store_error)?;
            self.wait_for_map(map.version(), until).await;
            Ok(v1::FinalizeUpgradeResponse { previous_version: previous.0, cluster_version: map.cluster_version.0 })
        };
        self.audited(&request, Verb::FinalizeUpgrade, None, work).await
    }

    async fn force_start(
        &self,
        request: Request<v1::ForceStartRequest>,
    ) -> Result<Response<v1::ForceStartResponse>, Status> {
        let until = until(&request, self.default_deadline);
        let mut command = *request.get_ref();
        command.group = self.group_id(command.group);
        let call = AuditedCall::by(&request, Verb::ForceStart, json!(command))?;
        let permitted = self.permitted_in(&call, GroupId(command.group));
        self.audit.perform(call, permitted, self.start_from(command, until)).await
    }

    async fn create_token(
        &self,
        request: Request<v1::CreateTokenRequest>,
    ) -> Result<Response<v1::CreateTokenResponse>, Status> {
        self.audited(&request, Verb::CreateToken, None, self.make_token(request.get_ref())).await
    }

    async fn list_tokens(
        &self,
        request: Request<v1::ListTokensRequest>,
    ) -> Result<Response<v1::ListTokensResponse>, Status> {
        self.audited(&request, Verb::ListTokens, None, self.all_tokens()).await
    }

    async fn set_token_rights(
        &self,
        request: Request<v1::SetTokenRightsRequest>,
    ) -> Result<Response<v1::Token>, Status> {
        self.audited(&request, Verb::SetTokenRights, None, self.give_rights(request.get_ref())).await
    }

    async fn revoke_token(
        &self,
        request: Request<v1::RevokeTokenRequest>,
    ) -> Result<Response<v1::RevokeTokenResponse>, Status> {
        self.audited(&request, Verb::RevokeToken, None, self.take_back(&request.get_ref().token)).await
    }
}

/// Waits for a call to the metadata store until the deadline.
async fn in_time<T>(until: Instant, call: impl Future<Output = T>) -> Result<T, Status> {
    let reason = "the metadata store did not respond before the deadline".to_owned();
    tokio::time::timeout_at(until, call).await.map_err(|_| status::error_to_status(&RequestError::Unknown { reason }))
}

fn known(node: u64) -> Option<NodeId> {
    (node != 0).then_some(NodeId(node))
}

//! The gRPC methods of the service `Admin`.
//!
//! A method that changes something describes the change as the future `work`. The audit log runs that future only if
//! the caller has the right. A method that reads removes from its response what the caller may not see.

use super::cluster_status::status_response;
use super::drops::DropError;
use super::placement::placement_status;
use super::{AdminService, if_trusted, in_time, invalid, routers, store_error, visible};
use crate::calls::deadline_of;
use fulcrum_api::task;
use fulcrum_api::wire::{map, status, v1};
use fulcrum_cluster::KeyspaceOptions;
use fulcrum_cluster::keyspace::{KeyspaceSpec, ZoneList};
use fulcrum_cluster::rights::Scope;
use fulcrum_metadata::MetadataError;
use fulcrum_routing::RoutingTable;
use fulcrum_server::audit::AuditedCall;
use fulcrum_server::auth::{Caller, Verb};
use fulcrum_server::lifecycle::Lifecycle;
use fulcrum_server::listener::StreamMessages;
use fulcrum_server::pools::{Account, Charge};
use fulcrum_types::{GroupId, NodeId, RequestError, Right};
use futures::stream::BoxStream;
use prost::Message;
use serde::Serialize;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

/// How long before the client's deadline the router stops waiting for a keyspace drop and responds. The client then
/// learns why the drop is incomplete, instead of timing out.
const REPLY_MARGIN: Duration = Duration::from_millis(300);

/// How long the router waits for the newest cluster map before it reports a required keyspace as missing or weaker.
const REFRESH_WITHIN: Duration = Duration::from_millis(500);

/// Memory that a call reserves for the reports of the nodes. A larger reservation would wait behind slow reads.
const REPORT_BYTES: usize = 3 * 1024 * 1024;

/// Approximate rate limit for streaming cluster maps to one client, in bytes per second. A map of 10,000 groups takes 3
/// MiB, and the failure of one node changes thousands of primaries. Changes in quick succession are therefore sent as
/// one map.
const MAP_BYTES_PER_SECOND: usize = 10 * 1024 * 1024;

#[tonic::async_trait]
impl v1::admin_server::Admin for AdminService {
    async fn create_keyspace(
        &self,
        request: Request<v1::CreateKeyspaceRequest>,
    ) -> Result<Response<v1::Keyspace>, Status> {
        let until = deadline_of(&request, self.default_deadline);
        let v1::CreateKeyspaceRequest { name, spec } = request.get_ref();
        let spec: KeyspaceSpec = spec.clone().unwrap_or_default().into();

        let work = async {
            let options = spec.resolve().map_err(|error| invalid(error.to_string()))?;
            if !options.zones.is_any() {
                require_cluster_admin(&Caller::of(&request)?)?;
            }
            let reserved_memory = reserve_reports().await?;
            let survey = self.survey_before(until).await.map_err(store_error)?;
            drop(reserved_memory);

            // Coordinators compare this time with transaction ids, so it must come from their clock.
            let now_ms = self.dispatch.key_issuer.clock().now().wall_ms;
            let created = self.store.create_keyspace_at(name, options, now_ms, &survey);
            let (id, created) = created.await.map_err(store_error)?;
            self.wait_for_map(created.version(), until).await;

            let keyspace = created
                .keyspace(id)
                .ok_or_else(|| invalid("the keyspace was created, but another client has since dropped it"))?;
            Ok(map::keyspace_to_wire(keyspace, created.groups_of(id)))
        };
        self.audited_if_trusted(&request, Verb::CreateKeyspace, Some(name), work).await
    }

    async fn alter_keyspace(
        &self,
        request: Request<v1::AlterKeyspaceRequest>,
    ) -> Result<Response<v1::Keyspace>, Status> {
        let until = deadline_of(&request, self.default_deadline);
        let v1::AlterKeyspaceRequest { name, spec } = request.get_ref();
        let spec: KeyspaceSpec = spec.clone().unwrap_or_default().into();

        let work = async {
            let lifts_limit = |options: &KeyspaceOptions| spec.raises_quota(options) || spec.changes_zones(options);
            in_time(until, self.guard_limits(&request, name, lifts_limit)).await??;

            // A tenant may only repeat the list. Storing it would overwrite a list or keyspace newer than the check.
            let mut permitted = spec.clone();
            if !Caller::of(&request)?.has_right(Right::Admin, Scope::ALL) {
                permitted.zones = permitted.zones.filter(|text| text.parse::<ZoneList>().is_err());
            }
            let begun = in_time(until, self.store.begin_alter(name, &permitted)).await?.map_err(store_error)?;
            self.changed_keyspace(&begun, name, until).await
        };
        if is_for_recovery(&spec) {
            return self.audited(&request, Verb::AlterKeyspace, Some(name), work).await;
        }
        self.audited_if_trusted(&request, Verb::AlterKeyspace, Some(name), work).await
    }

    async fn scale_keyspace(
        &self,
        request: Request<v1::ScaleKeyspaceRequest>,
    ) -> Result<Response<v1::Keyspace>, Status> {
        let until = deadline_of(&request, self.default_deadline);
        let v1::ScaleKeyspaceRequest { name, groups } = request.get_ref();

        let work = async {
            let begun = in_time(until, self.store.begin_scale(name, *groups)).await?.map_err(store_error)?;
            self.changed_keyspace(&begun, name, until).await
        };
        self.audited_if_trusted(&request, Verb::ScaleKeyspace, Some(name), work).await
    }

    async fn list_keyspaces(
        &self,
        request: Request<v1::ListKeyspacesRequest>,
    ) -> Result<Response<v1::ListKeyspacesResponse>, Status> {
        let caller = visible::reader_of(&request)?;
        let view = self.dispatch.table.view();

        let keyspaces = view
            .map
            .keyspaces()
            .values()
            .filter(|keyspace| caller.can_read(&keyspace.name))
            .map(|keyspace| map::keyspace_to_wire(keyspace, view.map.groups_of(keyspace.id)));
        Ok(Response::new(v1::ListKeyspacesResponse { keyspaces: keyspaces.collect() }))
    }

    async fn get_keyspace(&self, request: Request<v1::GetKeyspaceRequest>) -> Result<Response<v1::Keyspace>, Status> {
        // Any right is enough, because a client that only writes must know whether the keyspace is leaderless.
        let caller = Caller::of(&request)?;
        if !caller.has_any_right(&request.get_ref().name) {
            visible::require_read(&caller, &request.get_ref().name)?;
        }

        let v1::GetKeyspaceRequest { name, required } = request.into_inner();
        let Some(required) = required.map(KeyspaceSpec::from) else {
            return self.describe_keyspace(&name, &KeyspaceSpec::default());
        };
        if let Ok(found) = self.describe_keyspace(&name, &required) {
            return Ok(found);
        }

        // Another router may have just created or strengthened the keyspace. Without the store, the known map decides.
        let until = Instant::now() + REFRESH_WITHIN;
        if let Ok(Ok(stored)) = tokio::time::timeout_at(until, self.store.load_map()).await {
            self.wait_for_map(stored.version(), until).await;
        }
        self.describe_keyspace(&name, &required)
    }

    async fn drop_keyspace(
        &self,
        request: Request<v1::DropKeyspaceRequest>,
    ) -> Result<Response<v1::DropKeyspaceResponse>, Status> {
        let until = deadline_of(&request, self.default_deadline);
        let v1::DropKeyspaceRequest { name, force } = request.get_ref();

        // The drop first hides the keyspace. Unless forced, it then waits for the keyspace's transactions.
        let work = async {
            // A tenant could create the keyspace again, without a quota or in other zones.
            self.guard_limits(&request, name, |options| options.quota().is_some() || !options.zones.is_any()).await?;
            let (id, _) = self.store.begin_drop(name).await.map_err(store_error)?;
            let dropped = if *force {
                let is_drained = false;
                self.store.finish_drop(id, is_drained).await.map_err(store_error)?
            } else {
                self.drops.finish(id, until - REPLY_MARGIN).await.map_err(|why| unfinished_drop_error(name, &why))?
            };
            self.wait_for_map(dropped.version(), until).await;
            Ok(v1::DropKeyspaceResponse {})
        };
        // A keyspace that has lost all replicas would otherwise prevent the removal of their nodes.
        if *force {
            return self.audited(&request, Verb::DropKeyspace, Some(name), work).await;
        }
        self.audited_if_trusted(&request, Verb::DropKeyspace, Some(name), work).await
    }

    async fn status(&self, request: Request<v1::StatusRequest>) -> Result<Response<v1::StatusResponse>, Status> {
        let caller = visible::reader_of(&request)?;

        // An empty name means all keyspaces.
        let v1::StatusRequest { keyspace: name, with_verdict } = request.into_inner();
        let only = if name.is_empty() {
            None
        } else {
            visible::require_read(&caller, &name)?;
            Some(self.keyspace(&name)?.1)
        };

        // Each node reports on itself and its replicas. The metadata store knows the rest.
        let _reserved_memory = reserve_reports().await?;
        let view = self.dispatch.table.view();
        let asked = view.map.nodes().keys().map(|node| async { (*node, self.node_status(&view, *node).await) });
        let placement = async {
            let stored = self.placement_view().await?;
            Some((self.isolated_in(&stored.cluster_state).await, stored))
        };
        let (answers, placement, processes, metadata_space, metadata_members) = tokio::join!(
            task::join_all(asked),
            placement,
            self.processes(),
            self.metadata_space(),
            self.metadata_members()
        );

        let answers = answers.into_iter().collect();
        let mut response = status_response(&view, only.as_deref(), &answers);
        response.placement =
            placement.map(|(isolated, stored)| placement_status(stored, &isolated, &answers, &mut response.nodes));
        response.processes = processes;
        response.is_metadata_space_denied = metadata_space.is_err();
        response.metadata_space = metadata_space.unwrap_or_default();
        response.tls_peers = Some(self.tls_peers(&answers));
        response.metadata_members = metadata_members;
        response.metadata_rollback = self.store.rollback();
        routers::add_own(&mut response.routers, &self.router);

        visible::filter_status(&caller, &view.map, &mut response);
        if with_verdict {
            let is_visible = |keyspace: &str| caller.can_read(keyspace) && (name.is_empty() || name == keyspace);
            response.verdict = Some(self.verdict(&view.map, &response, &answers, is_visible).await);
        }
        Ok(Response::new(response))
    }

    async fn advise(&self, request: Request<v1::AdviseRequest>) -> Result<Response<v1::AdviseResponse>, Status> {
        let advice = self.advice(&Caller::of(&request)?, request.get_ref()).await?;
        Ok(Response::new(v1::AdviseResponse { json: json!(advice).to_string() }))
    }

    type WatchMapStream = BoxStream<'static, Result<v1::ClusterMap, Status>>;

    async fn watch_map(&self, request: Request<v1::WatchMapRequest>) -> Result<Response<Self::WatchMapStream>, Status> {
        let caller = Caller::of(&request)?;
        let (maps, stream) = mpsc::channel(1);
        task::spawn(stream_maps(self.dispatch.table.clone(), self.lifecycle.clone(), caller, maps));
        let messages = StreamMessages::of(&request);
        Ok(Response::new(messages.responses(ReceiverStream::new(stream))))
    }

    async fn failover_report(
        &self,
        request: Request<v1::FailoverReportRequest>,
    ) -> Result<Response<v1::FailoverReportResponse>, Status> {
        let caller = visible::reader_of(&request)?;
        let _reserved_memory = reserve_reports().await?;
        let mut response = self.loss_report(request.into_inner()).await;
        response.certificates.retain(|certificate| visible::may_see_certificate(&caller, certificate));
        Ok(Response::new(response))
    }

    async fn close_losses(
        &self,
        request: Request<v1::CloseLossesRequest>,
    ) -> Result<Response<v1::CloseLossesResponse>, Status> {
        let until = deadline_of(&request, self.default_deadline);
        let command = request.get_ref();
        let arguments = json!({"group": command.group, "losses": command.loss_ids.len()});
        let call = AuditedCall::by(&request, Verb::CloseLosses, arguments)?;
        let permitted = self.permitted_in(&call, GroupId(command.group));
        let work = async { in_time(until, self.mark_losses_closed(command)).await?.map(Response::new) };
        self.audit.perform(call, permitted, work).await
    }

    async fn promote(&self, request: Request<v1::PromoteRequest>) -> Result<Response<v1::PromoteResponse>, Status> {
        let until = deadline_of(&request, self.default_deadline);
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
        let until = deadline_of(&request, self.default_deadline);
        let work = async { in_time(until, self.drain(*request.get_ref())).await? };
        self.audited(&request, Verb::DrainNode, None, work).await
    }

    async fn remove_node(
        &self,
        request: Request<v1::RemoveNodeRequest>,
    ) -> Result<Response<v1::RemoveNodeResponse>, Status> {
        let until = deadline_of(&request, self.default_deadline);
        let node = NodeId(request.get_ref().node);
        let work = async {
            let map = in_time(until, self.store.remove_node(node)).await?.map_err(store_error)?;
            self.wait_for_map(map.version(), until).await;
            Ok(v1::RemoveNodeResponse {})
        };
        self.audited(&request, Verb::RemoveNode, None, work).await
    }

    async fn reserve_stop(
        &self,
        request: Request<v1::ReserveStopRequest>,
    ) -> Result<Response<v1::ReserveStopResponse>, Status> {
        if request.get_ref().nodes.is_empty() {
            visible::reader_of(&request)?;
            return Ok(Response::new(self.reserved_stops().await));
        }

        let until = deadline_of(&request, self.default_deadline);
        let work = async { in_time(until, self.reserve(request.get_ref())).await? };
        self.audited(&request, Verb::ReserveStop, None, work).await
    }

    async fn placement(
        &self,
        request: Request<v1::PlacementRequest>,
    ) -> Result<Response<v1::PlacementSettings>, Status> {
        let until = deadline_of(&request, self.default_deadline);
        let wanted = *request.get_ref();
        let work = async { in_time(until, self.update_settings(wanted)).await? };

        // A request without a new value only reads the settings.
        if wanted == v1::PlacementRequest::default() {
            visible::reader_of(&request)?;
            return work.await.map(Response::new);
        }
        self.audited(&request, Verb::SetPlacement, None, work).await
    }

    async fn repair_metadata(
        &self,
        request: Request<v1::RepairMetadataRequest>,
    ) -> Result<Response<v1::RepairMetadataResponse>, Status> {
        let until = deadline_of(&request, self.default_deadline);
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
        let until = deadline_of(&request, self.default_deadline);
        let work = async {
            let (previous, map) = in_time(until, self.store.finalize_upgrade()).await?.map_err(store_error)?;
            self.wait_for_map(map.version(), until).await;
            Ok(v1::FinalizeUpgradeResponse { previous_version: previous.0, cluster_version: map.cluster_version.0 })
        };
        self.audited_if_trusted(&request, Verb::FinalizeUpgrade, None, work).await
    }

    async fn force_start(
        &self,
        request: Request<v1::ForceStartRequest>,
    ) -> Result<Response<v1::ForceStartResponse>, Status> {
        let until = deadline_of(&request, self.default_deadline);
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
        self.audited_if_trusted(&request, Verb::CreateToken, None, self.issue_token(request.get_ref())).await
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
        let until = deadline_of(&request, self.default_deadline) - REPLY_MARGIN;
        self.audited_if_trusted(&request, Verb::SetTokenRights, None, self.replace_rights(request.get_ref(), until))
            .await
    }

    async fn revoke_token(
        &self,
        request: Request<v1::RevokeTokenRequest>,
    ) -> Result<Response<v1::RevokeTokenResponse>, Status> {
        let until = deadline_of(&request, self.default_deadline) - REPLY_MARGIN;
        self.audited_if_trusted(&request, Verb::RevokeToken, None, self.revoke(&request.get_ref().token, until)).await
    }
}

impl AdminService {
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

    /// Requires `*:admin` for a change that lifts the quota or the zones of a keyspace. The router's own map could lack
    /// new ones.
    async fn guard_limits<Q: Sync>(
        &self,
        request: &Request<Q>,
        name: &str,
        lifts_limit: impl Fn(&KeyspaceOptions) -> bool,
    ) -> Result<(), Status> {
        let caller = Caller::of(request)?;
        if caller.has_right(Right::Admin, Scope::ALL) {
            return Ok(());
        }

        let map = self.store.load_map().await.map_err(store_error)?;
        if map.keyspace_by_name(name).is_some_and(|keyspace| lifts_limit(keyspace.target())) {
            require_cluster_admin(&caller)?;
        }
        Ok(())
    }

    /// Describes a keyspace of the current map, unless it is weaker than `required`.
    fn describe_keyspace(&self, name: &str, required: &KeyspaceSpec) -> Result<Response<v1::Keyspace>, Status> {
        let (view, keyspace) = self.keyspace(name)?;
        keyspace.check_required(required).map_err(|error| status::error_to_status(&error))?;
        Ok(Response::new(map::keyspace_to_wire(&keyspace, view.map.groups_of(keyspace.id))))
    }

    /// Like [`Self::audited`], for a change that no recovery needs. See [`if_trusted`].
    async fn audited_if_trusted<Q: Serialize + Sync, A>(
        &self,
        request: &Request<Q>,
        verb: Verb,
        keyspace: Option<&str>,
        work: impl Future<Output = Result<A, Status>>,
    ) -> Result<Response<A>, Status> {
        self.audited(request, verb, keyspace, if_trusted(&self.store, Box::pin(work))).await
    }

    /// Checks whether the caller may perform the operation on a group. The error does not reveal the group's keyspace,
    /// nor whether the group exists.
    fn permitted_in(&self, call: &AuditedCall, group: GroupId) -> Result<(), RequestError> {
        let view = self.dispatch.table.view();
        let keyspace = view.map.keyspace_of(group);
        let permitted = call.permitted(keyspace.map(|keyspace| keyspace.name.as_str()));
        permitted.map_err(|_| RequestError::Denied { scope: format!("group {group}"), right: Right::Admin })
    }
}

/// Whether a change has only options with which a keyspace can continue on fewer nodes, or on others.
fn is_for_recovery(spec: &KeyspaceSpec) -> bool {
    let others = KeyspaceSpec {
        replication_factor: None,
        min_in_sync: None,
        wait_after_restart: None,
        zones: None,
        ..spec.clone()
    };
    others == KeyspaceSpec::default()
}

fn require_cluster_admin(caller: &Caller) -> Result<(), Status> {
    caller.authorize(Right::Admin, Scope::ALL).map_err(|error| status::error_to_status(&error))
}

/// Sends the cluster map after each change, until the client disconnects or the router stops.
async fn stream_maps(
    table: Arc<RoutingTable>,
    lifecycle: Lifecycle,
    caller: Caller,
    maps: mpsc::Sender<Result<v1::ClusterMap, Status>>,
) {
    let mut changes = table.changes();
    loop {
        // Mark the changes before reading the map, so that a later change causes another message.
        changes.mark_unchanged();
        let mut map = table.view().to_wire();
        visible::filter_map(&caller, &mut map);
        let pause = Duration::from_secs_f64(map.encoded_len() as f64 / MAP_BYTES_PER_SECOND as f64);
        if maps.send(Ok(map)).await.is_err() {
            return;
        }

        // Pause in proportion to the size of the map, and then wait for the next change.
        let next = async {
            tokio::time::sleep(pause).await;
            changes.changed().await
        };
        tokio::select! {
            () = maps.closed() => return,
            () = lifecycle.stopped() => return,
            changed = next => if changed.is_err() { return },
        }
    }
}

fn unfinished_drop_error(name: &str, why: &DropError) -> Status {
    let reason = format!(
        "keyspace '{name}' is hidden from clients, but its data is not removed yet: {why}; the routers keep \
         retrying; to remove the data now, run `fulcrum keyspace drop {name} --yes --force`"
    );
    status::error_to_status(&RequestError::Unfinished { reason })
}

/// Waits for the memory of a call that asks all nodes. The memory budget thus limits the number of such calls.
pub(super) async fn reserve_reports() -> Result<Charge, Status> {
    let reserved = Account::current().reserve_response(REPORT_BYTES).await;
    reserved.map_err(|error| status::error_to_status(&error))
}

//! The `Backup` service: makes consistent cuts across all groups and reads the groups' state at the cut.
//!
//! A *cut* is a moment at which all groups are paused. Each replica pins its state at that moment. A
//! client makes a backup with four calls, which need the right `read`:
//!
//! | call | effect |
//! | --- | --- |
//! | `Begin` | Pauses and resumes the groups. Returns the cut: its id, and a log position for each group |
//! | `Read` | Streams the keys and values of one group's pin |
//! | `Keep` | Postpones the expiry of the pins during a long backup |
//! | `End` | Releases the pins |
//!
//! [`crate::cuts`] makes and reads the cut. If the client disconnects before the cut is complete, the router releases
//! the cut. If the cut completes but the response is lost, the client can release the cut by its id.
//!
//! The cut of a caller that cannot read all keyspaces is *restricted*: routers make few such cuts per second, and
//! replicas pin few of them.
//!
//! The audit log records the calls that give access to data or tokens. A continuous backup has one per moment.
//!
//! Leaderless keyspaces have no log that a cut could pause. The response lists them, and the client scans them.

mod begin;
mod metadata;
mod reader;

pub(crate) use metadata::follow_verified;

use crate::admin::{invalid, store_error};
use crate::calls::{GROUP_BYTES, charge_call};
use crate::cuts::{Cutter, groups_of, owners_at};
use crate::metrics::Metrics;
use crate::timers::CUT_STEP_TIMEOUT;
use fulcrum_api::wire::backup::cut_from_wire;
use fulcrum_api::wire::{Malformed, status, v1};
use fulcrum_cluster::ClusterMap;
use fulcrum_cluster::limits::MAX_CLUSTER_GROUPS;
use fulcrum_cluster::rights::Scope;
use fulcrum_metadata::ClusterStore;
use fulcrum_os::Clock;
use fulcrum_routing::{GroupClient, RoutingTable};
use fulcrum_server::audit::{Audit, AuditedCall, Logging};
use fulcrum_server::auth::{Caller, Verb};
use fulcrum_server::pools::Account;
use fulcrum_types::{Cut, CutId, CutPoint, GroupId, KeyspaceId, MapVersion, Participant, RequestError, Right};
use reader::CutReader;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, mpsc};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

/// Time limit for a group to answer while no group is paused.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of pages that wait for the client.
const PAGES_AHEAD: usize = 2;

/// The gRPC service `Backup`.
#[derive(Clone)]
pub(crate) struct BackupService {
    pub(crate) groups: Arc<dyn GroupClient>,
    pub(crate) table: Arc<RoutingTable>,
    pub(crate) store: ClusterStore,
    pub(crate) audit: Audit,
    pub(crate) clock: Arc<dyn Clock>,
    /// When this router began its last restricted cut.
    pub(crate) last_restricted_cut: Arc<Mutex<Option<Instant>>>,
    pub(crate) metrics: Arc<Metrics>,
}

type CutPageSender = mpsc::Sender<Result<v1::CutPage, Status>>;

fn to_status(error: RequestError) -> Status {
    status::error_to_status(&error)
}

fn malformed(malformed: Malformed) -> Status {
    to_status(malformed.into())
}

/// Returns a retryable error which says that no backup was made.
fn no_backup_error(reason: &str) -> Status {
    to_status(RequestError::Unreachable { reason: format!("{reason}; no backup was made; try again") })
}

/// Returns the ordered keyspaces among `names`, which a cut can contain.
fn ordered_keyspaces(map: &ClusterMap, names: &BTreeSet<String>) -> BTreeSet<KeyspaceId> {
    let found = names.iter().filter_map(|name| map.keyspace_by_name(name));
    found.filter(|keyspace| keyspace.options.mode.is_ordered()).map(|keyspace| keyspace.id).collect()
}

/// Returns the requested keyspaces: those in `named`, or all if it is empty.
fn requested_names(map: &ClusterMap, named: &[String]) -> Result<BTreeSet<String>, Status> {
    if let Some(name) = named.iter().find(|name| map.keyspace_by_name(name).is_none()) {
        return Err(to_status(map.missing_keyspace(name)));
    }
    if !named.is_empty() {
        return Ok(named.iter().cloned().collect());
    }

    // A backup of all keyspaces must not omit one.
    if let Err(error) = map.check_readable(None) {
        return Err(invalid(format!("{error}; until then, name the other keyspaces with --keyspace")));
    }
    let in_use = map.keyspaces().values().filter(|keyspace| !keyspace.dropping);
    Ok(in_use.map(|keyspace| keyspace.name.clone()).collect())
}

/// Decodes the cut that a client sends with its call.
fn decode_cut(wire: Option<&v1::Cut>) -> Result<Cut, Status> {
    let wire = wire.ok_or_else(|| malformed(Malformed::missing("cut")))?;
    // Each group causes a request, even if it does not exist.
    if wire.groups.len() > MAX_CLUSTER_GROUPS {
        return Err(invalid(format!(
            "the cut has more than {MAX_CLUSTER_GROUPS} groups; nothing was done; send the cut that `Begin` returned"
        )));
    }
    if CutId(wire.id) == CutId::OF_DROP {
        return Err(malformed(Malformed::missing("cut.id")));
    }
    cut_from_wire(wire).map_err(malformed)
}

/// Whether the caller can read all keyspaces. Otherwise, its cuts are restricted.
fn reads_all_keyspaces<T>(request: &Request<T>) -> bool {
    Caller::of(request).is_ok_and(|caller| caller.can_read(Scope::ALL))
}

#[tonic::async_trait]
impl v1::backup_server::Backup for BackupService {
    async fn begin(&self, request: Request<v1::BeginCutRequest>) -> Result<Response<v1::Cut>, Status> {
        let arguments = json!({"keyspaces": request.get_ref().keyspaces});
        let logging = if request.get_ref().history_only { Logging::Never } else { Logging::BeginAndEnd };
        let call = AuditedCall::by(&request, Verb::BeginBackup, arguments)?.logged(logging);
        // The caller needs the right for each named keyspace, or for all if it names none.
        let permitted = match request.get_ref().keyspaces.as_slice() {
            [] => call.permitted(None),
            names => names.iter().try_for_each(|name| call.permitted(Some(name))),
        };
        let work = async {
            if reads_all_keyspaces(&request) {
                self.begin_cut(request.into_inner()).await
            } else {
                self.begin_restricted_cut(request.into_inner()).await
            }
        };
        self.audit.perform(call, permitted, work).await
    }

    type ReadStream = ReceiverStream<Result<v1::CutPage, Status>>;

    async fn read(&self, request: Request<v1::ReadCutRequest>) -> Result<Response<Self::ReadStream>, Status> {
        let wanted = request.get_ref();
        let arguments = json!({"cut": wanted.cut.as_ref().map(|cut| cut.id), "group": wanted.group});
        let call = AuditedCall::by(&request, Verb::ReadBackup, arguments)?;
        let permitted = self.check_may_read(&call, wanted).await;
        let work = async { self.stream_pages(request.into_inner()) };
        self.audit.perform(call, permitted, work).await
    }

    async fn keep(&self, request: Request<v1::KeepCutRequest>) -> Result<Response<v1::KeepCutResponse>, Status> {
        let wire = request.get_ref().cut.as_ref();
        let work = async {
            let caller = Caller::of(&request)?;
            let cut = self.decode_own_cut(&caller, wire).await?;
            self.cutter().keep(cut.id, cut.points.into_keys().collect()).await.map_err(to_status)?;
            Ok(Response::new(v1::KeepCutResponse {}))
        };
        self.audited(&request, Verb::KeepBackup, json!({"cut": wire.map(|cut| cut.id)}), Logging::Never, work).await
    }

    async fn end(&self, request: Request<v1::EndCutRequest>) -> Result<Response<v1::EndCutResponse>, Status> {
        let wire = request.get_ref().cut.as_ref();
        let work = async {
            let caller = Caller::of(&request)?;
            let mut cut = self.decode_own_cut(&caller, wire).await?;
            if cut.points.is_empty() {
                // The client knows only the id of the cut, so end it in all groups that can have it.
                let groups = self.all_readable_groups(&caller).await?;
                cut.points = groups.into_iter().map(|group| (group, CutPoint::default())).collect();
            }

            charge_call(cut.points.len() * GROUP_BYTES).map_err(to_status)?;
            self.cutter().end(&cut);
            Ok(Response::new(v1::EndCutResponse {}))
        };
        self.audited(&request, Verb::EndBackup, json!({"cut": wire.map(|cut| cut.id)}), Logging::Never, work).await
    }

    async fn get_metadata(
        &self,
        request: Request<v1::GetBackupMetadataRequest>,
    ) -> Result<Response<v1::BackupMetadata>, Status> {
        let work =
            async { if reads_all_keyspaces(&request) { self.metadata().await } else { self.instance_only().await } };
        self.audited(&request, Verb::ReadBackupMetadata, json!({}), Logging::Once, work).await.map(Response::new)
    }

    async fn restore_tokens(
        &self,
        request: Request<v1::RestoreTokensRequest>,
    ) -> Result<Response<v1::RestoreTokensResponse>, Status> {
        let tokens = &request.get_ref().tokens;
        // The audit log gets no hashes.
        let logged = tokens.iter().map(|token| json!({"id": token.id, "name": token.name, "rights": token.rights}));
        let arguments = json!({"tokens": logged.collect::<Vec<_>>()});
        let work = super::if_trusted(&self.store, self.add_tokens(tokens));
        self.audit.verb(&request, Verb::RestoreTokens, arguments, None, work).await.map(Response::new)
    }

    async fn record_verified(
        &self,
        request: Request<v1::RecordVerifiedRequest>,
    ) -> Result<Response<v1::RecordVerifiedResponse>, Status> {
        let v1::RecordVerifiedRequest { age_ms, is_restorable_moment, .. } = request.get_ref();
        let arguments = json!({"age_ms": age_ms, "is_restorable_moment": is_restorable_moment});
        let work = self.record_backup(request.get_ref());
        let logging = if *is_restorable_moment { Logging::Never } else { Logging::BeginAndEnd };
        self.audited(&request, Verb::RecordBackup, arguments, logging, work).await.map(Response::new)
    }
}

impl BackupService {
    pub(crate) fn cutter(&self) -> Cutter {
        Cutter { groups: self.groups.clone(), table: self.table.clone(), store: self.store.clone() }
    }

    /// Checks the caller's rights in the cluster, and performs an action.
    async fn audited<R: Sync, T>(
        &self,
        request: &Request<R>,
        verb: Verb,
        arguments: Value,
        logging: Logging,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let call = AuditedCall::by(request, verb, arguments)?.logged(logging);
        let permitted = call.permitted(None);
        self.audit.perform(call, permitted, work).await
    }

    /// Checks that the caller may read a group. The keyspace comes from the map, because a client can forge its cut.
    /// The error reveals neither that keyspace nor whether the group exists.
    async fn check_may_read(&self, call: &AuditedCall, request: &v1::ReadCutRequest) -> Result<(), RequestError> {
        if let Some(cut) = &request.cut {
            // Another router may have made the cut with a newer map. After a timeout, the older map decides.
            let _ = self.table.catch_up(MapVersion(cut.map_version), Instant::now() + CUT_STEP_TIMEOUT).await;
        }

        let group = GroupId(request.group);
        let view = self.table.view();
        let keyspace = view.map.keyspace_of(group).map(|keyspace| keyspace.name.as_str());
        call.permitted(keyspace)
            .map_err(|_| RequestError::Denied { scope: format!("group {group}"), right: Right::Read })
    }

    /// Loads the cluster map from the metadata store. The map that the router uses for routing may be older and lack a
    /// keyspace.
    async fn newest_map(&self) -> Result<Arc<ClusterMap>, Status> {
        let loaded = tokio::time::timeout(READ_TIMEOUT, self.store.load_map()).await;
        let late = |_| no_backup_error("the metadata store did not return the list of keyspaces in time");
        loaded.map_err(late)?.map_err(store_error)
    }

    /// Decodes a cut to keep or to end. A caller with restricted cuts can name no other cut, and only readable groups.
    /// Each group gets a log entry.
    async fn decode_own_cut(&self, caller: &Caller, wire: Option<&v1::Cut>) -> Result<Cut, Status> {
        let cut = decode_cut(wire)?;
        if caller.can_read(Scope::ALL) {
            return Ok(cut);
        }

        // Another router may have made the cut with a newer map.
        let map_version = MapVersion(wire.map_or(0, |wire| wire.map_version));
        self.table.catch_up(map_version, Instant::now() + CUT_STEP_TIMEOUT).await.map_err(to_status)?;
        let groups = self.cutter().readable_groups(caller, cut.points.keys().map(|at| at.group)).map_err(to_status)?;
        let points = groups.into_iter().map(|group| (group, CutPoint::default())).collect();
        Ok(Cut { id: cut.id.restricted(), points, ..cut })
    }

    /// Returns the groups that a backup by this caller can pin.
    async fn all_readable_groups(&self, caller: &Caller) -> Result<Vec<Participant>, Status> {
        let map = self.newest_map().await?;
        let readable =
            map.keyspaces().values().filter(|keyspace| !keyspace.dropping && caller.can_read(&keyspace.name));
        Ok(groups_of(&map, &ordered_keyspaces(&map, &readable.map(|keyspace| keyspace.name.clone()).collect())))
    }

    /// Streams the keys and values of one group at the cut.
    fn stream_pages(
        &self,
        request: v1::ReadCutRequest,
    ) -> Result<Response<ReceiverStream<Result<v1::CutPage, Status>>>, Status> {
        let cut = decode_cut(request.cut.as_ref())?;
        let group = GroupId(request.group);
        let map = self.table.view().map.clone();
        if request.cut.is_some_and(|wire| MapVersion(wire.map_version) > map.version()) {
            return Err(no_backup_error("this router's cluster map is older than the backup"));
        }

        let keyspace = map.keyspace_of(group).ok_or_else(|| to_status(RequestError::SnapshotLost { group }))?;
        let token = cut.token(cut.id, map.version());
        let Some(slots) = owners_at(&token, keyspace).map_err(to_status)?.remove(&group) else {
            return Err(invalid(format!("group {group} is not part of the backup")));
        };

        let at = Participant::new(keyspace.id, group);
        let reader =
            CutReader { groups: self.groups.clone(), at, id: cut.id, cut: token.groups[&group].clone(), slots };
        let (pages, stream) = mpsc::channel(PAGES_AHEAD);
        Account::current().spawn(reader.run(request.start, pages));
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

#[cfg(test)]
mod tests;

//! The `Backup` service: makes consistent cuts across all groups and reads the groups' state at the cut.
//!
//! The pure core in `fulcrum_two_phase::cut` decides the steps of a cut, and this module sends them to the groups.
//! Routers store nothing about a cut. The client sends the cut with every call, so any router can continue. If the
//! client disconnects before the cut is complete, the router releases the cut. If the cut completes but the response is
//! lost, the client can release the cut by its id.
//!
//! Intents and the decisions of their transactions are stored in different groups. This module combines them, so that
//! clients see only keys and values.
//!
//! Slot moves continue during a cut. If the snapshots do not hold every slot exactly once, the router cuts again.
//!
//! Leaderless keyspaces have no log that a cut could pause. The response lists them, and the client scans them.

mod metadata;
mod reader;

pub(crate) use metadata::follow_verified;

use crate::admin::{invalid, store_error};
use crate::service::{GROUP_BYTES, charge_call, unexpected};
use fulcrum_api::Clock;
use fulcrum_api::entropy::random_u64;
use fulcrum_api::wire::backup::{cut_from_wire, points_to_wire};
use fulcrum_api::wire::{Malformed, map, status, v1};
use fulcrum_cluster::limits::MAX_CLUSTER_GROUPS;
use fulcrum_cluster::{ClusterMap, Keyspace};
use fulcrum_metadata::ClusterStore;
use fulcrum_server::audit::{Audit, AuditedCall};
use fulcrum_server::auth::Verb;
use fulcrum_server::pools::Account;
use fulcrum_server::routing::{GroupCall, GroupClient, RoutingTable};
use fulcrum_two_phase::cut::{Asks, Cutting, NotCut, is_partition};
use fulcrum_types::{
    Answer, Cut, CutAnswer, CutId, CutOperation, CutPoint, CutStep, GroupId, Operation, Participant, RequestError,
};
use futures::future::{join_all, try_join_all};
use futures::stream::{FuturesUnordered, StreamExt};
use reader::{CutReader, slots_at};
use serde_json::json;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

/// Maximum time that a group stays paused. Transactions wait meanwhile.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// Time limit for a group to answer while other groups are paused.
const STEP_WITHIN: Duration = Duration::from_millis(1_500);
/// Time limit for a group to answer while no group is paused.
const READ_WITHIN: Duration = Duration::from_secs(10);
const PAGES_AHEAD: usize = 2;
/// Time limit for repeating a cut that slot moves have made useless. It is below the default deadline of clients.
const RECUT_WITHIN: Duration = Duration::from_secs(3);
/// First pause before such a cut is repeated. Each further pause is 10 ms longer.
const RECUT_PAUSE: Duration = Duration::from_millis(10);

#[derive(Clone)]
pub(crate) struct BackupService {
    pub(crate) groups: Arc<dyn GroupClient>,
    pub(crate) table: Arc<RoutingTable>,
    pub(crate) store: ClusterStore,
    pub(crate) audit: Audit,
    pub(crate) clock: Arc<dyn Clock>,
}

type CutPageSender = mpsc::Sender<Result<v1::CutPage, Status>>;

fn to_status(error: RequestError) -> Status {
    status::error_to_status(&error)
}

fn malformed(malformed: Malformed) -> Status {
    to_status(malformed.into())
}

async fn ask(
    groups: &dyn GroupClient,
    at: Participant,
    cut: CutOperation,
    within: Duration,
) -> Result<CutAnswer, RequestError> {
    match groups.ask(at, Operation::Cut(cut), within).await?.answer {
        Answer::Cut(answer) => Ok(answer),
        other => Err(unexpected(&other)),
    }
}

/// Makes a consistent cut. Sends the steps of the core until the cut is complete or has failed.
async fn make(groups: &Arc<dyn GroupClient>, id: CutId, through: BTreeSet<Participant>) -> Result<Cut, NotCut> {
    let (mut cutting, asks) = Cutting::new(id, PAUSE_MAX, through);
    let mut in_flight = FuturesUnordered::new();
    let begin = |(at, cut): (Participant, CutOperation)| async move {
        let answer = ask(&**groups, at, cut, STEP_WITHIN).await;
        (at, answer)
    };
    in_flight.extend(asks.into_iter().map(begin));
    while let Some((at, answer)) = in_flight.next().await {
        let progress = cutting.answered(at, answer);
        match progress.ended {
            None => in_flight.extend(progress.asks.into_iter().map(begin)),
            Some(ended) => {
                send_all(groups, progress.asks);
                return ended;
            }
        }
    }
    Ok(Cut { id, ..Cut::default() })
}

/// Sends the requests that end a cut, without waiting for responses. If a request is lost, the group ends the cut after
/// a timeout.
fn send_all(groups: &Arc<dyn GroupClient>, asks: Asks) {
    for (at, cut) in asks {
        let call = GroupCall { to: at, operation: Operation::Cut(cut), deadline: STEP_WITHIN, trace: None };
        groups.clone().submit(call, Box::new(|_| {}));
    }
}

fn all_of(cut: &Cut, step: CutStep) -> Asks {
    let ask = |at: &Participant| (*at, CutOperation::Step(step));
    cut.points.keys().map(ask).collect()
}

/// Converts the reason for a failed cut to a gRPC status. `TooManyBackups` passes through, because it tells the client
/// what to do. All other failures become retryable errors.
fn why_not(why: NotCut) -> Status {
    match why {
        NotCut::Rejected { error: error @ RequestError::TooManyBackups { .. }, .. } => to_status(error),
        why => not_cut(&why.to_string()),
    }
}

fn not_cut(reason: &str) -> Status {
    to_status(RequestError::Unreachable { reason: format!("{reason}; no backup was made; try again") })
}

/// Returns the groups of the ordered keyspaces among `keyspaces`. The backup contains their data, so all of them must
/// take part in the cut.
fn groups_of(map: &ClusterMap, keyspaces: &BTreeSet<String>) -> BTreeSet<Participant> {
    let found = keyspaces.iter().filter_map(|name| map.keyspace_by_name(name));
    let ordered = found.filter(|keyspace| keyspace.options.mode.is_ordered());
    ordered.flat_map(|keyspace| map.participants_of(keyspace.id)).collect()
}

/// Returns whether a group owns slots. A group that a scale has just added or emptied owns none.
fn owns_slots(map: &ClusterMap, at: Participant) -> bool {
    let keyspace = map.keyspace(at.keyspace);
    keyspace.is_some_and(|keyspace| !keyspace.slots.set_of(at.group).is_empty())
}

/// Returns the groups outside `saved` that may be the home group of a transaction with a participant in `saved`.
/// `saved` is the set of groups being backed up. Only the home group knows whether such a transaction is committed.
fn possible_homes(map: &ClusterMap, saved: &BTreeSet<Participant>) -> BTreeSet<Participant> {
    let transactional: BTreeSet<Participant> = map.transactional_groups().collect();
    if transactional.is_disjoint(saved) {
        return BTreeSet::new();
    }
    // Dropping a keyspace pauses its groups forever, so they cannot take part in a cut.
    let is_dropping = |at: &Participant| map.keyspace(at.keyspace).is_some_and(|keyspace| keyspace.dropping);
    let homes = transactional.difference(saved).filter(|at| !is_dropping(at));
    homes.copied().collect()
}

/// Describes a group for operators.
fn name_of(map: &ClusterMap, at: Participant) -> String {
    match map.keyspace(at.keyspace) {
        Some(keyspace) => format!("group {} of keyspace '{}'", at.group, keyspace.name),
        None => format!("group {}", at.group),
    }
}

/// Returns the requested keyspaces: those in `named`, or all if it is empty.
fn wanted(map: &ClusterMap, named: &[String]) -> Result<BTreeSet<String>, Status> {
    if let Some(name) = named.iter().find(|name| map.keyspace_by_name(name).is_none()) {
        return Err(to_status(map.missing_keyspace(name)));
    }
    // A backup of all keyspaces must not omit one.
    if let (true, Err(error)) = (named.is_empty(), map.check_readable(None)) {
        return Err(invalid(format!("{error}; until then, name the other keyspaces with --keyspace")));
    }
    let all = map.keyspaces().values().filter(|keyspace| !keyspace.dropping);
    let all = all.map(|keyspace| &keyspace.name);
    Ok(if named.is_empty() { all.cloned().collect() } else { named.iter().cloned().collect() })
}

/// Like [`wanted`], but returns the keyspaces themselves.
fn keyspaces_of<'a>(map: &'a ClusterMap, named: &[String]) -> Result<Vec<&'a Keyspace>, Status> {
    let names = wanted(map, named)?;
    let found = names.iter().filter_map(|name| map.keyspace_by_name(name));
    Ok(found.map(|keyspace| &**keyspace).collect())
}

/// Decodes the cut that a client sends with its call.
fn cut_of(wire: Option<&v1::Cut>) -> Result<Cut, Status> {
    let wire = wire.ok_or_else(|| malformed(Malformed::missing("cut")))?;
    // Each group causes a request, even if it does not exist.
    if wire.groups.len() > MAX_CLUSTER_GROUPS {
        return Err(invalid(format!(
            "the cut has more than {MAX_CLUSTER_GROUPS} groups; nothing was done; send the cut that `Begin` returned"
        )));
    }
    cut_from_wire(wire).map_err(malformed)
}

#[tonic::async_trait]
impl v1::backup_server::Backup for BackupService {
    async fn begin(&self, request: Request<v1::BeginCutRequest>) -> Result<Response<v1::Cut>, Status> {
        let arguments = json!({"keyspaces": request.get_ref().keyspaces});
        let call = AuditedCall::by(&request, Verb::BeginBackup, arguments)?;
        let permitted = call.permitted(None);
        let work = self.cut(request.into_inner());
        self.audit.perform(call, permitted, work).await
    }

    type ReadStream = ReceiverStream<Result<v1::CutPage, Status>>;

    async fn read(&self, request: Request<v1::ReadCutRequest>) -> Result<Response<Self::ReadStream>, Status> {
        let wanted = request.get_ref();
        let arguments = json!({"cut": wanted.cut.as_ref().map(|cut| cut.id), "group": wanted.group});
        let call = AuditedCall::by(&request, Verb::ReadBackup, arguments)?;
        let permitted = call.permitted(None);
        let work = async { self.pages(request.into_inner()) };
        self.audit.perform(call, permitted, work).await
    }

    async fn keep(&self, request: Request<v1::KeepCutRequest>) -> Result<Response<v1::KeepCutResponse>, Status> {
        let wire = request.get_ref().cut.as_ref();
        let work = async {
            let cut = cut_of(wire)?;
            charge_call(cut.points.len() * GROUP_BYTES).map_err(to_status)?;
            let map = self.table.view().map.clone();
            let requests = all_of(&cut, CutStep::Keep { id: cut.id })
                .into_iter()
                .filter(|(at, _)| !map.is_removed(at.group))
                .map(|(at, keep)| ask(&*self.groups, at, keep, READ_WITHIN));
            // Wait for all groups, even if one fails.
            let answers = join_all(requests).await.into_iter();
            // A drop may have removed a group meanwhile.
            let answers = answers.filter(|answer| !matches!(answer, Err(RequestError::WrongGroup { .. })));
            answers.collect::<Result<Vec<_>, _>>().map_err(to_status)?;
            Ok(Response::new(v1::KeepCutResponse {}))
        };
        self.audit.verb(&request, Verb::KeepBackup, json!({"cut": wire.map(|cut| cut.id)}), None, work).await
    }

    async fn end(&self, request: Request<v1::EndCutRequest>) -> Result<Response<v1::EndCutResponse>, Status> {
        let wire = request.get_ref().cut.as_ref();
        let work = async {
            let mut cut = cut_of(wire)?;
            if cut.points.is_empty() {
                // The client knows only the id of the cut, so end it in all groups.
                let map = self.newest_map().await?;
                let all = groups_of(&map, &wanted(&map, &[])?);
                cut.points = all.into_iter().map(|at| (at, CutPoint::default())).collect();
            }
            charge_call(cut.points.len() * GROUP_BYTES).map_err(to_status)?;
            self.end_cut(&cut);
            Ok(Response::new(v1::EndCutResponse {}))
        };
        self.audit.verb(&request, Verb::EndBackup, json!({"cut": wire.map(|cut| cut.id)}), None, work).await
    }

    async fn get_metadata(
        &self,
        request: Request<v1::GetBackupMetadataRequest>,
    ) -> Result<Response<v1::BackupMetadata>, Status> {
        self.audit.verb(&request, Verb::ReadBackupMetadata, json!({}), None, self.metadata()).await.map(Response::new)
    }

    async fn restore_tokens(
        &self,
        request: Request<v1::RestoreTokensRequest>,
    ) -> Result<Response<v1::RestoreTokensResponse>, Status> {
        let tokens = &request.get_ref().tokens;
        // The audit log gets no hashes.
        let logged = tokens.iter().map(|token| json!({"id": token.id, "name": token.name, "rights": token.rights}));
        let arguments = json!({"tokens": logged.collect::<Vec<_>>()});
        self.audit
            .verb(&request, Verb::RestoreTokens, arguments, None, self.add_tokens(tokens))
            .await
            .map(Response::new)
    }

    async fn record_verified(
        &self,
        request: Request<v1::RecordVerifiedRequest>,
    ) -> Result<Response<v1::RecordVerifiedResponse>, Status> {
        let age_ms = request.get_ref().age_ms;
        let work = self.record(age_ms);
        self.audit.verb(&request, Verb::RecordBackup, json!({"age_ms": age_ms}), None, work).await.map(Response::new)
    }
}

impl BackupService {
    /// Loads the cluster map from the metadata store. The map that the router uses for routing may be older and lack a
    /// keyspace.
    async fn newest_map(&self) -> Result<Arc<ClusterMap>, Status> {
        let loaded = tokio::time::timeout(READ_WITHIN, self.store.load_map()).await;
        let late = |_| not_cut("the metadata store did not return the list of keyspaces in time");
        loaded.map_err(late)?.map_err(store_error)
    }

    async fn cut(&self, request: v1::BeginCutRequest) -> Result<Response<v1::Cut>, Status> {
        let (sender, made) = oneshot::channel();
        let service = self.clone();
        // Finish the cut even if the client disconnects, so that groups are not paused longer than necessary.
        tokio::spawn(async move {
            let made = service.cut_between_moves(request, || sender.is_closed()).await;
            if let Err(Ok((cut, _))) = sender.send(made) {
                tracing::info!(cut = %cut.id, "backup client disconnected; releasing the cut");
                service.end_cut(&cut);
            }
        });
        let gone = |_| {
            Status::internal(
                "the router stopped before all groups were paused; no backup was made; start the backup again",
            )
        };
        let (_, wire) = made.await.map_err(gone)??;
        Ok(Response::new(wire))
    }

    /// Makes cuts until one holds every slot exactly once. Only the first has the client's id, because ids are
    /// single-use.
    async fn cut_between_moves(
        &self,
        request: v1::BeginCutRequest,
        is_cancelled: impl Fn() -> bool,
    ) -> Result<(Cut, v1::Cut), Status> {
        let mut id = CutId(if request.id == 0 { random_u64() } else { request.id });
        let (until, mut pause) = (Instant::now() + RECUT_WITHIN, RECUT_PAUSE);
        loop {
            if let Some(made) = self.cut_once(id, &request.keyspaces).await? {
                return Ok(made);
            }
            tracing::debug!(cut = %id, "slots changed their owner during the cut");
            tokio::time::sleep(pause).await;
            if Instant::now() >= until || is_cancelled() {
                return Err(not_cut("a slot move has not completed its current step (see `fulcrum move list`)"));
            }
            (id, pause) = (CutId(random_u64()), pause + RECUT_PAUSE);
        }
    }

    /// Makes one cut with the newest map. Returns `None` if a slot move made the cut useless.
    async fn cut_once(&self, id: CutId, named: &[String]) -> Result<Option<(Cut, v1::Cut)>, Status> {
        let map = self.newest_map().await?;
        let until = Instant::now() + READ_WITHIN;
        self.table.catch_up(map.version(), until).await.map_err(to_status)?;
        let wanted = wanted(&map, named)?;
        let saved = groups_of(&map, &wanted);
        if wanted.is_empty() {
            return Err(invalid("there is no keyspace to back up; see `fulcrum keyspace list`"));
        }
        let through = self.participants(&map, id, &saved).await?;
        let cut = match make(&self.groups, id, through).await {
            Err(NotCut::Rejected { at, .. }) if self.table.view().map.is_removed(at.group) => return Ok(None),
            made => made.map_err(why_not)?,
        };
        let keyspaces = self.saved_keyspaces(&cut, &map, named).await;
        let Ok(Some(keyspaces)) = keyspaces else {
            self.end_cut(&cut);
            return keyspaces.map(|_| None);
        };
        let wire = v1::Cut {
            id: cut.id.0,
            cluster_id: map.cluster_id().to_string(),
            map_version: map.version().0,
            keyspaces,
            groups: points_to_wire(&cut),
        };
        Ok(Some((cut, wire)))
    }

    /// Returns the groups that take part in a cut. These are the groups being backed up (`saved`) and the possible home
    /// groups of their transactions. A group without saved keys is included only if it has a primary.
    ///
    /// A home group without a primary cannot commit anything, so the cut omits it. The omission makes the backup fail
    /// only if a group in `saved` has an unresolved transaction whose decision that home group stores. This function
    /// probes the groups before any is paused, so an unresponsive group does not delay transactions.
    async fn participants(
        &self,
        map: &ClusterMap,
        id: CutId,
        saved: &BTreeSet<Participant>,
    ) -> Result<BTreeSet<Participant>, Status> {
        let homes = possible_homes(map, saved);
        let asked = saved.union(&homes).map(|at| async {
            let keep = CutOperation::Step(CutStep::Keep { id });
            (*at, ask(&*self.groups, *at, keep, STEP_WITHIN).await)
        });
        let mut through = BTreeSet::new();
        for (at, answer) in join_all(asked).await {
            match answer {
                Ok(_) => {
                    through.insert(at);
                }
                Err(error) if saved.contains(&at) && owns_slots(map, at) => {
                    let reason = format!(
                        "{} has no primary that responds ({}); no backup was made; try again, or back up other keyspaces \
                         with --keyspace",
                        name_of(map, at),
                        error.why()
                    );
                    return Err(to_status(RequestError::Unreachable { reason }));
                }
                Err(error) => {
                    tracing::warn!(
                        cut = %id, group = %at.group, %error,
                        "a group without backed-up keys is not responding; the backup continues without it"
                    );
                }
            }
        }
        Ok(through)
    }

    fn end_cut(&self, cut: &Cut) {
        send_all(&self.groups, all_of(cut, CutStep::End { id: cut.id }));
    }

    /// Describes the saved keyspaces, each with the groups whose snapshots hold slots. `before` is the map from before
    /// the cut. Returns `None` if a slot is missing or is held twice, or if a group outside the cut has got slots.
    ///
    /// Fails if the set of keyspaces changed during the cut. A keyspace created during the cut would be missing from
    /// the backup, although one transaction could write both to it and to a saved keyspace.
    async fn saved_keyspaces(
        &self,
        cut: &Cut,
        before: &ClusterMap,
        named: &[String],
    ) -> Result<Option<Vec<v1::Keyspace>>, Status> {
        let after = self.newest_map().await?;
        let (old, new) = (keyspaces_of(before, named)?, keyspaces_of(&after, named)?);
        if !old.iter().map(|one| one.id).eq(new.iter().map(|one| one.id)) {
            return Err(not_cut("keyspaces were created or dropped while the backup was starting"));
        }
        let mut keyspaces = Vec::new();
        for (old, new) in old.into_iter().zip(new) {
            if !old.options.mode.is_ordered() {
                keyspaces.push(map::keyspace_to_wire(old, before.participants_of(old.id).map(|at| at.group)));
                continue;
            }
            // A group outside the cut was not paused. If it adopted slots meanwhile, it may have committed transactions
            // that the snapshots hold only in part, although the source's snapshot still holds those slots.
            let may_have_adopted = |at: Participant| {
                let has_moved = old.scaling.last_move(at.group) != new.scaling.last_move(at.group);
                !cut.points.contains_key(&at) && (has_moved || owns_slots(&after, at))
            };
            if after.participants_of(new.id).any(may_have_adopted) {
                return Ok(None);
            }
            let is_still = old.scaling.current.is_none() && new.scaling.current.is_none() && old.slots == new.slots;
            let points = cut.points.iter().filter(|(at, _)| at.keyspace == old.id);
            let snapshots = points.map(|(at, point)| async move {
                let reported = if is_still { None } else { slots_at(&*self.groups, cut.id, *at, *point).await? };
                Ok::<_, RequestError>((at.group, reported.unwrap_or_else(|| old.slots.set_of(at.group))))
            });
            let snapshots = try_join_all(snapshots).await.map_err(|error| not_cut(&error.why()))?;
            if !is_partition(snapshots.iter().map(|(_, slots)| *slots)) {
                return Ok(None);
            }
            let owners = snapshots.into_iter().filter(|(_, slots)| !slots.is_empty());
            keyspaces.push(map::keyspace_to_wire(old, owners.map(|(group, _)| group)));
        }
        Ok(Some(keyspaces))
    }

    fn pages(
        &self,
        request: v1::ReadCutRequest,
    ) -> Result<Response<ReceiverStream<Result<v1::CutPage, Status>>>, Status> {
        let cut = cut_of(request.cut.as_ref())?;
        let group = GroupId(request.group);
        let found = cut.points.iter().find(|(at, _)| at.group == group);
        let (at, point) = found.ok_or_else(|| invalid(format!("group {group} is not part of the backup")))?;
        let reader = CutReader { groups: self.groups.clone(), table: self.table.clone(), at: *at, point: *point, cut };
        let (pages, stream) = mpsc::channel(PAGES_AHEAD);
        Account::current().spawn(reader.run(request.start, pages));
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

#[cfg(test)]
pub(crate) mod tests;

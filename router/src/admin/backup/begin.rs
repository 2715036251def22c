//! Makes the cut with which a backup begins.
//!
//! The router selects the groups, and pauses them as [`CutAttempt`] decides. A cluster map from after the last pause
//! must then show that no split has added a group. [`MapCheck`] says when the router reads that map.
//!
//! A *cut* is a moment at which all groups are paused, with a snapshot of each group. The *saved* groups are those
//! whose keys the client has asked for. Other groups take part only because they may store the decisions of
//! transactions.

use super::{
    BackupService, READ_TIMEOUT, ask_group, describe_group, no_backup_error, ordered_groups_of, requested_names,
    send_without_waiting, to_status,
};
use crate::admin::invalid;
use crate::timers::{CUT_PAUSE_MAX, CUT_STEP_TIMEOUT};
use fulcrum_api::wire::backup::points_to_wire;
use fulcrum_api::wire::{map, v1};
use fulcrum_cluster::{ClusterMap, Keyspace};
use fulcrum_os::entropy::random_u64;
use fulcrum_server::telemetry::{current_trace, with_trace};
use fulcrum_two_phase::cut::{CutAttempt, CutError, CutRequests};
use fulcrum_types::{Cut, CutId, CutOperation, CutStep, Participant, RequestError};
use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::{Response, Status};

/// Shortest time between two restricted cuts of a router. Each cut pauses the transactions of all keyspaces.
const RESTRICTED_CUT_INTERVAL: Duration = Duration::from_secs(1);

/// When the router reads the cluster map to find the children of paused groups.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MapCheck {
    /// Transactions do not wait for the metadata store, but a child makes the cut useless.
    AfterResume,
    /// The router pauses the children too, so that no split can make the cut useless.
    BeforeResume,
}

impl BackupService {
    /// Serves `Backup.Begin` for a caller that cannot read all keyspaces. Such callers take turns.
    pub(super) async fn begin_restricted_cut(
        &self,
        mut request: v1::BeginCutRequest,
    ) -> Result<Response<v1::Cut>, Status> {
        let mut last_cut = self.last_restricted_cut.lock().await;
        if let Some(began) = *last_cut {
            tokio::time::sleep_until(began + RESTRICTED_CUT_INTERVAL).await;
        }
        *last_cut = Some(Instant::now());
        drop(last_cut);

        request.id = first_id(&request).restricted().0;
        self.begin_cut(request).await
    }

    /// Serves `Backup.Begin`.
    pub(super) async fn begin_cut(&self, request: v1::BeginCutRequest) -> Result<Response<v1::Cut>, Status> {
        let (sender, result) = oneshot::channel();
        let service = self.clone();

        // Finish the cut even if the client disconnects, so that groups are not paused longer than necessary.
        tokio::spawn(with_trace(current_trace(), async move {
            let result = service.cut_all_groups(request).await;
            // A failed send returns the result, which the client will never see.
            if let Err(Ok((cut, _))) = sender.send(result) {
                tracing::info!(cut = %cut.id, "backup client disconnected; releasing the cut");
                service.release_cut(&cut);
            }
        }));

        let router_stopped = |_| {
            Status::internal(
                "the router stopped before all groups were paused; no backup was made; start the backup again",
            )
        };
        let (_, wire) = result.await.map_err(router_stopped)??;
        Ok(Response::new(wire))
    }

    /// Makes a cut, and a second one if a split has made it useless. Ids are single-use, so it gets a new one.
    async fn cut_all_groups(&self, request: v1::BeginCutRequest) -> Result<(Cut, v1::Cut), Status> {
        let mut id = first_id(&request);
        let mut check = MapCheck::AfterResume;
        loop {
            if let Some(result) = self.cut_once(id, &request.keyspaces, check).await? {
                return Ok(result);
            }

            tracing::debug!(cut = %id, "a group has split during the cut; making another cut");
            let next_id = CutId(random_u64());
            id = if id.is_restricted() { next_id.restricted() } else { next_id };
            check = MapCheck::BeforeResume;
        }
    }

    /// Makes one cut with the newest map. Returns `None` if it lacks a child.
    async fn cut_once(&self, id: CutId, named: &[String], check: MapCheck) -> Result<Option<(Cut, v1::Cut)>, Status> {
        let before = self.routed_map().await?;
        let wanted = requested_names(&before, named)?;
        if wanted.is_empty() {
            return Err(invalid("there is no keyspace to back up; see `fulcrum keyspace list`"));
        }
        let participants = self.probe_participants(&before, id, &ordered_groups_of(&before, &wanted)).await?;

        // A planned split would probably add its child during the cut.
        let check = if before.split_plans().next().is_some() { MapCheck::BeforeResume } else { check };
        let mut known = before.clone();
        let cut = self.make_cut(id, &participants, &mut known, check).await?;
        let described = async {
            let after = if check == MapCheck::AfterResume { self.newest_map().await? } else { known.clone() };
            let wire = describe_cut(&cut, &before, &after, named)?;
            Ok::<_, Status>(new_children(&known, &after, &participants).is_empty().then_some(wire))
        };

        // The groups now pin snapshots, which must be released if the cut is useless.
        let described = described.await;
        if !matches!(described, Ok(Some(_))) {
            self.release_cut(&cut);
        }
        Ok(described?.map(|wire| (cut, wire)))
    }

    /// Returns the newest map, once the routing table knows its groups.
    async fn routed_map(&self) -> Result<Arc<ClusterMap>, Status> {
        let map = self.newest_map().await?;
        self.table.catch_up(map.version(), Instant::now() + READ_TIMEOUT).await.map_err(to_status)?;
        Ok(map)
    }

    /// Returns the groups that take part in a cut. These are the groups being backed up (`saved`) and the possible home
    /// groups of their transactions. A group without saved keys is included only if it has a primary.
    ///
    /// A home group without a primary cannot commit anything, so the cut omits it. The omission makes the backup fail
    /// only if a group in `saved` has an unresolved transaction whose decision that home group stores. This function
    /// probes the groups before any is paused, so an unresponsive group does not delay transactions.
    async fn probe_participants(
        &self,
        map: &ClusterMap,
        id: CutId,
        saved: &BTreeSet<Participant>,
    ) -> Result<BTreeSet<Participant>, Status> {
        let homes = possible_homes(map, saved);
        let probes = saved.union(&homes).map(|participant| async {
            // No group knows this cut yet, so `Keep` only shows that the group responds.
            let keep = CutOperation::Step(CutStep::Keep { id });
            (*participant, ask_group(&*self.groups, *participant, keep, CUT_STEP_TIMEOUT).await)
        });

        // Only a silent group with saved keys fails the backup.
        let mut participants = BTreeSet::new();
        for (participant, answer) in join_all(probes).await {
            match answer {
                Ok(_) => {
                    participants.insert(participant);
                }
                Err(error) if saved.contains(&participant) => {
                    let reason = format!(
                        "{} has no primary that responds ({}); no backup was made; try again, or back up other keyspaces \
                         with --keyspace",
                        describe_group(map, participant),
                        error.why()
                    );
                    return Err(to_status(RequestError::Unreachable { reason }));
                }
                Err(error) => {
                    tracing::warn!(
                        cut = %id, group = %participant.group, %error,
                        "a group without backed-up keys is not responding; the backup continues without it"
                    );
                }
            }
        }
        Ok(participants)
    }

    /// Sends the steps of the core until the cut is complete or has failed. `known` is the newest map whose groups the
    /// cut has considered.
    async fn make_cut(
        &self,
        id: CutId,
        participants: &BTreeSet<Participant>,
        known: &mut Arc<ClusterMap>,
        check: MapCheck,
    ) -> Result<Cut, Status> {
        let (mut attempt, requests) = CutAttempt::new(id, CUT_PAUSE_MAX, participants.iter().copied());
        let send = |(participant, operation): (Participant, CutOperation)| async move {
            (participant, ask_group(&*self.groups, participant, operation, CUT_STEP_TIMEOUT).await)
        };
        let mut in_flight: FuturesUnordered<_> = requests.into_iter().map(send).collect();

        while let Some((participant, answer)) = in_flight.next().await {
            let mut progress = attempt.answered(participant, answer);
            if let Some(ended) = progress.ended {
                send_without_waiting(&self.groups, progress.requests);
                return ended.map_err(cut_error_to_status);
            }
            if check == MapCheck::BeforeResume
                && attempt.is_paused()
                && let Some(pauses) = self.add_children(&mut attempt, participants, known).await?
            {
                progress.requests = pauses;
            }
            in_flight.extend(progress.requests.into_iter().map(send));
        }

        // A backup of only leaderless keyspaces has no group to pause.
        Ok(Cut { id, ..Cut::default() })
    }

    /// Replaces `known` with the newest map. If that has further children, returns their pauses.
    async fn add_children(
        &self,
        attempt: &mut CutAttempt,
        participants: &BTreeSet<Participant>,
        known: &mut Arc<ClusterMap>,
    ) -> Result<Option<CutRequests>, Status> {
        let loaded = tokio::time::timeout(CUT_STEP_TIMEOUT, self.routed_map()).await;
        let newest = loaded
            .unwrap_or_else(|_| Err(no_backup_error("the metadata store did not return the cluster map in time")))
            .inspect_err(|_| send_without_waiting(&self.groups, attempt.abandon()))?;

        let children = new_children(known, &newest, participants);
        *known = newest;
        Ok((!children.is_empty()).then(|| attempt.add(children)))
    }
}

/// Returns the descendants of `participants` that `newest` has and `known` lacks.
fn new_children(known: &ClusterMap, newest: &ClusterMap, participants: &BTreeSet<Participant>) -> Vec<Participant> {
    let as_child = |group| {
        let keyspace = newest.keyspace_of(group)?;
        let takes_part = |ancestor| participants.contains(&Participant::new(keyspace.id, ancestor));
        keyspace.scaling.lineage(group).any(takes_part).then(|| Participant::new(keyspace.id, group))
    };
    newest.groups().keys().copied().filter(|group| !known.groups().contains_key(group)).filter_map(as_child).collect()
}

/// Describes a cut for the client. `before` and `after` are the maps from before the first and after the last pause.
///
/// Fails if the set of keyspaces has changed. A keyspace created during the cut would be missing from the backup,
/// although one transaction could write both to it and to a saved keyspace.
fn describe_cut(cut: &Cut, before: &ClusterMap, after: &ClusterMap, named: &[String]) -> Result<v1::Cut, Status> {
    let old = keyspaces_of(before, named)?;
    let new = keyspaces_of(after, named)?;
    if !old.iter().map(|keyspace| keyspace.id).eq(new.iter().map(|keyspace| keyspace.id)) {
        return Err(no_backup_error("keyspaces were created or dropped while the backup was starting"));
    }

    Ok(v1::Cut {
        id: cut.id.0,
        cluster_id: after.cluster_id().to_string(),
        map_version: after.version().0,
        keyspaces: new
            .into_iter()
            .map(|keyspace| map::keyspace_to_wire(keyspace, after.groups_of(keyspace.id)))
            .collect(),
        groups: points_to_wire(cut),
    })
}

/// Returns the id that the client has chosen, or else a random one.
fn first_id(request: &v1::BeginCutRequest) -> CutId {
    CutId(if request.id == 0 { random_u64() } else { request.id })
}

/// Converts the reason for a failed cut to a gRPC status. `TooManyBackups` passes through, because it tells the client
/// what to do. All other failures become retryable errors.
fn cut_error_to_status(why: CutError) -> Status {
    match why {
        CutError::Rejected { error: error @ RequestError::TooManyBackups { .. }, .. } => to_status(error),
        why => no_backup_error(&why.to_string()),
    }
}

/// Returns the groups outside `saved` that may be the home group of a transaction with a participant in `saved`.
/// `saved` is the set of groups being backed up. Only the home group knows whether such a transaction is committed.
fn possible_homes(map: &ClusterMap, saved: &BTreeSet<Participant>) -> BTreeSet<Participant> {
    let transactional: BTreeSet<Participant> = map.transactional_groups().collect();
    if transactional.is_disjoint(saved) {
        return BTreeSet::new();
    }

    // Dropping a keyspace pauses its groups forever, so they cannot take part in a cut.
    let is_dropping =
        |participant: &Participant| map.keyspace(participant.keyspace).is_some_and(|keyspace| keyspace.dropping);
    let homes = transactional.difference(saved).filter(|participant| !is_dropping(participant));
    homes.copied().collect()
}

/// Like [`requested_names`], but returns the keyspaces themselves.
fn keyspaces_of<'a>(map: &'a ClusterMap, named: &[String]) -> Result<Vec<&'a Keyspace>, Status> {
    let names = requested_names(map, named)?;
    let found = names.iter().filter_map(|name| map.keyspace_by_name(name));
    Ok(found.map(|keyspace| &**keyspace).collect())
}

//! Makes the cut with which a backup begins.
//!
//! The router selects the groups, pauses them as [`CutAttempt`] decides, and then checks that their snapshots hold
//! every slot exactly once. If a slot move has interfered, it releases the cut and makes another one.
//!
//! A *cut* is a moment at which all groups are paused, with a snapshot of each group. The *saved* groups are those
//! whose keys the client has asked for. Other groups take part only because they may store the decisions of
//! transactions.

use super::reader::slots_at;
use super::{
    BackupService, READ_TIMEOUT, ask_group, describe_group, no_backup_error, ordered_groups_of, requested_names,
    send_without_waiting, to_status,
};
use crate::admin::invalid;
use crate::timers::{CUT_PAUSE_MAX, CUT_STEP_TIMEOUT, RECUT_TIMEOUT};
use fulcrum_api::wire::backup::points_to_wire;
use fulcrum_api::wire::{map, v1};
use fulcrum_cluster::{ClusterMap, Keyspace};
use fulcrum_os::entropy::random_u64;
use fulcrum_server::routing::GroupClient;
use fulcrum_server::telemetry::{current_trace, with_trace};
use fulcrum_two_phase::cut::{CutAttempt, CutError, is_partition};
use fulcrum_types::{Cut, CutId, CutOperation, CutStep, GroupId, Participant, RequestError};
use futures::future::{join_all, try_join_all};
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::{Response, Status};

/// First pause before such a cut is repeated. Each further pause is 10 ms longer.
const RECUT_PAUSE: Duration = Duration::from_millis(10);
/// Shortest time between two restricted cuts of a router. Each cut pauses the transactions of all keyspaces.
const RESTRICTED_CUT_INTERVAL: Duration = Duration::from_secs(1);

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
            let result = service.cut_between_moves(request, || sender.is_closed()).await;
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

    /// Makes cuts until one holds every slot exactly once. Only the first has the client's id, because ids are
    /// single-use.
    async fn cut_between_moves(
        &self,
        request: v1::BeginCutRequest,
        is_cancelled: impl Fn() -> bool,
    ) -> Result<(Cut, v1::Cut), Status> {
        let mut id = first_id(&request);
        let until = Instant::now() + RECUT_TIMEOUT;
        let mut pause = RECUT_PAUSE;

        loop {
            // An attempt returns `None` only because of a slot move, whose steps are short.
            if let Some(result) = self.cut_once(id, &request.keyspaces).await? {
                return Ok(result);
            }

            // Let the move proceed, and try again under a new id of the same kind.
            tracing::debug!(cut = %id, "slots changed their owner during the cut");
            tokio::time::sleep(pause).await;
            if Instant::now() >= until || is_cancelled() {
                return Err(no_backup_error(
                    "a slot move has not completed its current step (see `fulcrum move list`)",
                ));
            }
            let next_id = CutId(random_u64());
            id = if id.is_restricted() { next_id.restricted() } else { next_id };
            pause += RECUT_PAUSE;
        }
    }

    /// Makes one cut with the newest map. Returns `None` if a slot move made the cut useless.
    pub(super) async fn cut_once(&self, id: CutId, named: &[String]) -> Result<Option<(Cut, v1::Cut)>, Status> {
        // The routing table must know the groups of the newest map.
        let map = self.newest_map().await?;
        let until = Instant::now() + READ_TIMEOUT;
        self.table.catch_up(map.version(), until).await.map_err(to_status)?;

        // Select the groups.
        let wanted = requested_names(&map, named)?;
        let saved = ordered_groups_of(&map, &wanted);
        if wanted.is_empty() {
            return Err(invalid("there is no keyspace to back up; see `fulcrum keyspace list`"));
        }

        let participants = self.probe_participants(&map, id, &saved).await?;

        // Pause and resume them. A scale may have removed one of them meanwhile.
        let cut = match make_cut(&self.groups, id, participants).await {
            Err(CutError::Rejected { at: participant, .. }) if self.table.view().map.is_removed(participant.group) => {
                return Ok(None);
            }
            result => result.map_err(cut_error_to_status)?,
        };

        // The groups now pin snapshots, which must be released if the cut is useless.
        let keyspaces = match self.saved_keyspaces(&cut, &map, named).await {
            Ok(Some(keyspaces)) => keyspaces,
            Ok(None) => {
                self.release_cut(&cut);
                return Ok(None);
            }
            Err(error) => {
                self.release_cut(&cut);
                return Err(error);
            }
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
                Err(error) if saved.contains(&participant) && owns_slots(map, participant) => {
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

    /// Describes the saved keyspaces, each with the groups whose snapshots hold slots. `before` is the map from before
    /// the cut. Returns `None` if a slot is missing or is held twice, or if a group outside the cut has got slots.
    ///
    /// Fails if the set of keyspaces changed during the cut. A keyspace created during the cut would be missing from
    /// the backup, although one transaction could write both to it and to a saved keyspace.
    pub(super) async fn saved_keyspaces(
        &self,
        cut: &Cut,
        before: &ClusterMap,
        named: &[String],
    ) -> Result<Option<Vec<v1::Keyspace>>, Status> {
        let after = self.newest_map().await?;
        let old = keyspaces_of(before, named)?;
        let new = keyspaces_of(&after, named)?;
        if !old.iter().map(|keyspace| keyspace.id).eq(new.iter().map(|keyspace| keyspace.id)) {
            return Err(no_backup_error("keyspaces were created or dropped while the backup was starting"));
        }

        let mut keyspaces = Vec::new();
        for (old, new) in old.into_iter().zip(new) {
            // A leaderless keyspace takes no part in the cut, so the map alone names its groups.
            if !old.options.mode.is_ordered() {
                let groups = before.participants_of(old.id).map(|participant| participant.group);
                keyspaces.push(map::keyspace_to_wire(old, groups));
                continue;
            }

            // A group outside the cut was not paused. If it adopted slots meanwhile, it may have committed transactions
            // that the snapshots hold only in part, although the source's snapshot still holds those slots.
            let may_have_adopted = |participant: Participant| {
                let has_moved = old.scaling.last_move(participant.group) != new.scaling.last_move(participant.group);
                !cut.points.contains_key(&participant) && (has_moved || owns_slots(&after, participant))
            };
            if after.participants_of(new.id).any(may_have_adopted) {
                return Ok(None);
            }

            let Some(owners) = self.owners_at_cut(cut, old, new).await? else { return Ok(None) };
            keyspaces.push(map::keyspace_to_wire(old, owners.into_iter()));
        }
        Ok(Some(keyspaces))
    }

    /// Returns the groups of a keyspace whose snapshots hold slots, or `None` unless they hold every slot exactly once.
    /// `old` and `new` are the keyspace before and after the cut.
    async fn owners_at_cut(&self, cut: &Cut, old: &Keyspace, new: &Keyspace) -> Result<Option<Vec<GroupId>>, Status> {
        // Without a move, the map already says which slots each snapshot holds.
        let has_no_move = old.scaling.current.is_none() && new.scaling.current.is_none() && old.slots == new.slots;
        let points = cut.points.iter().filter(|(participant, _)| participant.keyspace == old.id);
        let snapshots = points.map(|(participant, point)| async move {
            let reported =
                if has_no_move { None } else { slots_at(&*self.groups, cut.id, *participant, *point).await? };
            Ok::<_, RequestError>((participant.group, reported.unwrap_or_else(|| old.slots.set_of(participant.group))))
        });
        let snapshots = try_join_all(snapshots).await.map_err(|error| no_backup_error(&error.why()))?;

        if !is_partition(snapshots.iter().map(|(_, slots)| *slots)) {
            return Ok(None);
        }
        let owners = snapshots.into_iter().filter(|(_, slots)| !slots.is_empty());
        Ok(Some(owners.map(|(group, _)| group).collect()))
    }
}

/// Returns the id that the client has chosen, or else a random one.
fn first_id(request: &v1::BeginCutRequest) -> CutId {
    CutId(if request.id == 0 { random_u64() } else { request.id })
}

/// Makes a consistent cut. Sends the steps of the core until the cut is complete or has failed.
async fn make_cut(
    groups: &Arc<dyn GroupClient>,
    id: CutId,
    participants: BTreeSet<Participant>,
) -> Result<Cut, CutError> {
    let (mut attempt, requests) = CutAttempt::new(id, CUT_PAUSE_MAX, participants);
    let mut in_flight = FuturesUnordered::new();
    let send = |(participant, operation): (Participant, CutOperation)| async move {
        let answer = ask_group(&**groups, participant, operation, CUT_STEP_TIMEOUT).await;
        (participant, answer)
    };
    in_flight.extend(requests.into_iter().map(send));

    while let Some((participant, answer)) = in_flight.next().await {
        let progress = attempt.answered(participant, answer);
        match progress.ended {
            None => in_flight.extend(progress.requests.into_iter().map(send)),
            Some(ended) => {
                send_without_waiting(groups, progress.requests);
                return ended;
            }
        }
    }

    // A backup of only leaderless keyspaces has no group to pause.
    Ok(Cut { id, ..Cut::default() })
}

/// Converts the reason for a failed cut to a gRPC status. `TooManyBackups` passes through, because it tells the client
/// what to do. All other failures become retryable errors.
fn cut_error_to_status(why: CutError) -> Status {
    match why {
        CutError::Rejected { error: error @ RequestError::TooManyBackups { .. }, .. } => to_status(error),
        why => no_backup_error(&why.to_string()),
    }
}

/// Returns whether a group owns slots. A group that a scale has just added or emptied owns none.
fn owns_slots(map: &ClusterMap, participant: Participant) -> bool {
    let keyspace = map.keyspace(participant.keyspace);
    keyspace.is_some_and(|keyspace| !keyspace.slots.set_of(participant.group).is_empty())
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

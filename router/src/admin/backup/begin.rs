//! Makes the cut with which a backup begins.

use super::{BackupService, READ_TIMEOUT, no_backup_error, ordered_keyspaces, requested_names, to_status};
use crate::admin::invalid;
use crate::cuts::{CutFailure, groups_of};
use crate::timers::CUT_PAUSE_MAX;
use fulcrum_api::task;
use fulcrum_api::wire::backup::points_to_wire;
use fulcrum_api::wire::{map, v1};
use fulcrum_cluster::{ClusterMap, Keyspace};
use fulcrum_os::entropy::random_u64;
use fulcrum_server::telemetry::{current_trace, with_trace};
use fulcrum_two_phase::cut::CutError;
use fulcrum_types::{Cut, CutId, CutPause, CutRetention, CutScope, KeyspaceId, Participant};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::{Response, Status};

/// Shortest time between two restricted cuts of a router. Each one makes the replicas write their pins.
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

        request.id = cut_id(&request).restricted().0;
        self.begin_cut(request).await
    }

    /// Serves `Backup.Begin`.
    pub(super) async fn begin_cut(&self, request: v1::BeginCutRequest) -> Result<Response<v1::Cut>, Status> {
        let (sender, result) = oneshot::channel();
        let service = self.clone();

        // Finish the cut even if the client disconnects, so that groups are not paused longer than necessary.
        task::spawn(with_trace(current_trace(), async move {
            let result = service.cut_all_groups(request).await;
            // A failed send returns the result, which the client will never see.
            if let Err(Ok((cut, _))) = sender.send(result) {
                tracing::info!(cut = %cut.id, "backup client disconnected; releasing the cut");
                service.cutter().end(&cut);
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

    /// Makes one cut with the newest map.
    async fn cut_all_groups(&self, request: v1::BeginCutRequest) -> Result<(Cut, v1::Cut), Status> {
        let named = &request.keyspaces;
        let before = self.newest_map().await?;
        self.table.catch_up(before.version(), Instant::now() + READ_TIMEOUT).await.map_err(to_status)?;
        let wanted = requested_names(&before, named)?;
        if wanted.is_empty() {
            return Err(invalid("there is no keyspace to back up; see `fulcrum keyspace list`"));
        }

        let cutter = self.cutter();
        let keyspaces = ordered_keyspaces(&before, &wanted);
        let (cut, at_cut) = self.cut_available(&request, &before, keyspaces).await.map_err(failure_to_status)?;
        let router_time_ms = self.clock.now().wall_ms;

        // The groups now have pins, which must be released if the cut is useless.
        let described = async {
            check_same_keyspaces(&before, &at_cut, named)?;
            check_same_keyspaces(&before, &*self.newest_map().await?, named)?;
            describe_cut(&cut, &at_cut, named)
        };
        let wire = described.await.inspect_err(|_| cutter.end(&cut))?;
        Ok((cut, v1::Cut { router_time_ms, ..wire }))
    }

    /// Cuts these keyspaces, except for the unavailable ones that the request lets it omit. An omitted group is still
    /// paused if it is the home of a prepared transaction, so the cut contains no half of one.
    async fn cut_available(
        &self,
        request: &v1::BeginCutRequest,
        map: &Arc<ClusterMap>,
        mut keyspaces: BTreeSet<KeyspaceId>,
    ) -> Result<(Cut, Arc<ClusterMap>), CutFailure> {
        let may_omit = |at: Participant| {
            request.omit_unavailable && map.keyspace(at.keyspace).is_some_and(|found| !found.options.mode.is_strict())
        };

        let cutter = self.cutter();
        let probed_at = Instant::now();
        let (rest, silent) = cutter.probe_each(groups_of(map, &keyspaces)).await;
        for (at, failure) in silent {
            if !may_omit(at) {
                return Err(failure);
            }
            keyspaces.remove(&at.keyspace);
        }

        let mut id = cut_id(request);
        if id.is_restricted() {
            // The groups limit this pause, so it must begin together with those of the waiting snapshots.
            tokio::time::sleep_until(probed_at + rest).await;
        }

        // Each further attempt has one keyspace less.
        loop {
            let pause = CutPause { retention: retention(request), ..CutPause::of_backup(id, CUT_PAUSE_MAX) };
            match cutter.cut(map.clone(), |map| groups_of(map, &keyspaces), Vec::new(), pause, CutScope::ALL).await {
                Err(CutFailure::Attempt(CutError::Rejected { at, .. } | CutError::Lapsed { at }))
                    if may_omit(at) && keyspaces.remove(&at.keyspace) => {}
                ended => return ended,
            }
            id = if id.is_restricted() { CutId(random_u64()).restricted() } else { CutId(random_u64()) };
        }
    }
}

/// A keyspace created during the cut would be missing from the backup, although one transaction could write both to it
/// and to a saved keyspace.
fn check_same_keyspaces(before: &ClusterMap, after: &ClusterMap, named: &[String]) -> Result<(), Status> {
    let old = keyspaces_of(before, named)?;
    let new = keyspaces_of(after, named)?;
    if !old.iter().map(|keyspace| keyspace.id).eq(new.iter().map(|keyspace| keyspace.id)) {
        return Err(no_backup_error("keyspaces were created or dropped while the backup was starting"));
    }
    Ok(())
}

/// Describes a cut for the client.
fn describe_cut(cut: &Cut, at_cut: &ClusterMap, named: &[String]) -> Result<v1::Cut, Status> {
    let describe = |keyspace: &Keyspace| map::keyspace_to_wire(keyspace, at_cut.groups_of(keyspace.id));
    Ok(v1::Cut {
        id: cut.id.0,
        cluster_id: at_cut.cluster_id().to_string(),
        map_version: at_cut.version().0,
        keyspaces: keyspaces_of(at_cut, named)?.into_iter().map(describe).collect(),
        groups: points_to_wire(cut),
        // Clients store the token, so it must not let its readers end the cut.
        snapshot: cut.token(CutId::default(), at_cut.version()).encode(),
        router_time_ms: 0,
    })
}

fn retention(request: &v1::BeginCutRequest) -> CutRetention {
    match (request.history_only, request.keep_history) {
        (true, _) => CutRetention::History,
        (false, true) => CutRetention::StateAndHistory,
        (false, false) => CutRetention::State,
    }
}

/// Returns the id that the client has chosen, or else a random one.
fn cut_id(request: &v1::BeginCutRequest) -> CutId {
    CutId(if request.id == 0 { random_u64() } else { request.id })
}

fn failure_to_status(failure: CutFailure) -> Status {
    to_status(failure.into_error("no backup was made; try again, or back up other keyspaces with --keyspace"))
}

/// Like [`requested_names`], but returns the keyspaces themselves.
fn keyspaces_of<'a>(map: &'a ClusterMap, named: &[String]) -> Result<Vec<&'a Keyspace>, Status> {
    let names = requested_names(map, named)?;
    let found = names.iter().filter_map(|name| map.keyspace_by_name(name));
    Ok(found.map(|keyspace| &**keyspace).collect())
}

//! Consistent cuts, which backups and snapshots share.
//!
//! - [`Cutter`] sends the steps that `fulcrum_two_phase::cut` decides.
//! - [`Snapshots`] pins the groups for one reader, or lets the readers that wait share a cut.
//! - [`owner_at`] directs reads to the groups that owned the keys at the cut.
//!
//! Routers do not store a finished cut. The client sends it with every call, so any router can continue.

mod homes;
mod keyspace;
mod pins;
mod reader;
mod snapshots;

pub(crate) use keyspace::{
    decode_charged, decode_with_map, names_snapshot, owner_at, owners_at, reads_at, snapshot_of,
};
pub(crate) use pins::PinFailure;
pub(crate) use reader::{Farewell, Reader};
pub(crate) use snapshots::{PendingReader, Snapshots, Wanted};

use crate::calls::{GROUP_BYTES, charge_call};
use crate::replies::unexpected_answer;
use crate::timers::{CUT_PAUSE_MAX, CUT_STEP_TIMEOUT};
use fulcrum_api::task;
use fulcrum_cluster::ClusterMap;
use fulcrum_metadata::ClusterStore;
use fulcrum_routing::{GroupCall, GroupClient, RoutingTable};
use fulcrum_server::auth::Caller;
use fulcrum_two_phase::cut::{CutAttempt, CutError};
use fulcrum_types::{
    Answer, Cut, CutAnswer, CutId, CutOperation, CutPause, CutScope, CutStep, GroupId, KeyspaceId, Operation,
    Participant, RequestError, Right, SlotSet,
};
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Time limit for a group to keep or release a pin. It covers a failover.
const PIN_STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a router made no cut.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum CutFailure {
    /// No group was paused.
    #[error("{group} has no primary that responds ({})", error.why())]
    Silent { at: Participant, group: String, error: RequestError },
    #[error("a group is splitting, and the metadata store did not return the cluster map in time")]
    NoMap,
    #[error(transparent)]
    Attempt(CutError),
}

impl CutFailure {
    /// The group that has prevented the cut, if a further attempt would probably fail there too.
    fn failed_group(&self) -> Option<Participant> {
        match self {
            Self::Silent { at, .. } | Self::Attempt(CutError::Rejected { at, .. }) => Some(*at),
            Self::NoMap | Self::Attempt(_) => None,
        }
    }

    /// Returns the error for the client. It is retryable, unless a group has too many pins.
    pub(crate) fn into_error(self, advice: &str) -> RequestError {
        match self {
            Self::Attempt(CutError::Rejected { error: error @ RequestError::TooManySnapshots { .. }, .. }) => error,
            Self::Silent { error: error @ RequestError::AwaitsNodes { .. }, .. } => error,
            other => RequestError::Unreachable { reason: format!("{other}; {advice}") },
        }
    }
}

/// Makes, keeps and ends cuts.
#[derive(Clone)]
pub(crate) struct Cutter {
    pub(crate) groups: Arc<dyn GroupClient>,
    pub(crate) table: Arc<RoutingTable>,
    pub(crate) store: ClusterStore,
}

impl Cutter {
    /// Checks that the groups respond, so that a silent one does not keep the others paused. Returns how long a limited
    /// pause should wait.
    pub(crate) async fn probe(&self, groups: Vec<Participant>) -> Result<Duration, CutFailure> {
        let (wait, silent) = self.probe_each(groups).await;
        silent.into_iter().next().map_or(Ok(wait), |(_, failure)| Err(failure))
    }

    /// Like [`Self::probe`], but returns all silent groups.
    pub(crate) async fn probe_each(&self, groups: Vec<Participant>) -> (Duration, Vec<(Participant, CutFailure)>) {
        let probe = |at| self.ask(at, CutOperation::Step(CutStep::Probe), CUT_STEP_TIMEOUT);
        let mut wait = Duration::ZERO;
        let mut silent = Vec::new();
        for (at, answer) in task::join_all(groups.into_iter().map(probe)).await {
            match answer {
                Ok(CutAnswer::Resting(rest)) => wait = wait.max(rest),
                Ok(_) => {}
                Err(error) => {
                    silent.push((
                        at,
                        CutFailure::Silent { at, group: describe_group(&self.table.view().map, at), error },
                    ));
                }
            }
        }
        (wait, silent)
    }

    /// Makes one attempt to cut the groups that `groups_in` finds in a map. Returns the cut, and a map that has exactly
    /// its groups. The first round also pauses the expected `homes`.
    pub(crate) async fn cut(
        &self,
        mut map: Arc<ClusterMap>,
        groups_in: impl Fn(&ClusterMap) -> Vec<Participant>,
        homes: Vec<Participant>,
        pause: CutPause,
        scope: CutScope,
    ) -> Result<(Cut, Arc<ClusterMap>), CutFailure> {
        debug_assert!(pause.duration <= CUT_PAUSE_MAX, "a long pause would make transactions fail");
        debug_assert!(!pause.readers.is_empty(), "a cut without readers pins nothing");
        let id = pause.id;
        let (mut attempt, mut requests) = CutAttempt::for_scope(pause, scope, groups_in(&map));
        requests.extend(attempt.add(homes));
        let send = |(at, operation)| self.ask(at, operation, CUT_STEP_TIMEOUT);
        let mut in_flight: FuturesUnordered<_> = requests.into_iter().map(send).collect();

        while let Some((at, answer)) = in_flight.next().await {
            let mut progress = attempt.answered(at, answer);
            if let Some(ended) = progress.ended {
                debug_assert!(ended.is_err() || in_flight.is_empty(), "a cut is complete before a group has resumed");
                self.send_without_waiting(progress.requests);
                return ended.map(|cut| (cut, map)).map_err(CutFailure::Attempt);
            }

            // Only the metadata store knows whether a sealed child has begun to serve.
            if attempt.is_paused() && attempt.has_split(|at| slots_of(&map, at).len()) {
                debug_assert!(in_flight.is_empty(), "all groups count as paused while a step is in flight");
                let Some(newest) = self.stored_map().await else {
                    self.send_without_waiting(attempt.abandon());
                    return Err(CutFailure::NoMap);
                };
                map = newest;
                let pauses = attempt.add(groups_in(&map));
                if !pauses.is_empty() {
                    progress.requests = pauses;
                }
            }
            in_flight.extend(progress.requests.into_iter().map(send));
        }

        // A backup of only leaderless keyspaces has no group to pause.
        debug_assert!(groups_in(&map).is_empty(), "an attempt has neither a result nor a step in flight");
        Ok((Cut { id, ..Cut::default() }, map))
    }

    /// Returns the newest map, once the routing table knows its groups.
    async fn stored_map(&self) -> Option<Arc<ClusterMap>> {
        let until = Instant::now() + CUT_STEP_TIMEOUT;
        let map = tokio::time::timeout_at(until, self.store.load_map()).await.ok()?.ok()?;
        self.table.catch_up(map.version(), until).await.ok()?;
        Some(map)
    }

    /// Returns the existing groups of a client's cut. The map names their keyspaces, because a cut can be forged.
    /// Fails unless the caller can read all of them. The error does not reveal the name of a keyspace.
    pub(crate) fn readable_groups(
        &self,
        caller: &Caller,
        named: impl Iterator<Item = GroupId>,
    ) -> Result<Vec<Participant>, RequestError> {
        let view = self.table.view();
        let mut groups = Vec::new();
        for group in named {
            let Some(keyspace) = view.map.keyspace_of(group) else { continue };
            let denied = |_| RequestError::Denied { scope: format!("group {group}"), right: Right::Read };
            caller.authorize(Right::Read, &keyspace.name).map_err(denied)?;
            groups.push(Participant::new(keyspace.id, group));
        }
        Ok(groups)
    }

    /// Postpones the expiry of a reader's pins in those groups that still exist.
    pub(crate) async fn keep(&self, reader: CutId, mut groups: Vec<Participant>) -> Result<(), RequestError> {
        charge_call(groups.len() * GROUP_BYTES)?;
        let map = self.table.view().map.clone();
        groups.retain(|at| !map.is_removed(at.group));

        // Wait for all groups, even if one fails.
        let keep = |at| self.ask(at, CutOperation::Step(CutStep::Keep { id: reader }), PIN_STEP_TIMEOUT);
        for (_, answer) in task::join_all(groups.into_iter().map(keep)).await {
            match answer {
                // A drop may have removed a group meanwhile.
                Ok(_) | Err(RequestError::WrongGroup { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Tells the groups to drop their pins of the cut.
    pub(crate) fn end(&self, cut: &Cut) {
        self.send_without_waiting(cut.points.keys().map(|at| (*at, CutOperation::Step(CutStep::End { id: cut.id }))));
    }

    /// Sends steps that end pauses or pins. If one is lost, they expire.
    fn send_without_waiting(&self, requests: impl IntoIterator<Item = (Participant, CutOperation)>) {
        for (to, operation) in requests {
            debug_assert!(
                matches!(
                    operation,
                    CutOperation::Step(CutStep::End { .. } | CutStep::Release { .. } | CutStep::Leave { .. })
                ),
                "only the end of a pause or pin may be lost"
            );
            let call = GroupCall { to, operation: Operation::Cut(operation), deadline: PIN_STEP_TIMEOUT, trace: None };
            self.groups.clone().submit(call, Box::new(|_| {}));
        }
    }

    async fn ask(
        &self,
        at: Participant,
        operation: CutOperation,
        time_limit: Duration,
    ) -> (Participant, Result<CutAnswer, RequestError>) {
        let result = self.groups.ask(at, Operation::Cut(operation), time_limit).await;
        let answer = result.and_then(|answered| match answered.answer {
            Answer::Cut(answer) => Ok(answer),
            other => Err(unexpected_answer(&other)),
        });
        (at, answer)
    }
}

/// Returns the groups of these keyspaces.
pub(crate) fn groups_of(map: &ClusterMap, keyspaces: &BTreeSet<KeyspaceId>) -> Vec<Participant> {
    keyspaces.iter().flat_map(|keyspace| map.participants_of(*keyspace)).collect()
}

fn slots_of(map: &ClusterMap, at: Participant) -> SlotSet {
    map.keyspace(at.keyspace).map_or(SlotSet::EMPTY, |keyspace| keyspace.slots.set_of(at.group))
}

fn describe_group(map: &ClusterMap, at: Participant) -> String {
    match map.keyspace(at.keyspace) {
        Some(keyspace) => format!("group {} of keyspace '{}'", at.group, keyspace.name),
        None => format!("group {}", at.group),
    }
}

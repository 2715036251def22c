//! Begins, keeps and ends the snapshots of clients.
//!
//! The clients that want the same keyspaces wait in one queue, and share its next cut. That cut begins after their
//! calls, so it has all writes that they know of. Each client becomes a *reader* with a random id of its own.
//!
//! Routers do not coordinate. The groups limit the time of the pauses, and tell all routers when to pause next.

use super::homes::ExpectedHomes;
use super::{CutFailure, Cutter, groups_of};
use crate::dispatch::find_keyspace;
use crate::timers::{CUT_PAUSE_MAX, SNAPSHOT_INTERVAL, SNAPSHOT_PAUSE_MIN};
use fulcrum_api::task;
use fulcrum_api::wire::v1;
use fulcrum_cluster::ClusterMap;
use fulcrum_os::entropy::random_u64;
use fulcrum_server::auth::Caller;
use fulcrum_two_phase::cut::CutError;
use fulcrum_types::cut::KEEP_EVERY;
use fulcrum_types::{
    Cut, CutId, CutOperation, CutPause, CutRetention, CutStep, Feature, KeyspaceId, Participant, RequestError,
    SnapshotToken,
};
use futures::future::{TryFutureExt, try_join};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// Maximum number of readers in one log entry, and thus in one queue.
const READERS_MAX: usize = 4_096;
/// Maximum number of queues. Each makes its own cuts.
const QUEUES_MAX: usize = 256;
/// Maximum number of probes before a cut.
const PROBES_MAX: u32 = 3;
/// A pause may last this many times as long as the probe, in addition to [`SNAPSHOT_PAUSE_MIN`].
const PAUSE_PER_PROBE: u32 = 6;
const ADVICE: &str = "no snapshot was taken; try again, and see `fulcrum status`";

type Keyspaces = BTreeSet<KeyspaceId>;
/// A future reader.
struct Waiter {
    reader: CutId,
    keeps_history: bool,
    token: oneshot::Sender<Result<SnapshotToken, RequestError>>,
}

/// The snapshots that a router is about to begin or to end.
pub(crate) struct Snapshots {
    cutter: Cutter,
    homes: ExpectedHomes,
    /// Each queue has a task.
    queues: Mutex<BTreeMap<Keyspaces, Vec<Waiter>>>,
    /// The readers that each group will release with one entry. A task runs unless this is empty.
    ended: Mutex<BTreeMap<Participant, Vec<CutId>>>,
}

impl Snapshots {
    pub(crate) fn new(cutter: Cutter) -> Arc<Self> {
        Arc::new(Self { cutter, homes: ExpectedHomes::default(), queues: Mutex::default(), ended: Mutex::default() })
    }

    /// Serves `Kv.BeginSnapshot`. Waits for one cut after another, until one succeeds.
    pub(crate) async fn begin(
        self: &Arc<Self>,
        caller: &Caller,
        request: &v1::BeginSnapshotRequest,
        until: Instant,
    ) -> Result<v1::BeginSnapshotResponse, RequestError> {
        let reason = format!("the groups did not allow a pause of their transactions in time; {ADVICE}");
        let mut last_error = RequestError::Unreachable { reason };
        while let Ok(Ok(result)) = timeout_at(until, self.enqueue(caller, request)?).await {
            match result {
                Ok(token) => {
                    let keep_every_ms = KEEP_EVERY.as_millis() as u32;
                    return Ok(v1::BeginSnapshotResponse { snapshot: token.encode(), keep_every_ms });
                }
                Err(error @ RequestError::Unreachable { .. }) => last_error = error,
                Err(error) => return Err(error),
            }
        }
        Err(last_error)
    }

    /// Serves `Kv.KeepSnapshot`.
    pub(crate) async fn keep(&self, caller: &Caller, token: &[u8]) -> Result<(), RequestError> {
        let token = SnapshotToken::decode(token)?;
        self.cutter.keep(token.id, self.cutter.readable_groups(caller, token.groups.into_keys())?).await
    }

    /// Serves `Kv.EndSnapshot`.
    pub(crate) fn end(self: &Arc<Self>, caller: &Caller, token: &[u8]) -> Result<(), RequestError> {
        let token = SnapshotToken::decode(token)?;
        self.release(token.id, self.cutter.readable_groups(caller, token.groups.into_keys())?);
        Ok(())
    }

    fn find_keyspaces(&self, names: &[String]) -> Result<Keyspaces, RequestError> {
        if names.is_empty() {
            return Err(RequestError::Invalid { reason: "no snapshot was taken; name at least one keyspace".into() });
        }
        let view = self.cutter.table.view();
        let find = |name: &String| match find_keyspace(&view, name)? {
            keyspace if keyspace.options.mode.is_ordered() => Ok(keyspace.id),
            keyspace => Err(RequestError::NotInMode { feature: Feature::Snapshots, mode: keyspace.options.mode }),
        };
        names.iter().map(find).collect()
    }

    fn enqueue(
        self: &Arc<Self>,
        caller: &Caller,
        request: &v1::BeginSnapshotRequest,
    ) -> Result<oneshot::Receiver<Result<SnapshotToken, RequestError>>, RequestError> {
        let keyspaces = self.find_keyspaces(&request.keyspaces)?;
        let mut queues = self.queues.lock();
        if queues.get(&keyspaces).map_or(queues.len() >= QUEUES_MAX, |queue| queue.len() >= READERS_MAX) {
            return Err(RequestError::Overloaded);
        }
        if !queues.contains_key(&keyspaces) {
            task::spawn(self.clone().serve_queue(keyspaces.clone()));
        }

        let (token, result) = oneshot::channel();
        let reader = CutId(random_u64()).with_token_id(caller.short_id());
        queues.entry(keyspaces).or_default().push(Waiter { reader, keeps_history: request.keep_history, token });
        Ok(result)
    }

    /// Makes cuts while clients wait. A cut continues if they disconnect, so that no group stays paused.
    async fn serve_queue(self: Arc<Self>, keyspaces: Keyspaces) {
        let mut home = None;
        while self.keeps_queue(&keyspaces) {
            let turn = self.await_turn(&keyspaces, home).await;
            if turn.is_ok() {
                home = None;
            }
            let waiters = self.queues.lock().get_mut(&keyspaces).map(std::mem::take).unwrap_or_default();
            debug_assert!((1..=READERS_MAX).contains(&waiters.len()), "a queue has lost its readers, or is overfull");
            let result = async { self.cut(&keyspaces, turn?, &waiters).await }.await;

            // A failed group that the cut may not need must not prevent it. The readers retry without such groups.
            let has_failed = !matches!(result, Ok(_) | Err(CutFailure::Attempt(CutError::Resting { .. })));
            if has_failed && self.homes.forget(&keyspaces) {
                let reason = format!("a group was not paused; {ADVICE}");
                for waiter in waiters {
                    drop(waiter.token.send(Err(RequestError::Unreachable { reason: reason.clone() })));
                }
                continue;
            }

            // A home group can be in another keyspace, so the next turns probe it until it responds.
            if let Err(CutFailure::Attempt(CutError::Resting { at } | CutError::Rejected { at, .. })) = &result {
                home = Some(*at);
            }
            for Waiter { reader, token, .. } in waiters {
                match &result {
                    Ok((cut, map)) => {
                        if token.send(Ok(cut.token(reader, map.version()))).is_err() {
                            self.release(reader, cut.points.keys().copied());
                        }
                    }
                    Err(failure) => drop(token.send(Err(failure.clone().into_error(ADVICE)))),
                }
            }
            sleep(SNAPSHOT_INTERVAL).await;
        }
    }

    /// Returns whether a client still waits. Otherwise removes the queue.
    fn keeps_queue(&self, keyspaces: &Keyspaces) -> bool {
        let mut queues = self.queues.lock();
        debug_assert!(queues.contains_key(keyspaces), "only its own task removes a queue");
        let is_needed = queues.get(keyspaces).is_some_and(|queue| queue.iter().any(|waiter| !waiter.token.is_closed()));
        if !is_needed {
            queues.remove(keyspaces);
        }
        is_needed
    }

    /// Waits until the groups allow a pause, and returns its time limit. A short limit matters if this router dies.
    async fn await_turn(&self, keyspaces: &Keyspaces, home: Option<Participant>) -> Result<Duration, CutFailure> {
        let mut probes = 0;
        loop {
            let map = self.cutter.table.view().map.clone();
            let home = home.filter(|at| !keyspaces.contains(&at.keyspace) && !map.is_removed(at.group));
            let mut homes = self.expected_homes(&map, keyspaces);
            homes.extend(home);
            let sent = Instant::now();
            let waits = try_join(self.cutter.probe(groups_of(&map, keyspaces)), self.probe_homes(homes)).await?;
            let wait = waits.0.max(waits.1);
            let took = sent.elapsed();
            probes += 1;

            // After a long wait, the responses would be outdated. Probe again shortly before its end.
            let margin = took + SNAPSHOT_INTERVAL;
            if wait > 2 * margin && probes < PROBES_MAX {
                sleep_until(sent + (wait - margin)).await;
                continue;
            }
            // The pause travels as long as the probe, so the pauses of near and far routers arrive together.
            sleep_until(sent + wait).await;
            return Ok((SNAPSHOT_PAUSE_MIN + PAUSE_PER_PROBE * took).min(CUT_PAUSE_MAX));
        }
    }

    fn expected_homes(&self, map: &ClusterMap, keyspaces: &Keyspaces) -> Vec<Participant> {
        let mut homes = self.homes.of(keyspaces);
        homes.retain(|home| map.keyspace(*home).is_some_and(|keyspace| !keyspace.dropping));
        groups_of(map, &homes)
    }

    /// Probes groups of other keyspaces. The error does not reveal the names of those keyspaces.
    async fn probe_homes(&self, homes: Vec<Participant>) -> Result<Duration, CutFailure> {
        let probe = |at: Participant| {
            self.cutter.probe(vec![at]).map_err(move |failure| match failure {
                CutFailure::Silent { error, .. } => CutFailure::Silent { group: format!("group {}", at.group), error },
                other => other,
            })
        };
        let waits = task::try_join_all(homes.into_iter().map(probe)).await?;
        Ok(waits.into_iter().max().unwrap_or_default())
    }

    async fn cut(
        &self,
        keyspaces: &Keyspaces,
        duration: Duration,
        waiters: &[Waiter],
    ) -> Result<(Cut, Arc<ClusterMap>), CutFailure> {
        let readers = waiters.iter().map(|waiter| waiter.reader).collect();
        let keeps_history = waiters.iter().any(|waiter| waiter.keeps_history);
        let retention = if keeps_history { CutRetention::StateAndHistory } else { CutRetention::State };
        let pause = CutPause { id: CutId(random_u64()), duration, readers, is_limited: true, retention };

        let map = self.cutter.table.view().map.clone();
        let homes = self.expected_homes(&map, keyspaces);
        let began = Instant::now();
        let (cut, map) = self.cutter.cut(map, keyspaces, homes, pause).await?;
        self.homes.learn(keyspaces, &cut.home_keyspaces, began.elapsed());
        Ok((cut, map))
    }

    /// Releases a reader soon, together with others. If there are too many, its pins expire instead.
    fn release(self: &Arc<Self>, reader: CutId, groups: impl IntoIterator<Item = Participant>) {
        let mut ended = self.ended.lock();
        for group in groups {
            if ended.is_empty() {
                task::spawn(self.clone().send_releases());
            }
            let readers = ended.entry(group).or_default();
            if readers.len() < READERS_MAX {
                readers.push(reader);
            }
        }
    }

    async fn send_releases(self: Arc<Self>) {
        sleep(SNAPSHOT_INTERVAL).await;
        let ended = std::mem::take(&mut *self.ended.lock());
        debug_assert!(!ended.is_empty(), "only one task sends the releases");
        let releases = ended.into_iter().map(|(at, readers)| (at, CutOperation::Step(CutStep::Release { readers })));
        self.cutter.send_without_waiting(releases);
    }
}

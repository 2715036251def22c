//! Begins, keeps and ends the snapshots of clients.
//!
//! The clients that want the same keyspaces wait in one queue, and share its next cut. That cut begins after their
//! calls, so it has all writes that they know of. Each client becomes a *reader* with a random id of its own.
//! Whole reads have queues of their own. Their cuts pause only the owners of the slots that the waiting reads need.
//!
//! Routers do not coordinate. The groups limit the time of the pauses, and tell all routers when to pause next.

use super::homes::ExpectedHomes;
use super::{CutFailure, Cutter, Farewell, Reader, groups_of, slots_of};
use crate::dispatch::find_keyspace;
use crate::timers::{
    CUT_PAUSE_MAX, SNAPSHOT_PAUSE_MIN, SNAPSHOT_RELEASE_AFTER, SNAPSHOT_REST_MAX, SNAPSHOT_REST_MIN,
    SNAPSHOT_REST_PER_CUT,
};
use fulcrum_api::task;
use fulcrum_api::wire::v1;
use fulcrum_cluster::ClusterMap;
use fulcrum_os::entropy::random_u64;
use fulcrum_server::auth::Caller;
use fulcrum_two_phase::cut::CutError;
use fulcrum_types::cut::KEEP_EVERY;
use fulcrum_types::{
    Cut, CutId, CutOperation, CutPause, CutRetention, CutStep, Feature, KeyspaceId, Participant, RequestError, SlotSet,
    SnapshotToken,
};
use futures::future::{TryFutureExt, try_join};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::BitOr;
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
/// The result of one attempt to make a cut. Dropping it withdraws the request.
pub(crate) type PendingReader = oneshot::Receiver<Result<Reader, RequestError>>;

/// What the readers of one queue have in common.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Subject {
    keyspaces: Keyspaces,
    is_for_whole_reads: bool,
}

/// A future reader.
struct Waiter {
    reader: CutId,
    retention: CutRetention,
    /// The slots that it reads.
    slots: SlotSet,
    result: oneshot::Sender<Result<Reader, RequestError>>,
}

/// The snapshots that a router is about to begin or to end.
pub(crate) struct Snapshots {
    cutter: Cutter,
    homes: ExpectedHomes,
    /// Each queue has a task.
    queues: Mutex<BTreeMap<Subject, Vec<Waiter>>>,
    /// The readers that each group will release with one entry. A task runs unless this is empty.
    ended: Mutex<BTreeMap<(Participant, Farewell), Vec<CutId>>>,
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
        while let Ok(Ok(result)) = timeout_at(until, self.enqueue_client(caller, request)?).await {
            match result {
                Ok(mut reader) => {
                    reader.farewell = None;
                    let keep_every_ms = KEEP_EVERY.as_millis() as u32;
                    return Ok(v1::BeginSnapshotResponse { snapshot: reader.token.encode(), keep_every_ms });
                }
                Err(error @ RequestError::Unreachable { .. }) => last_error = error,
                Err(error) => return Err(error),
            }
        }
        Err(last_error)
    }

    /// Asks for a cut of these slots, for a whole read.
    pub(crate) fn begin_for_read(
        self: &Arc<Self>,
        keyspace: KeyspaceId,
        slots: SlotSet,
    ) -> Result<PendingReader, RequestError> {
        self.enqueue([keyspace].into(), CutId(random_u64()), CutRetention::WholeReads, slots)
    }

    /// Returns the reader of a whole read that a client continues. A forged token reaches no other keyspace.
    pub(crate) fn resume(self: &Arc<Self>, keyspace: KeyspaceId, token: SnapshotToken) -> Reader {
        let view = self.cutter.table.view();
        let groups = view.map.participants_of(keyspace).filter(|at| token.groups.contains_key(&at.group)).collect();
        Reader { snapshots: self.clone(), groups, token, farewell: None }
    }

    pub(super) fn cutter(&self) -> &Cutter {
        &self.cutter
    }

    /// Serves `Kv.KeepSnapshot`.
    pub(crate) async fn keep(&self, caller: &Caller, token: &[u8]) -> Result<(), RequestError> {
        let token = SnapshotToken::decode(token)?;
        self.cutter.keep(token.id, self.cutter.readable_groups(caller, token.groups.into_keys())?).await
    }

    /// Serves `Kv.EndSnapshot`.
    pub(crate) fn end(self: &Arc<Self>, caller: &Caller, token: &[u8]) -> Result<(), RequestError> {
        let token = SnapshotToken::decode(token)?;
        self.send_soon(Farewell::Release, token.id, self.cutter.readable_groups(caller, token.groups.into_keys())?);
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

    fn enqueue_client(
        self: &Arc<Self>,
        caller: &Caller,
        request: &v1::BeginSnapshotRequest,
    ) -> Result<PendingReader, RequestError> {
        let reader = CutId(random_u64()).with_token_id(caller.short_id());
        let retention = if request.keep_history { CutRetention::StateAndHistory } else { CutRetention::State };
        self.enqueue(self.find_keyspaces(&request.keyspaces)?, reader, retention, SlotSet::ALL)
    }

    fn enqueue(
        self: &Arc<Self>,
        keyspaces: Keyspaces,
        reader: CutId,
        retention: CutRetention,
        slots: SlotSet,
    ) -> Result<PendingReader, RequestError> {
        let subject = Subject { keyspaces, is_for_whole_reads: retention == CutRetention::WholeReads };
        let mut queues = self.queues.lock();
        // A flood of whole reads must not keep clients from their snapshots.
        let similar = || queues.keys().filter(|other| other.is_for_whole_reads == subject.is_for_whole_reads).count();
        if queues.get(&subject).map_or_else(|| similar() >= QUEUES_MAX, |queue| queue.len() >= READERS_MAX) {
            return Err(RequestError::Overloaded);
        }
        if !queues.contains_key(&subject) {
            task::spawn(self.clone().serve_queue(subject.clone()));
        }

        let (result, pending) = oneshot::channel();
        queues.entry(subject).or_default().push(Waiter { reader, retention, slots, result });
        Ok(pending)
    }

    /// Makes cuts while clients wait. A cut continues if they disconnect, so that no group stays paused.
    async fn serve_queue(self: Arc<Self>, subject: Subject) {
        let keyspaces = &subject.keyspaces;
        let mut home = None;
        let mut failed_slots = SlotSet::EMPTY;
        while let Some(slots) = self.wanted_slots(&subject, failed_slots) {
            let turn = self.await_turn(keyspaces, slots, home).await;
            if turn.is_ok() {
                home = None;
            }
            let waiters = self.take_waiters(&subject, slots);
            if waiters.is_empty() {
                continue;
            }
            let began = Instant::now();
            let result = async { self.cut(keyspaces, slots, turn?, &waiters).await }.await;
            let failed = result.as_ref().err().and_then(CutFailure::failed_group);
            failed_slots = failed.map_or(SlotSet::EMPTY, |at| slots_of(&self.cutter.table.view().map, at));

            // A failed group that the cut may not need must not prevent it. The readers retry without such groups.
            let has_failed = !matches!(result, Ok(_) | Err(CutFailure::Attempt(CutError::Resting { .. })));
            if has_failed && self.homes.forget(keyspaces) {
                let reason = format!("a group was not paused; {ADVICE}");
                for waiter in waiters {
                    drop(waiter.result.send(Err(RequestError::Unreachable { reason: reason.clone() })));
                }
                continue;
            }

            // A home group can be in another keyspace, so the next turns probe it until it responds.
            if let Err(CutFailure::Attempt(CutError::Resting { at } | CutError::Rejected { at, .. })) = &result
                && !keyspaces.contains(&at.keyspace)
            {
                home = Some(*at);
            }
            let rest = if result.is_ok() { SNAPSHOT_REST_PER_CUT * began.elapsed() } else { SNAPSHOT_REST_MAX };
            let advice = if subject.is_for_whole_reads { "see `fulcrum status`" } else { ADVICE };
            for waiter in waiters {
                let reader = result.as_ref().map(|(cut, map)| Reader {
                    snapshots: self.clone(),
                    groups: cut.points.keys().copied().collect(),
                    token: cut.token(waiter.reader, map.version()),
                    farewell: Some(Farewell::Release),
                });
                drop(waiter.result.send(reader.map_err(|failure| failure.clone().into_error(advice))));
            }
            sleep(rest.clamp(SNAPSHOT_REST_MIN, SNAPSHOT_REST_MAX)).await;
        }
    }

    /// Returns the slots that the waiting clients need. Those that can do without the slots of the group that
    /// has just failed go first. Removes the queue if no client waits.
    fn wanted_slots(&self, subject: &Subject, failed: SlotSet) -> Option<SlotSet> {
        let mut queues = self.queues.lock();
        let queue = queues.get_mut(subject).expect("only its own task removes a queue");
        queue.retain(|waiter| !waiter.result.is_closed());
        let wanted = queue.iter().map(|waiter| waiter.slots);
        let unaffected = wanted.clone().filter(|slots| (*slots & failed).is_empty());
        let slots = unaffected.reduce(SlotSet::bitor).or_else(|| wanted.reduce(SlotSet::bitor));
        if slots.is_none() {
            queues.remove(subject);
        }
        slots
    }

    /// Takes the clients that still wait, and that a cut of these slots serves.
    fn take_waiters(&self, subject: &Subject, slots: SlotSet) -> Vec<Waiter> {
        let mut queues = self.queues.lock();
        let queue = queues.get_mut(subject).expect("only its own task removes a queue");
        queue.extract_if(.., |waiter| waiter.slots.is_subset(&slots) && !waiter.result.is_closed()).collect()
    }

    /// Waits until the groups allow a pause, and returns its time limit. A short limit matters if this router dies.
    async fn await_turn(
        &self,
        keyspaces: &Keyspaces,
        slots: SlotSet,
        home: Option<Participant>,
    ) -> Result<Duration, CutFailure> {
        let mut probes = 0;
        loop {
            let map = self.cutter.table.view().map.clone();
            let home = home.filter(|at| !map.is_removed(at.group));
            let mut homes = self.expected_homes(&map, keyspaces);
            homes.extend(home);
            let sent = Instant::now();
            let waits = try_join(self.cutter.probe(owners_of(&map, keyspaces, slots)), self.probe_homes(homes)).await?;
            let wait = waits.0.max(waits.1);
            let took = sent.elapsed();
            probes += 1;

            // After a long wait, the responses would be outdated. Probe again shortly before its end.
            let margin = took + SNAPSHOT_REST_MAX;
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
                CutFailure::Silent { error, .. } => {
                    CutFailure::Silent { at, group: format!("group {}", at.group), error }
                }
                other => other,
            })
        };
        let waits = task::try_join_all(homes.into_iter().map(probe)).await?;
        Ok(waits.into_iter().max().unwrap_or_default())
    }

    async fn cut(
        &self,
        keyspaces: &Keyspaces,
        slots: SlotSet,
        duration: Duration,
        waiters: &[Waiter],
    ) -> Result<(Cut, Arc<ClusterMap>), CutFailure> {
        let readers = waiters.iter().map(|waiter| waiter.reader).collect();
        let retention = waiters.iter().map(|waiter| waiter.retention).max_by_key(|kept| kept.asks_for_history());
        let retention = retention.expect("a cut has a reader");
        let pause = CutPause { id: CutId(random_u64()), duration, readers, is_limited: true, retention };

        let map = self.cutter.table.view().map.clone();
        let homes = self.expected_homes(&map, keyspaces);
        let began = Instant::now();
        let (cut, map) = self.cutter.cut(map, |map| owners_of(map, keyspaces, slots), homes, pause).await?;
        self.homes.learn(keyspaces, &cut.home_keyspaces, began.elapsed());
        Ok((cut, map))
    }

    /// Tells the groups soon that a reader has ended, together with others. If there are too many, its pins expire.
    pub(super) fn send_soon(
        self: &Arc<Self>,
        farewell: Farewell,
        reader: CutId,
        groups: impl IntoIterator<Item = Participant>,
    ) {
        let mut ended = self.ended.lock();
        for group in groups {
            if ended.is_empty() {
                task::spawn(self.clone().send_farewells());
            }
            let readers = ended.entry((group, farewell)).or_default();
            if readers.len() < READERS_MAX {
                readers.push(reader);
            }
        }
    }

    async fn send_farewells(self: Arc<Self>) {
        sleep(SNAPSHOT_RELEASE_AFTER).await;
        let ended = std::mem::take(&mut *self.ended.lock());
        debug_assert!(!ended.is_empty(), "only one task sends the releases");
        let steps = ended.into_iter().map(|((at, farewell), readers)| match farewell {
            Farewell::Release => (at, CutOperation::Step(CutStep::Release { readers })),
            Farewell::Leave => (at, CutOperation::Step(CutStep::Leave { readers })),
        });
        self.cutter.send_without_waiting(steps);
    }
}

/// Returns the groups of these keyspaces that own one of the slots.
fn owners_of(map: &ClusterMap, keyspaces: &Keyspaces, slots: SlotSet) -> Vec<Participant> {
    let mut groups = groups_of(map, keyspaces);
    if slots != SlotSet::ALL {
        groups.retain(|at| !(slots_of(map, *at) & slots).is_empty());
    }
    groups
}

//! Makes the cuts for snapshots that pins alone cannot give, and keeps and ends all snapshots.
//!
//! The clients that want the same keyspaces and scope wait in one queue, and share its next cut. That cut begins after
//! their calls, so it has all writes that they know of. Each client becomes a *reader* with a random id of its own.
//! Whole reads and watches have queues of their own. Their cuts pause only the owners of the slots that they need.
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
use fulcrum_cluster::ClusterMap;
use fulcrum_os::entropy::random_u64;
use fulcrum_server::auth::Caller;
use fulcrum_two_phase::cut::CutError;
use fulcrum_two_phase::moment::Pinning;
use fulcrum_types::{
    ClusterVersion, Cut, CutId, CutOperation, CutPause, CutRetention, CutScope, CutStep, Feature, KeyRange, KeyspaceId,
    Participant, RequestError, SlotSet, SnapshotToken,
};
use futures::future::{TryFutureExt, try_join};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::BitOr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};

/// Maximum number of readers in one log entry, and thus in one queue.
const READERS_MAX: usize = 4_096;
/// Maximum number of queues. Each makes its own cuts.
const QUEUES_MAX: usize = 256;
/// From this number of queues on, further readers share the cuts of whole keyspaces.
const SCOPED_QUEUES_MAX: usize = 64;
/// Maximum number of probes before a cut.
const PROBES_MAX: u32 = 3;
/// A pause may last this many times as long as the probe, in addition to [`SNAPSHOT_PAUSE_MIN`].
const PAUSE_PER_PROBE: u32 = 6;

type Keyspaces = BTreeSet<KeyspaceId>;
/// The result of one attempt to make a cut. Dropping it withdraws the request.
pub(crate) type PendingReader = oneshot::Receiver<Result<Reader, RequestError>>;

/// What the readers of one queue have in common.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Subject {
    keyspaces: Keyspaces,
    scope: CutScope,
    readers: Readers,
}

/// The kind of readers in a queue.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Readers {
    Clients,
    WholeReads,
    /// They read no pin, and only learn the positions.
    Watches,
}

/// The snapshot that a reader needs.
#[derive(Clone)]
pub(crate) struct Wanted {
    pub(crate) keyspaces: Keyspaces,
    pub(crate) slots: SlotSet,
    pub(crate) scope: CutScope,
    pub(crate) retention: CutRetention,
    /// The short id of the caller's access token.
    pub(crate) token_id: u16,
}

impl Wanted {
    pub(super) fn new_reader(&self) -> CutId {
        CutId(random_u64()).with_token_id(self.token_id)
    }

    fn readers(&self) -> Readers {
        match self.retention {
            CutRetention::State | CutRetention::StateAndHistory => Readers::Clients,
            CutRetention::WholeReads => Readers::WholeReads,
            CutRetention::History => Readers::Watches,
        }
    }

    pub(crate) fn advice(&self) -> &'static str {
        self.readers().advice()
    }
}

impl Readers {
    fn advice(self) -> &'static str {
        if self == Self::Clients {
            "no snapshot was taken; try again, and see `fulcrum status`"
        } else {
            "see `fulcrum status`"
        }
    }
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

    /// Asks for a cut without pins, at which a watch of a range has whole transactions.
    pub(crate) fn begin_for_watch(
        self: &Arc<Self>,
        keyspace: KeyspaceId,
        slots: SlotSet,
        range: &KeyRange,
    ) -> Result<PendingReader, RequestError> {
        let scope = self.allowed(CutScope::around(range));
        self.enqueue(&Wanted {
            keyspaces: [keyspace].into(),
            slots,
            scope,
            retention: CutRetention::History,
            token_id: 0,
        })
    }

    /// Returns which replicas can pin without a pause. Scopes came with the same cluster version as replicated pins.
    pub(crate) fn pinning(&self) -> Pinning {
        let version = self.cutter.table.view().map.cluster_version;
        if version >= ClusterVersion::THIRD { Pinning::Replicated } else { Pinning::AtPrimaries }
    }

    /// Returns this scope if the cluster has scopes, and otherwise that of all keys.
    pub(crate) fn allowed(&self, scope: CutScope) -> CutScope {
        if self.pinning() == Pinning::Replicated { scope } else { CutScope::ALL }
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

    /// Returns the keyspaces that a client names for a snapshot.
    pub(crate) fn find_keyspaces(&self, names: &[String]) -> Result<Keyspaces, RequestError> {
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

    /// Asks for a cut. Its scope can be wider than the wanted one.
    pub(crate) fn enqueue(self: &Arc<Self>, wanted: &Wanted) -> Result<PendingReader, RequestError> {
        let readers = wanted.readers();
        let mut subject = Subject { keyspaces: wanted.keyspaces.clone(), scope: wanted.scope.clone(), readers };
        let mut queues = self.queues.lock();
        // A flood of whole reads must not keep clients from their snapshots.
        let similar = queues.keys().filter(|other| other.readers == readers).count();
        if similar >= SCOPED_QUEUES_MAX && !queues.contains_key(&subject) {
            subject.scope = CutScope::ALL;
        }
        match queues.get(&subject) {
            // The limit of watches bounds their queues.
            Some(queue) if queue.len() < READERS_MAX || readers == Readers::Watches => {}
            None if similar < QUEUES_MAX => drop(task::spawn(self.clone().serve_queue(subject.clone()))),
            _ => return Err(RequestError::Overloaded),
        }

        let (result, pending) = oneshot::channel();
        let waiter = Waiter { reader: wanted.new_reader(), retention: wanted.retention, slots: wanted.slots, result };
        queues.entry(subject).or_default().push(waiter);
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
            let result = async { self.cut(&subject, slots, turn?, &waiters).await }.await;
            let failed = result.as_ref().err().and_then(CutFailure::failed_group);
            failed_slots = failed.map_or(SlotSet::EMPTY, |at| slots_of(&self.cutter.table.view().map, at));

            // A failed group that the cut may not need must not prevent it. The readers retry without such groups.
            let has_failed = !matches!(result, Ok(_) | Err(CutFailure::Attempt(CutError::Resting { .. })));
            if has_failed && self.homes.forget(keyspaces) {
                let reason = format!("a group was not paused; {}", subject.readers.advice());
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
            let advice = subject.readers.advice();
            for waiter in waiters {
                let reader = result.as_ref().map(|(cut, map)| Reader {
                    snapshots: self.clone(),
                    groups: cut.points.keys().copied().collect(),
                    token: cut.token(waiter.reader, map.version()),
                    farewell: (subject.readers != Readers::Watches).then_some(Farewell::Release),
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
        Subject { keyspaces, scope, readers }: &Subject,
        slots: SlotSet,
        duration: Duration,
        waiters: &[Waiter],
    ) -> Result<(Cut, Arc<ClusterMap>), CutFailure> {
        let listed = if *readers == Readers::Watches { &waiters[..1] } else { waiters };
        let readers = listed.iter().map(|waiter| waiter.reader).collect();
        let retention = waiters.iter().map(|waiter| waiter.retention).max_by_key(|kept| kept.asks_for_history());
        let retention = retention.expect("a cut has a reader");
        let pause = CutPause { id: CutId(random_u64()), duration, readers, is_limited: true, retention };

        let map = self.cutter.table.view().map.clone();
        let homes = self.expected_homes(&map, keyspaces);
        let began = Instant::now();
        let (cut, map) =
            self.cutter.cut(map, |map| owners_of(map, keyspaces, slots), homes, pause, scope.clone()).await?;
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
pub(super) fn owners_of(map: &ClusterMap, keyspaces: &Keyspaces, slots: SlotSet) -> Vec<Participant> {
    let mut groups = groups_of(map, keyspaces);
    if slots != SlotSet::ALL {
        groups.retain(|at| !(slots_of(map, *at) & slots).is_empty());
    }
    groups
}

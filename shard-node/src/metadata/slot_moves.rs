//! Runs the drivers of slot moves.
//!
//! A node drives a keyspace's move while its routing table names it as the primary of the source. The table can be
//! outdated, so two nodes may drive the same move for a short time. The protocol tolerates that. It also tolerates that
//! a driver stops at any point, so the node simply drops a driver that it no longer needs.
//! [`RoutingView::driver_of`](fulcrum_server::routing::RoutingView::driver_of) names the node for a leaderless source.

use crate::telemetry::metrics::MoveMetrics;
use fulcrum_cluster::Keyspace;
use fulcrum_metadata::ClusterStore;
use fulcrum_os::Clock;
use fulcrum_os::entropy::random_u64;
use fulcrum_replication::slot_move::{CALL_TIMEOUT, Driver, Effect, Input, Progress, Settings};
use fulcrum_server::routing::{GroupCall, GroupClient, RoutingTable};
use fulcrum_types::{
    Answer, KeyspaceId, MoveAssignment, MoveChange, MoveId, MoveOperation, NodeId, Operation, Participant,
    RequestError, SlotMove,
};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

/// A move that makes no progress for this long is logged, and logged again at this interval.
const LOG_WAITING_EVERY: Duration = Duration::from_secs(5);

/// What the drivers on this node have done for one scale.
#[derive(Clone, Debug, Default)]
pub(crate) struct ScaleProgress {
    /// Id of the scale's first move.
    pub(crate) first_move: MoveId,
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
    /// The pause of each batch. A scale has at most one batch per slot.
    pub(crate) pauses: Vec<Duration>,
    /// The move that this node drives now, and the progress of its driver.
    pub(crate) driver: Option<(MoveId, Progress)>,
}

/// The progress of the last scale of each keyspace, for status requests.
#[derive(Debug, Default)]
pub(crate) struct ScaleReports(Mutex<BTreeMap<KeyspaceId, ScaleProgress>>);

impl ScaleReports {
    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeMap<KeyspaceId, ScaleProgress>> {
        self.0.lock()
    }
}

/// Starts and stops the drivers of this node.
pub(crate) struct MoveRunner {
    pub(crate) node: NodeId,
    pub(crate) table: Arc<RoutingTable>,
    pub(crate) groups: Arc<dyn GroupClient>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) reports: Arc<ScaleReports>,
    pub(crate) metrics: MoveMetrics,
    /// Upper limit for [`Settings::burst_bytes`].
    pub(crate) burst_bytes: u32,
}

/// A driver that runs in its own task.
struct RunningDriver {
    id: MoveId,
    keyspace: String,
    task: AbortOnDropHandle<()>,
}

impl MoveRunner {
    /// Waits until the metadata store is open, then follows the routing table until the node stops.
    pub(crate) async fn run(self, mut store: watch::Receiver<Option<ClusterStore>>) {
        let Some(store) = store.wait_for(Option::is_some).await.ok().and_then(|open| open.clone()) else {
            return;
        };
        let runner = Arc::new(self);
        let mut changes = runner.table.changes();
        let mut drivers = BTreeMap::new();
        loop {
            runner.update(&store, &mut drivers);
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Makes `drivers` match the routing table.
    fn update(self: &Arc<Self>, store: &ClusterStore, drivers: &mut BTreeMap<KeyspaceId, RunningDriver>) {
        let view = self.table.view();
        let leads = |id: KeyspaceId| view.map.keyspace(id).and_then(|found| view.driver_of(found)) == Some(self.node);
        drivers.retain(|keyspace, driver| {
            let assignment = view.map.keyspace(*keyspace).and_then(|found| found.assignment());
            let reason = match assignment.filter(|found| found.record.id == driver.id) {
                Some(_) if leads(*keyspace) && !driver.task.is_finished() => return true,
                Some(_) => "the source has another primary",
                None => "the move has ended",
            };
            let last = self.reports.lock().get_mut(keyspace).and_then(|at| at.driver.take());
            let Progress { keys, bytes, .. } = last.unwrap_or_default().1;
            let (keyspace, id) = (&driver.keyspace, driver.id);
            tracing::info!(keyspace, %id, keys, bytes, reason, "stopped driving a slot move");
            false
        });
        for keyspace in view.map.keyspaces().values() {
            if !drivers.contains_key(&keyspace.id)
                && let Some(assignment) = keyspace.assignment().filter(|_| leads(keyspace.id))
            {
                drivers.insert(keyspace.id, self.start(store, keyspace, assignment));
            }
        }
        let mut reports = self.reports.lock();
        reports.retain(|keyspace, _| view.map.keyspace(*keyspace).is_some());
        self.show_drivers(&reports);
    }

    fn start(self: &Arc<Self>, store: &ClusterStore, keyspace: &Keyspace, assignment: MoveAssignment) -> RunningDriver {
        let SlotMove { id, from, to, .. } = assignment.record;
        let slots = assignment.record.remaining.len();
        tracing::info!(keyspace = keyspace.name, %id, %from, %to, slots, "started driving a slot move");
        let first_move = keyspace.scaling.running().map_or(id, |scale| scale.first_move);
        let mut reports = self.reports.lock();
        let report = reports.entry(keyspace.id).or_default();
        if report.first_move != first_move {
            *report = ScaleProgress { first_move, ..ScaleProgress::default() };
        }
        report.driver = Some((id, Progress::default()));
        let mut settings = Settings::for_move(&assignment);
        let page_bytes = settings.burst_bytes / settings.burst_pages;
        settings.burst_bytes = settings.burst_bytes.min(self.burst_bytes);
        settings.burst_pages = settings.burst_bytes.div_ceil(page_bytes);
        let task = DriverTask {
            runner: self.clone(),
            store: store.clone(),
            keyspace: keyspace.id,
            id,
            driver: Driver::new(random_u64().max(1), assignment, settings),
            logged: Duration::ZERO,
        };
        RunningDriver { id, keyspace: keyspace.name.clone(), task: AbortOnDropHandle::new(tokio::spawn(task.run())) }
    }

    fn show_drivers(&self, reports: &BTreeMap<KeyspaceId, ScaleProgress>) {
        let drivers = reports.values().filter_map(|report| report.driver.as_ref());
        self.metrics.show_drivers(drivers.map(|(_, progress)| progress));
    }
}

/// Runs the effects of one driver.
struct DriverTask {
    runner: Arc<MoveRunner>,
    store: ClusterStore,
    keyspace: KeyspaceId,
    id: MoveId,
    driver: Driver,
    /// For how long the move had been waiting when that was last logged.
    logged: Duration,
}

impl DriverTask {
    async fn run(mut self) {
        let mut input = Input::Wake;
        loop {
            let map = self.runner.table.view().map.clone();
            if let Some(assignment) = map.keyspace(self.keyspace).and_then(|found| found.assignment()) {
                self.driver.observe(&assignment);
            }
            let now = self.runner.clock.now().mono;
            let effect = self.driver.step(now, input);
            self.report();
            self.log_waiting();
            input = match effect {
                Effect::Call { to: group, operation } => {
                    let keyspace = self.keyspace;
                    self.call(Participant { keyspace, group }, operation).await
                }
                Effect::Send { to, operation } => self.send(Participant::new(self.keyspace, to), operation),
                Effect::Store { round, change } => self.store(round, &change).await,
                Effect::Sleep(time) => {
                    tokio::time::sleep(time).await;
                    Input::Wake
                }
                Effect::Done => return,
            };
        }
    }

    fn send(&self, to: Participant, operation: MoveOperation) -> Input {
        let operation = Operation::Move(Box::new(operation));
        let call = GroupCall { to, operation, deadline: CALL_TIMEOUT, trace: None };
        self.runner.groups.clone().submit(call, Box::new(drop));
        Input::Wake
    }

    async fn call(&self, to: Participant, operation: MoveOperation) -> Input {
        let operation = Operation::Move(Box::new(operation));
        let answered = self.runner.groups.ask(to, operation, CALL_TIMEOUT).await;
        Input::Answered(answered.and_then(|answered| match answered.answer {
            Answer::Move(answer) => Ok(*answer),
            _ => Err(RequestError::Unknown {
                reason: format!("internal error: unexpected response type from group {}", to.group),
            }),
        }))
    }

    /// Changes the record of the move. Installs the resulting map at once, because the next call depends on it.
    async fn store(&self, round: u64, change: &MoveChange) -> Input {
        let known = self.runner.table.view().map.clone();
        let stored = self.store.change_move(&known, self.keyspace, self.id, round, change);
        let map = match tokio::time::timeout(CALL_TIMEOUT, stored).await {
            Ok(Ok(map)) => map,
            Ok(Err(error)) => {
                tracing::debug!(id = %self.id, %error, "cannot change the record of a slot move; retrying");
                return Input::StoreFailed;
            }
            Err(_) => return Input::StoreFailed,
        };
        let assignment = map.keyspace(self.keyspace).and_then(|found| found.assignment());
        let assignment = assignment.filter(|found| found.record.id == self.id);
        if let (MoveChange::Decide(seal), Some(found)) = (change, &assignment)
            && found.record.decided == Some(**seal)
        {
            self.runner.metrics.moved(seal.slots.len());
        }
        self.runner.table.set_map(map);
        Input::Stored(assignment)
    }

    /// Adds the progress since the last step to the node's report and metrics.
    fn report(&mut self) {
        let (pauses, progress) = (self.driver.take_pauses(), self.driver.progress());
        let mut reports = self.runner.reports.lock();
        let Some(report) = reports.get_mut(&self.keyspace) else {
            return;
        };
        let Some((_, reported)) = report.driver.as_mut().filter(|(id, _)| *id == self.id) else {
            return;
        };
        let keys = progress.keys.saturating_sub(reported.keys);
        let bytes = progress.bytes.saturating_sub(reported.bytes);
        reported.clone_from(progress);
        self.runner.metrics.count(keys, bytes, &pauses);
        report.keys += keys;
        report.bytes += bytes;
        report.pauses.extend(pauses);
        self.runner.show_drivers(&reports);
    }

    fn log_waiting(&mut self) {
        let progress = self.driver.progress();
        let Some(reason) = &progress.waiting else {
            self.logged = Duration::ZERO;
            return;
        };
        if progress.waiting_for >= self.logged + LOG_WAITING_EVERY {
            self.logged = progress.waiting_for;
            let (keyspace, id, seconds) = (self.keyspace, self.id, self.logged.as_secs());
            tracing::warn!(%keyspace, %id, reason, seconds, "a slot move is waiting; retrying (see `fulcrum move list`)");
        }
    }
}

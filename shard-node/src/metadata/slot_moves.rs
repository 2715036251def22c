//! Runs the drivers of slot moves.
//!
//! A *scale* changes the number of groups of a keyspace. It consists of *moves*, each of which transfers slots from a
//! source group to a destination, in batches. A [`Driver`] is the pure state machine of one move. [`MoveRunner`] starts
//! and stops the drivers, and a [`DriverTask`] makes the calls that its driver requests.
//!
//! A node drives a keyspace's move while its routing table names it as the primary of the source. The table can be
//! outdated, so two nodes may drive the same move for a short time. The protocol tolerates that. It also tolerates that
//! a driver stops at any point, so the node simply drops a driver that it no longer needs.
//! [`RoutingView::driver_of`](fulcrum_server::routing::RoutingView::driver_of) names the node for a leaderless source.

use super::when_open;
use crate::telemetry::metrics::MoveMetrics;
use fulcrum_cluster::Keyspace;
use fulcrum_metadata::ClusterStore;
use fulcrum_os::Clock;
use fulcrum_os::entropy::random_u64;
use fulcrum_replication::slot_move::{CALL_TIMEOUT, Driver, Effect, Input, Progress, Settings};
use fulcrum_server::routing::{GroupCall, GroupClient, RoutingTable, RoutingView};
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
    /// How long each batch was unavailable. A scale has at most one batch per slot.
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
        let Some(store) = when_open(&mut store).await else {
            return;
        };

        let runner = Arc::new(self);
        let mut changes = runner.table.changes();
        let mut drivers = BTreeMap::new();
        loop {
            runner.reconcile_drivers(&store, &mut drivers);
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Makes `drivers` match the routing table.
    fn reconcile_drivers(self: &Arc<Self>, store: &ClusterStore, drivers: &mut BTreeMap<KeyspaceId, RunningDriver>) {
        let view = self.table.view();

        // Dropping a driver aborts its task.
        for (id, driver) in std::mem::take(drivers) {
            match self.reason_to_stop(&view, id, &driver) {
                Some(reason) => self.report_stop(id, &driver, reason),
                None => {
                    drivers.insert(id, driver);
                }
            }
        }

        // Start a driver for each move that this node must drive and does not drive yet.
        for keyspace in view.map.keyspaces().values() {
            if !drivers.contains_key(&keyspace.id)
                && let Some(assignment) = keyspace.assignment()
                && view.driver_of(keyspace) == Some(self.node)
            {
                drivers.insert(keyspace.id, self.start(store, keyspace, assignment));
            }
        }

        // Forget the reports of dropped keyspaces.
        let mut reports = self.reports.lock();
        reports.retain(|keyspace, _| view.map.keyspace(*keyspace).is_some());
        self.set_driver_gauges(&reports);
    }

    /// Returns why this node no longer needs a driver, or `None` if it still does.
    fn reason_to_stop(&self, view: &RoutingView, keyspace: KeyspaceId, driver: &RunningDriver) -> Option<&'static str> {
        let has_move =
            |keyspace: &Keyspace| keyspace.assignment().is_some_and(|current| current.record.id == driver.id);
        let Some(keyspace) = view.map.keyspace(keyspace).filter(|keyspace| has_move(keyspace)) else {
            return Some("the move has ended");
        };
        if view.driver_of(keyspace) != Some(self.node) || driver.task.is_finished() {
            return Some("the source has another primary");
        }
        None
    }

    /// Removes a driver from the report of its scale, and logs what it has copied.
    fn report_stop(&self, keyspace: KeyspaceId, driver: &RunningDriver, reason: &str) {
        let last_report = match self.reports.lock().get_mut(&keyspace) {
            Some(scale) => scale.driver.take(),
            None => None,
        };
        let (_, Progress { keys, bytes, .. }) = last_report.unwrap_or_default();
        tracing::info!(keyspace = driver.keyspace, id = %driver.id, keys, bytes, reason, "stopped driving a slot move");
    }

    /// Starts the driver of a move in its own task.
    fn start(self: &Arc<Self>, store: &ClusterStore, keyspace: &Keyspace, assignment: MoveAssignment) -> RunningDriver {
        let SlotMove { id, from, to, .. } = assignment.record;
        let slots = assignment.record.remaining.len();
        tracing::info!(keyspace = keyspace.name, %id, %from, %to, slots, "started driving a slot move");

        // The moves of one scale share a report.
        let first_move = keyspace.scaling.running().map_or(id, |scale| scale.first_move);
        let mut reports = self.reports.lock();
        let report = reports.entry(keyspace.id).or_default();
        if report.first_move != first_move {
            *report = ScaleProgress { first_move, ..ScaleProgress::default() };
        }
        report.driver = Some((id, Progress::default()));

        // A driver's id is random and not 0.
        let settings = self.driver_settings(&assignment);
        let task = DriverTask {
            runner: self.clone(),
            store: store.clone(),
            keyspace: keyspace.id,
            id,
            driver: Driver::new(random_u64().max(1), assignment, settings),
            logged_wait: Duration::ZERO,
        };
        RunningDriver { id, keyspace: keyspace.name.clone(), task: AbortOnDropHandle::new(tokio::spawn(task.run())) }
    }

    /// Returns the settings of a driver. A node with little memory has fewer pages in flight, of the same size.
    fn driver_settings(&self, assignment: &MoveAssignment) -> Settings {
        let mut settings = Settings::for_move(assignment);
        let page_bytes = settings.burst_bytes / settings.burst_pages;
        settings.burst_bytes = settings.burst_bytes.min(self.burst_bytes);
        settings.burst_pages = settings.burst_bytes.div_ceil(page_bytes);
        settings
    }

    fn set_driver_gauges(&self, reports: &BTreeMap<KeyspaceId, ScaleProgress>) {
        let drivers = reports.values().filter_map(|report| report.driver.as_ref());
        self.metrics.set_driver_gauges(drivers.map(|(_, progress)| progress));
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
    logged_wait: Duration,
}

impl DriverTask {
    /// Steps the driver and runs its effects, one at a time, until the move is over.
    async fn run(mut self) {
        let mut input = Input::Wake;
        loop {
            // A newer cluster map can show a change by another driver, or a cancel.
            let map = self.runner.table.view().map.clone();
            if let Some(assignment) = map.keyspace(self.keyspace).and_then(|keyspace| keyspace.assignment()) {
                self.driver.observe(&assignment);
            }

            let now = self.runner.clock.now().mono;
            let effect = self.driver.step(now, input);
            self.publish_progress();
            self.log_waiting();

            // The result of each effect is the next input.
            input = match effect {
                Effect::Call { to, operation } => self.call(Participant::new(self.keyspace, to), operation).await,
                Effect::Send { to, operation } => self.send(Participant::new(self.keyspace, to), operation),
                Effect::Store { round, change } => self.store_change(round, &change).await,
                Effect::Sleep(time) => {
                    tokio::time::sleep(time).await;
                    Input::Wake
                }
                Effect::Done => return,
            };
        }
    }

    /// Sends a request whose response the driver does not need.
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
    async fn store_change(&self, round: u64, change: &MoveChange) -> Input {
        let known_map = self.runner.table.view().map.clone();
        let stored = self.store.change_move(&known_map, self.keyspace, self.id, round, change);
        let map = match tokio::time::timeout(CALL_TIMEOUT, stored).await {
            Ok(Ok(map)) => map,
            Ok(Err(error)) => {
                tracing::debug!(id = %self.id, %error, "cannot change the record of a slot move; retrying");
                return Input::StoreFailed;
            }
            Err(_) => return Input::StoreFailed,
        };

        let assignment = map.keyspace(self.keyspace).and_then(|keyspace| keyspace.assignment());
        let assignment = assignment.filter(|current| current.record.id == self.id);

        // The slots of a batch count as moved once the map has recorded the decision for that batch.
        if let (MoveChange::Decide(seal), Some(current)) = (change, &assignment)
            && current.record.decided == Some(**seal)
        {
            self.runner.metrics.count_slots(seal.slots.len());
        }

        self.runner.table.set_map(map);
        Input::Stored(assignment)
    }

    /// Adds the progress since the last step to the node's report and metrics.
    fn publish_progress(&mut self) {
        let pauses = self.driver.take_pauses();
        let progress = self.driver.progress();
        let mut reports = self.runner.reports.lock();

        // A driver that the runner has stopped reports nothing more.
        let Some(report) = reports.get_mut(&self.keyspace) else {
            return;
        };
        let Some((_, reported)) = report.driver.as_mut().filter(|(id, _)| *id == self.id) else {
            return;
        };

        // The driver reports totals. The metrics and the scale's report need the increase.
        let keys = progress.keys.saturating_sub(reported.keys);
        let bytes = progress.bytes.saturating_sub(reported.bytes);
        reported.clone_from(progress);
        self.runner.metrics.count_progress(keys, bytes, &pauses);

        report.keys += keys;
        report.bytes += bytes;
        report.pauses.extend(pauses);
        self.runner.set_driver_gauges(&reports);
    }

    /// Warns at intervals while the move makes no progress.
    fn log_waiting(&mut self) {
        let progress = self.driver.progress();
        let Some(reason) = &progress.waiting else {
            self.logged_wait = Duration::ZERO;
            return;
        };
        if progress.waiting_for >= self.logged_wait + LOG_WAITING_EVERY {
            self.logged_wait = progress.waiting_for;
            let keyspace = self.keyspace;
            let id = self.id;
            let seconds = self.logged_wait.as_secs();
            tracing::warn!(%keyspace, %id, reason, seconds, "a slot move is waiting; retrying (see `fulcrum move list`)");
        }
    }
}

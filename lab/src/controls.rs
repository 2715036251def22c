//! The lab's extension of the console: its page, the routes below `lab/`, and the value `lab` in the page's state.
//!
//! `access` decides whether a request may use a control, `request` decodes it, and `routes` executes it. A scenario or
//! the trade-off measurement runs in the background. It excludes the faults meanwhile, which would change its result.

mod access;
mod assets;
mod request;
mod routes;
#[cfg(test)]
mod tests;

use crate::lab::{Lab, LabError, require_loopback};
use crate::local_cluster::Zone;
use crate::mutex::lock;
use crate::scenarios::{self, Report};
use crate::tradeoff;
use access::LabKey;
use axum::http::StatusCode;
use fulcrum_client::Certificate;
use fulcrum_console::assets::Asset;
use fulcrum_console::reply::HttpError;
use fulcrum_console::{Console, ConsoleOptions, Extension, RunningConsole};
use fulcrum_os::{Clock, SystemClock};
use serde::Serialize;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{OwnedRwLockWriteGuard, RwLock, RwLockReadGuard};
use tokio_util::task::AbortOnDropHandle;

/// Interval between two updates of the page.
const UPDATE_EVERY: Duration = Duration::from_millis(250);
/// The zone of all primaries, so that the table of costs compares modes and not distances. The workload is in another
/// zone, so that the table also shows what a read at the primary costs.
const PRIMARY_ZONE: Zone = Zone::B;
/// The size of the cluster on which the trade-off is measured.
const TRADEOFF_NODES: u64 = 3;

/// The console of a lab, with controls. It stops when dropped.
pub struct LabPage {
    console: RunningConsole,
    key: LabKey,
}

impl LabPage {
    /// Serves the page of `lab` on a loopback address, with a new key. Moves all primaries to zone b first.
    ///
    /// # Errors
    /// The address is not a free loopback address, or the cluster is not healthy.
    pub async fn start(lab: &Lab, listen: SocketAddr) -> Result<Self, LabError> {
        require_loopback(listen)?;
        lab.move_primaries_to(PRIMARY_ZONE).await?;

        let key = LabKey::random()?;
        let options = ConsoleOptions {
            interval: UPDATE_EVERY,
            extension: Some(Arc::new(Controls::new(lab.clone(), key.clone()))),
            ..ConsoleOptions::new(listen)
        };
        let console = Console::start(lab.cluster().await?.router(), options).await?;
        Ok(Self { console, key })
    }

    /// The address of the page. The key is in its fragment, which browsers never send to a server.
    #[must_use]
    pub fn url(&self) -> String {
        format!("{}#key={}", self.console.url(), self.key.text())
    }
}

impl From<LabError> for HttpError {
    fn from(error: LabError) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "CONTROL_FAILED", error.0)
    }
}

/// The progress or the result of the last scenario.
#[derive(Serialize)]
struct ScenarioRun {
    began_ms: u64,
    #[serde(flatten)]
    report: Report,
}

/// The progress or the result of the last trade-off measurement.
#[derive(Serialize)]
struct TradeoffRun {
    running: bool,
    steps: u64,
    steps_done: u64,
    error: Option<String>,
    table: Option<Value>,
}

/// The progress or the result of the last return of the replicas and primaries to their zones.
#[derive(Default, Serialize)]
struct PrimaryReturn {
    running: bool,
    error: Option<String>,
}

/// The state of the routes. Clones share it.
#[derive(Clone)]
struct Controls {
    lab: Lab,
    key: LabKey,
    /// The lab's runtime. Controls run on it, so that they finish even if the browser disconnects.
    runtime: Handle,
    /// A scenario or a measurement holds this lock exclusively. Every fault control holds it shared.
    activity: Arc<RwLock<()>>,
    scenario: Arc<Mutex<Option<ScenarioRun>>>,
    tradeoff: Arc<Mutex<Option<TradeoffRun>>>,
    primary_return: Arc<Mutex<PrimaryReturn>>,
    /// The task that moves the primaries back after the faults were healed.
    primary_return_task: Arc<Mutex<Option<AbortOnDropHandle<()>>>>,
}

impl Extension for Controls {
    fn state(&self) -> Value {
        let mut state = self.lab.faults_json();
        state["clients"] = json!(self.lab.load());
        state["scenarios"] = json!(scenarios::all());
        state["recording"] = self.lab.recorder().summary();
        state["run"] = json!(*lock(&self.scenario));
        state["tradeoff"] = json!(*lock(&self.tradeoff));
        state["primary_return"] = json!(*lock(&self.primary_return));
        state
    }

    fn assets(&self) -> &'static [Asset] {
        assets::ASSETS
    }

    fn routes(&self) -> axum::Router {
        routes::all(self.clone())
    }
}

impl Controls {
    fn new(lab: Lab, key: LabKey) -> Self {
        Self {
            lab,
            key,
            runtime: Handle::current(),
            activity: Arc::default(),
            scenario: Arc::default(),
            tradeoff: Arc::default(),
            primary_return: Arc::default(),
            primary_return_task: Arc::default(),
        }
    }

    /// Returns the permission to change a fault.
    fn shared(&self) -> Result<RwLockReadGuard<'_, ()>, HttpError> {
        self.activity.try_read().map_err(|_| busy())
    }

    /// Returns the permission to run a scenario or a measurement.
    fn exclusive(&self) -> Result<OwnedRwLockWriteGuard<()>, HttpError> {
        self.activity.clone().try_write_owned().map_err(|_| busy())
    }

    /// Plays a scenario, and publishes its progress for the page.
    async fn play(&self, scenario: &'static scenarios::Scenario, exclusive: OwnedRwLockWriteGuard<()>) {
        // A scenario chooses its own primaries.
        *lock(&self.primary_return_task) = None;
        *lock(&self.primary_return) = PrimaryReturn::default();
        // The warning about earlier losses must not stand above this scenario. A failure only leaves it on the page.
        let _ = self.dismiss_losses(|_| true).await;

        let began_ms = SystemClock.now().wall_ms;
        // The page enables its controls when it sees an outcome, so the outcome is published after the lock is free.
        let observer = |report: &Report| {
            if report.outcome.is_none() {
                let report = report.clone();
                *lock(&self.scenario) = Some(ScenarioRun { began_ms, report });
            }
        };
        let report = scenario.play(&self.lab, observer).await;
        return_primaries(self.lab.clone(), self.primary_return.clone()).await;

        // Free the controls and publish the outcome under one lock, so that the next run cannot publish in between.
        let mut published = lock(&self.scenario);
        drop(exclusive);
        *published = Some(ScenarioRun { began_ms, report });
    }

    /// Dismisses the lost writes of the certificates that `is_selected` accepts. The certificates stay.
    async fn dismiss_losses(&self, is_selected: impl Fn(&Certificate) -> bool) -> Result<(), fulcrum_client::Error> {
        let admin = self.lab.client().admin();
        for certificate in admin.failover_report(None, false).await?.certificates {
            if certificate.acknowledged_lost > 0 && !certificate.closed && is_selected(&certificate) {
                admin.close_losses(certificate.group, vec![certificate.loss_id]).await?;
            }
        }
        Ok(())
    }

    /// Measures the matrix on a second cluster. The workload of the page pauses, so that it does not add latency.
    async fn measure(&self, exclusive: OwnedRwLockWriteGuard<()>) {
        // Publish the progress for the page.
        *lock(&self.tradeoff) =
            Some(TradeoffRun { running: true, steps: tradeoff::STEPS, steps_done: 0, error: None, table: None });
        let progress = |steps_done| {
            if let Some(run) = &mut *lock(&self.tradeoff) {
                run.steps_done = steps_done;
            }
        };

        // The workload resumes even if the measurement fails.
        let clients = self.lab.load();
        self.lab.set_load(0);
        let measured = async {
            let lab = tradeoff::start_lab(TRADEOFF_NODES).await?;
            let matrix = tradeoff::measure(&lab, tradeoff::DEFAULT_DURATION, progress).await;
            lab.stop().await;
            matrix
        };
        let table = measured.await.map(|matrix| json!(matrix.table()));
        self.lab.set_load(clients);

        // As in `play`, free the controls and publish the result under one lock.
        if let Some(run) = &mut *lock(&self.tradeoff) {
            drop(exclusive);
            run.running = false;
            run.error = table.as_ref().err().map(ToString::to_string);
            run.table = table.ok();
        }
    }
}

/// Undoes the rebuilds and the failovers. A new fault can prevent that, and the table of costs then shows the reason.
async fn return_primaries(lab: Lab, progress: Arc<Mutex<PrimaryReturn>>) {
    *lock(&progress) = PrimaryReturn { running: true, error: None };
    let spread = lab.spread_replicas().await;
    let moved = lab.move_primaries_to(PRIMARY_ZONE).await;
    *lock(&progress) = PrimaryReturn { running: false, error: spread.and(moved).err().map(|error| error.0) };
}

fn busy() -> HttpError {
    let message = "a scenario, a measurement or another control is running; nothing was changed; wait until it ends";
    HttpError::new(StatusCode::CONFLICT, "BUSY", message)
}

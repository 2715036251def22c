//! The lab's extension of the console: the routes below `lab/`, and the value `lab` in the page's state.
//!
//! `access` decides whether a request may use a control, and `request` decodes it. This module executes it. A scenario
//! or the trade-off measurement excludes the other controls while it runs, because they would change its result.

mod access;
mod request;
#[cfg(test)]
mod tests;

use crate::lab::{Lab, LabError, require_loopback};
use crate::local_cluster::{Zone, ZoneFault};
use crate::lock;
use crate::ring::Ring;
use crate::scenarios::{self, Report};
use crate::tradeoff;
use access::LabKey;
use bytes::Bytes;
use fulcrum_api::{Clock, SystemClock};
use fulcrum_cluster::ClusterMap;
use fulcrum_router::console::{Console, ConsoleOptions, Extension, RunningConsole, reply};
use http::{Request, Response, StatusCode};
use request::{Control, NodeAction, RingBody};
use serde::Serialize;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{OwnedRwLockWriteGuard, RwLock};
use tokio_util::task::AbortOnDropHandle;

/// Interval between two updates of the page.
const UPDATE_EVERY: Duration = Duration::from_millis(250);
/// The zone of all primaries, so that the table of costs compares modes and not distances. The workload is in another
/// zone, so that the table also shows what a read at the primary costs.
const PRIMARY_ZONE: Zone = Zone::B;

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

/// Why a control was not executed.
#[derive(Debug)]
struct Rejection {
    status: StatusCode,
    code: &'static str,
    message: String,
}

impl Rejection {
    fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { status, code, message }
    }
}

impl From<LabError> for Rejection {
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
    /// The task that moves the primaries back after the faults were healed.
    returning: Arc<Mutex<Option<AbortOnDropHandle<()>>>>,
}

#[async_trait::async_trait]
impl Extension for Controls {
    fn state(&self) -> Value {
        let mut state = self.lab.faults_json();
        state["clients"] = json!(self.lab.load());
        state["scenarios"] = json!(scenarios::all());
        state["recording"] = self.lab.recorder().summary();
        state["run"] = json!(*lock(&self.scenario));
        state["tradeoff"] = json!(*lock(&self.tradeoff));
        state
    }

    async fn handle(&self, request: Request<Bytes>) -> Response<Bytes> {
        match self.respond(&request).await {
            Ok(body) => reply::json(StatusCode::OK, &body),
            Err(rejection) => reply::error(rejection.status, rejection.code, &rejection.message),
        }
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
            returning: Arc::default(),
        }
    }

    async fn respond(&self, request: &Request<Bytes>) -> Result<Value, Rejection> {
        self.key.check(request)?;
        let control = Control::decode(request.uri().path(), request.body(), &self.lab.nodes())?;
        let executed = self.runtime.spawn(self.clone().execute(control)).await;
        executed.map_err(|error| LabError(format!("the control may have been applied: {error}")))?
    }

    async fn execute(self, control: Control) -> Result<Value, Rejection> {
        let lab = &self.lab;
        let _shared = match control {
            Control::Write(_) | Control::Events(_) | Control::Ring(_) | Control::Scenario(_) | Control::Tradeoff => {
                None
            }
            _ => Some(self.activity.try_read().map_err(|_| busy())?),
        };
        match control {
            Control::Node(node, NodeAction::Kill) => lab.kill(node).await,
            Control::Node(node, NodeAction::Pause) => lab.pause(node),
            Control::Node(node, NodeAction::Restart) => lab.restart(node).await?,
            Control::Node(node, NodeAction::Isolate) => lab.isolate(node),
            Control::Clock(node, seconds) => lab.set_clock(node, seconds),
            Control::NodeMetadata(node, up) => lab.set_node_metadata(node, up),
            Control::Links(links, link) => lab.set_links(links, link),
            Control::Metadata(up) => lab.set_metadata(up),
            Control::Zone(zone, up) => lab.set_zone(zone, (!up).then_some(ZoneFault::Lost)),
            Control::Topology(topology) => lab.set_topology(topology),
            Control::Coordinator => lab.kill_busy_coordinator().await?,
            Control::Load(clients) => lab.set_load(clients),
            Control::Heal => {
                lab.heal().await?;
                let task = tokio::spawn(return_primaries(lab.clone()));
                *lock(&self.returning) = Some(AbortOnDropHandle::new(task));
            }
            Control::Ring(body) => return self.ring(body).await,
            Control::Record(None) => lab.recorder().finish(),
            Control::Record(Some(group)) => {
                lab.recorder().begin();
                lab.recorder().draw(&[group]);
            }
            Control::Events(from) => return Ok(lab.recorder().page(from)),
            Control::Write(write) => {
                let keyspace = lab.client().keyspace(write.keyspace);
                let written = keyspace.put(write.key, write.value).await;
                let written = written.map_err(|error| write_failed(&error))?;
                return Ok(json!({ "receipt": fulcrum_router::console::json::receipt(&written.receipt) }));
            }
            Control::Scenario(scenario) => {
                let (exclusive, controls) = (self.exclusive()?, self.clone());
                tokio::spawn(async move { controls.play(scenario, exclusive).await });
            }
            Control::Tradeoff => {
                let (exclusive, controls) = (self.exclusive()?, self.clone());
                tokio::spawn(async move { controls.measure(exclusive).await });
            }
        }
        Ok(json!({}))
    }

    async fn ring(&self, RingBody { keyspace, key, added }: RingBody) -> Result<Value, Rejection> {
        let map = self.lab.map().await?;
        let ring = Ring::preview(ClusterMap::clone(&map), &keyspace, key, added);
        Ok(json!(ring.map_err(|error| Rejection::new(
            StatusCode::BAD_REQUEST,
            "INVALID_REQUEST",
            error.to_string()
        ))?))
    }

    fn exclusive(&self) -> Result<OwnedRwLockWriteGuard<()>, Rejection> {
        self.activity.clone().try_write_owned().map_err(|_| busy())
    }

    async fn play(&self, scenario: &'static scenarios::Scenario, exclusive: OwnedRwLockWriteGuard<()>) {
        // A scenario chooses its own primaries.
        *lock(&self.returning) = None;
        // A failure only leaves the warning of the last run on the page.
        let _ = self.dismiss_losses().await;
        let began_ms = SystemClock.now().wall_ms;
        // The page enables its controls when it sees an outcome, so the outcome is published after the lock is free.
        let observer = |report: &Report| {
            if report.outcome.is_none() {
                let report = report.clone();
                *lock(&self.scenario) = Some(ScenarioRun { began_ms, report });
            }
        };
        let report = scenario.play(&self.lab, observer).await;
        return_primaries(self.lab.clone()).await;
        let mut published = lock(&self.scenario);
        drop(exclusive);
        *published = Some(ScenarioRun { began_ms, report });
    }

    /// Dismisses the lost writes of earlier runs, so that their warning does not stand above the next scenario.
    async fn dismiss_losses(&self) -> Result<(), fulcrum_client::Error> {
        let admin = self.lab.client().admin();
        for certificate in admin.failover_report(None, false).await?.certificates {
            if certificate.acknowledged_lost > 0 && !certificate.closed {
                admin.close_losses(certificate.group, vec![certificate.loss_id]).await?;
            }
        }
        Ok(())
    }

    /// Measures the matrix on a second cluster. The workload of the page pauses, so that it does not add latency.
    async fn measure(&self, exclusive: OwnedRwLockWriteGuard<()>) {
        *lock(&self.tradeoff) =
            Some(TradeoffRun { running: true, steps: tradeoff::STEPS, steps_done: 0, error: None, table: None });
        let progress = |steps_done| {
            if let Some(run) = &mut *lock(&self.tradeoff) {
                run.steps_done = steps_done;
            }
        };
        let clients = self.lab.load();
        self.lab.set_load(0);
        let measured = async {
            let lab = tradeoff::start_lab(3).await?;
            let matrix = tradeoff::measure(&lab, tradeoff::DEFAULT_DURATION, progress).await;
            lab.stop().await;
            matrix
        };
        let table = measured.await.map(|matrix| matrix.table_json());
        self.lab.set_load(clients);
        if let Some(run) = &mut *lock(&self.tradeoff) {
            drop(exclusive);
            (run.running, run.error) = (false, table.as_ref().err().map(ToString::to_string));
            run.table = table.ok();
        }
    }
}

/// Undoes the failovers. A new fault can prevent that, and the table of costs then shows a warning.
async fn return_primaries(lab: Lab) {
    let _ = lab.move_primaries_to(PRIMARY_ZONE).await;
}

fn busy() -> Rejection {
    let message = "a scenario, a measurement or another control is running; nothing was changed; wait until it ends";
    Rejection::new(StatusCode::CONFLICT, "BUSY", message)
}

fn write_failed(error: &fulcrum_client::Error) -> Rejection {
    let status = match error.action() {
        fulcrum_types::ErrorAction::FixRequest => StatusCode::BAD_REQUEST,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    Rejection::new(status, error.code(), error.to_string())
}

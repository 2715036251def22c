//! The `fulcrum-coordinator` process.

use crate::arguments::CoordinatorArguments;
use crate::process::{ExitReason, Signals, announce, run};
use crate::settings::CoordinatorSettings;
use crate::waiting;
use clap::Parser;
use fulcrum_common::{StartError, SystemClock};
use fulcrum_coordinator::RunningCoordinator;
use std::process::ExitCode;
use std::sync::Arc;

/// Runs the process.
#[must_use]
pub fn main() -> ExitCode {
    let settings = CoordinatorSettings::load(&CoordinatorArguments::parse());
    let settings = settings.map_err(|error| StartError::from(error).into());
    run("fulcrum-coordinator", settings, |settings| settings.telemetry.clone(), serve)
}

/// Serves until a signal stops the process or the coordinator fails.
async fn serve(settings: CoordinatorSettings, mut signals: Signals) -> Result<(), ExitReason> {
    let cluster = settings.cluster().map_err(StartError::from)?;
    let coordinator = settings.coordinator();
    let sources =
        waiting::Sources { etcd: settings.etcd, nodes: settings.nodes, tls: settings.tls, auth: settings.auth };
    let store = tokio::select! {
        store = waiting::for_metadata(sources, cluster, coordinator.metrics_listen) => store?,
        () = signals.next() => return Ok(()),
    };
    let coordinator = RunningCoordinator::start(coordinator, store, Arc::new(SystemClock)).await?;
    announce("coordinator", coordinator.address(), coordinator.metrics_address(), None)?;
    tokio::select! {
        ended = coordinator.ended() => return Err(ExitReason::of_end(ended)),
        () = signals.next() => {}
    }
    // `shutdown` blocks, so run it on another thread. Calls in flight may still need the current thread for their
    // requests to etcd.
    let stopping = tokio::task::spawn_blocking(move || coordinator.shutdown());
    let stopped = signals.while_stopping(stopping).await?;
    stopped.map_err(|error| ExitReason::Service(format!("the coordinator did not shut down cleanly: {error}")))
}

//! The `fulcrum-coordinator` process.

mod settings;

use crate::settings::CoordinatorArguments;
use crate::settings::CoordinatorSettings;
use clap::Parser;
use fulcrum_api::SystemClock;
use fulcrum_coordinator::RunningCoordinator;
use fulcrum_metadata::StartError;
use fulcrum_server::process::waiting;
use fulcrum_server::process::{ExitReason, Signals, announce, run};
use std::process::ExitCode;
use std::sync::Arc;

/// Requests are allocated on one thread and freed on another. The system allocator is slow at that.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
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

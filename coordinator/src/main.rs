//! The `fulcrum-coordinator` process.

mod arguments;

use crate::arguments::{CoordinatorArguments, CoordinatorSettings};
use clap::Parser;
use fulcrum_os::SystemClock;
use fulcrum_server::config::load;
use fulcrum_server::messages::parse_arguments;
use fulcrum_server::process::{ExitReason, Signals, announce, run, waiting};
use std::process::ExitCode;
use std::sync::Arc;

/// Requests are allocated on one thread and freed on another. The system allocator is slow at that.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let arguments = parse_arguments(|words| CoordinatorArguments::try_parse_from(words));
    let settings = load::<CoordinatorSettings>(arguments.common.config.as_deref(), &arguments.overrides());
    run("fulcrum-coordinator", settings, arguments.common.check, |settings| settings.telemetry.clone(), serve)
}

/// Serves until a signal stops the process or the coordinator fails.
async fn serve(settings: CoordinatorSettings, mut signals: Signals) -> Result<(), ExitReason> {
    let coordinator = settings.coordinator();
    let store = tokio::select! {
        store = waiting::for_metadata(settings.sources()) => store?,
        () = signals.next() => return Ok(()),
    };
    let coordinator = fulcrum_coordinator::start(coordinator, store, Arc::new(SystemClock)).await?;
    announce("coordinator", coordinator.address(), coordinator.metrics_address(), None)?;
    coordinator.supervise(signals, ()).await
}

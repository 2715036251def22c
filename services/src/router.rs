//! The `fulcrum-router` process.

use crate::arguments::RouterArguments;
use crate::process::{ExitReason, Signals, announce, run};
use crate::settings::RouterSettings;
use crate::waiting;
use clap::Parser;
use fulcrum_common::{StartError, SystemClock};
use fulcrum_console::{Console, ConsoleOptions, RunningConsole};
use fulcrum_router::Router;
use std::process::ExitCode;
use std::sync::Arc;

/// Runs the process.
#[must_use]
pub fn main() -> ExitCode {
    let settings = RouterSettings::load(&RouterArguments::parse());
    let settings = settings.map_err(|error| StartError::from(error).into());
    run("fulcrum-router", settings, |settings| settings.telemetry.clone(), serve)
}

/// Serves until a signal stops the process or the router fails.
async fn serve(settings: RouterSettings, mut signals: Signals) -> Result<(), ExitReason> {
    let cluster = settings.cluster().map_err(StartError::from)?;
    let router = settings.router();
    let sources =
        waiting::Sources { etcd: settings.etcd, nodes: settings.nodes, tls: settings.tls, auth: settings.auth };
    let store = tokio::select! {
        store = waiting::for_metadata(sources, cluster, router.metrics_listen) => store?,
        () = signals.next() => return Ok(()),
    };
    let console = ConsoleOptions::of(&router);
    let router = Router::start(router, store, Arc::new(SystemClock)).await?;
    let console = match console {
        Some(options) => Some(Console::start(&router, options).await?),
        None => None,
    };
    let console_address = console.as_ref().map(RunningConsole::address);
    announce("router", router.address(), router.metrics_address(), console_address)?;
    tokio::select! {
        ended = router.ended() => return Err(ExitReason::of_end(ended)),
        () = signals.next() => {}
    }
    // `shutdown` blocks, so run it on another thread. Calls in flight may still need the current thread for their
    // requests to etcd.
    let stopping = tokio::task::spawn_blocking(move || {
        drop(console);
        router.shutdown();
    });
    let stopped = signals.while_stopping(stopping).await?;
    stopped.map_err(|error| ExitReason::Service(format!("the router did not shut down cleanly: {error}")))
}

//! The `fulcrum-router` process.

mod settings;

use crate::settings::RouterArguments;
use crate::settings::RouterSettings;
use clap::Parser;
use fulcrum_api::SystemClock;
use fulcrum_metadata::StartError;
use fulcrum_router::Router;
use fulcrum_router::console::{Console, ConsoleOptions, RunningConsole};
use fulcrum_server::process::waiting;
use fulcrum_server::process::{ExitReason, Signals, announce, run};
use std::process::ExitCode;
use std::sync::Arc;

/// Requests are allocated on one thread and freed on another. The system allocator is slow at that.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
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

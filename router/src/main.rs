//! The `fulcrum-router` process.

mod arguments;

use crate::arguments::{RouterArguments, RouterSettings};
use clap::Parser;
use fulcrum_console::{Console, RunningConsole};
use fulcrum_os::SystemClock;
use fulcrum_router::Router;
use fulcrum_server::config::load;
use fulcrum_server::messages::parse_arguments;
use fulcrum_server::process::{ExitReason, Signals, announce, run, waiting};
use std::process::ExitCode;
use std::sync::Arc;

/// Requests are allocated on one thread and freed on another. The system allocator is slow at that.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let arguments = parse_arguments(|words| RouterArguments::try_parse_from(words));
    let settings = load::<RouterSettings>(arguments.common.config.as_deref(), &arguments.overrides());
    run("fulcrum-router", settings, arguments.common.check, |settings| settings.telemetry.clone(), serve)
}

/// Serves until a signal stops the process or the router fails.
async fn serve(settings: RouterSettings, mut signals: Signals) -> Result<(), ExitReason> {
    let config = settings.router();
    let store = tokio::select! {
        store = waiting::for_metadata(settings.sources()) => store?,
        () = signals.next() => return Ok(()),
    };

    let console_options = config.console_options();
    let router = Router::start(config, store, Arc::new(SystemClock)).await?;
    let console = match console_options {
        Some(options) => Some(Console::start(&router, options).await?),
        None => None,
    };

    let console_address = console.as_ref().map(RunningConsole::address);
    announce("router", router.address(), router.metrics_address(), console_address)?;
    router.supervise(signals, console).await
}

//! `fulcrum lab`: runs a cluster with a workload in this process, and serves the console with controls that break it.

mod scenarios;

use crate::args::LabArgs;
use crate::context::{CommandResult, Context, print};
use crate::exit::{CliError, Exit};
use crate::stop_signals::StopSignals;
use fulcrum_lab::{KEYSPACES, Lab, LabError, LabOptions, LabPage};
use serde_json::json;
use std::net::{SocketAddr, TcpListener};

/// The default of `--router`, so that other commands find the lab without an option.
const ROUTER_PORT: u16 = 7400;
const PAGE_PORT: u16 = 7480;
/// Number of clients at the start.
const CLIENTS: u32 = 4;
const KEYSPACES_PER_LINE: usize = 4;

/// Runs the lab until a signal arrives, or runs a subcommand.
pub(crate) async fn run(context: &Context, args: &LabArgs) -> CommandResult {
    let options = LabOptions { nodes: args.nodes, topology: args.topology, ..LabOptions::default() };
    if let Some(command) = &args.command {
        if args.listen.or(args.console_listen).is_some() {
            let why = "--listen and --console-listen apply only to `fulcrum lab` without a subcommand";
            return Err(CliError::usage("cannot start the lab", why));
        }
        return scenarios::run(context, command, options).await;
    }

    let mut signals = StopSignals::listen()?;
    let options = LabOptions { listen: args.listen.unwrap_or_else(|| preferred_address(ROUTER_PORT)), ..options };
    let lab = Lab::start(options).await.map_err(cannot_start)?;
    let result = serve(context, &lab, args, &mut signals).await;
    lab.stop().await;
    result
}

/// Serves the page and runs the workload until a signal arrives.
async fn serve(context: &Context, lab: &Lab, args: &LabArgs, signals: &mut StopSignals) -> CommandResult {
    let listen = args.console_listen.unwrap_or_else(|| preferred_address(PAGE_PORT));
    let page = LabPage::start(lab, listen).await.map_err(cannot_start)?;
    lab.set_load(CLIENTS);

    if context.json() {
        print(format!("{}\n", json!({ "page": page.url(), "router": lab.router_address() })))?
    } else {
        print(welcome(context, lab, &page))?
    }
    signals.received().await;
    Ok(Exit::Ok)
}

pub(super) fn cannot_start(error: LabError) -> CliError {
    CliError::new(Exit::Failed, "LAB_FAILED", "cannot start the lab", error)
}

/// Returns the loopback address with this port, or with port 0 if this port is in use.
fn preferred_address(port: u16) -> SocketAddr {
    let is_free = TcpListener::bind(loopback(port)).is_ok();
    if is_free { loopback(port) } else { loopback(0) }
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// The text that the lab prints when it is ready.
fn welcome(context: &Context, lab: &Lab, page: &LabPage) -> String {
    let paint = context.paint;
    let router = lab.router_address();
    let keyspaces = KEYSPACES.map(|(name, mode)| format!("{name} ({mode})"));
    let lines: Vec<String> = keyspaces.chunks(KEYSPACES_PER_LINE).map(|line| line.join(", ")).collect();
    let keyspaces = lines.join(",\n             ");
    // Other commands need the router's address only if it is not the default.
    let export =
        if router == loopback(ROUTER_PORT) { String::new() } else { format!("  export FULCRUM_ROUTER={router}\n") };

    format!(
        "{}: {} shard-nodes in 3 zones and {CLIENTS} clients; data is deleted on exit\n\n  \
         page       {}\n  router     {router}\n  keyspaces  {keyspaces}\n\n\
         {}\n{export}  fulcrum status\n\nPress Ctrl-C to stop the lab.\n",
        paint.bold("lab"),
        lab.nodes().len(),
        paint.cyan(&page.url()),
        paint.dim("Open the page in a browser. In another terminal:"),
    )
}

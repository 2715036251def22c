//! `fulcrum`: the command line.
//!
//! [`commands`] has one module for each command. The other modules are:
//!
//! - [`args`] - definition of the command line
//! - [`context`] - what every command needs
//! - [`exit`] - exit codes and errors
//! - [`records`] - files for import and export
//! - [`backup`] - files of backups
//! - [`loader`] - writes many records to a cluster
//! - [`output_file`] - writes files atomically
//! - [`script`] - the transaction script language
//! - [`replay`] - reconstructs writes that a failover lost
//! - [`render`], [`key`] and [`value`]: output for users
//!
//! Results go to standard output, everything else to standard error. With `-o json`, both results and errors are JSON.
//! Exit codes keep their meaning between releases.

pub mod args;
mod certificates;
mod child;
mod command_span;
pub mod context;
pub mod exit;
mod ids;
mod outage;
mod stop_safety;
mod stop_signals;
mod text_input;
mod timers;

pub mod commands;

pub mod backup;
pub mod loader;
pub mod output_file;
pub mod records;
pub mod replay;
pub mod script;

pub mod key;
pub mod render;
pub mod value;

use args::{Cli, Command, Global, Output};
use context::{CommandResult, Context, note};
use exit::{CliError, OrFail};
use fulcrum_server::messages::parse_arguments;
use fulcrum_server::telemetry::{self, TelemetryConfig};
use render::{Paint, json_line};
use std::process::ExitCode;

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    let cli = parse_arguments(args::parse);
    let global = cli.global.clone();
    let exit = match run(cli) {
        Ok(exit) => exit,
        Err(failure) => {
            report(&global, &failure);
            failure.exit
        }
    };
    ExitCode::from(exit.code())
}

/// Prints a failure to standard error, in the format of `--output`.
fn report(global: &Global, failure: &CliError) {
    match global.output {
        Output::Json => note(json_line(&failure.to_json())),
        Output::Table => note(format!("{} {failure}", Paint::for_stderr().red("error:"))),
    }
}

/// Runs the command on a single-threaded runtime. In a gRPC benchmark, this halved the CPU time per request, because
/// requests never move between threads. The services of `dev` and `demo` have their own threads.
fn run(cli: Cli) -> CommandResult {
    let mut builder = match &cli.command {
        // A second thread renews the snapshot while a slow pipe blocks the first.
        Command::Export(_) => tokio::runtime::Builder::new_multi_thread(),
        // It also answers the router's pings. A blocked watch thus stays connected, and the router reports its lag.
        Command::Watch(_) => tokio::runtime::Builder::new_multi_thread(),
        _ => tokio::runtime::Builder::new_current_thread(),
    };
    let runtime = builder.worker_threads(1).enable_all().build().or_fail("cannot start")?;
    let result = runtime.block_on(run_with_telemetry(cli));
    // Do not wait for a thread that is blocked on standard input.
    runtime.shutdown_background();
    result
}

/// Runs the command with logs, and with a trace if `--trace` is set.
async fn run_with_telemetry(cli: Cli) -> CommandResult {
    let telemetry = telemetry::init("fulcrum", &telemetry_config(&cli))
        .map_err(|error| CliError::start("cannot set up logging", &error))?;

    let span = if cli.global.trace.is_some() { Some(command_span::begin()) } else { None };
    let result = dispatch(cli).await;
    if let Some(span) = span {
        span.end(&result);
    }

    telemetry.shutdown().await;
    result
}

/// Calls the module of the command.
async fn dispatch(cli: Cli) -> CommandResult {
    let context = Context::new(cli.global);
    match cli.command {
        // Commands that run their own cluster.
        Command::Demo(args) => commands::demo::run(&context, &args).await,
        Command::Dev(args) => commands::dev::run(&context, &args).await,
        Command::Lab(args) => commands::lab::run(&context, &args).await,
        Command::Tradeoff(args) => commands::tradeoff::run(&context, &args).await,
        Command::Try(args) => commands::trial::run(&context, &args).await,

        // Keys.
        Command::Get(args) => commands::get::run(&context, &args).await,
        Command::Put(args) => commands::write::put(&context, &args).await,
        Command::Delete(args) => commands::write::delete(&context, &args).await,
        Command::Cas(args) => commands::write::cas(&context, &args).await,
        Command::Increment(args) => commands::write::increment(&context, &args).await,
        Command::Append(args) => commands::write::append(&context, &args).await,
        Command::Touch(args) => commands::write::touch(&context, &args).await,
        Command::Scan(args) => commands::scan::run(&context, &args).await,
        Command::DeleteRange(args) => commands::delete_range::run(&context, &args).await,
        Command::Watch(args) => commands::watch::run(&context, &args).await,
        Command::Lock(args) => commands::lock::run(&context, &args).await,
        Command::Locks(args) => commands::locks::run(&context, &args).await,
        Command::Txn(command) => commands::txn::run(&context, &command).await,

        // Files.
        Command::Import(args) => commands::import::run(&context, &args).await,
        Command::Export(args) => commands::export::run(&context, &args).await,
        Command::Backup(command) => commands::backup::run(&context, &command).await,

        // Operating a cluster.
        Command::Keyspace(command) => commands::keyspace::run(&context, &command).await,
        Command::Advise(args) => commands::advise::run(&context, &args).await,
        Command::Apply(args) => commands::apply::run(&context, &args).await,
        Command::Status(args) => commands::status::run(&context, &args).await,
        Command::Node(command) => commands::node::run(&context, &command).await,
        Command::Upgrade(command) => commands::upgrade::run(&context, &command).await,
        Command::Metadata(command) => commands::metadata::run(context, &command).await,
        Command::Placement(command) => commands::placement::run(&context, &command).await,
        Command::Token(command) => commands::token::run(&context, &command).await,
        Command::Failover(command) => commands::failover::run(&context, &command).await,

        // Tools.
        Command::Bench(args) => commands::bench::run(&context, &args).await,
        Command::Outcome(args) => commands::outcome::run(&context, &args).await,
        Command::Setup(command) => commands::setup::run(&context, &command).await,
        Command::Console(args) => commands::console::run(&context, args).await,
        Command::Cert(command) => commands::cert::run(&context, &command),
        Command::Completions { shell } => commands::completions::run(shell),
    }
}

/// Chooses the log filter by the number of `-v` flags. The first one only shows receipts.
fn telemetry_config(cli: &Cli) -> TelemetryConfig {
    let filter = match (cli.global.verbose, &cli.command) {
        (0 | 1, Command::Dev(_)) => "warn",
        (0 | 1, _) => "error",
        (2, _) => "info",
        (_, _) => "debug,h2=info,hyper=info,tower=info",
    };
    TelemetryConfig { filter: filter.to_owned(), otlp_endpoint: cli.global.trace.clone(), ..TelemetryConfig::default() }
}

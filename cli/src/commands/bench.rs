//! `fulcrum bench`: runs YCSB workloads against a running cluster.
//!
//! The load is a closed loop: each client waits for a response before it sends the next request. With
//! `--pipeline DEPTH`, each client keeps that many operations in flight on one stream. Latencies cover only successful
//! operations. Errors are counted by code. The reported staleness is the bound in the receipts.
//!
//! There is no open-loop mode. A saturated cluster therefore shows lower latencies here than it would under open-loop
//! load.

mod report;
mod worker;

use crate::args::BenchArgs;
use crate::context::{CommandResult, Context, note, show_plan};
use crate::exit::{CliError, Exit, OrFail};
use crate::loader::{BatchSender, LoadOptions, LoadedValues, NumberedRecord, Overwrite, load};
use crate::records::KeyValueRecord;
use crate::render::{ProgressDisplay, number_of, rate, span};
use fulcrum_api::clock::{Clock, SystemClock};
use fulcrum_client::{Client, Error, Keyspace, KeyspaceSpec, Level, RequestError, Session};
use fulcrum_lab::ycsb::{KeyChooser, key_name, random_stream, random_text};
use report::BenchReport;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tokio::task::JoinSet;
use worker::{BenchPlan, BenchWorker, Measurements};

/// How long the load retries a batch. A benchmark does not wait for an outage to end.
const LOAD_RETRIES: Duration = Duration::from_secs(2);

/// Runs a benchmark.
pub async fn run(context: &Context, args: &BenchArgs) -> CommandResult {
    let client = context.client().await?;
    let default_level = prepare(&client, args).await?;
    let keyspace = client.keyspace(&args.keyspace);
    show_plan(format!("use and overwrite the keys of '{}' that consist of `user` and 20 digits", args.keyspace));
    if !args.skip_load {
        fill(&keyspace, args).await?;
    }
    let report = measure(&client, args, args.read.level.unwrap_or(default_level)).await?;
    context.show(report.as_json(args), report.render(args, context.paint))?;
    Ok(if report.answered() == 0 { Exit::Failed } else { Exit::Ok })
}

/// Creates the keyspace if it is missing. Returns its default consistency level.
async fn prepare(client: &Client, args: &BenchArgs) -> Result<Level, CliError> {
    let admin = client.admin();
    let info = match admin.show_keyspace(&args.keyspace).await {
        Err(Error::Request(RequestError::UnknownKeyspace { .. })) if !args.skip_load => {
            note(format!("creating keyspace '{}' ({})", args.keyspace, args.mode));
            let spec = KeyspaceSpec { mode: Some(args.mode.name().to_owned()), ..KeyspaceSpec::default() };
            admin.create_keyspace(&args.keyspace, spec).await
        }
        other => other,
    };
    let info = info.or_fail(format!("cannot use keyspace '{}'", args.keyspace))?;
    Ok(info.options.default_level)
}

async fn fill(keyspace: &Keyspace, args: &BenchArgs) -> Result<(), CliError> {
    let (mut sender, source) = BatchSender::new(256, LoadedValues::Single);
    let (records, size, seed) = (args.records, args.value_size as usize, args.seed);
    tokio::task::spawn_blocking(move || {
        let mut rng = random_stream(seed, u64::MAX);
        for record in 0..records {
            let record = KeyValueRecord { key: key_name(record), value: random_text(&mut rng, size), expires_at_ms: 0 };
            if !sender.send(NumberedRecord { line: 0, record }) {
                return;
            }
        }
    });
    let progress = ProgressDisplay::start("load", Some(records));
    let options = LoadOptions {
        parallel: 8,
        values: LoadedValues::Single,
        overwrite: Overwrite::All,
        keep_going: false,
        retry_for: LOAD_RETRIES,
    };
    let loaded = load(keyspace, source, options, |records, _| progress.add(records)).await;
    let took = progress.finish();
    if let Some(refused) = loaded.refused.first() {
        return Err(CliError::client("cannot load the records", &refused.error));
    }
    let speed = rate(loaded.written, took);
    note(format!("loaded {} in {} ({speed}/s)", number_of(loaded.written, "record"), span(took)));
    Ok(())
}

async fn measure(client: &Client, args: &BenchArgs, level: Level) -> Result<BenchReport, CliError> {
    let choice = args.distribution.unwrap_or(args.workload.usual_choice());
    let began = SystemClock.now().mono;
    let plan = Arc::new(BenchPlan {
        mix: args.workload,
        chooser: KeyChooser::new(choice, args.records),
        records: AtomicU64::new(args.records),
        value_size: args.value_size as usize,
        until: began + args.duration,
        read: args.read.clone(),
    });
    let progress = ProgressDisplay::start("bench", None);
    let mut workers = JoinSet::new();
    for number in 0..args.clients {
        let pipeline = args.pipeline.map(|_| client.pipeline());
        for lane in 0..args.pipeline.unwrap_or(1) {
            let keyspace = client.keyspace(&args.keyspace);
            let keyspace = match level {
                Level::Session => keyspace.in_session(&Session::new()),
                _ => keyspace,
            };
            let rng = random_stream(args.seed, number << 16 | lane);
            workers.spawn(BenchWorker::new(Arc::clone(&plan), keyspace, pipeline.clone(), rng).run());
        }
    }
    let mut total = Measurements::default();
    while let Some(ended) = workers.join_next().await {
        let measurements = ended.or_fail("a benchmark client failed")?;
        progress.add(measurements.operations());
        total.merge(&measurements);
    }
    progress.finish();
    let took = SystemClock.now().mono.since(began);
    Ok(BenchReport { measurements: total, took, choice })
}

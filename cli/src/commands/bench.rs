//! `fulcrum bench`: runs YCSB workloads against a running cluster.
//!
//! The load is a closed loop: each client waits for a response before it sends the next request. With
//! `--pipeline DEPTH`, each client keeps that many operations in flight on one stream. Latencies cover only successful
//! operations. Errors are counted by code. The reported staleness is the bound in the receipts.
//!
//! There is no open-loop mode. A saturated cluster therefore shows lower latencies here than it would under open-loop
//! load.

mod report;
mod store;

use crate::args::BenchArgs;
use crate::context::{CommandResult, Context, note, show_plan};
use crate::exit::{CliError, Exit, OrFail};
use crate::loader::{BatchSender, LoadOptions, LoadedValues, NumberedRecord, Overwrite, load};
use crate::records::KeyValueRecord;
use crate::render::{ProgressDisplay, number_of, rate, span};
use fulcrum_client::{Client, Error, Keyspace, KeyspaceSpec, Level, Mode, RequestError, Session};
use fulcrum_lab::ycsb::{Histogram, Schedule, Workload, WorkloadOptions, drive, key_name, random_stream, random_text};
use report::{BenchReport, Measurements};
use std::time::Duration;
use store::KeyspaceStore;
use tokio::task::JoinSet;

/// How long the load retries a batch. A benchmark does not wait for an outage to end.
const LOAD_RETRIES: Duration = Duration::from_secs(2);
const LOAD_BATCH_RECORDS: usize = 256;
const LOAD_BATCHES_IN_FLIGHT: usize = 8;
/// The stream of random numbers for the loaded values. No caller uses it.
const LOAD_STREAM: u64 = u64::MAX;
/// Each client has this many streams of random numbers, one for each operation in flight.
const STREAMS_PER_CLIENT: u64 = 1 << 16;

/// Runs a benchmark.
pub(crate) async fn run(context: &Context, args: &BenchArgs) -> CommandResult {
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
    let spec = KeyspaceSpec { mode: args.mode.map(|mode| mode.to_string()), ..KeyspaceSpec::default() };
    let info = match admin.show_keyspace(&args.keyspace).await {
        Err(Error::Request(RequestError::UnknownKeyspace { .. })) if !args.skip_load => {
            note(format!("creating keyspace '{}' ({})", args.keyspace, args.mode.unwrap_or(Mode::Sync)));
            admin.create_keyspace(&args.keyspace, spec).await
        }
        Ok(_) => admin.ensure_keyspace(&args.keyspace, spec).await,
        other => other,
    };

    let info = info.or_fail(format!("cannot use keyspace '{}'", args.keyspace))?;
    Ok(info.options.default_level)
}

/// Writes the initial records.
async fn fill(keyspace: &Keyspace, args: &BenchArgs) -> Result<(), CliError> {
    // Another thread generates the values, while this task sends them.
    let (mut sender, source) = BatchSender::new(LOAD_BATCH_RECORDS, LoadedValues::Single);
    let records = args.records;
    let size = args.value_size as usize;
    let mut rng = random_stream(args.seed, LOAD_STREAM);
    tokio::task::spawn_blocking(move || {
        for record in 0..records {
            let record = KeyValueRecord { key: key_name(record), value: random_text(&mut rng, size), expires_at_ms: 0 };
            if !sender.send(NumberedRecord { line: 0, record }) {
                return;
            }
        }
    });

    let progress = ProgressDisplay::start("load", Some(records));
    let options = LoadOptions {
        parallel: LOAD_BATCHES_IN_FLIGHT,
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

/// Runs the workload for the duration of the benchmark. `level` is the level of its reads.
async fn measure(client: &Client, args: &BenchArgs, level: Level) -> Result<BenchReport, CliError> {
    let distribution = args.distribution.unwrap_or(args.workload.default_distribution());
    let workload = Workload::new(WorkloadOptions {
        mix: args.workload,
        distribution,
        records: args.records,
        value_bytes: args.value_size as usize,
    });
    let schedule = Schedule::all_calls(args.duration);
    let progress = ProgressDisplay::start("bench", None);

    // A pipelined client consists of one caller for each operation in flight.
    let mut callers = JoinSet::new();
    for number in 0..args.clients {
        let pipeline = args.pipeline.is_some().then(|| client.pipeline());
        for lane in 0..args.pipeline.unwrap_or(1) {
            let mut keyspace = client.keyspace(&args.keyspace);
            if level == Level::Session {
                keyspace = keyspace.in_session(&Session::new());
            }

            let mut caller = workload.caller(KeyspaceStore::new(keyspace, pipeline.clone(), args.read.clone()));
            let rng = random_stream(args.seed, number * STREAMS_PER_CLIENT + lane);
            callers.spawn(async move {
                let latencies = drive(&mut caller, rng, schedule).await;
                (latencies, caller.into_store())
            });
        }
    }

    // Each caller ends by itself when the time is up.
    let mut measurements = Measurements::default();
    while let Some(ended) = callers.join_next().await {
        let (latencies, store) = ended.or_fail("a benchmark client failed")?;
        let latencies = latencies.expect("`KeyspaceStore` has no fatal errors");
        progress.add(latencies.values().map(Histogram::count).sum());
        measurements.add_caller(&latencies, store.stats());
    }
    progress.finish();
    Ok(BenchReport { measurements, took: schedule.measured_from.elapsed(), distribution })
}

//! `fulcrum demo`: demonstrates a cluster and checks every guarantee.
//!
//! The demo runs a router, shard-nodes and embedded metadata in one process, with real files and real gRPC. It has
//! these steps:
//!
//! 1. Load a real data set into three keyspaces: `sync`, `async` and `raft`.
//! 2. Let clients read and write in each of them, at several levels (`load`).
//! 3. During the load, stop the metadata store for a while and crash a primary (`incident`). Only `raft` fails over
//!    before the store is back.
//! 4. After recovery, move money between two more keyspaces, while a primary and then the coordinator crash (`bank`).
//! 5. Check everything that the clients observed (`judge`).
//! 6. Print the results (`outcome`, `report`). A broken guarantee results in a separate exit code.
//!
//! No two nodes crash at the same time. The only network fault is a partition of 60 ms before the first crash. The
//! simulation covers the other cases.

mod plan;
mod story;

mod data;
mod setup;

mod bank;
mod incident;
mod load;
mod phases;

mod judge;
mod outcome;
mod report;
mod series;

use crate::args::DemoArgs;
use crate::commands::dev::{StopSignals, serve};
use crate::context::{CommandResult, Context, note};
use crate::exit::{CliError, Exit};
use crate::records::KeyValueRecord;
use crate::render::{ProgressDisplay, count, rate, span};
use fulcrum_checker::{ClientLog, History};
use fulcrum_client::{Client, Config};
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions, MetricsPorts};
use fulcrum_types::{ClientId, Mode};
use incident::{CrashController, Incident, heal, nanos};
use judge::{KeyspaceChecks, final_reads, judge};
use load::{ClientReport, LoadContext, Recovery, now};
use outcome::{DemoResults, ResultRow};
use phases::FailoverPhases;
use plan::{DEADLINE, MODES, all_series, keyspace_of};
use series::{SeriesResults, Window};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use story::Story;
use tokio::task::JoinSet;

/// Deadline for requests outside the measured load: imports, status requests and final reads.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Runs the demo.
pub async fn run(context: &Context, args: &DemoArgs) -> CommandResult {
    let mut stopping = StopSignals::listen()?;
    let json = args.json || context.json();
    let story = Story::new(json, context.global.verbose > 0);
    let mut cluster = start(args, story).await?;
    let performed = tokio::select! {
        performed = perform(args, story, &mut cluster) => Some(performed),
        () = stopping.asked() => None,
    };
    let Some(performed) = performed else {
        note("stopped before the demo was complete");
        cluster.stop().await;
        return Ok(Exit::Failed);
    };
    let outcome = performed?;
    if json {
        context.print_json(&outcome.as_json())?;
    }
    if args.keep {
        keep(&mut cluster, story, &mut stopping).await?;
    }
    cluster.stop().await;
    Ok(if outcome.holds() { Exit::Ok } else { Exit::Violation })
}

async fn start(args: &DemoArgs, story: Story) -> Result<LocalCluster, CliError> {
    let about = format!("1 router and {} shard-nodes in this process", args.nodes);
    story.step(1, "Start", &about)?;
    let began = now();
    let options =
        LocalClusterOptions { nodes: args.nodes, metrics: MetricsPorts::Any, ..LocalClusterOptions::default() };
    let cluster =
        LocalCluster::start(options).await.map_err(|error| CliError::start("cannot start the cluster", &error))?;
    let text = format!(
        "started in {}; the router listens on {}; an embedded metadata store replaces etcd",
        span(since(began)),
        cluster.router_address()
    );
    story.detail(None, &text)?;
    Ok(cluster)
}

fn since(began: u64) -> Duration {
    Duration::from_nanos(now().saturating_sub(began))
}

async fn connect(cluster: &LocalCluster, deadline: Duration) -> Result<Client, CliError> {
    let config = Config::new(cluster.router_address().to_string()).deadline(deadline);
    Client::connect(config).await.map_err(|error| CliError::client("cannot connect", &error))
}

/// Runs all steps, from creating the keyspaces to the results.
async fn perform(args: &DemoArgs, story: Story, cluster: &mut LocalCluster) -> Result<DemoResults, CliError> {
    let seed = args.seed.unwrap_or_else(setup::fresh_seed);
    let client = connect(cluster, TIMEOUT).await?;
    let records = data::records()?;
    let mut logs = prepare(story, cluster, &client, &records).await?;

    let before = FailoverPhases::scrape(cluster, None).await;
    let loaded = load_and_crash(args, seed, story, cluster, &client, &records).await?;
    let after = FailoverPhases::scrape(cluster, Some(loaded.incident.victim)).await;

    story.step(5, "Recover", "the crashed node catches up and reports its lost writes")?;
    let healed = heal(&client.admin()).await?;
    let took = span(healed.took);
    match &healed.missing {
        None => {
            let text = format!("all replicas are in sync after {took}; every loss certificate is complete");
            story.detail(None, &text)?;
        }
        Some(missing) => {
            let text = format!("not recovered after {took}: {missing}");
            story.event(None, &story.paint.red(&text))?;
        }
    }

    let mut finals = Vec::new();
    for mode in MODES {
        finals.push(final_reads(&client, mode).await?);
    }

    story.step(6, "Transact", "clients move money between bank accounts")?;
    let bank = bank::run(cluster, &client, story, seed).await?;

    story.step(7, "Check", "compare every response with the guarantees")?;
    let series = all_series();
    let mut clients_of: BTreeMap<ClientId, usize> = BTreeMap::new();
    let samples: Vec<(usize, Vec<load::Sample>)> = loaded
        .client_reports
        .into_iter()
        .map(|report| {
            for (client, log) in report.logs {
                clients_of.insert(client, report.series);
                logs.entry(series[report.series].mode).or_default().push(log);
            }
            (report.series, report.samples)
        })
        .collect();
    let checking = tokio::task::spawn_blocking(move || {
        let judged = MODES.into_iter().zip(finals).map(|(mode, finals)| {
            let history = History::merge(logs.remove(&mode).unwrap_or_default());
            judge(mode, &history, &finals, &healed)
        });
        (judged.collect::<Vec<KeyspaceChecks>>(), healed)
    });
    let began = now();
    let (judged, healed) = checking.await.map_err(|error| CliError::file("the checkers failed", error))?;
    story.detail(None, &format!("checked in {}", span(since(began))))?;

    let outcome = DemoResults {
        seed,
        nodes: args.nodes,
        records: records.len(),
        run: loaded.run,
        lines: lines(&samples, &clients_of, &judged, loaded.run, &loaded.incident),
        judged,
        incident: loaded.incident,
        recovered: loaded.recovered,
        before,
        after,
        healed,
        bank,
    };
    story.say(&format!("\n{}", outcome.report(story.paint, story.verbose)))?;
    Ok(outcome)
}

/// Creates the keyspaces and imports the data. Returns the logs of the import's writes, which the checkers need.
async fn prepare(
    story: Story,
    cluster: &LocalCluster,
    client: &Client,
    records: &[KeyValueRecord],
) -> Result<BTreeMap<Mode, Vec<ClientLog>>, CliError> {
    let about = format!("one keyspace per mode ({}), 3 replicas each", MODES.map(Mode::name).join(", "));
    story.step(2, "Create", &about)?;
    let began = now();
    setup::create_keyspaces(client).await?;
    let text = format!(
        "{} have 8 shard groups each; all ready after {}",
        MODES.map(keyspace_of).join(", "),
        span(since(began))
    );
    story.detail(None, &text)?;

    let about = format!("{} Unicode characters into each keyspace", count(records.len() as u64));
    story.step(3, "Import", &about)?;
    let map = cluster.store().load_map().await.map_err(|error| CliError::file("cannot read the cluster map", error))?;
    let total = (MODES.len() * records.len()) as u64;
    let progress = Arc::new(ProgressDisplay::start("  import", Some(total)));
    let mut logs: BTreeMap<Mode, Vec<ClientLog>> = BTreeMap::new();
    for mode in MODES {
        let log = setup::import(client, Arc::clone(&map), mode, records, &progress).await?;
        logs.entry(mode).or_default().push(log);
    }
    let took = progress.finish();
    let text = format!("{} records in {} ({}/s)", count(total), span(took), rate(total, took));
    story.detail(None, &text)?;
    Ok(logs)
}

struct LoadPhaseResult {
    run: Window,
    incident: Incident,
    recovered: BTreeMap<fulcrum_types::GroupId, Option<Duration>>,
    client_reports: Vec<ClientReport>,
}

async fn load_and_crash(
    args: &DemoArgs,
    seed: u64,
    story: Story,
    cluster: &mut LocalCluster,
    admin: &Client,
    records: &[KeyValueRecord],
) -> Result<LoadPhaseResult, CliError> {
    let series = all_series();
    let clients = series.len() as u64 * args.clients;
    let about = format!("{clients} clients read and write for {}", span(args.duration));
    story.step(4, "Load", &about)?;
    let text = format!(
        "{} clients for each keyspace and read level; half reads, half writes; zipfian keys; seed {seed}",
        args.clients
    );
    story.detail(None, &text)?;
    let mut connections = Vec::new();
    for _ in &series {
        connections.push(connect(cluster, DEADLINE).await?);
    }
    let began = now();
    let context = Arc::new(LoadContext {
        keys: records.iter().map(|record| record.key.clone()).collect(),
        seed,
        until: began + nanos(args.duration),
        answered: AtomicU64::new(0),
        sessions: AtomicU64::new(0),
        recovery: Recovery::default(),
    });
    let chooser = load::chooser(records.len());
    let mut working = JoinSet::new();
    for number in 0..clients {
        let place = usize::try_from(number).unwrap_or(0) % series.len();
        let connection = connections[place].clone();
        let (context, chooser) = (Arc::clone(&context), Arc::clone(&chooser));
        working.spawn(load::client(context, connection, series[place], place, number, chooser));
    }
    let progress = ProgressDisplay::start("  load", None);
    let controller = CrashController {
        cluster,
        admin: admin.admin(),
        context: Arc::clone(&context),
        story,
        progress: &progress,
        began,
        duration: args.duration,
        recovered: BTreeSet::new(),
    };
    let incident = controller.run().await?;
    let mut client_reports = Vec::new();
    while let Some(ended) = working.join_next().await {
        client_reports.push(ended.map_err(|error| CliError::file("a client of the load failed", error))?);
    }
    let run = Window { from: began, to: now().max(context.until) };
    progress.finish();
    let answered: usize =
        client_reports.iter().map(|report| report.samples.iter().filter(|s| s.error.is_none()).count()).sum();
    let all: usize = client_reports.iter().map(|report| report.samples.len()).sum();
    let text = format!("{} operations, {} successful", count(all as u64), count(answered as u64));
    story.detail(None, &text)?;
    Ok(LoadPhaseResult { run, recovered: context.recovery.times(), incident, client_reports })
}

fn lines(
    samples: &[(usize, Vec<load::Sample>)],
    clients_of: &BTreeMap<ClientId, usize>,
    judged: &[KeyspaceChecks],
    run: Window,
    incident: &Incident,
) -> Vec<ResultRow> {
    let after = Window::after(incident.crashed_at, run.to);
    let of_series = |(place, series): (usize, plan::Series)| {
        let own = samples.iter().filter(|(at, _)| *at == place);
        let own: Vec<&[load::Sample]> = own.map(|(_, samples)| samples.as_slice()).collect();
        let judged = judged.iter().find(|judged| judged.mode == series.mode);
        let lost = judged.map_or(0, |judged| {
            let lost = judged.lost.iter().filter(|(client, _)| clients_of.get(client) == Some(&place));
            lost.map(|(_, count)| count).sum()
        });
        ResultRow {
            seen: SeriesResults::of(series, &own, run, after),
            served: judged.and_then(|judged| judged.served.get(series.level.name()).cloned()).unwrap_or_default(),
            lost,
        }
    };
    all_series().into_iter().enumerate().map(of_series).collect()
}

async fn keep(cluster: &mut LocalCluster, story: Story, stopping: &mut StopSignals) -> Result<(), CliError> {
    story.say(&format!(
        "\nThe cluster keeps running. In another terminal:\n  export FULCRUM_ROUTER={}\n  fulcrum get {} char/U+00BD -v\n  fulcrum status\n  \
         fulcrum failover report\nPress Ctrl-C to stop the cluster.",
        cluster.router_address(),
        keyspace_of(Mode::Sync)
    ))?;
    serve(cluster, stopping).await.map(|_| ())
}

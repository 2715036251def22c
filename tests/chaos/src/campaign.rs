//! Runs all requested scenarios: it starts clusters, handles signals, prints results and determines the exit code.
//!
//! All runs of a scenario share a cluster, as long as they pass and the cluster is healthy before each run. Every run
//! creates its own keyspaces. After a failed run, the next run gets a new cluster. If a cluster does not start, the
//! command ends at once.

use crate::args::{LinksChoice, Options};
use crate::backend::process::{Links, enclosure, folder};
use crate::cluster::Cluster;
use crate::report::{self, ReportDirectory, Series};
use crate::run::{RunResult, Stall, run};
use crate::scenario::{ALL, PlanParameters, Requirements, Scenario};
use crate::site::Site;
use anyhow::{Context, Result, bail};
use fulcrum_lab::checked_load::now;
use fulcrum_terminal::{Paint, Table, span};
use fulcrum_types::Mode;
use tokio::signal::unix::{SignalKind, signal};

const ALL_PASSED: u8 = 0;
const NOT_ALL_PASSED: u8 = 1;
const INTERRUPTED: u8 = 130;

/// Cleans up after killed invocations of the chaos tool and decides how members are connected. Call it before entering
/// the namespaces of [`enclosure`].
///
/// # Errors
/// Namespaces were requested but cannot be used.
pub fn choose_links(options: &Options) -> Result<Links> {
    folder::sweep(&options.output)?;
    let refused = match options.links {
        LinksChoice::Proxies => return Ok(Links::Proxies),
        LinksChoice::Auto | LinksChoice::Namespaces => enclosure::refused(),
    };
    match (refused, options.links) {
        (None, _) => Ok(Links::Namespaces),
        (Some(why), LinksChoice::Namespaces) => bail!("{why}; run as root, or use --links proxies"),
        (Some(why), _) => {
            println!("running on loopback with proxies: {why}");
            Ok(Links::Proxies)
        }
    }
}

/// Lists all scenarios with their requirements.
#[must_use]
pub fn list() -> String {
    let mut table = Table::new(&["scenario", "faults [requirements]"]);
    for scenario in ALL {
        table.row([scenario.name.to_owned(), format!("{}{}", scenario.about, shown(&scenario.bars))]);
    }
    table.render(Paint::plain())
}

fn shown(bars: &Requirements) -> String {
    let mut parts = Vec::new();
    parts.extend(bars.first_ack.map(|bar| format!("first acknowledged write within {}", span(bar))));
    parts.extend(bars.pause.map(|bar| format!("no pause longer than {}", span(bar))));
    parts.extend(bars.no_failure.then(|| "no failed request".to_owned()));
    parts.extend(bars.last_failure.map(|bar| format!("no failed request after {}", span(bar))));
    parts.extend(bars.no_failover.then(|| "no failover".to_owned()));
    parts.extend(bars.error.map(|code| format!("a client receives {code}")));
    parts.extend(bars.stalls_raft.then(|| "raft stalls instead".to_owned()));
    if parts.is_empty() { String::new() } else { format!(" [{}]", parts.join(", ")) }
}

/// Runs all requested scenarios and returns the exit code.
///
/// # Errors
/// The cluster cannot be started, or the report cannot be written.
pub async fn all(options: &Options, site: &Site) -> Result<u8> {
    let mut stop = StopSignals::listen()?;
    let reports = ReportDirectory::new(options);
    let seed = options.seed.unwrap_or_else(|| now() / 1_000 % 1_000_000);
    let mut summaries = Vec::new();
    let mut code = ALL_PASSED;
    let mut skipped = Vec::new();
    for scenario in options.scenarios()? {
        let is_voting = options.mode.is_some_and(Mode::is_voting);
        let other_mode = (scenario.needs_votes && !is_voting).then(|| "it needs --mode raft or paxos".to_owned());
        let replicas = u64::from(scenario.replicas);
        let few_nodes = (options.nodes < replicas).then(|| format!("it needs --nodes {replicas} or more"));
        if let Some(why) = other_mode.or(few_nodes).or_else(|| site.refuses(options, &scenario)) {
            println!("{}  SKIPPED: {why}", scenario.name);
            skipped.push(scenario.name);
            continue;
        }
        let done = one(options, site, &scenario, seed, &reports, &mut stop).await?;
        if let Some(series) = &done.series {
            if series.fails(options.shared_machine) {
                code = NOT_ALL_PASSED;
            }
            summaries.push(series.summary());
        }
        if done.interrupted {
            code = INTERRUPTED;
            break;
        }
    }
    if summaries.is_empty() && code == ALL_PASSED {
        bail!("no scenario was run; skipped: {}", skipped.join(", "));
    }
    println!("\n{}", report::table(&summaries, Paint::for_stdout()));
    if !skipped.is_empty() {
        println!("skipped: {}", skipped.join(", "));
    }
    println!("reports: {}", options.reports().join("report.md").display());
    Ok(code)
}

/// Waits for Ctrl-C or SIGTERM.
struct StopSignals {
    interrupt: tokio::signal::unix::Signal,
    terminate: tokio::signal::unix::Signal,
}

impl StopSignals {
    fn listen() -> Result<Self> {
        let on = |kind| signal(kind).context("cannot install signal handlers");
        Ok(Self { interrupt: on(SignalKind::interrupt())?, terminate: on(SignalKind::terminate())? })
    }

    async fn received(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}

struct ScenarioEnd {
    /// The results. `None` if no run was completed.
    series: Option<Series>,
    interrupted: bool,
}

async fn one(
    options: &Options,
    site: &Site,
    scenario: &Scenario,
    seed: u64,
    reports: &ReportDirectory,
    stop: &mut StopSignals,
) -> Result<ScenarioEnd> {
    let paint = Paint::for_stdout();
    println!("{}  {}", paint.bold(scenario.name), scenario.about);
    let setup = site.setup(options, scenario)?;
    let parameters = PlanParameters {
        nodes: options.nodes,
        run_time: options.run_time,
        mode: options.mode,
        has_zones: options.zones,
    };
    let mut series =
        Series { scenario: scenario.name.to_owned(), backend: site.name(), nodes: options.nodes, runs: Vec::new() };
    let mut cluster: Option<Cluster> = None;
    let mut interrupted = false;
    for number in 0..options.runs {
        let seed = seed + number;
        let doing = async {
            if cluster.is_none() {
                let mut started = Cluster::start(setup.clone(), &options.folder()).await?;
                if scenario.bars.no_failover {
                    started.keep_primaries().await?;
                }
                cluster = Some(started);
            }
            let cluster = cluster.as_mut().context("the cluster is not running")?;
            anyhow::Ok(run(cluster, scenario, &parameters, seed, options.porcupine.as_deref()).await)
        };
        let done = tokio::select! {
            done = doing => done.context("cannot set up the cluster; no further scenario was run")?,
            () = stop.received() => {
                interrupted = true;
                break;
            }
        };
        let (outcome, evidence) = match done {
            Ok((outcome, evidence)) => (outcome, Some(evidence)),
            Err(why) => {
                (RunResult { stalled: why.is::<Stall>(), ..RunResult::invalid(seed, format!("{why:#}")) }, None)
            }
        };
        println!("{}", report::line(number + 1, options.runs, &outcome, paint));
        if !outcome.holds() {
            report::reasons(&outcome).iter().for_each(|why| println!("      {why}"));
            let kept = reports.keep(scenario, &outcome, evidence.as_ref())?;
            if let Some(mut failed) = cluster.take() {
                failed.backend.keep_logs(&kept.join("logs")).await?;
                finish(failed).await?;
            }
            println!("      data saved in {}; repeat with: {}", kept.display(), reports.replay(scenario, seed));
        }
        series.runs.push(outcome);
        reports.put(&series)?;
    }
    if let Some(cluster) = cluster {
        finish(cluster).await?;
    }
    let series = (!series.runs.is_empty()).then_some(series);
    Ok(ScenarioEnd { series, interrupted })
}

/// Removes all faults and stops the cluster. The faults must be removed even after Ctrl-C, because they can outlive the
/// cluster.
async fn finish(mut cluster: Cluster) -> Result<()> {
    if let Err(error) = cluster.restore().await {
        println!("      {error:#}");
    }
    cluster.backend.end().await
}

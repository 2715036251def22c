//! Measures an ordinary day: the rate of maintenance, and the latency of the clients beside it.
//!
//! Each [`Part`] has its own [`site`]. [`phases`] performs the maintenance, [`clients`] sends the checked load, and
//! [`observations`] has its latencies. [`timeline`] runs the day itself, and [`plot`] draws it. [`ratios`] and
//! [`floods`] compare work beside a light keyspace with the same work alone. Latencies count from the [`control`].

mod clients;
mod control;
mod floods;
mod observations;
mod phases;
mod plot;
mod ratios;
mod site;
mod timeline;
mod worker;

use super::sandbox::{KeptLogs, Sandbox};
use super::zones::RoundTrips;
use super::{ClusterOptions, until_signal};
use crate::Plan;
use crate::report::{Bar, Row, Verdict, table};
use crate::scenario::name_of;
use anyhow::{Context, Result};
use clap::{Args, ValueEnum, value_parser};
use control::LightLoad;
use floods::Flood;
use phases::Phase;
use site::Site;
use std::fs;
use std::path::PathBuf;
use tokio::time::Instant;

const FAR: RoundTrips = RoundTrips::equal(60);

/// Options of the scenario `day`.
#[derive(Args)]
#[command(next_help_heading = "Options of the scenario `day`")]
pub(crate) struct DayOptions {
    /// Parts to run, separated by commas.
    #[arg(long, value_name = "NAMES", value_enum, value_delimiter = ',', default_value = "timeline,floods,near,far")]
    #[arg(default_value_if("short", "true", "timeline,floods,near"))]
    parts: Vec<Part>,
    /// Phases of the parts `timeline`, `near` and `far`. Only `timeline` has `backup` and `restart`.
    #[arg(long, value_name = "NAMES", value_enum, value_delimiter = ',')]
    #[arg(default_value = "import,scan,backup,restore,split,restart,rebuild,relocation")]
    phases: Vec<Phase>,
    /// Loads of the part `floods`.
    #[arg(long, value_name = "NAMES", value_enum, value_delimiter = ',')]
    #[arg(default_value = "gets,puts,pipelined-gets,pipelined-puts,batches,scans,large-values,other-router")]
    #[arg(default_value_if("short", "true", "gets,puts,pipelined-puts"))]
    floods: Vec<Flood>,
    /// Least amount of data on each node at the start of `timeline`, in MB. With --short: 100.
    #[arg(long, default_value_t = 1_000, default_value_if("short", "true", "100"))]
    #[arg(value_parser = value_parser!(u64).range(1..=1_000_000))]
    node_mb: u64,
    /// Size of the keyspace that is imported, restored and split, in MB. With --short: 50.
    #[arg(long, default_value_t = 200, default_value_if("short", "true", "50"))]
    #[arg(value_parser = value_parser!(u64).range(1..=1_000_000))]
    import_mb: u64,
    /// Number of watches in `timeline`.
    #[arg(long, default_value_t = 2_000)]
    watches: usize,
    /// Number of locks in `timeline`.
    #[arg(long, default_value_t = 200)]
    locks: usize,
    /// Directory for report.txt, day.svg and the logs of the processes.
    #[arg(long, value_name = "DIR", default_value = "target/day")]
    out: PathBuf,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// All phases in turn, beside clients with transactions, watches and locks
    Timeline,
    /// A busy keyspace beside 10 requests/s, against alone
    Floods,
    /// Each phase beside 10 requests/s, against an idle cluster
    Near,
    /// The same with delays between the zones. --short omits it
    Far,
}

/// Prints and stores each result at once, so that a run that fails later still has it.
struct Report {
    file: PathBuf,
    part: Part,
    rows: Vec<Row>,
}

impl Report {
    fn add(&mut self, mut row: Row) -> Result<()> {
        row.name = format!("{}: {}", name_of(&self.part), row.name);
        eprint!("{}", table(std::slice::from_ref(&row)));
        self.rows.push(row);
        fs::write(&self.file, table(&self.rows)).with_context(|| format!("cannot write {}", self.file.display()))
    }

    fn extend(&mut self, rows: Vec<Row>) -> Result<()> {
        rows.into_iter().try_for_each(|row| self.add(row))
    }
}

/// Runs the scenario. A part that fails does not prevent the later ones.
pub(crate) fn run(plan: Plan, cluster: &ClusterOptions, options: &DayOptions) -> Result<Verdict> {
    let runtime = crate::runtime()?;
    let mut report = Report { file: options.out.join("report.txt"), part: Part::Timeline, rows: Vec::new() };
    let mut is_correct = true;
    for &part in &options.parts {
        let logs = options.out.join(name_of(&part));
        fs::create_dir_all(&logs).with_context(|| format!("cannot create {}", logs.display()))?;
        report.part = part;

        let begun = Instant::now();
        let outcome = runtime.block_on(until_signal(async |sandbox: &Sandbox| {
            let _logs = KeptLogs { sandbox, to: &logs };
            Ok(run_part(sandbox, plan, cluster, options, &mut report).await)
        }))?;

        let detail = match &outcome {
            Ok(()) => format!("no request failed and nothing was lost in {} s", begun.elapsed().as_secs()),
            Err(error) => format!("{error:#}; the logs are in {}", logs.display()),
        };
        report.add(Row::new("failed", f64::from(outcome.is_err()), "", detail).bar(Bar::AtMost(0.0)))?;
        is_correct &= outcome.is_ok();
    }
    Ok(Verdict { rows: report.rows, is_correct })
}

async fn run_part(
    sandbox: &Sandbox,
    plan: Plan,
    cluster: &ClusterOptions,
    options: &DayOptions,
    report: &mut Report,
) -> Result<()> {
    let round_trips = match report.part {
        Part::Timeline | Part::Floods => cluster.round_trips,
        Part::Near => None,
        Part::Far => cluster.round_trips.or(Some(FAR)),
    };
    let site = Site::start(sandbox, cluster, round_trips).await?;
    let control_sandbox = Sandbox::new()?;
    let control_site = Site::start(&control_sandbox, cluster, round_trips).await?;
    let control = LightLoad::create(&control_site, plan.mode).await?;
    match report.part {
        Part::Timeline => timeline::run(&site, &control, plan, options, report).await,
        Part::Floods => floods::run(&site, &control, plan, options, report).await,
        Part::Near | Part::Far => ratios::run(&site, &control, plan, options, report).await,
    }
}

//! Measures the cost of tracing. It compares the same load without a collector and with a collector at several sampling
//! ratios.
//!
//! A process can initialise tracing only once. Each variant therefore has its own process and cluster, and waits while
//! another variant is measured. The variants take turns, and each round starts with a different variant. The results
//! are compared to the first variant in the same round. The second variant is identical to the first one, so the
//! difference between them is noise.
//!
//! Spans are sent to a collector in this process, which only counts them.

mod collector;

use crate::Plan;
use crate::load::Load;
use crate::report::{Row, median};
use crate::scenario::{self, CALLERS, FEW_KEYS};
use crate::unary::UnaryKeyspace;
use crate::{get, put};
use anyhow::{Context, Result, bail};
use clap::Args;
use collector::Collector;
use fulcrum_client::{Client, Mode};
use fulcrum_server::telemetry::{self, TelemetryConfig};
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

/// Name of each variant, and its sampling ratio if it uses a collector.
const VARIANTS: [(&str, Option<f64>); 5] = [
    ("no collector", None),
    ("no collector (repeated)", None),
    ("ratio 0", Some(0.0)),
    ("ratio 0.01", Some(0.01)),
    ("ratio 1", Some(1.0)),
];
const LOADS: [&str; 4] = ["get", "put", "get, pipeline", "put, pipeline"];
const NODES: u32 = 3;
const GROUPS: u32 = 8;

/// Internal options for the process of a variant.
#[derive(Args)]
pub(crate) struct VariantOptions {
    /// Sampling ratio of this variant
    #[arg(long, hide = true)]
    ratio: Option<f64>,
    /// Address of the collector for this variant
    #[arg(long, hide = true)]
    collector: Option<String>,
    /// Run as a variant of the scenario `traces`
    #[arg(long, hide = true)]
    pub(crate) variant: bool,
}

pub(crate) async fn run(plan: Plan) -> Result<Vec<Row>> {
    let collector = Collector::start()?;
    let variants = VARIANTS.iter().map(|(_, ratio)| Process::start(*ratio, collector.address()));
    let mut variants = variants.collect::<Result<Vec<_>>>()?;
    for variant in &mut variants {
        variant.next_line()?;
    }
    let mut rounds = Vec::new();
    for round in 0..=plan.rounds {
        let mut loads = Vec::new();
        for load in LOADS {
            loads.push(turns(&mut variants, load, round as usize, plan.round, &collector)?);
        }
        // Discard the first round: it is a warm-up.
        if round > 0 {
            rounds.push(loads);
        }
    }
    Ok(rows(&rounds))
}

/// Runs one load in each variant.
fn turns(
    variants: &mut [Process],
    load: &str,
    first: usize,
    time: Duration,
    collector: &Collector,
) -> Result<Vec<(Load, u64)>> {
    let count = variants.len();
    let mut measured = vec![(Load::default(), 0); count];
    for turn in 0..count {
        let at = (first + turn) % count;
        let before = collector.spans();
        let reported = variants[at].run(load, time)?;
        measured[at] = (reported, collector.spans() - before);
    }
    Ok(measured)
}

/// Results by round, load and variant, each with the number of spans received during the measurement.
type Rounds = [Vec<Vec<(Load, u64)>>];

fn rows(rounds: &Rounds) -> Vec<Row> {
    let mut rows = Vec::new();
    for (load, load_name) in LOADS.iter().enumerate() {
        for (variant, (variant_name, _)) in VARIANTS.iter().enumerate() {
            let name = format!("{load_name}: {variant_name}");
            let ratios = compared(rounds, load, variant, |load| load.per_second);
            let row = Row::new(&name, median(ratios), "x", detail(rounds, load, variant));
            rows.push(row);
        }
    }
    rows
}

/// Returns, for each round, the ratio of a variant's measured value to that of the first variant.
fn compared(rounds: &Rounds, load: usize, variant: usize, figure: fn(&Load) -> f64) -> Vec<f64> {
    let ratios = rounds.iter().map(|round| figure(&round[load][variant].0) / figure(&round[load][0].0));
    ratios.collect()
}

fn detail(rounds: &Rounds, load: usize, variant: usize) -> String {
    let each = |figure: fn(&Load) -> f64| median(rounds.iter().map(|round| figure(&round[load][variant].0)).collect());
    let ratios = compared(rounds, load, variant, |load| load.per_second);
    let (least, most) =
        ratios.iter().fold((f64::MAX, 0.0_f64), |(least, most), ratio| (least.min(*ratio), most.max(*ratio)));
    let spans = rounds.iter().map(|round| {
        let (load, spans) = &round[load][variant];
        *spans as f64 / load.answered.max(1) as f64
    });
    // Latency is not measured for pipelined requests.
    let latency = match each(|load| load.p99_us) {
        0.0 => String::new(),
        p99_us => format!(
            ", p50 {:.0} us, p99 {p99_us:.0} us ({:.2} x)",
            each(|load| load.p50_us),
            median(compared(rounds, load, variant, |load| load.p99_us)),
        ),
    };
    format!(
        "{least:.2} to {most:.2}; {:.0}/s{latency}, {:.1} us CPU per request ({:.2} x), {:.2} spans per request",
        each(|load| load.per_second),
        each(|load| load.cpu_us),
        median(compared(rounds, load, variant, |load| load.cpu_us)),
        median(spans.collect()),
    )
}

/// The process of a variant. It ends when its standard input is closed.
struct Process {
    child: Child,
    input: Option<ChildStdin>,
    output: BufReader<ChildStdout>,
}

impl Process {
    fn start(ratio: Option<f64>, collector: &str) -> Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("--variant");
        if let Some(ratio) = ratio {
            command.args(["--ratio", &ratio.to_string(), "--collector", collector]);
        }
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let (input, output) = (child.stdin.take(), child.stdout.take());
        Ok(Self {
            input,
            output: BufReader::new(output.context("the process of a variant has no standard output")?),
            child,
        })
    }

    fn next_line(&mut self) -> Result<String> {
        let mut line = String::new();
        if self.output.read_line(&mut line)? == 0 {
            bail!("the process of a variant has stopped; see its error output above");
        }
        Ok(line)
    }

    fn run(&mut self, load: &str, time: Duration) -> Result<Load> {
        let input = self.input.as_mut().context("the process of a variant has no standard input")?;
        writeln!(input, "{} {load}", time.as_millis())?;
        Ok(serde_json::from_str(&self.next_line()?)?)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.input.take());
        // The process ends by itself, because its input is closed.
        let _ = self.child.wait();
    }
}

/// Runs the process of a variant: starts a cluster and executes the requested loads.
pub(crate) async fn serve(variant: &VariantOptions) -> Result<()> {
    let config = TelemetryConfig {
        filter: "error".into(),
        otlp_endpoint: variant.collector.clone(),
        trace_ratio: variant.ratio.unwrap_or_default(),
        ..TelemetryConfig::default()
    };
    let exports = telemetry::init("bench", &config)?;
    let cluster = scenario::cluster(NODES.into()).await?;
    let client = Client::connect(scenario::config(&cluster)).await?;
    let keyspace = scenario::keyspace(&client, "users", Mode::Sync, NODES, GROUPS).await?;
    scenario::fill(&keyspace, FEW_KEYS).await?;
    let pipeline = client.pipeline();
    let at_router = UnaryKeyspace::connect(cluster.router_address(), "users").await?;
    println!("ready");
    while let Some(line) = next_request().await? {
        let (time, load) = line.trim_end().split_once(' ').context("the request does not name a load")?;
        let time = Duration::from_millis(time.parse()?);
        let measured = match load {
            "get" => get::unary(&at_router, time).await?,
            "put" => put::unary(&at_router, CALLERS, time).await?,
            "get, pipeline" => get::pipelined(&pipeline, &keyspace, time).await?,
            "put, pipeline" => put::pipelined(&pipeline, &keyspace, time).await?,
            other => bail!("unknown load '{other}'"),
        };
        // Wait until the last spans are sent, so that they do not count for the next variant.
        tokio::time::sleep(LAST_SPANS).await;
        println!("{}", serde_json::to_string(&measured)?);
    }
    exports.shutdown().await;
    Ok(())
}

/// Longer than the maximum delay before spans are sent.
const LAST_SPANS: Duration = Duration::from_millis(1_200);

/// Reads the next line of standard input without blocking the cluster.
async fn next_request() -> Result<Option<String>> {
    let read = || {
        let mut line = String::new();
        std::io::stdin().read_line(&mut line).map(|bytes| (bytes > 0).then_some(line))
    };
    Ok(tokio::task::spawn_blocking(read).await??)
}

//! Compares the mode `leaderless` with `async` and `raft` on real processes, and measures the pause after a kill.
//!
//! All keyspaces receive the same calls of one client. Each caller writes only its own keys, and the client sends the
//! context of the previous write. No write therefore creates a sibling. A get that finds siblings fails the scenario.

use super::driver::{self, Caller, Turn};
use super::processes::Processes;
use super::work::Work;
use super::{ClusterOptions, with_processes};
use crate::Plan;
use crate::load::Load;
use crate::report::{Bar, Row, median};
use crate::scenario::{self, CALLERS};
use anyhow::Result;
use fastrand::Rng;
use fulcrum_client::{Client, Keyspace, KeyspaceSpec, Level, Mode};
use futures::future::try_join_all;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const REPLICAS: u32 = 3;
const GROUPS: u32 = 8;
const KEYS_PER_CALLER: u64 = 64;
/// The work and the number of callers of each measurement.
const CASES: [(Work, usize); 4] = [(Work::Put, 1), (Work::Put, CALLERS), (Work::Get, 1), (Work::Get, CALLERS)];
/// Pause after each measurement. Replicas that are behind catch up in it, so that they do not slow the next keyspace.
const SETTLE: Duration = Duration::from_millis(500);

/// Number of writers of each keyspace while a node is killed.
const WRITERS: usize = 8;
const KILL_AFTER: Duration = Duration::from_secs(1);
const WRITE_FOR: Duration = Duration::from_secs(5);
const PAUSE_MS_MAX: f64 = 100.0;

/// A `leaderless` keyspace, and the keyspace that it must be as fast as.
struct Pair {
    quorums: &'static str,
    leaderless: Keyspace,
    baseline: Keyspace,
}

/// Runs the scenario.
pub(crate) fn run(plan: Plan, options: &ClusterOptions) -> Result<Vec<Row>> {
    with_processes(options, REPLICAS, async |_, processes| {
        let client = &processes.client;
        let pairs = [
            Pair {
                quorums: "W=R=1",
                leaderless: filled(client, "one", Mode::Leaderless, Some(1)).await?.at(Level::Eventual),
                baseline: filled(client, "async", Mode::Async, None).await?.at(Level::Eventual),
            },
            // Both keyspaces read at their default level: from a majority, and from the primary.
            Pair {
                quorums: "majorities",
                leaderless: filled(client, "majority", Mode::Leaderless, None).await?,
                baseline: filled(client, "raft", Mode::Raft, None).await?,
            },
        ];
        let mut rows = Vec::new();
        for pair in &pairs {
            for (work, callers) in CASES {
                rows.push(compare(pair, work, callers, plan).await?);
            }
        }
        rows.extend(pauses(processes, &pairs).await?);
        Ok(rows)
    })
}

async fn filled(client: &Client, name: &str, mode: Mode, quorum: Option<u32>) -> Result<Keyspace> {
    let spec = KeyspaceSpec { write_quorum: quorum, read_quorum: quorum, ..scenario::spec(mode, REPLICAS, GROUPS) };
    let keyspace = scenario::keyspace_with(client, name, spec).await?;
    scenario::fill(&keyspace, CALLERS as u64 * KEYS_PER_CALLER).await?;
    sleep(SETTLE).await;
    Ok(keyspace)
}

/// Measures both keyspaces in each round, in alternating order.
async fn compare(pair: &Pair, work: Work, callers: usize, plan: Plan) -> Result<Row> {
    let operation = if work.is_get() { "get" } else { "put" };
    let name = format!("{}: {operation}, {callers} at a time", pair.quorums);
    eprintln!("{name} ...");
    let mut rounds = Vec::new();
    for round in 0..plan.rounds as usize {
        let turn = Turn { work, callers, length: plan.round, seed: round * callers };
        let mut loads = [Load::default(), Load::default()];
        for side in [round % 2, 1 - round % 2] {
            loads[side] = measure([&pair.leaderless, &pair.baseline][side], turn).await?;
        }
        rounds.push(loads);
    }
    let describe = |side: usize| {
        let of = |figure: fn(&Load) -> f64| median(rounds.iter().map(|loads| figure(&loads[side])).collect());
        let (rate, p50, p99) = (of(|load| load.per_second), of(|load| load.p50_us), of(|load| load.p99_us));
        format!("{rate:.0}/s, p50 {p50:.0} us, p99 {p99:.0} us")
    };
    let ratios = rounds.iter().map(|[own, baseline]| own.per_second / baseline.per_second);
    let baseline = pair.baseline.name();
    let detail = format!("{}; {baseline}: {}", describe(0), describe(1));
    Ok(Row::new(&name, median(ratios.collect()), &format!("x {baseline}"), detail).bar(Bar::AtLeast(1.0)))
}

async fn measure(keyspace: &Keyspace, turn: Turn) -> Result<Load> {
    let callers =
        (0..turn.callers).map(|number| KeyOwner { keyspace: keyspace.clone(), number, reads: turn.work.is_get() });
    let sample = driver::measure(callers.collect::<Vec<_>>(), turn, || None).await?;
    sleep(SETTLE).await;
    Ok(sample.load)
}

/// A caller that uses only its own keys.
struct KeyOwner {
    keyspace: Keyspace,
    number: usize,
    reads: bool,
}

impl Caller for KeyOwner {
    async fn call(&mut self, draw: &mut Rng) -> Result<()> {
        let key = own_key(self.number, draw);
        if self.reads {
            scenario::get(&self.keyspace, key).await
        } else {
            scenario::put(&self.keyspace, key, scenario::value()).await
        }
    }
}

fn own_key(caller: usize, draw: &mut Rng) -> u64 {
    caller as u64 * KEYS_PER_CALLER + draw.u64(..KEYS_PER_CALLER)
}

/// Writes to all keyspaces at once, first without a fault and then while a node is killed with SIGKILL.
async fn pauses(processes: &mut Processes, pairs: &[Pair]) -> Result<Vec<Row>> {
    eprintln!("killing a node ...");
    let write_all = || {
        let keyspaces = pairs.iter().flat_map(|pair| [&pair.leaderless, &pair.baseline]);
        try_join_all(keyspaces.map(slowest_put_ms))
    };
    let healthy = write_all().await?;
    let kill = async {
        sleep(KILL_AFTER).await;
        processes.nodes[0].server.kill();
    };
    let (killed, ()) = tokio::join!(write_all(), kill);
    processes.nodes[0].restart()?;
    let killed = killed?;
    let rows = pairs.iter().enumerate().map(|(place, pair)| {
        let name = format!("{}: slowest put while a node is killed", pair.quorums);
        let (before, baseline) = (healthy[2 * place], killed[2 * place + 1]);
        let detail = format!("without a kill {before:.0} ms; {}: {baseline:.0} ms", pair.baseline.name());
        Row::new(&name, killed[2 * place], "ms", detail).bar(Bar::AtMost(PAUSE_MS_MAX))
    });
    Ok(rows.collect())
}

async fn slowest_put_ms(keyspace: &Keyspace) -> Result<f64> {
    let slowest = try_join_all((0..WRITERS).map(|writer| slowest_put(keyspace, writer))).await?;
    Ok(slowest.into_iter().max().unwrap_or_default().as_secs_f64() * 1e3)
}

async fn slowest_put(keyspace: &Keyspace, writer: usize) -> Result<Duration> {
    let (began, mut draw, mut slowest) = (Instant::now(), Rng::with_seed(writer as u64), Duration::ZERO);
    while began.elapsed() < WRITE_FOR {
        let sent = Instant::now();
        scenario::put(keyspace, own_key(writer, &mut draw), scenario::value()).await?;
        slowest = slowest.max(sent.elapsed());
    }
    Ok(slowest)
}

//! Measures what snapshots cost transactions, and what a long history of changes costs writes.
//!
//! The two sides of a ratio take turns in each round. Only the history is written once, and then read once.

use super::driver::Turn;
use super::fulcrum::{CREDIT, DEBIT, Fulcrum, LARGE};
use super::processes::{DEADLINE, Processes};
use super::sandbox::Sandbox;
use super::work::Work;
use super::{ClusterOptions, until_signal};
use crate::Plan;
use crate::load::Load;
use crate::report::{Bar, Row, median};
use crate::scenario::{self, CALLERS, REPLICAS};
use anyhow::{Context, Result, ensure};
use clap::Args;
use fulcrum_client::{Client, Config, Keyspace, KeyspaceSpec, Range, WatchEvent, WatchToken};
use fulcrum_lab::ycsb::Histogram;
use fulcrum_test_support::cluster::Member;
use futures::TryStreamExt;
use futures::future::try_join_all;
use std::cell::{Cell, RefCell};
use std::time::Duration;
use tokio::task::LocalSet;
use tokio::time::{Instant, sleep, timeout};

const READERS: u64 = 20;
/// A keyspace with one replica, whose node the last part kills.
const FRAGILE: &str = "fragile";
const HISTORY: &str = "history";
const GROUPS: u32 = 8;
const RECORD_BYTES: u64 = 1_000;
/// The history consists of this many writes of each key.
const PASSES: u64 = 20;
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(50);

/// Options of the scenario `snapshots`.
#[derive(Args)]
pub(crate) struct SnapshotsOptions {
    /// Size of the history in the scenario `snapshots`, in MB. Each of the three nodes stores it.
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    #[arg(default_value_if("short", "true", "200"))]
    history_mb: u64,
}

pub(crate) fn run(plan: Plan, cluster: &ClusterOptions, options: &SnapshotsOptions) -> Result<Vec<Row>> {
    let scenario = until_signal(async |sandbox: &Sandbox| {
        let mut fulcrum = Fulcrum::start(sandbox, cluster, plan).await?;
        let zone = fulcrum.processes.cluster.config(Member::Router(1)).zone;
        fulcrum.processes.add_router(sandbox, zone).await?;

        let mut rows = transfers(&fulcrum, plan).await?;
        rows.push(scans(&fulcrum.processes, plan).await?);
        rows.extend(history(&fulcrum.processes, plan, options.history_mb * 1_000_000).await?);
        rows.push(group_down(&mut fulcrum, plan).await?);
        fulcrum.check_balances().await?;
        Ok(rows)
    });
    LocalSet::new().block_on(&crate::runtime()?, scenario)
}

/// The results of all rounds, with a feature and without it.
struct Sides<T> {
    with: Vec<T>,
    without: Vec<T>,
}

/// Measures both sides in each round, and swaps their order. `measure` receives whether to use the feature.
async fn alternate<T>(processes: &Processes, plan: Plan, measure: impl AsyncFn(bool) -> Result<T>) -> Result<Sides<T>> {
    let mut sides = Sides { with: Vec::new(), without: Vec::new() };
    for round in 0..plan.rounds {
        let first = round.is_multiple_of(2);
        for is_on in [first, !first] {
            processes.settle().await;
            let side = if is_on { &mut sides.with } else { &mut sides.without };
            side.push(measure(is_on).await?);
        }
    }
    Ok(sides)
}

impl Sides<f64> {
    /// The median of the rounds' ratios. It prints all of them, which shows their spread.
    fn ratio(self, name: &str, unit: &str) -> Row {
        let ratios: Vec<f64> = self.with.iter().zip(&self.without).map(|(with, without)| with / without).collect();
        let detail = format!("{:.0} against {:.0} {unit}", median(self.with), median(self.without));
        eprintln!("{name}: {ratios:.2?}");
        Row::new(name, median(ratios), "x", detail)
    }
}

/// Clients of two routers that each take a snapshot, read a key and end the snapshot, in a loop.
struct Readers {
    clients: Vec<Client>,
    keyspaces: &'static [&'static str],
    /// The time until each snapshot began.
    waits: RefCell<Histogram>,
    failures: RefCell<Vec<fulcrum_client::Error>>,
    next_seed: Cell<usize>,
}

impl Readers {
    async fn connect(processes: &Processes, keyspaces: &'static [&'static str], deadline: Duration) -> Result<Self> {
        let mut clients = Vec::new();
        for number in 0..READERS {
            let router = processes.cluster.config(Member::Router(number % 2 + 1));
            clients.push(Client::connect(Config::new(router.address()).deadline(deadline)).await?);
        }
        Ok(Self {
            clients,
            keyspaces,
            waits: RefCell::default(),
            failures: RefCell::default(),
            next_seed: Cell::new(0),
        })
    }

    /// Measures transfers for one round. With `is_on`, the readers run beside them.
    async fn transfers(&self, fulcrum: &Fulcrum, plan: Plan, callers: usize, is_on: bool) -> Result<Load> {
        let seed = self.next_seed.replace(self.next_seed.get() + callers);
        let is_reading = Cell::new(is_on);
        let transfers = async {
            let sample = fulcrum.measure(Turn { work: Work::Transfer, callers, length: plan.round, seed }).await;
            is_reading.set(false);
            sample
        };
        let readers = try_join_all(self.clients.iter().map(|client| self.read_while(client, &is_reading)));

        let (sample, _) = tokio::try_join!(transfers, readers)?;
        Ok(sample.load)
    }

    async fn read_while(&self, client: &Client, is_reading: &Cell<bool>) -> Result<()> {
        while is_reading.get() {
            let asked = Instant::now();
            match client.snapshot(self.keyspaces.iter().copied()).await {
                Ok(snapshot) => {
                    self.waits.borrow_mut().record(asked.elapsed());
                    let got = snapshot.keyspace(DEBIT).get(scenario::key(0)).await?;
                    ensure!(got.value.is_some(), "a snapshot lacks an account");
                    snapshot.end().await;
                }
                Err(error) => {
                    self.failures.borrow_mut().push(error);
                    sleep(PAUSE_AFTER_FAILURE).await;
                }
            }
        }
        Ok(())
    }
}

async fn transfers(fulcrum: &Fulcrum, plan: Plan) -> Result<Vec<Row>> {
    let readers = Readers::connect(&fulcrum.processes, &[DEBIT, CREDIT], DEADLINE).await?;
    let rate = async |is_on| Ok(readers.transfers(fulcrum, plan, CALLERS, is_on).await?.per_second);
    let rates = alternate(&fulcrum.processes, plan, rate).await?;
    if let Some(error) = readers.failures.take().pop() {
        return Err(error).context("cannot begin a snapshot in a healthy cluster");
    }

    let waits = readers.waits.take();
    let detail = format!("median {:.2} s, of {} snapshots", waits.at(0.5).as_secs_f64(), waits.count());
    Ok(vec![
        rates.ratio("transfers beside 20 snapshot clients", "per second").bar(Bar::AtLeast(0.7)),
        Row::new("longest wait for a snapshot", waits.at(1.0).as_secs_f64(), "s", detail).bar(Bar::AtMost(1.0)),
    ])
}

async fn scans(processes: &Processes, plan: Plan) -> Result<Row> {
    let client = processes.client();
    let snapshot = client.snapshot([LARGE]).await?;
    let rate = async |is_on| {
        let all = Range::all();
        let scan = if is_on { snapshot.keyspace(LARGE).scan(all) } else { client.keyspace(LARGE).scan(all) };
        let began = Instant::now();
        let rows = scan.pages().try_fold(0, async |rows, page| Ok(rows + page.rows.len() as u64)).await?;
        ensure!(rows == plan.keys, "a scan has returned {rows} of {} rows", plan.keys);
        Ok(rows as f64 / began.elapsed().as_secs_f64())
    };

    let rates = alternate(processes, plan, rate).await?;
    snapshot.end().await;
    Ok(rates.ratio("scan of a snapshot against a plain scan", "rows/s").bar(Bar::AtLeast(0.8)))
}

async fn history(processes: &Processes, plan: Plan, bytes: u64) -> Result<Vec<Row>> {
    let client = processes.client();
    let spec = scenario::spec(plan.mode, REPLICAS, GROUPS);
    let plain = scenario::keyspace_with(client, "no-history", spec.clone()).await?;
    let kept =
        scenario::keyspace_with(client, HISTORY, KeyspaceSpec { history_bytes: Some(4 * bytes), ..spec }).await?;
    let keys = bytes / RECORD_BYTES / PASSES;
    let seconds_of_pass = async |keyspace: &Keyspace| {
        let began = Instant::now();
        scenario::fill_scattered(keyspace, 0..keys, RECORD_BYTES).await?;
        anyhow::Ok(began.elapsed().as_secs_f64())
    };
    seconds_of_pass(&plain).await?;

    let start = current_token(&kept).await?;
    let mut writing = 0.0;
    for _ in 0..PASSES {
        writing += seconds_of_pass(&kept).await?;
    }
    processes.settle().await;
    let began = Instant::now();
    let limit = DEADLINE + Duration::from_secs_f64(10.0 * writing);
    timeout(limit, consume(&kept, start, keys * PASSES)).await.context("the watch has not reported all changes")??;
    let reading = began.elapsed().as_secs_f64();

    // The history is full from here on, so the measured writes also displace old changes.
    client
        .admin()
        .alter_keyspace(HISTORY, KeyspaceSpec { history_bytes: Some(bytes), ..KeyspaceSpec::default() })
        .await?;
    let pass_mb = (keys * RECORD_BYTES) as f64 / 1e6;
    let rate = async |is_on| Ok(pass_mb / seconds_of_pass(if is_on { &kept } else { &plain }).await?);
    let rates = alternate(processes, plan, rate).await?;

    let detail = format!("{reading:.1} s against {writing:.1} s for {} MB", bytes / 1_000_000);
    Ok(vec![
        rates.ratio("writes with a history against none", "MB/s").bar(Bar::AtLeast(0.85)),
        Row::new("time to read the history against writing it", reading / writing, "x", detail).bar(Bar::AtMost(0.5)),
    ])
}

async fn current_token(keyspace: &Keyspace) -> Result<WatchToken> {
    let mut events = keyspace.watch().with_current().events();
    while events.try_next().await?.context("the watch has ended")? != WatchEvent::CurrentComplete {}
    events.token().context("the watch has no token")
}

async fn consume(keyspace: &Keyspace, from: WatchToken, mut changes: u64) -> Result<()> {
    let mut events = keyspace.watch().from(from).events();
    while changes > 0 {
        let event = events.try_next().await?.context("the watch has ended")?;
        changes -= u64::from(matches!(event, WatchEvent::Change { .. }));
    }
    Ok(())
}

/// Measures how long failing snapshots pause one caller, whose transfers need only the groups that are up.
async fn group_down(fulcrum: &mut Fulcrum, plan: Plan) -> Result<Row> {
    let fragile = scenario::keyspace(fulcrum.processes.client(), FRAGILE, plan.mode, 1, 1).await?;
    let node = fragile.get("any").await?.receipt.replica;
    let deadline = plan.round.max(Duration::from_secs(1));
    let readers = Readers::connect(&fulcrum.processes, &[DEBIT, CREDIT, FRAGILE], deadline).await?;
    fulcrum.processes.cluster.kill(Member::Node(node.0));

    // These transfers wait for the failover of the other groups.
    readers.transfers(fulcrum, plan, CALLERS, false).await?;
    let load = async |is_on| readers.transfers(fulcrum, plan, 1, is_on).await;
    let loads = alternate(&fulcrum.processes, plan, load).await?;
    ensure!(readers.waits.take().count() == 0, "a snapshot has begun although one of its groups is down");

    // A median of the rounds would hide rare pauses.
    let mean = |loads: &[Load], figure: fn(&Load) -> f64| loads.iter().map(figure).sum::<f64>() / loads.len() as f64;
    let paused = mean(&loads.with, stalled_share) - mean(&loads.without, stalled_share);
    let rate = |loads: &[Load]| mean(loads, |load| load.per_second);
    let detail = format!("{:.0} against {:.0} transfers/s", rate(&loads.with), rate(&loads.without));
    Ok(Row::new("pause of transfers with a group down", paused, "of the time", detail).bar(Bar::AtMost(0.1)))
}

/// The share of a single caller's time that its calls took beyond their median.
fn stalled_share(load: &Load) -> f64 {
    1.0 - load.per_second * load.p50_us / 1e6
}

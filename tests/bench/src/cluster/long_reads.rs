//! Measures what a snapshot costs: whole reads beside the same reads with `allow_torn`, and snapshots beside puts.
//!
//! The transfers pass a second router, so the reader's router does not learn their positions.

use super::processes::{Processes, ROUTER};
use super::sandbox::Sandbox;
use super::{ClusterOptions, in_sandbox};
use crate::Plan;
use crate::process::cpu_seconds_of;
use crate::report::{Row, median, table};
use crate::scenario::{self, FEW_KEYS, annotate, key};
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use fulcrum_client::{Client, Config, Keyspace, Range, Scan, WatchEvent, WatchEvents};
use futures::future::ready;
use futures::{StreamExt, TryStreamExt, stream};
use std::cell::RefCell;
use std::pin::pin;
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::{Instant, interval, sleep};

const NODES: u32 = 3;
const GROUPS: u32 = 8;
/// The keyspace of the transfers.
const BANK: &str = "bank";
/// A keyspace that never has a transaction.
const LARGE: &str = "records";

const TRANSFERS_PER_SECOND: u32 = 150;
const TRANSFERS_AT_ONCE_MAX: usize = 256;
const CALLS_PER_ROUND: u32 = 15;
/// The readers are occasional ones. Calls without a gap would keep the router's positions current.
const CALL_GAP: Duration = Duration::from_millis(30);
/// The servers' CPU time has steps of 10 ms, so it needs many calls.
const FIRST_PAGES: usize = 500;
const BATCH_KEYS: u64 = 2_000;
const SHORT_ROWS: u64 = 50;
const WATCHES: u64 = 10_000;
/// Each new watch searches the log that has grown since its start. With all of them, that overloads 2 cores.
const WATCHES_BESIDE_TRANSFERS: u64 = 1_000;
const WATCHES_PER_CLIENT: u64 = 100;

/// Whether a read must be whole.
#[derive(Clone, Copy)]
enum Way {
    Whole,
    Torn,
}

#[derive(Clone, Copy)]
enum Read {
    FirstRow,
    Scan,
    Count,
    Batch,
    ShortScan,
}

/// Each read with its name, and the greatest multiple of the time with `allow_torn` beside transfers.
const READS: [(Read, &str, Option<f64>); 5] = [
    (Read::FirstRow, "first row of a long scan", Some(3.0)),
    (Read::Scan, "scan of 10,000 rows", Some(1.5)),
    (Read::Count, "count of 10,000 rows", Some(1.5)),
    (Read::Batch, "batch of 2,000", Some(1.5)),
    (Read::ShortScan, "scan of 50 rows", None),
];

/// Runs the scenario. After an error, it prints the rows so far.
pub(crate) fn run(plan: Plan, options: &ClusterOptions) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    let measure = async |sandbox: &Sandbox| Bench::start(sandbox, plan, options).await?.measure(&mut rows).await;
    in_sandbox(measure).inspect_err(|_| eprint!("{}", table(&rows)))?;
    Ok(rows)
}

struct Bench {
    plan: Plan,
    fulcrum: Processes,
    bank: Keyspace,
    /// The client of the second router.
    writer: Client,
    /// The milliseconds of each transfer since the last measurement.
    transfer_ms: RefCell<Vec<f64>>,
}

impl Bench {
    async fn start(sandbox: &Sandbox, plan: Plan, options: &ClusterOptions) -> Result<Self> {
        let mut fulcrum = Processes::start(sandbox, options, NODES).await?;
        let bank = scenario::keyspace(&fulcrum.client, BANK, plan.mode, NODES, GROUPS).await?;
        scenario::fill(&bank, FEW_KEYS, Bytes::from_static(b"100")).await?;
        let writer = fulcrum.start_second_router(sandbox).await?;
        Ok(Self { plan, fulcrum, bank, writer, transfer_ms: RefCell::default() })
    }

    async fn measure(&self, rows: &mut Vec<Row>) -> Result<()> {
        self.transfer().await?;
        self.fulcrum.settle().await;
        rows.push(self.snapshots("idle").await?.at_most(3.0));
        rows.extend(self.reads("idle").await?.into_iter().map(|row| Row { bound: None, ..row }));
        rows.push(self.first_pages().await?);
        rows.push(self.watches("idle", WATCHES).await?);

        let beside = async {
            rows.extend(self.reads("transfers").await?);
            rows.push(self.snapshots("transfers").await?);
            rows.push(self.transfers_beside_snapshots().await?);
            rows.push(self.watches("transfers", WATCHES_BESIDE_TRANSFERS).await?);
            Ok(())
        };
        tokio::select! {
            result = self.transfers() => result.context("a transfer has failed")?,
            result = beside => Result::<()>::context(result, "a read beside the transfers has failed")?,
        }
        rows.extend(self.large_scans().await?);
        Ok(())
    }

    async fn transfer(&self) -> Result<()> {
        let (from, to) = (fastrand::u64(..FEW_KEYS / 2), fastrand::u64(FEW_KEYS / 2..FEW_KEYS));
        let commit = self.writer.commit().increment(BANK, key(from), -1).increment(BANK, key(to), 1);
        let took = time_ms(async { commit.send().await.map(drop).map_err(annotate) }).await?;
        self.transfer_ms.borrow_mut().push(took);
        Ok(())
    }

    /// Begins transfers at a fixed rate, until one fails.
    async fn transfers(&self) -> Result<()> {
        let ticks = stream::unfold(interval(Duration::from_secs(1) / TRANSFERS_PER_SECOND), async |mut ticks| {
            ticks.tick().await;
            Some((Ok(()), ticks))
        });
        ticks.try_for_each_concurrent(TRANSFERS_AT_ONCE_MAX, |()| self.transfer()).await
    }

    /// Lets two calls take turns, and returns the median time of each.
    async fn compare(&self, own: impl AsyncFn() -> Result<()>, base: impl AsyncFn() -> Result<()>) -> Result<[f64; 2]> {
        let (mut own_ms, mut base_ms) = (Vec::new(), Vec::new());
        for _ in 0..self.plan.rounds * CALLS_PER_ROUND {
            sleep(CALL_GAP).await;
            own_ms.push(time_ms(own()).await?);
            sleep(CALL_GAP).await;
            base_ms.push(time_ms(base()).await?);
        }
        Ok([median(own_ms), median(base_ms)])
    }

    async fn snapshot(&self) -> Result<()> {
        let snapshot = self.fulcrum.client.snapshot([BANK]).await.map_err(annotate)?;
        let got = snapshot.keyspace(BANK).get(key(0)).await.map_err(annotate)?;
        snapshot.end().await;
        scenario::balance(got.value.as_ref().map(|found| &found.value[..])).map(drop)
    }

    async fn snapshots(&self, load: &str) -> Result<Row> {
        let put = async || scenario::put(&self.bank, 0, Bytes::from_static(b"100")).await;
        let times = self.compare(async || self.snapshot().await, put).await?;
        Ok(ratio(&format!("{load}: snapshot, get and end"), times, "puts"))
    }

    async fn reads(&self, load: &str) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        for (read, name, bound) in READS {
            let whole = async || self.read(read, Way::Whole).await;
            let times = self.compare(whole, async || self.read(read, Way::Torn).await).await.context(name)?;
            rows.push(Row { bound, ..ratio(&format!("{load}: {name}"), times, "of torn") });
        }
        Ok(rows)
    }

    async fn read(&self, read: Read, way: Way) -> Result<()> {
        let scan = scan_of(&self.bank, way);
        let (found, expected) = match read {
            Read::FirstRow => (pin!(scan.rows()).try_next().await?.into_iter().len() as u64, 1),
            Read::Scan => (count_rows(scan).await?, FEW_KEYS),
            Read::Count => (scan.count().await?, FEW_KEYS),
            Read::ShortScan => (count_rows(scan.limit(SHORT_ROWS)).await?, SHORT_ROWS),
            Read::Batch => {
                let batch = self.bank.batch_get((0..BATCH_KEYS).map(key));
                let batch = if matches!(way, Way::Torn) { batch.allow_torn() } else { batch };
                (batch.await?.items.len() as u64, BATCH_KEYS)
            }
        };
        ensure!(found == expected, "a read returned {found} rows, expected {expected}");
        Ok(())
    }

    /// Compares the CPU time of the router and the nodes, including the ends of the snapshots.
    async fn first_pages(&self) -> Result<Row> {
        let cpu_ms = || {
            let router = self.fulcrum.cluster.pid(ROUTER).and_then(cpu_seconds_of);
            router.zip(self.fulcrum.node_cpu_seconds()).map(|(router, nodes)| (router + nodes) * 1e3)
        };
        let mut times = [0.0; 2];
        for (time, way) in times.iter_mut().zip([Way::Whole, Way::Torn]) {
            let before = cpu_ms().context("cannot read the CPU times")?;
            for _ in 0..FIRST_PAGES {
                self.read(Read::FirstRow, way).await?;
            }
            self.fulcrum.settle().await;
            *time = (cpu_ms().context("cannot read the CPU times")? - before) / FIRST_PAGES as f64;
        }
        Ok(ratio("idle: server CPU of a scan that ends early", times, "of torn").at_most(3.0))
    }

    /// Compares the mean time of a transfer beside one snapshot after the other with its time alone.
    async fn transfers_beside_snapshots(&self) -> Result<Row> {
        let length = self.plan.round * self.plan.rounds;
        let mean_ms = || {
            let times = self.transfer_ms.take();
            times.iter().sum::<f64>() / times.len() as f64
        };
        self.transfer_ms.take();
        sleep(length).await;
        let alone = mean_ms();

        let began = Instant::now();
        while began.elapsed() < length {
            self.snapshot().await?;
        }
        Ok(ratio("transfer beside snapshots without a gap", [mean_ms(), alone], "of alone"))
    }

    /// Starts watches of 10 keys each, and waits until all have their current values.
    async fn watches(&self, load: &str, count: u64) -> Result<Row> {
        let config = Config::new(self.fulcrum.router_address());
        let clients: Vec<_> =
            (0..count / WATCHES_PER_CLIENT).map(|_| Client::new(config.clone())).collect::<Result<_, _>>()?;
        // One task for all watches would poll each of them far too often.
        let start = |number: u64| {
            let keyspace = clients[(number / WATCHES_PER_CLIENT) as usize].keyspace(BANK);
            spawn_local(load_watch(keyspace, 10 * number % FEW_KEYS))
        };

        let began = Instant::now();
        let mut open = Vec::new();
        for watch in Vec::from_iter((0..count).map(start)) {
            open.push(watch.await??);
        }
        let seconds = began.elapsed().as_secs_f64();
        drop((open, clients));
        self.fulcrum.settle().await;
        Ok(Row::new(&format!("{load}: start of {count} watches"), seconds, "s", String::new()))
    }

    /// Compares scans of all keys of the large keyspace, alone and beside one caller's puts.
    async fn large_scans(&self) -> Result<[Row; 3]> {
        let large = scenario::keyspace(&self.fulcrum.client, LARGE, self.plan.mode, NODES, GROUPS).await?;
        scenario::fill(&large, self.plan.keys, scenario::value()).await?;
        self.fulcrum.settle().await;

        let scan = async |way| {
            let rows = count_rows(scan_of(&large, way)).await?;
            ensure!(rows == self.plan.keys, "a scan returned {rows} rows, expected {}", self.plan.keys);
            Ok(())
        };
        let [mut alone, mut beside, mut put] = [const { [Vec::new(), Vec::new()] }; 3];
        for _ in 0..self.plan.rounds {
            for way in [Way::Whole, Way::Torn] {
                alone[way as usize].push(time_ms(scan(way)).await?);
                let mut puts = 0_u32;
                let write = async {
                    loop {
                        scenario::put(&large, fastrand::u64(..self.plan.keys), scenario::value()).await?;
                        puts += 1;
                    }
                };
                let took = tokio::select! { took = time_ms(scan(way)) => took, failed = write => failed }?;
                beside[way as usize].push(took);
                put[way as usize].push(took / f64::from(puts));
            }
        }
        let row = |name: &str, times: [Vec<f64>; 2]| ratio(name, times.map(median), "of torn").at_most(1.05);
        let name = format!("scan of {} rows", self.plan.keys);
        Ok([row(&name, alone), row(&format!("{name} beside puts"), beside), row("put beside that scan", put)])
    }
}

/// Watches the 10 keys from `first` on. Returns the open watch after its current values.
async fn load_watch(keyspace: Keyspace, first: u64) -> Result<WatchEvents> {
    let mut prefix = key(first);
    prefix.pop();
    let mut events = keyspace.watch().prefix(prefix).with_current().events();
    while events.next().await.context("a watch has ended")?.map_err(annotate)? != WatchEvent::CurrentComplete {}
    Ok(events)
}

fn scan_of(keyspace: &Keyspace, way: Way) -> Scan {
    let scan = keyspace.scan(Range::all());
    if matches!(way, Way::Torn) { scan.allow_torn() } else { scan }
}

async fn count_rows(scan: Scan) -> Result<u64> {
    scan.rows().try_fold(0, |rows, _| ready(Ok(rows + 1))).await.map_err(annotate)
}

async fn time_ms(call: impl Future<Output = Result<()>>) -> Result<f64> {
    let began = Instant::now();
    call.await?;
    Ok(began.elapsed().as_secs_f64() * 1e3)
}

fn ratio(name: &str, [own_ms, base_ms]: [f64; 2], unit: &str) -> Row {
    Row::new(name, own_ms / base_ms, unit, format!("{own_ms:.2} ms; {base_ms:.2} ms"))
}

//! The foreground load: writes, transfers, a watch, and reads and writes with recorded histories.
//!
//! Writes and transfers form an open loop: they start on schedule, even if earlier ones are still in flight. A latency
//! counts from the scheduled time, so a stall of the generator does not hide a stall of the cluster.

use super::ledger::{Ledger, PREFIX, Violation};
use crate::scenario::{self, annotate, balance};
use anyhow::{Context, Result};
use bytes::Bytes;
use fastrand::Rng;
use fulcrum_checker::{Call, ClientLog, History, Outcome, Seen, ValueId, linearizability};
use fulcrum_client::{ChangeKind, Client, Condition, Error, Keyspace, Level, Range, Version, WatchEvent, WatchEvents};
use fulcrum_cluster::{Partitioning, slot_of};
use fulcrum_types::{ClientId, Index, Slot};
use futures::TryStreamExt;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::task::{JoinHandle, JoinSet, spawn_local};
use tokio::time::{Instant, sleep, sleep_until};

const ACCOUNTS: usize = 1_000;
/// Every fifth write selects one of this many keys, so that keys change repeatedly during a move.
const HOT_KEYS: u64 = 2_000;
/// Number of keys with recorded histories.
const REGISTERS: u64 = 32;
/// Number of callers that use these keys. Each key has one writer, because the checker needs distinct versions and
/// concurrent writes can share a log entry.
const REGISTER_CALLERS: u64 = 4;
const REGISTER_PAUSE: Duration = Duration::from_millis(20);
/// Number of random keys that a write tries. If all of them have a write in flight, the write fails.
const DRAWS: usize = 64;
/// Time that the watch gets after the last write to report the remaining changes.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(60);

/// One completed operation.
#[derive(Clone, Copy)]
pub(super) struct Sample {
    pub(super) scheduled: Instant,
    pub(super) latency: Duration,
}

/// What the load has observed.
pub(super) struct Observations {
    pub(super) ledger: Ledger,
    pub(super) writes: Vec<(Slot, Sample)>,
    pub(super) transfers: Vec<Sample>,
    /// Number of operations that the linearizability checker has verified.
    pub(super) checked_operations: usize,
    /// The balance of each account according to the acknowledged transfers.
    balances: Vec<i64>,
}

/// State that all tasks of the load share.
struct LoadContext {
    client: Client,
    keyspace: Keyspace,
    partitioning: Partitioning,
    keys: u64,
    begun: Instant,
    is_over: Cell<bool>,
    draw: RefCell<Rng>,
    observed: RefCell<Observations>,
}

/// The running load.
pub(super) struct Workload {
    context: Rc<LoadContext>,
    open_loops: [JoinHandle<()>; 2],
    registers: Vec<JoinHandle<ClientLog>>,
    watch: JoinHandle<()>,
}

impl Workload {
    /// Opens the watch and starts the load on a filled keyspace. The rates are per second.
    pub(super) async fn start(client: &Client, name: &str, keys: u64, writes: u32, transfers: u32) -> Result<Self> {
        let keyspace = client.keyspace(name);
        let partitioning = client.admin().show_keyspace(name).await?.options.partitioning();
        let mut events = keyspace.watch().prefix(PREFIX).events();
        events.try_next().await.context("cannot open the watch")?;
        let context = Rc::new(LoadContext {
            client: client.clone(),
            keyspace,
            partitioning,
            keys,
            begun: Instant::now(),
            is_over: Cell::new(false),
            draw: RefCell::new(Rng::with_seed(0)),
            observed: RefCell::new(Observations {
                ledger: Ledger::new(keys as usize),
                writes: Vec::new(),
                transfers: Vec::new(),
                checked_operations: 0,
                balances: vec![0; ACCOUNTS],
            }),
        });
        let registers = (0..REGISTER_CALLERS).map(|caller| spawn_local(use_registers(context.clone(), caller)));
        Ok(Self {
            open_loops: [
                spawn_local(open_loop(context.clone(), writes, write)),
                spawn_local(open_loop(context.clone(), transfers, transfer)),
            ],
            registers: registers.collect(),
            watch: spawn_local(watch(context.clone(), events)),
            context,
        })
    }

    /// Stops the load, waits for all responses, and compares the keyspace with them.
    pub(super) async fn finish(self) -> Result<Observations> {
        let context = self.context;
        context.is_over.set(true);
        futures::future::try_join_all(self.open_loops).await?;
        let history = History::merge(futures::future::try_join_all(self.registers).await?);
        let until = Instant::now() + CATCH_UP_WITHIN;
        while context.is_watch_behind() && !self.watch.is_finished() && Instant::now() < until {
            sleep(Duration::from_millis(50)).await;
        }
        // The watch continues during the scan, so that it can still report a repeated change.
        let mut rows = Box::pin(context.keyspace.scan(Range::prefix(PREFIX)).rows());
        while let Some(row) = rows.try_next().await.map_err(annotate)? {
            context.observed.borrow_mut().ledger.row(&row.key, &row.value);
        }
        context.check_balances().await?;
        self.watch.abort();
        let _ = self.watch.await;
        let context = Rc::into_inner(context).context("a task of the load is still running")?;
        let mut observed = context.observed.into_inner();
        observed.ledger.close();
        let report = linearizability::check(&history);
        observed.checked_operations = report.operations;
        for example in report.violations.iter().map(ToString::to_string).chain(report.undecided) {
            observed.ledger.violations.add(Violation::InvalidHistory, example);
        }
        Ok(observed)
    }
}

impl LoadContext {
    fn below(&self, bound: u64) -> u64 {
        self.draw.borrow_mut().u64(..bound)
    }

    fn now_ns(&self) -> u64 {
        self.begun.elapsed().as_nanos() as u64
    }

    fn violation(&self, kind: Violation, example: String) {
        self.observed.borrow_mut().ledger.violations.add(kind, example);
    }

    fn failed(&self, what: &str, error: &Error) {
        self.violation(Violation::ClientError, format!("{what}: {}: {error}", error.code()));
    }

    fn is_watch_behind(&self) -> bool {
        let ledger = &self.observed.borrow().ledger;
        ledger.watched < ledger.acknowledged
    }

    /// Compares each balance with the acknowledged transfers. Their total would not reveal a repeated transfer.
    async fn check_balances(&self) -> Result<()> {
        let got = self.keyspace.batch_get((0..ACCOUNTS).map(account)).await?;
        for (number, item) in got.items.into_iter().enumerate() {
            let found = balance_or_zero(item?.as_ref().map(|value| &value.value[..]))?;
            let expected = self.observed.borrow().balances[number];
            if found != expected {
                let example = format!("account {number} has the balance {found}, expected {expected}");
                self.violation(Violation::WrongBalance, example);
            }
        }
        Ok(())
    }
}

fn account(number: usize) -> String {
    format!("account{number}")
}

fn balance_or_zero(value: Option<&[u8]>) -> Result<i64> {
    value.map_or(Ok(0), |value| balance(Some(value)))
}

fn sample(scheduled: Instant) -> Sample {
    let latency = scheduled.elapsed();
    Sample { scheduled, latency }
}

/// Starts `rate` operations per second until the load is over. Then waits for their responses.
async fn open_loop<F>(context: Rc<LoadContext>, rate: u32, operation: fn(Rc<LoadContext>, Instant) -> F)
where
    F: Future<Output = ()> + 'static,
{
    let mut in_flight = JoinSet::new();
    let mut scheduled = Instant::now();
    while rate > 0 && !context.is_over.get() {
        sleep_until(scheduled).await;
        let now = Instant::now();
        while scheduled <= now {
            in_flight.spawn_local(operation(context.clone(), scheduled));
            scheduled += Duration::from_secs(1) / rate;
        }
        while let Some(ended) = in_flight.try_join_next() {
            ended.expect("an operation has panicked");
        }
    }
    in_flight.join_all().await;
}

/// Writes the next generation of a random key. Half of the writes require the previous generation.
async fn write(context: Rc<LoadContext>, scheduled: Instant) {
    let first_bound = if context.below(5) == 0 { HOT_KEYS } else { context.keys };
    let begun = (0..DRAWS).find_map(|draw| {
        let number = context.below(if draw == 0 { first_bound } else { context.keys });
        Some((number, context.observed.borrow_mut().ledger.begin(number as usize)?))
    });
    let Some((number, (current, next))) = begun else {
        let example = "almost all keys have a write in flight; lower --rate or raise --keys";
        return context.violation(Violation::ClientError, example.to_owned());
    };
    let condition = match context.below(2) {
        0 => Condition::ValueIs(current),
        _ => Condition::None,
    };
    let key = scenario::key(number);
    let slot = slot_of(key.as_bytes(), context.partitioning);
    match context.keyspace.put(key, next).only_if(condition).send().await {
        Ok(written) => context.observed.borrow_mut().ledger.end(number as usize, &written.outcome),
        Err(error) => context.failed("a write", &error),
    }
    context.observed.borrow_mut().writes.push((slot, sample(scheduled)));
}

/// Transfers 1 between two random accounts.
async fn transfer(context: Rc<LoadContext>, scheduled: Instant) {
    let from = context.below(ACCOUNTS as u64) as usize;
    let to = (from + 1 + context.below(ACCOUNTS as u64 - 1) as usize) % ACCOUNTS;
    let name = context.keyspace.name();
    let transactions = context.client.transactions().attempts(u32::MAX);
    let committed = transactions.run(async |t| -> Result<()> {
        let found = t.get_many([(name, account(from)), (name, account(to))]).await?;
        let (had, has) = (balance_or_zero(found[0].as_deref())?, balance_or_zero(found[1].as_deref())?);
        t.put(name, account(from), (had - 1).to_string());
        t.put(name, account(to), (has + 1).to_string());
        Ok(())
    });
    match committed.await {
        Ok(_) => {
            let mut observed = context.observed.borrow_mut();
            observed.balances[from] -= 1;
            observed.balances[to] += 1;
            observed.transfers.push(sample(scheduled));
        }
        Err(error) => context.violation(Violation::ClientError, format!("a transfer: {error}")),
    }
}

async fn watch(context: Rc<LoadContext>, mut events: WatchEvents) {
    loop {
        match events.try_next().await {
            Ok(Some(WatchEvent::Change { change, .. })) => match &change.kind {
                ChangeKind::Put(put) => context.observed.borrow_mut().ledger.change(&change.key, &put.value),
                _ => context.violation(Violation::WrongEvent, format!("the watch reported {change:?}")),
            },
            Ok(Some(_)) => {}
            Ok(None) => return,
            Err(error) => return context.failed("the watch", &error),
        }
    }
}

/// Alternately writes one of the caller's registers and reads any register. Returns the history.
async fn use_registers(context: Rc<LoadContext>, caller: u64) -> ClientLog {
    let mut log = ClientLog::new(ClientId(caller + 1));
    let index = |version: Version| Index(version.0);
    while !context.is_over.get() {
        let own = context.below(REGISTERS / REGISTER_CALLERS) * REGISTER_CALLERS + caller;
        let (key, value) = (Bytes::from(format!("register{own}")), format!("{caller} {}", log.len()));
        let ticket = log.begin(context.now_ns(), key.clone(), Call::Put(ValueId::of(value.as_bytes())));
        match context.keyspace.put(key, value).send().await {
            Ok(written) => {
                let version = written.version().map(index);
                log.end(ticket, context.now_ns(), Outcome::Written { version }, None);
            }
            Err(error) => context.failed("a write of a register", &error),
        }
        let key = Bytes::from(format!("register{}", context.below(REGISTERS)));
        let ticket = log.begin(context.now_ns(), key.clone(), Call::Get(Level::Linearizable));
        match context.keyspace.get(key).at(Level::Linearizable).send().await {
            Ok(got) => {
                let seen = got.value.map_or(Seen::Absent, |found| Seen::Present {
                    value: ValueId::of(&found.value),
                    version: Some(index(found.version)),
                });
                log.end(ticket, context.now_ns(), Outcome::Read(seen), None);
            }
            Err(error) => context.failed("a read of a register", &error),
        }
        sleep(REGISTER_PAUSE).await;
    }
    log
}

//! The foreground load: writes, transfers, a watch, and reads and writes with recorded histories.
//!
//! Writes and transfers form an open loop: they start on schedule, even if earlier ones are still in flight. A latency
//! counts from the scheduled time, so a stall of the generator does not hide a stall of the cluster.

use super::KEYSPACE;
use crate::cluster::processes::DEADLINE;
use crate::scenario::{self, PREFIX, annotate};
use anyhow::{Context, Result};
use fastrand::Rng;
use fulcrum_client::{Client, Keyspace, Range, WatchEvent, WatchEvents};
use fulcrum_lab::checked_load::bank::{Account, Bank, TransactionLimits};
use fulcrum_lab::checked_load::judge::{Check, check_linearizability};
use fulcrum_lab::checked_load::ledger::{Ledger, LedgerChecks, WriteKind};
use fulcrum_lab::checked_load::traffic::{OperationMix, Pace, Traffic};
use fulcrum_lab::checked_load::{ClientRecords, LoadContext, PlacedKey};
use futures::TryStreamExt;
use futures::future::try_join_all;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{JoinHandle, JoinSet, spawn_local};
use tokio::time::{Instant, sleep, sleep_until};

const ACCOUNTS: usize = 1_000;
/// Every fifth write selects one of this many keys, so that keys change repeatedly during a split.
const HOT_KEYS: usize = 2_000;
/// Number of keys with recorded histories.
const REGISTERS: usize = 32;
/// Number of writers, and of readers. Each key has one writer, because the checker needs distinct versions and
/// concurrent writes can share a log entry.
const REGISTER_WRITERS: usize = 4;
const REGISTER_PACE: Pace = Pace::Pause(Duration::from_millis(20));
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
#[derive(Default)]
pub(super) struct Observations {
    pub(super) writes: Vec<Sample>,
    pub(super) transfers: Vec<Sample>,
    pub(super) checks: Vec<Check>,
}

/// State that all tasks of the load share.
struct Shared {
    context: Arc<LoadContext>,
    client: Client,
    keyspace: Keyspace,
    keys: usize,
    bank: Arc<Bank>,
    ledger: RefCell<Ledger>,
    errors: RefCell<Check>,
    observed: RefCell<Observations>,
}

/// Prints the first violations, even if the scenario fails before its checks.
impl Drop for Shared {
    fn drop(&mut self) {
        let LedgerChecks { writes, reads, changes } = self.ledger.get_mut().checks();
        print_violations([&*self.errors.get_mut(), writes, reads, changes]);
    }
}

pub(super) fn print_violations<const N: usize>(checks: [&Check; N]) {
    checks.iter().flat_map(|check| &check.shown).for_each(|example| eprintln!("violation: {example}"));
}

/// The running load.
pub(super) struct Workload {
    shared: Rc<Shared>,
    open_loops: [JoinHandle<()>; 2],
    registers: JoinSet<ClientRecords>,
    watch: JoinHandle<()>,
}

impl Workload {
    /// Opens the watch and starts the load on the filled keyspace. The rates are per second.
    pub(super) async fn start(client: &Client, keys: usize, writes: u32, transfers: u32) -> Result<Self> {
        let context = Arc::new(LoadContext::new(0));
        let keyspace = client.keyspace(KEYSPACE);
        let info = client.admin().show_keyspace(KEYSPACE).await?;
        let mut events = keyspace.watch().prefix(PREFIX).events();
        events.try_next().await.context("cannot open the watch")?;

        let account = |key| Account { keyspace: KEYSPACE.into(), id: info.id, key: format!("account{key}").into() };
        let accounts = (0..ACCOUNTS).map(account).collect();
        let limits = TransactionLimits { deadline: DEADLINE, attempts: Some(u32::MAX) };
        let bank = Bank::open_with_limits(client, context.clone(), accounts, limits).await?;
        let registers = start_registers(&context, &keyspace).await?;

        let shared = Rc::new(Shared {
            context,
            client: client.clone(),
            keyspace,
            keys,
            bank,
            ledger: Ledger::new(PREFIX, keys, Some(scenario::value())).into(),
            errors: Check::new("errors at clients", 0, "").into(),
            observed: RefCell::default(),
        });
        let writes = spawn_local(open_loop(shared.clone(), writes, write));
        let transfers = spawn_local(open_loop(shared.clone(), transfers, transfer));
        let watch = spawn_local(watch(shared.clone(), events));
        Ok(Self { shared, open_loops: [writes, transfers], registers, watch })
    }

    /// Stops the load, waits for all responses, and compares the keyspace with them.
    pub(super) async fn finish(self) -> Result<Observations> {
        let Shared { context, client, keyspace, bank, ledger, errors, observed, .. } = &*self.shared;
        context.stop();
        try_join_all(self.open_loops).await?;
        let mut records: ClientRecords = self.registers.join_all().await.into_iter().collect();
        let until = Instant::now() + CATCH_UP_WITHIN;
        while ledger.borrow().is_watch_behind() && !self.watch.is_finished() && Instant::now() < until {
            sleep(Duration::from_millis(50)).await;
        }

        // The watch continues during the scan, so that it can still report a repeated change.
        let mut rows = Box::pin(keyspace.scan(Range::prefix(PREFIX)).rows());
        while let Some(row) = rows.try_next().await.map_err(annotate)? {
            ledger.borrow_mut().check_row(&row.key, &row.value);
        }
        let balances = Check { name: "accounts with a wrong balance".into(), ..bank.judge(client).await? };
        self.watch.abort();
        ledger.borrow_mut().end_scan();
        ledger.borrow_mut().end_watch();

        let history = records.take_history(KEYSPACE);
        let registers = Check { name: "histories that are not linearizable".into(), ..check_linearizability(&history) };
        print_violations([&balances, &registers]);

        records.failures.join(bank.records().failures.clone());
        let mut errors = errors.borrow_mut();
        errors.violations += records.failures.by_code.values().sum::<u64>() as usize;
        errors.shown.extend(records.failures.examples.into_values());

        let LedgerChecks { writes, reads, changes } = ledger.borrow().checks().clone();
        let checks = vec![errors.clone(), writes, reads, changes, balances, registers];
        Ok(Observations { checks, ..observed.take() })
    }
}

/// Starts the clients with recorded histories. A writer uses its own registers, and a reader uses all.
async fn start_registers(context: &Arc<LoadContext>, keyspace: &Keyspace) -> Result<JoinSet<ClientRecords>> {
    let keys = try_join_all((0..REGISTERS).map(|key| PlacedKey::locate(keyspace, format!("register{key}")))).await?;
    let mut clients = JoinSet::new();
    for own in keys.chunks(REGISTERS / REGISTER_WRITERS) {
        for (keys, mix) in [(own.to_vec(), OperationMix::PUTS), (keys.clone(), OperationMix::READS)] {
            let number = clients.len() as u64;
            clients.spawn_local(Traffic::new(keys, mix, REGISTER_PACE).run(context.clone(), keyspace.clone(), number));
        }
    }
    Ok(clients)
}

/// Starts `rate` operations per second until the load is over. Then waits for their responses.
async fn open_loop<F>(shared: Rc<Shared>, rate: u32, operation: fn(Rc<Shared>, Rng, Instant) -> F)
where
    F: Future<Output = ()> + 'static,
{
    let mut rng = Rng::with_seed(0);
    let mut in_flight = JoinSet::new();
    let mut scheduled = Instant::now();
    while rate > 0 && !shared.context.is_over() {
        sleep_until(scheduled).await;
        let now = Instant::now();
        while scheduled <= now {
            in_flight.spawn_local(operation(shared.clone(), rng.fork(), scheduled));
            scheduled += Duration::from_secs(1) / rate;
        }
        while let Some(ended) = in_flight.try_join_next() {
            ended.expect("an operation has panicked");
        }
    }
    in_flight.join_all().await;
}

/// Writes the next generation of a random key. Half of the writes require the previous generation.
async fn write(shared: Rc<Shared>, mut rng: Rng, scheduled: Instant) {
    let kind = if rng.bool() { WriteKind::PutIfValue } else { WriteKind::Put };
    let first_bound = if rng.u8(..5) == 0 { HOT_KEYS } else { shared.keys };
    let begun = (0..DRAWS).find_map(|draw| {
        let number = rng.usize(..if draw == 0 { first_bound } else { shared.keys });
        Some((number, shared.ledger.borrow_mut().begin_write(number, kind)?))
    });
    let Some((number, put)) = begun else {
        let error = "almost all keys have a write in flight; lower --rate";
        return shared.errors.borrow_mut().add_violation(error.to_owned());
    };

    let value = put.mutation.value().expect("this load does not delete");
    match shared.keyspace.put(&put.key, value).only_if(put.condition).send().await {
        Ok(written) => shared.ledger.borrow_mut().end_write(number, &written.outcome),
        Err(error) => shared.errors.borrow_mut().add_violation(format!("a write: {}", annotate(error))),
    }
    let sample = Sample { scheduled, latency: scheduled.elapsed() };
    shared.observed.borrow_mut().writes.push(sample);
}

async fn transfer(shared: Rc<Shared>, mut rng: Rng, scheduled: Instant) {
    shared.bank.transfer(&shared.client, 0, &mut rng).await;
    shared.observed.borrow_mut().transfers.push(Sample { scheduled, latency: scheduled.elapsed() });
}

async fn watch(shared: Rc<Shared>, mut events: WatchEvents) {
    loop {
        match events.try_next().await {
            Ok(Some(WatchEvent::Change { change, .. })) => shared.ledger.borrow_mut().check_change(&change),
            Ok(Some(_)) => {}
            Ok(None) => return,
            Err(error) => return shared.errors.borrow_mut().add_violation(format!("the watch: {}", annotate(error))),
        }
    }
}

//! The applications of the day. They use the default deadline, and repeat no request themselves.
//!
//! Writes begin at fixed times, even if earlier ones have not ended. A stall therefore shows in all requests that it
//! would delay. The requests and their checks come from [`fulcrum_lab::checked_load`].

use super::observations::{Observations, RequestKind, Sample};
use super::site::Site;
use super::worker::Worker;
use crate::scenario::{VALUE_BYTES, annotate};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use fulcrum_client::{Client, Config, Keyspace, Lock, Mode, Session, WatchEvent, WatchEvents};
use fulcrum_lab::checked_load::bank::{Account, Bank, OPENING_BALANCE, TransactionLimits, Transfer};
use fulcrum_lab::checked_load::inserts::{InsertOptions, Inserter, WatchedKeys};
use fulcrum_lab::ycsb::random_text;
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::{JoinSet, spawn_local};
use tokio::time::{Instant, interval, sleep, sleep_until, timeout};

/// Each keyspace receives a put and a get in this time, which makes 10 requests/s.
const PERIOD: Duration = Duration::from_millis(200);
/// Number of prefixes in a keyspace that each lie in one group.
const TOPICS: usize = 97;
/// A prefix that spans all groups. It has a quarter of the watches, and a tenth of the writes.
const SHARED_TOPIC: &str = "shared/";
/// Number of accounts in each of the bank's two keyspaces.
const ACCOUNTS: usize = 50;
/// The defaults of the client library.
const TRANSACTION_LIMITS: TransactionLimits = TransactionLimits { deadline: Duration::from_secs(5), attempts: None };
/// Number of watches or locks that are opened or released at a time.
const CONCURRENCY: usize = 64;
const EVENTS_WITHIN: Duration = Duration::from_secs(10);

/// What the applications do. With two strict modes, they also run a transfer between them in each [`PERIOD`].
pub(super) struct Workload {
    /// The keyspaces, which have the names of their modes.
    pub(super) modes: Vec<Mode>,
    pub(super) connections: usize,
    pub(super) watches: usize,
    pub(super) locks: usize,
}

/// Observations that two threads use.
#[derive(Clone, Default)]
pub(super) struct SharedObservations(Arc<Mutex<Observations>>);

impl SharedObservations {
    pub(super) fn lock(&self) -> MutexGuard<'_, Observations> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for the end of the requests of a period, and returns them.
    pub(super) async fn samples(&self, period: &std::ops::Range<Instant>) -> Vec<Sample> {
        loop {
            if let Some(samples) = self.lock().samples(period) {
                return samples;
            }
            sleep(PERIOD).await;
        }
    }
}

/// The running applications.
pub(super) struct Clients {
    pub(super) observations: SharedObservations,
    stop: oneshot::Sender<()>,
    worker: Worker<()>,
}

impl Clients {
    /// Returns when the applications hold their watches and locks, and have begun to send requests.
    pub(super) async fn start(site: &Site<'_>, workload: Workload) -> Result<Self> {
        let configs = (0..workload.connections).map(|number| site.application(number)).collect::<Result<_>>()?;
        let bank = open_bank(&site.client, &workload.modes).await?;
        let observations = SharedObservations::default();
        let shared = observations.clone();
        let (stop, stopped) = oneshot::channel();
        let (start, started) = oneshot::channel();
        let worker = Worker::start(async move || {
            let applications = Applications::connect(configs, workload.modes, bank, shared).await?;
            concurrently((0..workload.watches).map(|number| applications.watch(number))).await?;
            let locks = concurrently((0..workload.locks).map(|number| applications.acquire(number))).await?;
            // Without a receiver, this task is being cancelled.
            let _ = start.send(());
            applications.send_until(stopped).await;
            applications.audit(locks).await
        });
        if started.await.is_err() {
            worker.result().await?;
            bail!("the clients have not started");
        }
        Ok(Self { observations, stop, worker })
    }

    /// Ends the load. Fails if a request has failed, or if a write, lock or event is lost.
    pub(super) async fn finish(self) -> Result<()> {
        drop(self.stop);
        self.worker.result().await
    }
}

/// Opens accounts in the first two strict keyspaces. Returns `None` if there are fewer.
async fn open_bank(client: &Client, modes: &[Mode]) -> Result<Option<Arc<Bank>>> {
    let strict = Vec::from_iter(modes.iter().filter(|mode| mode.is_strict()));
    let [debit, credit, ..] = strict[..] else { return Ok(None) };

    let mut accounts = Vec::new();
    for keyspace in [debit.name(), credit.name()] {
        let id = client.admin().show_keyspace(keyspace).await?.id;
        let account = |number| Account { keyspace: keyspace.to_owned(), id, key: format!("account/{number}").into() };
        accounts.extend((0..ACCOUNTS).map(account));
    }
    Bank::open_with_limits(client, Arc::default(), accounts, TRANSACTION_LIMITS).await.map(Some)
}

struct Applications {
    clients: Vec<Client>,
    modes: Vec<Mode>,
    /// The value of all puts. Earlier applications have written other values to the same keys.
    value: Bytes,
    /// The inserters of each mode: one for each client, with that client's session.
    inserters: BTreeMap<Mode, Vec<Arc<Inserter>>>,
    watches: RefCell<Vec<(Mode, Rc<RefCell<WatchedKeys>>)>>,
    bank: Option<Arc<Bank>>,
    observations: SharedObservations,
}

impl Applications {
    async fn connect(
        configs: Vec<Config>,
        modes: Vec<Mode>,
        bank: Option<Arc<Bank>>,
        observations: SharedObservations,
    ) -> Result<Rc<Self>> {
        let clients = try_join_all(configs.into_iter().map(Client::connect)).await?;
        // The first write of a client also opens its stream and fetches its id.
        for mode in &modes {
            let greet = async |client: &Client| client.keyspace(mode.name()).delete("absent").send().await;
            try_join_all(clients.iter().map(greet)).await?;
        }

        let value = random_text(&mut fastrand::Rng::new(), VALUE_BYTES);
        let mut inserters = BTreeMap::<_, Vec<_>>::new();
        for client in &clients {
            let session = Session::new();
            for &mode in &modes {
                let keyspace = client.keyspace(mode.name()).in_session(&session);
                let options = InsertOptions { value: value.clone(), is_blind: false };
                inserters.entry(mode).or_default().push(Inserter::with_options(keyspace, options));
            }
        }
        Ok(Rc::new(Self { clients, modes, value, inserters, watches: RefCell::default(), bank, observations }))
    }

    fn inserter(&self, mode: Mode, turn: usize) -> &Inserter {
        &self.inserters[&mode][turn % self.clients.len()]
    }

    fn keyspace(&self, mode: Mode, turn: usize) -> &Keyspace {
        self.inserter(mode, turn).keyspace()
    }

    /// Spreads numbers over the suitable modes. Returns a mode, and a number that counts within it.
    fn spread(&self, number: usize, is_suitable: fn(Mode) -> bool) -> (Mode, usize) {
        let modes = Vec::from_iter(self.modes.iter().copied().filter(|mode| is_suitable(*mode)));
        (modes[number % modes.len()], number / modes.len())
    }

    async fn watch(&self, number: usize) -> Result<()> {
        let (mode, turn) = self.spread(number, Mode::is_ordered);
        let prefix = topic(turn, 4);
        let failed = format!("a watch of {prefix} in {mode} failed");
        let mut events = self.keyspace(mode, turn).watch().prefix(&prefix).with_current().events();
        let open = async {
            while events.try_next().await?.context("the stream has ended")? != WatchEvent::CurrentComplete {}
            anyhow::Ok(())
        };
        timeout(EVENTS_WITHIN, open).await.context(failed.clone())?.context(failed.clone())?;

        let observations = self.observations.clone();
        let watched = Rc::new(RefCell::new(WatchedKeys::new(prefix)));
        self.watches.borrow_mut().push((mode, watched.clone()));
        spawn_local(async move {
            let result = follow(events, &watched, &observations).await.context(failed);
            observations.lock().add_result(result);
        });
        Ok(())
    }

    async fn acquire(&self, number: usize) -> Result<Lock> {
        let (mode, turn) = self.spread(number, Mode::is_strict);
        self.keyspace(mode, turn).lock(format!("lock/{turn}")).try_lock().await?.context("a new lock is not free")
    }

    async fn send_until(self: &Rc<Self>, mut stopped: oneshot::Receiver<()>) {
        let lanes = self.modes.len() + 1;
        let mut ticks = interval(PERIOD / lanes as u32);
        let mut requests = JoinSet::new();
        for number in 0.. {
            tokio::select! {
                _ = ticks.tick() => {}
                _ = &mut stopped => break,
            }
            let applications = self.clone();
            requests.spawn_local(async move {
                let turn = number / lanes;
                let result = match applications.modes.get(number % lanes) {
                    Some(mode) => Box::pin(applications.put_and_get(*mode, turn)).await.context(mode.name()),
                    None => Box::pin(applications.transfer(turn)).await.context("a transfer failed"),
                };
                applications.observations.lock().add_result(result);
            });
        }
        requests.join_all().await;
    }

    async fn timed<T>(&self, kind: RequestKind, mode: Option<Mode>, request: impl Future<Output = T>) -> T {
        let begun = Instant::now();
        self.observations.lock().begin_request(begun);
        let result = request.await;
        self.observations.lock().end_request(Sample { kind, mode, begun, latency: begun.elapsed() });
        result
    }

    async fn put_and_get(&self, mode: Mode, turn: usize) -> Result<()> {
        let inserter = self.inserter(mode, turn);
        let key = format!("{}{turn}", topic(turn, 10));
        let read_at = Instant::now() + PERIOD / 2;
        let put = self.timed(RequestKind::Put, Some(mode), inserter.insert(key.clone())).await;
        put.map_err(annotate).context("a put failed")?;

        sleep_until(read_at).await;
        let got = self.timed(RequestKind::Get, Some(mode), inserter.keyspace().get(&key).send()).await;
        let found = got.map_err(annotate).context("a get failed")?.value;
        ensure!(found.is_some_and(|found| found.value == self.value), "a get has missed the put of {key}");
        Ok(())
    }

    /// Moves 1 from one keyspace to the other. The accounts take turns, so that transfers do not conflict.
    async fn transfer(&self, turn: usize) -> Result<()> {
        let Some(bank) = &self.bank else { return Ok(()) };
        let mut transfer = Transfer { from: turn % ACCOUNTS, to: ACCOUNTS + turn % ACCOUNTS, amount: 1 };
        // The direction changes whenever the paying accounts have lost their opening balance.
        if (turn / ACCOUNTS / OPENING_BALANCE as usize) % 2 == 1 {
            std::mem::swap(&mut transfer.from, &mut transfer.to);
        }

        let client = &self.clients[turn % self.clients.len()];
        self.timed(RequestKind::Transaction, None, bank.execute(client, 0, transfer)).await.map_err(annotate)
    }

    async fn audit(&self, locks: Vec<Lock>) -> Result<()> {
        let locks = concurrently(locks.into_iter().map(release)).await.map(drop);
        let results = [locks, self.await_events().await, self.check_writes().await, self.check_balances().await];
        let mut observations = self.observations.lock();
        results.into_iter().for_each(|result| observations.add_result(result));
        observations.check_results()
    }

    /// Waits until each watch has reported exactly the acknowledged writes.
    async fn await_events(&self) -> Result<()> {
        let until = Instant::now() + EVENTS_WITHIN;
        while self.check_events().is_err() && Instant::now() < until {
            sleep(PERIOD).await;
        }
        self.check_events()
    }

    fn check_events(&self) -> Result<()> {
        for (mode, inserters) in &self.inserters {
            let mut acknowledged = BTreeSet::new();
            for inserter in inserters {
                acknowledged.extend(inserter.records().acknowledged.iter().map(|insert| insert.key.clone()));
            }
            for (_, watched) in self.watches.borrow().iter().filter(|(watched_mode, _)| watched_mode == mode) {
                watched.borrow().check(&acknowledged).context(mode.name())?;
            }
        }
        Ok(())
    }

    async fn check_writes(&self) -> Result<()> {
        for (mode, inserters) in &self.inserters {
            let scans = inserters.iter().map(|inserter| inserter.find_lost_by_scan());
            let lost = try_join_all(scans).await.map_err(annotate)?.concat();
            ensure!(lost.is_empty(), "{mode} has lost {} writes, such as {}", lost.len(), lost[0].key);
        }
        Ok(())
    }

    async fn check_balances(&self) -> Result<()> {
        let Some(bank) = &self.bank else { return Ok(()) };
        let check = bank.judge(&self.clients[0]).await?;
        ensure!(check.holds(), "the balances differ from the transfers: {}", check.shown.join("; "));
        Ok(())
    }
}

/// Returns a prefix. One of `shared_every` turns has [`SHARED_TOPIC`].
fn topic(turn: usize, shared_every: usize) -> String {
    if turn.is_multiple_of(shared_every) { SHARED_TOPIC.to_owned() } else { format!("{{{}}}/", turn % TOPICS) }
}

async fn follow(
    mut events: WatchEvents,
    watched: &RefCell<WatchedKeys>,
    observations: &SharedObservations,
) -> Result<()> {
    while let Some(event) = events.try_next().await.map_err(annotate)? {
        if let WatchEvent::Change { change, .. } = event {
            watched.borrow_mut().add(&change.key);
            observations.lock().count_event();
        }
    }
    bail!("the stream has ended")
}

async fn release(lock: Lock) -> Result<()> {
    ensure!(!lock.is_lost() && lock.release().await?, "a lock was lost");
    Ok(())
}

async fn concurrently<T>(tasks: impl Iterator<Item = impl Future<Output = Result<T>>>) -> Result<Vec<T>> {
    stream::iter(tasks).buffer_unordered(CONCURRENCY).try_collect().await
}

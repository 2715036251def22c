//! The applications of the day. They use the default deadline, and repeat no request themselves.
//!
//! Writes begin at fixed times, even if earlier ones have not ended. A stall therefore shows in all requests that it
//! would delay.

use super::ledger::{Ledger, RequestKind, Sample};
use super::site::Site;
use super::worker::Worker;
use crate::scenario::{VALUE_BYTES, annotate, balance};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use fulcrum_client::{Client, Config, Keyspace, Lock, Mode, Range, Row, Session, WatchEvent, WatchEvents};
use fulcrum_lab::ycsb::random_text;
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use std::cell::Cell;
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
const ACCOUNTS: usize = 50;
const ACCOUNT_PREFIX: &str = "account/";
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

/// A ledger that two threads use.
#[derive(Clone, Default)]
pub(super) struct SharedLedger(Arc<Mutex<Ledger>>);

impl SharedLedger {
    pub(super) fn lock(&self) -> MutexGuard<'_, Ledger> {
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
    pub(super) ledger: SharedLedger,
    stop: oneshot::Sender<()>,
    worker: Worker<()>,
}

impl Clients {
    /// Returns when the applications hold their watches and locks, and have begun to send requests.
    pub(super) async fn start(site: &Site<'_>, workload: Workload) -> Result<Self> {
        let configs = (0..workload.connections).map(|number| site.application(number)).collect::<Result<_>>()?;
        let ledger = SharedLedger::default();
        let shared = ledger.clone();
        let (stop, stopped) = oneshot::channel();
        let (start, started) = oneshot::channel();
        let worker = Worker::start(async move || {
            let applications = Applications::connect(configs, workload.modes, shared).await?;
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
        Ok(Self { ledger, stop, worker })
    }

    /// Ends the load. Fails if a request has failed, or if a write, lock or event is lost.
    pub(super) async fn finish(self) -> Result<()> {
        drop(self.stop);
        self.worker.result().await
    }
}

struct Applications {
    clients: Vec<(Client, Session)>,
    modes: Vec<Mode>,
    /// The value of all puts. Earlier applications have written other values to the same keys.
    value: Bytes,
    transfers: Cell<i64>,
    ledger: SharedLedger,
}

impl Applications {
    async fn connect(configs: Vec<Config>, modes: Vec<Mode>, ledger: SharedLedger) -> Result<Rc<Self>> {
        let clients = try_join_all(configs.into_iter().map(Client::connect)).await?;
        // The first write of a client also opens its stream and fetches its id.
        for mode in &modes {
            let greet = async |client: &Client| client.keyspace(mode.name()).delete("absent").send().await;
            try_join_all(clients.iter().map(greet)).await?;
        }
        let clients = clients.into_iter().map(|client| (client, Session::new())).collect();
        let value = random_text(&mut fastrand::Rng::new(), VALUE_BYTES);
        Ok(Rc::new(Self { clients, modes, value, transfers: Cell::new(0), ledger }))
    }

    fn keyspace(&self, mode: Mode, turn: usize) -> Keyspace {
        let (client, session) = &self.clients[turn % self.clients.len()];
        client.keyspace(mode.name()).in_session(session)
    }

    /// Spreads numbers over the suitable keyspaces. Returns a keyspace, and a number that counts within it.
    fn spread(&self, number: usize, is_suitable: fn(Mode) -> bool) -> (Keyspace, usize) {
        let modes = Vec::from_iter(self.modes.iter().copied().filter(|mode| is_suitable(*mode)));
        let turn = number / modes.len();
        (self.keyspace(modes[number % modes.len()], turn), turn)
    }

    /// Returns the keyspaces that the transfers debit and credit.
    fn banks(&self) -> Option<(Mode, Mode)> {
        let mut strict = self.modes.iter().copied().filter(|mode| mode.is_strict());
        strict.next().zip(strict.next())
    }

    async fn watch(&self, number: usize) -> Result<()> {
        let (keyspace, turn) = self.spread(number, Mode::is_ordered);
        let prefix = topic(turn, 4);
        let failed = format!("a watch of {prefix} in {} failed", keyspace.name());
        let mut events = keyspace.watch().prefix(&prefix).with_current().events();
        let open = async {
            while events.try_next().await?.context("the stream has ended")? != WatchEvent::CurrentComplete {}
            anyhow::Ok(())
        };
        timeout(EVENTS_WITHIN, open).await.context(failed.clone())?.context(failed.clone())?;

        let ledger = self.ledger.clone();
        let watch = ledger.lock().add_watch(keyspace.name(), prefix);
        spawn_local(async move {
            let result = follow(events, watch, &ledger).await.context(failed);
            ledger.lock().add_result(result);
        });
        Ok(())
    }

    async fn acquire(&self, number: usize) -> Result<Lock> {
        let (keyspace, turn) = self.spread(number, Mode::is_strict);
        keyspace.lock(format!("lock/{turn}")).try_lock().await?.context("a new lock is not free")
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
                applications.ledger.lock().add_result(result);
            });
        }
        requests.join_all().await;
    }

    async fn timed<T>(&self, kind: RequestKind, request: impl Future<Output = T>) -> T {
        let begun = Instant::now();
        self.ledger.lock().begin_request(begun);
        let result = request.await;
        self.ledger.lock().end_request(Sample { kind, begun, latency: begun.elapsed() });
        result
    }

    async fn put_and_get(&self, mode: Mode, turn: usize) -> Result<()> {
        let keyspace = self.keyspace(mode, turn);
        let key = format!("{}{turn}", topic(turn, 10));
        let read_at = Instant::now() + PERIOD / 2;
        let put = self.timed(RequestKind::Put, keyspace.put(&key, self.value.clone()).send()).await;
        put.map_err(annotate).context("a put failed")?;
        self.ledger.lock().add_write(mode.name(), key.clone().into());

        sleep_until(read_at).await;
        let got = self.timed(RequestKind::Get, keyspace.get(&key).send()).await;
        let found = got.map_err(annotate).context("a get failed")?.value;
        ensure!(found.is_some_and(|found| found.value == self.value), "a get has missed the put of {key}");
        Ok(())
    }

    async fn transfer(&self, turn: usize) -> Result<()> {
        let Some((debit, credit)) = self.banks() else { return Ok(()) };
        let account = &format!("{ACCOUNT_PREFIX}{}", turn % ACCOUNTS);
        let (client, _) = &self.clients[turn % self.clients.len()];
        let transactions = client.transactions();
        let transfer = transactions.run(async |t| -> Result<()> {
            let found = t.get_many([(debit.name(), account), (credit.name(), account)]).await?;
            t.put(debit.name(), account, (balance(found[0].as_deref().or(Some(b"0")))? - 1).to_string());
            t.put(credit.name(), account, (balance(found[1].as_deref().or(Some(b"0")))? + 1).to_string());
            Ok(())
        });
        self.timed(RequestKind::Transaction, transfer).await?;
        self.transfers.update(|transfers| transfers + 1);
        Ok(())
    }

    async fn audit(&self, locks: Vec<Lock>) -> Result<()> {
        let locks = concurrently(locks.into_iter().map(release)).await.map(drop);
        let results = [locks, self.check_events().await, self.check_writes().await, self.check_balances().await];
        let mut ledger = self.ledger.lock();
        results.into_iter().for_each(|result| ledger.add_result(result));
        ledger.check_results()
    }

    async fn check_events(&self) -> Result<()> {
        let until = Instant::now() + EVENTS_WITHIN;
        while self.ledger.lock().check_events().is_err() && Instant::now() < until {
            sleep(PERIOD).await;
        }
        self.ledger.lock().check_events()
    }

    async fn check_writes(&self) -> Result<()> {
        for &mode in &self.modes {
            // In the weaker modes, only the session that has written a key is certain to read it.
            let scans = (0..self.clients.len()).map(|turn| rows(self.keyspace(mode, turn), Range::all()));
            let rows = try_join_all(scans).await?.into_iter().flatten();
            let stored = rows.filter(|row| row.value.value == self.value).map(|row| row.key).collect();
            self.ledger.lock().check_writes(mode.name(), &stored)?;
        }
        Ok(())
    }

    async fn check_balances(&self) -> Result<()> {
        let Some((debit, credit)) = self.banks() else { return Ok(()) };
        for (mode, expected) in [(debit, -self.transfers.get()), (credit, self.transfers.get())] {
            let accounts = rows(self.keyspace(mode, 0), Range::prefix(ACCOUNT_PREFIX)).await?;
            let sum = accounts.iter().map(|row| balance(Some(&row.value.value))).sum::<Result<i64>>()?;
            ensure!(sum == expected, "the balances in {} sum to {sum}, expected {expected}", mode.name());
        }
        Ok(())
    }
}

/// Returns a prefix. One of `shared_every` turns has [`SHARED_TOPIC`].
fn topic(turn: usize, shared_every: usize) -> String {
    if turn.is_multiple_of(shared_every) { SHARED_TOPIC.to_owned() } else { format!("{{{}}}/", turn % TOPICS) }
}

async fn follow(mut events: WatchEvents, watch: usize, ledger: &SharedLedger) -> Result<()> {
    while let Some(event) = events.try_next().await.map_err(annotate)? {
        if let WatchEvent::Change { change, .. } = event {
            ledger.lock().add_event(watch, &change.key);
        }
    }
    bail!("the stream has ended")
}

async fn release(lock: Lock) -> Result<()> {
    ensure!(!lock.is_lost() && lock.release().await?, "a lock was lost");
    Ok(())
}

async fn rows(keyspace: Keyspace, range: Range) -> Result<Vec<Row>> {
    keyspace.scan(range).rows().try_collect().await.map_err(annotate)
}

async fn concurrently<T>(tasks: impl Iterator<Item = impl Future<Output = Result<T>>>) -> Result<Vec<T>> {
    stream::iter(tasks).buffer_unordered(CONCURRENCY).try_collect().await
}

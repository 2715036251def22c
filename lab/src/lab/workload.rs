//! The lab's workload: the same requests to a keyspace of every mode.
//!
//! The workload is an open loop: it sends requests at a fixed rate, whether or not earlier ones were answered. An
//! outage therefore counts with all requests that fall into it, and does not slow the other groups. Half of the
//! requests are reads. The others each write a new key, so that reading the keys back finds every lost write.

use crate::lab::{KEYSPACES, Lab, LabError};
use crate::mutex::lock;
use fulcrum_api::task;
use fulcrum_client::{Client, Error, Keyspace, Session};
use fulcrum_cluster::limits::MAX_BATCH_OPS;
use fulcrum_types::{Level, Mode, Receipt, RequestError};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::task::AbortOnDropHandle;

/// Requests per second that one client sends to each keyspace.
const CLIENT_RATE: u32 = 5;
/// Deadline of a request, including all retries.
pub(crate) const DEADLINE: Duration = Duration::from_secs(1);
/// Values expire, so that a lab that runs for days does not fill the disk.
const TIME_TO_LIVE: Duration = Duration::from_secs(600);
/// At this number of requests in flight, the workload waits.
const IN_FLIGHT_MAX: u32 = 4096;
/// Number of finished requests that [`Lab::samples`] can return.
const SAMPLES_MAX: usize = 65_536;
/// Staleness bound of [`Lab::missing`].
const READ_BACK_BOUND: Duration = Duration::from_millis(100);
/// A linearizable read uses the key from this many writes ago. The newest keys are dirty at a distant `sync` backup.
const SETTLED_AFTER_WRITES: usize = 8;
/// Number of replicas of each group.
const REPLICAS: u32 = 3;

/// The read levels, used in turn. `async` keyspaces do not support the first.
const LEVELS: [Level; 4] =
    [Level::Linearizable, Level::Bounded(Duration::from_millis(500)), Level::Session, Level::Eventual];
/// The same for `leaderless`. Its replicas prove a staleness bound by repair, which takes seconds.
const LEADERLESS_LEVELS: [Level; 3] = [Level::Bounded(Duration::from_secs(10)), Level::Session, Level::Eventual];

/// The read levels that the workload uses in a mode.
pub(crate) fn levels(mode: Mode) -> &'static [Level] {
    match mode {
        Mode::Leaderless => &LEADERLESS_LEVELS,
        mode if mode.is_strict() => &LEVELS,
        _ => &LEVELS[1..],
    }
}

/// Makes the reads of a keyspace see every surviving write that is older than 100 ms.
pub(crate) fn with_fresh_reads(keyspace: Keyspace, mode: Mode) -> Keyspace {
    match mode {
        Mode::Leaderless => keyspace.at(Level::Session).with_read_quorum(REPLICAS),
        _ => keyspace.at(Level::Bounded(READ_BACK_BOUND)),
    }
}

/// One finished request of the workload.
#[derive(Clone, Debug)]
pub struct Sample {
    /// The mode of the keyspace.
    pub mode: Mode,
    /// The level of a read. `None` for a write.
    pub level: Option<Level>,
    /// The key.
    pub key: String,
    /// When the request was sent.
    pub began: Instant,
    /// Time until the response or the error.
    pub took: Duration,
    /// The receipt. `None` if the request failed.
    pub receipt: Option<Receipt>,
}

impl Sample {
    pub(crate) fn is_write(&self) -> bool {
        self.level.is_none()
    }
}

/// A running workload. Dropping it stops the task that starts the requests.
pub(crate) struct Workload {
    /// The number of clients. It only scales the rate of requests.
    clients: watch::Sender<u32>,
    /// Each request in flight holds one permit.
    in_flight: Arc<Semaphore>,
    samples: Arc<Mutex<VecDeque<Sample>>>,
    _task: AbortOnDropHandle<()>,
}

/// A keyspace of the workload.
struct Target {
    keyspace: Keyspace,
    mode: Mode,
    prefix: &'static str,
    /// The session of reads at the `session` level. It observes all writes.
    session: Mutex<Session>,
    samples: Arc<Mutex<VecDeque<Sample>>>,
}

impl Workload {
    /// Starts the workload with no clients. Its keys begin with `prefix`.
    pub(crate) fn start(client: &Client, prefix: &'static str) -> Self {
        let samples = Arc::<Mutex<VecDeque<Sample>>>::default();
        let targets = KEYSPACES.map(|(name, mode)| {
            Arc::new(Target {
                keyspace: client.keyspace(name).within(DEADLINE),
                mode,
                prefix,
                session: Mutex::new(Session::new()),
                samples: samples.clone(),
            })
        });

        let (clients, changes) = watch::channel(0);
        let in_flight = Arc::new(Semaphore::new(IN_FLIGHT_MAX as usize));
        let task = task::spawn(generate(targets, changes, in_flight.clone()));
        Self { clients, in_flight, samples, _task: AbortOnDropHandle::new(task) }
    }

    pub(crate) fn set_clients(&self, clients: u32) {
        self.clients.send_replace(clients);
    }

    /// Stops the clients and waits until their requests have finished.
    pub(crate) async fn finish(&self) {
        self.set_clients(0);
        // All permits are free once the last request has finished.
        drop(self.in_flight.acquire_many(IN_FLIGHT_MAX).await);
    }

    pub(crate) fn samples(&self, since: Instant) -> Vec<Sample> {
        lock(&self.samples).iter().filter(|sample| sample.began >= since).cloned().collect()
    }
}

/// Starts requests at the rate of the current number of clients.
async fn generate(
    targets: [Arc<Target>; KEYSPACES.len()],
    mut clients: watch::Receiver<u32>,
    in_flight: Arc<Semaphore>,
) {
    let mut sent = 0;
    loop {
        let rate = *clients.borrow_and_update() * CLIENT_RATE * targets.len() as u32;
        let mut ticks = tokio::time::interval(Duration::from_secs(1) / rate.max(1));
        // An overloaded machine sends fewer requests. Catching up would overload it further.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);

        // Send one request per tick, until the number of clients changes.
        loop {
            tokio::select! {
                biased;
                changed = clients.changed() => if changed.is_ok() { break } else { return },
                _ = ticks.tick(), if rate > 0 => {}
            }
            let Ok(permit) = in_flight.clone().acquire_owned().await else {
                return;
            };

            // A round sends one request to each keyspace. The order rotates, because a write can wait for the fsync of
            // the write before it.
            let round = sent / targets.len();
            let target = targets[(sent + round / 2) % targets.len()].clone();
            sent += 1;
            task::spawn(async move {
                target.request(round).await;
                drop(permit);
            });
        }
    }
}

impl Target {
    /// Writes a new key in an even round. Reads that key in the next round, or an older one at `linearizable`.
    async fn request(&self, round: usize) {
        let number = round / 2;
        let levels = levels(self.mode);
        let is_read = round % 2 == 1;
        let level = if is_read { Some(levels[number % levels.len()]) } else { None };
        let age = if level == Some(Level::Linearizable) { SETTLED_AFTER_WRITES } else { 0 };
        let key = format!("{}/{:07}", self.prefix, number.saturating_sub(age));

        let began = Instant::now();
        let response = match level {
            Some(level) => self.read(&key, level).await,
            None => self.write(&key, number).await,
        };

        let mut samples = lock(&self.samples);
        if samples.len() == SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back(Sample { mode: self.mode, level, key, began, took: began.elapsed(), receipt: response.ok() });
    }

    async fn write(&self, key: &str, number: usize) -> Result<Receipt, Error> {
        let value = format!("{{\"item\":{number},\"quantity\":{}}}", number % 9 + 1);
        // The key is new, so a leaderless write needs no context.
        let written = self.keyspace.put(key, value).blind().expires_in(TIME_TO_LIVE).await?;
        lock(&self.session).observe(&written.receipt);
        Ok(written.receipt)
    }

    async fn read(&self, key: &str, level: Level) -> Result<Receipt, Error> {
        let keyspace = match level {
            Level::Session => self.keyspace.clone().in_session(&lock(&self.session)),
            _ => self.keyspace.clone(),
        };
        let got = keyspace.get(key).at(level).await;
        // An `async` failover has lost a write that the session observed, so the session cannot continue.
        if let Err(Error::Request(RequestError::HistoryLost { .. })) = got {
            *lock(&self.session) = Session::new();
        }
        Ok(got?.receipt)
    }
}

impl Lab {
    /// Sets the number of clients. Each sends 5 requests per second to each of the [`KEYSPACES`].
    pub fn set_load(&self, clients: u32) {
        self.inner.workload.set_clients(clients);
    }

    /// The number of clients.
    #[must_use]
    pub fn load(&self) -> u32 {
        *self.inner.workload.clients.borrow()
    }

    /// Stops the workload and waits until its requests have finished.
    pub async fn finish_load(&self) {
        self.inner.workload.finish().await;
    }

    /// The finished requests that began at or after `since`, in the order in which they finished.
    #[must_use]
    pub fn samples(&self, since: Instant) -> Vec<Sample> {
        self.inner.workload.samples(since)
    }

    /// Reads keys back and returns those without a value. The reads see every write that was acknowledged before the
    /// call and was not lost.
    ///
    /// # Errors
    /// A key cannot be read.
    pub async fn missing(&self, keyspace: &str, keys: &[String]) -> Result<Vec<String>, LabError> {
        // `async` has no linearizable reads. A bounded read is as good for writes that are older than its bound.
        tokio::time::sleep(READ_BACK_BOUND).await;
        let mode = KEYSPACES.iter().find(|(name, _)| *name == keyspace).map_or(Mode::Sync, |(_, mode)| *mode);
        let keyspace = with_fresh_reads(self.client().keyspace(keyspace), mode);

        let mut missing = Vec::new();
        for batch in keys.chunks(MAX_BATCH_OPS) {
            for (key, item) in batch.iter().zip(keyspace.batch_get(batch).await?.items) {
                if item.map_err(Error::Request)?.is_none() {
                    missing.push(key.clone());
                }
            }
        }
        Ok(missing)
    }
}

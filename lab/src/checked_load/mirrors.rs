//! Clients that read a prefix from their mirrors, and write it with puts, deletes and transactions.

use super::client::{outcome_of_failure, seen};
use super::judge::Check;
use super::{DEADLINE, LoadContext, now, sleep_about};
use crate::mutex::lock;
use bytes::Bytes;
use fastrand::Rng;
use fulcrum_checker::mirrors::{self, Limits};
use fulcrum_checker::{Call, Facts, History, ObservedValue, Operation, Outcome, ValueId};
use fulcrum_client::{Client, Error, Mirror, Range};
use fulcrum_types::{ClientId, Index, Level, Mode, Receipt, StalenessBasis, Version};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::sleep;

const PREFIX: &str = "mirror/";
const KEYS: usize = 8;
/// Most faults outlast the first limit, and some the second.
const LIMITS: Limits = Limits { max_stale: Duration::from_secs(1), if_unreachable: Duration::from_secs(3) };
/// Writes are rarer than reads, because each sends the reads of its key to a router for a while.
const READS_PER_WRITE: u32 = 6;

/// The records of all clients with a mirror.
pub struct Mirrors {
    context: Arc<LoadContext>,
    keyspace: String,
    mode: Mode,
    operations: Mutex<Vec<Operation>>,
    /// The receipts that claim a whole result, or whose reason does not fit their level.
    false_receipts: Mutex<Vec<Receipt>>,
}

fn key(number: usize) -> Bytes {
    format!("{PREFIX}{}", number % KEYS).into()
}

impl Mirrors {
    /// Uses the keys that begin with `mirror/`, in an ordered keyspace that loses no write.
    #[must_use]
    pub fn new(context: Arc<LoadContext>, keyspace: &str, mode: Mode) -> Arc<Self> {
        let keyspace = keyspace.to_owned();
        Arc::new(Self { context, keyspace, mode, operations: Mutex::default(), false_receipts: Mutex::default() })
    }

    /// Reads and writes until the load ends. `pause` is the mean time between two reads. No other caller may use the
    /// same `number`.
    pub async fn run(self: Arc<Self>, client: Client, number: u64, pause: Duration) {
        let keyspace = client.keyspace(&self.keyspace).within(DEADLINE);
        while !self.context.is_over() {
            match keyspace.mirror(PREFIX, LIMITS.max_stale).if_unreachable(LIMITS.if_unreachable).await {
                Ok(mirror) => {
                    return MirrorClient { load: &self, client, mirror, id: ClientId(number) }.run(pause).await;
                }
                Err(_) => sleep(pause).await,
            }
        }
    }

    /// Checks all reads, and counts those from memory. Call it when the clients have stopped.
    #[must_use]
    pub fn judge(&self) -> [Check; 3] {
        let history = History::from_iter(lock(&self.operations).drain(..));
        let receipts = || history.operations().iter().filter_map(|operation| operation.receipt.as_ref());
        let from_memory = || receipts().filter(|receipt| receipt.basis == StalenessBasis::Mirror);
        let lowered = from_memory().filter(|receipt| receipt.achieved != Level::Bounded(LIMITS.max_stale));

        let violations = mirrors::check(&history, LIMITS);
        let reads = Check::new("mirrors state a true age and never go back", receipts().count(), "reads of keys")
            .with_violations(violations.iter().map(|violation| violation.describe(&history)));
        let hits = Check::new("mirrors answer from memory", from_memory().count(), "reads of keys")
            .with_violations(lock(&self.false_receipts).iter().map(|receipt| format!("false claim: {receipt:?}")));
        [reads, hits, Check::new("mirrors answer during outages", lowered.count(), "reads of keys")]
    }
}

struct MirrorClient<'a> {
    load: &'a Mirrors,
    client: Client,
    mirror: Mirror,
    id: ClientId,
}

impl MirrorClient<'_> {
    /// Reads continue while a write waits.
    async fn run(self, pause: Duration) {
        let context = &self.load.context;
        let mut rng = context.rng(self.id.0);
        let mut read_rng = rng.fork();
        let read = async {
            while !context.is_over() {
                let _ = self.read(read_rng.usize(..KEYS), &mut read_rng).await;
                sleep_about(pause, &mut read_rng).await;
            }
        };
        let write = async {
            for turn in (0..).take_while(|_| !context.is_over()) {
                let number = rng.usize(..KEYS);
                self.write(number, format!("{} {turn}", self.id).into(), &mut rng).await;
                // In simulated time, a read in the same instant would count as concurrent.
                sleep(Duration::from_millis(1)).await;
                let _ = self.read(number, &mut rng).await;
                sleep_about(READS_PER_WRITE * pause, &mut rng).await;
            }
        };
        tokio::join!(read, write);
    }

    /// Reads a key, alone or together with others.
    async fn read(&self, number: usize, rng: &mut Rng) -> Result<(), Error> {
        let invoked = now();
        let mut keys = Vec::from_iter((number..KEYS.min(number + 3)).map(key));
        let (values, receipts) = match rng.u32(..4) {
            0 => {
                let batch = self.mirror.batch_get(&keys).await?;
                (batch.items.into_iter().collect::<Result<_, _>>().map_err(Error::Request)?, batch.receipts)
            }
            1 => {
                keys = (number..KEYS).map(key).collect();
                let page = self.mirror.scan(Range::from(&keys[0])).await?;
                let value_of = |key: &Bytes| Some(page.rows.iter().find(|row| row.key == key)?.value.clone());
                (keys.iter().map(value_of).collect(), page.receipts)
            }
            _ => {
                let got = self.mirror.get(&keys[0]).await?;
                (vec![got.value], vec![got.receipt])
            }
        };

        let receipt = &receipts[0];
        let has_right_reason = receipt.lowered.is_some() == (receipt.achieved != receipt.asked);
        if receipt.basis == StalenessBasis::Mirror && (receipt.is_whole || !has_right_reason) {
            lock(&self.load.false_receipts).push(receipt.clone());
        }
        for (key, value) in keys.into_iter().zip(values) {
            let seen: ObservedValue = seen(value.as_ref());
            self.record(key, Call::Get(Level::Bounded(LIMITS.max_stale)), invoked, Outcome::Read(seen), Some(receipt));
        }
        Ok(())
    }

    /// Deletes a key, or puts a unique value. A transaction also puts it into the next key.
    async fn write(&self, number: usize, value: Bytes, rng: &mut Rng) {
        let name = &self.load.keyspace;
        let keyspace = self.client.keyspace(name).within(DEADLINE);
        let mut keys = vec![key(number)];
        let mut call = Call::Put(ValueId::of(&value));

        let invoked = now();
        let versions: Result<Vec<Version>, Error> = match rng.u32(..5) {
            0 => {
                call = Call::Delete;
                keyspace.delete(&keys[0]).await.map(|written| Vec::from_iter(written.version()))
            }
            1 | 2 if self.load.mode.is_strict() => {
                keys.push(key(number + 1));
                let commit =
                    self.client.commit().within(DEADLINE).put(name, &keys[0], &value).put(name, &keys[1], &value);
                commit.await.map(|committed| committed.versions)
            }
            _ => keyspace.put(&keys[0], value).await.map(|written| Vec::from_iter(written.version())),
        };

        for (at, key) in keys.into_iter().enumerate() {
            let outcome = match &versions {
                Ok(versions) => Outcome::Written { version: versions.get(at).map(|version| Index(version.0)) },
                Err(error) => outcome_of_failure(error),
            };
            self.record(key, call, invoked, outcome, None);
        }
    }

    fn record(&self, key: Bytes, call: Call, invoked: u64, outcome: Outcome, receipt: Option<&Receipt>) {
        let returned = (outcome != Outcome::Unknown).then(now);
        let receipt = receipt.map(Facts::from);
        let operation = Operation { client: self.id, key, call, invoked, returned, outcome, receipt, found_at: None };
        lock(&self.load.operations).push(operation);
    }
}

//! Batches and scans beside transactions that insert and delete their keys. Each result must be whole.
//!
//! Writers work on numbered *sets* of three keys. A writer first puts the key `deleted` with a plain write. One
//! transaction then inserts `first` and `second`, and deletes `deleted`. Transactions never conflict.
//! Readers read the newest sets, and some that no writer has begun.

use super::bank::{DEADLINE, find_outcome};
use super::judge::Check;
use super::{LoadContext, now, sleep_about};
use crate::mutex::lock;
use bytes::Bytes;
use fastrand::Rng;
use fulcrum_checker::whole_reads::{self, WholeResult};
use fulcrum_checker::{Element, Step, TransactionHistory, TransactionKey, TransactionLog, TransactionOutcome};
use fulcrum_client::{Client, Error, Keyspace, Range};
use fulcrum_cluster::limits::MAX_BATCH_OPS;
use fulcrum_types::{ClientId, KeyspaceId, Level, Receipt};
use futures::TryStreamExt;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// A read covers this many sets on each side of the next one.
const SETS_AROUND: u64 = 4;
/// The names of the keys of a set, in their order.
const DELETED: &str = "deleted";
const FIRST: &str = "first";
const SECOND: &str = "second";
/// The checker sees each key as a list of the writes that it has had.
const PLAIN_PUT: Element = Element(0);
const TRANSACTION: Element = Element(1);

/// The keys that a read has covered, each with whether it has a value.
type Presence = BTreeMap<Bytes, bool>;

/// The sets, and the records of their writers and readers.
pub struct WholeReads {
    context: Arc<LoadContext>,
    keyspace: String,
    id: KeyspaceId,
    next_set: AtomicU64,
    writes: Mutex<Vec<TransactionLog>>,
    results: Mutex<Vec<WholeResult>>,
    /// The receipts that do not claim a whole and linearizable result.
    weak_receipts: Mutex<Vec<Receipt>>,
}

fn key(set: u64, name: &str) -> Bytes {
    format!("whole/{set:08}/{name}").into()
}

impl WholeReads {
    /// Uses the keys that begin with `whole/`, in a keyspace whose mode has transactions.
    #[must_use]
    pub fn new(context: Arc<LoadContext>, keyspace: &str, id: KeyspaceId) -> Arc<Self> {
        Arc::new(Self {
            context,
            keyspace: keyspace.to_owned(),
            id,
            next_set: AtomicU64::new(SETS_AROUND),
            writes: Mutex::default(),
            results: Mutex::default(),
            weak_receipts: Mutex::default(),
        })
    }

    /// Writes sets until the load ends. `pause` is the mean time between two of them.
    pub async fn write(self: Arc<Self>, client: Client, number: u64, pause: Duration) {
        let mut rng = self.context.rng(number);
        let mut log = TransactionLog::new(ClientId(number));
        while !self.context.is_over() {
            self.write_set(&client, &mut log).await;
            sleep_about(pause, &mut rng).await;
        }
        lock(&self.writes).push(log);
    }

    async fn write_set(&self, client: &Client, log: &mut TransactionLog) {
        let set = self.next_set.fetch_add(1, Ordering::SeqCst);
        let append = |name, element| Step::Append { key: self.recorded(key(set, name)), element };

        let ticket = log.begin(now());
        log.step(&ticket, append(DELETED, PLAIN_PUT));
        // A put without a response could still follow the delete.
        if client.keyspace(&self.keyspace).within(DEADLINE).put(key(set, DELETED), "").await.is_err() {
            return log.end(ticket, now(), TransactionOutcome::Unknown);
        }
        log.end(ticket, now(), TransactionOutcome::Committed);

        let ticket = log.begin(now());
        [DELETED, FIRST, SECOND].into_iter().for_each(|name| log.step(&ticket, append(name, TRANSACTION)));
        let commit = client.commit().within(DEADLINE).put(&self.keyspace, key(set, FIRST), "");
        let commit = commit.put(&self.keyspace, key(set, SECOND), "").delete(&self.keyspace, key(set, DELETED));
        let outcome = match commit.await {
            Ok(done) if done.committed() => TransactionOutcome::Committed,
            Ok(_) => TransactionOutcome::Failed,
            Err(error) => find_outcome(client, &error).await,
        };
        log.end(ticket, now(), outcome);
    }

    /// Reads sets until the load ends. A read may fail beside a fault, but its success must be whole.
    pub async fn read(self: Arc<Self>, client: Client, number: u64, pause: Duration) {
        let mut rng = self.context.rng(number);
        let keyspace = client.keyspace(&self.keyspace).within(DEADLINE);
        while !self.context.is_over() {
            let next = self.next_set.load(Ordering::SeqCst);
            let sets = next - SETS_AROUND..next + SETS_AROUND;
            let keys = Vec::from_iter(sets.clone().flat_map(|set| [DELETED, FIRST, SECOND].map(|name| key(set, name))));

            let invoked = now();
            let result =
                if rng.bool() { batch(&keyspace, keys, &mut rng).await } else { scan(&keyspace, keys, &mut rng).await };
            if let Ok((presence, receipts)) = result {
                let lists = sets.flat_map(|set| self.lists_of(set, &presence)).collect();
                lock(&self.results).push(WholeResult { invoked, returned: now(), lists });
                let is_weak = |receipt: &Receipt| !receipt.is_whole || receipt.achieved != Level::Linearizable;
                lock(&self.weak_receipts).extend(receipts.into_iter().filter(is_weak));
            }
            sleep_about(pause, &mut rng).await;
        }
    }

    fn recorded(&self, key: Bytes) -> TransactionKey {
        TransactionKey { keyspace: self.id, key }
    }

    /// Returns the writes that the covered keys of a set have had.
    fn lists_of(&self, set: u64, presence: &Presence) -> Vec<(TransactionKey, Vec<Element>)> {
        let is_present = |name| presence.get(&key(set, name)).copied();
        let inserted = |name| is_present(name).map(|is_present| if is_present { vec![TRANSACTION] } else { vec![] });
        // Only an insert tells whether an absent key was deleted, or has not been put yet.
        let deleted = match (is_present(DELETED), is_present(FIRST)) {
            (Some(true), _) => Some(vec![PLAIN_PUT]),
            (Some(false), Some(true)) => Some(vec![PLAIN_PUT, TRANSACTION]),
            (Some(false), Some(false)) => Some(vec![]),
            _ => None,
        };
        let lists = [(DELETED, deleted), (FIRST, inserted(FIRST)), (SECOND, inserted(SECOND))];
        lists.into_iter().filter_map(|(name, list)| Some((self.recorded(key(set, name)), list?))).collect()
    }

    /// Checks all results. Call it when the clients have stopped.
    #[must_use]
    pub fn judge(&self) -> Check {
        let history = TransactionHistory::merge(lock(&self.writes).drain(..));
        let results = lock(&self.results);
        let violation = whole_reads::check(&results, &history, |write| write.steps.len() == 1).err();
        Check::new("batches and scans are whole", results.len(), "reads")
            .with_violations(violation.iter().map(|violation| history.describe(violation)))
            .with_violations(lock(&self.weak_receipts).iter().map(|receipt| format!("claims too little: {receipt:?}")))
    }
}

/// Omits the keys that have failed. Every eighth batch has so many further keys that it takes two calls.
async fn batch(keyspace: &Keyspace, mut keys: Vec<Bytes>, rng: &mut Rng) -> Result<(Presence, Vec<Receipt>), Error> {
    rng.shuffle(&mut keys);
    if rng.u32(..8) == 0 {
        let middle = keys.len() / 2;
        keys.splice(middle..middle, vec![key(0, "padding"); MAX_BATCH_OPS - middle]);
    }
    let result = keyspace.batch_get(keys.clone()).await?;
    let items = keys.into_iter().zip(result.items);
    Ok((items.filter_map(|(key, item)| Some((key, item.ok()?.is_some()))).collect(), result.receipts))
}

/// Scans the range of these ordered keys, in either direction. Every third scan has a limit.
async fn scan(keyspace: &Keyspace, mut keys: Vec<Bytes>, rng: &mut Rng) -> Result<(Presence, Vec<Receipt>), Error> {
    let end = fulcrum_types::range::successor(&keys[keys.len() - 1]);
    let mut scan = keyspace.scan(Range::between(keys[0].clone(), end));
    if rng.bool() {
        scan = scan.reverse();
        keys.reverse();
    }
    let limit = if rng.u32(..3) == 0 { rng.usize(1..keys.len() / 2) } else { keys.len() };
    let pages: Vec<_> = scan.limit(limit as u64).pages().try_collect().await?;

    let rows = Vec::from_iter(pages.iter().flat_map(|page| &page.rows).map(|row| &row.key));
    if let Some(last) = rows.get(limit - 1) {
        keys.truncate(keys.iter().position(|key| key == *last).map_or(0, |position| position + 1));
    }
    let presence = keys.iter().map(|key| (key.clone(), rows.contains(&key))).collect();
    Ok((presence, pages.into_iter().flat_map(|page| page.receipts).collect()))
}

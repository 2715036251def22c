//! Clients that run transactions on lists. Each transaction reads some lists and appends to others, in two keyspaces
//! and many groups. A checker decides whether the results have a serial order ([`fulcrum_checker::serializability`]).
//!
//! An attempt that the client retried is known to have aborted. The history records each attempt as a separate
//! transaction, as the checker requires. Every read returns a whole list, so the clients regularly switch to new lists
//! to keep reads small.

use bytes::Bytes;
use fastrand::Rng;
use fulcrum_checker::transactions::{
    Element, Step, TransactionHistory, TransactionKey, TransactionLog, TransactionOutcome as Outcome,
};
use fulcrum_client::{Client, Error};
use fulcrum_lab::checked_load::bank::{DEADLINE, find_outcome};
use fulcrum_lab::checked_load::{Failures, LoadContext, nanos, now, sleep_about};
use fulcrum_types::{ClientId, KeyspaceId};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// Number of lists that are in use at the same time.
const LISTS: u64 = 10;
/// Time after which new lists replace the old ones.
const IN_USE: Duration = Duration::from_secs(10);
const LONGEST: u64 = 4;
const EVERY: Duration = Duration::from_millis(60);
/// Number of lists per transaction in the final read.
const READ_AT_ONCE: usize = 20;

/// A keyspace that stores lists of the list-append workload.
#[derive(Clone, Debug)]
pub struct ListKeyspace {
    /// Name of the keyspace.
    pub keyspace: String,
    /// Id of the keyspace.
    pub id: KeyspaceId,
}

/// The records of the list-append clients.
#[derive(Default)]
pub struct ListRecords {
    /// The transactions and their results.
    pub logs: Vec<TransactionLog>,
    /// Failed transactions.
    pub failures: Failures,
}

impl ListRecords {
    /// Merges the records of another client.
    pub fn join(&mut self, other: ListRecords) {
        self.logs.extend(other.logs);
        self.failures.join(other.failures);
    }

    /// Converts the records to a history for the checker.
    #[must_use]
    pub fn history(&self) -> TransactionHistory {
        TransactionHistory::merge(self.logs.clone())
    }
}

/// A list, identified by its keyspace and number.
#[derive(Clone, Copy)]
struct List<'a> {
    shelf: &'a ListKeyspace,
    number: u64,
}

impl List<'_> {
    fn any<'a>(shelves: &'a [ListKeyspace], rng: &mut Rng, began: u64) -> List<'a> {
        let shelf = rng.usize(..shelves.len());
        let turn = now().saturating_sub(began) / nanos(IN_USE);
        List { shelf: &shelves[shelf], number: turn * LISTS + rng.u64(..LISTS) }
    }

    fn key(self) -> Bytes {
        format!("list/{}", self.number).into()
    }

    fn records(self) -> TransactionKey {
        TransactionKey { keyspace: self.shelf.id, key: self.key() }
    }
}

/// One attempt of a transaction, with the steps that the transaction closure recorded.
struct Attempt {
    began: u64,
    steps: Vec<Step>,
}

/// Runs transactions on random lists until the load ends.
pub async fn appends(
    context: Arc<LoadContext>,
    client: Client,
    shelves: Arc<Vec<ListKeyspace>>,
    number: u64,
    began: u64,
) -> ListRecords {
    let mut rng = context.rng(number);
    let mut log = TransactionLog::new(ClientId(number));
    let mut records = ListRecords::default();
    let next_element = AtomicU64::new(number << 32);
    while !context.is_over() {
        let lists: Vec<(List<'_>, bool)> =
            (0..=rng.u64(..LONGEST)).map(|_| (List::any(&shelves, &mut rng, began), rng.bool())).collect();
        let attempts = Mutex::new(Vec::new());
        let ended = transact(&client, &lists, &attempts, &next_element).await;
        let outcome = match ended {
            Ok(()) => Outcome::Committed,
            Err(error) => {
                records.failures.note("list transaction", &error);
                find_outcome(&client, &error).await
            }
        };
        write_down(&mut log, attempts.into_inner().unwrap_or_else(PoisonError::into_inner), outcome);
        sleep_about(EVERY, &mut rng).await;
    }
    records.logs.push(log);
    records
}

/// Reads each list in `lists`, and appends to each list whose flag is true.
async fn transact(
    client: &Client,
    lists: &[(List<'_>, bool)],
    attempts: &Mutex<Vec<Attempt>>,
    next_element: &AtomicU64,
) -> Result<(), Error> {
    // A retry can read its keys before the closure runs again, so it begins with the last step of the previous attempt.
    let last_step = AtomicU64::new(now());
    let step = |step: Step| {
        last_step.store(now(), Ordering::Relaxed);
        let mut attempts = attempts.lock().unwrap_or_else(PoisonError::into_inner);
        attempts.last_mut().into_iter().for_each(|attempt| attempt.steps.push(step.clone()));
    };
    let done = client.transactions().within(DEADLINE);
    let done = done
        .run(async |t| -> Result<(), Error> {
            let began = last_step.swap(now(), Ordering::Relaxed);
            attempts.lock().unwrap_or_else(PoisonError::into_inner).push(Attempt { began, steps: Vec::new() });
            for (list, append) in lists {
                let (keyspace, key) = (&*list.shelf.keyspace, list.key());
                let found = t.get(keyspace, &key).await?.unwrap_or_default();
                if !append {
                    step(Step::Read { key: list.records(), seen: elements(&found) });
                    continue;
                }
                let element = Element(next_element.fetch_add(1, Ordering::Relaxed));
                step(Step::Append { key: list.records(), element });
                let mut longer = found.to_vec();
                longer.extend_from_slice(&element.0.to_be_bytes());
                t.put(keyspace, key, longer);
            }
            Ok(())
        })
        .await?;
    done.outcome
        .map_err(|_| Error::Config { reason: "a condition failed, although the transaction has none".to_owned() })
}

fn elements(list: &Bytes) -> Vec<Element> {
    let eight = list.chunks(8).map(|chunk| {
        let mut bytes = [0; 8];
        bytes[..chunk.len()].copy_from_slice(chunk);
        Element(u64::from_be_bytes(bytes))
    });
    eight.collect()
}

/// Records all attempts of a transaction. Every attempt except the last is recorded as failed, because the client
/// retries only aborted attempts.
fn write_down(log: &mut TransactionLog, attempts: Vec<Attempt>, outcome: Outcome) {
    let mut attempts = attempts.into_iter().peekable();
    while let Some(attempt) = attempts.next() {
        let ticket = log.begin(attempt.began);
        attempt.steps.into_iter().for_each(|step| log.step(&ticket, step));
        match attempts.peek() {
            Some(next) => log.end(ticket, next.began, Outcome::Failed),
            None => log.end(ticket, now(), outcome),
        }
    }
}

/// Reads all lists that the clients have used, several per transaction.
///
/// # Errors
/// A transaction failed or exceeded its deadline.
pub async fn read_all(
    client: &Client,
    shelves: &[ListKeyspace],
    records: &ListRecords,
    number: ClientId,
) -> Result<TransactionLog, Error> {
    let history = records.history();
    let steps = history.transactions().iter().flat_map(|transaction| &transaction.steps);
    let mut keys: Vec<&TransactionKey> = steps.map(Step::key).collect();
    keys.sort_unstable();
    keys.dedup();
    let name = |id: KeyspaceId| shelves.iter().find(|shelf| shelf.id == id).map_or("", |shelf| &*shelf.keyspace);
    let mut log = TransactionLog::new(number);
    for keys in keys.chunks(READ_AT_ONCE) {
        let ticket = log.begin(now());
        let named = keys.iter().map(|key| (name(key.keyspace), key.key.clone()));
        let seen = client.transactions().within(DEADLINE).snapshot(named).await?;
        for (key, value) in keys.iter().zip(&seen.values) {
            let list = value.as_ref().map(|found| found.value.clone()).unwrap_or_default();
            log.step(&ticket, Step::Read { key: (*key).clone(), seen: elements(&list) });
        }
        log.end(ticket, now(), Outcome::Committed);
    }
    Ok(log)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_checker::serializability::{self, Verdict};

    fn key() -> TransactionKey {
        TransactionKey { keyspace: KeyspaceId(1), key: "list/0".into() }
    }

    fn append(element: u64) -> Step {
        Step::Append { key: key(), element: Element(element) }
    }

    fn read(seen: &[u64]) -> Step {
        Step::Read { key: key(), seen: seen.iter().copied().map(Element).collect() }
    }

    fn attempt(began: u64, step: Step) -> Attempt {
        Attempt { began, steps: vec![step] }
    }

    fn judged(log: TransactionLog) -> Verdict {
        serializability::check(&TransactionHistory::merge([log])).verdict()
    }

    #[test]
    fn elements_are_decoded_in_order() {
        let stored = [7_u64, 1 << 32].map(u64::to_be_bytes).concat();
        assert_eq!(elements(&stored.into()), [Element(7), Element(1 << 32)]);
        assert!(elements(&Bytes::new()).is_empty());
    }

    #[test]
    fn a_retried_attempt_must_not_be_visible() {
        for (seen, serializable) in [(&[2][..], true), (&[1, 2], false), (&[], false)] {
            let mut log = TransactionLog::new(ClientId(1));
            write_down(&mut log, vec![attempt(10, append(1)), attempt(20, append(2))], Outcome::Committed);
            write_down(&mut log, vec![attempt(now(), read(seen))], Outcome::Committed);
            assert_eq!(log.len(), 3);
            assert_eq!(judged(log) == Verdict::Serializable, serializable, "{seen:?}");
        }
    }

    #[test]
    fn an_append_with_an_unknown_outcome_may_be_visible_or_not() {
        for seen in [&[][..], &[1]] {
            let mut log = TransactionLog::new(ClientId(1));
            write_down(&mut log, vec![attempt(10, append(1))], Outcome::Unknown);
            write_down(&mut log, vec![attempt(now(), read(seen))], Outcome::Committed);
            assert_eq!(judged(log), Verdict::Serializable);
        }
    }
}

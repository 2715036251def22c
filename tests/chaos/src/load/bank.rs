//! Clients of the bank workload. Some use transactions to transfer money between accounts of two keyspaces. Others read
//! a consistent snapshot of all balances.

use super::{Failures, LoadContext, PlacedKey, now};
use bytes::Bytes;
use fulcrum_checker::bank::{Account as Opened, BankLog, Ledger};
use fulcrum_checker::transactions::{TransactionKey, TransactionOutcome as Outcome};
use fulcrum_cli::workload::Rng;
use fulcrum_client::{Client, Error, TransactionOutcome, UnfinishedTransaction};
use fulcrum_types::{ClientId, KeyspaceId, Versioned};
use std::sync::Arc;
use std::time::Duration;

/// Time limit for one transaction, including all its attempts. Longer than a failover.
pub(super) const DEADLINE: Duration = Duration::from_secs(4);
/// Time limit for looking up the outcome of a transaction whose response was lost.
const LOOK_UP_WITHIN: Duration = Duration::from_secs(6);
const TRANSFER_EVERY: Duration = Duration::from_millis(100);
/// Interval between two bank statements (reads of all balances). A statement succeeds only if no transfer commits while
/// it reads.
const STATEMENT_EVERY: Duration = Duration::from_millis(120);
const LARGEST: u64 = 100;
/// Opening balance of each account.
pub const OPENING: u64 = 1_000;

/// Prefix of error messages.
const LABEL: &str = "bank transaction";

/// An account of the bank.
#[derive(Clone, Debug)]
pub struct Account {
    /// Name of its keyspace.
    pub keyspace: String,
    /// Id of its keyspace.
    pub id: KeyspaceId,
    /// The account's key and group.
    pub place: PlacedKey,
}

/// The records of the bank's clients.
#[derive(Default)]
pub struct BankRecords {
    /// The operations and their results.
    pub logs: Vec<BankLog>,
    /// Failed transactions.
    pub failures: Failures,
    /// Number of committed transfers.
    pub moved: u64,
}

impl BankRecords {
    /// Merges the records of another client.
    pub fn join(&mut self, other: BankRecords) {
        self.logs.extend(other.logs);
        self.moved += other.moved;
        self.failures.join(other.failures);
    }

    /// Converts the records to a ledger for the checker.
    #[must_use]
    pub fn ledger(&self, accounts: &[Account]) -> Ledger {
        let opened = |account: &Account| Opened {
            key: TransactionKey { keyspace: account.id, key: account.place.key.clone() },
            opening: i64::try_from(OPENING).unwrap_or(i64::MAX),
        };
        Ledger::merge(accounts.iter().map(opened).collect(), self.logs.clone())
    }
}

fn balance(value: &Bytes) -> Option<u64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}

/// Transfers random amounts until the load ends.
pub async fn transfers(
    context: Arc<LoadContext>,
    client: Client,
    accounts: Arc<Vec<Account>>,
    number: u64,
) -> BankRecords {
    let mut rng = Rng::stream(context.seed, number);
    let mut log = BankLog::new(ClientId(number));
    let mut records = BankRecords::default();
    let all = accounts.len() as u64;
    while !context.is_over() {
        let from = rng.below(all);
        let to = (from + 1 + rng.below(all - 1)) % all;
        let (from, to) = (usize::try_from(from).unwrap_or(0), usize::try_from(to).unwrap_or(0));
        let amount = 1 + rng.below(LARGEST);
        let ticket = log.begin(now(), from, to, amount);
        let outcome = match transfer(&client, &accounts[from], &accounts[to], amount).await {
            Ok(true) => Outcome::Committed,
            Ok(false) => Outcome::Failed,
            Err(error) => {
                records.failures.note(LABEL, &error);
                became(&client, &error).await
            }
        };
        log.end(ticket, now(), outcome);
        records.moved += u64::from(outcome == Outcome::Committed);
        tokio::time::sleep(TRANSFER_EVERY.mul_f64(0.5 + rng.unit())).await;
    }
    records.logs.push(log);
    records
}

/// Transfers an amount. Returns whether the balance was sufficient.
async fn transfer(client: &Client, from: &Account, to: &Account, amount: u64) -> Result<bool, Error> {
    let done = client
        .transactions()
        .within(DEADLINE)
        .run(async |t| -> Result<_, Error> {
            let both = [(&*from.keyspace, &from.place.key), (&*to.keyspace, &to.place.key)];
            let found = t.get_many(both).await?;
            let found: Vec<u64> = found.iter().flatten().filter_map(balance).collect();
            let [had, has] = found[..] else { return Ok(false) };
            let Some(left) = had.checked_sub(amount) else {
                return Ok(false);
            };
            t.put(&from.keyspace, &from.place.key, left.to_string());
            t.put(&to.keyspace, &to.place.key, (has + amount).to_string());
            Ok(true)
        })
        .await?;
    Ok(done.outcome == Ok(true))
}

/// Determines the outcome of a transaction that returned an error.
pub(super) async fn became(client: &Client, error: &Error) -> Outcome {
    match error {
        Error::UnknownTransaction { transaction, .. } => look_up(client, transaction).await,
        error if error.nothing_applied() => Outcome::Failed,
        _ => Outcome::Unknown,
    }
}

async fn look_up(client: &Client, transaction: &UnfinishedTransaction) -> Outcome {
    let look_up = client.transaction_outcome(transaction).settle().within(LOOK_UP_WITHIN);
    match look_up.await {
        Ok(TransactionOutcome::Committed(_)) => Outcome::Committed,
        Ok(TransactionOutcome::Aborted(_)) => Outcome::Failed,
        _ => Outcome::Unknown,
    }
}

/// Reads all balances periodically until the load ends.
pub async fn statements(
    context: Arc<LoadContext>,
    client: Client,
    accounts: Arc<Vec<Account>>,
    number: u64,
) -> BankRecords {
    let mut log = BankLog::new(ClientId(number));
    let mut records = BankRecords::default();
    while !context.is_over() {
        if let Err(error) = statement(&client, &accounts, &mut log).await {
            records.failures.note(LABEL, &error);
        }
        tokio::time::sleep(STATEMENT_EVERY).await;
    }
    records.logs.push(log);
    records
}

/// Reads all balances once and records them.
///
/// # Errors
/// The transaction failed or exceeded its deadline.
pub async fn statement(client: &Client, accounts: &[Account], log: &mut BankLog) -> Result<(), Error> {
    let began = now();
    let keys = accounts.iter().map(|account| (&*account.keyspace, &account.place.key));
    let seen = client.transactions().within(DEADLINE).snapshot(keys).await?;
    let value = |found: &Option<Versioned>| -> Option<i64> {
        let balance = balance(&found.as_ref()?.value)?;
        i64::try_from(balance).ok()
    };
    log.statement(began, now(), seen.values.iter().map(value).collect());
    Ok(())
}

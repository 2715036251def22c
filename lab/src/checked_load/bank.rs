//! The bank: some clients move money between random accounts in transactions. Others take statements, which are
//! consistent reads of all accounts.
//!
//! Every statement must be consistent with applying each acknowledged transfer atomically and exactly once. The total
//! therefore never changes. A statement fails if a transfer commits during its read, so the clients pause between
//! transfers.

use super::judge::Check;
use super::{Failures, LoadContext, between, now, sleep_about};
use crate::mutex::lock;
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use fastrand::Rng;
use fulcrum_api::platform;
use fulcrum_checker::bank::{self, BankLog, Ledger};
use fulcrum_checker::transactions::{TransactionKey, TransactionOutcome as Outcome};
use fulcrum_client::{Client, Error, Range, TransactionOutcome, TransactionResult, Transactions};
use fulcrum_terminal::count;
use fulcrum_types::{ClientId, KeyspaceId};
use futures::TryStreamExt;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// Deadline of a transaction, including all attempts. It is longer than a failover takes.
pub const DEADLINE: Duration = Duration::from_secs(4);
/// Deadline for looking up the outcome of a transaction whose response was lost.
const LOOK_UP_WITHIN: Duration = Duration::from_secs(6);
/// The balance of each new account.
const OPENING_BALANCE: i64 = 1_000;
const LARGEST_TRANSFER: u64 = 100;
/// Client number of the final statement. It is greater than the numbers of all clients of the load.
const FINAL_CLIENT: u64 = 1_000_000;

/// An account of the bank.
#[derive(Clone, Debug)]
pub struct Account {
    /// Name of its keyspace.
    pub keyspace: String,
    /// Id of its keyspace.
    pub id: KeyspaceId,
    /// Its key.
    pub key: Bytes,
}

/// How a client reads the accounts of a statement.
#[derive(Clone, Copy)]
pub enum Statement {
    /// In one call.
    Snapshot,
    /// In two calls of a transaction. The commit validates that both calls saw the same state.
    Validated,
    /// One by one, from a snapshot of their keyspaces.
    AtCut,
    /// In one batch of gets. All accounts must be in one keyspace.
    Batch,
    /// In one scan. All accounts must be in one keyspace.
    Scan,
}

/// When a transaction of the bank gives up.
#[derive(Clone, Copy, Debug)]
pub struct TransactionLimits {
    /// The deadline for all attempts together.
    pub deadline: Duration,
    /// The maximum number of attempts. `None` selects the default of the client library.
    pub attempts: Option<u32>,
}

/// What the clients of the bank have measured.
#[derive(Default)]
pub struct BankRecords {
    /// Duration of each transfer that moved money.
    pub transfers: Vec<Duration>,
    /// The transfers across groups, by the order of their votes.
    pub schedules: ScheduleCounts,
    /// The failed transactions.
    pub failures: Failures,
    /// Number of statements whose balances do not add up to the total.
    wrong_totals: usize,
    /// Number of attempts of the finished transactions.
    pub(crate) attempts: usize,
}

/// Numbers of commits on several groups, by their schedule.
#[derive(Clone, Copy, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct ScheduleCounts {
    /// All groups have voted at once, in one round.
    pub parallel: usize,
    /// The commit has taken further rounds, usually because the home group has voted last.
    pub home_last: usize,
}

impl BankRecords {
    fn note_transfer(&mut self, done: &TransactionResult<bool>, took: Duration) -> Outcome {
        self.attempts += done.attempts as usize;
        if done.outcome != Ok(true) {
            return Outcome::Failed;
        }
        self.transfers.push(took);
        if done.receipts.len() > 1 {
            self.schedules.parallel += usize::from(done.rounds == 1);
            self.schedules.home_last += usize::from(done.rounds > 1);
        }
        Outcome::Committed
    }

    fn note_failure(&mut self, error: &Error) {
        self.failures.note("bank transaction", error);
    }
}

/// The accounts, and the records of all their clients.
pub struct Bank {
    context: Arc<LoadContext>,
    accounts: Vec<Account>,
    limits: TransactionLimits,
    /// One log for each finished transfer and statement.
    logs: Mutex<Vec<BankLog>>,
    records: Mutex<BankRecords>,
}

impl Bank {
    /// Opens at least two accounts in one transaction.
    ///
    /// # Errors
    /// The transaction did not commit.
    pub async fn open(client: &Client, context: Arc<LoadContext>, accounts: Vec<Account>) -> Result<Arc<Self>> {
        Self::open_with_limits(client, context, accounts, TransactionLimits { deadline: DEADLINE, attempts: None })
            .await
    }

    /// Like [`Self::open`], with other limits for each transaction.
    ///
    /// # Errors
    /// The transaction did not commit.
    pub async fn open_with_limits(
        client: &Client,
        context: Arc<LoadContext>,
        accounts: Vec<Account>,
        limits: TransactionLimits,
    ) -> Result<Arc<Self>> {
        let mut opening = client.commit();
        for account in &accounts {
            opening = opening.put(&account.keyspace, &account.key, OPENING_BALANCE.to_string());
        }

        let opened = opening.await.context("cannot open the accounts")?;
        ensure!(opened.committed(), "the transaction that opens the accounts did not commit");
        Ok(Arc::new(Self { context, accounts, limits, logs: Mutex::default(), records: Mutex::default() }))
    }

    /// The sum of all balances.
    #[must_use]
    pub fn total(&self) -> i64 {
        OPENING_BALANCE * self.accounts.len() as i64
    }

    /// Locks the measurements.
    pub fn records(&self) -> MutexGuard<'_, BankRecords> {
        lock(&self.records)
    }

    /// Makes transfers until the load ends. `pause` is the mean time between two of them.
    pub async fn transfers(self: Arc<Self>, client: Client, number: u64, pause: Duration) {
        let mut rng = self.context.rng(number);
        while !self.context.is_over() {
            self.transfer(&client, number, &mut rng).await;
            sleep_about(pause, &mut rng).await;
        }
    }

    /// Makes and records one random transfer. `number` identifies the client in the history.
    pub async fn transfer(&self, client: &Client, number: u64, rng: &mut Rng) {
        let accounts = &self.accounts;
        let from = rng.usize(..accounts.len());
        let to = (from + rng.usize(1..accounts.len())) % accounts.len();
        let amount = rng.u64(1..=LARGEST_TRANSFER);

        let began = now();
        let result = move_money(self.transactions(client), &accounts[from], &accounts[to], amount.cast_signed()).await;
        let outcome = match &result {
            Ok(done) => self.records().note_transfer(done, between(began, now())),
            Err(error) => {
                self.records().note_failure(error);
                find_outcome(client, error).await
            }
        };

        let mut log = BankLog::new(ClientId(number));
        let ticket = log.begin(began, from, to, amount);
        log.end(ticket, now(), outcome);
        lock(&self.logs).push(log);
    }

    /// Takes statements until the load ends. `pause` is the time between two of them.
    pub async fn statements(self: Arc<Self>, client: Client, number: u64, pause: Duration, kind: Statement) {
        while !self.context.is_over() {
            // A snapshot is no transaction. It may fail after a fault, so that transfers need not wait.
            if let Err(error) = self.statement(&client, number, kind).await
                && !matches!(kind, Statement::AtCut)
            {
                self.records().note_failure(&error);
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Takes and records one statement.
    ///
    /// # Errors
    /// The accounts could not be read.
    pub async fn statement(&self, client: &Client, number: u64, kind: Statement) -> Result<(), Error> {
        let began = now();
        let values = self.read_accounts(client, kind).await?;
        let ended = now();

        let balances: Vec<Option<i64>> = values.iter().map(|value| balance(value.as_ref()?)).collect();
        if balances.iter().flatten().sum::<i64>() != self.total() {
            self.records().wrong_totals += 1;
        }

        let mut log = BankLog::new(ClientId(number));
        log.statement(began, ended, balances);
        lock(&self.logs).push(log);
        Ok(())
    }

    async fn read_accounts(&self, client: &Client, kind: Statement) -> Result<Vec<Option<Bytes>>, Error> {
        let keys: Vec<_> =
            self.accounts.iter().map(|account| (account.keyspace.clone(), account.key.clone())).collect();
        match kind {
            Statement::Snapshot => {
                let snapshot = self.transactions(client).snapshot(keys).await?;
                Ok(snapshot.values.into_iter().map(|found| Some(found?.value)).collect())
            }
            Statement::AtCut => read_at_cut(client, keys).await,
            Statement::Batch => read_in_batch(client, &self.accounts).await,
            Statement::Scan => read_in_scan(client, &self.accounts).await,
            Statement::Validated => {
                let done = read_in_halves(self.transactions(client), &keys).await?;
                self.records().attempts += done.attempts as usize;
                // The transaction has no conditions, so none can fail.
                Ok(done.outcome.unwrap_or_default())
            }
        }
    }

    fn transactions(&self, client: &Client) -> Transactions {
        let transactions = client.transactions().within(self.limits.deadline);
        match self.limits.attempts {
            Some(attempts) => transactions.attempts(attempts),
            None => transactions,
        }
    }

    /// Takes a final statement and checks all statements. Call it when the clients have stopped and no transaction is
    /// in doubt.
    ///
    /// # Errors
    /// The final statement failed.
    pub async fn judge(&self, client: &Client) -> Result<Check> {
        self.statement(client, FINAL_CLIENT, Statement::Snapshot).await.context("cannot read the final balances")?;

        let accounts = self.accounts.iter().map(|account| bank::Account {
            key: TransactionKey { keyspace: account.id, key: account.key.clone() },
            opening: OPENING_BALANCE,
        });
        let ledger = Ledger::merge(accounts.collect(), lock(&self.logs).drain(..));
        let wrong_totals = self.records().wrong_totals;
        Ok(platform::run_blocking(move || check(&ledger, wrong_totals)).await?)
    }
}

fn check(ledger: &Ledger, wrong_totals: usize) -> Check {
    let report = bank::check(ledger);
    let unit = format!("statements, {} transfers", count(report.transfers as u64));
    let mut check = Check::new("transfers are atomic", report.statements, &unit)
        .with_violations(report.violations.iter().map(|violation| ledger.describe(violation)))
        .with_undecided(report.undecided);

    // The checker can report a statement with a wrong total too, so the two counts overlap.
    check.violations = wrong_totals.max(check.violations + report.more);
    check
}

/// Parses the value of an account. A negative balance is invalid.
fn balance(value: &Bytes) -> Option<i64> {
    std::str::from_utf8(value).ok()?.parse::<i64>().ok().filter(|balance| *balance >= 0)
}

/// Makes one transfer. The `bool` in the result is true if the balance was sufficient.
async fn move_money(
    transactions: Transactions,
    from: &Account,
    to: &Account,
    amount: i64,
) -> Result<TransactionResult<bool>, Error> {
    transactions
        .run(async |transaction| -> Result<_, Error> {
            let found = transaction.get_many([(&*from.keyspace, &from.key), (&*to.keyspace, &to.key)]).await?;
            let found: Vec<i64> = found.iter().flatten().filter_map(balance).collect();
            let [from_balance, to_balance] = found[..] else { return Ok(false) };
            if from_balance < amount {
                return Ok(false);
            }

            transaction.put(&from.keyspace, &from.key, (from_balance - amount).to_string());
            transaction.put(&to.keyspace, &to.key, (to_balance + amount).to_string());
            Ok(true)
        })
        .await
}

async fn read_at_cut(client: &Client, keys: Vec<(String, Bytes)>) -> Result<Vec<Option<Bytes>>, Error> {
    let keyspaces: BTreeSet<String> = keys.iter().map(|(keyspace, _)| keyspace.clone()).collect();
    let snapshot = client.snapshot(keyspaces).await?;
    let mut values = Vec::new();
    for (keyspace, key) in keys {
        values.push(snapshot.keyspace(keyspace).get(key).await?.value.map(|found| found.value));
    }
    Ok(values)
}

async fn read_in_batch(client: &Client, accounts: &[Account]) -> Result<Vec<Option<Bytes>>, Error> {
    let keyspace = client.keyspace(&accounts[0].keyspace);
    let found = keyspace.batch_get(accounts.iter().map(|account| &account.key)).await?;
    found.items.into_iter().map(|item| Ok(item.map_err(Error::Request)?.map(|found| found.value))).collect()
}

async fn read_in_scan(client: &Client, accounts: &[Account]) -> Result<Vec<Option<Bytes>>, Error> {
    let rows = client.keyspace(&accounts[0].keyspace).scan(Range::all()).rows();
    let mut values: BTreeMap<_, _> = rows.map_ok(|row| (row.key, row.value.value)).try_collect().await?;
    Ok(accounts.iter().map(|account| values.remove(&account.key)).collect())
}

async fn read_in_halves(
    transactions: Transactions,
    keys: &[(String, Bytes)],
) -> Result<TransactionResult<Vec<Option<Bytes>>>, Error> {
    let (first, second) = keys.split_at(keys.len() / 2);
    transactions
        .run(async |transaction| -> Result<_, Error> {
            let mut values = transaction.get_many(first.to_owned()).await?;
            values.extend(transaction.get_many(second.to_owned()).await?);
            Ok(values)
        })
        .await
}

/// Determines the outcome of a transaction that returned an error. Asks the cluster if the response was lost.
pub async fn find_outcome(client: &Client, error: &Error) -> Outcome {
    let Error::UnknownTransaction { transaction, .. } = error else {
        return if error.nothing_applied() { Outcome::Failed } else { Outcome::Unknown };
    };
    match client.transaction_outcome(transaction).settle().within(LOOK_UP_WITHIN).await {
        Ok(TransactionOutcome::Committed(_)) => Outcome::Committed,
        Ok(TransactionOutcome::Aborted(_)) => Outcome::Failed,
        _ => Outcome::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_of_a_transfer_and_a_wrong_total_are_violations() {
        let holds = |balances: [i64; 2], wrong_totals| {
            let account = |key: &'static str| bank::Account {
                key: TransactionKey { keyspace: KeyspaceId(1), key: key.into() },
                opening: 10,
            };
            let mut log = BankLog::new(ClientId(1));
            let ticket = log.begin(1, 0, 1, 3);
            log.end(ticket, 2, Outcome::Committed);
            log.statement(3, 4, balances.map(Some).into());
            check(&Ledger::merge(vec![account("a"), account("b")], [log]), wrong_totals).holds()
        };
        assert_eq!([holds([7, 13], 0), holds([7, 10], 0), holds([7, 13], 1)], [true, false, false]);
    }
}

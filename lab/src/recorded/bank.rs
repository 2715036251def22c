//! The bank: some clients move money between random accounts in transactions. Others take statements, which are
//! consistent reads of all accounts.
//!
//! Every statement must be consistent with applying each acknowledged transfer atomically and exactly once. The total
//! therefore never changes. A statement fails if a transfer commits during its read, so the clients pause between
//! transfers.

use super::judge::Check;
use super::{Failures, LoadContext, between, now, sleep_about};
use crate::lock;
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use fulcrum_checker::bank::{self, BankLog, Ledger};
use fulcrum_checker::transactions::{TransactionKey, TransactionOutcome as Outcome};
use fulcrum_client::{Client, Error, TransactionOutcome, TransactionResult};
use fulcrum_terminal::count;
use fulcrum_types::{ClientId, KeyspaceId};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// Deadline of a transaction, including all attempts. It is longer than a failover takes.
pub const DEADLINE: Duration = Duration::from_secs(4);
/// Deadline for looking up the outcome of a transaction whose response was lost.
const LOOK_UP_WITHIN: Duration = Duration::from_secs(6);
const OPENING_BALANCE: i64 = 1_000;
const LARGEST_TRANSFER: u64 = 100;
/// Client id of the final statement. It is greater than the numbers of all clients of the load.
const FINAL_CLIENT: ClientId = ClientId(1_000_000);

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
}

/// What the clients of the bank have measured.
#[derive(Default)]
pub struct BankRecords {
    /// Duration of each transfer that moved money.
    pub transfers: Vec<Duration>,
    /// The failed transactions.
    pub failures: Failures,
    /// Number of statements whose balances do not add up to the total.
    wrong_totals: usize,
    pub(crate) attempts: usize,
}

impl BankRecords {
    fn note_transfer(&mut self, done: &TransactionResult<bool>, took: Duration) -> Outcome {
        self.attempts += done.attempts as usize;
        if done.outcome != Ok(true) {
            return Outcome::Failed;
        }
        self.transfers.push(took);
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
    deadline: Duration,
    logs: Mutex<Vec<BankLog>>,
    records: Mutex<BankRecords>,
}

impl Bank {
    /// Opens at least two accounts in one transaction.
    ///
    /// # Errors
    /// The transaction did not commit.
    pub async fn open(client: &Client, context: Arc<LoadContext>, accounts: Vec<Account>) -> Result<Arc<Self>> {
        Self::open_with_deadline(client, context, accounts, DEADLINE).await
    }

    /// Like [`Self::open`], with another deadline for each transaction.
    ///
    /// # Errors
    /// The transaction did not commit.
    pub async fn open_with_deadline(
        client: &Client,
        context: Arc<LoadContext>,
        accounts: Vec<Account>,
        deadline: Duration,
    ) -> Result<Arc<Self>> {
        let opening = accounts.iter().fold(client.commit(), |opening, account| {
            opening.put(&account.keyspace, &account.key, OPENING_BALANCE.to_string())
        });
        let opened = opening.await.context("cannot open the accounts")?;
        ensure!(opened.committed(), "the transaction that opens the accounts did not commit");
        Ok(Arc::new(Self { context, accounts, deadline, logs: Mutex::default(), records: Mutex::default() }))
    }

    /// The sum of all balances.
    fn total(&self) -> i64 {
        OPENING_BALANCE * self.accounts.len() as i64
    }

    /// Locks the measurements.
    pub fn records(&self) -> MutexGuard<'_, BankRecords> {
        lock(&self.records)
    }

    /// Makes transfers until the load ends. `pause` is the mean time between two of them.
    pub async fn transfers(self: Arc<Self>, client: Client, number: u64, pause: Duration) {
        let (mut rng, mut log) = (self.context.rng(number), BankLog::new(ClientId(number)));
        let accounts = &self.accounts;
        while !self.context.is_over() {
            let from = rng.usize(..accounts.len());
            let to = (from + rng.usize(1..accounts.len())) % accounts.len();
            let amount = rng.u64(1..=LARGEST_TRANSFER);
            let began = now();
            let ticket = log.begin(began, from, to, amount);
            let outcome =
                match transfer(&client, self.deadline, &accounts[from], &accounts[to], amount.cast_signed()).await {
                    Ok(done) => self.records().note_transfer(&done, between(began, now())),
                    Err(error) => {
                        self.records().note_failure(&error);
                        find_outcome(&client, &error).await
                    }
                };
            log.end(ticket, now(), outcome);
            sleep_about(pause, &mut rng).await;
        }
        lock(&self.logs).push(log);
    }

    /// Takes statements until the load ends. `pause` is the time between two of them.
    pub async fn statements(self: Arc<Self>, client: Client, number: u64, pause: Duration, kind: Statement) {
        let mut log = BankLog::new(ClientId(number));
        while !self.context.is_over() {
            if let Err(error) = self.statement(&client, kind, &mut log).await {
                self.records().note_failure(&error);
            }
            tokio::time::sleep(pause).await;
        }
        lock(&self.logs).push(log);
    }

    async fn statement(&self, client: &Client, kind: Statement, log: &mut BankLog) -> Result<(), Error> {
        let keys: Vec<_> = self.accounts.iter().map(|one| (one.keyspace.clone(), one.key.clone())).collect();
        let began = now();
        let values: Vec<Option<Bytes>> = match kind {
            Statement::Snapshot => {
                let snapshot = client.transactions().within(self.deadline).snapshot(keys).await?;
                snapshot.values.into_iter().map(|found| Some(found?.value)).collect()
            }
            Statement::Validated => {
                let done = read_in_halves(client, self.deadline, &keys).await?;
                self.records().attempts += done.attempts as usize;
                // The transaction has no conditions, so none can fail.
                done.outcome.unwrap_or_default()
            }
        };
        let ended = now();
        let balances: Vec<Option<i64>> = values.iter().map(|value| balance(value.as_ref()?)).collect();
        self.records().wrong_totals += usize::from(balances.iter().flatten().sum::<i64>() != self.total());
        log.statement(began, ended, balances);
        Ok(())
    }

    /// Takes a final statement and checks all statements. Call it when the clients have stopped and no transaction is
    /// in doubt.
    ///
    /// # Errors
    /// The final statement failed.
    pub async fn judge(&self, client: &Client) -> Result<Check> {
        let mut last = BankLog::new(FINAL_CLIENT);
        self.statement(client, Statement::Snapshot, &mut last).await.context("cannot read the final balances")?;
        let accounts = self.accounts.iter().map(|account| bank::Account {
            key: TransactionKey { keyspace: account.id, key: account.key.clone() },
            opening: OPENING_BALANCE,
        });
        let ledger = Ledger::merge(accounts.collect(), lock(&self.logs).drain(..).chain([last]));
        let wrong_totals = self.records().wrong_totals;
        Ok(tokio::task::spawn_blocking(move || check(&ledger, wrong_totals)).await?)
    }
}

fn check(ledger: &Ledger, wrong_totals: usize) -> Check {
    let report = bank::check(ledger);
    let unit = format!("statements, {} transfers", count(report.transfers as u64));
    let mut check = Check::new("transfers are atomic", report.statements, &unit)
        .with_violations(report.violations.iter().map(|violation| ledger.describe(violation)))
        .with_undecided(report.undecided);
    check.violations = wrong_totals.max(check.violations + report.more);
    check
}

fn balance(value: &Bytes) -> Option<i64> {
    std::str::from_utf8(value).ok()?.parse::<i64>().ok().filter(|balance| *balance >= 0)
}

/// Makes one transfer. The `bool` in the result is true if the balance was sufficient.
async fn transfer(
    client: &Client,
    deadline: Duration,
    from: &Account,
    to: &Account,
    amount: i64,
) -> Result<TransactionResult<bool>, Error> {
    client
        .transactions()
        .within(deadline)
        .run(async |t| -> Result<_, Error> {
            let found = t.get_many([(&*from.keyspace, &from.key), (&*to.keyspace, &to.key)]).await?;
            let found: Vec<i64> = found.iter().flatten().filter_map(balance).collect();
            let [had, has] = found[..] else { return Ok(false) };
            if had >= amount {
                t.put(&from.keyspace, &from.key, (had - amount).to_string());
                t.put(&to.keyspace, &to.key, (has + amount).to_string());
            }
            Ok(had >= amount)
        })
        .await
}

async fn read_in_halves(
    client: &Client,
    deadline: Duration,
    keys: &[(String, Bytes)],
) -> Result<TransactionResult<Vec<Option<Bytes>>>, Error> {
    let (first, second) = keys.split_at(keys.len() / 2);
    client
        .transactions()
        .within(deadline)
        .run(async |t| -> Result<_, Error> {
            let mut values = t.get_many(first.to_owned()).await?;
            values.extend(t.get_many(second.to_owned()).await?);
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

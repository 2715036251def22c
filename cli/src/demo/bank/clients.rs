//! The clients of the bank. Some make transfers. The others take statements, which are consistent reads of all
//! accounts. Each client sends one request at a time and logs the responses.

use super::accounts::Accounts;
use crate::demo::load::now;
use crate::exit::CliError;
use crate::workload::Rng;
use bytes::Bytes;
use fulcrum_checker::bank::BankLog;
use fulcrum_checker::transactions::TransactionOutcome as Outcome;
use fulcrum_client::{Client, Error, TransactionOutcome, TransactionResult, UnfinishedTransaction};
use fulcrum_types::ClientId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Deadline of a transfer or statement, including all attempts. It is longer than a failover takes.
const DEADLINE: Duration = Duration::from_secs(4);
/// Deadline for looking up the outcome of a transfer after its response was lost.
const LOOK_UP_WITHIN: Duration = Duration::from_secs(6);
/// Average pause between two transfers of a client. The pauses let statements (consistent reads of all accounts)
/// succeed, because a statement fails if a transfer commits during its read.
const TRANSFER_EVERY: Duration = Duration::from_millis(80);
/// Pause between two statements of a client. Each statement reads every account.
const STATEMENT_EVERY: Duration = Duration::from_millis(50);
const LARGEST: u64 = 100;

/// Settings and state that all clients share.
pub(super) struct BankContext {
    accounts: Arc<Accounts>,
    seed: u64,
    pub(super) until: u64,
    /// Number of committed transfers that the progress display has not counted yet.
    pub(super) committed: AtomicU64,
}

/// Results of one client, or of all clients after merging.
#[derive(Default)]
pub(super) struct BankReport {
    pub(super) logs: Vec<BankLog>,
    /// Durations of transfers that moved money, in microseconds. `transfers` covers the whole transaction, `commits`
    /// only the commit.
    pub(super) transfers: Vec<u64>,
    pub(super) commits: Vec<u64>,
    pub(super) statements: Vec<u64>,
    /// For each statement (a consistent read of all accounts), the sum of all balances.
    pub(super) totals: Vec<u64>,
    /// Number of transfers declined because the balance was too low.
    pub(super) declined: u64,
    pub(super) attempts: u64,
    /// Number of retries, by cause.
    pub(super) retries: BTreeMap<&'static str, u64>,
    /// Number of failed requests, by error code.
    pub(super) errors: BTreeMap<&'static str, u64>,
    /// Number of transfers whose outcome was unknown and had to be looked up.
    pub(super) looked_up: u64,
    /// Number of outcome lookups that did not find the outcome.
    pub(super) unknown: u64,
}

impl BankReport {
    pub(super) fn join(&mut self, other: BankReport) {
        self.logs.extend(other.logs);
        self.transfers.extend(other.transfers);
        self.commits.extend(other.commits);
        self.statements.extend(other.statements);
        self.totals.extend(other.totals);
        self.declined += other.declined;
        self.attempts += other.attempts;
        self.looked_up += other.looked_up;
        self.unknown += other.unknown;
        for (into, from) in [(&mut self.retries, other.retries), (&mut self.errors, other.errors)] {
            for (name, number) in from {
                *into.entry(name).or_default() += number;
            }
        }
    }

    fn took_part<T>(&mut self, done: &TransactionResult<T>) {
        self.attempts += u64::from(done.attempts);
        for (cause, number) in &done.retries {
            *self.retries.entry(cause).or_default() += u64::from(*number);
        }
    }

    fn failed(&mut self, error: &Error) {
        *self.errors.entry(error.code()).or_default() += 1;
    }
}

impl BankContext {
    pub(super) fn new(accounts: Arc<Accounts>, seed: u64, until: u64) -> Self {
        Self { accounts, seed, until, committed: AtomicU64::new(0) }
    }

    fn log_of(number: u64) -> BankLog {
        BankLog::new(ClientId(number + 1))
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

fn balance(value: &Bytes) -> Option<u64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}

#[derive(Clone, Copy)]
struct Transfer {
    from: usize,
    to: usize,
    amount: u64,
}

/// Makes transfers until the load ends.
pub(super) async fn transfers(context: Arc<BankContext>, client: Client, number: u64) -> BankReport {
    let mut rng = Rng::stream(context.seed, number);
    let mut log = BankContext::log_of(number);
    let mut bank_report = BankReport::default();
    let accounts = context.accounts.len() as u64;
    while now() < context.until {
        let from = rng.below(accounts);
        let one = Transfer {
            from: from as usize,
            to: ((from + 1 + rng.below(accounts - 1)) % accounts) as usize,
            amount: 1 + rng.below(LARGEST),
        };
        let began = now();
        let ticket = log.begin(began, one.from, one.to, one.amount);
        let outcome = match transfer(&context.accounts, &client, one).await {
            Ok(done) => {
                let took = Duration::from_nanos(now().saturating_sub(began));
                moved(&mut bank_report, &done, took)
            }
            Err(Error::UnknownTransaction { transaction, .. }) => {
                look_up(&mut bank_report, &client, &transaction).await
            }
            Err(error) => {
                bank_report.failed(&error);
                match error.nothing_applied() {
                    true => Outcome::Failed,
                    false => Outcome::Unknown,
                }
            }
        };
        log.end(ticket, now(), outcome);
        if outcome == Outcome::Committed {
            context.committed.fetch_add(1, Ordering::Relaxed);
        }
        tokio::time::sleep(TRANSFER_EVERY.mul_f64(0.5 + rng.unit())).await;
    }
    bank_report.logs.push(log);
    bank_report
}

/// Makes one transfer. The `bool` in the result is true if the balance was sufficient.
async fn transfer(accounts: &Accounts, client: &Client, one: Transfer) -> Result<TransactionResult<bool>, Error> {
    let (from, to) = (accounts.get(one.from), accounts.get(one.to));
    client
        .transactions()
        .within(DEADLINE)
        .run(async |t| {
            let found = t.get_many([(from.keyspace, &from.key), (to.keyspace, &to.key)]).await?;
            let found: Vec<u64> = found.iter().flatten().filter_map(balance).collect();
            let [had, has] = found[..] else { return Ok(false) };
            let Some(left) = had.checked_sub(one.amount) else {
                return Ok(false);
            };
            t.put(from.keyspace, &from.key, left.to_string());
            t.put(to.keyspace, &to.key, (has + one.amount).to_string());
            Ok(true)
        })
        .await
}

fn moved(bank_report: &mut BankReport, done: &TransactionResult<bool>, took: Duration) -> Outcome {
    bank_report.took_part(done);
    if done.outcome != Ok(true) {
        bank_report.declined += 1;
        return Outcome::Failed;
    }
    bank_report.transfers.push(micros(took));
    bank_report.commits.push(micros(done.took.committing));
    Outcome::Committed
}

async fn look_up(bank_report: &mut BankReport, client: &Client, transaction: &UnfinishedTransaction) -> Outcome {
    bank_report.looked_up += 1;
    let asked = client.transaction_outcome(transaction).settle().within(LOOK_UP_WITHIN);
    match asked.await {
        Ok(TransactionOutcome::Committed(_)) => Outcome::Committed,
        Ok(TransactionOutcome::Aborted(_)) => Outcome::Failed,
        _ => {
            bank_report.unknown += 1;
            Outcome::Unknown
        }
    }
}

/// Reads account statements until the load ends.
pub(super) async fn statements(context: Arc<BankContext>, client: Client, number: u64) -> BankReport {
    let mut log = BankContext::log_of(number);
    let mut bank_report = BankReport::default();
    // Even-numbered clients read all accounts in one call. Odd-numbered clients use two calls, and the commit validates
    // that both calls saw the same state.
    let in_one_call = number.is_multiple_of(2);
    while now() < context.until {
        let began = now();
        let answer = match in_one_call {
            true => snapshot(&context.accounts, &client).await,
            false => validated(&context.accounts, &client, &mut bank_report).await,
        };
        match answer {
            Ok(seen) => write_down(&mut bank_report, &mut log, began, seen),
            Err(error) => bank_report.failed(&error),
        }
        tokio::time::sleep(STATEMENT_EVERY).await;
    }
    bank_report.logs.push(log);
    bank_report
}

/// Takes the final statement, after the load has ended and no transaction is pending.
pub(super) async fn last_statement(context: &BankContext, client: &Client) -> Result<BankReport, CliError> {
    let mut bank_report = BankReport::default();
    let mut log = BankContext::log_of(u64::from(u32::MAX));
    let began = now();
    let seen = snapshot(&context.accounts, client).await;
    let seen = seen.map_err(|error| CliError::client("cannot read the final balances", &error))?;
    write_down(&mut bank_report, &mut log, began, seen);
    bank_report.logs.push(log);
    Ok(bank_report)
}

type Balances = Vec<Option<u64>>;

async fn snapshot(accounts: &Accounts, client: &Client) -> Result<Balances, Error> {
    let keys = accounts.iter().map(|account| (account.keyspace, &account.key));
    let seen = client.transactions().within(DEADLINE).snapshot(keys).await?;
    let value = |found: &Option<fulcrum_types::Versioned>| balance(&found.as_ref()?.value);
    Ok(seen.values.iter().map(value).collect())
}

async fn validated(accounts: &Accounts, client: &Client, bank_report: &mut BankReport) -> Result<Balances, Error> {
    let all: Vec<_> = accounts.iter().map(|account| (account.keyspace, &account.key)).collect();
    let (first, second) = all.split_at(all.len() / 2);
    let done = client
        .transactions()
        .within(DEADLINE)
        .run(async |t| -> Result<_, Error> {
            let mut seen = t.get_many(first.iter().copied()).await?;
            seen.extend(t.get_many(second.iter().copied()).await?);
            Ok(seen)
        })
        .await?;
    bank_report.took_part(&done);
    // The transaction has no conditions, so none can fail.
    let seen = done.outcome.unwrap_or_default();
    Ok(seen.iter().map(|value| balance(value.as_ref()?)).collect())
}

fn write_down(bank_report: &mut BankReport, log: &mut BankLog, began: u64, seen: Balances) {
    let ended = now();
    bank_report.statements.push(ended.saturating_sub(began) / 1_000);
    bank_report.totals.push(seen.iter().flatten().sum());
    let signed = |balance: u64| i64::try_from(balance).unwrap_or(i64::MAX);
    log.statement(began, ended, seen.into_iter().map(|one| one.map(signed)).collect());
}

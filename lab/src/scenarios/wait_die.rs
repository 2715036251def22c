//! `wait-die`: two transactions lock the same keys in opposite order, and the younger one is aborted.
//!
//! | | older transfer, from A to B | younger transfer, from B to A |
//! | --- | --- | --- |
//! | prepare | locks B | locks A |
//! | commit | waits for the lock on A | meets the lock on B, and is aborted |
//! | afterwards | gets the lock, and commits | commits in its second attempt |

use super::bank::{Accounts, KEYSPACE, OPENING_BALANCE, balance};
use super::stage::{Caller, Failure, Stage};
use super::words::{list, span};
use super::{Chapter, Scenario};
use crate::fault::{Direction, Fault, Peers};
use crate::lab::faults::Part;
use crate::message_recorder::{Kind, Message};
use fulcrum_client::{Error, Transaction, TransactionResult};
use std::time::Duration;
use tokio::sync::{Barrier, Notify};
use tokio::time::sleep;

pub(super) const SCENARIO: Scenario = Scenario {
    id: "wait-die",
    title: "Wait or die",
    chapter: Chapter::Transactions,
    concept: "Locks",
    text: "Two transfers lock the same accounts in opposite order, which could cause a deadlock. Under the wait-die \
           rule, the older transaction waits for a lock, and the younger one is aborted. Waits therefore never form a \
           cycle.",
    steps: &[
        "Open the accounts A and B in different groups, and delay all links by 100 ms",
        "Commit two transfers at once: the older one locks B first, the younger one A",
        "Retry the aborted transfer when the other one has released its locks",
        "Read the balances",
    ],
    expected: "The younger transfer is aborted once, the older one never. Both succeed.",
    nodes: 3,
    script: |stage| Box::pin(script(stage)),
};

/// The delay of every link. Both transfers request their first lock long before either of them gets it.
const DELAY: Duration = Duration::from_millis(100);
const SLOW_LINKS: Fault = Fault::Delay(Peers::Nodes, Direction::Both, DELAY);
/// The difference in age. It exceeds the error of each client's estimate of the replicated time.
const YOUNGER_BY: Duration = Duration::from_millis(200);
const TRANSFER_WITHIN: Duration = Duration::from_secs(20);
/// The older transfer moves this amount from A to B.
const OLDER_AMOUNT: i64 = 10;
/// The younger transfer moves this amount from B to A.
const YOUNGER_AMOUNT: i64 = 3;

/// Orders the steps of the two transfers.
struct Schedule {
    older_began: Notify,
    /// The first attempts wait here after their reads, so that they commit at the same moment.
    commit: Barrier,
    older_ended: Notify,
}

async fn script(stage: &Stage<'_>) -> Result<String, Failure> {
    // Slow links make the two commits overlap.
    let lab = stage.lab;
    stage.next_step();
    let accounts = Accounts::open(stage, 3).await?;
    let [older_caller, younger_caller] = stage.callers(["older transfer", "younger transfer"]).await?;
    lab.begin(SLOW_LINKS, Part::Nodes).await;

    // Run both transfers. The schedule holds them back until both have read.
    stage.next_step();
    let schedule = Schedule { older_began: Notify::new(), commit: Barrier::new(2), older_ended: Notify::new() };
    let (older, younger, ()) = tokio::try_join!(
        run_older(stage, &older_caller, &schedule, &accounts),
        run_younger(stage, &younger_caller, &schedule, &accounts),
        mark_wait(stage, &older_caller)
    )?;
    stage.open_diagram_at("a request for the first lock", |message| message.kind == Kind::Prepare).await?;

    // The run shows wait-die only if exactly the younger transfer was aborted, and by a conflict.
    let conflicts = younger.retries.get("conflict");
    let younger_died_once = younger.attempts == 2 && conflicts == Some(&1);
    if older.attempts != 1 || !younger_died_once {
        let older = describe(&older);
        let younger = describe(&younger);
        return Err(Failure::not_shown(format!("the older transfer {older}, and the younger one {younger}")));
    }
    stage.note(format!("the younger transfer {}", describe(&younger)));
    lab.end(SLOW_LINKS, Part::Nodes);

    // Each transfer must have been applied exactly once.
    stage.next_step();
    let moved = OLDER_AMOUNT - YOUNGER_AMOUNT;
    let balances = accounts.balances().await?;
    let found = format!("A and B have {} and {}", balances[0], balances[1]);
    if balances != [OPENING_BALANCE - moved, OPENING_BALANCE + moved] {
        return Err(Failure::broken(format!("both transfers committed, but {found}")));
    }
    stage.note(found.clone());

    Ok(format!(
        "The older transfer waited and committed after {}. The younger one was aborted once and then committed. \
         {found}.",
        span(older.took.committing)
    ))
}

/// Marks in the diagram when the older transfer begins to wait.
async fn mark_wait(stage: &Stage<'_>, older: &Caller) -> Result<(), Failure> {
    let is_request = |message: &Message| message.kind == Kind::Commit && message.from == older.party;
    stage.arrival("a request for the second lock", is_request).await?;
    stage.mark(older.party, "waits for the lock on A");
    Ok(())
}

/// Runs the older transfer, from A to B.
async fn run_older(
    stage: &Stage<'_>,
    caller: &Caller,
    schedule: &Schedule,
    accounts: &Accounts<'_>,
) -> Result<TransactionResult<()>, Failure> {
    let [from, to] = &accounts.keys;
    let mut attempts = 0;

    // Only the first attempt follows the schedule. It lets the younger transfer begin, and waits for its reads.
    let transactions = caller.client.transactions().within(TRANSFER_WITHIN);
    let run = transactions.run(|transaction: Transaction| {
        attempts += 1;
        let is_first = attempts == 1;
        async move {
            transfer(&transaction, from, to, OLDER_AMOUNT).await?;
            if is_first {
                stage.note(format!("older: {OLDER_AMOUNT} from A to B, id {}", transaction.id()));
                schedule.older_began.notify_one();
                schedule.commit.wait().await;
            }
            Ok::<_, Failure>(())
        }
    });

    // The younger transfer retries only after this commit.
    let result = run.await?;
    stage.note(format!("the older transfer {}", describe(&result)));
    stage.mark(caller.party, "gets the lock, and commits");
    schedule.older_ended.notify_one();
    Ok(result)
}

/// Runs the younger transfer. Its retry begins the third step of the scenario.
async fn run_younger(
    stage: &Stage<'_>,
    caller: &Caller,
    schedule: &Schedule,
    accounts: &Accounts<'_>,
) -> Result<TransactionResult<()>, Failure> {
    let [to, from] = &accounts.keys;
    schedule.older_began.notified().await;
    sleep(YOUNGER_BY).await;

    let mut attempts = 0;
    let transactions = caller.client.transactions().within(TRANSFER_WITHIN);
    let run = transactions.run(|transaction: Transaction| {
        attempts += 1;
        let attempt = attempts;
        async move {
            if attempt == 2 {
                // An immediate retry would meet the same lock and be aborted again.
                stage.note("the younger transfer is aborted, which releases its lock on A".to_owned());
                stage.conclude(caller.party, "dies, and gives up its lock on A");
                schedule.older_ended.notified().await;
                accounts.until_unlocked().await?;
                stage.next_step();
            }

            transfer(&transaction, from, to, YOUNGER_AMOUNT).await?;
            if attempt == 1 {
                stage.note(format!("younger: {YOUNGER_AMOUNT} from B to A, id {}", transaction.id()));
                schedule.commit.wait().await;
            }
            Ok::<_, Failure>(())
        }
    });
    run.await
}

/// Moves `amount` within a transaction. The group of `from` becomes the home group. With an increment, that group votes
/// last at any distance, so the commit locks `to` first.
async fn transfer(transaction: &Transaction, from: &str, to: &str, amount: i64) -> Result<(), Error> {
    let old = balance(transaction.get(KEYSPACE, to).await?.as_deref());
    transaction.increment(KEYSPACE, from, -amount);
    transaction.put(KEYSPACE, to, (old + amount).to_string());
    Ok(())
}

/// Says in which attempt a transfer has committed, and why earlier attempts were aborted.
fn describe(result: &TransactionResult<()>) -> String {
    let attempt = result.attempts;
    let took = span(result.took.committing);
    let aborts = if result.retries.is_empty() {
        "no abort".to_owned()
    } else {
        list(result.retries.iter().map(|(cause, count)| format!("{count} abort, cause: {cause}")))
    };
    format!("commits in attempt {attempt} ({aborts}; committing took {took})")
}

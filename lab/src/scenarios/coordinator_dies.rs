//! `coordinator-dies`: the groups finish the transactions of a coordinator that was killed.

use super::bank::{self, AccountPair, OPENING_BALANCE};
use super::stage::{Failure, Stage, Wait};
use super::words::span;
use super::{Chapter, Scenario};
use crate::Link;
use fulcrum_client::{Client, Error, TransactionId, TransactionOutcome};
use futures::future::{join_all, try_join_all};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep};

pub(super) const SCENARIO: Scenario = Scenario {
    id: "coordinator-dies",
    title: "The coordinator dies",
    chapter: Chapter::Replication,
    concept: "2PC",
    text: "In two-phase commit (2PC), each participating group holds its locks until it learns whether the \
           transaction committed. Classic 2PC blocks if the coordinator dies in that time, when the transaction is in \
           doubt. In Fulcrum, one replicated group (the home group) stores the decision, and the participants ask \
           that group.",
    steps: &[
        "Open 128 accounts, and start a second router as coordinator",
        "Keep 64 transfers in flight, over links that take 100 ms",
        "Kill the coordinator",
        "Wait until the participants have asked the home groups",
        "Add up the balances",
    ],
    expected: "At least 1 transaction is in doubt, and none after 5 s. The sum of the balances is unchanged.",
    nodes: 3,
    script: |stage| Box::pin(script(stage)),
};

const TRANSFERS: usize = 64;
/// The delay of every link. It makes the two phases last for most of a transfer.
const DELAY: Duration = Duration::from_millis(100);
/// Time between the starts of two clients. It spreads the transfers over all phases of the commit.
const STAGGER: Duration = Duration::from_millis(8);
/// The limit that `docs/reference/transactions.md` states for a transaction in doubt.
const DECIDED_WITHIN: Duration = Duration::from_secs(5);

async fn script(stage: &Stage<'_>) -> Result<String, Failure> {
    let lab = stage.lab;
    stage.next_step();
    let pairs = bank::open_accounts(stage, TRANSFERS).await?;
    let coordinator = lab.start_coordinator().await?;
    let total = OPENING_BALANCE * 2 * TRANSFERS as i64;
    stage.note(format!("the balances add up to {total}"));

    stage.next_step();
    lab.set_links(lab.all_links(), Link::Slow(DELAY));
    let mut acknowledged = [0; TRANSFERS];
    let mut clients = Vec::new();
    for (number, (pair, count)) in (0..).zip(pairs.iter().zip(&mut acknowledged)) {
        clients.push(keep_transferring(&coordinator, pair, STAGGER * number, count));
    }
    let killed = tokio::select! {
        biased;
        killed = kill_during_commits(stage) => killed?,
        never = async { join_all(clients).await; std::future::pending().await } => never,
    };
    let mut orphans = bank::in_doubt(stage).await?;
    // The coordinator's last prepares take one more round trip to be replicated.
    sleep(DELAY * 2).await;
    orphans.extend(bank::in_doubt(stage).await?);
    lab.set_links(lab.all_links(), Link::Open);
    if orphans.is_empty() {
        return Err(Failure::not_shown("no transaction was in doubt after the coordinator died"));
    }
    let open = orphans.len();
    stage.note(format!(
        "{open} transactions are in doubt and hold locks; the participants do not know which of them committed"
    ));

    stage.next_step();
    bank::locks_released(stage).await?;
    let took = killed.elapsed();
    if took > DECIDED_WITHIN {
        return Err(Failure::not_shown(format!("transactions stayed in doubt for {}", span(took))));
    }
    let (took, committed) = (span(took), count_commits(stage, &orphans).await?);
    let aborted = open - committed;
    stage.note(format!("after {took}, none is in doubt: {committed} committed, {aborted} aborted"));

    stage.next_step();
    check_balances(stage, &pairs, &acknowledged).await?;
    Ok(format!(
        "{open} transactions were in doubt, and none after {took}: {committed} committed, {aborted} aborted. The \
         balances still add up to {total}."
    ))
}

/// Moves 1 from the first account to the second until a transfer fails. Counts the acknowledged transfers.
async fn keep_transferring(client: &Client, [from, to]: &AccountPair, start_after: Duration, acknowledged: &mut i64) {
    sleep(start_after).await;
    let transfer = |transaction| async move {
        bank::transfer(&transaction, from, to, 1).await?;
        Ok::<_, Error>(())
    };
    while client.transaction(transfer).await.is_ok() {
        *acknowledged += 1;
    }
}

/// Kills the coordinator while participants hold locks. Returns when it was dead.
async fn kill_during_commits(stage: &Stage<'_>) -> Result<Instant, Failure> {
    stage.linger().await;
    let wait = Wait::new("prepared transactions");
    while bank::in_doubt(stage).await?.len() < TRANSFERS / 8 {
        wait.pause().await?;
    }
    stage.next_step();
    stage.lab.kill_coordinator().await;
    Ok(Instant::now())
}

/// Looks up the decisions. Returns the number of commits; all other transactions were aborted.
async fn count_commits(stage: &Stage<'_>, transactions: &BTreeSet<TransactionId>) -> Result<usize, Failure> {
    let mut lookups = Vec::new();
    for id in transactions {
        lookups.push(stage.lab.client().transaction_outcome(*id).send());
    }
    let mut committed = 0;
    for (id, outcome) in transactions.iter().zip(try_join_all(lookups).await?) {
        match outcome {
            TransactionOutcome::Committed(_) => committed += 1,
            TransactionOutcome::Aborted(_) => {}
            other => {
                return Err(Failure::not_shown(format!("transaction {id} has no decision: {other:?}")));
            }
        }
    }
    Ok(committed)
}

/// Checks that each pair of accounts has all its acknowledged transfers, at most one more, and no partial transfer.
async fn check_balances(stage: &Stage<'_>, pairs: &[AccountPair], acknowledged: &[i64]) -> Result<(), Failure> {
    let balances = bank::balances(stage, pairs).await?;
    for (([from, to], [left, received]), count) in pairs.iter().zip(&balances).zip(acknowledged) {
        let moved = received - OPENING_BALANCE;
        if left + moved != OPENING_BALANCE || !(*count..=count + 1).contains(&moved) {
            return Err(Failure::broken(format!(
                "after {count} acknowledged transfers of 1, {from} has {left} and {to} has {received}"
            )));
        }
    }
    let total: i64 = balances.iter().flatten().sum();
    stage.note(format!("the balances add up to {total}, and contain every acknowledged transfer"));
    Ok(())
}

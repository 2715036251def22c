//! Accounts in different groups, and transfers between them.

use super::stage::{Failure, Stage, Wait};
use super::target::new_key;
use fulcrum_client::{Error, ListInDoubt, Transaction, TransactionId};
use futures::future::try_join_all;
use std::collections::BTreeSet;

const KEYSPACE: &str = "orders";
/// The balance of a new account.
pub(super) const OPENING_BALANCE: i64 = 100;

/// Two accounts in different groups. A transfer between them needs two-phase commit.
pub(super) type AccountPair = [String; 2];

/// Creates `count` pairs of accounts.
pub(super) async fn open_accounts(stage: &Stage<'_>, count: usize) -> Result<Vec<AccountPair>, Failure> {
    let map = stage.lab.map().await?;
    let keyspace = map.keyspace_by_name(KEYSPACE);
    let groups: Vec<_> = keyspace.iter().flat_map(|keyspace| map.groups_of(keyspace.id)).collect();
    if groups.len() < 2 {
        return Err(Failure::not_shown(format!("{KEYSPACE} needs at least 2 groups")));
    }
    let pair = |number: usize| [number, number + 1].map(|at| new_key(&map, groups[at % groups.len()]));
    let pairs: Vec<AccountPair> = (0..count).map(pair).collect();
    let keyspace = stage.lab.client().keyspace(KEYSPACE);
    let mut writes = Vec::new();
    for account in pairs.iter().flatten() {
        writes.push(keyspace.put(account, OPENING_BALANCE.to_string()).send());
    }
    try_join_all(writes).await?;
    Ok(pairs)
}

/// Moves `amount` within a transaction. The group of `from` becomes the home group, so the commit locks `to` first.
pub(super) async fn transfer(transaction: &Transaction, from: &str, to: &str, amount: i64) -> Result<(), Error> {
    for (account, change) in [(from, -amount), (to, amount)] {
        let old = balance(transaction.get(KEYSPACE, account).await?.as_deref());
        transaction.put(KEYSPACE, account, (old + change).to_string());
    }
    Ok(())
}

/// Reads the balances of all accounts at one moment.
pub(super) async fn balances(stage: &Stage<'_>, pairs: &[AccountPair]) -> Result<Vec<[i64; 2]>, Failure> {
    let keys: Vec<(String, String)> = pairs.concat().into_iter().map(|key| (KEYSPACE.to_owned(), key)).collect();
    let snapshot = stage.lab.client().transactions().snapshot(keys).await?;
    let pairs = snapshot.values.chunks_exact(2);
    Ok(pairs.map(|pair| [0, 1].map(|at| balance(pair[at].as_ref().map(|found| &*found.value)))).collect())
}

/// A missing or malformed balance counts as 0, so that the check of the sum fails.
fn balance(value: Option<&[u8]>) -> i64 {
    let text = String::from_utf8_lossy(value.unwrap_or_default());
    text.parse().unwrap_or(0)
}

/// Returns the transactions that are in doubt, once all groups answer.
pub(super) async fn in_doubt(stage: &Stage<'_>) -> Result<BTreeSet<TransactionId>, Failure> {
    let wait = Wait::new(format!("an answer from every group of {KEYSPACE}"));
    loop {
        let which = ListInDoubt { keyspace: Some(KEYSPACE.to_owned()), ..ListInDoubt::default() };
        let listed = stage.lab.client().admin().in_doubt(which).await?;
        if listed.silent.is_empty() {
            return Ok(listed.transactions.iter().map(|(_, info)| info.id).collect());
        }
        wait.pause().await?;
    }
}

/// Waits until no transaction holds a lock.
pub(super) async fn locks_released(stage: &Stage<'_>) -> Result<(), Failure> {
    let wait = Wait::new("a decision for every transaction in doubt");
    while !in_doubt(stage).await?.is_empty() {
        wait.pause().await?;
    }
    Ok(())
}

//! Accounts and transfers between them.

use crate::scenario::{annotate, balance};
use anyhow::{Result, bail, ensure};
use fulcrum_client::{Client, GroupId, Keyspace, TransactionResult};
use std::collections::BTreeMap;

/// Opening balance of each account. Large enough that it is never used up.
const OPENING_BALANCE: i64 = 1_000_000;

/// Accounts of one keyspace.
#[derive(Clone)]
pub(super) struct Accounts {
    client: Client,
    keyspace: String,
}

/// Two accounts in different groups.
#[derive(Clone)]
pub(super) struct Pair(pub(super) String, pub(super) String);

impl Accounts {
    pub(super) fn new(client: &Client, keyspace: &Keyspace) -> Self {
        Self { client: client.clone(), keyspace: keyspace.name().to_owned() }
    }

    /// Opens `count` pairs of accounts. The accounts of a pair are in different groups.
    pub(super) async fn open_pairs(&self, prefix: &str, count: usize) -> Result<Vec<Pair>> {
        let mut alone: BTreeMap<GroupId, Vec<String>> = BTreeMap::new();
        let mut pairs = Vec::new();
        for number in 0.. {
            if pairs.len() == count {
                break;
            }
            let name = format!("{prefix}{number:06}");
            let group = self.open(&name).await?;
            let other = alone.iter_mut().find(|(there, names)| **there != group && !names.is_empty());
            match other.and_then(|(_, names)| names.pop()) {
                Some(other) => pairs.push(Pair(other, name)),
                None => alone.entry(group).or_default().push(name),
            }
        }
        Ok(pairs)
    }

    /// Opens the named accounts, regardless of which groups they fall in.
    pub(super) async fn open_all(&self, names: &[String]) -> Result<()> {
        for name in names {
            self.open(name).await?;
        }
        Ok(())
    }

    async fn open(&self, name: &str) -> Result<GroupId> {
        let keyspace = self.client.keyspace(&self.keyspace);
        let written = keyspace.put(name.to_owned(), OPENING_BALANCE.to_string()).await.map_err(annotate)?;
        Ok(written.receipt.group)
    }

    /// Transfers 1 from one account to another. Reads both balances in one round, then writes both.
    pub(super) async fn transfer(&self, from: &str, to: &str) -> Result<TransactionResult<()>> {
        let keyspace = self.keyspace.as_str();
        self.client
            .transaction(async |t| -> Result<()> {
                let found = t.get_many([(keyspace, from.to_owned()), (keyspace, to.to_owned())]).await?;
                let [had, has] = found.as_slice() else { bail!("expected 2 balances, got {}", found.len()) };
                let (had, has) = (balance(had.as_deref())?, balance(has.as_deref())?);
                t.put(keyspace, from.to_owned(), (had - 1).to_string());
                t.put(keyspace, to.to_owned(), (has + 1).to_string());
                Ok(())
            })
            .await
    }

    /// Reads all accounts at one moment and checks that their total is unchanged.
    pub(super) async fn check(&self, names: &[String]) -> Result<()> {
        let keys = names.iter().map(|name| (self.keyspace.as_str(), name.clone()));
        let seen = self.client.transactions().snapshot(keys).await.map_err(annotate)?;
        let mut sum = 0;
        for value in &seen.values {
            sum += balance(value.as_ref().map(|value| value.value.as_ref()))?;
        }
        let all = OPENING_BALANCE * names.len() as i64;
        ensure!(sum == all, "the total of all accounts changed from {all} to {sum}");
        Ok(())
    }
}

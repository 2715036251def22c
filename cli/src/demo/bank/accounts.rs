//! The bank accounts of the demo. Every shard group of both keyspaces holds accounts. One transaction opens all of
//! them.

use crate::demo::plan::spec_of;
use crate::demo::setup::create_and_wait;
use crate::exit::CliError;
use bytes::Bytes;
use fulcrum_checker::bank::Account as Opened;
use fulcrum_checker::transactions::TransactionKey;
use fulcrum_client::Client;
use fulcrum_lab::local_cluster::LocalCluster;
use fulcrum_types::{GroupId, Mode};
use std::collections::BTreeMap;

const KEYSPACES: [&str; 2] = ["demo-current", "demo-savings"];
const EACH: u64 = 1_000;
/// Number of accounts per shard group.
const OF_A_GROUP: usize = 2;
/// Number of candidate account names. It is large enough for every group to receive its accounts.
const NAMES: u64 = 10_000;

pub(super) struct Account {
    pub(super) keyspace: &'static str,
    pub(super) key: Bytes,
    place: TransactionKey,
}

pub(super) struct Accounts {
    all: Vec<Account>,
    groups: BTreeMap<GroupId, usize>,
}

impl Accounts {
    /// Creates the keyspaces and opens the accounts.
    pub(super) async fn open(cluster: &LocalCluster, admin: &Client) -> Result<Self, CliError> {
        let specs = KEYSPACES.map(|keyspace| (keyspace, spec_of(Mode::Sync)));
        create_and_wait(admin, specs).await?;
        let accounts = Self::choose(cluster).await?;
        let opening = accounts.all.iter().fold(admin.commit(), |opening, account| {
            opening.if_absent(account.keyspace, &account.key).put(account.keyspace, &account.key, EACH.to_string())
        });
        let opened = opening.await.map_err(|error| CliError::client("cannot open the accounts", &error))?;
        match opened.committed() {
            true => Ok(accounts),
            false => Err(CliError::file("cannot open the accounts", "some accounts exist already")),
        }
    }

    async fn choose(cluster: &LocalCluster) -> Result<Self, CliError> {
        let what = "cannot choose the accounts";
        let map = cluster.store().load_map().await.map_err(|error| CliError::file(what, error))?;
        let mut accounts = Accounts { all: Vec::new(), groups: BTreeMap::new() };
        for keyspace in KEYSPACES {
            let id = map.keyspace_by_name(keyspace).map(|keyspace| keyspace.id);
            let id =
                id.ok_or_else(|| CliError::file(what, format!("keyspace '{keyspace}' is not in the cluster map")))?;
            for number in 0..NAMES {
                let key = Bytes::from(format!("account/{number:04}"));
                let Some(group) = map.group_of(id, &key) else { continue };
                let there = accounts.groups.entry(group).or_default();
                if *there < OF_A_GROUP {
                    *there += 1;
                    let place = TransactionKey { keyspace: id, key: key.clone() };
                    accounts.all.push(Account { keyspace, key, place });
                }
            }
        }
        Ok(accounts)
    }

    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    pub(super) fn groups(&self) -> usize {
        self.groups.len()
    }

    pub(super) fn total(&self) -> u64 {
        EACH * self.all.len() as u64
    }

    pub(super) fn get(&self, at: usize) -> &Account {
        &self.all[at % self.all.len()]
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Account> {
        self.all.iter()
    }

    /// Returns the accounts with their opening balances, in the form that the checker needs.
    pub(super) fn opening(&self) -> Vec<Opened> {
        let opened = |account: &Account| Opened { key: account.place.clone(), opening: EACH as i64 };
        self.all.iter().map(opened).collect()
    }
}

pub(super) fn is_of_the_bank(keyspace: &str) -> bool {
    KEYSPACES.contains(&keyspace)
}

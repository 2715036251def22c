//! The bank of the demo: clients move money between two keyspaces.
//!
//! All clients share a second router, which crashes together with its coordinator. The clients then switch to the first
//! router. The demo checks that transfers are atomic, and that no transaction stays in doubt after the load.
//!
//! A batch or a scan reads one keyspace. They therefore check further accounts, whose money stays in one keyspace.

use super::{Demo, TIMEOUT, connect};
use crate::checked_load::bank::{Account, Bank, Statement};
use crate::checked_load::health::{TransactionStage, until_decided};
use crate::checked_load::judge::Check;
use anyhow::Result;
use bytes::Bytes;
use fulcrum_client::Config;
use fulcrum_cluster::Keyspace;
use fulcrum_types::Mode;
use futures::FutureExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

const KEYSPACES: [&str; 2] = ["demo-current", "demo-savings"];
/// Number of accounts in each keyspace.
const ACCOUNTS: u64 = 12;
/// Number of clients that make transfers in each set of accounts. Two more clients take statements.
const TRANSFER_CLIENTS: u64 = 3;
const TRANSFER_EVERY: Duration = Duration::from_millis(300);
const STATEMENT_EVERY: Duration = Duration::from_millis(300);
/// The pause after a batch or a scan. It is short, because few reads overlap a commit.
const READ_EVERY: Duration = Duration::from_millis(50);
/// Maximum wait after the last transfer for all pending transactions to finish. A participant with a transaction in
/// doubt closes the other votes within 4 s.
const DECIDED_WITHIN: Duration = Duration::from_secs(15);

/// Two sets of accounts. No money moves between them.
pub(super) struct Banks {
    across_keyspaces: Arc<Bank>,
    in_one_keyspace: Arc<Bank>,
}

impl Banks {
    /// The number of transfers that have moved money.
    pub(super) fn transfers(&self) -> usize {
        self.across_keyspaces.records().transfers.len() + self.in_one_keyspace.records().transfers.len()
    }
}

fn accounts(keyspaces: &[Arc<Keyspace>], prefix: &str) -> Vec<Account> {
    let mut accounts = Vec::new();
    for keyspace in keyspaces {
        let keys = (0..ACCOUNTS).map(|number| Bytes::from(format!("{prefix}/{number:02}")));
        accounts.extend(keys.map(|key| Account { keyspace: keyspace.name.clone(), id: keyspace.id, key }));
    }
    accounts
}

impl Demo<'_> {
    /// Creates the keyspaces of the bank, and opens the accounts.
    pub(super) async fn open_banks(&self) -> Result<Banks> {
        let keyspaces = self.create(&KEYSPACES.map(|name| (name.to_owned(), Mode::Raft))).await?;
        let open = |accounts| Bank::open(&self.client, self.context.clone(), accounts);
        let (across_keyspaces, in_one_keyspace) =
            tokio::try_join!(open(accounts(&keyspaces, "account")), open(accounts(&keyspaces[..1], "joint")))?;
        Ok(Banks { across_keyspaces, in_one_keyspace })
    }

    /// Starts the second router and the clients.
    pub(super) async fn start_bank_clients(&self, banks: &Banks) -> Result<JoinSet<()>> {
        let router = self.lab.start_second_router().await?;
        let config = Config::new(router.to_string()).or(self.lab.router_address().to_string());

        let mut clients = JoinSet::new();
        let loads = [
            (&banks.across_keyspaces, [Statement::Snapshot, Statement::Validated], STATEMENT_EVERY),
            (&banks.in_one_keyspace, [Statement::Batch, Statement::Scan], READ_EVERY),
        ];
        for (bank, kinds, pause) in loads {
            for _ in 0..TRANSFER_CLIENTS {
                let client = connect(config.clone(), TIMEOUT).await?;
                clients.spawn(bank.clone().transfers(client, clients.len() as u64, TRANSFER_EVERY).boxed());
            }
            for kind in kinds {
                let client = connect(config.clone(), TIMEOUT).await?;
                clients.spawn(bank.clone().statements(client, clients.len() as u64, pause, kind).boxed());
            }
        }
        Ok(clients)
    }

    /// Checks the bank after its clients have stopped.
    pub(super) async fn judge_banks(&self, banks: &Banks) -> Result<[Check; 3]> {
        let pending = until_decided(&self.client, TransactionStage::Resolved, DECIDED_WITHIN).await?;
        let Banks { across_keyspaces, in_one_keyspace } = banks;
        let (atomic, whole) =
            tokio::try_join!(across_keyspaces.judge(&self.client), in_one_keyspace.judge(&self.client))?;
        let whole = Check { name: "batches and scans are whole".to_owned(), ..whole };

        let attempts = across_keyspaces.records().attempts + in_one_keyspace.records().attempts;
        let decided = Check::new("no transaction stays in doubt", attempts, "transactions");
        Ok([atomic, whole, Check { violations: pending.count, ..decided }])
    }
}

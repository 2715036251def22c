//! The bank of the demo: clients move money between two keyspaces.
//!
//! All clients share a second router, which crashes together with its coordinator. The clients then switch to the first
//! router. The demo checks that transfers are atomic, and that no transaction stays in doubt after the load.

use super::{Demo, TIMEOUT, connect};
use crate::checked_load::bank::{Account, Bank, Statement};
use crate::checked_load::health::{TransactionStage, until_decided};
use crate::checked_load::judge::Check;
use anyhow::Result;
use bytes::Bytes;
use fulcrum_client::Config;
use fulcrum_types::Mode;
use futures::FutureExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

const KEYSPACES: [&str; 2] = ["demo-current", "demo-savings"];
/// Number of accounts in each keyspace.
const ACCOUNTS: u64 = 12;
/// Number of clients that make transfers. Two more clients take statements.
const TRANSFER_CLIENTS: u64 = 3;
const TRANSFER_EVERY: Duration = Duration::from_millis(300);
const STATEMENT_EVERY: Duration = Duration::from_millis(300);
/// Maximum wait after the last transfer for all pending transactions to finish. A participant with a transaction in
/// doubt closes the other votes within 4 s.
const DECIDED_WITHIN: Duration = Duration::from_secs(15);

impl Demo<'_> {
    /// Creates the keyspaces of the bank, and opens the accounts.
    pub(super) async fn open_bank(&self) -> Result<Arc<Bank>> {
        let mut accounts = Vec::new();
        for keyspace in self.create(&KEYSPACES.map(|name| (name.to_owned(), Mode::Raft))).await? {
            let keys = (0..ACCOUNTS).map(|number| Bytes::from(format!("account/{number:02}")));
            accounts.extend(keys.map(|key| Account { keyspace: keyspace.name.clone(), id: keyspace.id, key }));
        }
        Bank::open(&self.client, self.context.clone(), accounts).await
    }

    /// Starts the second router and the clients.
    pub(super) async fn start_bank_clients(&self, bank: &Arc<Bank>) -> Result<JoinSet<()>> {
        let router = self.lab.start_second_router().await?;
        let config = Config::new(router.to_string()).or(self.lab.router_address().to_string());

        let mut clients = JoinSet::new();
        for number in 0..TRANSFER_CLIENTS {
            let client = connect(config.clone(), TIMEOUT).await?;
            clients.spawn(bank.clone().transfers(client, number, TRANSFER_EVERY).boxed());
        }
        for (number, kind) in (TRANSFER_CLIENTS..).zip([Statement::Snapshot, Statement::Validated]) {
            let client = connect(config.clone(), TIMEOUT).await?;
            clients.spawn(bank.clone().statements(client, number, STATEMENT_EVERY, kind).boxed());
        }
        Ok(clients)
    }

    /// Checks the bank after its clients have stopped.
    pub(super) async fn judge_bank(&self, bank: &Bank) -> Result<[Check; 2]> {
        let pending = until_decided(&self.client, TransactionStage::Resolved, DECIDED_WITHIN).await?;
        let atomic = bank.judge(&self.client).await?;
        let decided = Check::new("no transaction stays in doubt", bank.records().attempts, "transactions");
        Ok([atomic, Check { violations: pending.count, ..decided }])
    }
}

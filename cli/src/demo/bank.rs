//! The bank: clients move money between accounts of two keyspaces while a primary and then the coordinator crash.
//!
//! A transfer reads and writes two random accounts, which are usually in different shard groups. Other clients take
//! statements, which are consistent reads of all accounts. All clients share a second router, which crashes together
//! with its coordinator. The clients then switch to the first router.
//!
//! The demo checks two guarantees:
//!
//! - Every statement is consistent with applying each acknowledged transfer atomically and exactly once. The total
//!   therefore never changes. `fulcrum_checker::bank` checks this.
//! - No transaction stays in doubt for long after the load ends. The demo asks the cluster for pending transactions.
//!
//! The crashes come at fixed times, not at chosen steps of a commit. The tests in `tests/end-to-end` and the
//! simulation cover the individual steps.

mod accounts;
mod clients;
mod faults;
mod metrics;
mod results;

pub(super) use results::BankResults;

use super::TIMEOUT;
use super::load::now;
use super::story::Story;
use crate::exit::CliError;
use crate::render::{ProgressDisplay, count, span};
use accounts::Accounts;
use clients::{BankContext, BankReport};
use faults::{BankFaultController, until_nothing_is_pending};
use fulcrum_checker::bank::{Ledger, check};
use fulcrum_client::{Client, Config};
use fulcrum_lab::local_cluster::LocalCluster;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// Duration of the load.
const LOAD: Duration = Duration::from_secs(7);
/// Number of clients that make transfers. `STATEMENTS` is the number of clients that read the balances of all accounts.
const TRANSFERS: u64 = 6;
const STATEMENTS: u64 = 2;

/// Opens the accounts, runs the load and checks the results.
pub(super) async fn run(
    cluster: &mut LocalCluster,
    admin: &Client,
    story: Story,
    seed: u64,
) -> Result<BankResults, CliError> {
    let accounts = Arc::new(Accounts::open(cluster, admin).await?);
    let router = cluster.add_router().await.map_err(|error| CliError::start("cannot start a second router", &error))?;
    let text = format!(
        "{} accounts in {} groups, total balance {}; added a second router with a coordinator",
        accounts.len(),
        accounts.groups(),
        count(accounts.total())
    );
    story.detail(None, &text)?;
    let began = now();
    let context = Arc::new(BankContext::new(accounts.clone(), seed, began + super::incident::nanos(LOAD)));
    let mut working = JoinSet::new();
    for number in 0..TRANSFERS + STATEMENTS {
        let client = connect_both(cluster, router).await?;
        let context = context.clone();
        match number < TRANSFERS {
            true => working.spawn(clients::transfers(context, client, number)),
            false => working.spawn(clients::statements(context, client, number)),
        };
    }
    let progress = ProgressDisplay::start("  bank", None);
    let controller =
        BankFaultController { cluster, admin, context: &context, story, progress: &progress, began, router };
    let incidents = controller.run().await?;
    let mut bank_report = BankReport::default();
    while let Some(ended) = working.join_next().await {
        bank_report.join(ended.map_err(|error| CliError::file("a client of the bank failed", error))?);
    }
    let took = Duration::from_nanos(now().saturating_sub(began));
    progress.finish();

    let quiet = until_nothing_is_pending(admin).await?;
    bank_report.join(clients::last_statement(&context, admin).await?);
    match quiet.pending {
        0 => {
            let text = format!("all transactions finished within {} of the last transfer", span(quiet.took));
            story.detail(None, &text)?;
        }
        pending => {
            let text = format!("{pending} transactions are still pending after {}", span(quiet.took));
            story.event(None, &story.paint.red(&text))?;
        }
    }
    let totals =
        (bank_report.totals.len(), bank_report.totals.iter().filter(|total| **total != accounts.total()).count());
    let ledger = Ledger::merge(accounts.opening(), std::mem::take(&mut bank_report.logs));
    let judging = tokio::task::spawn_blocking(move || {
        let report = check(&ledger);
        let shown = report.violations.iter().take(3).map(|one| ledger.describe(one)).collect();
        (report, shown)
    });
    let (report, shown) = judging.await.map_err(|error| CliError::file("the checker of the bank failed", error))?;
    Ok(BankResults {
        accounts: accounts.len(),
        groups: accounts.groups(),
        total: accounts.total(),
        took,
        bank_report,
        wrong_totals: totals.1,
        totals: totals.0,
        report,
        shown,
        incidents,
        quiet,
    })
}

/// Connects a client to the router that the bank demo added. The client falls back to the cluster's first router when
/// the added router stops.
async fn connect_both(cluster: &LocalCluster, router: SocketAddr) -> Result<Client, CliError> {
    let config = Config::new(router.to_string()).or(cluster.router_address().to_string()).deadline(TIMEOUT);
    Client::connect(config).await.map_err(|error| CliError::client("cannot connect", &error))
}

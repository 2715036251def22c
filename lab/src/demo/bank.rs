//! The bank of the demo: clients move money between two keyspaces while a primary and then the coordinator crash.
//!
//! All clients share a second router, which crashes together with its coordinator. The clients then switch to the first
//! router. The demo checks that transfers are atomic, and that no transaction stays in doubt after the load.
//!
//! The crashes come at fixed times, not at chosen steps of a commit. The end-to-end tests and the simulation cover the
//! individual steps.

use super::metrics::{mean, scrape};
use super::series::{Latencies, micros};
use super::story::Timeline;
use super::{Demo, TIMEOUT, connect};
use crate::recorded::bank::{Account, Bank, Statement};
use crate::recorded::health::{transactions_in, until_decided};
use crate::recorded::judge::Check;
use crate::recorded::{LoadContext, between, now};
use anyhow::{Context, Result};
use bytes::Bytes;
use fulcrum_client::{Client, Config, ListInDoubt};
use fulcrum_cluster::Keyspace;
use fulcrum_terminal::{count, span};
use fulcrum_types::{GroupId, Mode, NodeId};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

const KEYSPACES: [&str; 2] = ["demo-current", "demo-savings"];
const ACCOUNTS_PER_GROUP: usize = 2;
/// Number of candidate account names. It is large enough for every group to receive its accounts.
const NAMES: u64 = 10_000;
/// Number of clients that make transfers. Two more clients take statements.
const TRANSFERS: u64 = 6;
const TRANSFER_EVERY: Duration = Duration::from_millis(80);
const STATEMENT_EVERY: Duration = Duration::from_millis(50);

const PRIMARY_CRASHES_AT: Duration = Duration::from_millis(1_500);
const COORDINATOR_CRASHES_AT: Duration = Duration::from_secs(4);
const NODE_RESTARTS_AT: Duration = Duration::from_secs(5);
const LOAD_ENDS_AT: Duration = Duration::from_secs(7);
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// Maximum wait after the last transfer for all pending transactions to finish. A participant with a transaction in
/// doubt asks the home group for the decision within 4 s.
const DECIDED_WITHIN: Duration = Duration::from_secs(15);

const COMMIT_METRIC: &str = "fulcrum_coordinator_phase_seconds";
/// The phases of a commit: collect the votes, record the decision, notify the participants, and check the reads again.
const PHASES: [&str; 4] = ["prepare", "decide", "resolve", "validate"];

/// The results of the bank.
pub(super) struct BankResults {
    /// Sum of the opening balances.
    pub(super) total: u64,
    pub(super) statements: usize,
    /// Number of statements whose balances do not add up to the total.
    pub(super) wrong_totals: usize,
    pub(super) transfers: Latencies,
    pub(super) checks: [Check; 2],
    /// All measurements.
    pub(super) json: Value,
}

/// What the faults have hit.
struct BankFaults {
    node: NodeId,
    /// Number of the bank's groups whose primary was on the node.
    groups: usize,
    /// Metrics of both coordinators.
    metrics: String,
}

impl Demo<'_> {
    /// Opens the accounts, runs the load with its faults, and checks the results.
    pub(super) async fn bank(&mut self) -> Result<BankResults> {
        self.story.step(6, "Transact", "clients move money between bank accounts");
        let by_group = accounts_by_group(&self.create(&KEYSPACES.map(|name| (name.to_owned(), Mode::Sync))).await?);
        let groups = by_group.len();
        let accounts: Vec<Account> = by_group.into_values().flatten().collect();
        let context = Arc::new(LoadContext::new(self.options.seed));
        let bank = Bank::open(&self.client, context.clone(), accounts.clone()).await?;
        let total = bank.total().cast_unsigned();
        let router = self.cluster.add_router().await.context("cannot start a second router")?;
        self.story.detail(&format!(
            "{} accounts in {groups} groups, total balance {}; added a second router with a coordinator",
            accounts.len(),
            count(total)
        ));

        let timeline = Timeline::start(self.story, "  bank");
        let clients = self.start_bank_clients(&bank, router).await?;
        let watcher = self.client.clone();
        let faults = async {
            let faults = self.bank_faults(router, &timeline).await;
            context.stop();
            faults
        };
        let (faults, (most_in_doubt, oldest)) = tokio::join!(faults, watch(&watcher, &bank, &context, &timeline));
        let faults = faults?;
        clients.join_all().await;
        let took = between(timeline.began, now());
        timeline.progress.finish();

        let pending = until_decided(&self.client, true, DECIDED_WITHIN).await?;
        match (pending.count, span(pending.took)) {
            (0, took) => self.story.detail(&format!("all transactions finished within {took} of the last transfer")),
            (left, took) => self.story.warn(&format!("{left} transactions are still pending after {took}")),
        }
        let atomic = bank.judge(&self.client).await?;
        let records = bank.records();
        let decided = Check::new("no transaction stays in doubt", records.attempts, "transactions");
        let [transfers, commits, statements] =
            [&records.transfers, &records.commits, &records.statements].map(|times| Latencies::of(times.clone()));
        let metrics = [String::new(), faults.metrics];
        let phases = PHASES.map(|phase| (phase, mean(COMMIT_METRIC, &[("phase", phase)], &metrics).map(micros)));
        Ok(BankResults {
            total,
            statements: records.statements.len(),
            wrong_totals: records.wrong_totals,
            transfers,
            checks: [atomic, Check { violations: pending.count, ..decided }],
            json: json!({
                "accounts": accounts.len(),
                "groups": groups,
                "seconds": took.as_secs_f64(),
                "transfer_us": transfers.as_json(),
                "commit_us": commits.as_json(),
                "statement_us": statements.as_json(),
                "mean_phase_us": Value::from_iter(phases),
                "declined": records.declined,
                "attempts": records.attempts,
                "retries": records.retries,
                "errors": records.failures.by_code,
                "looked_up": records.looked_up,
                "unknown": records.unknown,
                "statements": statements.count,
                "wrong_totals": records.wrong_totals,
                "crashed_primary": {"node": faults.node.0, "groups": faults.groups},
                "in_doubt": {
                    "most": most_in_doubt,
                    "oldest_ms": micros(oldest) / 1_000,
                    "pending_at_end": pending.count,
                    "quiet_after_ms": micros(pending.took) / 1_000,
                },
            }),
        })
    }

    /// Starts the clients. Each prefers `router`, and falls back to the first router.
    async fn start_bank_clients(&self, bank: &Arc<Bank>, router: SocketAddr) -> Result<JoinSet<()>> {
        let config = Config::new(router.to_string()).or(self.cluster.router_address().to_string());
        let mut clients = JoinSet::new();
        for number in 0..TRANSFERS {
            clients.spawn(bank.clone().transfers(connect(config.clone(), TIMEOUT).await?, number, TRANSFER_EVERY));
        }
        for (number, kind) in (TRANSFERS..).zip([Statement::Snapshot, Statement::Validated]) {
            let client = connect(config.clone(), TIMEOUT).await?;
            clients.spawn(bank.clone().statements(client, number, STATEMENT_EVERY, kind));
        }
        Ok(clients)
    }

    /// Crashes a primary, and then `router` with its coordinator. Returns when the load must end.
    async fn bank_faults(&mut self, router: SocketAddr, timeline: &Timeline) -> Result<BankFaults> {
        timeline.reach(PRIMARY_CRASHES_AT).await;
        let (node, led) = self.choose_victim(&KEYSPACES.map(str::to_owned)).await?;
        self.cluster.crash_node(node).await;
        timeline.fault("crash:", &format!("{node} is killed; it was the primary of {} groups of the bank", led.len()));

        timeline.reach(COORDINATOR_CRASHES_AT).await;
        let mut metrics = scrape(&[self.cluster.added_router_metrics_address(router)]).await;
        self.cluster.crash_router(router).await;
        timeline.fault("crash:", "the coordinator and its router are killed during commits");

        timeline.reach(NODE_RESTARTS_AT).await;
        self.restart(node, timeline).await?;
        timeline.reach(LOAD_ENDS_AT).await;
        metrics += &scrape(&[self.cluster.router_metrics_address()]).await;
        Ok(BankFaults { node, groups: led.len(), metrics })
    }
}

fn accounts_by_group(keyspaces: &[Arc<Keyspace>]) -> BTreeMap<GroupId, Vec<Account>> {
    let mut by_group: BTreeMap<GroupId, Vec<Account>> = BTreeMap::new();
    for keyspace in keyspaces {
        for key in (0..NAMES).map(|number| Bytes::from(format!("account/{number:04}"))) {
            let accounts = by_group.entry(keyspace.group_of(&key)).or_default();
            if accounts.len() < ACCOUNTS_PER_GROUP {
                accounts.push(Account { keyspace: keyspace.name.clone(), id: keyspace.id, key });
            }
        }
    }
    by_group
}

/// Shows the progress and polls for transactions in doubt until the load ends. Returns the highest number of
/// transactions in doubt, and the longest time that one was in doubt. Ignores failed requests.
async fn watch(client: &Client, bank: &Bank, context: &LoadContext, timeline: &Timeline) -> (usize, Duration) {
    let (mut most, mut oldest, mut shown) = (0, Duration::ZERO, 0);
    let admin = client.admin();
    while !context.is_over() {
        if let Ok(Ok(listed)) = tokio::time::timeout(LOOK_EVERY * 5, admin.in_doubt(ListInDoubt::default())).await {
            most = transactions_in(&listed).max(most);
            oldest = listed.transactions.iter().map(|(_, info)| info.age).fold(oldest, Duration::max);
        }
        let committed = bank.records().transfers.len() as u64;
        timeline.progress.add(committed - std::mem::replace(&mut shown, committed));
        tokio::time::sleep(LOOK_EVERY).await;
    }
    (most, oldest)
}

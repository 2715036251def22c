//! Faults during the bank load: a primary crashes, then the coordinator. Also observes which transactions are in doubt.

use super::accounts::is_of_the_bank;
use super::clients::BankContext;
use super::metrics::CommitPhases;
use crate::demo::incident::{choose_victim, nanos};
use crate::demo::load::now;
use crate::demo::story::Story;
use crate::exit::{CliError, Exit};
use crate::render::ProgressDisplay;
use fulcrum_client::{Client, InDoubt, ListInDoubt, TransactionId};
use fulcrum_lab::local_cluster::LocalCluster;
use fulcrum_types::NodeId;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

const PRIMARY_AT: Duration = Duration::from_millis(1_500);
const COORDINATOR_AT: Duration = Duration::from_millis(4_000);
const NODE_BACK_AT: Duration = Duration::from_millis(5_000);
const TICK: Duration = Duration::from_millis(50);
/// Maximum wait after the last transfer for all pending transactions to finish. A participant with a transaction in
/// doubt asks the home group for the decision within 4 s.
const QUIET_WITHIN: Duration = Duration::from_secs(15);

/// The injected faults and their effects.
pub(super) struct BankIncidents {
    pub(super) node: NodeId,
    /// Number of the bank's groups whose primary was on the crashed node.
    pub(super) led: usize,
    pub(super) in_doubt: InDoubtStatistics,
    pub(super) phases: CommitPhases,
}

/// Statistics about transactions in doubt.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct InDoubtStatistics {
    /// Maximum number of transactions in doubt at the same time.
    pub(super) most: usize,
    /// Longest time that a transaction was in doubt, by the replicated time of its group.
    pub(super) oldest: Duration,
}

impl InDoubtStatistics {
    fn take(&mut self, listed: &InDoubt) {
        self.most = self.most.max(transactions(listed));
        let oldest = listed.transactions.iter().map(|(_, info)| info.age).max();
        self.oldest = self.oldest.max(oldest.unwrap_or_default());
    }
}

fn transactions(listed: &InDoubt) -> usize {
    let ids: BTreeSet<TransactionId> = listed.transactions.iter().map(|(_, info)| info.id).collect();
    ids.len()
}

pub(super) struct BankFaultController<'a> {
    pub(super) cluster: &'a mut LocalCluster,
    pub(super) admin: &'a Client,
    pub(super) context: &'a BankContext,
    pub(super) story: Story,
    pub(super) progress: &'a ProgressDisplay,
    pub(super) began: u64,
    /// Address of the router that crashes with its coordinator.
    pub(super) router: SocketAddr,
}

impl BankFaultController<'_> {
    pub(super) async fn run(mut self) -> Result<BankIncidents, CliError> {
        let watching = tokio::spawn(watch(self.admin.clone(), self.context.until));
        self.wait_until(PRIMARY_AT).await;
        let (node, led) = self.drop_primary().await?;
        self.wait_until(COORDINATOR_AT).await;
        let mut phases = CommitPhases::default();
        phases.scrape(self.cluster.added_router_metrics_address(self.router)).await;
        self.cluster.crash_router(self.router).await;
        let text =
            format!("{} the coordinator and its router are killed during commits", self.story.paint.red("crash:"));
        self.report(&text)?;
        self.wait_until(NODE_BACK_AT).await;
        let text = format!("{node} restarts with the data that it had synced");
        self.progress.hidden(|| self.story.detail(Some(self.seconds()), &text))?;
        self.cluster
            .restart_node(node)
            .await
            .map_err(|error| CliError::start(&format!("cannot restart {node}"), &error))?;
        while now() < self.context.until {
            self.tick().await;
        }
        let in_doubt = watching.await.map_err(|error| CliError::file("cannot monitor in-doubt transactions", error))?;
        phases.scrape(self.cluster.router_metrics_address()).await;
        Ok(BankIncidents { node, led, in_doubt, phases })
    }

    async fn drop_primary(&mut self) -> Result<(NodeId, usize), CliError> {
        let status = self.admin.admin().status(None).await;
        let mut status = status.map_err(|error| CliError::client("cannot read the cluster status", &error))?;
        status.groups.retain(|group| is_of_the_bank(&group.keyspace));
        let chosen = choose_victim(&status);
        let (node, led) = chosen.ok_or_else(|| {
            CliError::new(
                Exit::Failed,
                "NO_PRIMARY",
                "cannot select a node to crash",
                "no group of the bank has a primary",
            )
        })?;
        self.cluster.crash_node(node).await;
        let text = format!(
            "{} {node} is killed; it was the primary of {} groups of the bank",
            self.story.paint.red("crash:"),
            led.len()
        );
        self.report(&text)?;
        Ok((node, led.len()))
    }

    fn report(&self, text: &str) -> Result<(), CliError> {
        self.story.beside(self.progress, Some(self.seconds()), text)
    }

    /// Returns the time since the start of the load.
    fn seconds(&self) -> f64 {
        Duration::from_nanos(now().saturating_sub(self.began)).as_secs_f64()
    }

    async fn wait_until(&self, after: Duration) {
        let time = self.began + nanos(after);
        while now() < time {
            self.tick().await;
        }
    }

    async fn tick(&self) {
        tokio::time::sleep(TICK).await;
        self.progress.add(self.context.committed.swap(0, Ordering::Relaxed));
    }
}

/// Polls for transactions in doubt until the load ends. Failed requests are ignored.
async fn watch(client: Client, until: u64) -> InDoubtStatistics {
    const LOOK_EVERY: Duration = Duration::from_millis(200);
    let mut doubt = InDoubtStatistics::default();
    let admin = client.admin();
    while now() < until {
        if let Ok(Ok(listed)) = tokio::time::timeout(LOOK_EVERY * 5, admin.in_doubt(ListInDoubt::default())).await {
            doubt.take(&listed);
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
    doubt
}

/// Result of waiting for pending transactions after the load has ended.
pub(super) struct SettledBank {
    /// Number of transactions that are in doubt or not yet resolved in all participants, plus the number of groups that
    /// did not answer.
    pub(super) pending: usize,
    pub(super) took: Duration,
}

/// Waits until every transaction is resolved in all groups. Gives up after `QUIET_WITHIN`.
pub(super) async fn until_nothing_is_pending(client: &Client) -> Result<SettledBank, CliError> {
    let began = now();
    let admin = client.admin();
    loop {
        let all = ListInDoubt { unresolved: true, ..ListInDoubt::default() };
        let listed = admin.in_doubt(all).await;
        let listed = listed.map_err(|error| CliError::client("cannot list the transactions in doubt", &error))?;
        let pending = transactions(&listed) + listed.silent.len();
        let took = Duration::from_nanos(now().saturating_sub(began));
        if pending == 0 || took >= QUIET_WITHIN {
            return Ok(SettledBank { pending, took });
        }
        tokio::time::sleep(TICK).await;
    }
}

//! Waits until a cluster is healthy: before the load, and after its faults have ended.

use super::{between, now};
use anyhow::{Context, Result, bail};
use fulcrum_client::{Certificate, Client, ClusterStatus, Error, GroupStatus, InDoubt, KeyspaceSpec, ListInDoubt};
use fulcrum_types::KeyspaceId;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::sleep;

const POLL_EVERY: Duration = Duration::from_millis(50);
const READY_WITHIN: Duration = Duration::from_secs(30);
/// A replica on probation must be a member within this time of good health.
const PROBATION_MAX: Duration = Duration::from_secs(120);

/// What a healthy keyspace requires of its loss certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LossCertificates {
    /// Each states exactly which entries were lost.
    Complete,
    /// Nothing. A certificate stays incomplete if the disk with the lost entries is gone.
    MayBeIncomplete,
}

/// How far all transactions must have come at the end of a wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionStage {
    /// None is in doubt.
    Decided,
    /// Every participant has also applied the decision.
    Resolved,
}

/// The state of some keyspaces at the end of a wait.
#[derive(Clone, Debug)]
pub struct ClusterHealth {
    /// Status of all nodes, and of the groups of the keyspaces.
    pub status: ClusterStatus,
    /// The loss certificates of the keyspaces.
    pub certificates: Vec<Certificate>,
    /// Why the keyspaces were still not healthy at the time limit. `None` if they are healthy.
    pub problem: Option<String>,
    /// Duration of the wait.
    pub took: Duration,
}

impl ClusterHealth {
    /// Turns a problem into an error.
    ///
    /// # Errors
    /// The keyspaces are not healthy.
    pub fn require(self) -> Result<Self> {
        match self.problem {
            Some(problem) => bail!("the cluster is not healthy after {} s: {problem}", self.took.as_secs()),
            None => Ok(self),
        }
    }
}

/// Creates keyspaces and waits up to 30 s until they are healthy. Returns their ids.
///
/// # Errors
/// The cluster rejects a keyspace, or a group does not become healthy.
pub async fn create_keyspaces(client: &Client, keyspaces: &[(String, KeyspaceSpec)]) -> Result<Vec<KeyspaceId>> {
    let mut names = Vec::new();
    let mut ids = Vec::new();
    for (name, spec) in keyspaces {
        let created = client.admin().create_keyspace(name, spec.clone()).await;
        ids.push(created.with_context(|| format!("cannot create keyspace {name}"))?.id);
        names.push(name.clone());
    }

    until_healthy(client, &names, LossCertificates::MayBeIncomplete, READY_WITHIN).await?.require()?;
    Ok(ids)
}

/// Waits until all replicas of these keyspaces are in sync and have applied the same entries. While all groups serve
/// and a learner is on probation, the time limit starts again, up to 2 minutes in all.
///
/// # Errors
/// The router does not answer at the time limit.
pub async fn until_healthy(
    client: &Client,
    keyspaces: &[String],
    required: LossCertificates,
    within: Duration,
) -> Result<ClusterHealth> {
    let began = now();
    let mut limit = within;
    loop {
        let health = read_health(client, keyspaces, required).await;
        let took = between(began, now());
        if health.as_ref().is_ok_and(|health| awaits_probation(&health.status)) {
            limit = limit.max(PROBATION_MAX.min(took + within));
        }

        let is_healthy = health.as_ref().is_ok_and(|health| health.problem.is_none());
        if is_healthy || took > limit {
            return Ok(ClusterHealth { took, ..health.context("cannot read the cluster status")? });
        }
        sleep(POLL_EVERY).await;
    }
}

fn awaits_probation(status: &ClusterStatus) -> bool {
    let awaits = |group: &GroupStatus| {
        group.replicas.iter().any(|replica| replica.probation_ms > 0 && !group.in_sync.contains(&replica.node))
    };
    status.groups.iter().all(|group| group.ready) && status.groups.iter().any(awaits)
}

async fn read_health(
    client: &Client,
    keyspaces: &[String],
    required: LossCertificates,
) -> Result<ClusterHealth, Error> {
    let mut status = client.admin().status(None).await?;
    status.groups.retain(|group| keyspaces.contains(&group.keyspace));
    let mut certificates = client.admin().failover_report(None, true).await?.certificates;
    certificates.retain(|certificate| keyspaces.contains(&certificate.keyspace));

    let mut problem = problem_of(&status);
    if problem.is_none() && required == LossCertificates::Complete {
        let incomplete = certificates.iter().find(|certificate| !certificate.extent_known);
        problem = incomplete.map(|certificate| format!("the loss certificate of {} is incomplete", certificate.group));
    }
    Ok(ClusterHealth { status, certificates, problem, took: Duration::ZERO })
}

/// Describes the first node or group that is not healthy.
pub(super) fn problem_of(status: &ClusterStatus) -> Option<String> {
    if let Some(node) = status.nodes.iter().find(|node| !node.reachable) {
        return Some(format!("node n{} cannot be reached", node.id));
    }
    status.groups.iter().find_map(problem_of_group)
}

fn problem_of_group(group: &GroupStatus) -> Option<String> {
    let last_index = group.replicas.iter().map(|replica| replica.last_index).max();
    let problem = if !group.ready {
        "no serving primary"
    } else if group.in_sync.len() < group.replicas.len() {
        "replicas that are not in sync"
    } else if group.replicas.iter().any(|replica| Some(replica.applied_index) != last_index) {
        "replicas that are behind"
    } else {
        return None;
    };
    Some(format!("g{} of {} has {problem}", group.id, group.keyspace))
}

/// The transactions that were left at the end of a wait.
pub struct PendingTransactions {
    /// Number of transactions, plus the number of groups that did not answer.
    pub count: usize,
    /// Duration of the wait.
    pub took: Duration,
}

/// Waits until all transactions have reached a stage.
///
/// # Errors
/// The router does not answer.
pub async fn until_decided(client: &Client, stage: TransactionStage, within: Duration) -> Result<PendingTransactions> {
    let unresolved = stage == TransactionStage::Resolved;
    let began = now();
    loop {
        let listed = client.admin().in_doubt(ListInDoubt { unresolved, ..ListInDoubt::default() }).await;
        let listed = listed.context("cannot list the transactions in doubt")?;

        let count = transactions_in(&listed) + listed.silent.len();
        let took = between(began, now());
        if count == 0 || took > within {
            return Ok(PendingTransactions { count, took });
        }
        sleep(POLL_EVERY).await;
    }
}

/// Counts each transaction once, although all its participants list it.
fn transactions_in(listed: &InDoubt) -> usize {
    listed.transactions.iter().map(|(_, info)| info.id).collect::<BTreeSet<_>>().len()
}

//! Waits until a cluster is healthy: before the load, and after its faults have ended.

use super::{between, now};
use anyhow::{Context, Result, bail};
use fulcrum_client::{Certificate, Client, ClusterStatus, Error, InDoubt, KeyspaceSpec, ListInDoubt};
use fulcrum_types::KeyspaceId;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::sleep;

const LOOK_EVERY: Duration = Duration::from_millis(50);
const READY_WITHIN: Duration = Duration::from_secs(30);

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
    let (mut names, mut ids) = (Vec::new(), Vec::new());
    for (name, spec) in keyspaces {
        let created = client.admin().create_keyspace(name, spec.clone()).await;
        ids.push(created.with_context(|| format!("cannot create keyspace {name}"))?.id);
        names.push(name.clone());
    }
    until_healthy(client, &names, false, READY_WITHIN).await?.require()?;
    Ok(ids)
}

/// Waits until all replicas of these keyspaces are in sync and have applied the same entries. If `extents` is true,
/// also waits until every loss certificate states exactly which entries were lost.
///
/// # Errors
/// The router does not answer at the time limit.
pub async fn until_healthy(
    client: &Client,
    keyspaces: &[String],
    extents: bool,
    within: Duration,
) -> Result<ClusterHealth> {
    let began = now();
    loop {
        let health = look(client, keyspaces, extents).await;
        let took = between(began, now());
        if took > within || health.as_ref().is_ok_and(|health| health.problem.is_none()) {
            return Ok(ClusterHealth { took, ..health.context("cannot read the cluster status")? });
        }
        sleep(LOOK_EVERY).await;
    }
}

async fn look(client: &Client, keyspaces: &[String], extents: bool) -> Result<ClusterHealth, Error> {
    let mut status = client.admin().status(None).await?;
    status.groups.retain(|group| keyspaces.contains(&group.keyspace));
    let mut certificates = client.admin().failover_report(None, true).await?.certificates;
    certificates.retain(|certificate| keyspaces.contains(&certificate.keyspace));
    let open = certificates.iter().find(|certificate| extents && !certificate.extent_known);
    let open = open.map(|certificate| format!("the loss certificate of {} is incomplete", certificate.group));
    Ok(ClusterHealth { problem: problem_of(&status).or(open), status, certificates, took: Duration::ZERO })
}

pub(super) fn problem_of(status: &ClusterStatus) -> Option<String> {
    if let Some(node) = status.nodes.iter().find(|node| !node.reachable) {
        return Some(format!("node n{} cannot be reached", node.id));
    }
    status.groups.iter().find_map(|group| {
        let end = group.replicas.iter().map(|replica| replica.last_index).max();
        let problem = if !group.ready {
            "no serving primary"
        } else if group.in_sync.len() < group.replicas.len() {
            "replicas that are not in sync"
        } else if group.replicas.iter().any(|replica| Some(replica.applied_index) != end) {
            "replicas that are behind"
        } else {
            return None;
        };
        Some(format!("g{} of {} has {problem}", group.id, group.keyspace))
    })
}

/// The transactions that were left at the end of a wait.
pub struct Pending {
    /// Number of transactions, plus the number of groups that did not answer.
    pub count: usize,
    /// Duration of the wait.
    pub took: Duration,
}

/// Waits until no transaction is in doubt. If `unresolved` is true, also waits until every participant has applied the
/// decision.
///
/// # Errors
/// The router does not answer.
pub async fn until_decided(client: &Client, unresolved: bool, within: Duration) -> Result<Pending> {
    let began = now();
    loop {
        let listed = client.admin().in_doubt(ListInDoubt { unresolved, ..ListInDoubt::default() }).await;
        let listed = listed.context("cannot list the transactions in doubt")?;
        let (count, took) = (transactions_in(&listed) + listed.silent.len(), between(began, now()));
        if count == 0 || took > within {
            return Ok(Pending { count, took });
        }
        sleep(LOOK_EVERY).await;
    }
}

/// Counts each transaction once, although all its participants list it.
fn transactions_in(listed: &InDoubt) -> usize {
    listed.transactions.iter().map(|(_, info)| info.id).collect::<BTreeSet<_>>().len()
}

//! Starts the cluster under test, and waits until it is healthy.

use crate::backend::process::folder::Folder;
use crate::backend::{Backend, Condition, Member, Setup};
use crate::load::{nanos, now};
use anyhow::{Context, Result, bail};
use fulcrum_client::{Certificate, Client, ClusterStatus, Config, ListInDoubt, PlacementChange};
use std::path::Path;
use std::time::Duration;

/// Time limit for a member to start. The limit is generous, so that a slow machine does not fail the run.
const STARTS_WITHIN: Duration = Duration::from_secs(60);
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// Time limit for administrative requests.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The cluster under test, with a client for administrative requests.
pub struct Cluster {
    /// The backend that runs the cluster.
    pub backend: Box<dyn Backend>,
    /// Client for administrative requests. The load has its own clients.
    pub client: Client,
}

/// The state of a healthy cluster.
#[derive(Clone, Debug)]
pub struct HealthyCluster {
    /// Status of the cluster and of the selected groups.
    pub status: ClusterStatus,
    /// Loss certificates of past failovers.
    pub certificates: Vec<Certificate>,
    /// How long the cluster took to become healthy.
    pub took: Duration,
}

impl Cluster {
    /// Starts a cluster in a new directory in `parent`.
    ///
    /// # Errors
    /// A member cannot be created or does not start.
    pub async fn start(setup: Setup, parent: &Path) -> Result<Self> {
        let folder = Folder::make(parent)?;
        let mut backend = setup.make(folder).await?;
        let started = start_all(&mut *backend).await;
        let client = match started {
            Ok(()) => connect(&backend.routers(), TIMEOUT).await,
            Err(error) => Err(error),
        };
        match client {
            Ok(client) => Ok(Self { backend, client }),
            Err(error) => {
                backend.end().await?;
                Err(error)
            }
        }
    }

    /// Disables load balancing of primaries. A planned transfer increases the epoch and would look like a failover.
    ///
    /// # Errors
    /// The cluster rejects the setting.
    pub async fn keep_primaries(&self) -> Result<()> {
        let change = PlacementChange { rebalance_interval: Some(Duration::ZERO), ..PlacementChange::default() };
        let changed = self.client.admin().placement(change).await;
        changed.context("cannot disable load balancing of primaries")?;
        Ok(())
    }

    /// Returns a client that prefers one router and uses the others if that one fails.
    ///
    /// # Errors
    /// No router answers.
    pub async fn connect(&self, preferred: usize, deadline: Duration) -> Result<Client> {
        let mut routers = self.backend.routers();
        let all = routers.len().max(1);
        routers.rotate_left(preferred % all);
        connect(&routers, deadline).await
    }

    /// Returns a client that uses only the first router.
    ///
    /// # Errors
    /// The router does not answer.
    pub async fn connect_to_first(&self, deadline: Duration) -> Result<Client> {
        connect(self.backend.routers().get(..1).unwrap_or_default(), deadline).await
    }

    /// Waits until all replicas of these keyspaces are in sync and have applied the same entries. If `extents` is true,
    /// also waits until every loss certificate states exactly which entries were lost.
    ///
    /// # Errors
    /// The cluster is not healthy after `within`. The error names the first problem.
    pub async fn until_whole(&self, keyspaces: &[String], extents: bool, within: Duration) -> Result<HealthyCluster> {
        let began = now();
        loop {
            let seen = self.look(keyspaces, extents).await;
            let took = Duration::from_nanos(now().saturating_sub(began));
            match seen {
                Ok((status, certificates)) => {
                    return Ok(HealthyCluster { status, certificates, took });
                }
                Err(missing) if took > within => {
                    return Err(missing)
                        .with_context(|| format!("the cluster is not healthy after {} s", within.as_secs()));
                }
                Err(_) => tokio::time::sleep(LOOK_EVERY).await,
            }
        }
    }

    async fn look(&self, keyspaces: &[String], extents: bool) -> Result<(ClusterStatus, Vec<Certificate>)> {
        let admin = self.client.admin();
        let mut status = admin.status(None).await?;
        status.groups.retain(|group| keyspaces.contains(&group.keyspace));
        if let Some(node) = status.nodes.iter().find(|node| node.unreachable.is_some()) {
            bail!("node {} cannot be reached", node.id);
        }
        for group in &status.groups {
            let name = format!("{} of {}", group.id, group.keyspace);
            if !group.ready {
                bail!("{name} has no ready primary");
            }
            if group.in_sync.len() < group.replicas.len() {
                bail!("{name} has replicas that are not in sync");
            }
            let end = group.replicas.iter().map(|replica| replica.last_index).max();
            if group.replicas.iter().any(|replica| Some(replica.applied_index) != end) {
                bail!("{name} has replicas that have not applied all entries");
            }
        }
        let report = admin.failover_report(None, true).await?;
        let mut certificates = report.certificates;
        certificates.retain(|certificate| keyspaces.contains(&certificate.keyspace));
        if let Some(open) = certificates.iter().find(|one| extents && !one.extent_known) {
            bail!("a loss certificate of {} has an unknown extent", open.group);
        }
        Ok((status, certificates))
    }

    /// Waits until every group has a primary that serves requests.
    ///
    /// # Errors
    /// Some group has no primary after `within`.
    pub async fn until_led(&self, keyspaces: &[String], within: Duration) -> Result<()> {
        let until = now() + nanos(within);
        loop {
            let status = self.client.admin().status(None).await;
            let led = status.map(|status| {
                let mut ours = status.groups.iter().filter(|group| keyspaces.contains(&group.keyspace));
                ours.all(|group| group.ready)
            });
            match led {
                Ok(true) => return Ok(()),
                _ if now() > until => bail!("some groups have no primary after {} s", within.as_secs()),
                _ => tokio::time::sleep(LOOK_EVERY).await,
            }
        }
    }

    /// Waits until no transaction is in doubt. Returns how long that took. If some are still in doubt after `within`,
    /// returns their number.
    ///
    /// # Errors
    /// The query for transactions in doubt has failed.
    pub async fn until_certain(&self, within: Duration) -> Result<Result<Duration, usize>> {
        let began = now();
        loop {
            let listed = self.client.admin().in_doubt(ListInDoubt::default()).await;
            let listed = listed.context("cannot list transactions in doubt")?;
            let pending = listed.transactions.len() + listed.silent.len();
            let took = Duration::from_nanos(now().saturating_sub(began));
            match pending {
                0 => return Ok(Ok(took)),
                pending if took > within => return Ok(Err(pending)),
                _ => tokio::time::sleep(LOOK_EVERY).await,
            }
        }
    }
}

async fn connect(routers: &[String], deadline: Duration) -> Result<Client> {
    let (first, others) = routers.split_first().context("the cluster has no routers")?;
    let config = others.iter().fold(Config::new(first), |config, other| config.or(other));
    Client::connect(config.deadline(deadline)).await.context("cannot connect to a router")
}

async fn start_all(backend: &mut dyn Backend) -> Result<()> {
    for member in backend.members() {
        backend.start(member).await?;
        // The other members can start only when etcd is ready.
        if member == Member::Etcd {
            until_ready(backend, member).await?;
        }
    }
    for member in backend.members() {
        until_ready(backend, member).await?;
    }
    Ok(())
}

async fn until_ready(backend: &mut dyn Backend, member: Member) -> Result<()> {
    let until = now() + nanos(STARTS_WITHIN);
    loop {
        let Err(why) = backend.ready(member).await else {
            return Ok(());
        };
        if backend.condition(member).await? == Condition::Gone {
            bail!("{member} has stopped; see its log");
        }
        if now() > until {
            bail!("{member} is not ready after {} s: {why}", STARTS_WITHIN.as_secs());
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

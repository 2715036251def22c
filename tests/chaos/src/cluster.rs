//! Starts the cluster under test, and waits until it is healthy.

use crate::backend::process::folder::Folder;
use crate::backend::{Backend, Condition, Member, Setup};
use anyhow::{Context, Result, bail};
use fulcrum_client::{Client, Config, PlacementChange, Tls};
use fulcrum_lab::checked_load::{nanos, now};
use std::path::Path;
use std::time::Duration;

/// Time limit for a member to start. On Kubernetes, it covers a probation from the previous scenario.
const STARTS_WITHIN: Duration = Duration::from_secs(180);
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// Time limit for administrative requests.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The time that a request waits for a connection. It is the default of the client.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The cluster under test, with a client for administrative requests.
pub struct Cluster {
    /// The backend that runs the cluster.
    pub backend: Box<dyn Backend>,
    /// Client for administrative requests. The load has its own clients.
    pub client: Client,
    /// The keyspaces of the current run.
    pub(crate) keyspaces: Vec<String>,
    /// The setting that [`Cluster::keep_primaries`] has replaced.
    rebalance_interval_ms: Option<u64>,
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
            Ok(()) => connect(&backend.routers(), backend.tls(), TIMEOUT, CONNECT_TIMEOUT).await,
            Err(error) => Err(error),
        };
        match client {
            Ok(client) => Ok(Self { backend, client, keyspaces: Vec::new(), rebalance_interval_ms: None }),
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
    pub async fn keep_primaries(&mut self) -> Result<()> {
        let before = self.client.admin().placement(PlacementChange::default()).await;
        self.rebalance_interval_ms = Some(before.context("cannot read the placement settings")?.rebalance_interval_ms);

        let change = PlacementChange { rebalance_interval_ms: Some(0), ..PlacementChange::default() };
        let changed = self.client.admin().placement(change).await;
        changed.context("cannot disable load balancing of primaries")?;
        Ok(())
    }

    pub(crate) async fn drop_keyspaces(&mut self) -> Result<()> {
        while let Some(name) = self.keyspaces.pop() {
            self.client.admin().drop_keyspace(&name).await.with_context(|| format!("cannot drop keyspace {name}"))?;
        }
        Ok(())
    }

    /// Removes the faults, keyspaces and settings of a scenario. On Kubernetes, the next scenario uses the same release.
    pub(crate) async fn restore(&mut self) -> Result<()> {
        crate::faults::heal::all(&mut *self.backend).await?;
        if self.rebalance_interval_ms.is_some() {
            let change =
                PlacementChange { rebalance_interval_ms: self.rebalance_interval_ms, ..PlacementChange::default() };
            self.client.admin().placement(change).await.context("cannot enable load balancing of primaries")?;
        }
        self.drop_keyspaces().await
    }

    /// Returns a client that prefers one router and uses the others if that one fails. Behind a balancer, the client
    /// has a connection of its own instead, so that the load reaches all routers.
    ///
    /// # Errors
    /// No router answers.
    pub async fn connect(&self, preferred: usize, deadline: Duration) -> Result<Client> {
        let mut routers = self.backend.routers();
        let all = routers.len().max(1);
        routers.rotate_left(preferred % all);
        // The clients of a process share a connection only if they have the same timeout for connecting.
        let difference = if self.backend.has_balancer() { fastrand::u64(1..1_000_000) } else { 0 };
        connect(&routers, self.backend.tls(), deadline, CONNECT_TIMEOUT + Duration::from_nanos(difference)).await
    }

    /// Returns a client that uses only the first router.
    ///
    /// # Errors
    /// The router does not answer.
    pub async fn connect_to_first(&mut self, deadline: Duration) -> Result<Client> {
        connect(&[self.backend.first_router().await?], self.backend.tls(), deadline, CONNECT_TIMEOUT).await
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
}

/// Repeats failed attempts for `TIMEOUT`, because the short deadline of a client can pass while the load starts.
async fn connect(routers: &[String], tls: Option<Tls>, deadline: Duration, timeout: Duration) -> Result<Client> {
    let (first, others) = routers.split_first().context("the cluster has no routers")?;
    let config = others.iter().fold(Config::new(first), |config, other| config.or(other));
    let mut config = config.deadline(deadline).connect_timeout(timeout);
    if let Some(tls) = tls {
        config = config.tls(tls).context("cannot use the client certificate")?;
    }
    let until = now() + nanos(TIMEOUT);
    loop {
        let connected = Client::connect(config.clone()).await;
        if connected.is_ok() || now() > until {
            return connected.context("cannot connect to a router");
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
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

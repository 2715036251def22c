//! A trial: a fresh cluster behind a proxy, which gives a program bad responses that its guarantees allow.
//!
//! The services run unchanged. The proxy causes **events**, each of which a real cluster can cause too.
//!
//! - `proxy` serves gRPC, and passes on the calls that no event concerns. `call` sends requests to the router.
//! - `choices` selects the calls that get an event, and `report` records them.
//! - `reads` answers weak reads as a lagging replica would. It takes old values from `history` or `leaderless`.
//! - `mirrors` delays the changes of mirrors.
//! - `writes` loses responses, first attempts and locks. `failover` loses writes.
//! - `setup` keeps the set-up of tests out of all this.
//! - `savings` predicts what a weaker level or a mirror saves.

mod call;
mod choices;
mod failover;
mod history;
mod leaderless;
mod mirrors;
mod proxy;
mod reads;
mod report;
mod savings;
mod setup;
#[cfg(test)]
mod tests;
mod writes;

pub use choices::{EventKind, Keyspaces, weaker_levels};
pub use report::{Event, Gap, TrialReport, Usage};
pub use savings::{MirrorSavings, Savings, mirror_savings, savings};

use crate::local_cluster::{LocalCluster, LocalClusterOptions};
use crate::mutex::lock;
use call::Caller;
use fulcrum_api::task;
use fulcrum_client::{Client, Config};
use fulcrum_cluster::{ClusterMap, Keyspace};
use fulcrum_console::Inspector;
use fulcrum_metadata::StartError;
use fulcrum_router::RouterInspector;
use fulcrum_server::http_server;
use fulcrum_types::Level;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio_util::sync::{CancellationToken, DropGuard};

/// What a trial does to its program.
#[derive(Clone, Debug)]
pub struct TrialOptions {
    /// Number of shard-nodes.
    pub nodes: u64,
    /// Selects the calls that get an event.
    pub seed: u64,
    /// The kinds of events. Without any, the cluster is **calm**.
    pub kinds: BTreeSet<EventKind>,
    /// The keyspaces that get events.
    pub keyspaces: Keyspaces,
    /// The levels that replace stronger default levels.
    pub default_levels: Vec<(Keyspaces, Level)>,
}

/// A running trial. Dropping it crashes the cluster.
pub struct Trial {
    address: SocketAddr,
    setup_address: SocketAddr,
    state: Arc<State>,
    _stop: DropGuard,
}

/// What all calls of a trial share.
struct State {
    default_levels: Vec<(Keyspaces, Level)>,
    /// `None` after the end of the trial.
    cluster: tokio::sync::Mutex<Option<LocalCluster>>,
    router: RouterInspector,
    router_address: SocketAddr,
    /// A client that bypasses the proxy.
    client: Client,
    choices: choices::Choices,
    report: Mutex<TrialReport>,
    histories: Mutex<history::Histories>,
    mirrors: mirrors::Mirrors,
    replaced: Mutex<leaderless::ReplacedValues>,
    retries: Mutex<writes::PlannedRetries>,
    setup_writes: setup::SetupWrites,
    stop: CancellationToken,
}

impl Trial {
    /// Starts an empty cluster and its proxy, on free ports of the loopback address.
    ///
    /// # Errors
    /// See [`LocalCluster::start`].
    pub async fn start(options: TrialOptions) -> Result<Self, StartError> {
        // With random ids, the cluster recognises a token that the program has kept from an earlier run.
        let cluster = LocalClusterOptions { nodes: options.nodes, random_ids: true, ..LocalClusterOptions::default() };
        let (listener, address) = http_server::bind("the proxy", cluster.listen)?;
        let (setup_listener, setup_address) = http_server::bind("the proxy", cluster.listen)?;
        let cluster = LocalCluster::start(cluster).await?;
        let router_address = cluster.router_address();
        let client = Client::new(Config::new(router_address.to_string()));

        let stop = CancellationToken::new();
        let state = Arc::new(State {
            default_levels: options.default_levels,
            router: cluster.router().services().clone(),
            router_address,
            client: client.map_err(|error| StartError::Config(error.to_string()))?,
            cluster: Some(cluster).into(),
            choices: choices::Choices::new(options.seed, options.kinds, options.keyspaces),
            report: Mutex::default(),
            histories: Mutex::default(),
            mirrors: mirrors::Mirrors::new(),
            replaced: Mutex::default(),
            retries: Mutex::default(),
            setup_writes: setup::SetupWrites::default(),
            stop: stop.clone(),
        });
        state.spawn(proxy::serve(listener, state.clone(), Caller::Program));
        state.spawn(proxy::serve(setup_listener, state.clone(), Caller::Setup));
        Ok(Self { address, setup_address, state, _stop: stop.drop_guard() })
    }

    /// The address that the program must use as its router.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The address for the set-up of tests. Its calls get no events, and no read misses its writes.
    #[must_use]
    pub fn setup_address(&self) -> SocketAddr {
        self.setup_address
    }

    /// A client whose calls get no events, and do not count as calls of the program.
    #[must_use]
    pub fn direct_client(&self) -> &Client {
        &self.state.client
    }

    /// Stops the cluster, deletes its data, and returns what has happened.
    pub async fn finish(self) -> TrialReport {
        self.state.stop.cancel();
        for keyspace in self.state.map().keyspaces().values() {
            self.state.report().usage(keyspace);
        }
        if let Some(cluster) = self.state.cluster.lock().await.take() {
            cluster.crash().await;
        }
        std::mem::take(&mut self.state.report())
    }
}

impl State {
    /// Starts a task that ends with the trial at the latest.
    fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> tokio::task::JoinHandle<Option<T>> {
        task::spawn(self.stop.clone().run_until_cancelled_owned(work))
    }

    fn report(&self) -> MutexGuard<'_, TrialReport> {
        lock(&self.report)
    }

    fn map(&self) -> Arc<ClusterMap> {
        self.router.view().map.clone()
    }

    /// Finds a keyspace, and records that the program has used it.
    fn keyspace(&self, name: &str) -> Option<Arc<Keyspace>> {
        let keyspace = self.map().keyspace_by_name(name)?.clone();
        self.report().usage(&keyspace);
        Some(keyspace)
    }
}

//! The cluster of the day: 4 nodes in 3 zones and 2 routers, with TLS and tokens.

use crate::cluster::ClusterOptions;
use crate::cluster::credentials::Credentials;
use crate::cluster::processes::{Processes, check_lease_ended};
use crate::cluster::sandbox::{Sandbox, until_ready};
use crate::cluster::zones::{B, RoundTrips};
use anyhow::{Result, ensure};
use fulcrum_client::{Client, Config, GroupStatus};
use fulcrum_test_support::cluster::Member;
use fulcrum_test_support::process::Signal;
use std::cell::RefCell;
use std::path::PathBuf;

/// Nodes 1 and 4 share zone a.
pub(super) const NODES: u64 = 4;
pub(super) const REPLICAS: u32 = 3;

/// The running processes.
pub(super) struct Site<'a> {
    /// The operator's client.
    pub(super) client: Client,
    sandbox: &'a Sandbox,
    credentials: Credentials,
    routers: Vec<String>,
    processes: RefCell<Processes>,
}

impl<'a> Site<'a> {
    pub(super) async fn start(
        sandbox: &'a Sandbox,
        options: &ClusterOptions,
        round_trips: Option<RoundTrips>,
    ) -> Result<Self> {
        let credentials = Credentials::create(sandbox, options).await?;
        let mut processes =
            Processes::start(sandbox, options, NODES as u32, round_trips, Some(credentials.clone())).await?;
        credentials.admit_application(sandbox, processes.router_address()).await?;
        processes.add_router(sandbox, Some(B)).await?;
        Ok(Self {
            client: processes.client().clone(),
            sandbox,
            credentials,
            routers: processes.cluster.router_addresses(),
            processes: RefCell::new(processes),
        })
    }

    /// Returns the default configuration of an application. Even numbers prefer the router that `fulcrum` uses.
    pub(super) fn application(&self, number: usize) -> Result<Config> {
        self.credentials.of_application(Config::new(&self.routers[number % 2]).or(&self.routers[(number + 1) % 2]))
    }

    /// Runs the command `fulcrum`. `name` names its log.
    pub(super) async fn fulcrum(&self, name: &str, arguments: &str) -> Result<()> {
        self.credentials.fulcrum(self.sandbox, &self.routers[0], name, arguments).await
    }

    /// Returns the path of a file in the working directory of `fulcrum`.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.sandbox.path().join(name)
    }

    pub(super) fn data_directory(&self, node: u64) -> PathBuf {
        self.processes.borrow().cluster.config(Member::Node(node)).data.clone()
    }

    pub(super) async fn groups(&self) -> Result<Vec<GroupStatus>> {
        Ok(self.client.admin().status(None).await?.groups)
    }

    /// Ends the process of a node, and waits until its lease has ended too. Only then may it start with an empty disk.
    pub(super) async fn stop_node(&self, node: u64, signal: Signal) -> Result<()> {
        self.processes.borrow_mut().cluster.signal(Member::Node(node), signal)?;
        until_ready("the stop of a node", async || {
            ensure!(!self.is_running(node), "the process still runs");
            tokio::time::sleep(super::phases::POLL_EVERY).await;
            check_lease_ended(&self.client, Member::Node(node)).await
        })
        .await
    }

    pub(super) fn start_node(&self, node: u64) -> Result<()> {
        self.processes.borrow_mut().restart(Member::Node(node))
    }

    /// Fails if the process of a node has ended.
    pub(super) fn check_nodes(&self) -> Result<()> {
        for node in 1..=NODES {
            ensure!(self.is_running(node), "the process of n{node} has ended");
        }
        Ok(())
    }

    fn is_running(&self, node: u64) -> bool {
        self.processes.borrow_mut().cluster.is_running(Member::Node(node))
    }
}

/// Returns the size of the keys and values on a node.
pub(super) fn bytes_on(groups: &[GroupStatus], node: u64) -> u64 {
    let replicas = groups.iter().flat_map(|group| &group.replicas);
    replicas.filter(|replica| replica.node == node).map(|replica| replica.data_bytes).sum()
}

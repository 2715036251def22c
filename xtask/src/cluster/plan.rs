//! Defines the processes of a cluster, their ports and their arguments.

use std::path::Path;
use std::process::Command;

use fulcrum_test_support::cluster::{Launcher, Role};
use fulcrum_test_support::etcd;
use serde::{Deserialize, Serialize};

pub(crate) const MAX_NODES: u16 = 40;
pub(crate) const MAX_ROUTERS: u16 = 10;
/// Default port of the first router. `fulcrum` connects to this port if `--router` is not given.
pub(crate) const DEFAULT_PORT: u16 = 7400;

const NODES_AT: u16 = 10;
const COORDINATOR_AT: u16 = 60;
const ETCD_AT: u16 = 70;
const ETCD_PEERS_AT: u16 = 71;
const METRICS_AT: u16 = 100;
pub(crate) const CLUSTER: &str = "local";

/// The size and the first port of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Plan {
    pub(crate) nodes: u16,
    pub(crate) routers: u16,
    pub(crate) base_port: u16,
}

impl Default for Plan {
    fn default() -> Self {
        Self { nodes: 3, routers: 1, base_port: DEFAULT_PORT }
    }
}

/// A process of the plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Member {
    pub(crate) name: String,
    pub(crate) role: Role,
    /// The number of this process among those with the same role, starting at 1.
    pub(crate) number: u16,
    pub(crate) port: u16,
}

impl Plan {
    pub(crate) fn etcd_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.base_port + ETCD_AT)
    }

    pub(crate) fn etcd(&self, program: &Path, data: &Path) -> Command {
        let peers = format!("http://127.0.0.1:{}", self.base_port + ETCD_PEERS_AT);
        etcd::member(program, CLUSTER, &data.join("etcd"), &self.etcd_url(), &peers)
    }

    /// All processes, in the order in which they start.
    pub(crate) fn members(&self) -> impl Iterator<Item = Member> + use<> {
        let base = self.base_port;
        let member = move |role, name: String, number, at| Member { name, role, number, port: base + at };
        let etcd = [member(Role::Etcd, "etcd".to_owned(), 1, ETCD_AT)];
        let nodes = (1..=self.nodes).map(move |n| member(Role::Node, format!("node-{n}"), n, NODES_AT + n));
        let routers = (1..=self.routers).map(move |n| member(Role::Router, format!("router-{n}"), n, n - 1));
        let coordinator = [member(Role::Coordinator, "coordinator".to_owned(), 1, COORDINATOR_AT)];
        etcd.into_iter().chain(nodes).chain(routers).chain(coordinator)
    }
}

impl Member {
    pub(crate) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// The address of the metrics and the health checks.
    pub(crate) fn metrics(&self) -> String {
        match self.role {
            Role::Etcd => self.address(),
            _ => format!("127.0.0.1:{}", self.port + METRICS_AT),
        }
    }

    /// The command of a service. A node stores its data in a folder below `data`.
    pub(crate) fn service(&self, launcher: &Launcher, data: &Path) -> Command {
        let (listen, metrics, number) = (self.address(), self.metrics(), self.number.into());
        match self.role {
            Role::Node => launcher.node(number, number, &data.join(&self.name), &listen, &metrics),
            role => launcher.service(role, &listen, &metrics),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn the_largest_cluster_uses_different_ports_within_200_of_the_first() {
        let plan = Plan { nodes: MAX_NODES, routers: MAX_ROUTERS, base_port: 60_000 };
        let members: Vec<Member> = plan.members().collect();
        let mut ports: Vec<u16> = members.iter().map(|member| member.port).collect();
        ports.push(plan.base_port + ETCD_PEERS_AT);
        let own_metrics = members.iter().filter(|member| member.role != Role::Etcd);
        ports.extend(own_metrics.map(|member| member.port + METRICS_AT));
        assert_eq!(ports.iter().collect::<BTreeSet<_>>().len(), ports.len());
        assert!(ports.iter().all(|port| (60_000..=60_200).contains(port)), "{ports:?}");
    }
}

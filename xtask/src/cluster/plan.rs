//! The members of a local cluster, and their fixed ports.

use std::net::SocketAddr;

use anyhow::Result;
use fulcrum_test_support::cluster::{Cluster, Member};

pub(crate) const MAX_NODES: u16 = 40;
pub(crate) const MAX_ROUTERS: u16 = 10;
/// Default port of the first router. `fulcrum` connects to this port if `--router` is not given.
pub(crate) const DEFAULT_PORT: u16 = 7400;

const NODES_AT: u16 = 10;
const COORDINATOR_AT: u16 = 60;
const ETCD_AT: u16 = 70;
const ETCD_PEERS_AT: u16 = 71;
const METRICS_AT: u16 = 100;

/// The size and the first port of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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

impl Plan {
    /// The plan from which a cluster was started.
    pub(crate) fn of(cluster: &Cluster) -> Result<Self> {
        Ok(Self {
            nodes: cluster.nodes().len().try_into()?,
            routers: cluster.router_addresses().len().try_into()?,
            base_port: cluster.config(Member::Router(1)).listen.parse::<SocketAddr>()?.port(),
        })
    }

    /// All members, in the order in which they start.
    pub(crate) fn members(self) -> impl Iterator<Item = Member> {
        let nodes = (1..=self.nodes.into()).map(Member::Node);
        let routers = (1..=self.routers.into()).map(Member::Router);
        [Member::Etcd].into_iter().chain(nodes).chain(routers).chain([Member::Coordinator])
    }

    /// The port on which a member serves requests, and its auxiliary port.
    pub(crate) fn ports(self, member: Member) -> [u16; 2] {
        let offset = match member {
            Member::Etcd => return [self.base_port + ETCD_AT, self.base_port + ETCD_PEERS_AT],
            Member::Node(number) => NODES_AT + number as u16,
            Member::Router(number) => number as u16 - 1,
            Member::Coordinator => COORDINATOR_AT,
        };
        [self.base_port + offset, self.base_port + offset + METRICS_AT]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn the_largest_cluster_uses_different_ports_within_200_of_the_first() {
        let plan = Plan { nodes: MAX_NODES, routers: MAX_ROUTERS, base_port: 60_000 };
        let ports: Vec<u16> = plan.members().flat_map(|member| plan.ports(member)).collect();
        assert_eq!(ports.iter().collect::<BTreeSet<_>>().len(), ports.len());
        assert!(ports.iter().all(|port| (60_000..=60_200).contains(port)), "{ports:?}");
    }
}

//! A cluster with any number of zones and any distances, whose zones fail as a whole.
//!
//! Zones count from 1, and have the names z1, z2 and so on. Each has its nodes and a router. No fault affects the links
//! of clients, so a client is in a zone if it lists only the router of that zone.

use super::routers::{RouterProcess, at_port};
use super::{MEMORY, Part, etcd, ms};
use fulcrum_api::task;
use fulcrum_client::{Client, Config, KeyspaceSpec, NodeId};
use fulcrum_lab::checked_load::health;
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions};
use fulcrum_router::RouterConfig;
use fulcrum_sim_hosts::{Host, Link, LinkState};
use fulcrum_test_support::eventually;
use std::collections::BTreeMap;
use std::time::Duration;

/// The zones of each region of [`Geography::three_regions`].
pub const REGIONS: [[u64; 3]; 3] = [[1, 2, 3], [4, 5, 6], [7, 8, 9]];

/// The value of the keyspace option `zones` for these zones.
pub fn zone_list(zones: &[u64]) -> Option<String> {
    Some(Vec::from_iter(zones.iter().map(|zone| format!("z{zone}"))).join(","))
}

/// The places of all hosts.
#[derive(Clone, Copy)]
pub struct Geography {
    pub zones: u64,
    /// The zones get the nodes in turn.
    pub nodes: u64,
    /// The zone of etcd's leader. A number above `zones` is a site without nodes.
    pub etcd_zone: u64,
    /// The round trip between two zones, of which the lower comes first. Within a zone, it takes 2 ms.
    pub round_trip: fn(u64, u64) -> Duration,
}

impl Geography {
    /// The [`REGIONS`], with a node in each zone. A round trip takes 2 ms within a region. It takes 30 ms between the
    /// first two regions, 60 ms between the last two, and 80 ms between the first and the last.
    pub fn three_regions(etcd_zone: u64) -> Self {
        let round_trip = |one: u64, other: u64| match ((one - 1) / 3, (other - 1) / 3) {
            (0, 1) => ms(30),
            (1, 2) => ms(60),
            (0, 2) => ms(80),
            _ => ms(2),
        };
        Self { zones: 9, nodes: 9, etcd_zone, round_trip }
    }

    pub fn zone_of(self, node: u64) -> u64 {
        (node - 1) % self.zones + 1
    }

    fn nodes_in(self, zone: u64) -> impl Iterator<Item = NodeId> {
        (1..=self.nodes).filter(move |node| self.zone_of(*node) == zone).map(NodeId)
    }

    /// Sets all links. `is_cut` gets the zones of both ends, the lower first.
    fn set_links(self, is_cut: impl Fn(u64, u64) -> bool) {
        let nodes = (1..=self.nodes).map(|node| (node_host(NodeId(node)), self.zone_of(node)));
        let routers = (1..=self.zones.max(self.etcd_zone)).map(|zone| (router_host(zone), zone));
        let hosts = Vec::from_iter(nodes.chain(routers).chain([(Part::Etcd.host(), self.etcd_zone)]));
        for &(from, one) in &hosts {
            for &(to, other) in hosts.iter().filter(|(_, other)| one < *other) {
                let state = if is_cut(one, other) { LinkState::Cut } else { LinkState::Up };
                let link = Link { state, delay: (self.round_trip)(one, other) / 2, ..Link::default() };
                from.set_link_to(to, link);
                to.set_link_to(from, link);
            }
        }
    }
}

fn node_host(node: NodeId) -> Host {
    Host::named(&format!("shard-node-{}", node.0))
}

fn router_host(zone: u64) -> Host {
    Host::named(&format!("router-z{zone}"))
}

/// A running cluster.
pub struct Regions {
    pub cluster: LocalCluster,
    /// A client of a router that is outside all zones and faults.
    pub observer: Client,
    geography: Geography,
    routers: BTreeMap<u64, RouterProcess>,
}

impl Regions {
    /// Starts all nodes, and a router in each of `router_zones`.
    pub async fn start(geography: Geography, router_zones: &[u64]) -> Self {
        geography.set_links(|_, _| false);
        let Geography { zones, nodes, .. } = geography;
        let options =
            LocalClusterOptions { zones, nodes, memory: MEMORY, metadata_link: etcd::link, ..Default::default() };
        let cluster = LocalCluster::start(options).await.unwrap();
        let observer = Client::new(Config::new(cluster.router_address().to_string()).deadline(ms(30_000))).unwrap();

        let mut regions = Self { cluster, observer, geography, routers: BTreeMap::new() };
        for zone in router_zones {
            regions.start_router(*zone).await;
        }
        regions
    }

    async fn start_router(&mut self, zone: u64) {
        let listen = at_port(7400 + zone as u16);
        let config = RouterConfig {
            zone: zone_list(&[zone]),
            listen,
            metrics_listen: None,
            memory: MEMORY,
            ..RouterConfig::default()
        };
        self.routers.insert(zone, RouterProcess::start_on(router_host(zone), config, self.cluster.store().clone()));
        let client = Client::new(Self::client_in(zone)).unwrap();
        eventually!("the router serves", client.admin().list_keyspaces().await.is_ok());
    }

    /// The settings of a client in a zone.
    pub fn client_in(zone: u64) -> Config {
        Config::new(at_port(7400 + zone as u16).to_string())
    }

    /// The share of 32 keys that a client in a zone can write within 3 s.
    pub async fn written_share(zone: u64, keyspace: &str) -> f64 {
        let keyspace = Client::new(Self::client_in(zone).deadline(ms(3_000))).unwrap().keyspace(keyspace);
        let puts = task::join_all((0..32).map(|key| keyspace.put(format!("probe-{key}"), "v").send())).await;
        puts.iter().flatten().count() as f64 / 32.0
    }

    /// Creates keyspaces, and waits until all their replicas are in sync.
    pub async fn create(&self, keyspaces: &[(String, KeyspaceSpec)]) {
        health::create_keyspaces(&self.observer, keyspaces).await.unwrap();
    }

    /// Separates these zones from all others, and ends any earlier cut.
    pub fn cut_off(&self, zones: &[u64]) {
        self.geography.set_links(|one, other| zones.contains(&one) != zones.contains(&other));
    }

    /// Cuts only the links between two zones, and ends any earlier cut.
    pub fn cut_between(&self, lower: u64, higher: u64) {
        self.geography.set_links(|one, other| (one, other) == (lower, higher));
    }

    /// Kills the nodes and the router of a zone. The nodes lose their unsynced data.
    pub async fn kill(&mut self, zone: u64) {
        router_host(zone).crash();
        for node in self.geography.nodes_in(zone) {
            node_host(node).lose_power();
            self.cluster.crash_node(node).await;
        }
    }

    /// Restarts what [`Self::kill`] has killed.
    pub async fn restart(&mut self, zone: u64) {
        for node in self.geography.nodes_in(zone) {
            self.cluster.restart_node(node).await.unwrap();
        }
        if self.routers.contains_key(&zone) {
            self.start_router(zone).await;
        }
    }
}

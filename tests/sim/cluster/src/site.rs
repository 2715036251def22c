//! The cluster of `fulcrum dev` in three zones. Each zone has a host for a node, a router and the clients.
//!
//! The metadata store is in zone a. The cluster's first router is outside all zones and faults. Only the test itself
//! uses it, to set up and to judge.

mod etcd;
mod faults;
mod regions;
mod routers;

pub use fulcrum_lab::local_cluster::Zone;
pub use regions::{Geography, REGIONS, Regions, zone_list};
pub use routers::{SERVICE, address_of};

use fulcrum_client::{Client, Config, KeyspaceSpec, Mode, NodeId};
use fulcrum_lab::checked_load::{health, spec};
use fulcrum_lab::fault::Fault;
use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions};
use fulcrum_router::RouterConfig;
use fulcrum_server::memory::ByteSize;
use fulcrum_sim_hosts::{Host, Link};
use fulcrum_test_support::eventually;
use fulcrum_types::KeyspaceId;
use routers::RouterProcess;
use std::collections::BTreeMap;
use std::time::Duration;

/// All modes, with the default first.
pub const MODES: [Mode; 5] = [Mode::Sync, Mode::Async, Mode::Raft, Mode::Paxos, Mode::Leaderless];
/// The default depends on the real machine, on which a seed must not depend.
const MEMORY: Option<ByteSize> = Some(ByteSize(1 << 30));

pub const fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// What runs on a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    Node(Zone),
    Router(Zone),
    Clients(Zone),
    Etcd,
    /// A node of [`Site::add_annex`]. It has the links of this zone, but names a zone of its own.
    Annex(Zone),
}

impl Part {
    pub fn all() -> impl Iterator<Item = Self> {
        let in_zone = |zone| [Self::Node(zone), Self::Router(zone), Self::Clients(zone)];
        Zone::ALL.into_iter().flat_map(in_zone).chain([Self::Etcd]).chain(Zone::ALL.map(Self::Annex))
    }

    pub fn node(self) -> Option<NodeId> {
        match self {
            Self::Node(zone) => Some(node_in(zone)),
            Self::Annex(zone) => Some(NodeId(node_in(zone).0 + 3)),
            _ => None,
        }
    }

    pub fn host(self) -> Host {
        Host::named(&match self {
            Self::Node(_) | Self::Annex(_) => format!("shard-node-{}", self.node().unwrap().0),
            Self::Router(zone) => format!("router-{zone}"),
            Self::Clients(zone) => format!("clients-{zone}"),
            Self::Etcd => "etcd".to_owned(),
        })
    }

    fn zone(self) -> Zone {
        match self {
            Self::Node(zone) | Self::Annex(zone) | Self::Router(zone) | Self::Clients(zone) => zone,
            Self::Etcd => Zone::A,
        }
    }
}

pub fn node_in(zone: Zone) -> NodeId {
    NodeId(zone as u64 + 1)
}

/// The name of a zone in the cluster map.
pub fn name_of(zone: Zone) -> String {
    format!("z{}", node_in(zone).0)
}

/// The settings of a client that lists all routers, beginning with that of its zone.
pub fn listing_routers(zone: Zone) -> Config {
    let others = Zone::ALL.into_iter().filter(|other| *other != zone);
    others.fold(Config::new(address_of(zone).to_string()), |config, other| config.or(address_of(other).to_string()))
}

/// A running cluster.
pub struct Site {
    pub cluster: LocalCluster,
    /// A client of the router that no fault affects.
    pub observer: Client,
    routers: BTreeMap<Zone, RouterProcess>,
    round_trip: Duration,
    max_age: Duration,
    /// The faults that have begun and not ended.
    faults: Vec<(Fault, Part)>,
}

impl Site {
    /// Starts a cluster with this round trip between any two zones. Within a zone, a round trip takes 2 ms.
    pub async fn start(round_trip: Duration) -> Self {
        Self::with_max_age(round_trip, RouterConfig::default().max_connection_age).await
    }

    /// Like [`Self::start`], with this `max_connection_age` of the routers.
    pub async fn with_max_age(round_trip: Duration, max_age: Duration) -> Self {
        for (from, to) in pairs() {
            from.host().set_link_to(to.host(), healthy_link(from, to, round_trip));
        }
        let options = LocalClusterOptions { zones: 3, memory: MEMORY, metadata_link: etcd::link, ..Default::default() };
        let cluster = LocalCluster::start(options).await.unwrap();
        let observer = Client::new(Config::new(cluster.router_address().to_string()).deadline(ms(30_000))).unwrap();

        let routers = Zone::ALL.map(|zone| (zone, RouterProcess::start(zone, cluster.store().clone(), max_age)));
        for zone in Zone::ALL {
            eventually!("the router is ready", routers::is_ready(zone).await);
        }
        Self { cluster, observer, routers: routers.into(), round_trip, max_age, faults: Vec::new() }
    }

    /// Starts a cluster with the round trips of `docs/guides/zones.md`. The first fault resets them all to 80 ms.
    pub async fn start_in_regions() -> Self {
        let site = Self::start(ms(80)).await;
        for (from, to) in pairs() {
            let round_trip = match (from.zone().min(to.zone()), from.zone().max(to.zone())) {
                (Zone::A, Zone::B) => ms(30),
                (Zone::B, Zone::C) => ms(60),
                _ => ms(80),
            };
            from.host().set_link_to(to.host(), healthy_link(from, to, round_trip));
        }
        site
    }

    /// Adds the nodes n4 to n6, in the zones z4 to z6.
    pub async fn add_annex(&mut self) {
        for number in 4..=6 {
            self.cluster.add_node(Some(&format!("z{number}"))).await.unwrap();
        }
    }

    /// Puts the routers of these zones behind the address [`SERVICE`].
    pub fn start_service(&self, zones: &[Zone]) {
        routers::start_service(zones);
    }

    /// Creates keyspaces, and waits until all their replicas are in sync.
    pub async fn create(&self, keyspaces: &[(String, KeyspaceSpec)]) -> Vec<KeyspaceId> {
        health::create_keyspaces(&self.observer, keyspaces).await.unwrap()
    }

    /// Creates a keyspace whose primaries are in zone a.
    pub async fn create_in_zone_a(&self, name: &str, mode: Mode, groups: u32) {
        let primary_zone = mode.is_ordered().then(|| name_of(Zone::A));
        self.create(&[(name.to_owned(), KeyspaceSpec { primary_zone, ..spec(mode, groups, 3) })]).await;
        eventually!("the primaries are in zone a", {
            let groups = self.observer.admin().status(Some(name)).await.unwrap().groups;
            !mode.is_ordered() || groups.iter().all(|group| group.ready && group.primary == Some(node_in(Zone::A).0))
        });
    }
}

/// The ends of all links.
fn pairs() -> impl Iterator<Item = (Part, Part)> {
    Part::all().flat_map(|from| Part::all().filter(move |to| *to != from).map(move |to| (from, to)))
}

fn healthy_link(from: Part, to: Part, round_trip: Duration) -> Link {
    let delay = if from.zone() == to.zone() { Duration::ZERO } else { round_trip / 2 };
    Link { delay, ..Link::default() }
}

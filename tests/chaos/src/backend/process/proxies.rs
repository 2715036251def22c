//! The addresses of members on loopback. A [proxy](fulcrum_test_support::proxies) in front of each member can block or
//! delay its links.

use super::super::Member;
use super::members::Address;
use anyhow::{Context, Result};
use fulcrum_api::sockets::ReservedPort;
use std::collections::BTreeMap;

pub(super) struct Proxies {
    pub(super) links: fulcrum_test_support::proxies::Proxies<Member>,
    addresses: BTreeMap<Member, Address>,
    /// Keeps the ports of the members reserved while members are down.
    _members_ports: Vec<ReservedPort>,
}

impl Proxies {
    pub(super) async fn make(members: &[Member]) -> Result<Self> {
        let mut links = fulcrum_test_support::proxies::Proxies::default();
        let mut fronts = BTreeMap::new();
        let mut members_ports = Vec::new();
        for member in members {
            let ports = [reserved()?, reserved()?, reserved()?];
            let addresses = [ports[0].address()?, ports[1].address()?, ports[2].address()?];
            members_ports.extend(ports);
            fronts.insert(*member, (links.add(*member, addresses[0]).await?, addresses));
        }
        let etcd = fronts.get(&Member::Etcd).map(|(front, _)| *front).context("the cluster has no etcd")?;
        let addresses = fronts.into_iter().map(|(member, (front, [listens, probed, peers]))| {
            let address = Address {
                listens: listens.to_string(),
                serves: front.to_string(),
                probed: if member == Member::Etcd { listens } else { probed }.to_string(),
                etcd: format!("http://{etcd}"),
                peers: peers.to_string(),
            };
            (member, address)
        });
        Ok(Self { links, addresses: addresses.collect(), _members_ports: members_ports })
    }

    pub(super) fn address(&self, member: Member) -> Address {
        self.addresses[&member].clone()
    }
}

fn reserved() -> Result<ReservedPort> {
    ReservedPort::any().context("cannot reserve a port")
}

//! Gives each member its own network namespace. The chaos tool's namespace routes between them.
//!
//! Each member has its own network interface to the routing namespace. To block a link, the routing namespace silently
//! drops packets that arrive on the sender's interface and are addressed to the receiver. This affects one direction
//! between one pair of members. To test a link, the tool sends a datagram from the sender's namespace to the
//! receiver's.
//!
//! Source: ip-rule(8), action `blackhole`. A forwarded packet that matches such a rule is dropped without a response.

use super::super::{Link, Member, ObservedLink};
use super::datagrams::{self, PROBE_PORT};
use super::enclosure::command;
use anyhow::{Context, Result, bail};
use std::collections::{BTreeMap, BTreeSet};

const ETCD_PORT: u16 = 2379;
const ETCD_PEERS_PORT: u16 = 2380;
const SERVICE_PORT: u16 = 7400;
const METRICS_PORT: u16 = 7500;
/// Priority of all rules that block links.
const PREFERENCE: &str = "100";

/// The network between all members.
pub(super) struct Namespaces {
    /// The subnet number of each member.
    numbers: BTreeMap<Member, u8>,
    partitioned: BTreeSet<Link>,
}

impl Namespaces {
    pub(super) async fn make(members: &[Member]) -> Result<Self> {
        let mut made = Self { numbers: BTreeMap::new(), partitioned: BTreeSet::new() };
        let all = async {
            for (number, member) in (1_u8..=250).zip(members) {
                made.numbers.insert(*member, number);
                made.add(*member, number).await?;
            }
            Ok::<_, anyhow::Error>(())
        };
        if let Err(error) = all.await {
            // Remove the partly created network, so that the next cluster can use the same names. Return the original
            // error.
            let _ = made.remove().await;
            return Err(error);
        }
        if made.numbers.len() < members.len() {
            made.remove().await?;
            bail!("a cluster can have at most 250 members");
        }
        Ok(made)
    }

    async fn add(&self, member: Member, number: u8) -> Result<()> {
        let name = member.to_string();
        let outside = outside(number);
        let (near, far) = (format!("10.77.{number}.1/30"), format!("10.77.{number}.2/30"));
        let gateway = format!("10.77.{number}.1");
        command("ip", &["netns", "add", &name]).await?;
        let pair = ["link", "add", &outside, "type", "veth", "peer", "name", "eth0", "netns", &name];
        command("ip", &pair).await?;
        command("ip", &["address", "add", &near, "dev", &outside]).await?;
        command("ip", &["link", "set", &outside, "up"]).await?;
        command("ip", &["-n", &name, "link", "set", "lo", "up"]).await?;
        command("ip", &["-n", &name, "link", "set", "eth0", "up"]).await?;
        command("ip", &["-n", &name, "address", "add", &far, "dev", "eth0"]).await?;
        command("ip", &["-n", &name, "route", "add", "default", "via", &gateway]).await
    }

    pub(super) async fn remove(&mut self) -> Result<()> {
        for link in std::mem::take(&mut self.partitioned) {
            self.rule("del", link).await?;
        }
        let mut ended = Ok(());
        for (member, number) in std::mem::take(&mut self.numbers) {
            // Delete the network interface explicitly. The kernel would delete it with its namespace, but only later.
            let link = command("ip", &["link", "delete", &outside(number)]).await;
            let name = command("ip", &["netns", "delete", &member.to_string()]).await;
            ended = ended.and(link).and(name);
        }
        ended
    }

    fn host(&self, member: Member) -> String {
        let number = self.numbers.get(&member).copied().unwrap_or_default();
        format!("10.77.{number}.2")
    }

    /// The address on which a member serves requests, and its auxiliary address.
    pub(super) fn addresses(&self, member: Member) -> [String; 2] {
        let ports = if member == Member::Etcd { [ETCD_PORT, ETCD_PEERS_PORT] } else { [SERVICE_PORT, METRICS_PORT] };
        ports.map(|port| format!("{}:{port}", self.host(member)))
    }

    /// The command prefix that runs a command in a member's namespace. `nsenter` executes the command in place, so
    /// there is no wrapper process.
    pub(super) fn wrap(&self, member: Member) -> Vec<String> {
        vec!["nsenter".to_owned(), format!("--net=/run/netns/{member}")]
    }

    pub(super) async fn partition(&mut self, link: Link) -> Result<()> {
        if self.partitioned.contains(&link) {
            return Ok(());
        }
        self.rule("add", link).await?;
        self.partitioned.insert(link);
        Ok(())
    }

    pub(super) async fn mend(&mut self, link: Link) -> Result<()> {
        if !self.partitioned.contains(&link) {
            return Ok(());
        }
        self.rule("del", link).await?;
        self.partitioned.remove(&link);
        Ok(())
    }

    async fn rule(&self, what: &str, link: Link) -> Result<()> {
        let number = self.numbers.get(&link.from);
        let by = outside(*number.with_context(|| format!("unknown member {}", link.from))?);
        let to = self.host(link.to);
        let rule = ["rule", what, "preference", PREFERENCE, "iif", &by, "to", &to, "blackhole"];
        command("ip", &rule).await
    }

    /// Tests a link with datagrams from one namespace to the other.
    pub(super) async fn passage(&mut self, link: Link) -> Result<ObservedLink> {
        let at = format!("{}:{PROBE_PORT}", self.host(link.to));
        datagrams::passage(&self.wrap(link.from), &self.wrap(link.to), &at).await
    }

    pub(super) fn partitions(&self) -> Vec<Link> {
        self.partitioned.iter().copied().collect()
    }
}

fn outside(number: u8) -> String {
    format!("to-{number}")
}

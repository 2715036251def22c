//! Blocks links between machines with packet filters, and tests links by sending packets.
//!
//! The filter in the receiver's network namespace silently drops packets from the sender's address. It affects one
//! direction between one pair of members, including established connections. The rules exist only in the network
//! namespace of a container. They disappear with the container, even if the chaos tool is killed.
//!
//! A link counts as blocked if no datagram arrives *and* no connection can be opened. It counts as open if a datagram
//! arrives. A connection needs both directions, so it cannot show which direction is blocked.
//!
//! Sources: iptables(8), namespaces(7).

use super::super::process::datagrams::{self, PROBE_PORT};
use super::super::{Link, Member, ObservedLink};
use super::engine::call;
use super::{SERVICE_PORT, on_path};
use anyhow::{Context, Result, bail};
use std::collections::BTreeMap;

/// Comment that marks the rules of this tool.
const MARK: &str = "fulcrum-chaos";

/// Where a machine can be reached.
#[derive(Clone, Debug)]
pub(super) struct MachineAddress {
    /// Address in the cluster's network.
    pub(super) address: String,
    /// Process id of the machine's container. It gives access to the container's network namespace.
    pub(super) pid: u32,
}

#[derive(Debug, Default)]
pub(super) struct Network {
    places: BTreeMap<Member, MachineAddress>,
}

/// Checks whether this system can block links. The error gives the reason if it cannot.
pub(super) fn can_partition() -> Result<(), String> {
    if !rustix::process::geteuid().is_root() {
        return Err("blocking links between containers needs root".to_owned());
    }
    match ["nsenter", "iptables"].into_iter().find(|program| !on_path(program)) {
        Some(missing) => Err(format!("blocking links between containers needs {missing}, which is not on the PATH")),
        None => Ok(()),
    }
}

impl Network {
    pub(super) fn add(&mut self, member: Member, place: MachineAddress) {
        self.places.insert(member, place);
    }

    pub(super) fn host(&self, member: Member) -> Result<&str> {
        self.place(member).map(|place| place.address.as_str())
    }

    fn place(&self, member: Member) -> Result<&MachineAddress> {
        self.places.get(&member).with_context(|| format!("there is no machine for {member}"))
    }

    /// The command prefix that runs a command in a machine's network namespace.
    fn wrap(&self, member: Member) -> Result<Vec<String>> {
        let pid = self.place(member)?.pid;
        Ok(vec!["nsenter".to_owned(), format!("--net=/proc/{pid}/ns/net")])
    }

    async fn iptables(&self, member: Member, words: &[&str]) -> Result<String> {
        let wrapped = self.wrap(member)?;
        let before: Vec<&str> = wrapped[1..].iter().map(String::as_str).collect();
        let words = [&before[..], &["iptables", "--wait"], words].concat();
        Ok(call(&wrapped[0], &words).await?)
    }

    async fn rule(&self, what: &str, link: Link) -> Result<()> {
        let from = self.host(link.from)?;
        let rule = [what, "INPUT", "--source", from, "--match", "comment", "--comment", MARK, "--jump", "DROP"];
        self.iptables(link.to, &rule).await.map(drop)
    }

    /// Returns the blocked links that lead to member `to`, according to that member's packet filter.
    async fn partitions_into(&self, to: Member) -> Result<Vec<Link>> {
        let rules = self.iptables(to, &["--list-rules", "INPUT"]).await?;
        Ok(sources(&rules)
            .filter_map(|source| {
                let from = self.places.iter().find(|(_, place)| place.address == source);
                from.map(|(from, _)| Link { from: *from, to })
            })
            .collect())
    }

    /// Returns all links that are blocked now.
    pub(super) async fn partitions(&self) -> Result<Vec<Link>> {
        let mut partitions = Vec::new();
        for to in self.places.keys() {
            partitions.extend(self.partitions_into(*to).await?);
        }
        Ok(partitions)
    }

    pub(super) async fn partition(&self, link: Link) -> Result<()> {
        match self.partitions_into(link.to).await?.contains(&link) {
            true => Ok(()),
            false => self.rule("--insert", link).await,
        }
    }

    pub(super) async fn mend(&self, link: Link) -> Result<()> {
        let partitioned = self.partitions_into(link.to).await?;
        for link in partitioned.into_iter().filter(|partitioned| *partitioned == link) {
            self.rule("--delete", link).await?;
        }
        Ok(())
    }

    pub(super) async fn passage(&self, link: Link) -> Result<ObservedLink> {
        let (from, to) = (self.wrap(link.from)?, self.wrap(link.to)?);
        let host = self.host(link.to)?;
        let heard = datagrams::passage(&from, &to, &format!("{host}:{PROBE_PORT}")).await;
        let heard = heard.with_context(|| format!("cannot test {link}"))?;
        if heard == ObservedLink::Open {
            return Ok(ObservedLink::Open);
        }
        match datagrams::reaches(&from, &format!("{host}:{SERVICE_PORT}")).await? {
            true => bail!("{link}: datagrams are blocked, but connections are not"),
            false => Ok(ObservedLink::Closed),
        }
    }
}

/// Returns the source addresses whose packets this tool's rules drop.
fn sources(rules: &str) -> impl Iterator<Item = &str> {
    let ours = rules.lines().filter(|rule| rule.contains(MARK) && rule.ends_with("-j DROP"));
    ours.filter_map(|rule| {
        let source = rule.split_once(" -s ")?.1;
        let source = source.split(' ').next()?;
        Some(source.strip_suffix("/32").unwrap_or(source))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rules_of_this_tool_count_as_partitions() {
        let rules = "-P INPUT ACCEPT\n\
                     -A INPUT -s 172.18.0.4/32 -m comment --comment fulcrum-chaos -j DROP\n\
                     -A INPUT -s 172.18.0.5/32 -j DROP\n\
                     -A INPUT -s 172.18.0.6/32 -m comment --comment fulcrum-chaos -j ACCEPT\n";
        assert_eq!(sources(rules).collect::<Vec<_>>(), ["172.18.0.4"]);
        assert_eq!(sources("-P INPUT ACCEPT\n").count(), 0);
    }
}

//! Blocks links between pods with packet filter rules on their machines.
//!
//! Traffic between pods is routed, even on the same machine, because kind and the cluster of `tests/k8s` create
//! point-to-point links. All traffic between two pods therefore passes the forward hook of both machines. There, an
//! nftables table drops the packets of a set of address pairs, each in one direction. A `NetworkPolicy` is not
//! suitable, because some networks do not apply it to existing connections.
//!
//! A replaced pod gets a new address. To restore a link, the tool therefore removes the pairs that it recorded,
//! regardless of where the pods are now.

use super::super::{Link, Member, ObservedLink};
use super::command::Release;
use super::pods::{Pod, Pods, in_network};
use anyhow::{Context, Result};
use futures::future::try_join_all;
use std::collections::{BTreeMap, BTreeSet};

/// Replaces the table of a machine with one that blocks no link.
const RESET: &str = "nft 'add table ip fulcrum-chaos; delete table ip fulcrum-chaos; table ip fulcrum-chaos {
    set blocked { type ipv4_addr . ipv4_addr; }
    chain links { type filter hook forward priority -10; ip saddr . ip daddr @blocked drop; }
}'";
/// Starts to count the test datagrams that arrive in a pod.
const COUNT: &str = "nft 'add table ip probe; delete table ip probe; table ip probe {
    chain arrivals { type filter hook input priority 0; udp dport 7900 counter drop; }
}'";
/// Sends three test datagrams to the address `$0`.
const SEND: &str = "for _ in 1 2 3; do echo >/dev/udp/$0/7900 || exit; sleep 0.04; done";

/// A rule that drops packets, and the machine that holds the rule.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rule {
    machine: String,
    from: String,
    to: String,
}

/// The blocked links and their rules.
#[derive(Default)]
pub(super) struct Network {
    partitioned: BTreeMap<Link, BTreeSet<Rule>>,
}

impl Network {
    /// Blocks links, on all machines concurrently.
    pub(super) async fn partition(&mut self, release: &Release, links: &[Link], pods: &Pods) -> Result<()> {
        let mut added = BTreeSet::new();
        for link in links {
            if self.partitioned.contains_key(link) {
                continue;
            }
            let rules = rules(*link, pods)?;
            added.extend(rules.iter().cloned());
            self.partitioned.insert(*link, rules);
        }
        change(release, "add", &added).await
    }

    /// Restores links, on all machines concurrently.
    pub(super) async fn mend(&mut self, release: &Release, links: &[Link]) -> Result<()> {
        let rules: BTreeSet<Rule> = links.iter().filter_map(|link| self.partitioned.remove(link)).flatten().collect();
        change(release, "delete", &rules).await
    }

    pub(super) fn partitions(&self) -> Vec<Link> {
        self.partitioned.keys().copied().collect()
    }
}

/// Tests a link with datagrams between the networks of two pods. If a member has several pods, only the first is tested.
pub(super) async fn passage(release: &Release, link: Link, pods: &Pods) -> Result<ObservedLink> {
    let first = |member: Member| {
        let pod = pods.get(&member).and_then(|all: &Vec<Pod>| all.first());
        pod.with_context(|| format!("{member} has no pod"))
    };
    let (from, to) = (first(link.from)?, first(link.to)?);
    in_network(release, to, &["sh", "-c", COUNT]).await?;
    in_network(release, from, &["bash", "-c", SEND, to.address()?]).await?;
    let counted =
        in_network(release, to, &["sh", "-c", "nft list table ip probe && nft delete table ip probe"]).await?;
    Ok(if counted.contains("packets 0 ") { ObservedLink::Closed } else { ObservedLink::Open })
}

/// Returns the rules that block a link. There are two for each pair of pods: one on each machine.
fn rules(link: Link, pods: &Pods) -> Result<BTreeSet<Rule>> {
    let of = |member: Member| pods.get(&member).with_context(|| format!("{member} has no pod"));
    let mut rules = BTreeSet::new();
    for from in of(link.from)? {
        for to in of(link.to)? {
            for pod in [from, to] {
                rules.insert(Rule {
                    machine: pod.machine()?.to_owned(),
                    from: from.address()?.to_owned(),
                    to: to.address()?.to_owned(),
                });
            }
        }
    }
    Ok(rules)
}

/// Adds or removes rules, with one command per machine.
async fn change(release: &Release, verb: &str, rules: &BTreeSet<Rule>) -> Result<()> {
    let mut changes: BTreeMap<&str, String> = BTreeMap::new();
    for Rule { machine, from, to } in rules {
        *changes.entry(machine).or_default() +=
            &format!("{verb} element ip fulcrum-chaos blocked {{ {from} . {to} }};");
    }
    let all = changes.iter().map(|(machine, change)| async move { release.on(machine, "nft \"$1\"", &[change]).await });
    try_join_all(all).await.map(drop)
}

/// Restores all links of a machine, including those that a killed invocation left blocked.
pub(super) async fn reset(release: &Release, machine: &str) -> Result<()> {
    release.on(machine, RESET, &[]).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::NodeId;

    fn pod(name: &str, machine: &str, address: &str) -> Pod {
        Pod {
            name: name.to_owned(),
            uid: name.to_owned(),
            machine: Some(machine.to_owned()),
            address: Some(address.to_owned()),
            container: None,
            ready: true,
            backs_off: false,
            leaves: false,
        }
    }

    #[test]
    fn a_partition_covers_all_pairs_of_pods_on_both_machines_in_one_direction() {
        let node = Member::Node(NodeId(1));
        let pods = Pods::from([
            (node, vec![pod("n", "m1", "10.0.1.1")]),
            (Member::Etcd, vec![pod("e0", "m1", "10.0.1.2"), pod("e1", "m2", "10.0.2.2")]),
        ]);
        let link = Link { from: node, to: Member::Etcd };
        let shown: Vec<String> = rules(link, &pods)
            .unwrap()
            .iter()
            .map(|rule| format!("{}: {} {}", rule.machine, rule.from, rule.to))
            .collect();
        assert_eq!(shown, ["m1: 10.0.1.1 10.0.1.2", "m1: 10.0.1.1 10.0.2.2", "m2: 10.0.1.1 10.0.2.2"]);
        let without_pod = Link { from: node, to: Member::Router(1) };
        assert!(rules(without_pod, &pods).is_err());
    }
}

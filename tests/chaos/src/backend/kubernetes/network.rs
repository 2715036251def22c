//! Blocks and delays links between pods with packet filter rules on their machines.
//!
//! Traffic between pods is routed, even on the same machine, because kind and the cluster of `tests/k8s` create
//! point-to-point links. All traffic between two pods therefore passes the forward hook of both machines. There, an
//! nftables table drops the packets of a set of address pairs, each in one direction. A `NetworkPolicy` is not
//! suitable, because some networks do not apply it to existing connections.
//!
//! A replaced pod gets a new address, which the tool blocks as soon as Kubernetes reports it. To restore a link, the
//! tool removes all pairs that it recorded.
//!
//! The sender's machine passes the packets of a delayed link to a netfilter queue, where `delay.pl` holds them. A
//! queue ends a packet's way through its hook. The distances between zones use a later hook, so that both delays add up.

use super::super::{Link, Member, ObservedLink};
use super::command::Release;
use super::pods::{Pod, Pods, in_network};
use anyhow::{Context, Result, ensure};
use fulcrum_lab::{Topology, Zone};
use fulcrum_types::NodeId;
use futures::future::try_join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Replaces the table of a machine with one that blocks no link.
const RESET: &str = "nft 'add table ip fulcrum-chaos; delete table ip fulcrum-chaos; table ip fulcrum-chaos {
    set blocked { type ipv4_addr . ipv4_addr; }
    chain links { type filter hook forward priority -10; ip saddr . ip daddr @blocked drop; }
}'";
/// Ends all delays of a machine.
const RESET_DELAYS: &str = "
delays=$(grep -lsx fulcrum-delay /proc/[0-9]*/comm | cut -d/ -f3)
[ -z \"$delays\" ] || { for hook in FORWARD POSTROUTING; do iptables -w -t mangle -F fulcrum-$hook; done; kill $delays; }";
/// Starts the program `$1` for the queue `$2`, and creates a chain for delays in the hook `$3`.
const START_DELAY: &str = r#"
perl -e "$1" "$2" && if iptables -w -t mangle -N fulcrum-$3; then iptables -w -t mangle -A $3 -j fulcrum-$3; fi"#;
/// Adds or deletes (`$1`) the rule of the hook `$2` that passes packets from `$3` to `$4` to the queue `$5`.
const DELAY: &str = "iptables -w -t mangle $1 fulcrum-$2 -s $3 -d $4 -j NFQUEUE --queue-num $5 --queue-bypass";
const HOOK_OF_LINKS: &str = "FORWARD";
const HOOK_OF_ZONES: &str = "POSTROUTING";
/// `delay.pl` holds a packet for about this much longer than the number of its queue.
const EXCESS_DELAY: Duration = Duration::from_millis(10);
/// Prints the microseconds that a TCP handshake with the shard-node at `$0` takes.
const HANDSHAKE: &str =
    "start=${EPOCHREALTIME/[.,]} && exec 3<>/dev/tcp/$0/9400 && echo $((${EPOCHREALTIME/[.,]} - start))";
/// Starts to count the test datagrams that arrive in a pod.
const COUNT: &str = "nft 'add table ip probe; delete table ip probe; table ip probe {
    chain arrivals { type filter hook input priority 0; udp dport 7900 counter drop; }
}'";
/// Sends three test datagrams to the address `$0`.
const SEND: &str = "for _ in 1 2 3; do echo >/dev/udp/$0/7900 || exit; sleep 0.01; done";

/// A rule for the packets between two addresses, and the machine that holds the rule.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rule {
    machine: String,
    from: String,
    to: String,
}

/// The blocked and the delayed links, with their rules.
#[derive(Default)]
pub(super) struct Network {
    partitioned: BTreeMap<Link, BTreeSet<Rule>>,
    /// Each rule has the number of its queue.
    delayed: BTreeMap<Link, Vec<(Rule, String)>>,
}

impl Network {
    /// Blocks links, on all machines concurrently. Also extends the links that are already blocked to new pods.
    pub(super) async fn partition(&mut self, release: &Release, links: &[Link], pods: &Pods) -> Result<()> {
        change(release, "add", &self.record(links, pods)).await
    }

    /// Records blocked links, and returns the rules that the machines lack.
    fn record(&mut self, links: &[Link], pods: &Pods) -> BTreeSet<Rule> {
        let before = self.blocking_rules();
        for link in links {
            self.partitioned.entry(*link).or_default();
        }
        for (link, recorded) in &mut self.partitioned {
            recorded.extend(rules(*link, pods));
        }
        &self.blocking_rules() - &before
    }

    /// Two links can share a rule, because routers change their numbers when a pod is replaced.
    fn blocking_rules(&self) -> BTreeSet<Rule> {
        self.partitioned.values().flatten().cloned().collect()
    }

    pub(super) async fn delay(&mut self, release: &Release, link: Link, by: Duration, pods: &Pods) -> Result<()> {
        let queue = by.as_millis().to_string();
        for (machine, from) in addresses(link.from, pods) {
            release.on(machine, START_DELAY, &[include_str!("delay.pl"), &queue, HOOK_OF_LINKS]).await?;
            for (_, to) in addresses(link.to, pods) {
                release.on(machine, DELAY, &["-A", HOOK_OF_LINKS, from, to, &queue]).await?;
                let rule = Rule { machine: machine.to_owned(), from: from.to_owned(), to: to.to_owned() };
                self.delayed.entry(link).or_default().push((rule, queue.clone()));
            }
        }
        Ok(())
    }

    /// Restores links, on all machines concurrently.
    pub(super) async fn mend(&mut self, release: &Release, links: &[Link]) -> Result<()> {
        let before = self.blocking_rules();
        for link in links {
            self.partitioned.remove(link);
            for (Rule { machine, from, to }, queue) in self.delayed.remove(link).unwrap_or_default() {
                release.on(&machine, DELAY, &["-D", HOOK_OF_LINKS, &from, &to, &queue]).await?;
            }
        }
        change(release, "delete", &(&before - &self.blocking_rules())).await
    }

    pub(super) fn partitions(&self) -> Vec<Link> {
        self.partitioned.keys().chain(self.delayed.keys()).copied().collect()
    }
}

/// Puts the machines of the shard-nodes into three regions in turn, and measures the longest distance.
///
/// The rules name the subnets of the machines, so they also cover routers, etcd and replaced pods.
pub(super) async fn separate_zones(release: &Release, pods: &Pods) -> Result<()> {
    let mut subnets = Vec::new();
    for member in pods.keys() {
        if let Member::Node(node) = member {
            let pod = first_pod(*member, pods)?;
            subnets.push((Zone::of(*node), pod.machine()?, format!("{}/24", pod.address()?)));
        }
    }

    for (from_zone, machine, from) in &subnets {
        for (to_zone, _, to) in subnets.iter().filter(|(zone, ..)| zone != from_zone) {
            let queue = least_delay(*from_zone, *to_zone).as_millis().to_string();
            release.on(machine, START_DELAY, &[include_str!("delay.pl"), &queue, HOOK_OF_ZONES]).await?;
            release.on(machine, DELAY, &["-A", HOOK_OF_ZONES, from, to, &queue]).await?;
        }
    }

    let link = Link { from: Member::Node(NodeId(1)), to: Member::Node(NodeId(3)) };
    let took = transit(release, link, pods).await?;
    ensure!(took >= least_delay(Zone::A, Zone::C), "{link} must cross zones, but takes only {} ms", took.as_millis());
    Ok(())
}

fn least_delay(from: Zone, to: Zone) -> Duration {
    (Topology::ThreeRegions.round_trip(from, to) / 2).saturating_sub(EXCESS_DELAY)
}

/// Tests a link with datagrams between the networks of two pods. If a member has several pods, only the first is tested.
pub(super) async fn passage(release: &Release, link: Link, pods: &Pods) -> Result<ObservedLink> {
    let from = first_pod(link.from, pods)?;
    let to = first_pod(link.to, pods)?;
    in_network(release, to, &["sh", "-c", COUNT]).await?;
    in_network(release, from, &["bash", "-c", SEND, to.address()?]).await?;
    let counted =
        in_network(release, to, &["sh", "-c", "nft list table ip probe && nft delete table ip probe"]).await?;
    Ok(if counted.contains("packets 0 ") { ObservedLink::Closed } else { ObservedLink::Open })
}

/// Measures half of the round trip to a shard-node.
pub(super) async fn transit(release: &Release, link: Link, pods: &Pods) -> Result<Duration> {
    let to = first_pod(link.to, pods)?.address()?;
    let micros = in_network(release, first_pod(link.from, pods)?, &["bash", "-c", HANDSHAKE, to]).await?;
    Ok(Duration::from_micros(micros.trim().parse().context("cannot parse the time of a handshake")?) / 2)
}

fn first_pod(member: Member, pods: &Pods) -> Result<&Pod> {
    pods.get(&member).and_then(|all| all.first()).with_context(|| format!("{member} has no pod"))
}

/// Returns the machine and the address of each pod of a member. The pod of a killed member has neither.
fn addresses(member: Member, pods: &Pods) -> Vec<(&str, &str)> {
    let own = pods.get(&member).into_iter().flatten();
    own.filter_map(|pod| pod.machine.as_deref().zip(pod.address.as_deref())).collect()
}

/// Returns the rules that block a link. There are two for each pair of pods: one on each machine.
fn rules(link: Link, pods: &Pods) -> BTreeSet<Rule> {
    let mut rules = BTreeSet::new();
    for (sender, from) in addresses(link.from, pods) {
        for (receiver, to) in addresses(link.to, pods) {
            let rule = |machine: &str| Rule { machine: machine.to_owned(), from: from.to_owned(), to: to.to_owned() };
            rules.extend([rule(sender), rule(receiver)]);
        }
    }
    rules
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
    release.on(machine, RESET_DELAYS, &[]).await?;
    release.on(machine, RESET, &[]).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(name: &str, machine: &str, address: &str) -> Pod {
        Pod {
            name: name.to_owned(),
            uid: name.to_owned(),
            machine: Some(machine.to_owned()),
            address: Some(address.to_owned()),
            containers: Vec::new(),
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
        let shown: Vec<String> =
            rules(link, &pods).iter().map(|rule| format!("{}: {} {}", rule.machine, rule.from, rule.to)).collect();
        assert_eq!(shown, ["m1: 10.0.1.1 10.0.1.2", "m1: 10.0.1.1 10.0.2.2", "m2: 10.0.1.1 10.0.2.2"]);
    }

    #[test]
    fn a_partition_extends_to_the_new_pod_of_a_killed_member() {
        let link = Link { from: Member::Node(NodeId(1)), to: Member::Etcd };
        let mut pods = Pods::from([(link.from, vec![pod("n", "m1", "10.0.1.1")])]);
        let mut network = Network::default();
        assert!(network.record(&[link], &pods).is_empty());

        pods.insert(link.to, vec![pod("e", "m2", "10.0.2.2")]);
        assert_eq!(network.record(&[], &pods).len(), 2);
        assert!(network.record(&[link], &pods).is_empty());
    }
}

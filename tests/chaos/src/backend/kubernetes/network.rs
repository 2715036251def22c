//! Blocks links between pods with packet filter rules on their machines.
//!
//! Traffic between pods is routed, even on the same machine, because kindnet and the cluster of `tests/k8s/real` create
//! point-to-point links. All traffic between two pods therefore passes the FORWARD chain of both machines. To block a
//! link, the tool inserts a rule at the start of both chains, before the rules that accept established connections. The
//! rule affects one direction of one pair of addresses. A `NetworkPolicy` is not suitable, because some networks do not
//! apply it to existing connections.
//!
//! The rules carry a comment, so that the next invocation of the chaos tool finds the rules that a killed invocation
//! left behind. A replaced pod gets a new address. To restore a link, the tool therefore removes the rules that it
//! recorded, regardless of where the pods are now.

use super::super::process::datagrams::{self, PROBE_PORT};
use super::super::{Link, Member, ObservedLink};
use super::command::inside;
use super::pods::{Pod, Pods, in_network};
use anyhow::{Context, Result, bail};
use futures::future::try_join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Time limit for a datagram to arrive. Starting the sender or receiver is slow, because the command runs through
/// Docker, a shell and `nsenter`.
const HEARD_WITHIN: Duration = Duration::from_secs(2);
/// Path of this program on the machines.
pub(super) const PROBE: &str = "/usr/local/bin/fulcrum-chaos";

/// Removes all rules with the comment `$1`.
const REMOVE_ALL: &str = r#"
iptables -w -S FORWARD | grep -e "--comment $1 " | sed 's/^-A/-D/' | while read -r rule; do iptables -w $rule || exit 1; done"#;
const RULES: &str = r#"iptables -w -S FORWARD | grep -c -e "--comment $1 " || true"#;
const COMMENT: &str = "fulcrum-chaos";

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
    pub(super) async fn partition(&mut self, links: &[Link], pods: &Pods) -> Result<()> {
        let mut added = BTreeSet::new();
        for link in links {
            if self.partitioned.contains_key(link) {
                continue;
            }
            let rules = rules(*link, pods)?;
            added.extend(rules.iter().cloned());
            self.partitioned.insert(*link, rules);
        }
        change("-I", &added).await
    }

    /// Restores links, on all machines concurrently.
    pub(super) async fn mend(&mut self, links: &[Link]) -> Result<()> {
        let rules: BTreeSet<Rule> = links.iter().filter_map(|link| self.partitioned.remove(link)).flatten().collect();
        change("-D", &rules).await
    }

    /// Tests a link with datagrams between the networks of two pods. If a member has several pods, only the first is
    /// tested.
    pub(super) async fn passage(&self, link: Link, pods: &Pods) -> Result<ObservedLink> {
        let first = |member: Member| {
            let pod = pods.get(&member).and_then(|all: &Vec<Pod>| all.first());
            pod.with_context(|| format!("{member} has no pod"))
        };
        let (from, to) = (first(link.from)?, first(link.to)?);
        let at = format!("{}:{PROBE_PORT}", to.address()?);
        datagrams::passage_by(PROBE.as_ref(), &in_network(from)?, &in_network(to)?, &at, HEARD_WITHIN).await
    }

    pub(super) fn partitions(&self) -> Vec<Link> {
        self.partitioned.keys().copied().collect()
    }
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
async fn change(how: &str, rules: &BTreeSet<Rule>) -> Result<()> {
    let mut lines: BTreeMap<&str, String> = BTreeMap::new();
    for Rule { machine, from, to } in rules {
        let line = format!("iptables -w {how} FORWARD -s {from} -d {to} -m comment --comment {COMMENT} -j DROP\n");
        lines.entry(machine).or_insert_with(|| "set -e\n".to_owned()).push_str(&line);
    }
    let all = lines.iter().map(|(machine, lines)| inside(machine, lines, &[]));
    try_join_all(all).await.map(drop)
}

/// Removes all rules of this tool from a machine, and checks that none is left.
pub(super) async fn heal(machine: &str) -> Result<()> {
    inside(machine, REMOVE_ALL, &[COMMENT]).await?;
    let left = inside(machine, RULES, &[COMMENT]).await?;
    match left.trim() {
        "0" => Ok(()),
        left => bail!("{machine} still has {left} rules with the comment {COMMENT}; remove them"),
    }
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

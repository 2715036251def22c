//! Link faults: links that are slow, or blocked in one or both directions. The tool verifies a fault by sending data
//! over one of the affected links.

use super::FaultInjector;
use crate::backend::{Condition, Link, Member, ObservedLink};
use anyhow::{Result, bail};
use fulcrum_lab::fault::{Direction, Peers};
use std::time::Duration;

const MENDED_WITHIN: Duration = Duration::from_secs(5);

/// Returns the links to block in order to partition `member` from the members that `others` selects.
pub(super) fn between(members: Vec<Member>, member: Member, others: Peers, way: Direction) -> Vec<Link> {
    let nodes = members.iter().filter(|one| matches!(one, Member::Node(_)) && **one != member);
    let some: Vec<Member> = nodes.step_by(2).copied().collect();
    let concerned = |other: &Member| match others {
        Peers::All => true,
        Peers::Nodes => matches!(other, Member::Node(_)),
        Peers::Node(node) => *other == Member::Node(node),
        Peers::Etcd => *other == Member::Etcd,
        Peers::Routers => matches!(other, Member::Router(_)),
        Peers::SomeNodes => some.contains(other),
    };
    let mut links = Vec::new();
    for other in members.iter().copied().filter(|other| *other != member && concerned(other)) {
        if way != Direction::In {
            links.push(Link { from: member, to: other });
        }
        if way != Direction::Out {
            links.push(Link { from: other, to: member });
        }
    }
    links
}

/// Returns the links between `side` and the rest of `members`, in both directions.
pub(super) fn around(members: &[Member], side: &[Member]) -> Vec<Link> {
    let mut links = among(members);
    links.retain(|link| side.contains(&link.from) != side.contains(&link.to));
    links
}

/// Returns all links between these members.
pub(super) fn among(members: &[Member]) -> Vec<Link> {
    let from = |from: &Member| {
        let (from, others) = (*from, members.iter().copied());
        others.filter(move |to| *to != from).map(move |to| Link { from, to })
    };
    members.iter().flat_map(from).collect()
}

impl FaultInjector<'_> {
    pub(super) async fn partition(&mut self, links: &[Link]) -> Result<()> {
        self.partition_unseen(links).await?;
        self.see_partition(links).await
    }

    pub(super) async fn partition_unseen(&mut self, links: &[Link]) -> Result<()> {
        self.backend.partition_all(links).await
    }

    /// Returns the first link whose ends both have a network. The other links cannot carry data.
    async fn testable(&mut self, links: &[Link]) -> Result<Option<Link>> {
        for link in links {
            if self.has_network(link.from).await? && self.has_network(link.to).await? {
                return Ok(Some(*link));
            }
        }
        Ok(None)
    }

    async fn has_network(&mut self, member: Member) -> Result<bool> {
        Ok(self.backend.network_outlives_members() || self.backend.condition(member).await? != Condition::Gone)
    }

    pub(super) async fn see_partition(&mut self, links: &[Link]) -> Result<()> {
        if links.is_empty() {
            bail!("the fault affects no link");
        }
        let Some(link) = self.testable(links).await? else {
            return Ok(());
        };
        if self.backend.passage(link).await? != ObservedLink::Closed {
            bail!("{link} was partitioned but still delivers data");
        }
        // The other direction must still be open, unless this fault or a simultaneous one blocks it.
        let back = Link { from: link.to, to: link.from };
        let is_blocked = links.contains(&back) || self.backend.partitions().await?.contains(&back);
        if !is_blocked && self.backend.passage(back).await? != ObservedLink::Open {
            bail!("{back} must stay open but delivers no data");
        }
        Ok(())
    }

    pub(super) async fn mend(&mut self, links: &[Link]) -> Result<()> {
        self.mend_unseen(links).await?;
        self.see_mended(links).await
    }

    pub(super) async fn mend_unseen(&mut self, links: &[Link]) -> Result<()> {
        self.backend.mend_all(links).await
    }

    pub(super) async fn see_mended(&mut self, links: &[Link]) -> Result<()> {
        let Some(link) = self.testable(links).await? else {
            return Ok(());
        };
        let what = format!("{link} delivers data again");
        self.until(&what, MENDED_WITHIN, async |backend| Ok(backend.passage(link).await? == ObservedLink::Open)).await
    }

    pub(super) async fn slow(&mut self, links: &[Link], by: Duration) -> Result<()> {
        for link in links {
            self.backend.delay(*link, by).await?;
        }
        let Some(link) = links.iter().find(|link| matches!(link.to, Member::Node(_))) else {
            bail!("the fault affects no link");
        };
        let took = self.backend.transit(*link).await?;
        if took < by {
            bail!("{link} must be delayed by {} ms, but the measured delay is {} ms", by.as_millis(), took.as_millis());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::NodeId;

    fn members() -> Vec<Member> {
        let nodes = (1..=4).map(|number| Member::Node(NodeId(number)));
        [Member::Etcd].into_iter().chain(nodes).chain([Member::Router(1)]).collect()
    }

    fn shown(others: Peers, way: Direction) -> Vec<String> {
        let links = between(members(), Member::Node(NodeId(2)), others, way);
        links.iter().map(Link::to_string).collect()
    }

    #[test]
    fn a_partition_covers_the_selected_peers_and_directions() {
        assert_eq!(shown(Peers::All, Direction::Both).len(), 10);
        assert_eq!(shown(Peers::Etcd, Direction::Both), ["node-2 -> etcd", "etcd -> node-2"]);
        assert_eq!(shown(Peers::Routers, Direction::In), ["router-1 -> node-2"]);
        assert_eq!(shown(Peers::Nodes, Direction::Out), ["node-2 -> node-1", "node-2 -> node-3", "node-2 -> node-4"]);
        assert_eq!(shown(Peers::SomeNodes, Direction::In), ["node-1 -> node-2", "node-4 -> node-2"]);
    }
}

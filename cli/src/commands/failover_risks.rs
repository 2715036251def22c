//! What a failover needs besides current replicas. `fulcrum status` and `fulcrum node can-stop` share these checks.
//!
//! In all modes, the remaining replicas need working disks. `sync` and `async` groups also write to the metadata store,
//! both to replace a primary and to continue without a backup.

use fulcrum_client::v1::Mode;
use fulcrum_client::v1::status_response::MetadataMember;
use fulcrum_client::{ClusterStatus, GroupStatus, NodeStatus};
use std::fmt;
use std::net::IpAddr;

/// A reason why a group may stop serving when it loses a node. The numbers are ids of nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Risk {
    /// The metadata store does not respond.
    StoreSilent,
    /// The store has reached its quota, and rejects writes.
    StoreFull,
    /// The store was restored from an older state, and is not repaired yet.
    StoreRolledBack,
    /// Too many members of etcd run on the machine that stops.
    StoreLosesMajority,
    /// This remaining member could not write to the store.
    NoRouteToStore(u64),
    /// This remaining member could not write to its disk.
    FailingDisk(u64),
    /// The group is in the middle of a failover.
    NoPrimary,
}

impl fmt::Display for Risk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::StoreSilent => write!(f, "the metadata store is not responding"),
            Self::StoreFull => write!(f, "the metadata store is full"),
            Self::StoreRolledBack => write!(f, "the metadata store was rolled back"),
            Self::StoreLosesMajority => write!(f, "etcd would lose its majority"),
            Self::NoRouteToStore(node) => write!(f, "n{node} would not reach the metadata store"),
            Self::FailingDisk(node) => write!(f, "the disk of n{node} is stalled or failing"),
            Self::NoPrimary => write!(f, "an election has not finished"),
        }
    }
}

impl Risk {
    /// What the operator can do about the risk.
    pub(super) fn remedy(self) -> &'static str {
        match self {
            Self::StoreSilent => "start etcd, or repair its network",
            Self::StoreFull => "compact and defragment etcd, and disarm its alarm",
            Self::StoreRolledBack => "run `fulcrum metadata repair`",
            Self::StoreLosesMajority => "start or add members of etcd on other machines",
            Self::NoRouteToStore(_) => "repair that node's connection to etcd",
            Self::FailingDisk(_) => "repair that disk, or drain its node",
            Self::NoPrimary => "wait for a primary",
        }
    }
}

/// Returns what could stop a group that loses the nodes `stopping`.
pub(super) fn without_nodes(status: &ClusterStatus, group: &GroupStatus, stopping: &[u64]) -> Option<Risk> {
    if !must_fail_over(status, group, stopping) {
        return None;
    }

    // The members that remain must be able to take over.
    let survivors = status.nodes.iter().filter(|node| node.reachable && !stopping.contains(&node.id));
    let mut members = survivors.clone().filter(|node| group.in_sync.contains(&node.id));
    if needs_store(group) {
        if let Some(risk) = of_store(status) {
            return Some(risk);
        }

        // A node without a connection of its own relays its calls through a node that has one.
        let has_relay = survivors.clone().any(|node| node.metadata_problem.is_none());
        if let Some(node) = members.clone().find(|node| node.leased == Some(false) || !has_relay) {
            return Some(Risk::NoRouteToStore(node.id));
        }
    }

    if let Some(node) = members.find(|node| node.disk_healthy == Some(false)) {
        return Some(Risk::FailingDisk(node.id));
    }
    // Without a primary, the lag of the replicas is unknown, and restarted ones may wait for a stopping node.
    if group.ready || group.is_leaderless() { None } else { Some(Risk::NoPrimary) }
}

/// Like [`without_nodes`], if the members of etcd on the machine of these nodes stop too.
pub(super) fn without_machine(status: &ClusterStatus, group: &GroupStatus, stopping: &[u64]) -> Option<Risk> {
    if needs_store(group) && must_fail_over(status, group, stopping) && loses_store_majority(status, stopping) {
        return Some(Risk::StoreLosesMajority);
    }
    without_nodes(status, group, stopping)
}

/// Marks the members of etcd on the machines of these nodes as stopped, except those on `own_machine`.
pub(super) fn stop_members_beside(status: &mut ClusterStatus, nodes: &[u64], own_machine: &str) {
    let is_elsewhere = |node: &&NodeStatus| nodes.contains(&node.id) && node.machine.as_deref() != Some(own_machine);
    for member in &mut status.metadata_members {
        if status.nodes.iter().filter(is_elsewhere).any(|node| shares_machine(node, member)) {
            member.reachable = Some(false);
        }
    }
}

/// Whether a group loses a running member, and has another member to continue with.
fn must_fail_over(status: &ClusterStatus, group: &GroupStatus, stopping: &[u64]) -> bool {
    let is_down =
        |id: u64| status.nodes.iter().any(|node| node.id == id && !node.reachable && node.leased != Some(true));
    let loses_member = group.in_sync.iter().any(|id| stopping.contains(id) && !is_down(*id));
    loses_member && group.in_sync.iter().any(|id| !stopping.contains(id))
}

/// Whether a failover of the group needs a compare-and-swap in the metadata store.
fn needs_store(group: &GroupStatus) -> bool {
    matches!(group.mode(), Mode::Sync | Mode::Async)
}

/// Returns why the metadata store accepts no such write at the moment, if anything.
fn of_store(status: &ClusterStatus) -> Option<Risk> {
    if status.metadata_rollback.is_some() {
        Some(Risk::StoreRolledBack)
    } else if status.placement.is_none() {
        Some(Risk::StoreSilent)
    } else if status.metadata_space.is_some_and(|space| space.free_bytes == 0) {
        Some(Risk::StoreFull)
    } else {
        None
    }
}

/// Whether etcd has no majority without its members on the machines of these nodes.
fn loses_store_majority(status: &ClusterStatus, stopping: &[u64]) -> bool {
    let members = &status.metadata_members;
    let stopping_nodes = status.nodes.iter().filter(|node| stopping.contains(&node.id));
    let running = members.iter().filter(|member| member.reachable != Some(false));
    let (stopped, remaining): (Vec<_>, Vec<_>) =
        running.partition(|member| stopping_nodes.clone().any(|node| shares_machine(node, member)));
    !stopped.is_empty() && remaining.len() <= members.len() / 2
}

/// Whether a member of etcd has the name of a node's machine, or the host of that node.
fn shares_machine(node: &NodeStatus, member: &MetadataMember) -> bool {
    let host = host_of(&member.peer_url);
    let has_name = node.machine.as_deref().is_some_and(|machine| machine == member.name || machine == host);
    let is_loopback = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
    has_name || (!is_loopback && host == host_of(&node.address))
}

/// Returns the host of `HOST:PORT` or `SCHEME://HOST:PORT`.
fn host_of(address: &str) -> &str {
    let authority = address.split_once("://").map_or(address, |(_, rest)| rest);
    authority.rsplit_once(':').map_or(authority, |(host, _)| host).trim_matches(['[', ']'])
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_client::v1::DiskSpace;

    /// Three machines, each with a node, a replica and a member of etcd.
    fn cluster(mode: Mode) -> ClusterStatus {
        let node = |id| NodeStatus { id, address: format!("10.0.0.{id}:7401"), reachable: true, ..Default::default() };
        let member = |id| MetadataMember { peer_url: format!("https://10.0.0.{id}:2380"), ..Default::default() };
        ClusterStatus {
            nodes: [1, 2, 3].map(node).into(),
            metadata_members: [1, 2, 3].map(member).into(),
            groups: vec![GroupStatus { mode: mode.into(), in_sync: vec![1, 2, 3], ready: true, ..Default::default() }],
            placement: Some(Default::default()),
            ..ClusterStatus::default()
        }
    }

    /// The risks of stopping the first machine, in `sync` and in `raft`.
    fn risks(fault: fn(&mut ClusterStatus)) -> [Option<Risk>; 2] {
        [Mode::Sync, Mode::Raft].map(|mode| {
            let mut status = cluster(mode);
            fault(&mut status);
            without_machine(&status, &status.groups[0], &[1])
        })
    }

    #[test]
    fn only_groups_without_votes_need_the_metadata_store() {
        assert_eq!(risks(|_| {}), [None, None]);
        assert_eq!(risks(|s| s.placement = None), [Some(Risk::StoreSilent), None]);
        assert_eq!(risks(|s| s.metadata_rollback = Some(String::new())), [Some(Risk::StoreRolledBack), None]);
        assert_eq!(risks(|s| s.metadata_space = Some(DiskSpace::default())), [Some(Risk::StoreFull), None]);
        assert_eq!(risks(|s| s.nodes[1].leased = Some(false)), [Some(Risk::NoRouteToStore(2)), None]);
    }

    #[test]
    fn the_last_relay_and_a_majority_of_etcd_are_needed() {
        assert_eq!(risks(|s| s.nodes[1].metadata_problem = Some(String::new())), [None, None]);
        let relayed = risks(|s| s.nodes[1..].iter_mut().for_each(|node| node.metadata_problem = Some(String::new())));
        assert_eq!(relayed, [Some(Risk::NoRouteToStore(2)), None]);
        assert_eq!(risks(|s| s.metadata_members[0].reachable = Some(false)), [None, None]);
        assert_eq!(risks(|s| s.metadata_members[1].reachable = Some(false)), [Some(Risk::StoreLosesMajority), None]);
    }

    #[test]
    fn the_reserved_stop_of_another_machine_includes_its_member_of_etcd() {
        assert_eq!(risks(|s| stop_members_beside(s, &[2], "m1")), [Some(Risk::StoreLosesMajority), None]);
        let repeated = risks(|s| {
            s.nodes[0].machine = Some("m1".to_owned());
            s.metadata_members[1].reachable = Some(false);
            stop_members_beside(s, &[1], "m1");
        });
        assert_eq!(repeated, [Some(Risk::StoreLosesMajority), None]);
    }

    #[test]
    fn ordered_groups_need_a_primary_and_the_disks_of_the_other_nodes() {
        assert_eq!(risks(|s| s.nodes[0].disk_healthy = Some(false)), [None, None]);
        assert_eq!(risks(|s| s.nodes[2].disk_healthy = Some(false)), [Some(Risk::FailingDisk(3)); 2]);
        assert_eq!(risks(|s| s.groups[0].ready = false), [Some(Risk::NoPrimary); 2]);
    }
}

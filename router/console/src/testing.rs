//! Status responses of a small cluster, for unit tests.

use crate::model::{Cluster, Snapshot};
use crate::poll::cluster::{ClusterTracker, keyspaces};
use crate::poll::history::History;
use fulcrum_api::wire::v1::failover_report_response::Certificate;
use fulcrum_api::wire::v1::{self, status_response as wire};
use fulcrum_cluster::{ClusterId, ClusterMap, KeyspaceOptions, NodeInfo};
use fulcrum_placement::AddKeyspace;
use fulcrum_types::{GroupId, Mode, NodeId};

/// The inputs of a poll.
pub(crate) struct Recording {
    pub(crate) map: ClusterMap,
    pub(crate) status: v1::StatusResponse,
    pub(crate) history: History,
}

impl Recording {
    pub(crate) const NOW_MS: u64 = 1_800_000_000_000;

    /// Three nodes. n1 leads g1 of `orders` (`sync`) and g2 of `feed` (`async`).
    pub(crate) fn healthy() -> Self {
        let mut map = ClusterMap::new(ClusterId::new("test").unwrap());
        let mut status = v1::StatusResponse::default();
        for id in 1..=3 {
            map.set_node(NodeId(id), NodeInfo::new(format!("127.0.0.1:740{id}")));
            status.nodes.push(wire::Node { id, reachable: true, ..wire::Node::default() });
        }
        for (id, name, mode) in [(1, "orders", Mode::Sync), (2, "feed", Mode::Async)] {
            let options = KeyspaceOptions { groups: 1, ..KeyspaceOptions::of(mode, 3) };
            map.add_keyspace(name, options).unwrap();
            status.groups.push(group(id, name, mode));
        }
        let history = History::default();
        Self { map, status, history }
    }

    /// Adds g3 of `carts` (`leaderless`), with a write quorum of 2.
    pub(crate) fn with_leaderless(mut self) -> Self {
        let options = KeyspaceOptions { groups: 1, ..KeyspaceOptions::of(Mode::Leaderless, 3) };
        self.map.add_keyspace("carts", options).unwrap();
        let mut carts = group(3, "carts", Mode::Leaderless);
        carts.epoch = 0;
        carts.primary = None;
        carts.write_quorum = 2;
        for replica in &mut carts.replicas {
            // These times are normal between two rounds of repair.
            replica.role = v1::Role::Peer.into();
            replica.silent_ms = 3_000;
            replica.lag_ms = 6_000;
        }
        self.status.groups.push(carts);
        self
    }

    /// The same cluster just after a node has stopped.
    pub(crate) fn without_node(mut self, node: u64) -> Self {
        let index = node as usize - 1;
        self.status.nodes[index].reachable = false;
        for group in &mut self.status.groups {
            group.replicas[index].reachable = false;
            group.ready &= group.primary != Some(node);
        }
        self
    }

    /// The status as a router returns it, with the state of each group.
    pub(crate) fn response(&self) -> v1::StatusResponse {
        let mut status = self.status.clone();
        for group in &mut status.groups {
            if let Some(keyspace) = self.map.keyspace_of(GroupId(group.id)) {
                group.derive_state(&keyspace.options);
            }
        }
        status
    }

    pub(crate) fn snapshot(&self) -> Snapshot {
        let mut tracker = ClusterTracker::default();
        let groups = tracker.groups(&self.map, &self.response(), Self::NOW_MS);
        let certificates = self.history.certificates();
        Snapshot {
            time_ms: Self::NOW_MS,
            cluster: Cluster { metadata: true, router: "r:1".to_owned(), ..Cluster::default() },
            nodes: tracker.nodes(&self.status, Self::NOW_MS),
            keyspaces: keyspaces(&self.map, &self.status, &groups, &certificates),
            groups,
            failovers: self.history.failovers(&self.map),
            certificates,
            ..Snapshot::default()
        }
    }
}

fn group(id: u64, keyspace: &str, mode: Mode) -> wire::Group {
    let replica = |node| wire::Replica {
        node,
        role: if node == 1 { v1::Role::Primary } else { v1::Role::Backup }.into(),
        reachable: true,
        ..wire::Replica::default()
    };
    wire::Group {
        id,
        keyspace: keyspace.to_owned(),
        mode: v1::Mode::from(mode).into(),
        epoch: 1,
        primary: Some(1),
        in_sync: vec![1, 2, 3],
        replicas: (1..=3).map(replica).collect(),
        ready: true,
        ..wire::Group::default()
    }
}

/// A failover of `group` from n1 to n2, which began epoch 2.
pub(crate) fn failover(group: u64, age_ms: u64) -> v1::Failover {
    v1::Failover {
        group,
        epoch: 2,
        old_primary: 1,
        new_primary: 2,
        age_ms,
        detect_us: 1_300_000,
        fence_us: 1_000,
        catch_up_us: 6_000,
        first_acknowledgement_us: None,
    }
}

/// The certificate of that failover in `feed`. `None` means that the extent of the loss is unknown.
pub(crate) fn certificate(lost: Option<u64>) -> Certificate {
    Certificate {
        group: 2,
        keyspace: "feed".to_owned(),
        old_epoch: 1,
        new_epoch: 2,
        extent_known: lost.is_some(),
        acknowledged_lost: lost.unwrap_or(0),
        ..Certificate::default()
    }
}

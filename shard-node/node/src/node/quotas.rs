//! Spreads the sizes of replicas among the nodes of each keyspace with a quota. It resumes no quiescent replica.

use crate::context::{NodeContext, ReplicaSize};
use crate::replicas::Replicas;
use fulcrum_replication::ordered::Body;
use fulcrum_types::{GroupId, KeyspaceId, Mono, NodeId, Now, codec};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A size is at most two such intervals old when a primary uses it.
const REPORT_EVERY: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct SizeReporter {
    next_report: Mono,
}

impl SizeReporter {
    pub(super) fn tick(&mut self, node: &mut NodeContext, replicas: &Replicas, now: Now) {
        if now.mono < self.next_report {
            return;
        }
        let Some(map) = node.map.clone() else { return };
        self.next_report = now.mono + REPORT_EVERY;

        let mut by_keyspace = BTreeMap::<KeyspaceId, Vec<ReplicaSize>>::new();
        for replica in replicas.running().values().filter(|replica| replica.keyspace().options.quota().is_some()) {
            by_keyspace.entry(replica.keyspace().id).or_default().extend(replica.size(now));
        }

        let mut by_node = BTreeMap::<NodeId, Vec<ReplicaSize>>::new();
        for (keyspace, sizes) in &by_keyspace {
            for host in BTreeSet::from_iter(map.groups_of(*keyspace).flat_map(|group| map.replicas(group))) {
                by_node.entry(*host).or_default().extend(sizes);
            }
        }

        let own = node.io.node;
        for size in by_node.remove(&own).unwrap_or_default() {
            node.keyspace_sizes.note(now.mono, own, size);
        }
        for (peer, sizes) in by_node {
            node.notify_peer(peer, GroupId::ZERO, Body::Sizes(codec::encode(&sizes)));
        }
        node.keyspace_sizes.add_up(now.mono, &map, &by_keyspace.into_keys().collect());
    }
}

/// Handles a [`Body::Sizes`]. A malformed report counts as lost, and the next one replaces it.
pub(super) fn receive(node: &mut NodeContext, now: Mono, from: NodeId, encoded: &[u8]) {
    let Ok(sizes) = codec::decode::<Vec<ReplicaSize>>(encoded) else { return };
    for size in sizes {
        node.keyspace_sizes.note(now, from, size);
    }
}

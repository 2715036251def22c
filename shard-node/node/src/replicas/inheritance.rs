//! Makes the child of a split keep the change history that the readers of its parent will need.

use super::Replicas;
use crate::context::NodeContext;
use fulcrum_types::{GroupId, Mono};

/// Lets a new child count as watched like its parent, whose watches will continue in its log.
pub(super) fn inherit_watches(node: &mut NodeContext, replicas: &mut Replicas, now: Mono, child: GroupId) {
    inherit_snapshots(replicas, now, child);
    let Some(parent) = parent_of(replicas, child).and_then(|parent| replicas.service(parent)) else { return };
    let time = parent.watched_for(now);
    if let Some(service) = replicas.service_mut(child)
        && service.machine().ownership().is_fork()
    {
        service.change_history().count_as_watched(node, now, time);
    }
}

/// A snapshot from before a split pins only the parent, but a watch that begins there also needs the child's log.
pub(crate) fn inherit_snapshots(replicas: &mut Replicas, now: Mono, child: GroupId) {
    let Some(parent) = parent_of(replicas, child).and_then(|parent| replicas.service_mut(parent)) else { return };
    let snapshots = parent.change_history().recent_snapshots(now).clone();
    let service = replicas.service_mut(child).expect("the child's replica has named the parent");
    for (time, until) in snapshots {
        service.change_history().protect_snapshot(time, until);
    }
}

fn parent_of(replicas: &Replicas, child: GroupId) -> Option<GroupId> {
    replicas.service(child)?.keyspace().scaling.parents.get(&child).copied()
}

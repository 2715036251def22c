//! Finds the learners that cannot catch up, because their disks lack room.
//!
//! A lack of room alone proves nothing: the sizes are estimates, and a node frees its garbage when a copy waits. A
//! learner is therefore **stalled** only if it has also stopped growing.

use crate::cluster_state::ClusterState;
use crate::disks::Disks;
use crate::members::learners;
use crate::space::Fit;
use fulcrum_types::{GroupId, Mono, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long a learner without room may make no progress. It must cover a node's wait before it admits a tight copy,
/// and the age of the node's report.
pub const STALLED_AFTER: Duration = Duration::from_secs(30);

/// A learner that is replacing another replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rebuild {
    /// The group.
    pub group: GroupId,
    /// The node that receives the data.
    pub node: NodeId,
}

/// The last size of a learner, and when it last grew. It shrinks when it deletes its old state.
#[derive(Clone, Copy, Debug)]
struct Progress {
    bytes: u64,
    at: Mono,
}

/// The progress of each learner that lacks room.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stalls(BTreeMap<Rebuild, Progress>);

impl Stalls {
    /// Records the progress of the learners, and returns the stalled ones.
    pub(crate) fn observe(&mut self, now: Mono, cluster_state: &ClusterState, disks: &Disks) -> BTreeSet<Rebuild> {
        let before = std::mem::take(&mut self.0);
        for (id, group) in &cluster_state.groups {
            for node in learners(cluster_state, group).filter(|node| disks.fit_of_learner(*id, *node) < Fit::Ample) {
                let learner = Rebuild { group: *id, node };
                let bytes = cluster_state.measured.replica(*id, node).bytes;
                let unchanged = before.get(&learner).copied().filter(|progress| bytes <= progress.bytes);
                self.0.insert(learner, Progress { bytes, at: unchanged.map_or(now, |progress| progress.at) });
            }
        }

        let stalled = self.0.iter().filter(|(_, progress)| now.since(progress.at) >= STALLED_AFTER);
        stalled.map(|(learner, _)| *learner).collect()
    }
}

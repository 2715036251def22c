//! Detects that this replica cannot reach a majority of the voters. `raft` and `paxos` only.
//!
//! Replicas without a primary probe each other at least once per `grace`. A voter that has sent nothing for two `grace`
//! periods is therefore down or out of reach.

use fulcrum_replication::Status;
use fulcrum_types::{DataId, Member, Mono, NodeId, Role};
use std::collections::BTreeMap;
use std::time::Duration;

/// Tracks the last message received from each peer.
#[derive(Debug)]
pub(super) struct VoterContacts {
    /// For each peer, the data id in its last message and the time when that message arrived.
    heard: BTreeMap<NodeId, (DataId, Mono)>,
    /// A voter that has sent nothing for this long is missing.
    pub(super) timeout: Duration,
}

impl VoterContacts {
    pub(super) fn new(grace: Duration) -> Self {
        Self { heard: BTreeMap::new(), timeout: grace * 2 }
    }

    pub(super) fn note(&mut self, from: NodeId, data: DataId, now: Mono) {
        self.heard.insert(from, (data, now));
    }

    /// Returns the voters that are unresponsive or have lost their data, if the remaining voters are not a majority.
    /// Otherwise returns an empty list.
    pub(super) fn missing(&self, own: NodeId, status: &Status, now: Mono) -> Vec<NodeId> {
        let voters = &status.configuration.in_sync;
        let answers = |voter: &&Member| match self.heard.get(&voter.node) {
            _ if voter.node == own => status.role != Role::Learner,
            Some((data, at)) => *data == voter.data && now.since(*at) <= self.timeout,
            None => false,
        };
        let missing = voters.iter().filter(|voter| !answers(voter)).map(|voter| voter.node);
        let missing: Vec<NodeId> = missing.collect();
        if missing.len() * 2 < voters.len() { Vec::new() } else { missing }
    }
}

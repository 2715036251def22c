//! Detects that this replica cannot reach a majority of the voters. `raft` and `paxos` only.
//!
//! Replicas without a primary canvass each other at least once per `grace`. A voter that has sent nothing for two
//! `grace` periods is therefore down or out of reach.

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
    timeout: Duration,
}

impl VoterContacts {
    pub(super) fn new(grace: Duration) -> Self {
        Self { heard: BTreeMap::new(), timeout: grace * 2 }
    }

    pub(super) fn timeout(&self) -> Duration {
        self.timeout
    }

    pub(super) fn note(&mut self, from: NodeId, data: DataId, now: Mono) {
        self.heard.insert(from, (data, now));
    }

    /// Returns the voters that are unresponsive or have lost their data, if the remaining voters are not a majority.
    /// Otherwise returns an empty list.
    pub(super) fn missing(&self, own: NodeId, status: &Status, now: Mono) -> Vec<NodeId> {
        let voters = &status.configuration.in_sync;
        let mut missing = Vec::new();
        for voter in voters {
            let can_vote = if voter.node == own { status.role != Role::Learner } else { self.answers(voter, now) };
            if !can_vote {
                missing.push(voter.node);
            }
        }

        let has_majority = missing.len() * 2 < voters.len();
        if has_majority { Vec::new() } else { missing }
    }

    /// Whether a peer has sent a message lately, and still has the data with which it became a voter.
    fn answers(&self, voter: &Member, now: Mono) -> bool {
        let Some((data, heard_at)) = self.heard.get(&voter.node) else { return false };
        *data == voter.data && now.since(*heard_at) <= self.timeout
    }
}

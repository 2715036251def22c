//! Reactions to a connection that has closed and cannot be opened again (rule "closed connections").
//!
//! The kernel closes the connections of a killed process at once, so a replica need not wait for a timeout. A firewall
//! or a proxy can also close them while the peer still serves reads. A closed connection therefore shortens only
//! timeouts, and never a promise.
//!
//! - A backup suspects its primary at once. It campaigns and votes as soon as its promise has ended.
//! - A primary in `sync` or `async` removes the backup from the in-sync set, if enough members remain.
//!
//! A new heartbeat, or its acknowledgement, ends the suspicion.

use super::core::OrderedReplica;
use crate::contract::Effect;
use fulcrum_types::{Mono, NodeId, Now};

impl OrderedReplica {
    pub(super) fn on_disconnected(&mut self, now: Now, node: NodeId, effects: &mut Vec<Effect>) {
        if let Some(incoming) = &mut self.backup.incoming {
            incoming.note_disconnected(node);
        }
        let Some(primary) = &mut self.primary else {
            return self.suspect_primary(now.mono, node);
        };
        if let Some(peer) = primary.peers.get_mut(&node) {
            peer.disconnected = Some(now.mono);
            self.tend_membership(now, effects);
        }
    }

    fn suspect_primary(&mut self, now: Mono, node: NodeId) {
        let backup = &mut self.backup;
        // A repeated report must not cut short the waits of a campaign that has begun.
        if backup.leader != Some(node) || backup.disconnected.is_some() {
            return;
        }
        backup.disconnected = Some(now);
        backup.trusts_until = backup.promise_until;
        let free = backup.promise_until.max(backup.start_grace_until).max(now);
        backup.election_timeout_until = backup.election_timeout_until.min(free);
    }

    /// Repeats the pre-vote with the voters that have refused it, during one `grace` after the connection has closed.
    /// Their promises can end a few milliseconds after the candidate's, and the next pre-vote is `retry_after` away.
    pub(super) fn repeat_refused_pre_vote(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let is_recent = self.backup.disconnected.is_some_and(|at| now.mono.since(at) < self.options.grace);
        let applies = is_recent && self.is_voting();
        let Some(probing) = self.backup.campaign.probing.as_mut().filter(|_| applies) else {
            return;
        };
        if probing.replies.values().any(|reply| !reply.eligible) {
            probing.replies.retain(|_, reply| reply.eligible);
            probing.next_ask = now.mono;
            self.ask_again(now, effects);
        }
    }
}

//! Planned hand-over: the primary transfers its role to a member of the in-sync set (rule "hand-over").
//!
//! 1. The primary rejects new proposals. It waits until the successor has the whole log on disk and all proposals are
//!    answered.
//! 2. The primary gives up its lease and asks for no more promises. It sends [`Body::TakeOver`], which releases the
//!    successor's promises for heartbeats up to that moment.
//! 3. The successor becomes primary by compare-and-swap. The old primary stays in the in-sync set.
//!
//! The primary need not release the other backups' promises, because each backup has only promised that it will not
//! take over itself. If no new epoch begins within `grace`, the old primary resumes leading. Its next lease counts only
//! acknowledgements of heartbeats sent after it gave up the old lease. That is safe, because the hand-over did not
//! release the successor's promises for those later heartbeats.
//!
//! A node that is about to stop hands over the groups that it leads. For its other groups, it sets `leaving` in every
//! acknowledgement. The primaries then remove the node from the in-sync set, so that commits do not wait for a stopped
//! node. The node stays in the set if `min_in_sync` requires it.

use super::body::Body;
use super::core::OrderedReplica;
use super::progress::PeerProgress;
use crate::contract::Effect;
use fulcrum_types::{Mono, NodeId, Now};

/// A planned hand-over in progress.
#[derive(Clone, Debug)]
pub(super) struct HandOver {
    to: NodeId,
    since: Mono,
    /// When the primary gave up its lease.
    pub(super) given_up_at: Option<Mono>,
    next_word: Mono,
}

impl OrderedReplica {
    pub(super) fn on_leave(&mut self, now: Now, effects: &mut Vec<Effect>) {
        self.leaving = true;
        self.on_hand_over(now, None, effects);
        self.acknowledge(now, effects);
    }

    pub(super) fn on_hand_over(&mut self, now: Now, to: Option<NodeId>, effects: &mut Vec<Effect>) {
        let members = &self.hard.configuration.in_sync;
        let (is_voting, silent_after, grace) = (self.is_voting(), self.options.silent_after, self.options.grace);
        let (last, options) = (self.log.last().index, &self.options);
        let Some(primary) = &mut self.primary else { return };
        // Writes pause until the successor has all entries. A voter can be far behind, as when its zone has returned.
        let is_close = |p: &PeerProgress| !is_voting || p.is_close_to(last, options);
        let named = |p: &PeerProgress| to.map_or(!p.leaving, |to| to == p.node && is_close(p));
        // Do not choose a silent voter as successor. `raft` and `paxos` keep silent voters in the configuration,
        // whereas `sync` and `async` remove silent members.
        let answers = |p: &PeerProgress| !is_voting || p.answers(now.mono, silent_after);
        let able = |p: &&PeerProgress| members.iter().any(|m| p.is(*m)) && named(p) && answers(p);
        // Prefer a successor that may campaign now. A recently restarted one must wait for `grace`, and writes would
        // stall meanwhile.
        let may_campaign = |p: &PeerProgress| p.restarted.is_none_or(|at| now.mono.since(at) >= grace);
        let best = primary.peers.values().filter(able).max_by_key(|p| (may_campaign(p), p.persisted)).map(|p| p.node);
        let Some(to) = best.filter(|_| primary.ready && primary.hand_over.is_none()) else {
            return;
        };
        primary.hand_over = Some(HandOver { to, since: now.mono, given_up_at: None, next_word: now.mono });
        self.advance(now, effects);
    }

    pub(super) fn tend_hand_over(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let (last, grace, heartbeat) = (self.log.last(), self.options.grace, self.options.heartbeat);
        let settled = self.commit == last.index && self.disk.persisted() == last.index;
        // In voting groups, a compare-and-swap in flight only copies the configuration to the metadata store, so the
        // hand-over need not wait for it. It waits for the outcome of a change to `sync`.
        let settled = settled && (self.changes.is_settled() || self.is_voting());
        let settled = settled && !self.hard.configuration.leaving_votes;
        let Some(primary) = &mut self.primary else { return };
        let Some(hand_over) = &mut primary.hand_over else {
            return;
        };
        let Some(given_up_at) = hand_over.given_up_at else {
            let complete = primary.peers.get(&hand_over.to).is_some_and(|p| p.persisted == last.index);
            if settled && complete && primary.acknowledged >= last.index {
                hand_over.given_up_at = Some(now.mono);
                primary.release_promises(now.mono);
                primary.round_open = false;
                self.tend_hand_over(now, effects);
            } else if now.mono.since(hand_over.since) > grace {
                primary.hand_over = None;
            }
            return;
        };
        if now.mono.since(given_up_at) > grace {
            primary.hand_over = None;
            primary.peers.values_mut().for_each(|p| p.reset_timers(now.mono));
            primary.ask_again(now.mono);
            self.send_heartbeats(now, effects);
            return;
        }
        if now.mono >= hand_over.next_word {
            hand_over.next_word = now.mono + heartbeat;
            let to = hand_over.to;
            self.envelope(now).send(to, Body::TakeOver { last, given_up_at }, effects);
        }
    }
}

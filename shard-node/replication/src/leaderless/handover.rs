//! Keeps the last writes of a replica that leaves its group. The module `quorums` states the rules.
//!
//! A member that placement asks to leave waits until the others have its writes. The remaining replicas keep repairing
//! from a removed one, until they have its writes or `hand_over_within` passes without progress.
//!
//! Both sides compare *clocks*, the sets of writes that the replicas report to each other. A report is *covered* once
//! this replica has all its writes.

use super::clock::Clock;
use super::contract::Effect;
use super::replica::Replica;
use super::step::Step;
use fulcrum_types::{Member, Mono, NodeId};

/// Progress of both sides of a removal.
#[derive(Debug)]
pub(super) struct Handover {
    /// When the last replica was removed, when a removed one last supplied writes, or when this core started.
    waiting_since: Mono,
    /// The clock after the last write that this replica has acknowledged, if it is leaving.
    final_clock: Option<Clock>,
}

impl Handover {
    pub fn new(now: Mono) -> Self {
        Self { waiting_since: now, final_clock: None }
    }

    /// Follows a new configuration, which no longer contains the peers `removed`.
    pub fn on_configuration(&mut self, now: Mono, removed: &[NodeId]) {
        self.final_clock = None;
        if !removed.is_empty() {
            self.extend_wait(now);
        }
    }

    /// Gives the removed replicas another `hand_over_within`.
    pub fn extend_wait(&mut self, now: Mono) {
        self.waiting_since = now;
    }

    /// Advances this replica's own departure, and its wait for the writes of removed replicas.
    pub fn tick(&mut self, replica: &mut Replica, step: &mut Step<'_>) {
        if replica.is_leaving() {
            self.leave(replica, step);
        }

        // The replica keeps track of the removed replicas at least until all members know about the removal.
        if replica.state.removals.are_confirmed() && !replica.state.departed.is_empty() {
            self.release_departed(replica, step.now.mono);
        }
    }

    /// Leaves the in-sync set once the members that stay have all writes that this replica may have acknowledged.
    fn leave(&mut self, replica: &Replica, step: &mut Step<'_>) {
        // The clock must first list all writes that the objects contain.
        if self.final_clock.is_none() && replica.state.has_unlisted {
            return;
        }
        let final_clock = self.final_clock.get_or_insert_with(|| replica.state.clock.clone());

        // Each member that stays must have reported these writes, under the data id that the configuration lists.
        let membership = replica.membership();
        let has_final_writes = |member: &Member| {
            let report = replica.peers.latest_report(member.node);
            report.is_some_and(|report| report.responder.data == member.data && report.clock.includes(final_clock))
        };
        let staying =
            Vec::from_iter(membership.in_sync.iter().filter(|member| membership.replicas.contains(&member.node)));
        let may_leave = !staying.is_empty() && staying.into_iter().all(has_final_writes);

        // The in-sync set can list this node under the id of data that it has lost. The replica then cannot hand that
        // data over or be admitted again, and the others may be waiting for it to leave.
        let has_lost_data = !replica.is_member();
        if may_leave || has_lost_data {
            step.effects.push(Effect::Leave(membership.version));
        }
    }

    /// Forgets each removed replica once this replica has its writes, or has waited long enough.
    fn release_departed(&self, replica: &mut Replica, now: Mono) {
        let version = replica.membership().version;
        let is_late = now.since(self.waiting_since) >= replica.options.hand_over_within;
        for node in replica.state.departed.clone() {
            // A removed replica accepts no writes once it knows a configuration without itself.
            let report = replica.peers.covered_report(node);
            if is_late || report.is_some_and(|report| report.responder.version >= version) {
                replica.peers.remove(node);
                replica.state.forget_departed(node);
            }
        }
    }
}

/// Whether this replica was removed, and all members have its writes. They must also have stopped waiting for it,
/// because a deleted replica can neither report its writes nor that it knows about its removal.
pub(super) fn has_handed_over(replica: &Replica) -> bool {
    let needs_nothing = |member: &Member| {
        replica.peers.latest_report(member.node).is_some_and(|report| {
            let is_current = report.responder.version >= replica.membership().version;
            is_current && !report.awaits_recipient && report.clock.includes(&replica.state.clock)
        })
    };
    let members = &replica.membership().in_sync;
    replica.is_removed() && !members.is_empty() && members.iter().all(needs_nothing)
}

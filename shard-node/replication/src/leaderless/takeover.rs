//! Decides when a replica has taken over enough data to become a member, and then to become ready.
//!
//! 1. The replica gets the writes of enough members, and asks for its *admission* to the in-sync set.
//! 2. It gets their writes again, from members that know about the admission. This includes the writes that were
//!    acknowledged in between.
//! 3. It is *ready*: it serves requests and counts for quorums.
//!
//! Repair does the copying. This module only reads its result. A peer's report of its writes is *covered* once this
//! replica has all of them. The *founders* of a new group have nothing to copy. If all members have lost their data,
//! the admission begins a new [`timeline`]. The module `quorums` states the rules.

use super::membership::Membership;
use super::replica::Replica;
use super::step::Step;
use super::timeline;
use fulcrum_types::{ConfigVersion, Mono, NodeId};

/// Progress of a replica towards being ready.
#[derive(Debug)]
pub(super) struct Takeover {
    /// The replicas of the group when it had no members. The group had acknowledged no write then, so this replica can
    /// have lost none.
    founders: Option<Vec<NodeId>>,
    /// Reports count for the takeover if their probes were sent from this time on.
    since: Mono,
    /// The first configuration in which the replica saw itself as a member since then.
    admitted_in: Option<ConfigVersion>,
    /// When the replica last asked for its admission.
    admission_asked_at: Option<Mono>,
}

impl Takeover {
    pub fn new(now: Mono) -> Self {
        Self { founders: None, since: now, admitted_in: None, admission_asked_at: None }
    }

    /// Starts over, so that earlier reports no longer count.
    pub fn restart(&mut self, now: Mono) {
        self.since = now;
        self.founders = None;
        self.admitted_in = None;
    }

    /// Records the configuration of a new group, which has nothing to take over.
    pub fn record_founders(&mut self, membership: &Membership) {
        self.founders = Some(membership.replicas.clone());
    }

    pub fn forget_founders(&mut self) {
        self.founders = None;
    }

    /// Records the configuration that has admitted the replica. From then on, only reports that know it count.
    pub fn track_admission(&mut self, replica: &Replica) {
        if replica.is_member() {
            self.admitted_in.get_or_insert(replica.membership().version);
        } else {
            self.admitted_in = None;
        }
    }

    /// Whether the replica has the writes of all other members, or of enough ready ones.
    pub fn has_enough_data(&self, replica: &Replica) -> bool {
        let membership = replica.membership();
        let is_founder = self.founders.as_ref() == Some(&membership.replicas);
        if is_founder {
            return true;
        }

        // In a new timeline, all members must have stored their admissions before the first one is ready.
        let version = self.admitted_in.unwrap_or(ConfigVersion::ZERO);
        let awaits_admissions = version > ConfigVersion::ZERO && !replica.state.timelines.is_active();

        // Count the members whose writes this replica has. A report must be recent, and must know of the admission.
        let mut covers_all = !replica.state.lacks_cleared_writes();
        let mut ready_members = 0;
        for member in membership.members_except(replica.options.node) {
            match replica.peers.covered_report(member.node) {
                Some(report) if report.probe.sent >= self.since && report.responder.version >= version => {
                    if awaits_admissions && !membership.is_member(member.node, report.responder.data) {
                        covers_all = false;
                    }
                    covers_all &= replica.state.clock.includes(&report.cleared);
                    if membership.counts_for_reads(member.node, report.responder) {
                        ready_members += 1;
                    }
                }
                _ => covers_all = false,
            }
        }
        covers_all || ready_members >= replica.quorums().takeover()
    }

    /// Concludes a complete takeover. A member becomes ready, and any other replica asks for its admission.
    pub fn become_ready_or_ask(&mut self, replica: &mut Replica, step: &mut Step<'_>) {
        // In a timeline that is not active yet, a member must first have its admission on disk.
        let is_durable = replica.state.is_membership_durable();
        if replica.is_member() {
            if is_durable || replica.state.timelines.is_active() {
                replica.state.become_ready();
            }
            return;
        }

        // Ask at most once per `retry_after`.
        let now = step.now.mono;
        let is_due = self.admission_asked_at.is_none_or(|at| now.since(at) >= replica.options.retry_after);
        if is_due && is_durable {
            self.admission_asked_at = Some(now);
            step.effects.extend(timeline::admission(replica));
        }
    }
}

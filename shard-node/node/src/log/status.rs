//! Caches the replication core's status for the service, and reports changes of that status as [`Observation`]s.
//!
//! After a step that can change the role, the service calls [`ReplicatedLog::refresh`], reacts to a new role, and then
//! calls [`ReplicatedLog::report_progress`].

use super::{NodeIo, ReplicatedLog};
use crate::event::Observation;
use fulcrum_replication::{Idle, Status};
use fulcrum_types::{ConfigVersion, Epoch, Mode, ModeChange, Mono, NodeId, Now, ReplicatedTime, Role};

/// The part of the core's status that requests need, as of the last [`ReplicatedLog::refresh`]. Computing the full
/// status for each request would be too expensive.
#[derive(Clone, Debug)]
pub(crate) struct CoreStatus {
    pub(crate) role: Role,
    pub(crate) epoch: Epoch,
    pub(crate) version: ConfigVersion,
    /// When this replica learned of that version.
    pub(crate) reconfigured_at: Mono,
    pub(crate) mode: Mode,
    /// Number of the last mode change that this replica knows, or 0.
    pub(crate) mode_change: u64,
    /// The primary, if this replica knows it.
    pub(crate) primary: Option<NodeId>,
    /// The primary has committed the entries that it inherited.
    pub(crate) ready: bool,
    /// No member with the group's data is left. An operator must force a start.
    pub(crate) needs_forced_start: bool,
    /// In `raft` and `paxos`: the unresponsive voters, if this replica cannot reach a majority. Otherwise empty.
    pub(crate) missing_voters: Vec<NodeId>,
    /// The members without which the group elects no primary, once that wait is longer than a normal start.
    pub(crate) awaited_members: Vec<NodeId>,
    pub(crate) in_sync: Vec<NodeId>,
    /// See [`Status::suspended`].
    pub(crate) suspended: Vec<NodeId>,
    waits_after_restart: bool,
    /// The core has changed its hard state since this status was read.
    pub(super) is_outdated: bool,
}

impl CoreStatus {
    /// Extracts the fields from `status`. Falls back to `mode` if the group's configuration specifies no mode.
    pub(super) fn of(status: &Status, mode: Mode) -> Self {
        Self {
            role: status.role,
            epoch: status.epoch,
            version: status.version,
            reconfigured_at: Mono::default(),
            mode: status.configuration.mode(mode),
            mode_change: ModeChange::number_of(status.configuration.mode_change),
            primary: status.primary,
            ready: status.ready,
            needs_forced_start: status.needs_forced_start,
            missing_voters: Vec::new(),
            awaited_members: Vec::new(),
            waits_after_restart: !status.waits_for.is_empty(),
            in_sync: status.configuration.in_sync.iter().map(|member| member.node).collect(),
            suspended: status.suspended.clone(),
            is_outdated: false,
        }
    }

    /// If this replica cannot reach a majority, returns the number of voters that answer and the number needed for a
    /// majority. Otherwise returns `None`.
    pub(crate) fn lost_majority(&self) -> Option<(u32, u32)> {
        if self.missing_voters.is_empty() {
            return None;
        }
        let voters = self.in_sync.len() as u32;
        let answering = voters - self.missing_voters.len() as u32;
        Some((answering, voters / 2 + 1))
    }
}

impl ReplicatedLog {
    /// The status as of the last [`ReplicatedLog::refresh`].
    pub(crate) fn last_status(&self) -> &CoreStatus {
        &self.last_status
    }

    /// Whether this replica was primary at the last [`ReplicatedLog::refresh`].
    pub(crate) fn is_primary(&self) -> bool {
        self.last_status.role == Role::Primary
    }

    /// The core's full status now.
    pub(crate) fn status(&self, now: Now) -> Status {
        self.core.status(now)
    }

    /// The group's replicated time now. None until this replica has led the group or heard from its primary.
    pub(crate) fn replicated_time(&self, now: Mono) -> Option<ReplicatedTime> {
        self.core.replicated_time(now)
    }

    /// Describes the core if it needs only heartbeats, and no input or disk write is pending.
    pub(crate) fn idle(&self, now: Now) -> Option<Idle> {
        let is_done = self.inputs.is_empty() && self.pending.is_empty();
        if is_done { self.core.idle(now) } else { None }
    }

    /// When the log needs its next tick, unless another input arrives.
    pub(crate) fn next_tick(&self, now: Mono) -> Mono {
        let has_timers = !self.inputs.is_empty() || self.has_transfer() || self.has_leftovers() || self.is_halted();
        if has_timers { now } else { self.core.next_tick(now) }
    }

    /// Whether the log waits for the disk, or has committed entries or transfers to continue.
    pub(crate) fn has_pending_work(&self) -> bool {
        !self.pending.is_empty() || self.has_committed() || self.has_transfer()
    }

    /// Whether [`ReplicatedLog::clear_leftovers`] has work, or will have if a transfer is abandoned.
    pub(crate) fn has_leftovers(&self) -> bool {
        self.store.has_leftovers()
    }

    /// Whether this replica leads the epoch now, with a valid lease.
    pub(crate) fn leads_under_lease(&self, epoch: Epoch, now: Now) -> bool {
        let status = self.core.status(now);
        status.role == Role::Primary && status.epoch == epoch && status.ready && status.lease_left.is_some()
    }

    /// Whether the group has served since this replica started, with its data on another node.
    pub(crate) fn is_served_with_peers(&self) -> bool {
        let leads_peers = self.last_status.ready && self.last_status.in_sync.len() > 1;
        self.has_heard_serving_primary || leads_peers
    }

    /// Whether the cached status must be refreshed because the core's latest steps may have changed the role. During a
    /// failover, any step can change the role.
    pub(crate) fn needs_refresh(&self, io: &NodeIo) -> bool {
        let status = &self.last_status;
        let leads = self.is_primary() && status.ready;
        // Refresh after every step while no primary is known or this replica is taking over. Any message can reveal the
        // primary, and in `raft` and `paxos` a vote or a completed disk write can end an election.
        let takes_over = status.primary.is_none_or(|primary| primary == io.node) && !leads;
        status.is_outdated || takes_over
    }

    /// The primary to redirect requests to, if it is known and is not this replica.
    pub(crate) fn hint(&self, io: &NodeIo) -> Option<NodeId> {
        self.last_status.primary.filter(|primary| *primary != io.node)
    }

    /// Reads the core's status again and reports a change of role or epoch. Returns the previous status, which
    /// [`ReplicatedLog::report_progress`] needs.
    pub(crate) fn refresh(&mut self, io: &mut NodeIo, now: Now) -> CoreStatus {
        let status = self.core.status(now);
        let is_reconfigured = status.version != self.last_status.version;
        let new = CoreStatus {
            reconfigured_at: if is_reconfigured { now.mono } else { self.last_status.reconfigured_at },
            missing_voters: self.missing_voters(io.node, &status, now.mono),
            awaited_members: self.awaited_members(io.node, &status, now.mono),
            ..CoreStatus::of(&status, self.last_status.mode)
        };
        let old = std::mem::replace(&mut self.last_status, new);

        // Report only the changes.
        let new = &self.last_status;
        if (old.role, old.epoch) != (new.role, new.epoch) {
            io.observe(Observation::RoleChanged { group: self.id, was: old.role, role: new.role, epoch: new.epoch });
        }
        if new.waits_after_restart && !old.waits_after_restart {
            io.observe(Observation::WaitsAfterRestart { group: self.id, members: status.waits_for });
        }
        if old.missing_voters.is_empty() != new.missing_voters.is_empty() {
            io.observe(Observation::MajorityChanged { group: self.id, missing: new.missing_voters.clone() });
        }
        old
    }

    /// The voters that do not answer, if they leave a `raft` or `paxos` group without a primary and a majority.
    fn missing_voters(&self, own: NodeId, status: &Status, now: Mono) -> Vec<NodeId> {
        let has_primary = status.role == Role::Primary || self.failover.hears_primary(now, self.contacts.timeout());
        if self.last_status.mode.is_voting() && !has_primary {
            self.contacts.missing(own, status, now)
        } else {
            Vec::new()
        }
    }

    /// A restarted member waits to compare logs. A learner waits if the whole in-sync set is silent.
    fn awaited_members(&self, own: NodeId, status: &Status, now: Mono) -> Vec<NodeId> {
        if status.role != Role::Learner {
            return status.waits_for.clone();
        }

        let configuration = &status.configuration;
        let hears_member = status.reported.iter().any(|peer| configuration.has_member(peer.member));
        if hears_member || self.failover.hears_primary(now, 2 * self.contacts.timeout()) {
            return Vec::new();
        }
        let is_silent = |node: &NodeId| *node != own && status.reported.iter().all(|peer| peer.member.node != *node);
        configuration.in_sync.iter().map(|member| member.node).filter(is_silent).collect()
    }

    /// Reports changes of the in-sync set and the end of a failover, by comparing the status with `old`.
    pub(crate) fn report_progress(&mut self, io: &mut NodeIo, now: Now, old: &CoreStatus) {
        let group = self.id;
        let new = &self.last_status;

        // Only the primary reports changes of the in-sync set, so that each appears once.
        if new.role == Role::Primary {
            for node in old.in_sync.iter().filter(|node| !new.in_sync.contains(node)) {
                io.observe(Observation::Evicted { group, node: *node });
            }
            for node in new.in_sync.iter().filter(|node| !old.in_sync.contains(node)) {
                io.observe(Observation::Admitted { group, node: *node });
            }
        }

        if let Some(phases) = self.failover.update(new, now.mono) {
            io.observe(Observation::TookOver { group, epoch: new.epoch, from: self.failover.take_followed(), phases });
        }
    }

    /// Reports the durations of the failover phases, if this is the first acknowledged write after the failover.
    pub(crate) fn report_first_acknowledgement(&mut self, io: &mut NodeIo, now: Mono) {
        if let Some((epoch, phases)) = self.failover.note_acknowledgement(now) {
            io.observe(Observation::FirstAcknowledgement { group: self.id, epoch, phases });
        }
    }
}

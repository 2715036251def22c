//! The replica. It passes each input to its current role, and changes the role when an epoch begins or ends.

mod epochs;
mod messages;
mod quiescence;
mod reads;
mod stalled_primary;
mod transfers;
mod voting;

use super::backup::Backup;
use super::local::LocalState;
use super::primary::{Primary, reject_proposals};
use crate::contract::{BrokenInvariant, Effect, Idle, Input, Options, ProposalError, Replica, RestoredState, Status};
use fulcrum_types::{Index, Mono, NodeId, Now, ReplicatedTime, Role, WriteId};
use stalled_primary::StalledPrimary;
use std::time::Duration;

/// One replica of one group in the modes `sync`, `async`, `raft` and `paxos`.
#[derive(Clone, Debug)]
pub struct OrderedReplica {
    local: LocalState,
    /// State of the primary role. Set while this replica orders the entries of its epoch.
    primary: Option<Primary>,
    /// State as a backup, including its promises. The promises stay valid when the role changes.
    backup: Backup,
    /// The primary against which this replica has last campaigned, if it was silent with an open connection.
    stalled_primary: Option<StalledPrimary>,
}

impl OrderedReplica {
    /// Creates a replica from what is on disk. It does not know the promises of earlier incarnations, so it may have to
    /// wait before it campaigns (rule "lasting promises").
    #[must_use]
    pub fn new(options: Options, restored: RestoredState, now: Now) -> Self {
        debug_assert_eq!(options.validate(), Ok(()));
        let local = LocalState::restore(options, restored, now);
        let backup = Backup::after_start(&local, now.mono);
        Self { local, primary: None, backup, stalled_primary: None }
    }

    /// Handles an input. An arm that names a role applies only in that role.
    fn dispatch(&mut self, now: Now, input: Input, effects: &mut Vec<Effect>) {
        let local = &mut self.local;
        match (input, &mut self.primary) {
            // Time and peers.
            (Input::Tick { disk_healthy }, _) => self.on_tick(now, disk_healthy, effects),
            (Input::Receive { from, message }, _) => self.receive(now, from, message, effects),
            (Input::Resume { contacts }, _) => self.on_resume(now, &contacts),
            (Input::Disconnected { node }, Some(primary)) => primary.on_disconnected(local, now, node, effects),
            (Input::Disconnected { node }, None) => self.on_backup_disconnected(now, node, effects),

            // Clients.
            (Input::Propose { commands }, Some(primary)) => primary.on_propose(local, now, commands, effects),
            (Input::Propose { commands }, None) => reject_proposals(&commands, &ProposalError::NotPrimary, effects),
            (Input::Read { id, wanted }, _) => self.on_read(now, id, wanted, effects),
            (Input::ExpiryTick { due }, Some(primary)) => primary.on_expiry_tick(local, now, due, effects),

            // The disk and the state machine.
            (Input::Persisted { through }, _) => self.on_writes_durable(now, through, effects),
            (Input::Applied { through }, _) => self.on_applied(now.mono, through, effects),
            (Input::Retain { bytes, catch_up_bytes }, _) => {
                local.set_retention(bytes, catch_up_bytes);
                self.compact(now.mono, effects);
            }
            (Input::Evict, _) => self.on_evict(now.mono, effects),
            (Input::Entries { to, entries }, Some(primary)) => {
                primary.replicator().on_entries(local, now, to, entries, effects)
            }
            (Input::SnapshotPart { to, transfer, chunk }, _) => {
                self.on_snapshot_part(now, to, transfer, chunk, effects)
            }
            (Input::Rooms(rooms), _) => local.rooms = rooms,
            (Input::Stall { length, replicas }, _) => local.allow_for_stalls(length, replicas),
            (Input::Probations(probations), _) => local.probations = probations,
            (Input::SnapshotRequested { by }, Some(primary)) => {
                primary.peers.offer_snapshot(local, now.mono, by, effects)
            }
            (Input::MakeRoom { from, offer }, None) => self.backup.make_room(local, from, &offer, effects),
            (Input::AbandonSnapshot, _) => self.backup.abandon_snapshot(),
            (Input::DiskChecked { reverted }, _) => self.on_disk_checked(reverted, effects),
            (Input::StateDamaged, _) => local.health.is_state_damaged = true,
            (Input::Repair { to }, Some(primary)) => primary.peers.begin_repair(local, now.mono, to, effects),

            // The metadata store.
            (Input::Configuration { configuration }, _) => self.on_store_response(now, configuration, effects),
            (Input::CasOutcome { attempt, outcome }, _) => self.on_cas_outcome(now, attempt, outcome, effects),
            (Input::LeaseGone { node }, _) => self.backup.campaigner().note_gone(local, node),

            // Operators.
            (Input::Alter { min_in_sync, mode_change, wait_after_restart }, _) => {
                local.alter(min_in_sync, mode_change, wait_after_restart);
            }
            (Input::Leave, _) => self.on_leave(now, effects),
            (Input::HandOver { to }, Some(primary)) => primary.begin_hand_over(local, now, to, effects),
            (Input::ForcePromotion { checked }, _) if checked == local.configuration().version => {
                self.on_force_promotion(now.mono, effects);
            }

            // The role or the configuration has changed since the runner decided on these inputs.
            (Input::ExpiryTick { .. } | Input::Entries { .. } | Input::HandOver { .. }, None) => {}
            (Input::ForcePromotion { .. } | Input::MakeRoom { .. }, _) => {}
            (Input::Repair { .. } | Input::SnapshotRequested { .. }, None) => {}
        }
    }

    /// Drives the timers of the current role. A primary without a majority steps down.
    fn on_tick(&mut self, now: Now, disk_healthy: bool, effects: &mut Vec<Effect>) {
        self.record_lease(now.mono);
        self.local.health.is_disk_healthy = disk_healthy;
        self.local.tend_metadata(now, effects);
        self.tend_detached_transfers(now, effects);

        let Some(primary) = &mut self.primary else { return self.tick_backup(now, effects) };
        primary.tend_time(&mut self.local, now);
        if primary.has_lost_majority(&self.local, now.mono) {
            self.give_up_epoch(now, effects);
        } else {
            primary.tick(&mut self.local, now, effects);
        }
    }

    /// Takes the next step towards leading, or reports that the group has no primary.
    fn tick_backup(&mut self, now: Now, effects: &mut Vec<Effect>) {
        self.backup.end_abandoned_incoming(now.mono);
        self.local.claim_placeholder(now, effects);
        self.try_to_lead(now, effects);
        self.campaign(now, effects);

        if !self.is_primary() {
            self.backup.campaigner().repeat_refused_pre_vote(&self.local, now, effects);
            self.backup.campaigner().report_without_primary(&mut self.local, now, effects);
        }
    }

    fn on_backup_disconnected(&mut self, now: Now, node: NodeId, effects: &mut Vec<Effect>) {
        let local = &mut self.local;
        self.backup.on_disconnected(now.mono, node);

        // A campaign needs a response of the store. It can arrive while the promise to the primary runs out.
        if self.backup.leader() == Some(node) && !local.is_voting() && !local.metadata.hears_store(now.mono) {
            local.metadata.read_configuration(now, effects);
        }
    }

    fn on_writes_durable(&mut self, now: Now, through: WriteId, effects: &mut Vec<Effect>) {
        self.local.complete_writes(through);
        if let Some(primary) = &mut self.primary {
            return primary.on_persisted(&mut self.local, now, effects);
        }
        self.backup.on_persisted(&mut self.local, now, effects);

        // A candidate may have waited for its own vote, or for its claim of the epoch.
        self.count_votes(now, effects);
        self.try_to_lead(now, effects);
    }

    fn on_applied(&mut self, now: Mono, through: Index, effects: &mut Vec<Effect>) {
        // The report can be older than a replacement of the state.
        if through > self.local.commit() || through <= self.local.applied() {
            return;
        }

        self.local.raise_applied(now, through);
        self.backup.staleness.note_applied(through);
        self.compact(now, effects);
    }

    /// Prepares for the stop of the node. A primary hands over, and a backup tells its primary at once.
    fn on_leave(&mut self, now: Now, effects: &mut Vec<Effect>) {
        self.local.health.is_leaving = true;
        match &mut self.primary {
            Some(primary) => primary.begin_hand_over(&mut self.local, now, None, effects),
            None => self.backup.acknowledge(&self.local, now, effects),
        }
    }

    /// Removes applied entries that no peer needs.
    fn compact(&mut self, now: Mono, effects: &mut Vec<Effect>) {
        if self.local.has_surplus_entries() {
            let unneeded = self.last_unneeded(now);
            self.local.shorten_log(unneeded, unneeded, effects);
        }
    }

    /// Evicts applied entries. Without votes, those that a member of the in-sync set lacks stay in memory, because a
    /// loss certificate may have to list them.
    fn on_evict(&mut self, now: Mono, effects: &mut Vec<Effect>) {
        let evictable = match &self.primary {
            Some(primary) => primary.peers.last_evictable(&self.local, now),
            None => self.backup.last_evictable(&self.local),
        };
        self.local.shorten_log(evictable, self.last_unneeded(now), effects);
    }

    /// Highest index that no peer needs.
    fn last_unneeded(&self, now: Mono) -> Index {
        match &self.primary {
            Some(primary) => primary.peers.last_unneeded(&self.local, now),
            None => self.backup.last_unneeded(&self.local),
        }
    }

    fn is_primary(&self) -> bool {
        self.primary.is_some()
    }

    /// The node to which clients should send their writes, if known.
    fn known_primary(&self) -> Option<NodeId> {
        if !self.local.has_current_configuration() {
            return self.backup.leader();
        }

        // In `raft` and `paxos`, a primary steps down without a new configuration.
        let has_stepped_down = self.local.is_voting() && self.local.is_elected() && !self.is_primary();
        if has_stepped_down { None } else { self.local.configuration().primary }
    }

    /// The status without the parts that only one role knows.
    fn common_status(&self, now: Mono) -> Status {
        let local = &self.local;
        let trusts_primary = now < self.backup.promises.trusts_until();

        Status {
            role: if local.is_member() { Role::Backup } else { Role::Learner },
            epoch: local.epoch(),
            version: local.configuration().version,
            configuration: local.configuration().clone(),
            primary: self.known_primary(),
            ready: false,
            lease_left: None,
            last: local.log().last(),
            persisted: local.disk().persisted(),
            commit: local.commit(),
            applied: local.applied(),
            compacted: local.log().compacted(),
            staleness: None,
            needs_forced_start: false,
            waits_for: if trusts_primary {
                Vec::new()
            } else {
                local.verification().waits_for(now, local.log().last())
            },
            missing_members: Vec::new(),
            suspended: Vec::new(),
            peers: Vec::new(),
            reported: Vec::new(),
        }
    }
}

impl Replica for OrderedReplica {
    fn step(&mut self, now: Now, input: Input, effects: &mut Vec<Effect>) {
        self.local.begin_once(effects);
        self.dispatch(now, input, effects);

        self.local.assert_invariants();
        if let Some(primary) = &self.primary {
            primary.assert_invariants(&self.local);
        }
    }

    fn status(&self, now: Now) -> Status {
        let local = &self.local;
        let mut status = self.common_status(now.mono);

        // Add what only the current role knows. The peers' reports matter only while there is no primary.
        if let Some(primary) = &self.primary {
            status.role = Role::Primary;
            status.ready = primary.is_ready();
            status.lease_left = primary.lease().lease_until(local, now.mono).map(|until| until.since(now.mono));
            status.missing_members = primary.peers.missing_members(local, now.mono);
            status.suspended = primary.peers.suspended(local);
            status.peers = primary.peers.status(local, now.mono);
            if primary.lease().serving_lease(local, now.mono).is_some() {
                status.staleness = Some(Duration::ZERO);
            }
        } else {
            // The proof of a former primary must not look like contact with a primary.
            status.staleness = self.backup.leader().and(self.backup.staleness.bound(now.mono, local.options()));
            status.needs_forced_start = self.backup.reports().needs_forced_start(local, now.mono);

            // A waiting candidate postpones its election again and again. A forced start still needs the reports.
            let promises = &self.backup.promises;
            if now.mono >= promises.election_timeout().min(promises.suspects_from()) {
                status.reported = self.backup.reports().recent(now.mono, local.options());
            }
        }
        status
    }

    fn replicated_time(&self, now: Mono) -> Option<ReplicatedTime> {
        self.local.current_time(now)
    }

    fn log_bytes(&self) -> usize {
        self.local.log().bytes()
    }

    fn unconfirmed_bytes(&self, peer: NodeId) -> usize {
        self.bytes_in_transfer(peer)
    }

    fn is_receiving_snapshot(&self) -> bool {
        self.backup.is_receiving_snapshot()
    }

    fn next_tick(&self, now: Mono) -> Mono {
        let local = &self.local;
        let is_settled = local.has_current_configuration() && local.metadata.changes().is_settled();
        let may_compact = local.has_surplus_entries() && self.last_unneeded(now) > local.log().stored_after();
        let has_work = may_compact || local.health.is_leaving || !local.transfers.detached().is_empty();
        if has_work || !is_settled || !local.is_healthy(now) {
            return now;
        }
        match &self.primary {
            Some(primary) => primary.next_tick(local, now),
            None => self.backup.next_tick(local, now),
        }
    }

    fn idle(&self, now: Now) -> Option<Idle> {
        self.as_idle(now)
    }

    fn check_invariants(&self) -> Result<(), BrokenInvariant> {
        self.local.check_invariants()?;
        self.backup.check_invariants(&self.local)?;
        if let Some(primary) = &self.primary {
            primary.check_invariants(&self.local)?;
        }
        Ok(())
    }
}

//! What the service reports about its replica.

use super::KeyValueService;
use super::state_machine::StateMachine;
use crate::event::RequestId;
use crate::group_status::{GroupStatus, ReplicaView, TransactionsStatus};
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_replication::{Idle, Status};
use fulcrum_types::{DataId, LogPosition, Mono, NodeId, Now, ReplicatedTime, Role, VersionVector};
use std::sync::Arc;
use std::time::Duration;

/// A backup is ready only if it has heard from its primary within this many grace periods. A limit of one period would
/// make readiness flap under load.
const SILENT_GRACE_PERIODS: u32 = 2;

impl KeyValueService {
    pub(crate) fn status(&self, now: Now) -> GroupStatus {
        let mut core = self.replica.log.status(now);
        if self.replica.log.is_halted() {
            // The core knows only the log. The replica serves no request.
            core.ready = false;
            core.staleness = None;
        }

        GroupStatus {
            group: self.replica.id,
            keyspace: self.replica.keyspace().id,
            name: self.replica.keyspace().name.clone(),
            mode: self.replica.log.last_status().mode,
            min_in_sync: self.replica.keyspace().options.min_in_sync,
            missing_voters: self.replica.log.last_status().missing_voters.clone(),
            core,
            size: self.replica.machine.applied().size,
            traffic: self.hot_slots.traffic(now.mono),
            transactions: TransactionsStatus {
                in_doubt: self.transactions.in_doubt.len(),
                oldest: self.transactions.in_doubt.oldest_age(now.mono),
                unresolved: self.transactions.unresolved.len(),
                locked_keys: self.replica.transactions().locked_keys(),
                waiting: self.transactions.lock_queue.len(),
            },
            cluster_version: Some(self.replica.machine.cluster_version()),
            leaderless: None,
        }
    }

    pub(crate) fn view(&self, now: Now) -> ReplicaView {
        ReplicaView {
            status: self.status(now),
            epoch_starts: self.replica.log.history().starts().to_vec(),
            actor: DataId::ZERO,
            clock: VersionVector::new(),
            values: Vec::new(),
        }
    }

    /// The time by which the group expires ids now, if known.
    pub(crate) fn id_time(&self, now: Mono) -> Option<ReplicatedTime> {
        self.replica.log.replicated_time(now).map(|time| self.replica.machine.moves().id_time(time))
    }

    /// Describes the replica if its log needs only heartbeats.
    pub(crate) fn idle(&self, now: Now) -> Option<Idle> {
        self.replica.log.idle(now)
    }

    /// Whether the service needs ticks or iterations of the event loop. A primary also needs them if a record expires
    /// within `expiry_within`.
    pub(crate) fn has_tasks(&self, now: Mono, expiry_within: Duration) -> bool {
        // A value that is due soon needs an entry, which only an active primary proposes.
        if self.replica.log.is_primary()
            && let Some(due) = self.replica.machine.next_due()
        {
            let time = self.replica.log.replicated_time(now).unwrap_or(due);
            if Duration::from_millis(due.0.saturating_sub(time.0)) <= expiry_within {
                return true;
            }
        }

        let has_requests = !self.writes.is_empty() || !self.reads.is_empty() || self.watches.len() > 0;
        has_requests || !self.transactions.is_empty() || self.cuts.len() > 0 || self.replica.log.has_leftovers()
    }

    /// Checks that the replica is ready: it serves as primary, or it is an in-sync backup. Otherwise the error gives
    /// the reason.
    pub(crate) fn readiness(&self, node: NodeId, now: Now) -> Result<(), String> {
        // These conditions need a repair, an operator or another member, in any role.
        let id = self.replica.id;
        if self.replica.log.awaits_repair() {
            return Err(format!("{id}: the replica on this node is damaged, and waits for an intact copy"));
        }

        let status = self.replica.log.status(now);
        if status.needs_forced_start {
            return Err(format!(
                "{id}: no replica is known to have all of the group's data; an operator must run \
                 `fulcrum failover force`"
            ));
        }
        if let Some(member) = status.waits_for.first() {
            return Err(format!("{id}: the restarted replica waits for {member}, which may hold writes that it lacks"));
        }

        // Otherwise the role decides.
        if status.role == Role::Primary {
            return if status.ready { Ok(()) } else { Err(format!("{id}: this node is taking over as primary")) };
        }
        self.backup_readiness(node, &status).map_err(|reason| format!("{id}: {reason}"))
    }

    /// A backup is ready if it is in sync, and has heard from its primary recently.
    fn backup_readiness(&self, node: NodeId, status: &Status) -> Result<(), String> {
        let heard_within = self.replica.keyspace().options.timing.grace * SILENT_GRACE_PERIODS;
        if status.staleness.is_none_or(|staleness| staleness > heard_within) {
            return Err("no contact with the primary".to_owned());
        }
        if status.configuration.is_in_sync(node) {
            Ok(())
        } else {
            Err("the replica on this node is not in sync yet".to_owned())
        }
    }

    pub(crate) fn keyspace(&self) -> &Arc<Keyspace> {
        self.replica.keyspace()
    }

    /// Applies changed options of the keyspace.
    pub(crate) fn set_keyspace(&mut self, keyspace: Arc<Keyspace>) {
        self.replica.set_keyspace(keyspace);
    }

    /// The state, as of the last entry applied.
    pub(crate) fn machine(&self) -> &StateMachine {
        &self.replica.machine
    }

    /// Changes how many bytes of hot records the replica may cache.
    pub(crate) fn resize_cache(&mut self, bytes: usize) {
        self.replica.machine.resize_cache(bytes);
    }

    /// The log position of an unanswered write or transaction step.
    pub(crate) fn ordered_at(&self, id: RequestId) -> Option<LogPosition> {
        self.writes.ordered_at(id)
    }

    /// Number of waiting watch polls.
    pub(crate) fn waiting_polls(&self) -> usize {
        self.watches.len()
    }

    /// Number of snapshots pinned for backups.
    pub(crate) fn pinned_states(&self) -> usize {
        self.cuts.len()
    }
}

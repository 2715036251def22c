//! What the service reports about its replica.

use super::KeyValueService;
use crate::context::{NodeContext, Tick};
use crate::event::RequestId;
use crate::group_status::{GroupStatus, ReplicaView, TransactionsStatus};
use crate::kv::background::must_expire_within;
use crate::kv::state_machine::StateMachine;
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_replication::contract::PeerStatus;
use fulcrum_replication::{Idle, Status};
use fulcrum_types::{DataId, LogPosition, Mode, Mono, NodeId, Now, ReplicatedTime, VersionVector};
use std::sync::Arc;
use std::time::Duration;

impl KeyValueService {
    /// The replica's part of the node's status.
    pub(crate) fn status(&self, now: Now) -> GroupStatus {
        let replica = &self.replica;
        let keyspace = replica.keyspace();
        let last_status = replica.log.last_status();
        let core = self.core_status(now);
        let grace = keyspace.options.timing.grace;
        let live_peers = core.peers.iter().filter(|peer| peer.in_sync && peer.silent_for <= grace).count();

        GroupStatus {
            group: replica.id,
            keyspace: keyspace.id,
            name: keyspace.name.clone(),
            mode: last_status.mode,
            min_in_sync: keyspace.options.min_in_sync,
            missing_voters: last_status.missing_voters.clone(),
            live_members: core.present_members().min(live_peers + 1),
            hears_primary: replica.hears_primary(&core),
            core,
            size: replica.machine.applied().size,
            largest_slot: replica.machine.largest_slot(),
            has_orphaned_keys: false,
            sealed_for: None,
            oldest_cut: self.cuts.oldest_lasting(),
            history: self.watch_demand.history_status(replica, &self.backfill, now.mono),
            traffic: self.hot_slots.traffic(now.mono),
            hot_keys: self.hot_slots.hot_keys(),
            transactions: self.transactions_status(now.mono),
            cluster_version: Some(replica.machine.cluster_version()),
            leaderless: None,
        }
    }

    /// The status of the protocol core. The core knows only the log, and not that a halted replica serves no request.
    pub(crate) fn core_status(&self, now: Now) -> Status {
        let status = self.replica.log.status(now);
        if self.replica.log.is_halted() { Status { ready: false, staleness: None, ..status } } else { status }
    }

    /// Whether this replica is a ready primary that hears enough members for a write. It needs no lease, because a
    /// group across a long distance can commit without one.
    pub(crate) fn is_writable(&self, now: Now, is_quiescent: bool) -> bool {
        if !self.replica.log.is_primary() {
            return false;
        }
        let core = self.core_status(now);
        let options = &self.replica.keyspace().options;
        let members = core.configuration.in_sync.len();
        let needed = match self.replica.log.last_status().mode {
            Mode::Sync => members,
            Mode::Raft | Mode::Paxos => members / 2 + 1,
            Mode::Async | Mode::Leaderless => 1,
        };

        // The core of a quiescent replica sees no heartbeats. A silent member would have resumed it.
        let is_heard = |peer: &&PeerStatus| is_quiescent || peer.silent_for <= options.timing.grace;
        let backups = core.peers.iter().filter(|peer| peer.in_sync && !core.suspended.contains(&peer.node));
        let present = if is_quiescent { members } else { core.present_members() };
        core.ready && present >= options.min_in_sync as usize && 1 + backups.filter(is_heard).count() >= needed
    }

    fn transactions_status(&self, now: Mono) -> TransactionsStatus {
        let transactions = &self.transactions;
        TransactionsStatus {
            in_doubt: transactions.in_doubt.len(),
            oldest: transactions.in_doubt.oldest_age(now),
            unresolved: transactions.unresolved.len(),
            locked_keys: self.replica.transactions().locked_keys(),
            waiting: transactions.lock_queue.len(),
        }
    }

    /// The status, and the history of the log. The other fields belong to `leaderless` groups.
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
        self.replica.log.replicated_time(now)
    }

    /// Describes the replica if its log needs only heartbeats.
    pub(crate) fn idle(&self, now: Now) -> Option<Idle> {
        self.replica.log.idle(now)
    }

    /// Whether the service needs ticks or iterations of the event loop. A primary also needs them if a record expires
    /// within `expiry_within`.
    pub(crate) fn has_tasks(&self, now: Mono, expiry_within: Duration) -> bool {
        let has_requests = !self.writes.is_empty() || !self.reads.is_empty() || self.watches.len() > 0;
        let has_open_work = !self.transactions.is_empty() || self.cuts.len() > 0 || self.replica.log.has_leftovers();
        has_requests
            || has_open_work
            || self.replica.is_unsettled()
            || self.sweeps.is_due(&self.replica, now)
            || must_expire_within(&self.replica, now, expiry_within)
    }

    /// When the service or its log needs the next tick, unless an event arrives.
    pub(crate) fn next_tick(&self, node: &NodeContext, now: Mono, tick: Tick) -> Mono {
        let next = self.replica.log.next_tick(now).min(self.tick_by);
        let has_timers = next <= now
            || self.retain_bytes != self.log_share(node, tick.replicas)
            || !self.transactions.is_empty()
            || self.cuts.len() > 0
            || self.writes.has_paused()
            || self.replica.is_unsettled()
            || self.sweeps.is_due(&self.replica, now)
            || must_expire_within(&self.replica, now, next.since(now));
        if has_timers { now } else { self.watches.next_overdue().map_or(next, |overdue| overdue.min(next)) }
    }

    /// Whether a later iteration or a completed batch can give the service work.
    pub(crate) fn has_pending_work(&self) -> bool {
        self.replica.log.has_pending_work()
            || !self.writes.is_empty()
            || !self.reads.is_empty()
            || !self.transactions.is_empty()
            || self.watches.is_behind(self.replica.applied().index)
    }

    // ---- accessors for the node ----

    pub(crate) fn keyspace(&self) -> &Arc<Keyspace> {
        self.replica.keyspace()
    }

    /// Applies changed options of the keyspace.
    pub(crate) fn set_keyspace(&mut self, keyspace: Arc<Keyspace>) {
        self.replica.set_keyspace(keyspace);
    }

    /// Whether the core has the longer timeouts of a starved group.
    pub(crate) fn allows_for_stalls(&self) -> bool {
        !self.stall.is_zero()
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

    /// For how much longer the group counts as watched.
    pub(crate) fn watched_for(&self, now: Mono) -> Duration {
        self.watch_demand.remaining(now)
    }

    /// The peer from which this replica is copying history.
    pub(crate) fn backfill_source(&self) -> Option<NodeId> {
        self.backfill.source()
    }

    /// Whether a peer will probably send missing history.
    pub(crate) fn expects_history(&self, now: Mono) -> bool {
        self.backfill.expects_history(&self.replica, now)
    }

    /// Number of waiting watch polls.
    pub(crate) fn waiting_polls(&self) -> usize {
        self.watches.len()
    }

    /// Number of pins for backups and snapshots.
    pub(crate) fn pinned_states(&self) -> usize {
        self.cuts.len()
    }
}

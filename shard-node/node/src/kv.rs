//! The key-value service of one replica. It runs on the replica's [`ReplicatedLog`].
//!
//! The service checks requests, proposes commands, asks for read permits, applies committed entries to the state
//! machine and answers clients.
//!
//! **Guarantees.** The service answers every request exactly once: with a response and its receipt, with an error (the
//! request was not applied), or with UNKNOWN (the request may have been applied).
//!
//! **Protocol.** The node passes events in, one at a time. Within one iteration of the event loop, reads are evaluated
//! at once and writes are queued. [`KeyValueService::end_iteration`] then releases reads and `async` writes if the
//! lease still holds, and proposes the queued commands together.
//!
//! **Transactions.** Prepared writes, locks and decisions are replicated state. The primary keeps in memory what needs
//! no replication: requests that wait for locks (`lock_queue`), reads that wait for decisions (`intent_reads`),
//! transactions without a known decision (`in_doubt`), and commits that some participants have not resolved
//! (`unresolved`).

mod admission;
mod apply;
mod calls;
mod cuts;
mod expiry_tick;
mod hot_slots;
mod in_doubt;
mod intent_reads;
mod lock_queue;
mod lock_waits;
mod moves;
mod pending_reads;
mod read_table;
mod reads;
pub mod state_machine;
mod status;
mod transaction_reads;
mod transaction_tasks;
mod transactions;
mod unresolved;
mod upgrade;
mod watches;
mod write_table;
mod writes;

pub(crate) use admission::scan_bounds;
pub(crate) use apply::open_machine;
#[cfg(test)]
pub(crate) use cuts::{SNAPSHOT_LEASE, SNAPSHOTS_MAX};
pub(crate) use hot_slots::HotSlots;

use crate::context::NodeContext;
use crate::event::RequestId;
use crate::kv::state_machine::StateMachine;
use crate::log::{LogEvent, ReplicaFault, ReplicatedLog};
use cuts::Cuts;
use expiry_tick::ExpiryTicker;
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_replication::ordered::Body;
use fulcrum_replication::{Input, Message, RETAIN_BYTES};
use fulcrum_storage::{BatchId, Fetch, Fullness};
use fulcrum_types::{
    GroupId, Level, LogPosition, Mode, ModeChange, Mono, NodeId, Now, Receipt, RequestError, SlotSet, StalenessBasis,
    TransactionId,
};
use read_table::Reads;
use std::sync::Arc;
use transaction_tasks::TransactionTasks;
use watches::Watches;
use write_table::{Acknowledged, Writes};

pub(crate) struct KeyValueService {
    id: GroupId,
    keyspace: Arc<Keyspace>,
    /// The slots that `keyspace` assigns to this group.
    mapped_slots: SlotSet,
    /// The earliest time of the next [`KeyValueService::repair_slots`].
    next_repair: Mono,
    /// The earliest time at which the primary proposes an upgrade again.
    next_upgrade: Mono,
    log: ReplicatedLog,
    machine: StateMachine,
    /// The work of the entries that were applied in this iteration of the event loop.
    apply_work: usize,
    /// Loads the records of the next entry. `None` while the replica replays its log, which nothing overtakes.
    apply_fetch: Option<Fetch>,
    writes: Writes,
    reads: Reads,
    watches: Watches,
    expiry: ExpiryTicker,
    /// Pinned snapshots that backups read.
    cuts: Cuts,
    transactions: TransactionTasks,
    hot_slots: HotSlots,
}

/// One tick of the node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tick {
    /// Whether the disk has completed a sync lately and none is overdue.
    pub(crate) disk_healthy: bool,
    /// The number of this tick.
    pub(crate) number: u64,
    /// How many replicas the node hosts.
    pub(crate) replicas: usize,
}

/// How far a request had progressed when the service removed it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Forgotten {
    /// The request did not enter the log.
    #[default]
    NotOrdered,
    /// The request was waiting for transaction `by` and did not enter the log.
    Locked { by: TransactionId },
    /// The request entered the log and may be applied.
    Ordered,
}

impl KeyValueService {
    pub(crate) fn new(keyspace: Arc<Keyspace>, log: ReplicatedLog, machine: StateMachine) -> Self {
        Self {
            id: log.id(),
            mapped_slots: keyspace.slots.set_of(log.id()),
            next_repair: Mono::default(),
            next_upgrade: Mono::default(),
            keyspace,
            log,
            machine,
            apply_work: 0,
            apply_fetch: None,
            writes: Writes::default(),
            reads: Reads::default(),
            watches: Watches::default(),
            expiry: ExpiryTicker::default(),
            cuts: Cuts::default(),
            transactions: TransactionTasks::default(),
            hot_slots: HotSlots::default(),
        }
    }

    /// Runs the first step of the replication core after the replica was opened. The core records the start on disk,
    /// and the service applies the entries that are known to be committed.
    pub(crate) fn start(&mut self, node: &mut NodeContext, now: Now) -> Result<(), ReplicaFault> {
        self.cuts.recover(&mut node.io.store, self.id, now.mono);
        self.resume_watches(node, now);
        self.control(node, now, Input::Tick { disk_healthy: true })?;
        // Reads must not see an older state than before the restart. Only a node that is starting has a log to replay.
        while self.log.has_committed() {
            self.apply_work = 0;
            self.drain(node, now)?;
        }
        self.apply_fetch = Some(Fetch::default());
        Ok(())
    }

    pub(crate) fn tick(&mut self, node: &mut NodeContext, now: Now, tick: Tick) -> Result<(), ReplicaFault> {
        let disk_healthy = tick.disk_healthy;
        if let Some(bytes) = node.settings.log_bytes {
            // Beyond half of the data, a snapshot is cheaper than the log.
            let has_room = node.io.store.fullness() == Fullness::Normal;
            let catch_up_bytes = if has_room { self.machine.applied().size.bytes as usize / 2 } else { 0 };
            self.log.input(Input::Retain { bytes: (bytes / tick.replicas.max(1)).min(RETAIN_BYTES), catch_up_bytes });
        }
        if node.io.logs.bytes > node.settings.log_bytes_max {
            self.log.input(Input::Evict);
        }
        self.control(node, now, Input::Tick { disk_healthy })?;
        self.tick_transactions(node, now);
        self.repair_slots(node, now.mono);
        self.tick_upgrade(node, now.mono);
        if expiry_tick::has_turn(tick.number, self.id, tick.replicas) {
            self.tick_expiry(node, now)?;
        }
        self.end_overdue_polls(node, now)?;
        self.cuts.expire(&mut node.io.store, now.mono);
        self.log.clear_leftovers(&mut node.io);
        Ok(())
    }

    pub(crate) fn log(&self) -> &ReplicatedLog {
        &self.log
    }

    /// Handles a message from another replica.
    pub(crate) fn receive(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        from: NodeId,
        message: Message,
    ) -> Result<(), ReplicaFault> {
        if matches!(&message.body, Body::Append { entries, .. } if !entries.is_empty()) && self.is_backlogged(node) {
            // The primary sends the entries again.
            return Ok(());
        }
        self.log.receive(now, from, message);
        self.drain(node, now)?;
        if self.log.needs_refresh(&node.io) {
            self.refresh(node, now);
        }
        Ok(())
    }

    /// Passes `input` to the core. Use it for inputs that can change this replica's role.
    pub(crate) fn control(&mut self, node: &mut NodeContext, now: Now, input: Input) -> Result<(), ReplicaFault> {
        self.log.input(input);
        self.drain(node, now)?;
        self.refresh(node, now);
        Ok(())
    }

    /// Handles the notice that storage batch `done` and all earlier batches are durable.
    pub(crate) fn batch_done(&mut self, node: &mut NodeContext, now: Now, done: BatchId) -> Result<(), ReplicaFault> {
        if !self.log.batch_done(&mut node.io, done) {
            return Ok(());
        }
        self.drain(node, now)?;
        if self.log.needs_refresh(&node.io) {
            self.refresh(node, now);
        }
        Ok(())
    }

    /// Answers the reads that were evaluated so far, if their lease still holds.
    pub(crate) fn release(&mut self, node: &mut NodeContext, now: Now) -> Result<(), ReplicaFault> {
        self.release_reads(node, now)?;
        self.transactions.pending_reads.close_lookups();
        Ok(())
    }

    /// Ends an iteration of the event loop. Returns whether work remains, so that the loop must iterate again even
    /// without new events.
    pub(crate) fn end_iteration(&mut self, node: &mut NodeContext, now: Now) -> Result<bool, ReplicaFault> {
        if self.log.has_committed() || self.log.has_due_part(&node.io) {
            self.drain(node, now)?;
        }
        self.log.end_iteration();
        self.apply_work = 0;
        self.release_reads(node, now)?;
        self.release_writes(node, now);
        self.propose(node, now)?;
        self.poll_watches(node, now)?;
        self.transactions.pending_reads.close_lookups();
        // Reads that are evaluated here are released by the next iteration, which has a later clock reading.
        self.reads.work = 0;
        self.reads.unpark();
        self.evaluate_due(node)?;
        Ok(self.reads.is_evaluated()
            || (self.log.has_committed() && !self.awaits_records())
            || self.log.has_due_part(&node.io)
            || self.has_due_read()
            || self.writes.is_queued()
            || self.watches.is_behind(self.applied().index))
    }

    /// Steps the core until it has nothing left to do, and handles the events of the log.
    fn drain(&mut self, node: &mut NodeContext, now: Now) -> Result<(), ReplicaFault> {
        loop {
            let may_apply = self.may_apply(node);
            match self.log.next_event(&mut node.io, now, may_apply)? {
                Some(event) => self.on_event(node, now, event)?,
                None => return Ok(()),
            }
        }
    }

    fn on_event(&mut self, node: &mut NodeContext, now: Now, event: LogEvent) -> Result<(), ReplicaFault> {
        match event {
            LogEvent::Ordered { id, position } => self.proposed(RequestId(id.0), position),
            LogEvent::Rejected { id, reason } => self.proposal_rejected(node, now, RequestId(id.0), &reason),
            LogEvent::Committed => self.apply(node, now)?,
            LogEvent::Acknowledged { through, by, has_waited, recheck_before } => {
                let by = in_order(by);
                self.acknowledge(node, now, through, &Acknowledged { by, has_waited, recheck_before });
            }
            LogEvent::AcknowledgedAlone { at, by } => {
                let (has_waited, by, recheck_before) = (by.len() > 1, in_order(by), None);
                self.acknowledge_alone(node, now.mono, &at, &Acknowledged { by, has_waited, recheck_before });
            }
            LogEvent::Abandoned { through, reason } => self.abandon(node, through, reason),
            LogEvent::Read { id, answer } => self.on_permit(node, RequestId(id.0), answer)?,
            LogEvent::Truncated { from } => self.lose_writes(node, from),
            LogEvent::StateReplaced { snapshot } => self.state_replaced(node, snapshot)?,
        }
        Ok(())
    }

    /// Reads the core's status again. Call it whenever the role may have changed.
    fn refresh(&mut self, node: &mut NodeContext, now: Now) {
        let before = self.log.refresh(&mut node.io, now);
        let status = self.log.last_status();
        if (status.role, status.epoch) != (before.role, before.epoch) {
            self.role_changed(node, now);
        }
        self.log.report_progress(&mut node.io, now, &before);
    }

    /// Removes a request without answering it. Use it when the client has disconnected, or when the caller sends the
    /// response itself. Returns how far the request had progressed.
    pub(crate) fn forget(&mut self, node: &mut NodeContext, now: Now, id: RequestId) -> Forgotten {
        let blocked_by =
            self.transactions.lock_queue.blocked_by(id).or_else(|| self.transactions.pending_reads.waits_for(id));
        self.reads.forget(id);
        self.transactions.pending_reads.forget(id);
        self.watches.forget(id);
        self.transactions.lock_queue.take(id);
        match (self.writes.forget(id), blocked_by) {
            (Some(true), _) => Forgotten::Ordered,
            (Some(false), _) => {
                self.will_not_be_ordered(node, now, id);
                Forgotten::NotOrdered
            }
            (None, Some(by)) => Forgotten::Locked { by },
            (None, None) => Forgotten::NotOrdered,
        }
    }

    /// Fails all requests with `error`, because this replica is stopping. Writes that are already in the log get an
    /// unknown outcome instead.
    pub(crate) fn give_up(&mut self, node: &mut NodeContext, error: &RequestError) {
        for id in self.writes.take_unordered() {
            node.reply(id, Err(error.clone()));
        }
        for id in self.writes.take_ordered() {
            node.reply(id, Err(RequestError::Unknown { reason: error.why() }));
        }
        let reads = self.reads.take_all().into_iter().chain(self.transactions.pending_reads.take_all());
        for id in reads.chain(self.watches.take_all()) {
            node.reply(id, Err(error.clone()));
        }
        self.refuse_waiters(node, error);
    }

    /// The mode that clients can rely on: the mode in the cluster map, or `async` if the group has switched to `async`
    /// and the map is outdated.
    fn mode(&self) -> Mode {
        if self.map_promises_too_much() { Mode::Async } else { self.keyspace.options.mode }
    }

    fn map_promises_too_much(&self) -> bool {
        let group = self.log.last_status();
        let map_is_old = group.mode_change > ModeChange::number_of(self.keyspace.alteration.mode_change);
        map_is_old && group.mode.may_lose_writes() && !self.keyspace.options.mode.may_lose_writes()
    }

    fn applied(&self) -> LogPosition {
        self.machine.applied().position
    }

    /// Returns the error with which a non-primary replica rejects a request that needs the primary.
    fn not_primary(&self, node: &NodeContext) -> RequestError {
        let status = self.log.last_status();
        match status.lost_majority() {
            _ if status.needs_forced_start => RequestError::NoDataLeft,
            Some((have, need)) => RequestError::NoMajority { group: self.id, have, need },
            None => RequestError::NotPrimary { hint: self.log.hint(&node.io) },
        }
    }

    /// Returns a receipt with the fields that are common to all requests on this replica. The caller sets the remaining
    /// fields.
    fn receipt(&self, node: &NodeContext, position: LogPosition, arrived: Mono, now: Mono) -> Receipt {
        let level = Level::Eventual;
        Receipt {
            mode: self.mode(),
            asked: level,
            achieved: level,
            lowered: None,
            group: self.id,
            replica: node.io.node,
            zone: node.zone(),
            role: self.log.last_status().role,
            epoch: position.epoch,
            index: position.index,
            acknowledged_by: Vec::new(),
            durable: false,
            staleness: None,
            basis: StalenessBasis::None,
            map_version: node.map_version(),
            rounds: 0,
            elapsed: now.since(arrived),
            quorum: None,
        }
    }
}

/// Sorts nodes in ascending order, as receipts list them.
fn in_order(mut nodes: Vec<NodeId>) -> Arc<[NodeId]> {
    nodes.sort_unstable();
    nodes.into()
}

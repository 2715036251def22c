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
//! **Parts.** [`LocalReplica`] holds the log and the state. Each kind of waiting work has a type with private state:
//! `Writes`, `Reads`, `Watches`, `Cuts` and the transaction tasks. The service passes requests and events between them.
//! A job that needs several of them has a type that borrows only these ([`parts`]). Only the service runs the core.

mod admission;
mod applier;
mod apply;
mod damage;
mod parts;
mod polls;
mod status;

use super::background::{ExpiryTicker, Scrub, SweepProposer, UpgradeProposer, has_turn};
use super::cuts::Cuts;
use super::hot_slots::HotSlots;
use super::replica::LocalReplica;
use super::requests::{Acknowledgement, Reads, Writes};
use super::splits::{SplitTimers, detect_late_fork};
use super::state_machine::StateMachine;
use super::transactions::{EndedCall, Inquiry, TransactionTasks};
use super::watches::{Backfill, WatchDemand, Watches};
use crate::context::{NodeContext, RequestProgress, Tick};
use crate::event::{CallId, RequestId};
use crate::log::{LogEvent, ReplicaFault, ReplicatedLog};
use crate::timers::TICK_REPLICA_WITHIN;
use applier::{Applier, has_entries_to_apply, is_backlogged};
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_replication::ordered::{Body, StateSize};
use fulcrum_replication::{Input, Message, Probations, RETAIN_BYTES, Rooms};
use fulcrum_storage::{BatchId, Fullness, Store};
use fulcrum_types::{Answered, Mono, NodeId, Now, RequestError};
use std::sync::Arc;
use std::time::Duration;

/// Replaces [`RETAIN_BYTES`] while a restore fills an unwatched group. Each checkpoint writes the retained entries, so
/// it would otherwise write most restored values twice.
const RESTORE_RETAIN_BYTES: usize = 256 * 1024;

/// Serves the keys of one replica of a group with a log.
pub(crate) struct KeyValueService {
    replica: LocalReplica,
    applier: Applier,

    writes: Writes,
    reads: Reads,
    watches: Watches,
    watch_demand: WatchDemand,
    backfill: Backfill,
    expiry: ExpiryTicker,
    sweeps: SweepProposer,
    split_timers: SplitTimers,
    upgrades: UpgradeProposer,
    /// The pins that backups and snapshots read.
    cuts: Cuts,
    transactions: TransactionTasks,
    hot_slots: HotSlots,
    scrub: Scrub,
    /// The rooms that the core knows.
    rooms: Rooms,
    /// The probations that the core has last received.
    probations: Probations,
    /// The length of the stalls for which the core allows.
    stall: Duration,
    /// The share of the log's memory that the core knows.
    retain_bytes: usize,
    /// The latest time for the next tick.
    tick_by: Mono,
}

impl KeyValueService {
    pub(crate) fn new(keyspace: Arc<Keyspace>, log: ReplicatedLog, machine: StateMachine) -> Self {
        Self {
            transactions: TransactionTasks::new(log.id()),
            replica: LocalReplica::new(keyspace, log, machine),
            applier: Applier::default(),
            writes: Writes::default(),
            reads: Reads::default(),
            watches: Watches::default(),
            watch_demand: WatchDemand::default(),
            backfill: Backfill::default(),
            expiry: ExpiryTicker::default(),
            sweeps: SweepProposer::default(),
            split_timers: SplitTimers::default(),
            upgrades: UpgradeProposer::default(),
            cuts: Cuts::default(),
            hot_slots: HotSlots::default(),
            scrub: Scrub::default(),
            rooms: Rooms::default(),
            probations: Probations::default(),
            stall: Duration::ZERO,
            retain_bytes: 0,
            tick_by: Mono::default(),
        }
    }

    /// Runs the first step of the replication core after the replica was opened. The core records the start on disk,
    /// and the service applies the entries that are known to be committed.
    pub(crate) fn start(&mut self, node: &mut NodeContext, now: Now) -> Result<(), ReplicaFault> {
        self.cuts.recover(&mut node.io.store, self.replica.id, now.mono);
        self.scrub.postpone(node, now.mono);
        self.change_history().restore_retention(node, now.mono);
        // The mark must precede the replay, which can halt the replica.
        detect_late_fork(&mut self.replica);
        self.control(node, now, Input::Tick { disk_healthy: true })?;

        // Reads must not see an older state than before the restart. Only a node that is starting has a log to replay.
        while has_entries_to_apply(&self.replica.log) {
            self.applier.begin_iteration();
            self.run_core(node, now)?;
        }
        self.applier.end_replay();
        Ok(())
    }

    /// Runs the timers of the core and of the service.
    pub(crate) fn tick(&mut self, node: &mut NodeContext, now: Now, tick: Tick) -> Result<(), ReplicaFault> {
        self.limit_log_memory(node, tick.replicas);
        self.pass_reports(node, tick.replicas);
        self.tick_by = now.mono + TICK_REPLICA_WITHIN + self.stall.min(TICK_REPLICA_WITHIN);
        self.control(node, now, Input::Tick { disk_healthy: tick.disk_healthy })?;
        if !self.replica.log.is_halted() {
            self.run_background_tasks(node, now, tick)?;
        }

        // Release what has expired.
        self.end_overdue_polls(node, now)?;
        self.start_reserved_reads(node, now)?;
        self.cuts.tick(&mut node.io.store, now.mono);
        self.write_path().queue_after_pause(now.mono);
        self.replica.release_dirty_keys();
        self.replica.log.clear_leftovers(&mut node.io);
        Ok(())
    }

    /// Tells the core what this node knows about the other nodes.
    fn pass_reports(&mut self, node: &NodeContext, replicas: usize) {
        if self.rooms != *node.room_reports.rooms() {
            self.rooms = node.room_reports.rooms().clone();
            self.replica.log.input(Input::Rooms(self.rooms.clone()));
        }
        let stall = node.common_stall(self.replica.id);
        if self.stall != stall {
            self.stall = stall;
            self.replica.log.input(Input::Stall { length: stall, replicas });
        }
        if self.probations != node.io.probations {
            self.probations = node.io.probations.clone();
            self.replica.log.input(Input::Probations(self.probations.clone()));
        }
    }

    /// Runs the tasks that can propose commands.
    fn run_background_tasks(&mut self, node: &mut NodeContext, now: Now, tick: Tick) -> Result<(), ReplicaFault> {
        self.transaction_driver().tick(node, now);
        self.split_steps().settle(node, now.mono);
        self.upgrades.tick(&self.replica, &mut self.writes, node, now.mono);
        // On a node with many groups, turns are so far apart that they would look like jumps, and prolong leases.
        let has_turn = self.replica.machine.has_leases() || has_turn(tick.number, self.replica.id, tick.replicas);
        if has_turn && self.expiry.tick(&mut self.replica, &self.writes, now.mono) {
            self.run_core(node, now)?;
        }

        self.sweeps.observe(&self.replica, now.mono);
        if has_turn {
            self.sweeps.tick(&self.replica, &mut self.writes, node, now);
        }
        Ok(())
    }

    /// Tells the core how much of its log may stay in memory, if the node hosts this many replicas.
    fn limit_log_memory(&mut self, node: &NodeContext, replicas: usize) {
        // A halted replica may not know the size of its data, so it keeps its limits.
        if !self.replica.log.is_halted() {
            // The log for a lagging peer may grow to half the size of the data. Beyond that, a snapshot is cheaper.
            let has_room = node.io.store.fullness() == Fullness::Normal;
            let catch_up_bytes = if has_room { self.replica.machine.applied().size.bytes as usize / 2 } else { 0 };
            self.retain_bytes = self.log_share(node, replicas);
            self.replica.log.input(Input::Retain { bytes: self.retain_bytes, catch_up_bytes });
        }
        if node.io.logs.bytes > node.settings.log_bytes_max {
            self.replica.log.input(Input::Evict);
        }
    }

    /// How many bytes of applied entries the log should retain.
    fn log_share(&self, node: &NodeContext, replicas: usize) -> usize {
        let is_unwatched_restore = self.replica.machine.is_restoring() && !self.replica.log.storage().is_watched();
        let bytes_max = if is_unwatched_restore { RESTORE_RETAIN_BYTES } else { RETAIN_BYTES };
        (node.settings.log_bytes / replicas.max(1)).min(bytes_max)
    }

    pub(crate) fn log(&self) -> &ReplicatedLog {
        &self.replica.log
    }

    pub(crate) fn state_size(&self, store: &Store) -> StateSize {
        // The size of the data ignores compression.
        let stored_bytes = store.state_bytes(self.replica.id);
        StateSize { data_bytes: self.replica.machine.applied().size.with_overhead().min(stored_bytes), stored_bytes }
    }

    /// Handles a message from another replica.
    pub(crate) fn receive(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        from: NodeId,
        mut message: Message,
    ) -> Result<(), ReplicaFault> {
        // The log must not grow without limit while the replica cannot apply it.
        let has_entries = matches!(&message.body, Body::Append { entries, .. } if !entries.is_empty());
        if self.replica.log.awaits_repair() && is_backlogged(&self.replica.log, node) {
            self.replica.log.strip_entries(&mut message);
        } else if has_entries && self.applier.awaits_records() && is_backlogged(&self.replica.log, node) {
            // The primary sends the entries again.
            return Ok(());
        }

        self.replica.log.receive(now, from, message);
        self.run_core(node, now)?;
        if self.replica.log.needs_refresh(&node.io) {
            self.refresh_status(node, now);
        }
        Ok(())
    }

    /// Passes `input` to the core. Use it for inputs that can change this replica's role.
    pub(crate) fn control(&mut self, node: &mut NodeContext, now: Now, input: Input) -> Result<(), ReplicaFault> {
        self.replica.log.input(input);
        self.run_core(node, now)?;
        self.refresh_status(node, now);
        Ok(())
    }

    /// Handles the notice that storage batch `done` and all earlier batches are durable.
    pub(crate) fn batch_done(&mut self, node: &mut NodeContext, now: Now, done: BatchId) -> Result<(), ReplicaFault> {
        let has_input = self.replica.log.batch_done(&mut node.io, done);
        if !has_input {
            return Ok(());
        }
        self.run_core(node, now)?;
        if self.replica.log.needs_refresh(&node.io) {
            self.refresh_status(node, now);
        }
        Ok(())
    }

    /// Handles the result of a call.
    pub(crate) fn answered(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        call: CallId,
        result: Result<Answered, RequestError>,
    ) -> Result<(), ReplicaFault> {
        match self.transactions.calls.finish(node, call, result) {
            Some(EndedCall::Inquiry { inquiry: Inquiry::Close(id), tally, .. }) => {
                self.transactions.in_doubt.on_tally(&self.replica, now.mono, id, &tally);
            }
            Some(EndedCall::Resolve { to, ids, result }) => {
                self.transactions.unresolved.on_resolved(node, to, &ids, &result);
            }
            Some(EndedCall::Inquiry { inquiry: Inquiry::LookUp(id), number, tally }) => {
                self.intent_reads().on_lookup(node, number, id, &tally);
                self.run_core(node, now)?;
            }
            None => {}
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
    ///
    /// Each iteration calls this for each busy replica, so a step without work must be cheap.
    pub(crate) fn end_iteration(&mut self, node: &mut NodeContext, now: Now) -> Result<bool, ReplicaFault> {
        if self.replica.log.has_committed() || self.replica.log.has_due_transfer(&node.io) {
            self.run_core(node, now)?;
        }
        self.replica.log.end_iteration();
        self.applier.begin_iteration();

        // Answer what is ready, and start what has arrived.
        self.release_reads(node, now)?;
        self.write_path().release_writes(node, now);
        self.propose(node, now)?;
        self.poll_watches(node, now)?;
        self.transactions.pending_reads.close_lookups();

        // Reads that are evaluated here are released by the next iteration, which has a later clock reading.
        self.reads.begin_iteration();
        if !self.transactions.reservations.is_empty() {
            self.start_reserved_reads(node, now)?;
        }
        if self.reads.has_due(self.replica.applied().index) {
            self.read_path().evaluate_due(node)?;
        }
        Ok(self.has_work(node))
    }

    /// Starts the reads that no longer wait for the transactions of other coordinators.
    fn start_reserved_reads(&mut self, node: &mut NodeContext, now: Now) -> Result<(), ReplicaFault> {
        while let Some((id, read)) = self.transactions.reservations.take_ready(now.mono) {
            self.start_read(node, now, id, read)?;
        }
        Ok(())
    }

    /// Answers the evaluated reads whose permits are still valid at `now`. Reads with an expired permit request a new
    /// one.
    fn release_reads(&mut self, node: &mut NodeContext, now: Now) -> Result<(), ReplicaFault> {
        if !self.reads.has_evaluated() {
            return Ok(());
        }
        while let Some(evaluated) = self.reads.pop_evaluated() {
            self.read_path().release_read(node, now, evaluated);
        }
        self.run_core(node, now)
    }

    /// Proposes the queued commands.
    fn propose(&mut self, node: &mut NodeContext, now: Now) -> Result<(), ReplicaFault> {
        self.lock_waits().count_blocked_writers(now.mono);
        self.transactions.queue_commands(&self.replica, &mut self.writes, node);
        if !self.writes.is_queued() {
            return Ok(());
        }
        self.replica.log.propose(self.writes.take_proposals());
        self.run_core(node, now)
    }

    /// Whether the next iteration can make progress without a new event.
    fn has_work(&self, node: &NodeContext) -> bool {
        let applied = self.replica.applied().index;
        self.reads.has_evaluated()
            || (has_entries_to_apply(&self.replica.log) && !self.applier.awaits_records())
            || self.replica.log.has_due_transfer(&node.io)
            || self.reads.has_due(applied)
            || self.writes.is_queued()
            || self.watches.is_behind(applied)
    }

    /// Steps the core until it has nothing left to do, and handles the events of the log.
    fn run_core(&mut self, node: &mut NodeContext, now: Now) -> Result<(), ReplicaFault> {
        loop {
            let may_apply = self.applier.may_apply(&self.replica.log, node);
            match self.replica.log.next_event(&mut node.io, now, may_apply)? {
                Some(event) => self.on_event(node, now, event)?,
                None => return Ok(()),
            }
        }
    }

    fn on_event(&mut self, node: &mut NodeContext, now: Now, event: LogEvent) -> Result<(), ReplicaFault> {
        match event {
            LogEvent::Ordered { id, position } => self.writes.note_ordered(RequestId(id.0), position),
            LogEvent::Rejected { id, reason } => {
                self.write_path().proposal_rejected(node, now, RequestId(id.0), &reason)
            }
            LogEvent::Committed => self.apply(node, now)?,
            LogEvent::Acknowledged { through, by, has_waited, recheck_before } => {
                let by = sorted_nodes(by);
                self.write_path().acknowledge(node, now, through, &Acknowledgement { by, has_waited, recheck_before });
            }
            LogEvent::AcknowledgedAlone { at, by } => {
                let acknowledgement =
                    Acknowledgement { has_waited: by.len() > 1, by: sorted_nodes(by), recheck_before: None };
                self.write_path().acknowledge_alone(node, now.mono, &at, &acknowledgement);
            }
            LogEvent::Abandoned { through, reason } => self.write_path().abandon(node, through, reason),
            LogEvent::Read { id, answer } => self.read_path().on_permit(node, RequestId(id.0), answer)?,
            LogEvent::Truncated { from } => self.write_path().lose_writes(node, from),
            LogEvent::StateReplaced { snapshot } => self.state_replaced(node, snapshot)?,
        }
        Ok(())
    }

    /// Reads the core's status again. Call it whenever the role may have changed.
    fn refresh_status(&mut self, node: &mut NodeContext, now: Now) {
        let before = self.replica.log.refresh(&mut node.io, now);
        let status = self.replica.log.last_status();
        if status.version != before.version {
            self.watch_demand.repeat_notice();
        }
        if (status.role, status.epoch) != (before.role, before.epoch) {
            self.transaction_driver().role_changed(node, now);
        }
        self.replica.log.report_progress(&mut node.io, now, &before);
    }

    /// Removes a request without answering it. Use it when the client has disconnected, or when the caller sends the
    /// response itself. Returns how far the request had progressed.
    pub(crate) fn forget(&mut self, node: &mut NodeContext, now: Now, id: RequestId) -> RequestProgress {
        let lock_holder = self.transactions.lock_queue.take(id).map(|waiter| waiter.holder);
        let intent_owner = self.transactions.pending_reads.forget(id);
        self.transactions.reservations.forget(id);
        self.reads.forget(id);
        self.watches.forget(id);

        if let Some(progress) = self.writes.forget(id) {
            if progress == RequestProgress::NotOrdered {
                self.lock_waits().will_not_be_ordered(node, now, id);
            }
            return progress;
        }
        match lock_holder.or(intent_owner) {
            Some(by) => RequestProgress::Locked { by },
            None => RequestProgress::NotOrdered,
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
        for id in reads.chain(self.transactions.reservations.take_all()).chain(self.watches.take_all()) {
            node.reply(id, Err(error.clone()));
        }
        self.lock_waits().refuse_all(node, error);
    }
}

/// Sorts nodes in ascending order, as receipts list them.
fn sorted_nodes(mut nodes: Vec<NodeId>) -> Arc<[NodeId]> {
    nodes.sort_unstable();
    nodes.into()
}

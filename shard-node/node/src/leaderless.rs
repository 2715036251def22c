//! One replica of a `leaderless` group on this node. It runs the [protocol core](fulcrum_replication::leaderless).
//!
//! **Guarantees.** The service answers every request exactly once. The changes of one event loop iteration reach the
//! disk atomically, in the batch that all groups of the node share.
//!
//! **Protocol.** The core reads and stages its `records` while it handles a request or a message. At the end of the
//! iteration, the service flushes the core. The core then stages its clock, asks for a disk write, and sends one
//! message to each peer. The core itself holds back acknowledgements until the service reports that write as durable.
//!
//! `admission` checks requests, and `responses` adds receipts. `membership` follows the group's configuration in the
//! metadata store. `ownership` decides which slots the replica serves. `splits` seals, forks and drops keys.

mod admission;
mod membership;
mod ownership;
mod records;
mod responses;
mod splits;
mod status;

use crate::context::{NodeContext, RequestProgress, Tick};
use crate::event::{Observation, Output, RequestId};
use crate::kv::HotSlots;
use crate::log::{ReplicaFault, durability};
use admission::{LargeRequests, PendingRequest};
use bytes::Bytes;
use foldhash::fast::RandomState;
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_replication::leaderless::{self, ClearedState, Core, Effect, Fault, Input, Options, Start, Store};
use fulcrum_replication::ordered::Body;
use fulcrum_replication::{Header, Message};
use fulcrum_storage::{BatchId, Durability, GroupStore, OpenedGroup};
use fulcrum_types::{DataId, GroupId, Mono, NodeId, Now, RequestError, WriteId};
use membership::Membership;
use ownership::Ownership;
use records::Records;
use responses::EvaluatedRead;
use status::StatusReporter;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// Interval at which the service checks its membership and reports its counts.
const CHECK_EVERY: Duration = Duration::from_millis(500);

/// A replica of a leaderless group.
pub(crate) struct LeaderlessService {
    id: GroupId,
    keyspace: Arc<Keyspace>,

    core: Core,
    /// The options that the core has.
    options: Options,
    /// Holds the data id and the configuration, as the hard state of a group without a log.
    pub(crate) storage: GroupStore,
    records: Records,
    membership: Membership,
    ownership: Ownership,

    /// The requests that the core has not answered yet.
    requests: HashMap<RequestId, PendingRequest, RandomState>,
    large_gets: LargeRequests,
    large_writes: LargeRequests,
    /// Responses that wait for [`Self::release`].
    evaluated_reads: Vec<EvaluatedRead>,

    /// Disk writes of the core that are not durable yet, each with its storage batch, in order.
    writes: VecDeque<(WriteId, BatchId)>,
    /// The core's timeline at its last disk write. A group begins a new timeline when all its members have lost their
    /// data.
    synced_timeline: DataId,
    /// Reused buffer for the effects of one step.
    effects: Vec<Effect>,

    hot_slots: HotSlots,
    reporter: StatusReporter,
    next_check: Mono,
    disk_healthy: bool,
    /// The node has not compared its disk version with the metadata store yet.
    is_disk_unchecked: bool,
    /// The node is about to stop.
    is_stopping: bool,
}

impl LeaderlessService {
    /// Opens a replica on the data on disk. `keyspace` must have the options of this group.
    pub(crate) fn open(
        node: &mut NodeContext,
        now: Now,
        opened: OpenedGroup,
        keyspace: Arc<Keyspace>,
        start: Start,
        cleared: Option<ClearedState>,
        is_disk_unchecked: bool,
    ) -> Result<Self, ReplicaFault> {
        // The core reads its clock from the records. The hard state holds the last known configuration.
        let storage = opened.storage;
        let id = storage.group();
        let options = options(node, id, &keyspace, is_disk_unchecked, false);
        let is_late_fork = opened.hard_state.as_ref().is_some_and(|state| state.data == DataId::ZERO);
        let membership = Membership::new(id, start.data, opened.hard_state.unwrap_or_default().configuration);
        let ownership = Ownership::open(&node.io.store, &storage, &keyspace)?;
        let mut records = Records::new(id, storage.generation(), node.cache_share);
        let mut core = records.with(&mut node.io.store, &keyspace, |store| {
            if let Some(cleared) = cleared {
                cleared.stage(store);
            }
            Core::open(options.clone(), start, now, store)
        })?;
        if is_late_fork {
            core.forget_membership(now.mono);
        }

        let mut service = Self {
            id,
            keyspace,
            core,
            options,
            storage,
            records,
            membership,
            ownership,
            requests: HashMap::default(),
            large_gets: LargeRequests::default(),
            large_writes: LargeRequests::default(),
            evaluated_reads: Vec::new(),
            writes: VecDeque::new(),
            synced_timeline: DataId::ZERO,
            effects: Vec::new(),
            hot_slots: HotSlots::default(),
            reporter: StatusReporter::default(),
            next_check: now.mono,
            disk_healthy: true,
            is_disk_unchecked,
            is_stopping: false,
        };

        // Restore the slots and the membership. The flush writes what the start has changed.
        service.follow_map(node);
        service.resume_membership(node, now)?;
        service.run_periodic_checks(node, now)?;
        service.flush(node, now)?;
        Ok(service)
    }

    /// Handles a tick. The node can write its batch right afterwards, so the service also flushes the core.
    pub(crate) fn tick(&mut self, node: &mut NodeContext, now: Now, tick: Tick) -> Result<(), ReplicaFault> {
        self.disk_healthy = tick.disk_healthy;
        if now.mono >= self.next_check {
            self.run_periodic_checks(node, now)?;
        }

        // An idle core skips most ticks.
        if now.mono >= self.core.next_tick() {
            self.core.share_thread(tick.replicas);
            self.step(node, now, Input::Tick)?;
        }
        self.flush(node, now)
    }

    pub(crate) fn next_tick(&self, now: Mono) -> Mono {
        if self.disk_healthy { self.next_check.min(self.core.next_tick()) } else { now }
    }

    pub(crate) fn has_pending_work(&self) -> bool {
        let awaits_batch = !self.writes.is_empty() || self.membership.awaits_batch();
        awaits_batch || !self.evaluated_reads.is_empty() || self.core.needs_flush()
    }

    /// Passes changed options to the core, follows the membership, and reports the counts.
    fn run_periodic_checks(&mut self, node: &mut NodeContext, now: Now) -> Result<(), ReplicaFault> {
        self.next_check = now.mono + CHECK_EVERY;
        let has_transfer = self.transfer_growth().is_some();
        let options = options(node, self.id, &self.keyspace, self.is_disk_unchecked, has_transfer);
        if options != self.options {
            self.options = options.clone();
            self.step(node, now, Input::Alter(Box::new(options)))?;
        }

        let status = self.core.status(now.mono);
        self.membership.check(node, now.mono, &status, &self.options);
        self.reporter.report(node, self.id, &status);
        Ok(())
    }

    /// Handles a message from another replica.
    pub(crate) fn receive(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        from: NodeId,
        message: Message,
    ) -> Result<(), ReplicaFault> {
        // Peers that reach their quorums elsewhere do not wait for a stalled disk. Their writes would fill the memory,
        // so the service drops messages. Repair fetches the writes later.
        let is_disk_behind = node.io.store.pending_bytes() / 2 > node.settings.staged_bytes_max;

        match message.body {
            Body::Leaderless { seal, bytes } if !is_disk_behind => {
                self.learn_seal(node, seal);
                let message = leaderless::Message(bytes);
                self.step(node, now, Input::Message { from, message })
            }
            _ => Ok(()),
        }
    }

    /// Reads the records that a message will need.
    pub(crate) fn prefetch_message(&mut self, node: &mut NodeContext, bytes: &Bytes) -> Result<(), ReplicaFault> {
        self.with_core(node, |core, store| core.prefetch_message(&leaderless::Message(bytes.clone()), store))
    }

    /// Handles a message from the metadata store or a command of an operator. Hand-overs have no effect.
    pub(crate) fn control(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        input: fulcrum_replication::Input,
    ) -> Result<(), ReplicaFault> {
        use fulcrum_replication::Input as Control;
        match input {
            Control::Configuration { configuration } => self.adopt(node, now, configuration)?,
            Control::CasOutcome { attempt, outcome } => self.on_proposal_outcome(node, now, attempt, outcome)?,
            // The node opens the replica again if the disk is an older copy.
            Control::DiskChecked { reverted: false } => self.is_disk_unchecked = false,
            Control::ForcePromotion { checked } => self.step(node, now, Input::ForceStart { checked })?,
            Control::Leave => self.is_stopping = true,
            _ => {}
        }
        Ok(())
    }

    /// Handles the notice that storage batch `done` and all earlier batches are durable.
    pub(crate) fn batch_done(&mut self, node: &mut NodeContext, now: Now, done: BatchId) -> Result<(), ReplicaFault> {
        self.membership.send_proposal(node, done);

        // The last durable write stands for all earlier ones.
        let count = self.writes.partition_point(|(_, batch)| *batch <= done);
        let last = self.writes.drain(..count).next_back();
        match last {
            Some((write, _)) => self.step(node, now, Input::Persisted(write)),
            None => Ok(()),
        }
    }

    /// Ends an iteration of the event loop. Returns whether the loop must iterate again even without new events.
    pub(crate) fn end_iteration(&mut self, node: &mut NodeContext, now: Now) -> Result<bool, ReplicaFault> {
        self.follow_map(node);
        self.flush(node, now)?;
        self.release(node, now.mono);
        Ok(false)
    }

    /// Completes the staged changes. The store must not write a batch while the core needs a flush.
    pub(crate) fn flush(&mut self, node: &mut NodeContext, now: Now) -> Result<(), ReplicaFault> {
        while self.core.needs_flush() {
            self.step(node, now, Input::Flush)?;
        }
        Ok(())
    }

    /// Calls `work` with the core and its records.
    fn with_core<T>(
        &mut self,
        node: &mut NodeContext,
        work: impl FnOnce(&mut Core, &mut dyn Store) -> Result<T, Fault>,
    ) -> Result<T, ReplicaFault> {
        let core = &mut self.core;
        let work = |store: &mut dyn Store| work(core, store);
        self.records.with(&mut node.io.store, &self.keyspace, work)
    }

    /// Steps the core and runs its effects.
    fn step(&mut self, node: &mut NodeContext, now: Now, input: Input) -> Result<(), ReplicaFault> {
        let mut effects = std::mem::take(&mut self.effects);
        self.core.set_rooms(|replica| node.room_of(replica));
        self.with_core(node, |core, store| core.step(now, input, store, &mut effects))?;

        for effect in effects.drain(..) {
            match effect {
                Effect::Send { to, message } => self.send(node, to, message),
                Effect::Persist(write) => self.persist(node, write),
                Effect::Reply { id, result } => self.reply(node, now.mono, RequestId(id.0), result),
                Effect::Admit => self.membership.admit_self(node),
                Effect::Leave(version) => self.membership.remove_self(node, version),
                Effect::BeginTimeline { version, epoch, in_sync } => {
                    self.membership.begin_timeline(node, version, epoch, in_sync)
                }
                Effect::Discarded => node.observe(Observation::DataDiscarded { group: self.id }),
            }
        }
        self.effects = effects;
        Ok(())
    }

    /// Sends a message of the core to a peer, with the group's last seal.
    fn send(&self, node: &mut NodeContext, to: NodeId, message: leaderless::Message) {
        let body = Body::Leaderless { seal: self.ownership.seal(), bytes: message.0 };
        node.emit(Output::Send { to, group: self.id, message: Message { header: Header::default(), body } });
    }

    /// Notes which storage batch contains a disk write of the core, and how durable that batch must be.
    fn persist(&mut self, node: &mut NodeContext, write: WriteId) {
        // The admission to a timeline must survive a crash, whatever the keyspace's `fsync` is.
        if self.core.timeline() != self.synced_timeline {
            self.synced_timeline = self.core.timeline();
            node.io.store.require(Durability::Synced);
        }
        let batch = node.io.store.require(durability(self.keyspace.options.fsync));
        debug_assert!(
            self.writes.back().is_none_or(|(last_write, last_batch)| *last_write < write && *last_batch <= batch),
            "disk writes must become durable in order"
        );
        self.writes.push_back((write, batch));
    }

    /// Removes a request without answering it. The core may still apply a write.
    pub(crate) fn forget(&mut self, id: RequestId) -> RequestProgress {
        match self.requests.remove(&id) {
            Some(request) if request.is_write() => RequestProgress::Ordered,
            _ => RequestProgress::NotOrdered,
        }
    }

    /// Fails all reads with `error`, because this replica is stopping. Writes get an unknown outcome.
    pub(crate) fn give_up(&mut self, node: &mut NodeContext, error: &RequestError) {
        for EvaluatedRead { id, .. } in self.evaluated_reads.drain(..) {
            node.reply(id, Err(error.clone()));
        }

        // The simulation needs a deterministic order.
        let mut requests: Vec<_> = self.requests.drain().collect();
        requests.sort_unstable_by_key(|(id, _)| *id);
        for (id, request) in requests {
            let error = if request.is_write() { RequestError::Unknown { reason: error.why() } } else { error.clone() };
            node.reply(id, Err(error));
        }
    }

    pub(crate) fn keyspace(&self) -> &Arc<Keyspace> {
        &self.keyspace
    }

    /// Applies changed options and slots of the keyspace. The core gets new options with the next tick.
    pub(crate) fn set_keyspace(&mut self, keyspace: Arc<Keyspace>) {
        self.ownership.set_keyspace(self.id, &keyspace);
        self.keyspace = keyspace;
        self.core.set_slots(self.ownership.slots());
        self.next_check = Mono::default();
    }

    /// See [`Core::transfer_growth`].
    pub(crate) fn transfer_growth(&self) -> Option<u64> {
        self.core.transfer_growth()
    }

    /// Continues or pauses large transfers.
    pub(crate) fn set_transfer_admitted(&mut self, is_admitted: bool) {
        self.core.set_transfer_admitted(is_admitted);
    }

    /// The disk space of the data that the group has deleted without this replica. See [`Core::obsolete_bytes`].
    pub(crate) fn obsolete_bytes(&self, node: &NodeContext) -> u64 {
        if node.forks.is_late_source(self.id) {
            return 0;
        }
        let share = self.core.obsolete_bytes() as f64 / self.core.totals().bytes.max(1) as f64;
        (share * node.io.store.state_bytes(self.id) as f64) as u64
    }

    /// See [`Core::cleared_state`].
    pub(crate) fn cleared_state(&self) -> ClearedState {
        self.core.cleared_state()
    }

    /// See [`Core::has_lost_cleared_writes`].
    pub(crate) fn has_lost_cleared_writes(&self) -> bool {
        self.core.has_lost_cleared_writes()
    }

    /// Changes how many bytes of hot objects the replica may cache.
    pub(crate) fn resize_cache(&mut self, bytes: usize) {
        self.records.resize_cache(bytes);
    }
}

/// Returns the options of a replica's core.
fn options(
    node: &NodeContext,
    group: GroupId,
    keyspace: &Keyspace,
    is_disk_unchecked: bool,
    has_transfer: bool,
) -> Options {
    let mut options = node.settings.leaderless_options(group, keyspace);
    options.root = splits::root_of(keyspace, group);
    options.wait_after_restart |= is_disk_unchecked;

    // A starved group repeats fewer messages, and waits longer for their responses (rule "starved nodes").
    let margin = node.common_stall(group).saturating_mul(2).min(options.silent_after);
    options.retry_after += margin;
    options.silent_after += margin;
    options.repair_every = (options.repair_every + 2 * margin).min(options.idle_repair_every);

    // All replicas can begin a transfer at once. A running one shares the memory only with the other running ones.
    let transfers = if has_transfer { node.io.logs.transfers } else { node.io.replicas };
    options.page_bytes = options.page_bytes.min(node.io.page_bytes(transfers));
    options
}

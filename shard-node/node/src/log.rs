//! The replicated log of one group on this node.
//!
//! The log runs the group's protocol core, persists the core's writes, and exchanges messages with the other replicas.
//! It knows nothing about keys or clients. A service on top of it proposes commands, asks for read permits, and applies
//! committed entries.
//!
//! **Events.** [`ReplicatedLog::next_event`] steps the core and runs its effects in order. It stops at the first effect
//! that concerns the service, and returns it as a [`LogEvent`]. Disk writes, messages and responses thus keep the order
//! in which the core asked for them.
//!
//! **Durability.** A message can depend on a disk write. The log holds the message back until the storage batch that
//! contains the write is durable.
//!
//! **Entries.** An appended entry waits in memory until the core reports it as committed. The service then takes it
//! with [`ReplicatedLog::next_committed`], and confirms it with [`ReplicatedLog::note_applied`].

mod commit_notices;
mod failover;
mod history;
mod io;
mod pending_writes;
mod run;
mod staging;
mod state_health;
mod status;
mod transfers;
mod voters;

pub(crate) use io::{LogLoad, NodeIo, ReplicaFault};
pub(crate) use run::durability;
pub(crate) use state_health::StateHealth;

use failover::Failover;
use fulcrum_replication::ordered::Body;
use fulcrum_replication::{
    Effect, Input, Message, Proposal, ProposalError, ProposalId, ReadAnswer, ReadId, ReadWanted, Replica, RestoredState,
};
use fulcrum_storage::{AnnotatedEntry, Generation, GroupStore, OpenedGroup, StorageError};
use fulcrum_types::{
    BootId, DataId, Entry, Epoch, Fsync, GroupId, Index, LogPosition, Mode, Mono, NodeId, Now, ReplicatedTime,
};
use history::History;
use pending_writes::PendingWrites;
use status::CoreStatus;
use std::collections::VecDeque;
use std::time::Duration;
use transfers::Transfers;
use voters::VoterContacts;

/// An effect of the core that the service must handle.
#[derive(Debug)]
pub(crate) enum LogEvent {
    /// A proposal was ordered. Its outcome is unknown until it is acknowledged.
    Ordered { id: ProposalId, position: LogPosition },
    /// A proposal was not ordered and never will be.
    Rejected { id: ProposalId, reason: ProposalError },
    /// Entries are committed: take them from [`ReplicatedLog::next_committed`].
    Committed,
    /// Proposals through this index may be answered once they are applied.
    Acknowledged {
        through: Index,
        /// The nodes on which the entries are durable.
        by: Vec<NodeId>,
        /// Whether the commit has waited for another replica.
        has_waited: bool,
        /// If the response is sent at or after this time, the service must check the lease again first.
        recheck_before: Option<Mono>,
    },
    /// These proposals may be answered once they are applied, even while earlier proposals must still wait.
    AcknowledgedAlone { at: Vec<Index>, by: Vec<NodeId> },
    /// Unacknowledged proposals up to and including `through` have an unknown outcome.
    Abandoned { through: Index, reason: &'static str },
    /// A read permit, or the reason why there is none.
    Read { id: ReadId, answer: ReadAnswer },
    /// Entries from this index on were removed before they were applied.
    Truncated { from: Index },
    /// The state was replaced, so the service must open the state machine again. The log has discarded its unapplied
    /// entries.
    StateReplaced {
        /// Position of the last entry in the installed snapshot. `None` means that the state was dropped: it is now
        /// empty, and earlier read permits are invalid.
        snapshot: Option<LogPosition>,
    },
}

/// Parameters for opening a log, in addition to the data on disk.
pub(crate) struct LogStart {
    pub(crate) boot: BootId,
    /// The data id of the replica. It is a new id if acknowledged entries may be missing (rule "data id").
    pub(crate) data: DataId,
    /// See [`RestoredState::is_new_fork`].
    pub(crate) is_new_fork: bool,
    /// The disk is an older copy of this node's disk.
    pub(crate) reverted: bool,
    /// The node could not compare its disk version with the metadata store yet.
    pub(crate) unchecked: bool,
    /// The id of the last recovery that dropped a tail of the journal, or 0 if none did.
    pub(crate) dropped_tail: u64,
    /// Index of the last entry that was applied to the stored state.
    pub(crate) applied: Index,
    pub(crate) fsync: Fsync,
    /// The mode with which the keyspace was created.
    pub(crate) initial_mode: Mode,
    pub(crate) grace: Duration,
}

/// One replica's log and the protocol core that orders it.
pub(crate) struct ReplicatedLog {
    id: GroupId,
    core: Box<dyn Replica + Send>,
    store: GroupStore,
    history: History,

    /// Entries that the service has not applied yet, in order.
    unapplied: VecDeque<Entry>,
    unapplied_bytes: usize,
    /// The highest index that the core has reported as committed.
    commit: Index,
    state_health: StateHealth,
    /// The history is still that of a late fork. Only the ancestor's replica can tell whether a part of it was lost.
    is_late_fork: bool,

    /// The `reverted_from` field of the last hard state. The core sets a new value when it detects that its disk is an
    /// older copy.
    reverted_from: DataId,
    fsync: Fsync,
    pending: PendingWrites,
    delayed_progress: Option<Box<staging::DelayedProgress>>,
    transfers: Transfers,

    last_status: CoreStatus,
    failover: Failover,
    contacts: VoterContacts,
    /// Whether a heartbeat has shown that another replica serves the group.
    has_heard_serving_primary: bool,

    /// Inputs for the core, in order.
    inputs: VecDeque<Input>,
    /// Effects of the core that have not run yet. They are reversed, so that `pop` returns the next one.
    effects: Vec<Effect>,
}

impl ReplicatedLog {
    /// Opens the log from the data on disk. `make_core` creates the protocol core.
    pub(crate) fn open(
        opened: OpenedGroup,
        start: &LogStart,
        now: Now,
        make_core: impl FnOnce(RestoredState) -> Box<dyn Replica + Send>,
    ) -> Self {
        let OpenedGroup { storage, hard_state, base, log, evicted } = opened;
        let starts = hard_state.as_ref().map_or(&[][..], |state| &state.epoch_starts);
        let history = History::new(starts, base.position, &log);
        let is_unapplied = |entry: &&Entry| entry.position.index > start.applied;
        let unapplied: VecDeque<Entry> = log.iter().filter(is_unapplied).cloned().collect();
        let reverted_from = hard_state.as_ref().map_or(DataId::ZERO, |state| state.reverted_from);

        let mut failover = Failover::new(now.mono);
        if start.is_new_fork {
            failover.note_split(base.position.epoch.next());
        }

        let core = make_core(RestoredState {
            boot: start.boot,
            data: start.data,
            is_new_fork: start.is_new_fork,
            reverted: start.reverted,
            unchecked: start.unchecked,
            dropped_tail: start.dropped_tail,
            hard_state,
            compacted: base.position,
            compacted_time: base.time,
            log,
            evicted,
            applied: start.applied,
        });

        Self {
            id: storage.group(),
            transfers: Transfers::new(storage.group()),
            last_status: CoreStatus::of(&core.status(now), start.initial_mode),
            core,
            store: storage,
            history,
            unapplied_bytes: unapplied.iter().map(Entry::size).sum(),
            unapplied,
            commit: start.applied,
            state_health: StateHealth::Intact,
            is_late_fork: false,
            reverted_from,
            fsync: start.fsync,
            pending: PendingWrites::default(),
            delayed_progress: None,
            failover,
            contacts: VoterContacts::new(start.grace),
            has_heard_serving_primary: false,
            inputs: VecDeque::new(),
            effects: Vec::new(),
        }
    }

    pub(crate) fn id(&self) -> GroupId {
        self.id
    }

    /// Notes that the applied state is that of an ancestor.
    pub(crate) fn mark_late_fork(&mut self) {
        self.is_late_fork = true;
    }

    pub(crate) fn is_late_fork(&self) -> bool {
        self.is_late_fork
    }

    /// The epoch of the last forced start of the group, if this replica knows of one.
    pub(crate) fn forced_epoch(&self) -> Option<Epoch> {
        self.store.last_hard_state().map(|state| state.forced).filter(|epoch| *epoch > Epoch::ZERO)
    }

    /// Queues an input for the core. [`ReplicatedLog::next_event`] steps the core.
    pub(crate) fn input(&mut self, input: Input) {
        // A quiescent backup has heard its primary through the heartbeats of the nodes.
        if let Input::Resume { contacts } = &input
            && let Some(contact) = contacts.iter().find(|contact| Some(contact.from) == self.last_status.primary)
        {
            self.failover.heard_primary(contact.from, contact.received);
        }
        self.inputs.push_back(input);
    }

    /// Proposes commands in this order. They share one log write and one message to each peer.
    pub(crate) fn propose(&mut self, commands: Vec<Proposal>) {
        self.input(Input::Propose { commands });
    }

    /// Removes the proposals that the core has not received yet.
    pub(crate) fn withdraw_proposals(&mut self) {
        self.inputs.retain(|input| !matches!(input, Input::Propose { .. }));
    }

    /// Asks for a read permit. The result arrives as [`LogEvent::Read`].
    pub(crate) fn ask_read(&mut self, id: ReadId, wanted: ReadWanted) {
        self.input(Input::Read { id, wanted });
    }

    /// Asks a primary's core to append a no-op that carries replicated time, if replicated time has reached `due`.
    pub(crate) fn expiry_tick(&mut self, due: ReplicatedTime) {
        self.input(Input::ExpiryTick { due });
    }

    /// Processes a message from another replica.
    pub(crate) fn receive(&mut self, now: Now, from: NodeId, message: Message) {
        let is_from_primary = matches!(message.body, Body::Append { .. } | Body::TakeOver { .. });
        if is_from_primary && self.last_status.primary == Some(from) {
            self.failover.heard_primary(from, now.mono);
            if matches!(message.body, Body::TakeOver { .. }) {
                self.failover.asked_to_take_over(now.mono);
            }
        }

        // A primary returns the backup's clock only while it serves under a lease.
        if let Body::Append { heartbeat, .. } = &message.body
            && heartbeat.returned_backup_clock.is_some()
        {
            self.has_heard_serving_primary = true;
        }
        if self.last_status.mode.is_voting() {
            self.contacts.note(from, message.header.data, now.mono);
        }
        self.input(Input::Receive { from, message });
    }

    /// Returns the next event for the service, or none if the core has nothing left to do. Committed entries are an
    /// event only if the service `may_apply` them now.
    pub(crate) fn next_event(
        &mut self,
        io: &mut NodeIo,
        now: Now,
        may_apply: bool,
    ) -> Result<Option<LogEvent>, ReplicaFault> {
        loop {
            // Finish the previous step first, so that its effects keep their order.
            while let Some(effect) = self.effects.pop() {
                if let Some(event) = self.run(io, now, effect).map_err(ReplicaFault::in_log)? {
                    return Ok(Some(event));
                }
            }
            if may_apply && self.has_committed() {
                return Ok(Some(LogEvent::Committed));
            }

            self.follow_tables(io);

            // Pages for lagging peers have the lowest priority.
            let input = match self.inputs.pop_front() {
                None => self.transfers.next_input(io, &*self.core, &self.store)?,
                queued => queued,
            };
            let Some(input) = input else {
                return Ok(None);
            };
            self.step(io.node, now, input);
        }
    }

    fn step(&mut self, node: NodeId, now: Now, input: Input) {
        debug_assert!(self.effects.is_empty(), "the effects of the previous step must have run");
        if matches!(input, Input::Tick { .. }) {
            self.transfers.note_tick();
        }

        self.core.step(now, input, &mut self.effects);
        if cfg!(debug_assertions)
            && let Err(broken) = self.core.check_invariants()
        {
            panic!("group {} on node {node}: {broken}", self.id);
        }
        self.effects.reverse();
    }

    /// Whether committed entries wait to be applied.
    pub(crate) fn has_committed(&self) -> bool {
        self.unapplied.front().is_some_and(|entry| entry.position.index <= self.commit)
    }

    /// Whether a message of a transfer has waited, and [`ReplicatedLog::next_event`] would send it now.
    #[inline]
    pub(crate) fn has_due_transfer(&self, io: &NodeIo) -> bool {
        self.has_transfer() && self.is_transfer_due(io)
    }

    #[inline]
    fn has_transfer(&self) -> bool {
        !self.transfers.is_empty() || self.delayed_progress.is_some()
    }

    #[cold]
    fn is_transfer_due(&self, io: &NodeIo) -> bool {
        self.transfers.is_due(io, &*self.core) || self.has_news_of_tables(io)
    }

    /// Ends an iteration of the event loop. Each one reads only a few pages for lagging peers.
    pub(crate) fn end_iteration(&mut self) {
        self.transfers.end_iteration();
    }

    /// Takes the next committed entry. The service must apply it.
    pub(crate) fn next_committed(&mut self) -> Option<Entry> {
        let entry = self.unapplied.pop_front_if(|entry| entry.position.index <= self.commit)?;
        self.unapplied_bytes -= entry.size();
        debug_assert!(!self.unapplied.is_empty() || self.unapplied_bytes == 0, "the count of unapplied bytes is wrong");
        Some(entry)
    }

    /// Takes back the last entry of [`ReplicatedLog::next_committed`], which the service has not applied yet.
    pub(crate) fn put_back(&mut self, entry: Entry) {
        debug_assert!(
            self.unapplied.front().is_none_or(|next| next.position.index == entry.position.index.next()),
            "only the last taken entry may return"
        );
        self.unapplied_bytes += entry.size();
        self.unapplied.push_front(entry);
    }

    /// The entries that the service has not applied yet, committed or not, in order.
    pub(crate) fn unapplied(&self) -> &VecDeque<Entry> {
        &self.unapplied
    }

    /// Size of the entries that the service has not applied yet, committed or not.
    pub(crate) fn unapplied_bytes(&self) -> usize {
        self.unapplied_bytes
    }

    /// Records that the service has applied all entries through this index.
    pub(crate) fn note_applied(&mut self, io: &mut NodeIo, through: Index) {
        debug_assert!(through <= self.commit, "only committed entries may be applied");
        self.store.note_applied(&mut io.store, through);
        self.input(Input::Applied { through });
    }

    pub(crate) fn storage(&self) -> &GroupStore {
        &self.store
    }

    /// The epoch of each entry.
    pub(crate) fn history(&self) -> &History {
        &self.history
    }

    /// The generation under which the replica's current state is stored. Installing a snapshot starts a new generation.
    pub(crate) fn generation(&self) -> Generation {
        self.store.generation()
    }

    /// Sets the fsync policy, which decides when the core's writes count as persisted.
    pub(crate) fn set_fsync(&mut self, fsync: Fsync) {
        self.fsync = fsync;
    }

    /// Removes the parts of an abandoned snapshot.
    pub(crate) fn clear_leftovers(&mut self, io: &mut NodeIo) {
        if self.effects.is_empty() && !self.core.is_receiving_snapshot() {
            self.store.clear_leftovers(&mut io.store);
        }
    }

    /// Adds this log to the load of its node.
    pub(crate) fn add_to(&self, load: &mut LogLoad) {
        load.bytes += self.core.log_bytes();
        load.unapplied_bytes += self.unapplied_bytes;
        if self.unapplied_bytes > 0 {
            load.behind += 1;
        }

        for peer in self.transfers.peers() {
            load.transfers += 1;
            *load.unconfirmed.entry(peer).or_default() += self.core.unconfirmed_bytes(peer);
        }
    }
}

/// Log access for watches.
impl ReplicatedLog {
    /// Reads entries with their annotations. `first` must be above [`ReplicatedLog::kept_after`].
    pub(crate) fn entries<'a>(
        &'a self,
        io: &'a NodeIo,
        first: Index,
        last: Index,
    ) -> Result<impl Iterator<Item = Result<AnnotatedEntry, StorageError>> + use<'a>, StorageError> {
        self.store.entries(&io.store, first, last)
    }

    /// The storage, only for changes of its backlog. The core decides about all other records.
    pub(crate) fn backlog_storage(&mut self) -> &mut GroupStore {
        &mut self.store
    }

    /// The log holds all entries above this index.
    pub(crate) fn kept_after(&self) -> Index {
        self.store.kept_after()
    }
}

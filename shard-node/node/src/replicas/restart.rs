//! Opens a replica from disk and chooses its data id (rule "data id").
//!
//! A replica that may have lost acknowledged entries takes a new data id. No configuration lists that id, so the
//! replica is a learner until it has caught up. This applies to
//! - an empty disk,
//! - an older copy of the node's disk,
//! - a store whose damaged journal was cut off,
//! - an unclean shutdown with `fsync` other than `always`,
//! - a damaged log or state. The node deletes it once a peer is intact, and the peers send it again.
//!
//! The same rules apply to a leaderless replica. It keeps the objects of an older copy or an unclean shutdown.

use super::hosted::HostedReplica;
use crate::context::{ForkId, NodeContext};
use crate::event::Observation;
use crate::kv::{KeyValueService, open_empty_machine, open_machine};
use crate::leaderless::LeaderlessService;
use crate::log::{LogStart, ReplicaFault, ReplicatedLog, StateHealth};
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_replication::leaderless::{ClearedState, Start};
use fulcrum_replication::{HardState, Options, Replica, RestoredState};
use fulcrum_storage::{GroupStore, OpenedGroup, StorageError};
use fulcrum_types::{DataId, Fsync, GroupConfiguration, GroupId, Now};
use std::sync::Arc;

/// Opens replicas, with what the node knows about its last shutdown and its disk.
pub(crate) struct Opener {
    cores: Cores,
    entropy: Box<dyn FnMut() -> u64 + Send>,
    /// The previous incarnation closed the store cleanly.
    clean: bool,
    disk: DiskDoubts,
}

impl Opener {
    pub(crate) fn new(cores: Cores, entropy: Box<dyn FnMut() -> u64 + Send>, clean: bool, disk: DiskDoubts) -> Self {
        Self { cores, entropy, clean, disk }
    }

    /// Sets the doubts for the replicas that are opened from now on.
    pub(crate) fn set_doubts(&mut self, disk: DiskDoubts) {
        self.disk = disk;
    }

    /// Draws from the node's only source of randomness.
    pub(crate) fn random(&mut self) -> u64 {
        (self.entropy)()
    }

    /// The hard state of a new fork. No earlier loss of a journal's tail concerns it.
    pub(crate) fn hard_state_of_fork(&mut self, configuration: GroupConfiguration) -> HardState {
        HardState {
            data: self.new_data_id(),
            configuration,
            checked_tail: self.disk.dropped_tail_id,
            ..HardState::default()
        }
    }

    /// Opens a group's replica from the disk.
    pub(crate) fn open(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        group: GroupId,
        keyspace: Arc<Keyspace>,
    ) -> Result<HostedReplica, ReplicaFault> {
        let fork = node.forks.finish(&mut node.io.store, group);
        let opened = GroupStore::open(&node.io.store, group)?;
        self.assemble(node, now, opened, keyspace, fork)
    }

    /// Deletes a replica's log and state and opens it empty. It is then a learner.
    pub(crate) fn rebuild(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        group: GroupId,
        keyspace: Arc<Keyspace>,
        reason: String,
    ) -> Result<HostedReplica, ReplicaFault> {
        let opened = GroupStore::reset(&mut node.io.store, group)?;
        node.observe(Observation::Rebuilding { group, reason });
        self.assemble(node, now, opened, keyspace, None)
    }

    /// Deletes the state of a leaderless replica whose writes a quorum of its peers has, and opens it empty. It keeps
    /// its data id, because W members with new ids would stop the group. One batch has the removal and the new states.
    pub(crate) fn clear_leaderless(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        group: GroupId,
        keyspace: Arc<Keyspace>,
        hard_state: HardState,
        cleared: ClearedState,
    ) -> Result<HostedReplica, ReplicaFault> {
        let data = hard_state.data;
        let mut opened = GroupStore::reset(&mut node.io.store, group)?;
        opened.hard_state = Some(hard_state);
        self.assemble_leaderless(node, now, opened, keyspace, data, Some(cleared))
    }

    /// Opens a leaderless replica with its objects and a new data id.
    pub(super) fn open_with_new_data_id(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        group: GroupId,
        keyspace: Arc<Keyspace>,
    ) -> Result<HostedReplica, ReplicaFault> {
        let opened = GroupStore::open(&node.io.store, group)?;
        let data = self.new_data_id();
        self.assemble_leaderless(node, now, opened, keyspace, data, None)
    }

    fn assemble_leaderless(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        opened: OpenedGroup,
        keyspace: Arc<Keyspace>,
        data: DataId,
        cleared: Option<ClearedState>,
    ) -> Result<HostedReplica, ReplicaFault> {
        let start = Start { data, entropy: self.random(), dropped_tail: self.disk.dropped_tail_id };
        let service = LeaderlessService::open(node, now, opened, keyspace, start, cleared, self.disk.is_unchecked)?;
        Ok(HostedReplica::Leaderless(Box::new(service)))
    }

    fn new_data_id(&mut self) -> DataId {
        DataId(self.random().max(1))
    }

    /// The data id on disk if it can be trusted, else a new one.
    fn choose_data_id(
        &mut self,
        node: &mut NodeContext,
        group: GroupId,
        opened: &OpenedGroup,
        keyspace: &Keyspace,
    ) -> DataId {
        // An empty disk, or one that has lost a part of its journal, needs a new id in any case.
        let Some(stored) = opened.hard_state.as_ref().map(|state| state.data).filter(|data| *data != DataId::ZERO)
        else {
            return self.new_data_id();
        };
        if self.disk.has_lost_writes {
            let reason = "the journal was damaged, so acknowledged writes are missing";
            node.observe(Observation::NewData { group, reason });
            return self.new_data_id();
        }

        // Without `fsync = always`, only a clean shutdown proves that all acknowledged writes are on the disk.
        let trusted = self.clean || keyspace.options.fsync == Fsync::Always;
        if trusted && !self.disk.is_reverted {
            return stored;
        }

        // If the disk is an older copy, an ordered core reports that later through its hard state, and the log then
        // emits `NewData`. Do not emit it twice.
        if !self.disk.is_reverted {
            let reason = "unclean shutdown while fsync was not `always`; the last acknowledged writes may be lost";
            node.observe(Observation::NewData { group, reason });
        } else if keyspace.is_leaderless() {
            let reason = "the disk is an older copy, so acknowledged writes may be missing";
            node.observe(Observation::NewData { group, reason });
        }
        self.new_data_id()
    }

    /// Builds the service of a replica on its opened storage. `fork` is set if this incarnation has created that
    /// storage by a split, so that no doubt about the disk applies to it.
    fn assemble(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        opened: OpenedGroup,
        keyspace: Arc<Keyspace>,
        fork: Option<ForkId>,
    ) -> Result<HostedReplica, ReplicaFault> {
        let group = opened.storage.group();
        let data = match fork {
            Some(fork) => fork.data,
            None => self.choose_data_id(node, group, &opened, &keyspace),
        };
        if keyspace.is_leaderless() {
            return self.assemble_leaderless(node, now, opened, keyspace, data, None);
        }

        let (machine, damage) = match open_machine(node, group, opened.storage.generation(), &keyspace) {
            // The log is intact, so the replica can vote without its state.
            Err(error @ StorageError::Unreadable { .. }) => (open_empty_machine(node, group, &keyspace)?, Some(error)),
            machine => (machine?, None),
        };

        // The core of an ordered replica needs to know everything that makes its disk doubtful.
        let options = node.settings.options(group, &keyspace);
        let start = LogStart {
            boot: node.boot,
            data,
            is_new_fork: fork.is_some(),
            reverted: fork.is_none() && self.disk.is_reverted,
            unchecked: fork.is_none() && self.disk.is_unchecked,
            dropped_tail: self.disk.dropped_tail_id,
            applied: machine.applied().position.index.max(opened.base.position.index),
            fsync: keyspace.options.fsync,
            initial_mode: keyspace.initial_mode(),
            grace: keyspace.options.timing.grace,
        };

        // A replica with an unreadable state starts halted, and waits for a repair.
        let mut log = ReplicatedLog::open(opened, &start, now, |restored| (self.cores)(options, restored, now));
        if let Some(error) = damage {
            log.set_state_health(StateHealth::Halted(error.to_string()));
        }
        let service = KeyValueService::new(keyspace, log, machine);
        Ok(HostedReplica::Ordered(Box::new(service)))
    }
}

/// The reasons why the disk may lack acknowledged writes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DiskDoubts {
    /// The id of the last recovery that dropped a tail of the journal, or 0 if none did. A new id makes the replicas
    /// compare their logs with those of their peers.
    pub(crate) dropped_tail_id: u64,
    /// The disk is an older copy of this node's disk.
    pub(crate) is_reverted: bool,
    /// A salvage has removed acknowledged writes. Unlike an older copy, such a disk never starts its group by itself.
    pub(crate) has_lost_writes: bool,
    /// The node opens replicas before it has received the recorded disk version.
    pub(crate) is_unchecked: bool,
}

/// Creates the protocol core of a replica.
pub type Cores = Box<dyn Fn(Options, RestoredState, Now) -> Box<dyn Replica + Send> + Send>;

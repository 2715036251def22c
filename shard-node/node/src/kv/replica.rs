//! The log and the state of one replica, and its place in the cluster map.
//!
//! [`LocalReplica`] holds no requests. It checks and evaluates them for the other parts of the service, which borrow
//! it.

mod dirty_keys;
mod local_reads;
mod quota_checks;
mod readiness;
mod receipts;
mod request_checks;
mod slot_checks;

pub(super) use receipts::ServedRequest;
pub(crate) use request_checks::scan_bounds;

use super::state_machine::{Limits, StateMachine, Transactions};
use crate::context::NodeContext;
use crate::log::ReplicatedLog;
use dirty_keys::DirtyKeys;
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_replication::Input;
use fulcrum_storage::{Generation, StorageError};
use fulcrum_types::{ClusterVersion, GroupId, LogPosition, Mode, ModeChange, Participant, RequestError, SlotSet};
use std::sync::Arc;

/// This node's replica of a group.
pub(crate) struct LocalReplica {
    pub(super) id: GroupId,
    pub(super) log: ReplicatedLog,
    pub(super) machine: StateMachine,
    keyspace: Arc<Keyspace>,
    /// The slots that `keyspace` assigns to this group.
    mapped_slots: SlotSet,
    /// Whether `keyspace` lists this group as a parent or a child.
    has_split: bool,
    /// The end of the log at the first refusal for the quota.
    admitted_through: Option<LogPosition>,
    /// Exists only while local reads meet unapplied entries.
    dirty_keys: Option<Box<DirtyKeys>>,
}

impl LocalReplica {
    pub(super) fn new(keyspace: Arc<Keyspace>, log: ReplicatedLog, machine: StateMachine) -> Self {
        let id = log.id();
        Self {
            id,
            log,
            machine,
            mapped_slots: keyspace.slots.set_of(id),
            has_split: keyspace.scaling.has_split(id),
            admitted_through: None,
            dirty_keys: None,
            keyspace,
        }
    }

    pub(super) fn keyspace(&self) -> &Arc<Keyspace> {
        &self.keyspace
    }

    /// The number of slots that the cluster map assigns to this group.
    pub(super) fn slot_count(&self) -> usize {
        self.mapped_slots.len()
    }

    /// Whether the cluster map has decided a split that the applied state has not settled.
    pub(crate) fn lacks_split(&self) -> bool {
        let owned = self.machine.ownership().owned_slots();
        self.has_split && owned.is_none_or(|owned| !owned.is_subset(&self.mapped_slots))
    }

    /// Whether the state is empty or that of an ancestor, from before the split that created this group.
    pub(super) fn predates_group(&self) -> bool {
        let ownership = self.machine.ownership();
        let owned = ownership.owned_slots().unwrap_or(SlotSet::ALL);
        let overlaps = |parent: &GroupId| !(owned & self.keyspace.slots.set_of(*parent)).is_empty();
        self.lacks_split() && !ownership.is_fork() && self.keyspace.scaling.parents.get(&self.id).is_some_and(overlaps)
    }

    /// Applies changed options of the keyspace.
    pub(super) fn set_keyspace(&mut self, keyspace: Arc<Keyspace>) {
        let options = &keyspace.options;
        self.log.set_fsync(options.fsync);

        // The core needs only three of the options.
        let mode_change = keyspace.alteration.mode_change;
        let concerns_core = options.min_in_sync != self.keyspace.options.min_in_sync
            || options.wait_after_restart != self.keyspace.options.wait_after_restart
            || mode_change != self.keyspace.alteration.mode_change;
        if concerns_core {
            let min_in_sync = options.min_in_sync as usize;
            self.log.input(Input::Alter { min_in_sync, mode_change, wait_after_restart: options.wait_after_restart });
        }

        if !Arc::ptr_eq(&self.keyspace, &keyspace) {
            self.mapped_slots = keyspace.slots.set_of(self.id);
            self.has_split = keyspace.scaling.has_split(self.id);
        }
        self.keyspace = keyspace;
    }

    /// The mode that clients can rely on: the mode in the cluster map, or `async` if the group has switched to `async`
    /// and the map is outdated.
    pub(super) fn mode(&self) -> Mode {
        if self.map_lacks_switch_to_async() { Mode::Async } else { self.keyspace.options.mode }
    }

    /// Whether the group has switched to `async`, and the cluster map does not show that yet.
    pub(super) fn map_lacks_switch_to_async(&self) -> bool {
        let group = self.log.last_status();
        let map_is_old = group.mode_change > ModeChange::number_of(self.keyspace.alteration.mode_change);
        map_is_old && group.mode.may_lose_writes() && !self.keyspace.options.mode.may_lose_writes()
    }

    pub(super) fn applied(&self) -> LogPosition {
        self.machine.applied().position
    }

    /// The transactions in the applied state.
    pub(super) fn transactions(&self) -> &Transactions {
        self.machine.transactions()
    }

    /// This group as a participant of transactions.
    pub(super) fn as_participant(&self) -> Participant {
        Participant::new(self.keyspace.id, self.id)
    }

    /// Returns the error with which a non-primary replica rejects a request that needs the primary.
    pub(super) fn not_primary(&self, node: &NodeContext) -> RequestError {
        let status = self.log.last_status();
        if status.needs_forced_start {
            return RequestError::NoDataLeft;
        }
        match status.lost_majority() {
            Some((have, need)) => RequestError::NoMajority { group: self.id, have, need },
            None => self.explain_wait(RequestError::NotPrimary { hint: self.log.hint(&node.io) }),
        }
    }

    /// Replaces a redirect if the group waits for absent members, so that the client learns their names.
    pub(super) fn explain_wait(&self, redirect: RequestError) -> RequestError {
        let nodes = &self.log.last_status().awaited_members;
        if nodes.is_empty() { redirect } else { RequestError::AwaitsNodes { group: self.id, nodes: nodes.clone() } }
    }
}

pub(super) fn invalid(reason: String) -> RequestError {
    RequestError::Invalid { reason }
}

/// Opens a group's state machine, using the given generation of its stored state.
pub(crate) fn open_machine(
    node: &NodeContext,
    group: GroupId,
    generation: Generation,
    keyspace: &Keyspace,
) -> Result<StateMachine, StorageError> {
    StateMachine::open(&node.io.store, group, generation, limits(keyspace, group), node.cache_share)
}

/// Opens a state machine without records. It stands in for one that cannot be opened, and must apply nothing.
pub(crate) fn open_empty_machine(
    node: &NodeContext,
    group: GroupId,
    keyspace: &Keyspace,
) -> Result<StateMachine, StorageError> {
    // No stored state has this generation.
    let unused = Generation(u32::MAX);
    open_machine(node, group, unused, keyspace)
}

/// Returns the limits for a keyspace's state machines. All replicas use the same limits, because they derive them from
/// the same keyspace options.
fn limits(keyspace: &Keyspace, group: GroupId) -> Limits {
    Limits {
        retention: keyspace.options.idempotency_retention,
        tombstones: keyspace.options.tombstone_retention,
        partitioning: keyspace.options.partitioning(),
        version_base: keyspace.version_base,
        initial_version: keyspace.initial_cluster_version.unwrap_or(ClusterVersion::FIRST),
        ancestors: keyspace.scaling.lineage(group).skip(1).collect(),
        ..Limits::default()
    }
}

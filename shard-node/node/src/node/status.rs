//! What a node reports about itself and its replicas, for status, metrics and checks.

use super::{DiskUse, Node};
use crate::group_status::{GroupStatus, ReplicaView};
use crate::kv::KeyValueService;
use crate::kv::state_machine::VersionBases;
use crate::replicas::HostedReplica;
use bytes::Bytes;
use fulcrum_replication::Status;
use fulcrum_replication::leaderless::{self, Object, Table};
use fulcrum_storage::{Certificate, DiskSpace, Fullness, Space, StorageCounts, StorageError, certificates};
use fulcrum_types::{
    BootId, Decision, Direction, GroupId, Index, KeyRange, LogPosition, MapVersion, Mono, NodeId, Now, Participant,
    Role, TransactionId, VersionVector,
};
use std::collections::{BTreeMap, BTreeSet};

/// The status of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// The node.
    pub node: NodeId,
    /// The node's current incarnation.
    pub boot: BootId,
    /// Version of the cluster map that the node uses.
    pub map_version: MapVersion,
    /// Number of replicas that the node hosts.
    pub replicas: usize,
    /// Number of replicas that are quiescent, because their groups are idle.
    pub quiescent: usize,
    /// Replicas that have stopped, with the reason.
    pub stopped: BTreeMap<GroupId, String>,
    /// Replicas with an unreadable table, with the reason.
    pub damaged: BTreeMap<GroupId, String>,
    /// Groups without a replica here, whose keys from before their split are on this node.
    pub spares: BTreeSet<GroupId>,
    /// Groups whose keys from before their split are on a node without a replica, with one such node.
    pub spares_elsewhere: BTreeMap<GroupId, NodeId>,
    /// Whether a running split can still create a group with this node as a member.
    pub has_undecided_fork: bool,
    /// Number of requests that wait.
    pub waiting: usize,
    /// Number of waiting requests that are watch polls.
    pub watching: usize,
    /// Number of pins for backups and snapshots, across all replicas.
    pub pinned: usize,
    /// Bytes staged and not durable yet.
    pub staged_bytes: usize,
    /// Space on the node's disk. None if unknown.
    pub disk: Option<DiskSpace>,
    /// The part of the disk that gives way before writes do.
    pub disk_use: DiskUse,
    /// Whether the disk has reached its reserve, so that the node rejects writes that add data.
    pub is_disk_full: bool,
    /// The keyspaces with a quota and a replica here, by name: their usage and their limit in bytes.
    pub quotas: BTreeMap<String, (u64, u64)>,
    /// Counts of the storage.
    pub storage: StorageCounts,
    /// Why the node must stop, if it must.
    pub fatal: Option<String>,
}

/// The unfinished transactions in a replica's state. Available on backups and learners as well as on the primary.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnfinishedTransactions {
    /// Transactions that are prepared and not resolved, each with its home group.
    pub prepared: Vec<(TransactionId, Participant)>,
    /// Transactions that were committed here and that some participants may not have resolved.
    pub unresolved: Vec<TransactionId>,
    /// Number of locked keys.
    pub locked_keys: usize,
    /// Whether any key has an intent.
    pub intents: bool,
}

impl Node {
    /// The status of the node.
    #[must_use]
    pub fn status(&self) -> NodeStatus {
        let settings = &self.context.settings;
        let damaged = self.replicas.damaged().iter();
        NodeStatus {
            node: settings.node,
            boot: self.context.boot,
            map_version: self.context.map_version(),
            replicas: self.replicas.running().len(),
            quiescent: self.replicas.quiescence().len(),
            stopped: self.replicas.stopped().clone(),
            damaged: damaged.map(|(group, damage)| (*group, damage.reason().to_owned())).collect(),
            spares: self.hosting.spares().collect(),
            spares_elsewhere: self.hosting.spares_elsewhere().collect(),
            has_undecided_fork: self.splits.has_undecided_fork(settings.node),
            waiting: self.context.requests.len(),
            watching: self.replicas.services().map(KeyValueService::waiting_polls).sum(),
            pinned: self.replicas.services().map(KeyValueService::pinned_states).sum(),
            staged_bytes: self.context.io.store.pending_bytes(),
            // The event loop fills in the disk space, because `Node` has no access to the file system.
            disk: None,
            disk_use: self.disk_budget.uses(),
            quotas: self.context.quotas(),
            is_disk_full: self.context.io.store.fullness() != Fullness::Normal,
            storage: self.context.io.store.counts(),
            fatal: self.replicas.fatal().map(str::to_owned),
        }
    }

    /// The last entry that the replica of an ordered group has applied.
    #[must_use]
    pub fn applied_position(&self, group: GroupId) -> Option<LogPosition> {
        Some(self.replicas.service(group)?.machine().applied().position)
    }

    /// The writes that the replica of a leaderless group has, up to the first gap of each actor.
    #[must_use]
    pub fn clock_base(&self, group: GroupId) -> Option<VersionVector> {
        Some(self.replicas.leaderless(group)?.clock_base())
    }

    /// Whether this node is the group's primary, and has a lease or is quiescent. Silence of a peer ends quiescence.
    #[must_use]
    pub fn leads(&self, group: GroupId, now: Now) -> bool {
        let Some(service) = self.replicas.service(group) else { return false };
        let status = service.core_status(now);
        status.role == Role::Primary
            && status.ready
            && (status.lease_left.is_some() || self.replicas.quiescence().contains(group))
    }

    /// The groups that this node leads, and that have enough replicas for a write. Coordinators send no prepare for a
    /// transaction unless some node names each of its groups.
    #[must_use]
    pub fn writable_groups(&self, now: Now) -> Vec<GroupId> {
        let is_writable = |group: &GroupId| {
            let is_quiescent = self.replicas.quiescence().contains(*group);
            self.replicas.service(*group).is_some_and(|service| service.is_writable(now, is_quiescent))
        };
        self.replicas.groups().filter(is_writable).collect()
    }

    /// The free space above the reserve, in bytes. 0 while the disk is full.
    #[must_use]
    pub fn spare_bytes(&self) -> u64 {
        self.context.io.store.spare_bytes()
    }

    /// The size of each replica's state on the disk, in bytes. It includes garbage.
    #[must_use]
    pub fn replica_bytes(&self) -> BTreeMap<GroupId, u64> {
        let groups = self.replicas.groups();
        groups.map(|group| (group, self.context.io.store.state_bytes(group))).collect()
    }

    /// The part of [`Self::replica_bytes`] that a split would store twice.
    #[must_use]
    pub fn bookkeeping_bytes(&self) -> BTreeMap<GroupId, u64> {
        let groups = self.replicas.groups();
        groups.map(|group| (group, self.context.io.store.bookkeeping_bytes(group))).collect()
    }

    /// The statuses of all replicas, in order of their groups. Call [`Node::update_quiescent`] first if leases or
    /// staleness bounds matter.
    pub fn group_statuses(&self, now: Now) -> impl Iterator<Item = GroupStatus> {
        let store = &self.context.io.store;
        let replicas = self.replicas.running().iter();
        replicas.map(move |(id, replica)| {
            let mut status = replica.status(now);
            status.has_orphaned_keys = store.has_orphaned_keys(*id);
            status.sealed_for = replica.is_sealed().then(|| self.splits.sealed_for(*id, now.mono));
            // The core of a quiescent replica sees no heartbeats. A silent member would have resumed it.
            if self.replicas.quiescence().contains(*id) {
                status.live_members = status.core.configuration.in_sync.len();
                status.hears_primary = true;
            }
            status
        })
    }

    /// The lowest and the highest replicated time of the groups here, in milliseconds since the Unix epoch. None if no
    /// group's time is known.
    #[must_use]
    pub fn group_times(&self, now: Mono) -> Option<(u64, u64)> {
        let times = || self.replicas.services().filter_map(|service| service.id_time(now));
        Some((times().min()?.0, times().max()?.0))
    }

    /// The status of one replica's protocol core.
    #[must_use]
    pub fn group_status(&self, group: GroupId, now: Now) -> Option<Status> {
        Some(match self.replicas.get(group)? {
            HostedReplica::Ordered(service) => service.log().status(now),
            HostedReplica::Leaderless(service) => service.status(now).core,
        })
    }

    /// The view of one replica. A leaderless replica includes its values of `keys`.
    #[must_use]
    pub fn replica_view(&self, group: GroupId, keys: &[Bytes], now: Now) -> Option<ReplicaView> {
        Some(match self.replicas.get(group)? {
            HostedReplica::Ordered(service) => service.view(now),
            HostedReplica::Leaderless(service) => service.view(&self.context.io.store, keys, now),
        })
    }

    /// The loss certificates on this node's disk, by group and epoch. If a certificate lists no diverged entries, the
    /// extent of the loss is unknown: this node has not seen the log of the old primary.
    pub fn certificates(&self) -> Result<Vec<Certificate>, StorageError> {
        let mut all = Vec::new();
        let here = self.replicas.groups();
        let all_groups: BTreeSet<GroupId> = here.chain(self.hosting.stored().with_certificates()).collect();
        for group in all_groups {
            all.extend(self.certificates_of(group)?);
        }
        Ok(all)
    }

    /// Returns a pair that changes whenever the loss certificates do.
    pub fn certificates_version(&self) -> (BootId, u64) {
        (self.context.boot, self.context.io.store.certificate_writes())
    }

    /// Like [`Node::certificates`], but reads only the certificates of one group.
    pub fn certificates_of(&self, group: GroupId) -> Result<Vec<Certificate>, StorageError> {
        certificates(&self.context.io.store, group)
    }

    /// The version bases of each replica.
    pub fn version_bases(&self) -> BTreeMap<GroupId, VersionBases> {
        self.replicas
            .services()
            .map(|service| (service.log().id(), service.machine().version_bases().clone()))
            .collect()
    }

    /// Returns a replica's applied index and a checksum of its state. Replicas of a group with the same applied index
    /// have the same checksum. Reads the whole state.
    pub fn checksum(&self, group: GroupId) -> Result<Option<(Index, u64)>, StorageError> {
        let Some(service) = self.replicas.service(group) else {
            return Ok(None);
        };
        let machine = service.machine();
        let index = machine.applied().position.index;
        Ok(Some((index, machine.checksum(&self.context.io.store)?)))
    }

    /// Whether a replica with a log has yet to apply the end of a split. Intended for invariant checks.
    #[must_use]
    pub fn has_unsettled_split(&self) -> bool {
        self.replicas.services().any(|service| service.replica().is_unsettled())
    }

    /// The unfinished transactions in a replica's state, as of the last applied entry. Intended for invariant checks.
    pub fn unfinished(&self, group: GroupId) -> Result<Option<UnfinishedTransactions>, StorageError> {
        let Some(service) = self.replicas.service(group) else {
            return Ok(None);
        };
        let machine = service.machine();
        let intents = machine.intents_between(&self.context.io.store, &KeyRange::default(), Direction::Forward, 1)?;
        Ok(Some(UnfinishedTransactions {
            prepared: machine.transactions().prepared().map(|(id, prepared)| (id, prepared.home)).collect(),
            unresolved: machine.transactions().unresolved().map(|(id, _)| id).collect(),
            locked_keys: machine.transactions().locked_keys(),
            intents: !intents.is_empty(),
        }))
    }

    /// How a transaction ended at a replica, as of the last applied entry. `None` if the replica knows of no decision.
    /// Intended for invariant checks.
    pub fn decision_on(&self, group: GroupId, id: TransactionId) -> Result<Option<Decision>, StorageError> {
        let Some(service) = self.replicas.service(group) else {
            return Ok(None);
        };
        service.machine().transactions().decision_on(&self.context.io.store, id)
    }

    /// The status of a leaderless replica's protocol core.
    #[must_use]
    pub fn leaderless_status(&self, group: GroupId, now: Now) -> Option<leaderless::Status> {
        self.replicas.leaderless(group)?.status(now).leaderless
    }

    /// Checks all invariants of a leaderless replica. Its steps check only those that no peer or disk can break.
    pub fn check_leaderless_invariants(&self, group: GroupId) -> Result<(), &'static str> {
        self.replicas.leaderless(group).map_or(Ok(()), |service| service.check_invariants())
    }

    /// All objects of a leaderless replica, in key order. Intended for invariant checks.
    pub fn objects(&self, group: GroupId) -> Result<Option<Vec<(Bytes, Object)>>, StorageError> {
        let Some(service) = self.replicas.leaderless(group) else {
            return Ok(None);
        };

        let undecodable = || StorageError::Undecodable { space: Space::State, reason: "object".into() };
        let records = service.table(&self.context.io.store, Table::Objects)?.into_iter();
        let objects = records.map(|(key, record)| Ok((key, Object::decode(&record).ok_or_else(undecodable)?)));
        objects.collect::<Result<_, _>>().map(Some)
    }

    /// How many objects a leaderless replica stores, and how many records its indexes have. Intended for invariant
    /// checks.
    pub fn leaderless_records(&self, group: GroupId) -> Result<Option<(usize, usize)>, StorageError> {
        let Some(service) = self.replicas.leaderless(group) else {
            return Ok(None);
        };
        let count = |table| Ok::<_, StorageError>(service.table(&self.context.io.store, table)?.len());
        Ok(Some((count(Table::Objects)?, count(Table::Dots)? + count(Table::Tasks)?)))
    }
}

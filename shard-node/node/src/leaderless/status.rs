//! What the service reports about its replica.

use super::LeaderlessService;
use crate::context::NodeContext;
use crate::event::Observation;
use crate::group_status::{GroupStatus, ReplicaView, TransactionsStatus};
use crate::unready::Unready;
use bytes::Bytes;
use fulcrum_replication::leaderless::{self, Counts, Object, Table};
use fulcrum_replication::{PeerStatus, Status};
use fulcrum_storage::{Record, StorageError, Store};
use fulcrum_types::{DataId, DataSize, Direction, Epoch, GroupId, Index, LogPosition, Mode, Now, Role, VersionVector};

/// Reports the changes in the status of a core as observations.
#[derive(Default)]
pub(super) struct StatusReporter {
    /// The counts of the last report. `None` before the first one, which makes the counters of the keyspace visible.
    counts: Option<Counts>,
    needs_forced_start: bool,
}

impl StatusReporter {
    pub(super) fn report(&mut self, node: &mut NodeContext, group: GroupId, status: &leaderless::Status) {
        let counts = status.counts;
        let before = self.counts.replace(counts);
        if before != Some(counts) {
            let before = before.unwrap_or_default();
            node.observe(Observation::LeaderlessCounts {
                group,
                dropped_writes: counts.dropped_writes - before.dropped_writes,
                read_repairs: counts.read_repairs - before.read_repairs,
                repair_bytes: counts.repair_bytes - before.repair_bytes,
                scrub_differences: counts.scrub_differences - before.scrub_differences,
            });
        }

        if status.needs_forced_start && !self.needs_forced_start {
            node.observe(Observation::MembersLostData { group });
        }
        self.needs_forced_start = status.needs_forced_start;
    }
}

impl LeaderlessService {
    pub(crate) fn clock_base(&self) -> VersionVector {
        self.core.clock().base()
    }

    /// The size of the replica, if it is in sync and has dropped the keys of other groups.
    pub(crate) fn size(&self, now: Now) -> Option<DataSize> {
        let is_settled = !(self.ownership.keeps_orphaned_slots() && self.keyspace.scaling.has_split(self.id));
        (is_settled && self.core.is_ready()).then(|| self.core.status(now.mono).totals.size())
    }

    pub(crate) fn retained_bytes(&self) -> u64 {
        self.core.retained_bytes()
    }

    pub(crate) fn check_invariants(&self) -> Result<(), &'static str> {
        self.core.check_invariants()
    }

    pub(crate) fn status(&self, now: Now) -> GroupStatus {
        let status = self.core.status(now.mono);
        GroupStatus {
            group: self.id,
            keyspace: self.keyspace.id,
            name: self.keyspace.name.clone(),
            mode: Mode::Leaderless,
            min_in_sync: self.keyspace.options.write_quorum,
            missing_voters: Vec::new(),
            live_members: 0,
            hears_primary: false,
            core: self.common_status(&status),
            size: status.totals.size(),
            largest_slot: self.core.largest_slot(),
            has_orphaned_keys: false,
            sealed_for: None,
            oldest_cut: None,
            history: Default::default(),
            traffic: self.hot_slots.traffic(now.mono),
            hot_keys: self.hot_slots.hot_keys(),
            transactions: TransactionsStatus::default(),
            cluster_version: None,
            leaderless: Some(status),
        }
    }

    /// Returns the view of this replica. It omits keys that are absent or cannot be read.
    pub(crate) fn view(&self, store: &Store, keys: &[Bytes], now: Now) -> ReplicaView {
        let values = keys.iter().filter_map(|key| {
            let end = [&key[..], &[0_u8][..]].concat();
            let record = self.records.range(store, Table::Objects, key, &end, Direction::Forward).next()?.ok()?;
            let object = Object::decode(&record.value?)?;
            Some((key.clone(), object.visible(self.keyspace.options.conflicts, now.wall_ms)))
        });

        ReplicaView {
            status: self.status(now),
            epoch_starts: Vec::new(),
            actor: self.core.actor(),
            clock: self.core.clock().base(),
            values: values.collect(),
        }
    }

    /// Returns the status in the form that all modes share. Epoch and indexes are 0.
    fn common_status(&self, status: &leaderless::Status) -> Status {
        // A peer's lag is its backlog of writes, and the time for which it has delayed garbage collection.
        let configuration = self.membership.configuration().clone();
        let peer = |peer: &leaderless::PeerStatus| PeerStatus {
            node: peer.node,
            in_sync: peer.in_sync,
            matched: Index::ZERO,
            silent_for: peer.silent,
            probation: Default::default(),
            lag_entries: peer.backlog,
            lag: peer.blocking,
            snapshot: false,
        };

        let members = configuration.in_sync.iter().map(|member| member.node);
        let suspended = members.filter(|member| self.core.suspends(*member)).collect();

        // A replica that has not taken over the data yet appears as a learner.
        Status {
            role: if status.ready { Role::Peer } else { Role::Learner },
            epoch: Epoch::ZERO,
            version: configuration.version,
            configuration,
            primary: None,
            ready: status.ready && !status.needs_forced_start,
            lease_left: None,
            last: LogPosition::default(),
            persisted: Index::ZERO,
            commit: Index::ZERO,
            applied: Index::ZERO,
            compacted: LogPosition::default(),
            staleness: status.staleness,
            needs_forced_start: status.needs_forced_start,
            peers: status.peers.iter().map(peer).collect(),
            waits_for: Vec::new(),
            missing_members: Vec::new(),
            suspended,
            reported: Vec::new(),
        }
    }

    /// Checks that the replica counts for quorums.
    pub(crate) fn readiness(&self) -> Result<(), Unready> {
        if self.core.is_ready() { Ok(()) } else { Err(Unready::NotInSync(self.id)) }
    }

    /// Whether the replica has caught up with its peers, and the group has never lost the data of all its members.
    pub(crate) fn is_served_with_peers(&self) -> bool {
        let has_peers = self.membership.configuration().in_sync.len() > 1;
        has_peers && self.core.is_ready() && self.core.timeline() == DataId::ZERO
    }

    /// Reads all records of a table.
    pub(crate) fn table(&self, store: &Store, table: Table) -> Result<Vec<(Bytes, Bytes)>, StorageError> {
        let mut records = Vec::new();
        for record in self.records.range(store, table, &[], &[], Direction::Forward) {
            if let Record { key, value: Some(value), .. } = record? {
                records.push((key, value));
            }
        }
        Ok(records)
    }
}

//! Probes are gets that reach a node without the network, at the moments when a local read could be stale.
//!
//! - After a commit, a probe reads recently written keys at the primary. A backup then gets the same keys, also as
//!   a transaction would read and validate them.
//! - After a change of the configuration, an outdated grant or a stall, a probe reads a key that is never dirty.

use super::PendingGet;
use crate::environment::host::Caller;
use crate::environment::metadata::Change;
use crate::environment::network::Endpoint;
use crate::plan::features::Feature;
use crate::world::World;
use bytes::Bytes;
use fulcrum_replication::ordered::Body;
use fulcrum_replication::{Message, Status};
use fulcrum_types::{
    ConfigVersion, GroupId, GroupRequest, Level, NodeId, Operation, Query, ReadRequest, Receipt, Role,
    TransactionOperation,
};
use std::time::Duration;

/// Probes choose among this many of a group's last written keys.
const WRITTEN_KEYS: usize = 4;

impl World {
    /// Records the keys that a request writes.
    pub(crate) fn note_written_keys(&mut self, request: &GroupRequest) {
        if !self.plan.has(Feature::LocalReads) {
            return;
        }
        let of_transaction = match &request.operation {
            Operation::Transaction(TransactionOperation::Transact(transact)) => &transact.part.writes[..],
            Operation::Transaction(TransactionOperation::Prepare(prepare)) => &prepare.part.writes[..],
            _ => &[],
        };

        let written = &mut self.local_reads.group(request.group).written;
        for key in request.operation.write_ops().map(|op| &op.key).chain(of_transaction.iter().map(|op| &op.key)) {
            written.retain(|other| other != key);
            written.insert(0, key.clone());
            written.truncate(WRITTEN_KEYS);
        }
    }

    /// Sometimes reads at a primary after a commit. The commit of a transaction also changes the keys of other groups.
    pub(crate) fn probe_after_commit(&mut self, receipt: &Receipt) {
        let is_probed = self.plan.has(Feature::LocalReads) && self.has_load && !receipt.acknowledged_by.is_empty();
        if !is_probed || !self.rng.percent(50) {
            return;
        }
        let any_group = self.plan.groups[self.rng.index(self.plan.groups.len())].group;
        let group = self.rng.one_of(&[receipt.group, any_group]);

        let mut keys = self.local_reads.group(group).written.clone();
        self.rng.shuffle(&mut keys);
        keys.truncate(self.rng.one_of(&[1, 1, 2, 3]));
        if let Some(primary) = self.metadata.read(group).primary
            && !keys.is_empty()
        {
            self.send_probe(group, primary, Operation::Read(ReadRequest::new(Level::Linearizable, Query::get(keys))));
        }
    }

    /// Repeats a get that the primary has just answered at another replica, in any mode.
    pub(super) fn repeat_at_backup(&mut self, receipt: &Receipt, get: &PendingGet) {
        let mut others = self.plan.map.replicas(receipt.group).to_vec();
        others.retain(|node| *node != receipt.replica);
        if self.has_load
            && let Some(backup) = self.rng.pick(&others)
        {
            self.send_probe(receipt.group, backup, local_get(get.keys.clone()));
            for step in get.as_local_steps(self.hosts[&backup].clock.read(self.now).wall_ms) {
                self.send_probe(receipt.group, backup, Operation::Transaction(step));
            }
        }
    }

    /// Probes the holders after a change that no read lease may outlast. A restarted primary makes no such
    /// change, because it keeps all members.
    pub(crate) fn probe_after_change(&mut self, Change { group, before, after, .. }: &Change) {
        let keeps_leases = before.in_sync == after.in_sync && before.primary == after.primary && !after.is_voting();
        if !self.plan.has(Feature::LocalReads) || keeps_leases {
            return;
        }

        // A candidate can make promises while its compare-and-swap is in flight. It then leads only after their end.
        if after.epoch > before.epoch {
            self.local_reads.group(*group).promoted_in = Some(after.version);
        } else {
            self.probe_holders(*group, after.version);
        }
    }

    /// Records the commits of a replica. Probes the holders if it has just begun to lead after a promotion.
    pub(crate) fn observe_replica(&mut self, group: GroupId, status: &Status) {
        if !self.plan.has(Feature::LocalReads) {
            return;
        }
        let observed = self.local_reads.group(group);
        // A learner can be a late fork, whose commit index belongs to the log of its ancestor.
        if status.role != Role::Learner {
            observed.committed = observed.committed.max(status.commit);
        }

        let leads = |version: &mut ConfigVersion| status.role == Role::Primary && status.version >= *version;
        if let Some(version) = observed.promoted_in.take_if(leads) {
            self.probe_holders(group, version);
        }
    }

    /// Requires that the leases from before a configuration have ended, and probes their holders.
    fn probe_holders(&mut self, group: GroupId, version: ConfigVersion) {
        let observed = self.local_reads.group(group);
        observed.changed_in = observed.changed_in.max(version);
        for node in Vec::from_iter(observed.grants.keys().copied()) {
            self.probe_lease(group, node);
        }
    }

    /// Records an append that reaches a node. Returns whether it has a grant of an earlier configuration or incarnation.
    pub(crate) fn note_append(&mut self, from: NodeId, to: NodeId, group: GroupId, message: &Message) -> bool {
        let Body::Append { heartbeat, .. } = &message.body else { return false };
        let observed = self.local_reads.group(group);
        let newest = observed.appended_in.entry(to).or_default();
        *newest = message.header.version.max(*newest);
        if heartbeat.read_lease.is_zero() {
            return false;
        }

        observed.grants.insert(to, (from, message.clone()));
        message.header.version < observed.changed_in || heartbeat.returned_boot != self.hosts[&to].boot
    }

    /// Probes a node that has stalled since it read its clock.
    pub(crate) fn probe_after_stall(&mut self, node: NodeId) {
        if self.plan.has(Feature::LocalReads) && self.hosts[&node].stale_clock.is_some() {
            for group in self.groups_on(node) {
                self.probe_lease(group, node);
            }
        }
    }

    /// Sends a local read that a backup serves whenever it believes in its lease.
    pub(crate) fn probe_lease(&mut self, group: GroupId, node: NodeId) {
        if let Some(key) = self.unused_key(group, "probe") {
            self.send_probe(group, node, local_get(vec![key]));
        }
    }

    fn send_probe(&mut self, group: GroupId, node: NodeId, operation: Operation) {
        if self.hosts[&node].node.is_some()
            && let Some(keyspace) = self.plan.map.keyspace_of(group)
        {
            let request = GroupRequest {
                keyspace: keyspace.id,
                group,
                map_version: self.map_at(Endpoint::Node(node)).version(),
                deadline: Duration::from_secs(5),
                operation,
            };
            self.submit(node, Caller::Probe, request);
        }
    }
}

fn local_get(keys: Vec<Bytes>) -> Operation {
    Operation::Read(ReadRequest { is_local: true, ..ReadRequest::new(Level::Linearizable, Query::get(keys)) })
}

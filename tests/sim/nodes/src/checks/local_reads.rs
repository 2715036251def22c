//! Checks each local read when its backup answers. The checks never ask a replica whether it has a lease.
//!
//! | property | a local read requires that |
//! | --- | --- |
//! | lease | the mode is `sync`, and the backup has received an append since the members or the primary changed |
//! | log | it holds every entry that any replica had committed when the get arrived |
//! | values | it agrees with an earlier response of the primary, unless its position is later |
//! | position | the receipt names a committed entry |
//! | session | the first position of a session includes all earlier commits |
//!
//! A stale value is visible for only a few milliseconds, so clients rarely meet one. [`probes`] read at these moments.
//! [`transactions`] applies the same checks to the reads and validations of transactions.

mod probes;
mod transactions;

use crate::environment::host::Caller;
use crate::plan::features::Feature;
use crate::run::situations::Situation;
use crate::workloads::local_reads::sends_token;
use crate::world::{RunFailure, World};
use bytes::Bytes;
use fulcrum_node::event::RequestId;
use fulcrum_replication::Message;
use fulcrum_routing_policy::local_reads::is_dirty;
use fulcrum_types::{
    Answer, Answered, ConfigVersion, GroupId, GroupRequest, Index, Level, NodeId, Operation, Query, ReadCheck,
    ReadRequest, Receipt, RequestError, StalenessBasis, VersionedValue,
};
use std::collections::BTreeMap;

/// The observations by which local reads are judged. Unused without [`Feature::LocalReads`].
#[derive(Default)]
pub(crate) struct LocalReads {
    groups: BTreeMap<GroupId, ObservedGroup>,
    gets: BTreeMap<(NodeId, RequestId), PendingGet>,
}

#[derive(Default)]
struct ObservedGroup {
    /// The highest commit index of any member.
    committed: Index,
    /// The last configuration that changed the members, the primary or the mode.
    changed_in: ConfigVersion,
    /// A later such configuration, whose new primary does not lead yet.
    promoted_in: Option<ConfigVersion>,
    /// The newest configuration in which each node has received an append.
    appended_in: BTreeMap<NodeId, ConfigVersion>,
    /// The last append with a grant that each node has received, and its sender.
    grants: BTreeMap<NodeId, (NodeId, Message)>,
    /// The last written keys, newest first.
    written: Vec<Bytes>,
    /// The last value that the primary has returned for each key, with the index of that read.
    returned: BTreeMap<Bytes, (Index, Option<VersionedValue>)>,
}

/// A linearizable get or a local step of a transaction, with the state of its group when it arrived.
struct PendingGet {
    caller: Caller,
    keys: Vec<Bytes>,
    is_local: bool,
    /// Set for a step of a transaction: the reads that it validates, if any.
    checks: Option<Vec<ReadCheck>>,
    /// The index in the session's token.
    seen: Option<Index>,
    committed: Index,
    changed_in: ConfigVersion,
    /// What the primary had returned for each key.
    returned: Vec<Option<(Index, Option<VersionedValue>)>>,
}

impl LocalReads {
    fn group(&mut self, group: GroupId) -> &mut ObservedGroup {
        self.groups.entry(group).or_default()
    }

    /// Returns the last append with a grant that a node has received, and its sender.
    pub(crate) fn last_grant(&self, group: GroupId, node: NodeId) -> Option<(NodeId, Message)> {
        self.groups.get(&group)?.grants.get(&node).cloned()
    }
}

impl PendingGet {
    fn check_values(&self, index: Index, values: &[Option<VersionedValue>]) -> Result<(), RunFailure> {
        for ((key, value), returned) in self.keys.iter().zip(values).zip(&self.returned) {
            if let Some((at, expected)) = returned
                && index <= *at
                && value != expected
            {
                let reason = format!("{key:?} has {value:?}, but the primary had returned {expected:?} at {at}");
                return Err(RunFailure::new("local reads (values)", reason));
            }
        }
        Ok(())
    }

    fn begins_session(&self) -> bool {
        self.seen.is_none() && matches!(self.caller, Caller::Session(attempt) if sends_token(attempt.session))
    }
}

impl World {
    /// Records what a linearizable get must reflect.
    pub(crate) fn note_get(&mut self, node: NodeId, id: RequestId, caller: Caller, request: &GroupRequest) {
        if !self.plan.has(Feature::LocalReads) {
            return;
        }
        let (keys, seen, is_local, checks) = match &request.operation {
            Operation::Read(read @ ReadRequest { level: Level::Linearizable, query: Query::Get { keys, .. }, .. }) => {
                (keys.clone(), read.seen, read.is_local, None)
            }
            Operation::Transaction(step) if step.is_local() => {
                let (keys, seen, checks) = transactions::contents_of(step);
                (keys, seen, true, Some(checks))
            }
            _ => return,
        };

        let observed = self.local_reads.group(request.group);
        let get = PendingGet {
            caller,
            is_local,
            checks,
            seen: seen.map(|seen| seen.index),
            committed: observed.committed,
            changed_in: observed.changed_in,
            returned: keys.iter().map(|key| observed.returned.get(key).cloned()).collect(),
            keys,
        };
        self.local_reads.gets.insert((node, id), get);
    }

    /// Checks the response to a linearizable get at the moment its node sends it.
    pub(crate) fn check_get(&mut self, node: NodeId, id: RequestId, result: &Result<Answered, RequestError>) {
        let Some(get) = self.local_reads.gets.remove(&(node, id)) else { return };
        if get.checks.is_some() {
            return self.check_local_step(node, &get, result);
        }
        match result {
            Ok(Answered { answer: Answer::Values(values), receipt }) if receipt.basis == StalenessBasis::ReadLease => {
                self.count_local_read(&get, receipt, values);
                let verdict = self.check_holder(&get, receipt).and_then(|()| get.check_values(receipt.index, values));
                if let Err(RunFailure { property, reason, .. }) = verdict {
                    self.fail(property, format!("{node} read {} at {}: {reason}", receipt.group, receipt.position()));
                }
            }
            Ok(Answered { answer: Answer::Values(values), receipt }) if !get.is_local => {
                let returned = values.iter().map(|value| (receipt.index, value.clone()));
                self.local_reads.group(receipt.group).returned.extend(get.keys.iter().cloned().zip(returned));
                self.repeat_at_backup(receipt, &get);
            }
            Err(RequestError::NotPrimary { .. }) if get.is_local => self.record.count(Situation::LocalReadWithoutLease),
            Err(error) if get.is_local && is_dirty(error) => self.record.count(Situation::LocalReadOfDirtyKey),
            _ => {}
        }
    }

    fn check_holder(&self, get: &PendingGet, receipt: &Receipt) -> Result<(), RunFailure> {
        let observed = &self.local_reads.groups[&receipt.group];
        if observed.appended_in.get(&receipt.replica).is_none_or(|version| *version < get.changed_in) {
            let reason = format!("its lease has outlasted the change to {}", get.changed_in);
            return Err(RunFailure::new("local reads (lease)", reason));
        }
        if self.metadata.read(receipt.group).is_voting() {
            return Err(RunFailure::new("local reads (lease)", "a majority can commit without it".into()));
        }
        if get.begins_session() && receipt.index < get.committed {
            let reason = format!("a session begins before the committed entry {}", get.committed);
            return Err(RunFailure::new("local reads (session)", reason));
        }

        let Some(status) = self.status(receipt.group, receipt.replica) else { return Ok(()) };
        if status.last.index < get.committed {
            let reason = format!("its log ends at {}, but entry {} was committed", status.last, get.committed);
            return Err(RunFailure::new("local reads (log)", reason));
        }
        if receipt.index > observed.committed.max(status.commit).max(get.seen.unwrap_or_default()) {
            return Err(RunFailure::new("local reads (position)", "no replica has committed that entry".into()));
        }
        Ok(())
    }

    fn count_local_read(&mut self, get: &PendingGet, receipt: &Receipt, values: &[Option<VersionedValue>]) {
        let is_probe = matches!(get.caller, Caller::Probe);
        let situations = [
            (Situation::LocalRead, true),
            (Situation::LocalReadOfClient, !is_probe),
            (Situation::LocalReadWithToken, get.seen.is_some()),
            (Situation::LocalReadOfBatch, values.len() > 1),
            (Situation::LocalReadOfExpiringValue, values.iter().flatten().any(|value| value.expires_at_ms != 0)),
            (Situation::LocalReadBehindCommit, receipt.index < get.committed),
            (Situation::LocalReadAfterRestart, self.hosts[&receipt.replica].off_at.is_some()),
            (Situation::LocalReadAfterSplit, self.has_split(receipt.group)),
            (Situation::LocalReadAfterModeChange, self.plan.mode_of(receipt.group).is_voting()),
            (Situation::LocalReadInGroupOfFive, self.plan.map.replicas(receipt.group).len() >= 5),
        ];
        for (situation, _) in situations.into_iter().filter(|(_, applies)| *applies) {
            self.record.count(situation);
        }
    }
}

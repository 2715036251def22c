//! Records the reads and commits of transactions, which do not pass the dispatcher's requests.

use super::{KEYS_PER_REQUEST, Round, Sample, Usage};
use bytes::Bytes;
use fulcrum_advice::{Access, Request, UsedFeature};
use fulcrum_cluster::ClusterMap;
use fulcrum_coordinator::TransactionObserver;
use fulcrum_routing::RoutingTable;
use fulcrum_routing::local_reads::transaction_allows;
use fulcrum_types::{CommitRequest, GroupId, Locking, PrepareRequest, Receipt, SessionToken, TransactionRead};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// An intent keeps its key dirty for about as long as this many writes: the prepare, the commit and the resolution.
const WRITES_PER_INTENT: usize = 3;

/// Adds the transactions of the router's coordinator to the usage.
pub(crate) struct TransactionUsage {
    pub(crate) usage: Arc<Usage>,
    pub(crate) table: Arc<RoutingTable>,
}

impl TransactionObserver for TransactionUsage {
    fn is_active(&self) -> bool {
        self.usage.is_on()
    }

    fn on_read(&self, read: &TransactionRead, receipts: &[Receipt], took: Duration) {
        let may_be_local = read.ranges.is_empty() && read.locking == Locking::None;
        let count = if read.consistent && receipts.len() > 1 { 2 } else { 1 };
        let rounds = vec![round_of_reads(receipts, &read.session, may_be_local); count];
        let keys = read.keys.iter().map(|key| (key.keyspace.as_str(), &key.what));
        self.usage.transaction_read(&self.table.view().map, keys, rounds, took);
    }

    fn on_commit(&self, commit: &CommitRequest, receipts: &[Receipt], took: Duration) {
        let map = self.table.view().map.clone();
        // A commit without a home group only validates its reads, in one round.
        let Some(home) = home_group(&map, commit) else {
            let round = round_of_reads(receipts, &commit.session, commit.ranges.is_empty());
            let keys = commit.reads.iter().map(|read| (read.keyspace.as_str(), &read.what.key));
            return self.usage.transaction_read(&map, keys, vec![round], took);
        };

        let spans_groups = receipts.iter().any(|receipt| receipt.group != home);
        let kind = if spans_groups { Request::CrossGroupCommit } else { Request::Commit };
        let rounds = rounds_of_commit(commit, receipts, home);
        self.usage.transaction(&map, kind, &Sample { rounds, keys: 0, took: Some(took) });

        for write in &commit.writes {
            let Some(keyspace) = map.keyspace_by_name(&write.keyspace) else { continue };
            let writes = if keyspace.group_of(&write.what.key) == home { 1 } else { WRITES_PER_INTENT };
            let keys = std::iter::repeat_n(&write.what.key, writes);
            self.usage.update(keyspace, |usage| usage.written_keys.add_keys(keys));
        }
    }
}

/// The rounds of replication that a commit waits for if they are long and its keys are idle (rule "schedules"). The
/// advice takes their number only from here.
fn rounds_of_commit(commit: &CommitRequest, receipts: &[Receipt], home: GroupId) -> Vec<Round> {
    let calls = receipts.iter().map(|receipt| (receipt.group, Access::Write));
    let mut mutations = commit.writes.iter().map(|write| &write.what.mutation);
    let home_votes_last = mutations.any(|mutation| mutation.is_increment() || mutation.is_append());
    let is_retry = commit.priority.0 != commit.id;
    if !home_votes_last && !is_retry && receipts.len() <= PrepareRequest::PARALLEL_MAX {
        return vec![calls.collect()];
    }

    let (decision, prepares): (Round, Round) = calls.partition(|(group, _)| *group == home);
    vec![prepares, decision]
}

/// One round of reads or validations. It names the calls that would be local in `sync`, whatever the present mode is.
fn round_of_reads(receipts: &[Receipt], session: &SessionToken, may_be_local: bool) -> Round {
    let access =
        |group| if may_be_local && transaction_allows(session, group) { Access::Local } else { Access::Linearizable };
    receipts.iter().map(|receipt| (receipt.group, access(receipt.group))).collect()
}

impl Usage {
    /// Records a read or a validation, and its keys with the names of their keyspaces.
    fn transaction_read<'a>(
        &self,
        map: &ClusterMap,
        keys: impl ExactSizeIterator<Item = (&'a str, &'a Bytes)>,
        rounds: Vec<Round>,
        took: Duration,
    ) {
        let sample = Sample { rounds, keys: keys.len() as u32, took: Some(took) };
        self.transaction(map, Request::TransactionRead, &sample);
        for (name, key) in keys.take(KEYS_PER_REQUEST) {
            let Some(keyspace) = map.keyspace_by_name(name) else { continue };
            self.update(keyspace, |usage| usage.read_keys.add_keys(std::iter::once(key)));
        }
    }

    /// Records a read or commit in each of its keyspaces.
    fn transaction(&self, map: &ClusterMap, kind: Request, sample: &Sample) {
        let keyspaces = sample.rounds.iter().flatten().filter_map(|(group, _)| map.keyspace_of(*group));
        let keyspaces: BTreeMap<_, _> = keyspaces.map(|keyspace| (keyspace.id, keyspace)).collect();
        for keyspace in keyspaces.into_values() {
            self.feature(keyspace, UsedFeature::Transactions);
            self.sample(keyspace, kind, sample.clone());
        }
    }
}

fn home_group(map: &ClusterMap, commit: &CommitRequest) -> Option<GroupId> {
    let written = commit.writes.first().map(|write| (&write.keyspace, &write.what.key));
    let checked = commit.conditions.first().map(|condition| (&condition.keyspace, &condition.what.key));
    let (keyspace, key) = written.or(checked)?;
    Some(map.keyspace_by_name(keyspace)?.group_of(key))
}

//! Records the reads and commits of transactions, which do not pass the dispatcher's requests.

use super::{Round, Sample, Usage};
use fulcrum_advice::{Access, Request, UsedFeature};
use fulcrum_cluster::ClusterMap;
use fulcrum_coordinator::TransactionObserver;
use fulcrum_routing::RoutingTable;
use fulcrum_types::{CommitRequest, GroupId, Receipt};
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

    fn on_read(&self, is_consistent: bool, receipts: &[Receipt], took: Duration) {
        let round = receipts.iter().map(|receipt| (receipt.group, Access::Linearizable)).collect();
        let count = if is_consistent && receipts.len() > 1 { 2 } else { 1 };
        self.usage.transaction(&self.table.view().map, Request::TransactionRead, vec![round; count], took);
    }

    fn on_commit(&self, commit: &CommitRequest, receipts: &[Receipt], took: Duration) {
        let map = self.table.view().map.clone();
        // A commit without a home group only validates its reads, in one round.
        let Some(home) = home_group(&map, commit) else { return self.on_read(false, receipts, took) };

        let calls = receipts.iter().map(|receipt| (receipt.group, Access::Write));
        let (decision, prepares): (Round, Round) = calls.partition(|(group, _)| *group == home);
        let kind = if prepares.is_empty() { Request::Commit } else { Request::CrossGroupCommit };
        self.usage.transaction(&map, kind, vec![prepares, decision], took);

        for write in &commit.writes {
            let Some(keyspace) = map.keyspace_by_name(&write.keyspace) else { continue };
            let writes = if keyspace.group_of(&write.what.key) == home { 1 } else { WRITES_PER_INTENT };
            let keys = std::iter::repeat_n(&write.what.key, writes);
            self.usage.update(keyspace, |usage| usage.written_keys.add_keys(keys));
        }
    }
}

impl Usage {
    /// Records a read or commit in each of its keyspaces.
    fn transaction(&self, map: &ClusterMap, kind: Request, rounds: Vec<Round>, took: Duration) {
        let keyspaces = rounds.iter().flatten().filter_map(|(group, _)| map.keyspace_of(*group));
        let keyspaces: BTreeMap<_, _> = keyspaces.map(|keyspace| (keyspace.id, keyspace)).collect();
        let sample = Sample { rounds, keys: 0, took: Some(took) };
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

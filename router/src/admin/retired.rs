//! Removes the groups that a scale has left without slots. Every router does this.
//!
//! A retired group stays for its keyspace's `idempotency_retention`, because watches resume from its log and late
//! lookups of transactions still reach it. It also stays until all participants have resolved the transactions that it
//! committed, and until an operator has closed its losses, because the lost entries are deleted with the group.
//! A running backup keeps it too, because its snapshot can hold the slots that it has released since.
//! Unlike a dropped group, it needs no pause, because a group without slots prepares nothing.
//!
//! The router measures the retention from the moment when it first sees the group as retired. A restart of all routers
//! therefore delays the removal, and a wrong wall clock cannot hasten it.

use crate::admin::drops::{DropError, KeyspaceDrops};
use crate::admin::losses::LossLedger;
use fulcrum_cluster::Keyspace;
use fulcrum_types::{GroupId, Participant};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Interval between two checks for retired groups.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// Time limit for one attempt to remove a group.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs forever, and removes each retired group as soon as that is safe.
pub(crate) async fn follow(drops: KeyspaceDrops, losses: Arc<LossLedger>) {
    // When this router first saw each group as retired.
    let mut first_seen: BTreeMap<GroupId, Instant> = BTreeMap::new();
    loop {
        sleep(CHECK_EVERY).await;
        let map = drops.table.view().map.clone();
        first_seen.retain(|group, _| map.is_retired(*group));

        for keyspace in map.keyspaces().values().filter(|keyspace| !keyspace.dropping) {
            for &group in &keyspace.scaling.retired {
                let retired_for = first_seen.entry(group).or_insert_with(Instant::now).elapsed();
                if retired_for < keyspace.options.idempotency_retention {
                    continue;
                }

                let removed = timeout(ATTEMPT_TIMEOUT, remove(&drops, &losses, keyspace, group)).await;
                match removed.unwrap_or(Err(DropError::Late)) {
                    Ok(true) => tracing::info!(keyspace = keyspace.name, %group, "removed a retired group"),
                    Ok(false) => {}
                    Err(why) => tracing::debug!(%group, %why, "cannot remove a retired group yet; retrying"),
                }
            }
        }
    }
}

/// Removes a group, unless open losses, a backup or unresolved transactions still need it. Returns whether this router
/// has removed it.
async fn remove(
    drops: &KeyspaceDrops,
    losses: &LossLedger,
    keyspace: &Arc<Keyspace>,
    group: GroupId,
) -> Result<bool, DropError> {
    if losses.has_open(group).await? {
        return Ok(false);
    }

    let participant = Participant { keyspace: keyspace.id, group };
    if !keyspace.is_leaderless() && drops.is_pinned(participant).await? {
        return Ok(false);
    }
    if keyspace.may_hold_transactions() {
        drops.check_resolved(participant).await?;
    }

    Ok(drops.store.remove_retired(group).await?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_api::wire::internal::GroupLosses;
    use fulcrum_api::wire::v1::failover_report_response::Certificate;
    use fulcrum_cluster::map::ClusterId;
    use fulcrum_cluster::{KeyspaceOptions, NodeInfo};
    use fulcrum_metadata::EmbeddedMetadata;
    use fulcrum_metadata::{ClusterStore, Revision};
    use fulcrum_os::ManualClock;
    use fulcrum_server::routing::GroupClient;
    use fulcrum_server::routing::RoutingTable;
    use fulcrum_types::{
        Answer, Answered, CutAnswer, Mode, MoveChange, MoveId, NodeId, Operation, RequestError, Traffic,
    };

    /// Answers only the probes for backups.
    struct FakeGroups {
        pinned: GroupId,
    }

    #[async_trait::async_trait]
    impl GroupClient for FakeGroups {
        async fn ask(&self, to: Participant, operation: Operation, _: Duration) -> Result<Answered, RequestError> {
            if !matches!(operation, Operation::Cut(_)) {
                return Err(RequestError::DeadlineExceeded);
            }
            let answer = if to.group == self.pinned { CutAnswer::Pinned } else { CutAnswer::Done };
            Ok(Answered { answer: Answer::Cut(answer), receipt: crate::admin::backup::tests::receipt(to.group) })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_retired_group_stays_for_the_retention_and_while_it_has_unknown_commits_an_open_loss_or_a_backup() {
        let id = ClusterId::new("test").unwrap();
        let metadata = EmbeddedMetadata::in_memory(id.clone(), Arc::new(ManualClock::default()));
        let store = ClusterStore::open(Arc::new(metadata), id).await.unwrap();
        let (node, ttl) = (NodeInfo::new("127.0.0.1:1"), Duration::from_secs(60));
        store.register_node(NodeId(1), node, ttl).await.unwrap();
        let mut retired: Vec<GroupId> = Vec::new();
        for (name, mode) in
            [("plain", Mode::Async), ("commits", Mode::Sync), ("loss", Mode::Async), ("backup", Mode::Async)]
        {
            let options = KeyspaceOptions::of(mode, 1);
            let (id, _) = store.create_keyspace(name, options).await.unwrap();
            store.begin_scale(name, 9, Traffic::default(), 0, &Default::default()).await.unwrap();
            let map = store.cancel_scale(name).await.unwrap();
            let finished = store.change_move(&map, id, MoveId(1), 1, &MoveChange::Finish).await;
            retired.extend(&finished.unwrap().keyspace(id).unwrap().scaling.retired);
        }
        let loss = Certificate {
            group: retired[2].0,
            old_epoch: 1,
            new_epoch: 2,
            extent_known: true,
            acknowledged_lost: 1,
            loss_id: 7,
            ..Certificate::default()
        };
        let losses = GroupLosses { parts: vec![loss], ..GroupLosses::default() };
        let stored = store.replace_losses(retired[2], Revision::ABSENT, Some(&losses));
        stored.await.unwrap();
        let drops = KeyspaceDrops {
            groups: Arc::new(FakeGroups { pinned: retired[3] }),
            table: Arc::new(RoutingTable::new(store.load_map().await.unwrap())),
            store: store.clone(),
        };
        tokio::spawn(follow(drops, Arc::new(LossLedger::new(store.clone()))));
        let removed_after = async |seconds| {
            sleep(Duration::from_secs(seconds)).await;
            let map = store.load_map().await.unwrap();
            Vec::from_iter(retired.iter().map(|group| map.is_drained(*group)))
        };
        assert_eq!(removed_after(599).await, [false; 4]);
        assert_eq!(removed_after(10).await, [true, false, false, false]);
        assert_eq!(LossLedger::new(store.clone()).close(retired[2], &[7]).await, Ok(true));
        assert_eq!(removed_after(10).await, [true, false, true, false]);
    }
}

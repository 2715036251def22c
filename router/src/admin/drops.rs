//! Drops keyspaces without leaving locks in other keyspaces.
//!
//! Other groups can need a group's vote or its record of a commit. A group may therefore be removed only after all its
//! transactions have ended, and no other group needs their records. [`KeyspaceDrops::finish`] takes three steps:
//!
//! 1. The cluster map hides the keyspace from clients. From then on the drop survives a crash of this router: every
//!    router runs [`KeyspaceDrops::follow`], which finishes such drops.
//! 2. An entry in each group's log closes the group. The group then prepares and commits no more transactions.
//! 3. When no group has open transactions, the router removes the keyspace's groups from the cluster map and adds
//!    their ids to the map's `drained` list. A participant that is still in doubt treats a group in that list as one
//!    whose record has expired.

use fulcrum_api::task;
use fulcrum_cluster::ClusterMap;
use fulcrum_metadata::{ClusterStore, StoreError};
use fulcrum_os::entropy::random_u64;
use fulcrum_routing::{GroupClient, RoutingTable};
use fulcrum_types::{
    Answer, CutAnswer, CutId, CutOperation, CutPause, CutStep, Fingerprint, GroupId, KeyspaceId, Operation,
    PAUSE_FOREVER, Participant, RequestError, TransactionAnswer, TransactionOperation,
};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// Time limit for a group to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Mean interval between checks for unfinished drops of other routers, in milliseconds. The actual interval is random,
/// 2 to 6 s, so that routers take turns.
const FOLLOW_EVERY_MS: u64 = 4_000;
/// Time limit for finishing one drop that another router began. The router then tries the next unfinished drop.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of pending transactions that a group returns for one `List` request.
const LISTED_MAX: u32 = 1_024;

/// Why a keyspace has not been removed yet.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DropError {
    #[error("its groups did not answer before the deadline")]
    Late,
    #[error("group {} cannot be closed yet ({})", .0, .1.why())]
    Silent(GroupId, RequestError),
    #[error("transactions of group {0} are not yet resolved in all their groups")]
    Unresolved(GroupId),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Finishes drops of keyspaces.
#[derive(Clone)]
pub(crate) struct KeyspaceDrops {
    pub(crate) groups: Arc<dyn GroupClient>,
    pub(crate) table: Arc<RoutingTable>,
    pub(crate) store: ClusterStore,
}

impl KeyspaceDrops {
    /// Completes the drop of a keyspace that is already hidden from clients. Waits until the keyspace's transactions
    /// are resolved, then returns the cluster map without the keyspace. Several routers may run this at the same time.
    /// Gives up at `until`, even if groups do not answer.
    pub(crate) async fn finish(&self, keyspace: KeyspaceId, until: Instant) -> Result<Arc<ClusterMap>, DropError> {
        // Retry until the deadline. The last error then explains what the drop was waiting for.
        let mut last_error = DropError::Late;
        let attempts = async {
            loop {
                match self.drain_and_remove(keyspace).await {
                    Ok(map) => return map,
                    Err(error) => last_error = error,
                }
                sleep(RETRY_PAUSE).await;
            }
        };

        let finished = timeout_at(until, attempts).await;
        finished.map_err(|_| last_error)
    }

    /// Makes one attempt at steps 2 and 3.
    async fn drain_and_remove(&self, keyspace: KeyspaceId) -> Result<Arc<ClusterMap>, DropError> {
        let map = self.store.load_map().await?;
        self.drain(&map, keyspace).await?;
        let is_drained = true;
        Ok(self.store.finish_drop(keyspace, is_drained).await?)
    }

    /// Runs forever and periodically completes unfinished keyspace drops, regardless of which router began them.
    pub(crate) async fn follow(self) {
        loop {
            let pause_ms = FOLLOW_EVERY_MS / 2 + random_u64() % FOLLOW_EVERY_MS;
            sleep(Duration::from_millis(pause_ms)).await;

            let map = self.table.view().map.clone();
            for keyspace in map.dropping_keyspaces() {
                let name = &keyspace.name;
                match self.finish(keyspace.id, Instant::now() + FOLLOW_TIMEOUT).await {
                    Ok(_) => tracing::info!(keyspace = name, "removed a dropped keyspace"),
                    Err(why) => tracing::warn!(
                        keyspace = name,
                        %why,
                        "cannot remove a dropped keyspace yet, will retry; to remove it now, run `fulcrum keyspace drop {name} --yes --force`"
                    ),
                }
            }
        }
    }

    /// Closes the keyspace's groups to new commits. Succeeds once none of them has an open transaction.
    async fn drain(&self, map: &ClusterMap, keyspace: KeyspaceId) -> Result<(), DropError> {
        let groups = map.transactional_groups().filter(|group| group.keyspace == keyspace);
        let groups: Vec<Participant> = groups.collect();
        task::try_join_all(groups.iter().map(|group| self.close(*group))).await?;
        task::try_join_all(groups.iter().map(|group| self.check_resolved(*group))).await?;
        Ok(())
    }

    async fn ask(&self, group: Participant, operation: Operation) -> Result<Answer, DropError> {
        let answered = self.groups.ask(group, operation, ANSWER_TIMEOUT).await;
        let answered = answered.map_err(|error| DropError::Silent(group.group, error))?;
        Ok(answered.answer)
    }

    /// Pauses a group forever, so that it prepares and commits nothing more.
    async fn close(&self, group: Participant) -> Result<(), DropError> {
        // Use the same cut id for every attempt, so that a retry finds the group already closed.
        let step = CutStep::Pause(CutPause { id: CutId::OF_DROP, duration: PAUSE_FOREVER, ..CutPause::default() });
        match self.ask(group, Operation::Cut(CutOperation::Step(step))).await? {
            Answer::Cut(CutAnswer::Paused(_)) => Ok(()),
            _ => Err(DropError::Silent(group.group, RequestError::TransactionsPaused)),
        }
    }

    /// Succeeds if the group has no transaction in doubt, and no unresolved commit. Read locks do not count.
    async fn check_resolved(&self, group: Participant) -> Result<(), DropError> {
        let list = TransactionOperation::List { limit: LISTED_MAX };
        let Answer::Transaction(TransactionAnswer::List(pending)) =
            self.ask(group, Operation::Transaction(list)).await?
        else {
            return Err(DropError::Unresolved(group.group));
        };

        // Treat a full list as unresolved. The group lists in-doubt transactions first, so a list cut off at
        // `LISTED_MAX` may omit unresolved commits.
        let is_full = pending.len() >= LISTED_MAX as usize;
        if is_full || pending.iter().any(|info| info.fingerprint != Fingerprint::READ_LOCKS) {
            Err(DropError::Unresolved(group.group))
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_cluster::map::ClusterId;
    use fulcrum_cluster::{KeyspaceOptions, NodeInfo};
    use fulcrum_metadata::EmbeddedMetadata;
    use fulcrum_os::SystemClock;
    use fulcrum_types::{Answered, Mode, NodeId};

    struct SilentGroups;

    #[async_trait::async_trait]
    impl GroupClient for SilentGroups {
        async fn ask(&self, _: Participant, _: Operation, deadline: Duration) -> Result<Answered, RequestError> {
            sleep(deadline).await;
            Err(RequestError::DeadlineExceeded)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_drop_ends_at_its_deadline_and_gives_the_reason() {
        let id = ClusterId::new("test").unwrap();
        let metadata = EmbeddedMetadata::in_memory(id.clone(), Arc::new(SystemClock));
        let store = ClusterStore::open(Arc::new(metadata), id).await.unwrap();
        let address = "127.0.0.1:1";
        let node = NodeInfo::new(address);
        let ttl = Duration::from_secs(60);
        store.register_node(NodeId(1), node, ttl).await.unwrap();
        let options = KeyspaceOptions::of(Mode::Sync, 1);
        store.create_keyspace("a", options).await.unwrap();
        let (keyspace, map) = store.begin_drop("a").await.unwrap();
        let drops = KeyspaceDrops { groups: Arc::new(SilentGroups), table: Arc::new(RoutingTable::new(map)), store };
        let began = Instant::now();
        for (wait_ms, reason) in [(4_700, "cannot be closed yet"), (500, "before the deadline")] {
            let until = Instant::now() + Duration::from_millis(wait_ms);
            let why = drops.finish(keyspace, until).await.unwrap_err().to_string();
            assert!(why.contains(reason), "{why}");
            assert!(Instant::now() <= until + Duration::from_millis(2), "{:?}", began.elapsed());
        }
    }
}

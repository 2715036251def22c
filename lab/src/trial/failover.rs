//! Loses an acknowledged write of an `async` keyspace in a real failover.

use super::call::Call;
use super::writes::Write;
use super::{EventKind, State};
use fulcrum_api::wire::v1;
use fulcrum_keys::text::show_key;
use fulcrum_types::{GroupConfiguration, GroupId, Level, RequestError};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;

/// Each failover takes about 2 s, so a trial has no more than this many.
const FAILOVERS_MAX: u64 = 3;
/// The response waits for the failover, so the write needs this deadline.
const DEADLINE_MIN: Duration = Duration::from_secs(4);
/// Limit of each wait for a change of the group's configuration.
const CHANGE_WITHIN: Duration = Duration::from_secs(3);
const POLL_EVERY: Duration = Duration::from_millis(10);

type Written = Result<v1::WriteResponse, RequestError>;

impl Call {
    /// Passes on the write of one key in an `async` keyspace.
    pub(super) async fn async_write(&self, write: &Write, send: BoxFuture<'static, Written>) -> Written {
        let Write { keyspace, key, operation, .. } = write;
        if self.timeout.is_some_and(|timeout| timeout < DEADLINE_MIN) {
            self.record_gap(EventKind::LostWrites, keyspace, "writes with a deadline below 4 s");
            return send.await;
        }
        if self.state.report().count(EventKind::LostWrites) >= FAILOVERS_MAX
            || keyspace.options.replication_factor < 2
            || !self.state.choices.selects_once(EventKind::LostWrites, keyspace, operation, key)
        {
            return send.await;
        }

        // A new primary acknowledges nothing until its backups have heard from it. It serves this read afterwards.
        let _ = self.state.client.keyspace(&keyspace.name).get(key.clone()).at(Level::Session).await;

        // In a task of its own, the node is restarted even if the program stops waiting.
        let failover = self.state.spawn(self.state.clone().lose(keyspace.group_of(key), send));
        let stopped = || RequestError::Unknown { reason: "the cluster has stopped".to_owned() };
        let (written, is_lost) = failover.await.ok().flatten().ok_or_else(stopped)?;
        if is_lost {
            let text = format!(
                "a failover lost your acknowledged {operation} of `{}`; `async` allows that; `sync` would not",
                show_key(key)
            );
            self.state.report().record(EventKind::LostWrites, keyspace, text);
        }
        written
    }
}

impl State {
    /// Sends a write while the primary reaches no backup, and then replaces the primary. Also returns whether that has
    /// lost the write.
    async fn lose(self: Arc<Self>, group: GroupId, send: BoxFuture<'static, Written>) -> (Written, bool) {
        // Only one node may be down at a time.
        let Ok(mut cluster) = self.cluster.try_lock() else { return (send.await, false) };
        let Some(cluster) = cluster.as_mut() else { return (send.await, false) };
        let store = cluster.store().clone();
        let before = configuration_when(&store, group, |configuration| configuration.in_sync.len() > 1).await;
        let Some(primary) = before.and_then(|before| before.primary) else { return (send.await, false) };

        cluster.silence_node(primary);
        let written = send.await;
        cluster.crash_node(primary).await;
        cluster.heal_network();
        let after = configuration_when(&store, group, |after| after.primary.is_some_and(|new| new != primary)).await;
        // Without this node, the other two still serve all groups.
        let _ = cluster.restart_node(primary).await;

        let receipt = written.as_ref().ok().and_then(|response| response.receipt.as_ref());
        let is_lost = after.is_some() && receipt.is_some_and(|receipt| receipt.replica == primary.0);
        (written, is_lost)
    }
}

async fn configuration_when(
    store: &fulcrum_metadata::ClusterStore,
    group: GroupId,
    is_wanted: impl Fn(&GroupConfiguration) -> bool,
) -> Option<GroupConfiguration> {
    let wait = async {
        loop {
            match store.configuration(group).await {
                Ok(Some(configuration)) if is_wanted(&configuration) => return configuration,
                _ => tokio::time::sleep(POLL_EVERY).await,
            }
        }
    };
    tokio::time::timeout(CHANGE_WITHIN, wait).await.ok()
}

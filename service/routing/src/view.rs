//! The routing view: what this process knows about the cluster.
//!
//! A request takes one [`RoutingView`] from the [`RoutingTable`]. The metadata store and the receipts of
//! responses update the table, which copies the view if a request still uses it.

use crate::node_table::NodeTable;
use crate::stored_version::StoredVersion;
use fulcrum_cluster::keyspace::Keyspace;
use fulcrum_cluster::limits::MAX_MAP_WAIT;
use fulcrum_cluster::map::ClusterMap;
use fulcrum_routing_policy::{ClusterView, Primary, local_reads};
use fulcrum_server::metrics::{Metrics, register_release};
use fulcrum_types::{
    GroupConfiguration, GroupId, KeyspaceId, Level, LogPosition, MapVersion, NodeId, Receipt, RequestError, Role,
};
use parking_lot::{Mutex, RwLock, RwLockWriteGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long reads avoid a replica that could not prove their staleness bound.
const STALE_FOR: Duration = Duration::from_secs(1);

/// How long the groups of a keyspace may reject requests after a split has ended. Its child must start first.
const SPLIT_SETTLES_WITHIN: Duration = Duration::from_secs(1);

/// A consistent snapshot of the cluster map and of each group's known primary, with the current health and distance of
/// each node.
#[derive(Clone, Debug)]
pub struct RoutingView {
    /// The cluster map.
    pub map: Arc<ClusterMap>,
    primaries: BTreeMap<GroupId, Primary>,
    /// The replicas outside the in-sync set, for the groups that have any.
    learners: BTreeMap<GroupId, Vec<NodeId>>,
    /// When each keyspace last had a planned split in an earlier map, if that was recently.
    split_at: BTreeMap<KeyspaceId, Instant>,
    /// Empty unless the view comes from a [`RoutingTable`].
    pub(crate) nodes: NodeTable,
}

impl RoutingView {
    /// Creates a view without known primaries.
    #[must_use]
    pub fn new(map: Arc<ClusterMap>) -> Self {
        Self::with_primaries(map, [])
    }

    /// Creates a view with these primaries.
    #[must_use]
    pub fn with_primaries(map: Arc<ClusterMap>, primaries: impl IntoIterator<Item = (GroupId, Primary)>) -> Self {
        Self {
            map,
            primaries: primaries.into_iter().collect(),
            learners: BTreeMap::new(),
            split_at: BTreeMap::new(),
            nodes: NodeTable::default(),
        }
    }

    /// Returns the last known primary of the group.
    #[must_use]
    pub fn primary(&self, group: GroupId) -> Option<Primary> {
        self.primaries.get(&group).copied()
    }

    /// Returns the round-trip time from this process to a node, once it is measured.
    #[must_use]
    pub fn round_trip(&self, node: NodeId) -> Option<Duration> {
        self.nodes.round_trip(node)
    }

    /// Returns the round-trip time to the farthest node. It uses the best time that each node has ever had, so that a
    /// slow node or link does not pass for distance.
    pub(crate) fn farthest_round_trip(&self) -> Duration {
        let distance = |node: &NodeId| self.nodes.get(*node)?.best_round_trip().or_else(|| self.round_trip(*node));
        self.map.nodes().keys().filter_map(distance).max().unwrap_or_default()
    }

    /// Returns the backup for a local read, if a healthy one in the in-sync set is much nearer than the primary.
    #[must_use]
    pub fn near_backup(&self, group: GroupId, rotation: u64) -> Option<NodeId> {
        local_reads::near_backup(self, group, rotation, |node| {
            !self.learners(group).contains(&node) && self.nodes.suspects(&[node]).is_empty()
        })
    }

    fn learners(&self, group: GroupId) -> &[NodeId] {
        self.learners.get(&group).map_or(&[], Vec::as_slice)
    }

    /// Returns the relation of a node's monotonic clock to that of this process, once the node has answered a probe.
    #[must_use]
    pub fn node_clock(&self, node: NodeId) -> Option<super::NodeClock> {
        self.nodes.get(node)?.clock.lock().best()
    }

    /// Has a node probed if its requests stay unanswered.
    pub fn check_soon(&self, node: NodeId) {
        if let Some(health) = self.nodes.get(node) {
            health.check.notify_one();
        }
    }

    /// Returns whether this process has a zone, and the node is not in it.
    #[must_use]
    pub fn is_outside_zone(&self, node: NodeId) -> bool {
        self.nodes.is_outside_zone(&self.map, node)
    }

    /// Returns whether a split of the keyspace is planned or has just ended. Requests are then often retried.
    #[must_use]
    pub fn is_splitting(&self, keyspace: &Keyspace, now: Instant) -> bool {
        let has_just_split = self.split_at.get(&keyspace.id).is_some_and(|at| now < *at + SPLIT_SETTLES_WITHIN);
        has_just_split || !keyspace.scaling.plans.is_empty()
    }

    /// Remembers the splits of the current map, before a newer one replaces it.
    fn note_splits(&mut self) {
        self.split_at.retain(|_, at| at.elapsed() < SPLIT_SETTLES_WITHIN);
        let splitting = self.map.keyspaces().values().filter(|keyspace| !keyspace.scaling.plans.is_empty());
        self.split_at.extend(splitting.map(|keyspace| (keyspace.id, Instant::now())));
    }
}

impl ClusterView for RoutingView {
    fn is_responsive(&self, node: NodeId) -> bool {
        self.nodes.get(node).is_some_and(|health| !health.is_suspected())
    }

    fn map(&self) -> &ClusterMap {
        &self.map
    }

    fn primary(&self, group: GroupId) -> Option<Primary> {
        RoutingView::primary(self, group)
    }

    fn round_trip(&self, node: NodeId) -> Option<Duration> {
        RoutingView::round_trip(self, node)
    }

    fn best_round_trip(&self, node: NodeId) -> Option<Duration> {
        self.nodes.get(node)?.best_round_trip()
    }

    fn is_outside_zone(&self, node: NodeId) -> bool {
        RoutingView::is_outside_zone(self, node)
    }

    fn is_avoided(&self, node: NodeId) -> bool {
        self.nodes.get(node).is_some_and(|row| row.is_avoided())
    }
}

/// The current view, for many readers and few writers.
#[derive(Debug)]
pub struct RoutingTable {
    view: RwLock<Arc<RoutingView>>,
    /// Counts the changes of the map and the primaries.
    changed: tokio::sync::watch::Sender<u64>,
    /// The last staleness bound that each replica could not prove, and when it failed.
    unproved: Mutex<BTreeMap<(GroupId, NodeId), UnprovedBound>>,
    pub(crate) stored_version: StoredVersion,
}

/// A staleness bound that a replica could not prove.
#[derive(Debug)]
struct UnprovedBound {
    bound: Duration,
    failed_at: Instant,
}

impl UnprovedBound {
    fn is_recent(&self) -> bool {
        self.failed_at.elapsed() < STALE_FOR
    }
}

/// The error for a token of another cluster, or of an earlier keyspace with the same name. It names no log entry.
#[must_use]
pub fn other_history() -> RequestError {
    RequestError::HistoryLost { group: GroupId::ZERO, seen: LogPosition::default() }
}

impl RoutingTable {
    /// Creates a table with this map and no known primaries.
    #[must_use]
    pub fn new(map: Arc<ClusterMap>) -> Self {
        let mut view = RoutingView::new(map);
        view.nodes.follow(&view.map);
        Self {
            view: RwLock::new(Arc::new(view)),
            changed: tokio::sync::watch::Sender::new(0),
            unproved: Mutex::default(),
            stored_version: StoredVersion::default(),
        }
    }

    /// Returns the current view.
    #[must_use]
    pub fn view(&self) -> Arc<RoutingView> {
        self.view.read().clone()
    }

    /// Registers the metrics that show the release of this process, and the active version in this table's map.
    pub fn register_release(self: &Arc<Self>, metrics: &Metrics) {
        let table = self.clone();
        register_release(move || table.view().map.clone(), metrics);
    }

    /// Sets the zone of this process. An empty name means no zone.
    pub fn set_zone(&self, zone: Option<String>) {
        Arc::make_mut(&mut self.view.write()).nodes.set_zone(zone);
    }

    /// Remembers for 1 s that a replica could not prove a staleness bound. Ignores all other errors.
    pub fn learn_staleness(&self, group: GroupId, node: NodeId, error: &RequestError) {
        if let RequestError::CannotServe { level: Level::Bounded(bound), .. } = error {
            self.unproved.lock().insert((group, node), UnprovedBound { bound: *bound, failed_at: Instant::now() });
        }
    }

    /// Returns the replicas that have recently failed to prove `bound` or a longer one.
    pub(crate) fn stale_replicas(&self, group: GroupId, bound: Duration) -> Vec<NodeId> {
        self.unproved
            .lock()
            .range((group, NodeId::ZERO)..=(group, NodeId(u64::MAX)))
            .filter(|(_, unproved)| bound <= unproved.bound && unproved.is_recent())
            .map(|((_, node), _)| *node)
            .collect()
    }

    /// Returns a receiver that is notified of every change of the map or of a primary.
    #[must_use]
    pub fn changes(&self) -> tokio::sync::watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Waits for `pause`, or until the view changes.
    pub async fn wait(&self, pause: Duration) {
        let mut changes = self.changes();
        let _ = tokio::time::timeout(pause, changes.changed()).await;
    }

    /// Returns whether the map is at least as new as the version that a session has seen.
    #[must_use]
    pub fn is_current(&self, seen: MapVersion) -> bool {
        self.view().map.version() >= seen
    }

    /// Waits until the map is at least as new as the version that a session has seen. An older map can lack a
    /// keyspace that the session has used.
    ///
    /// # Errors
    /// The map did not arrive before `until`.
    pub async fn catch_up(&self, seen: MapVersion, until: Instant) -> Result<(), RequestError> {
        let mut changes = self.changes();
        while !self.is_current(seen) {
            let change = tokio::time::timeout_at(until, changes.changed()).await;
            if !matches!(change, Ok(Ok(()))) {
                let reason = format!(
                    "this server's cluster map is older than the one that the session has seen ({seen}); the request \
                     was not applied; try again"
                );
                return Err(RequestError::Unreachable { reason });
            }
        }
        Ok(())
    }

    /// Like [`Self::catch_up`], for a version that a client names. Waits at most [`MAX_MAP_WAIT`].
    ///
    /// # Errors
    /// The map did not arrive in time. [`RequestError::HistoryLost`] if the cluster has never had that version.
    pub async fn catch_up_briefly(&self, seen: MapVersion, until: Instant) -> Result<(), RequestError> {
        if self.is_current(seen) {
            return Ok(());
        }

        let wait = async {
            tokio::select! {
                result = self.catch_up(seen, until.min(Instant::now() + MAX_MAP_WAIT)) => result,
                () = self.stored_version.proves_unknown(seen) => Err(other_history()),
            }
        };
        // The box keeps the futures of all other requests small.
        Box::pin(wait).await
    }

    /// Installs a map, unless it is older than the current one. Removes the primaries of groups that no longer exist.
    pub fn set_map(&self, map: Arc<ClusterMap>) {
        self.unproved.lock().retain(|_, unproved| unproved.is_recent());

        let mut current = self.view.write();
        if map.version() < current.map.version() {
            return;
        }

        let view = Arc::make_mut(&mut current);
        view.primaries.retain(|group, _| map.groups().contains_key(group));
        view.learners.retain(|group, _| map.groups().contains_key(group));
        view.nodes.follow(&map);
        view.note_splits();
        view.map = map;
        self.publish(current);
    }

    /// Takes the learners from a group's configuration, and the primary unless one of the same or a later epoch is
    /// known.
    pub fn set_configuration(&self, group: GroupId, configuration: &GroupConfiguration) {
        let Some(node) = configuration.primary else { return };
        self.set_primary(group, Primary { node, epoch: configuration.epoch });

        let is_learner = |node: &NodeId| configuration.in_sync.iter().all(|member| member.node != *node);
        let learners: Vec<NodeId> = configuration.replicas.iter().copied().filter(is_learner).collect();
        if self.view().learners(group) == learners {
            return;
        }
        let mut current = self.view.write();
        let view = Arc::make_mut(&mut current);
        if learners.is_empty() {
            view.learners.remove(&group);
        } else {
            view.learners.insert(group, learners);
        }
    }

    /// Sets a group's primary, unless one of the same or a later epoch is known.
    pub fn set_primary(&self, group: GroupId, primary: Primary) {
        let is_newer = |view: &RoutingView| view.primary(group).is_none_or(|known| known.epoch < primary.epoch);

        // Most calls change nothing, so check under the read lock first.
        if !is_newer(&self.view()) {
            return;
        }

        let mut current = self.view.write();
        if is_newer(&current) {
            let view = Arc::make_mut(&mut current);
            if let Some(old) = view.primaries.insert(group, primary) {
                view.nodes.replace_primary(group, old.node, primary.node);
            }
            self.publish(current);
        }
    }

    /// Updates the group's primary from the receipt of a response. Receipts reveal a failover sooner than the metadata
    /// store does. Groups in `raft` and `paxos` can also fail over while the store is down.
    pub fn learn_primary(&self, receipt: &Receipt) {
        if receipt.role == Role::Primary {
            self.set_primary(receipt.group, Primary { node: receipt.replica, epoch: receipt.epoch });
        }
    }

    /// Unlocks a view that has changed, and wakes the requests that wait for a change.
    fn publish(&self, view: RwLockWriteGuard<'_, Arc<RoutingView>>) {
        drop(view);
        self.changed.send_modify(|count| *count += 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_api::wire::v1;
    use fulcrum_cluster::map::ClusterId;
    use fulcrum_cluster::{KeyspaceOptions, NodeInfo};
    use fulcrum_placement::AddKeyspace;
    use fulcrum_types::{Epoch, Mode};

    const GROUP: GroupId = GroupId(4);

    fn receipt(role: v1::Role, replica: u64, epoch: u64) -> Receipt {
        let receipt = v1::Receipt {
            mode: v1::Mode::Raft.into(),
            asked: Some(Level::Linearizable.into()),
            achieved: Some(Level::Linearizable.into()),
            group: GROUP.0,
            replica,
            role: role.into(),
            epoch,
            ..v1::Receipt::default()
        };
        receipt.try_into().unwrap()
    }

    #[test]
    fn a_keyspace_counts_as_splitting_from_the_plan_until_shortly_after_the_decision() {
        let mut map = ClusterMap::new(ClusterId::new("test").unwrap());
        map.set_node(NodeId(1), NodeInfo::new("127.0.0.1:1"));
        let id = map.add_keyspace("k", KeyspaceOptions::of(Mode::Sync, 1)).unwrap();
        let table = RoutingTable::new(Arc::new(map.clone()));
        let is_splitting = |map: &ClusterMap, at| {
            table.set_map(Arc::new(map.clone()));
            table.view().is_splitting(map.keyspace(id).unwrap(), at)
        };
        assert!(!is_splitting(&map, Instant::now()));

        let slots = map.keyspace(id).unwrap().slots.set_of(GROUP).iter().take(1).collect();
        let child = map.plan_split(GROUP, slots).unwrap();
        assert!(is_splitting(&map, Instant::now()));
        map.decide_split(GROUP, child, Epoch(2));
        assert!(is_splitting(&map, Instant::now()));
        assert!(!is_splitting(&map, Instant::now() + SPLIT_SETTLES_WITHIN));
    }

    #[test]
    fn the_newest_epoch_wins_whether_a_receipt_or_the_store_reports_it() {
        let table = RoutingTable::new(Arc::new(ClusterMap::new(ClusterId::new("test").unwrap())));
        let record = |node, epoch| GroupConfiguration {
            primary: Some(NodeId(node)),
            epoch: Epoch(epoch),
            ..GroupConfiguration::default()
        };
        let known = || table.view().primary(GROUP).map(|primary| (primary.node.0, primary.epoch.0));
        table.set_configuration(GROUP, &record(1, 5));
        table.learn_primary(&receipt(v1::Role::Backup, 2, 6));
        table.learn_primary(&receipt(v1::Role::Primary, 2, 5));
        assert_eq!(known(), Some((1, 5)));
        table.learn_primary(&receipt(v1::Role::Primary, 3, 7));
        table.set_configuration(GROUP, &record(2, 6));
        assert_eq!(known(), Some((3, 7)));
        table.set_configuration(GROUP, &record(1, 8));
        assert_eq!(known(), Some((1, 8)));
    }
}

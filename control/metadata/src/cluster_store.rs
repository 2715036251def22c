//! Typed access to the cluster map, group configurations and node leases in a [`Metadata`] store.
//!
//! Keys under `/fulcrum/<cluster>/`:
//! - `map` and `map/keyspaces/<id>`: the cluster map (`stored_map`).
//! - `groups/<id>/configuration`: the configuration of a group.
//! - `nodes/<id>`: exists while the node's lease is valid. It holds the node's release, like `processes/<id>` (`upgrade`).
//! - `disks/<id>`: the disk version of a node. It is a [counter](Metadata::raise_counter).
//! - `placement/...` (module `placing`), `tokens` (module `tokens`), `founding` and `directories/<id>` (`shard-node/src/own_cluster.rs`).
//! - `backups/verified`: the time of the last verified backup (module `backups`).
//! - `losses/<id>`: the acknowledged writes that a group has lost (module `losses`).
//! - `canaries/<id>`, `repairs` and `rollback/...`: detection and repair of rollbacks (`rollback`).
//!
//! The version of a map or configuration is the revision of its key, so versions never recur. Groups in `raft` and
//! `paxos` assign the versions of their configurations themselves, and the store holds a copy
//! ([`GroupConfiguration::store_version`]). One transaction creates a keyspace together with the first configurations
//! of its groups.

use super::format::{Process, configuration_from, encode, tokens_from};
use super::store_error::StoreError;
use super::stored_map::{MapKeys, MapReader, changes, put_head};
use super::timers::{START_RETRY, START_TIMEOUT};
use super::{Compare, GuardedMetadata, LeaseId, Listing, Metadata, MetadataError, Op, Revision, TxnOutcome};
use crate::{LossStore, Repair, StoreMember, StoreSpace, TokenStore, TokenTable, UntrustedMetadata, cluster_name};
use fulcrum_api::recipient::ClusterCredentials;
use fulcrum_api::secret::Internal;
use fulcrum_cluster::keyspace::KeyspaceOptions;
use fulcrum_cluster::map::{ClusterId, ClusterMap, MapError, NodeInfo};
use fulcrum_placement::{AddKeyspace, UnsuitableNodes};
use fulcrum_types::{
    ConfigVersion, GroupConfiguration, GroupId, KeyspaceId, MapVersion, NodeId, Release, UnsupportedVersion,
};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of attempts to change the map. An attempt fails if the map changes meanwhile.
pub(super) const MAP_ATTEMPTS: u32 = 16;
/// Number of configurations that one transaction deletes. The map's head and the keyspace's part need two operations.
const DELETES_MAX: usize = super::MAX_TXN_OPS - 2;

/// The id of a new keyspace, and the map that contains it.
type CreatedKeyspace = Result<(KeyspaceId, Arc<ClusterMap>), StoreError>;

/// The result of [`ClusterStore::change_map`].
#[derive(Debug)]
pub(super) struct MapUpdate<T> {
    /// What the change returned. `None` if there was nothing to change.
    pub(super) result: Option<T>,
    /// The map that the store holds now.
    pub(super) map: Arc<ClusterMap>,
}

/// Result of a compare-and-swap of a group's configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CasResult {
    /// The swap succeeded. Contains the proposed configuration with its new `store_version`.
    Won(GroupConfiguration),
    /// The stored version is not the expected one, so nothing was changed. Contains the current configuration.
    Lost(GroupConfiguration),
    /// The group no longer exists. Nothing was changed.
    Dropped,
}

/// A change of the cluster's metadata, as [`ClusterStore::watch`] reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterEvent {
    /// The new cluster map. Groups that are missing from it were dropped.
    Map(Arc<ClusterMap>),
    /// The new cluster map has a cluster version that this release does not support. The process must stop.
    Unsupported(UnsupportedVersion),
    /// The new configuration of a group.
    Configuration(GroupId, GroupConfiguration),
    /// All tokens that are valid now. Tokens that are missing here are no longer valid.
    Tokens {
        /// The tokens.
        table: Arc<TokenTable>,
        /// When the watcher requested the listing that contained the tokens. `None` if they came from a watch event.
        asked: Option<Instant>,
    },
    /// The store holds tokens that this release cannot read.
    TokensUnreadable {
        /// Why the tokens cannot be read.
        error: StoreError,
        /// Revision of the unreadable tokens.
        revision: Revision,
        /// When the tokens were listed. See [`ClusterEvent::Tokens`].
        asked: Option<Instant>,
    },
}

/// Lease of a registered node. The node counts as alive while the lease is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeLease {
    pub(super) lease: LeaseId,
}

/// Typed access to the metadata of one cluster. Clones share the connection.
#[derive(Clone)]
pub struct ClusterStore {
    pub(super) metadata: Arc<dyn Metadata>,
    cluster_id: ClusterId,
    /// The prefix of all keys of the cluster: `/fulcrum/<cluster>/`.
    pub(super) prefix: String,
    pub(super) map_keys: MapKeys,
    /// The map as last read. The next read parses only the parts that have changed.
    last_read: Arc<Mutex<MapReader>>,
}

impl ClusterStore {
    /// Creates the access to an existing cluster, without a call to the store.
    #[must_use]
    pub fn new(metadata: Arc<dyn Metadata>, cluster_id: ClusterId) -> Self {
        let prefix = format!("/fulcrum/{cluster_id}/");
        let map_keys = MapKeys::new(&prefix);
        let last_read = Arc::new(Mutex::new(MapReader::new(map_keys.clone(), cluster_id.clone())));
        Self { metadata, cluster_id, prefix, map_keys, last_read }
    }

    /// Opens the metadata of a cluster. A new cluster gets an empty map, in the newest version of this release.
    pub async fn open(metadata: Arc<dyn Metadata>, cluster_id: ClusterId) -> Result<Self, StoreError> {
        if let Some(guarded) = metadata.guarded() {
            // While the store is unreachable, only the copy can tell this process that it must stop.
            guarded.check_version_of_copy()?;
            cluster_name::reserve(&*metadata, &cluster_id).await?;
        }

        let store = Self::new(metadata, cluster_id);
        let mut empty = ClusterMap::new(store.cluster_id.clone());
        empty.cluster_version = Release::current().newest;
        let empty = put_head(&store.map_keys, &empty)?;
        let absent = store.map_unchanged(MapVersion::ZERO);

        // Create the map if it is absent. The read below verifies that it exists, whatever the outcome.
        match store.metadata.txn(vec![absent], vec![empty]).await {
            Ok(_) | Err(MetadataError::Unknown(_)) => {}
            Err(error) => return Err(error.into()),
        }
        store.load_map().await?;
        Ok(store)
    }

    /// The name of the cluster.
    #[must_use]
    pub fn cluster_id(&self) -> &ClusterId {
        &self.cluster_id
    }

    /// Returns the credentials with which this process calls the cluster's shard-nodes.
    #[must_use]
    pub fn credentials(&self, secret: Internal) -> ClusterCredentials {
        match self.metadata.guarded() {
            Some(guarded) => guarded.credentials(secret),
            None => ClusterCredentials::new(secret, self.cluster_id.clone()),
        }
    }

    /// Returns the access to the API tokens.
    #[must_use]
    pub fn tokens(&self) -> TokenStore {
        TokenStore { metadata: self.metadata.clone(), key: TokenTable::key_under(&self.prefix) }
    }

    /// Returns the access to the lost writes of the groups.
    #[must_use]
    pub fn losses(&self) -> LossStore {
        LossStore { metadata: self.metadata.clone(), prefix: format!("{}losses/", self.prefix) }
    }

    /// Returns an explanation if the store was restored from an older state.
    #[must_use]
    pub fn rollback(&self) -> Option<String> {
        self.metadata.rollback()
    }

    /// Repairs a store that was restored from an older state, by writing the newest known state back. `force` skips the
    /// check that all shard-nodes have reported their copies of the metadata.
    ///
    /// # Errors
    /// - [`MetadataError::Invalid`] - some nodes have not reported, or the store is more than 1,000,000 revisions
    ///   behind.
    /// - [`MetadataError::RolledBack`] - the store belongs to another cluster.
    /// - Any other error: the repair was not completed and can be repeated.
    pub async fn repair(&self, force: bool) -> Result<Repair, MetadataError> {
        self.metadata.repair(force).await
    }

    /// The store below this typed layer.
    #[must_use]
    pub fn untyped(&self) -> Arc<dyn Metadata> {
        self.metadata.clone()
    }

    /// Checks that this process trusts its metadata. An embedded store is always trusted.
    ///
    /// # Errors
    /// The shard-nodes have not vouched for it yet.
    pub fn check_trusted(&self) -> Result<(), UntrustedMetadata> {
        let is_trusted = self.metadata.guarded().is_none_or(|guarded| guarded.is_trusted());
        if is_trusted { Ok(()) } else { Err(UntrustedMetadata) }
    }

    pub(super) fn configuration_key(&self, group: GroupId) -> String {
        format!("{}groups/{}/configuration", self.prefix, group.0)
    }

    pub(super) fn node_key(&self, node: NodeId) -> String {
        format!("{}nodes/{}", self.prefix, node.0)
    }

    fn disk_key(&self, node: NodeId) -> String {
        format!("{}disks/{}", self.prefix, node.0)
    }

    /// Returns the current cluster map.
    pub async fn load_map(&self) -> Result<Arc<ClusterMap>, StoreError> {
        let listing = self.metadata.list(self.map_keys.head()).await?;
        self.read_listed(&listing, MapReader::map).map(Arc::new)
    }

    /// Returns the cluster map and the tokens for a process that starts. Takes them from the process's copy of the
    /// metadata if it has no route to the store. Otherwise tries again for up to 10 s while the store is unavailable,
    /// for example because `fulcrum metadata repair` is running.
    pub async fn load_at_start(&self) -> Result<(Arc<ClusterMap>, Arc<TokenTable>), StoreError> {
        let give_up = Instant::now() + START_TIMEOUT;
        loop {
            if let Some(guarded) = self.metadata.guarded().filter(GuardedMetadata::serves_from_copy) {
                let copy = guarded.start_using_copy();
                let map = self.read_listed(&copy, MapReader::map)?;
                let key = self.tokens().key;
                let tokens = copy.entries.iter().find(|found| found.key == key);
                let tokens = tokens.map(tokens_from).transpose()?.unwrap_or_default();
                return Ok((Arc::new(map), Arc::new(tokens)));
            }

            match async { Ok((self.load_map().await?, self.tokens().load().await?)) }.await {
                Err(StoreError::Unavailable(_) | StoreError::Unknown(_)) if Instant::now() < give_up => {
                    tokio::time::sleep(START_RETRY).await;
                }
                result => return result,
            }
        }
    }

    /// Reads the map from a listing that contains all its keys.
    pub(super) fn read_listed<T>(&self, listing: &Listing, read: impl FnOnce(&MapReader) -> T) -> T {
        let mut reader = self.last_read.lock();
        reader.replace(&listing.entries);
        read(&reader)
    }

    /// Returns the comparison that holds while the map has this version. [`MapVersion::ZERO`] means that there is no
    /// map.
    pub(super) fn map_unchanged(&self, version: MapVersion) -> Compare {
        Compare::new(self.map_keys.head().to_owned(), Revision(version.0))
    }

    /// Applies `change` to the map. Retries if the map has changed meanwhile. `change` can add operations for the same
    /// transaction. `change` returns `None` if there is nothing to change.
    pub(super) async fn change_map<T>(
        &self,
        mut change: impl FnMut(&mut ClusterMap, &mut Vec<Op>) -> Result<Option<T>, StoreError>,
    ) -> Result<MapUpdate<T>, StoreError> {
        for _ in 0..MAP_ATTEMPTS {
            let before = self.load_map().await?;
            let mut map = ClusterMap::clone(&before);
            let mut extra_ops = Vec::new();
            let Some(result) = change(&mut map, &mut extra_ops)? else {
                return Ok(MapUpdate { result: None, map: before });
            };

            if let Some(stored) = self.replace_map(&before, map, extra_ops).await? {
                return Ok(MapUpdate { result: Some(result), map: stored });
            }
        }
        Err(map_is_busy())
    }

    /// Stores `map` and applies `extra_ops` in one transaction, if the stored map is still `before`. Returns the map
    /// with its new version, or `None` if nothing was changed.
    pub(super) async fn replace_map(
        &self,
        before: &ClusterMap,
        map: ClusterMap,
        mut extra_ops: Vec<Op>,
    ) -> Result<Option<Arc<ClusterMap>>, StoreError> {
        let mut ops = changes(&self.map_keys, before, &map)?;
        ops.append(&mut extra_ops);
        let unchanged = self.map_unchanged(before.version());
        Ok(match self.metadata.txn(vec![unchanged], ops).await? {
            TxnOutcome::Succeeded { revision } => Some(Arc::new(map.with_version(MapVersion(revision.0)))),
            TxnOutcome::Failed { .. } => None,
        })
    }

    /// Like [`Self::create_keyspace_at`], for a name that no keyspace had before, and without a survey.
    pub async fn create_keyspace(&self, name: &str, options: KeyspaceOptions) -> CreatedKeyspace {
        self.create_keyspace_at(name, options, 0, &UnsuitableNodes::default()).await
    }

    /// Creates a keyspace with all its groups at the groups' time `now_ms`. Returns its id and the new map.
    /// Avoids the nodes in `survey`, and those that the store shows as drained or without a lease.
    pub async fn create_keyspace_at(
        &self,
        name: &str,
        options: KeyspaceOptions,
        now_ms: u64,
        survey: &UnsuitableNodes,
    ) -> CreatedKeyspace {
        let (live, drained) = self.live_and_drained().await?;
        let change = |map: &mut ClusterMap, ops: &mut Vec<Op>| {
            // The same transaction writes the first configuration of each new group.
            if let Some(random) = self.id_randomness() {
                map.randomize_ids(random);
            }
            let mut unsuitable = survey.clone();
            unsuitable.drained.extend(&drained);
            unsuitable.dead.extend(map.nodes().keys().filter(|node| !live.contains(node)));
            let id = map.add_keyspace_beside(name, options.clone(), &unsuitable)?;
            map.continue_versions(id, now_ms);
            for group in map.groups_of(id) {
                ops.push(self.put_configuration(group, &map.first_configuration(group))?);
            }
            Ok(Some(id))
        };

        let update = self.change_map(change).await?;
        let id = update.result.ok_or_else(|| MapError::NoSuchKeyspace(name.to_owned()))?;
        Ok((id, update.map))
    }

    /// Hides a keyspace from clients. Returns its id and the new map. Its groups continue to exist until
    /// [`Self::finish_drop`]. An unreadable keyspace is removed at once.
    pub async fn begin_drop(&self, name: &str) -> Result<(KeyspaceId, Arc<ClusterMap>), StoreError> {
        let change = |map: &mut ClusterMap, ops: &mut Vec<Op>| {
            let Some((id, groups)) = map.drop_unreadable(name) else {
                return Ok(Some(map.begin_drop(name)?));
            };
            ops.extend(self.delete_configurations(&groups));
            Ok(Some(id))
        };

        let update = self.change_map(change).await?;
        let id = update.result.ok_or_else(|| MapError::NoSuchKeyspace(name.to_owned()))?;
        Ok((id, update.map))
    }

    /// Removes a keyspace with all its groups. Returns the new map. `drained` is true if the groups commit no more
    /// transactions and all participants have resolved the committed ones.
    pub async fn finish_drop(&self, id: KeyspaceId, drained: bool) -> Result<Arc<ClusterMap>, StoreError> {
        let change = |map: &mut ClusterMap, ops: &mut Vec<Op>| {
            if map.keyspace(id).is_none() {
                return Ok(None);
            }
            ops.extend(self.delete_configurations(&map.finish_drop(id, drained)));
            Ok(Some(id))
        };
        let map = self.change_map(change).await?.map;
        if let Err(error) = self.delete_unused_configurations().await {
            tracing::warn!(%error, "dropped a keyspace, but some of its metadata may remain; the next drop deletes it");
        }
        Ok(map)
    }

    /// Returns the operations that delete the configurations of the first [`DELETES_MAX`] groups.
    fn delete_configurations(&self, groups: &[GroupId]) -> Vec<Op> {
        groups.iter().take(DELETES_MAX).map(|group| Op::Delete { key: self.configuration_key(*group) }).collect()
    }

    /// Deletes the configurations that did not fit into the transaction of a drop.
    async fn delete_unused_configurations(&self) -> Result<(), StoreError> {
        let listing = self.metadata.list(&self.prefix).await?;
        let map = self.read_listed(&listing, MapReader::map)?;
        let stored = listing.entries.iter().filter_map(|entry| self.group_of_key(&entry.key));
        let unused: Vec<GroupId> = stored.filter(|group| map.is_removed(*group)).collect();
        for groups in unused.chunks(DELETES_MAX) {
            self.metadata.txn(Vec::new(), self.delete_configurations(groups)).await?;
        }
        Ok(())
    }

    /// Drops a keyspace at once. Does not wait for its transactions.
    pub async fn drop_keyspace(&self, name: &str) -> Result<Arc<ClusterMap>, StoreError> {
        let (id, _) = self.begin_drop(name).await?;
        let drained = false;
        self.finish_drop(id, drained).await
    }

    /// Registers a node in the map with its address and zone, and grants it a lease of duration `ttl`.
    pub async fn register_node(&self, node: NodeId, info: NodeInfo, ttl: Duration) -> Result<NodeLease, StoreError> {
        let lease = self.metadata.grant_lease(ttl).await?;
        let put_lease_key = put_process(self.node_key(node), node.to_string(), lease)?;

        for _ in 0..MAP_ATTEMPTS {
            let map = self.load_map().await?;
            if map.nodes().get(&node) != Some(&info) {
                // One transaction adds both the node and its lease key. Otherwise, a keyspace created between the two
                // writes would treat the node as dead and avoid it.
                let change = |map: &mut ClusterMap, ops: &mut Vec<Op>| {
                    map.check_node(node, &info)?;
                    map.set_node(node, info.clone());
                    ops.push(put_lease_key.clone());
                    Ok(Some(()))
                };
                self.change_map(change).await?;
                return Ok(NodeLease { lease });
            }

            // The map already has this node, so write only its lease key. Still check the map's version, because an
            // operator may remove the node in the meantime.
            let unchanged = vec![self.map_unchanged(map.version())];
            if let TxnOutcome::Succeeded { .. } = self.metadata.txn(unchanged, vec![put_lease_key.clone()]).await? {
                return Ok(NodeLease { lease });
            }
        }
        Err(map_is_busy())
    }

    /// Renews the lease of a node. Returns false if the lease has expired and the node must register again.
    pub async fn keep_node_alive(&self, lease: NodeLease) -> Result<bool, StoreError> {
        match self.metadata.keep_alive(lease.lease).await {
            Ok(()) => Ok(true),
            Err(MetadataError::NoSuchLease { .. }) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Ends the lease of a node that stops. The node stays in the map.
    pub async fn leave_node(&self, lease: NodeLease) -> Result<(), StoreError> {
        match self.metadata.revoke_lease(lease.lease).await {
            Ok(()) | Err(MetadataError::NoSuchLease { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the nodes with a valid lease.
    pub async fn live_nodes(&self) -> Result<BTreeSet<NodeId>, StoreError> {
        let prefix = format!("{}nodes/", self.prefix);
        let listing = self.metadata.list(&prefix).await?;
        Ok(listing.entries.iter().filter_map(|kv| kv.key.strip_prefix(&prefix)?.parse().ok().map(NodeId)).collect())
    }

    /// Whether a node has a valid lease.
    pub async fn is_alive(&self, node: NodeId) -> Result<bool, StoreError> {
        Ok(self.metadata.get(&self.node_key(node)).await?.is_some())
    }

    /// Returns the highest disk version that a node has recorded, or 0. If the node's disk has a lower version, the
    /// node was started on an older copy of its disk.
    pub async fn disk_version(&self, node: NodeId) -> Result<u64, StoreError> {
        Ok(self.metadata.counter(&self.disk_key(node)).await?)
    }

    /// Records the disk version of a node, unless a version at least as high is recorded. The version must already be
    /// durable on the node's disk.
    pub async fn record_disk_version(&self, node: NodeId, version: u64) -> Result<(), StoreError> {
        Ok(self.metadata.raise_counter(&self.disk_key(node), version).await?)
    }

    /// See [`Metadata::voters`].
    pub async fn voters(&self) -> Vec<StoreMember> {
        self.metadata.voters().await
    }

    /// Returns how full the store is. `None` if it has no quota.
    pub async fn space(&self) -> Result<Option<StoreSpace>, StoreError> {
        Ok(self.metadata.space().await?)
    }

    /// Returns the current configuration of a group. `None` if the group does not exist.
    pub async fn configuration(&self, group: GroupId) -> Result<Option<GroupConfiguration>, StoreError> {
        let found = self.metadata.get(&self.configuration_key(group)).await?;
        found.map(|kv| configuration_from(&kv)).transpose()
    }

    /// Returns the configurations of all groups, as of one revision.
    pub async fn configurations(&self) -> Result<BTreeMap<GroupId, GroupConfiguration>, StoreError> {
        let listing = self.metadata.list(&format!("{}groups/", self.prefix)).await?;
        let mut configurations = BTreeMap::new();
        for entry in &listing.entries {
            if let Some(group) = self.group_of_key(&entry.key) {
                configurations.insert(group, configuration_from(entry)?);
            }
        }
        Ok(configurations)
    }

    /// Replaces a group's configuration if `expected` is its current `store_version`. `raft` and `paxos` groups assign
    /// their own versions, so the store keeps the version in their `proposal`. For other groups, the store assigns the
    /// version.
    ///
    /// After [`StoreError::Unknown`], the proposal may already be the current configuration or may take effect later.
    /// After any other error, the proposal never takes effect.
    pub async fn compare_and_swap(
        &self,
        group: GroupId,
        expected: ConfigVersion,
        proposal: GroupConfiguration,
    ) -> Result<CasResult, StoreError> {
        if expected == ConfigVersion::ZERO {
            // Reject version 0, because a comparison with revision 0 succeeds if the key is absent. The write would
            // then recreate a dropped group.
            return self.failed_swap(group).await;
        }

        let key = self.configuration_key(group);
        let value = encode(&key, &proposal)?;
        let unchanged = Compare::new(key.clone(), Revision(expected.0));
        match self.metadata.txn(vec![unchanged], vec![Op::put(key, value)]).await? {
            TxnOutcome::Succeeded { revision } => Ok(CasResult::Won(proposal.stored_in(ConfigVersion(revision.0)))),
            TxnOutcome::Failed { .. } => self.failed_swap(group).await,
        }
    }

    /// Reads the current configuration, to tell the caller why its swap has failed.
    async fn failed_swap(&self, group: GroupId) -> Result<CasResult, StoreError> {
        Ok(self.configuration(group).await?.map_or(CasResult::Dropped, CasResult::Lost))
    }

    pub(super) fn group_of_key(&self, key: &str) -> Option<GroupId> {
        let rest = key.strip_prefix(&self.prefix)?.strip_prefix("groups/")?;
        rest.strip_suffix("/configuration")?.parse().ok().map(GroupId)
    }
}

/// Returns the operation that stores this process's release for the duration of a lease.
pub(super) fn put_process(key: String, name: String, lease: LeaseId) -> Result<Op, StoreError> {
    let value = encode(&key, &Process { name, release: Release::current() })?;
    Ok(Op::Put { key, value, lease: Some(lease) })
}

pub(super) fn map_is_busy() -> StoreError {
    StoreError::Unavailable("the change was not applied, because the cluster map kept changing; retry".to_owned())
}

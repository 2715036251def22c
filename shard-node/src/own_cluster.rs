//! Binds a node's data to one instance of its cluster, not only to the cluster's name.
//!
//! A node reads and writes cluster metadata only after it is certain that its data belongs to the cluster. An emptied
//! etcd, or another etcd with a cluster of the same name, issues the same group ids again. Data of the old groups would
//! then be taken for data of the new ones.
//!
//! Every cluster instance therefore has a random instance id. The first process stores it under
//! `/fulcrum/<cluster>/founding`. A data directory keeps the id of its instance in the file `founding`. A directory
//! without this file joins the current instance. If the file has another id, the node stops with an error.
//!
//! A node that already has data never creates an instance id. If it created one after etcd lost its data, running nodes
//! would mistake the new id for another cluster's id. `fulcrum metadata repair` could then not restore the metadata
//! from those nodes.
//!
//! A node's number also belongs to one data directory only. A process can change metadata only while this claim is
//! valid (see `claim`).
//!
//! Out of scope: routers, because they store no data.

mod claim;
mod takeover;
mod zones;

use async_trait::async_trait;
use claim::{Claim, ClaimOutcome, Claimant, Location};
use fulcrum_cluster::ClusterId;
use fulcrum_metadata::{
    ClusterStore, Compare, KeyValue, LeaseId, Listing, Metadata, MetadataError, Op, Revision, StoreError, StoreMember,
    StoreSpace, TxnOutcome, WatchStream, cluster_name,
};
use fulcrum_os::durable_file;
use fulcrum_os::entropy::random_u64;
use fulcrum_shard_node::StartFacts;
use fulcrum_shard_node::timers::LEASE_GAP;
use fulcrum_types::NodeId;
use parking_lot::Mutex;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{OnceCell, SetOnce, watch};
use tokio::time::Instant;

/// The random id of a cluster instance.
type ClusterInstanceId = String;

/// The file in the data directory that contains the instance id.
const INSTANCE_FILE: &str = "founding";
/// The file in the data directory that contains the directory's own id.
const DIRECTORY_ID_FILE: &str = "directory";
const COPIED_MESSAGE: &str = "another running process uses a copy of this data directory; stop one of the two";
/// Margin for lease expiry, because a lease can expire slightly late.
const LEASE_SLACK: Duration = Duration::from_secs(2);

/// When this process first and last saw the lease of another process.
#[derive(Clone, Copy)]
struct LeaseSighting {
    first: Instant,
    last: Instant,
}

/// Access to cluster metadata for a node with a data directory. Every call fails until the data is known to belong to
/// the cluster.
pub struct OwnCluster {
    metadata: Arc<dyn Metadata>,
    cluster: ClusterId,
    claim: Claim,
    zone: Option<String>,
    data_dir: PathBuf,
    /// The claim waits for this.
    process: SetOnce<StartFacts>,
    /// The lease of another process that has the same directory id.
    other_lease: Mutex<Option<LeaseSighting>>,
    /// The comparison that guards the node's transactions. It is set once the claim has succeeded.
    claim_condition: OnceCell<Compare>,
    /// The instance that the data directory belongs to. It is set before `claim_condition`.
    instance_id: OnceLock<ClusterInstanceId>,
    /// The reason why the node must stop, if it must.
    stop_reason: watch::Sender<Option<String>>,
}

impl OwnCluster {
    /// Creates the metadata access of a node with this data directory.
    #[must_use]
    pub fn new(
        metadata: Arc<dyn Metadata>,
        cluster: ClusterId,
        node: NodeId,
        zone: Option<String>,
        data_dir: &Path,
        lease: Duration,
    ) -> Self {
        // The first call to the store reports a file that cannot be read.
        if let Some(guarded) = metadata.guarded()
            && let Ok(Some(instance)) = read_id(&data_dir.join(INSTANCE_FILE))
        {
            guarded.bind_to_instance(&instance);
        }

        Self {
            metadata,
            claim: Claim::of(&cluster, node, lease),
            cluster,
            zone,
            data_dir: data_dir.to_owned(),
            process: SetOnce::new(),
            other_lease: Mutex::default(),
            claim_condition: OnceCell::new(),
            instance_id: OnceLock::new(),
            stop_reason: watch::Sender::new(None),
        }
    }

    /// Lets the node claim its number. Only the first call has an effect.
    pub fn set_started(&self, process: StartFacts) {
        let _ = self.process.set(process);
    }

    /// Whether a node with this data directory has ever joined a cluster.
    pub fn has_joined(data_dir: &Path) -> bool {
        data_dir.join(INSTANCE_FILE).exists()
    }

    /// Waits until the node must stop, and returns the reason.
    pub async fn stop_reason(&self) -> String {
        let mut stop_reason = self.stop_reason.subscribe();
        match stop_reason.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_default(),
            Err(_) => std::future::pending().await,
        }
    }

    /// Returns the metadata store, once the node's data is known to belong to the cluster.
    async fn checked_store(&self) -> Result<&dyn Metadata, MetadataError> {
        self.ensure_claim().await?;
        Ok(&*self.metadata)
    }

    /// Joins the cluster instance and claims the node's number, unless an earlier call has succeeded. Returns the
    /// comparison that guards the node's transactions. It holds as long as this directory belongs to the node.
    async fn ensure_claim(&self) -> Result<&Compare, MetadataError> {
        self.claim_condition.get_or_try_init(|| self.join_and_claim()).await
    }

    /// Adds the instance id to the name of a counter. Counters remain if an operator deletes the keys of a cluster.
    fn counter_name(&self, name: &str) -> String {
        format!("{name}/{}", self.instance_id.get().map_or("", String::as_str))
    }

    /// Tells the process to stop, and returns the error for the current call.
    fn request_stop(&self, reason: String) -> MetadataError {
        self.stop_reason.send_replace(Some(reason.clone()));
        MetadataError::Unavailable(reason)
    }

    async fn join_and_claim(&self) -> Result<Compare, MetadataError> {
        self.join_instance().await?;
        self.claim_node_number().await
    }

    /// Checks that the directory belongs to the store's instance of the cluster. A new directory joins it.
    async fn join_instance(&self) -> Result<(), MetadataError> {
        let path = self.data_dir.join(INSTANCE_FILE);
        let joined =
            read_id(&path).map_err(|error| self.request_stop(format!("cannot read {}: {error}", path.display())))?;
        let is_new_directory = joined.is_none();
        let instance = self.fetch_or_create_instance_id(is_new_directory).await?;
        if is_new_directory {
            self.check_zone().await?;
        }

        let joined = self.read_or_create(INSTANCE_FILE, || instance.clone())?;
        if joined != instance {
            return Err(self.request_stop(format!(
                "{} belongs to another cluster named '{}': the data directory has instance id {joined}, but etcd has \
                 {instance}; nothing was changed; check `etcd.endpoints`, restore etcd's data, or start this node \
                 with an empty data directory",
                self.data_dir.display(),
                self.cluster
            )));
        }

        // Peers can call this node before its copy of the metadata contains the id.
        if let Some(guarded) = self.metadata.guarded() {
            guarded.bind_to_instance(&joined);
        }
        self.instance_id.get_or_init(|| joined);
        Ok(())
    }

    /// Stops the node if its empty disk would receive replicas outside the zones of their keyspace.
    async fn check_zone(&self) -> Result<(), MetadataError> {
        let store = ClusterStore::new(self.metadata.clone(), self.cluster.clone());
        let map = match store.load_map().await {
            Ok(map) => map,
            Err(StoreError::Unavailable(reason)) => return Err(MetadataError::Unavailable(reason)),
            // A new cluster has no map yet. An unreadable one stops the node when it opens the store.
            Err(_) => return Ok(()),
        };
        match zones::obstacle(&map, self.claim.node, self.zone.as_deref()) {
            Some(reason) => Err(self.request_stop(reason)),
            None => Ok(()),
        }
    }

    /// Claims the node's number for this data directory. Stops the node if another directory or process has it.
    async fn claim_node_number(&self) -> Result<Compare, MetadataError> {
        let directory = self.read_or_create(DIRECTORY_ID_FILE, random_id)?;
        let location = Location::of(&self.data_dir)
            .map_err(|error| self.request_stop(format!("cannot read {}: {error}", self.data_dir.display())))?;

        let disk_counter = self.counter_name(&format!("/fulcrum/{}/disks/{}", self.cluster, self.claim.node.0));
        let claimant = Claimant { directory, location, process: self.process.wait().await, disk_counter };
        match self.claim.take(&self.metadata, &claimant).await? {
            ClaimOutcome::Granted(compare) => Ok(compare),
            ClaimOutcome::Rejected(reason) => Err(self.request_stop(reason)),
            ClaimOutcome::Postponed(reason) => Err(MetadataError::Unavailable(reason)),
            ClaimOutcome::StillRunning => {
                // If the other process's lease outlasts a full lease period, that process is still running and renewing
                // it.
                let leased_for = self.record_other_lease();
                if leased_for > self.claim.lease + LEASE_SLACK {
                    Err(self.request_stop(COPIED_MESSAGE.to_owned()))
                } else {
                    Err(MetadataError::Unavailable(self.claim.running_message()))
                }
            }
        }
    }

    /// Records that another process has a lease. Returns for how long this process has seen that without a gap.
    fn record_other_lease(&self) -> Duration {
        let now = Instant::now();
        let mut sighting = self.other_lease.lock();
        let first = match *sighting {
            Some(earlier) if now - earlier.last <= LEASE_GAP => earlier.first,
            _ => now,
        };
        *sighting = Some(LeaseSighting { first, last: now });
        now - first
    }

    /// Returns the content of a file in the data directory. Creates the file if it is missing.
    fn read_or_create(&self, file: &str, new: impl FnOnce() -> String) -> Result<String, MetadataError> {
        let path = self.data_dir.join(file);
        match read_id(&path) {
            Ok(Some(content)) => Ok(content),
            Ok(None) => {
                let new = new();
                match durable_file::replace(&self.data_dir, file, &[new.as_bytes(), b"\n"]) {
                    Ok(()) => Ok(new),
                    Err(error) => Err(self.request_stop(format!("cannot write {}: {error}", path.display()))),
                }
            }
            Err(error) => Err(self.request_stop(format!("cannot read {}: {error}", path.display()))),
        }
    }

    /// Fails if the directory no longer belongs to the node. The process must then stop.
    async fn verify_claim(&self, claimed: &Compare) -> Result<(), MetadataError> {
        match self.claim.reason_if_lost(&*self.metadata, claimed).await? {
            None => Ok(()),
            Some(reason) => Err(self.request_stop(reason)),
        }
    }

    /// Stops the node if the store has a cluster of another name.
    async fn reserve_name(&self) -> Result<(), MetadataError> {
        cluster_name::reserve(&*self.metadata, &self.cluster).await.map_err(|error| match error {
            StoreError::OtherCluster { .. } => self.request_stop(format!(
                "{error}; another name needs an empty data directory, because {} has recorded this one",
                self.data_dir.display()
            )),
            StoreError::Unavailable(reason) => MetadataError::Unavailable(reason),
            other => MetadataError::Unavailable(other.to_string()),
        })
    }

    /// Returns the id of the cluster instance. Creates one if it is missing, but only for a new data directory.
    async fn fetch_or_create_instance_id(&self, is_new_directory: bool) -> Result<ClusterInstanceId, MetadataError> {
        let key = format!("/fulcrum/{}/founding", self.cluster);
        if is_new_directory {
            self.reserve_name().await?;
            let absent = Compare::new(key.clone(), Revision::ABSENT);
            // Read the key after any outcome, because another process may have created it first.
            match self.metadata.txn(vec![absent], vec![Op::put(key.clone(), random_id())]).await {
                Ok(_) | Err(MetadataError::Unknown(_)) => {}
                Err(error) => return Err(error),
            }
        }

        match self.metadata.get(&key).await? {
            Some(found) => Ok(String::from_utf8_lossy(&found.value).into_owned()),
            None if is_new_directory => Err(MetadataError::Unavailable(format!("cannot find {key} in etcd yet"))),
            None => Err(self.request_stop(format!(
                "etcd has no cluster named '{}', but {} belongs to that cluster; nothing was changed; check \
                 `etcd.endpoints`. If etcd lost its data, either restore an etcd snapshot or run `fulcrum metadata \
                 repair` while other nodes are running. Then start this node again",
                self.cluster,
                self.data_dir.display()
            ))),
        }
    }
}

fn random_id() -> String {
    format!("{:016x}{:016x}", random_u64(), random_u64())
}

/// Reads a file with an id. Returns `None` if it does not exist.
fn read_id(file: &Path) -> io::Result<Option<String>> {
    match fs::read_to_string(file) {
        Ok(text) => Ok(Some(text.trim_end().to_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

#[async_trait]
impl Metadata for OwnCluster {
    async fn get(&self, key: &str) -> Result<Option<KeyValue>, MetadataError> {
        self.checked_store().await?.get(key).await
    }

    async fn list(&self, prefix: &str) -> Result<Listing, MetadataError> {
        self.checked_store().await?.list(prefix).await
    }

    async fn txn(&self, mut compare: Vec<Compare>, ops: Vec<Op>) -> Result<TxnOutcome, MetadataError> {
        let claimed = self.ensure_claim().await.map_err(not_applied)?;

        // The transaction applies only while the claim holds. If it fails, check whether the claim was the cause.
        compare.push(claimed.clone());
        let outcome = self.metadata.txn(compare, ops).await?;
        if let TxnOutcome::Failed { .. } = outcome {
            self.verify_claim(claimed).await.map_err(not_applied)?;
        }
        Ok(outcome)
    }

    async fn counter(&self, name: &str) -> Result<u64, MetadataError> {
        let store = self.checked_store().await?;
        store.counter(&self.counter_name(name)).await
    }

    async fn raise_counter(&self, name: &str, value: u64) -> Result<(), MetadataError> {
        let claimed = self.ensure_claim().await.map_err(not_applied)?;
        self.verify_claim(claimed).await.map_err(not_applied)?;
        self.metadata.raise_counter(&self.counter_name(name), value).await
    }

    async fn voters(&self) -> Vec<StoreMember> {
        self.metadata.voters().await
    }

    async fn space(&self) -> Result<Option<StoreSpace>, MetadataError> {
        self.metadata.space().await
    }

    async fn watch(&self, prefix: &str, from: Revision) -> Result<WatchStream, MetadataError> {
        self.checked_store().await?.watch(prefix, from).await
    }

    async fn grant_lease(&self, ttl: Duration) -> Result<LeaseId, MetadataError> {
        self.checked_store().await.map_err(not_applied)?.grant_lease(ttl).await
    }

    async fn keep_alive(&self, lease: LeaseId) -> Result<(), MetadataError> {
        let claimed = self.ensure_claim().await.map_err(not_applied)?;
        let renewal = self.metadata.keep_alive(lease).await;

        // Check the claim on every renewal, so that a node that writes no metadata also notices that it was replaced.
        let Err(claim_error) = self.verify_claim(claimed).await else { return renewal };
        let must_stop = self.stop_reason.borrow().is_some();
        match renewal {
            // The check was inconclusive. The next renewal repeats it.
            Ok(()) if !must_stop => Ok(()),
            // If etcd has lost its data, the lease is missing, too. Return the claim check's error instead of
            // `NoSuchLease`, so that the node does not register again.
            Ok(()) | Err(MetadataError::NoSuchLease { .. }) => Err(not_applied(claim_error)),
            Err(error) => Err(error),
        }
    }

    async fn revoke_lease(&self, lease: LeaseId) -> Result<(), MetadataError> {
        self.checked_store().await.map_err(not_applied)?.revoke_lease(lease).await
    }

    fn rollback(&self) -> Option<String> {
        self.metadata.rollback()
    }

    fn needs_random_ids(&self) -> bool {
        self.metadata.needs_random_ids()
    }

    fn wrapped(&self) -> Option<&dyn Metadata> {
        Some(&*self.metadata)
    }
}

/// Converts an `Unknown` error of the claim check to `Unavailable`. When that check fails, the caller's own write was
/// either not sent or rejected, so it was certainly not applied.
fn not_applied(error: MetadataError) -> MetadataError {
    match error {
        MetadataError::Unknown(reason) => MetadataError::Unavailable(reason),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_metadata::EmbeddedMetadata;
    use fulcrum_os::ManualClock;

    fn etcd() -> Arc<dyn Metadata> {
        let cluster = ClusterId::new("test").unwrap();
        Arc::new(EmbeddedMetadata::in_memory(cluster, Arc::new(ManualClock::default())))
    }

    fn node(metadata: &Arc<dyn Metadata>, data_dir: &Path) -> OwnCluster {
        numbered(metadata, 1, data_dir)
    }

    fn numbered(metadata: &Arc<dyn Metadata>, node: u64, data_dir: &Path) -> OwnCluster {
        started(metadata, node, data_dir, process_at("first:1", 0))
    }

    fn started(metadata: &Arc<dyn Metadata>, node: u64, data_dir: &Path, process: StartFacts) -> OwnCluster {
        let own =
            OwnCluster::new(metadata.clone(), ClusterId::new("test").unwrap(), NodeId(node), None, data_dir, LEASE);
        own.set_started(process);
        own
    }

    fn process_at(address: &str, disk_version: u64) -> StartFacts {
        let listen = ([0, 0, 0, 0], 1).into();
        StartFacts { listen, advertised: address.to_owned(), disk_version: Some(disk_version) }
    }

    #[tokio::test]
    async fn a_data_directory_belongs_to_one_cluster_instance() {
        let (metadata, first, second) = (etcd(), tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        for (number, folder) in [(1, &first), (2, &second), (1, &first)] {
            numbered(&metadata, number, folder.path()).list("/").await.unwrap();
        }
        let joined = |folder: &Path| read_id(&folder.join(INSTANCE_FILE)).unwrap().unwrap();
        assert_eq!(joined(first.path()), joined(second.path()), "all nodes join the same cluster instance");

        // `other` simulates an etcd that lost its data. Before the second iteration, node 3 creates another cluster of
        // the same name in it.
        let (other, third) = (etcd(), tempfile::tempdir().unwrap());
        for reported in ["no cluster named 'test'", "another cluster named 'test'"] {
            let before = other.list("/").await.unwrap();
            let stranger = node(&other, first.path());
            let put = stranger.txn(vec![], vec![Op::put("/a", "1")]).await;
            assert!(matches!(put, Err(MetadataError::Unavailable(_))), "{put:?}");
            assert!(stranger.grant_lease(Duration::from_secs(1)).await.is_err());
            assert_eq!(other.list("/").await.unwrap(), before, "a rejected node must not write to etcd");
            let why = stranger.stop_reason().await;
            assert!(why.contains(reported), "{why}");
            numbered(&other, 3, third.path()).get("/").await.unwrap();
        }
        node(&metadata, first.path()).get("/").await.unwrap();
    }

    #[tokio::test]
    async fn a_new_node_with_a_misspelt_cluster_name_stops() {
        let (metadata, first, second) = (etcd(), tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let before = node(&metadata, first.path()).list("/").await.unwrap();
        let misspelt =
            OwnCluster::new(metadata.clone(), ClusterId::new("tset").unwrap(), NodeId(2), None, second.path(), LEASE);
        assert!(misspelt.get("/").await.is_err());
        assert!(misspelt.stop_reason().await.contains("'test', not 'tset'"));
        assert_eq!(metadata.list("/").await.unwrap(), before);
    }

    #[tokio::test]
    async fn the_keys_that_a_node_writes_itself_match_the_golden_file() {
        let (metadata, folder) = (etcd(), tempfile::tempdir().unwrap());
        register(&node(&metadata, folder.path())).await.unwrap();
        let id = |file| read_id(&folder.path().join(file)).unwrap().unwrap();
        let location = Location::of(folder.path()).unwrap().to_string();

        let mut golden = fulcrum_test_support::encodings::Encodings::default();
        for entry in metadata.list("/").await.unwrap().entries.iter().filter(|entry| entry.lease.is_none()) {
            let value = String::from_utf8_lossy(&entry.value).replace(&location, "LOCATION");
            let value = value.replace(&id(INSTANCE_FILE), "INSTANCE").replace(&id(DIRECTORY_ID_FILE), "DIRECTORY");
            golden = golden.with_text(&entry.key, &value);
        }
        golden.assert_golden(env!("CARGO_MANIFEST_DIR"), "etcd-keys");
    }

    const LEASE: Duration = Duration::from_secs(10);

    /// Registers a node as alive, under a lease.
    async fn register(node: &OwnCluster) -> Result<LeaseId, MetadataError> {
        let lease = node.grant_lease(Duration::from_secs(10)).await?;
        let alive = Op::Put { key: "/fulcrum/test/nodes/1".to_owned(), value: "{}".into(), lease: Some(lease) };
        node.txn(Vec::new(), vec![alive]).await.map(|_| lease)
    }

    #[tokio::test]
    async fn only_one_of_two_data_directories_can_use_a_node_number() {
        let (metadata, first, second) = (etcd(), tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let one = node(&metadata, first.path());
        let lease = register(&one).await.unwrap();
        // While the first process is alive, a claim from another directory is rejected. A claim from the same directory
        // is accepted, as for a restart after a kill.
        let other = node(&metadata, second.path());
        assert!(register(&other).await.is_err());
        let why = other.stop_reason().await;
        assert!(why.contains("n1") && why.contains("number"), "{why}");
        let later = register(&node(&metadata, first.path())).await.unwrap();
        one.keep_alive(lease).await.unwrap();

        // Revoke the lease to simulate its expiry. A second data directory can now claim the node number. Its claim
        // fences the first process, even if that process is still running.
        metadata.revoke_lease(later).await.unwrap();
        let other = node(&metadata, second.path());
        register(&other).await.unwrap();
        let put = one.txn(Vec::new(), vec![Op::put("/a", "1")]).await;
        assert!(matches!(put, Err(MetadataError::Unavailable(_))), "{put:?}");
        assert!(one.raise_counter("/c", 1).await.is_err());
        assert_eq!(metadata.get("/a").await, Ok(None));
        assert!(one.stop_reason().await.contains("n1"));
        other.txn(Vec::new(), vec![Op::put("/a", "2")]).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_copied_data_directory_is_rejected_if_the_original_renews_its_lease() {
        let (metadata, first, second) = (etcd(), tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let one = node(&metadata, first.path());
        let lease = register(&one).await.unwrap();
        for file in [INSTANCE_FILE, DIRECTORY_ID_FILE] {
            fs::copy(first.path().join(file), second.path().join(file)).unwrap();
        }
        let copy = node(&metadata, second.path());
        let waits = register(&copy).await.unwrap_err().to_string();
        assert!(waits.contains("the previous process of n1 still has a lease") && !waits.contains("copy"), "{waits}");
        assert!(copy.stop_reason.borrow().is_none(), "the copy must wait, because the first process may be dead");
        tokio::time::advance(LEASE * 2).await;
        assert!(register(&copy).await.is_err());
        assert!(copy.stop_reason.borrow().is_none(), "etcd may have restarted meanwhile");
        for _ in 0..7 {
            tokio::time::advance(Duration::from_secs(2)).await;
            assert!(register(&copy).await.is_err());
        }
        assert!(copy.stop_reason().await.contains("copy"));
        one.txn(Vec::new(), vec![Op::put("/a", "1")]).await.unwrap();

        // Revoke the lease, so that the first process counts as dead. The process with the copied directory then takes
        // over the node number and fences the first process.
        metadata.revoke_lease(lease).await.unwrap();
        let moved = node(&metadata, second.path());
        register(&moved).await.unwrap();
        assert!(one.txn(Vec::new(), vec![Op::put("/a", "2")]).await.is_err());
    }

    /// The processes share one directory, because a machine that is cloned with its memory keeps every `Location`.
    #[tokio::test(start_paused = true)]
    async fn a_process_at_another_address_waits_for_the_lease_and_then_fences_the_previous_one() {
        let (metadata, folder) = (etcd(), tempfile::tempdir().unwrap());
        let original = node(&metadata, folder.path());
        let lease = register(&original).await.unwrap();
        original.raise_counter("/fulcrum/test/disks/1", 7).await.unwrap();

        let moved = started(&metadata, 1, folder.path(), process_at("second:1", 7));
        assert!(register(&moved).await.is_err());
        original.keep_alive(lease).await.unwrap();

        metadata.revoke_lease(lease).await.unwrap();
        register(&moved).await.unwrap();
        assert!(original.txn(Vec::new(), vec![Op::put("/a", "1")]).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn an_older_copy_at_another_address_leaves_the_original_time_to_return() {
        let (metadata, folder) = (etcd(), tempfile::tempdir().unwrap());
        node(&metadata, folder.path()).raise_counter("/fulcrum/test/disks/1", 7).await.unwrap();
        let clone = started(&metadata, 1, folder.path(), process_at("second:1", 6));
        let waits = async || register(&clone).await.is_err_and(|error| error.to_string().contains("older copy"));
        assert!(waits().await);
        tokio::time::advance(Duration::from_secs(290)).await;
        assert!(waits().await);

        // The return of the original restarts the wait.
        let lease = register(&node(&metadata, folder.path())).await.unwrap();
        assert!(register(&clone).await.is_err());
        metadata.revoke_lease(lease).await.unwrap();
        tokio::time::advance(Duration::from_secs(20)).await;
        assert!(waits().await);

        tokio::time::advance(Duration::from_secs(301)).await;
        register(&clone).await.unwrap();
    }

    #[tokio::test]
    async fn a_lease_renewal_detects_that_the_node_was_replaced() {
        let (metadata, folder) = (etcd(), tempfile::tempdir().unwrap());
        let one = node(&metadata, folder.path());
        let lease = one.grant_lease(Duration::from_secs(10)).await.unwrap();
        one.keep_alive(lease).await.unwrap();
        let replaced = Op::put("/fulcrum/test/directories/1", "another");
        metadata.txn(Vec::new(), vec![replaced]).await.unwrap();
        let lost = one.keep_alive(lease).await;
        assert!(matches!(lost, Err(MetadataError::Unavailable(_))), "{lost:?}");
        assert!(one.stop_reason().await.contains("n1"));
    }

    #[tokio::test]
    async fn an_etcd_without_its_data_is_reported_and_does_not_stop_the_node() {
        let (metadata, folder) = (etcd(), tempfile::tempdir().unwrap());
        let one = node(&metadata, folder.path());
        one.get("/").await.unwrap();
        let key = "/fulcrum/test/directories/1".to_owned();
        metadata.txn(Vec::new(), vec![Op::Delete { key }]).await.unwrap();
        let put = one.txn(Vec::new(), vec![Op::put("/a", "1")]).await;
        assert!(matches!(&put, Err(MetadataError::Unavailable(why)) if why.contains("has lost")), "{put:?}");
        assert_eq!(metadata.get("/a").await, Ok(None));
        assert!(one.stop_reason.borrow().is_none());
    }

    #[tokio::test]
    async fn a_failed_comparison_of_another_key_does_not_stop_the_node() {
        let (metadata, folder) = (etcd(), tempfile::tempdir().unwrap());
        let one = node(&metadata, folder.path());
        let absent = |key: &str| Compare::new(key, Revision::ABSENT);
        one.txn(vec![absent("/a")], vec![Op::put("/a", "1")]).await.unwrap();
        let again = one.txn(vec![absent("/a")], vec![Op::put("/a", "2")]).await;
        assert!(matches!(again, Ok(TxnOutcome::Failed { .. })), "{again:?}");
        assert!(one.stop_reason.borrow().is_none());
    }

    #[tokio::test]
    async fn an_unreadable_or_read_only_data_directory_does_not_join() {
        let (metadata, folder) = (etcd(), tempfile::tempdir().unwrap());
        let gone = node(&metadata, &folder.path().join("gone"));
        assert!(gone.get("/").await.is_err());
        assert!(gone.stop_reason().await.contains("cannot write"));
        fs::create_dir(folder.path().join(INSTANCE_FILE)).unwrap();
        let unreadable = node(&metadata, folder.path());
        assert!(unreadable.get("/").await.is_err());
        assert!(unreadable.stop_reason().await.contains("cannot read"));
    }
}

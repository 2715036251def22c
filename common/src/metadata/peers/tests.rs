//! Tests with shard-nodes that only access the metadata, and serve it to each other over real connections.

use super::*;
use crate::keyspace::KeyspaceOptions;
use crate::metadata::{
    ClusterEvent, ClusterStore, Compare, EmbeddedMetadata, KeyValue, LeaseId, Listing, Metadata, MetadataError, Op,
    Revision, TxnOutcome, WatchStream, store_file,
};
use crate::wire::internal::metadata_peer_server::MetadataPeerServer;
use crate::{ClusterId, ManualClock, NodeInfo};
use async_trait::async_trait;
use fulcrum_types::{Mode, NodeId};
use futures::StreamExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tempfile::TempDir;
use tokio::sync::watch;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::task::AbortOnDropHandle;

const LONG: Duration = Duration::from_secs(60);

fn cluster() -> ClusterId {
    ClusterId::new("test").unwrap()
}

fn open(directory: &Path) -> EmbeddedMetadata {
    EmbeddedMetadata::open(directory, Some(&cluster()), Arc::new(ManualClock::default())).unwrap()
}

async fn new_store(directory: &Path, instance: &'static str) -> EmbeddedMetadata {
    let store = open(directory);
    let founding = Op::put("/fulcrum/test/founding", instance);
    store.txn(Vec::new(), vec![founding]).await.unwrap();
    store
}

/// A connection to the store. After it is cut, calls fail and watches stay silent.
struct Link {
    store: EmbeddedMetadata,
    is_cut: Arc<AtomicBool>,
}

impl Link {
    fn store(&self) -> Result<&EmbeddedMetadata, MetadataError> {
        match self.is_cut.load(Ordering::Relaxed) {
            true => Err(MetadataError::Unavailable("the link is cut".to_owned())),
            false => Ok(&self.store),
        }
    }
}

#[async_trait]
impl Metadata for Link {
    async fn get(&self, key: &str) -> Result<Option<KeyValue>, MetadataError> {
        self.store()?.get(key).await
    }
    async fn list(&self, prefix: &str) -> Result<Listing, MetadataError> {
        self.store()?.list(prefix).await
    }
    async fn txn(&self, compare: Vec<Compare>, ops: Vec<Op>) -> Result<TxnOutcome, MetadataError> {
        self.store()?.txn(compare, ops).await
    }
    async fn watch(&self, prefix: &str, from: Revision) -> Result<WatchStream, MetadataError> {
        let is_cut = self.is_cut.clone();
        let changes = self.store()?.watch(prefix, from).await?;
        let passes = move |_: &_| std::future::ready(!is_cut.load(Ordering::Relaxed));
        Ok(changes.filter(passes).boxed())
    }
    async fn grant_lease(&self, ttl: Duration) -> Result<LeaseId, MetadataError> {
        self.store()?.grant_lease(ttl).await
    }
    async fn keep_alive(&self, lease: LeaseId) -> Result<(), MetadataError> {
        self.store()?.keep_alive(lease).await
    }
    async fn revoke_lease(&self, lease: LeaseId) -> Result<(), MetadataError> {
        self.store()?.revoke_lease(lease).await
    }
}

struct Process {
    guarded: GuardedMetadata,
    store: ClusterStore,
    is_cut: Arc<AtomicBool>,
    address: String,
    /// The names of the keyspaces in the last map that the watch has reported.
    keyspaces: watch::Receiver<Vec<String>>,
    tasks: Vec<AbortOnDropHandle<()>>,
}

impl Process {
    /// Starts a shard-node, or a router if `node` is `None`. It does not contact other processes yet.
    async fn start(store: &EmbeddedMetadata, node: Option<(u64, &TempDir)>, is_cut: bool) -> Self {
        let is_cut = Arc::new(AtomicBool::new(is_cut));
        let link = Arc::new(Link {
            store: store.clone(),
            is_cut: is_cut.clone(),
        });
        let guarded = match node {
            Some((node, folder)) => GuardedMetadata::of_node(link, &cluster(), NodeId(node), folder.path()),
            None => GuardedMetadata::new(link, &cluster()),
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let store = ClusterStore::new(Arc::new(guarded.clone()), cluster());
        let opened = ClusterStore::open(Arc::new(guarded.clone()), cluster()).await;
        if let (Ok(_), Some((node, _))) = (opened, node) {
            let info = NodeInfo::new(address.clone());
            store.register_node(NodeId(node), info, LONG).await.unwrap();
        }
        let service = MetadataPeerServer::new(MetadataPeerService {
            metadata: guarded.clone(),
            closing: Default::default(),
        });
        let server = tonic::transport::Server::builder().serve_with_incoming(service, TcpListenerStream::new(listener));
        let ((names, keyspaces), mut events) = (watch::channel(Vec::new()), store.watch());
        let follow = async move {
            while let Some(event) = events.next().await {
                if let ClusterEvent::Map(map) = event {
                    names.send_replace(map.keyspaces().values().map(|one| one.name.clone()).collect());
                }
            }
        };
        let tasks = [tokio::spawn(async { server.await.unwrap() }), tokio::spawn(follow)];
        Self {
            guarded,
            store,
            is_cut,
            address,
            keyspaces,
            tasks: tasks.map(AbortOnDropHandle::new).into(),
        }
    }

    fn follow_peers(&mut self, seeds: &[&Process]) {
        let peers = Peers {
            seeds: seeds.iter().map(|seed| seed.address.clone()).collect(),
            ..Peers::default()
        };
        let task = tokio::spawn(self.guarded.clone().follow_peers(peers, |_| {}));
        self.tasks.push(AbortOnDropHandle::new(task));
    }

    fn cut(&self) {
        self.is_cut.store(true, Ordering::Relaxed);
    }

    async fn create(&self, name: &str) {
        let options = KeyspaceOptions::of(Mode::Raft, 1);
        self.store.create_keyspace(name, options).await.unwrap();
    }

    async fn sees(&mut self, name: &str) {
        let seen = self.keyspaces.wait_for(|names| names.iter().any(|one| one == name));
        let seen = timeout(LONG, seen).await;
        assert!(matches!(seen, Ok(Ok(_))), "the process does not learn of {name}");
    }

    /// Offers this process's copy to another process. Returns whether that process has taken it.
    async fn passes_copy_to(&self, other: &Process) -> bool {
        let before = other.guarded.stamp();
        other.guarded.learn_copy(self.guarded.copy_for(Stamp::default())).await;
        other.guarded.stamp() != before
    }
}

async fn until(holds: impl Fn() -> bool) {
    let wait = async {
        while !holds() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(LONG, wait).await.unwrap();
}

fn folders<const N: usize>() -> [TempDir; N] {
    std::array::from_fn(|_| tempfile::tempdir().unwrap())
}

#[tokio::test]
async fn a_node_without_a_connection_reads_and_changes_the_metadata_through_a_peer() {
    let [stored, first, second] = folders();
    let store = new_store(stored.path(), "a").await;
    let mut helper = Process::start(&store, Some((1, &first)), false).await;
    let mut node = Process::start(&store, Some((2, &second)), false).await;
    helper.create("before").await;
    node.sees("before").await;
    node.cut();
    helper.follow_peers(&[]);
    node.follow_peers(&[]);
    let problem = || node.guarded.connection_problem().unwrap_or_default();
    until(|| problem().contains(&helper.address)).await;

    node.create("relayed").await;
    helper.sees("relayed").await;
    let info = NodeInfo::new(node.address.clone());
    let lease = node.store.register_node(NodeId(2), info, LONG).await.unwrap();
    assert_eq!(node.store.keep_node_alive(lease).await, Ok(true));
    node.store.leave_node(lease).await.unwrap();
    assert_eq!(node.store.keep_node_alive(lease).await, Ok(false));

    let relay = node.guarded.relay();
    let key = "/fulcrum/test/other";
    let mut changes = relay.watch(key, Revision(1)).await.unwrap();
    let create = || relay.txn(vec![Compare::new(key, Revision::ABSENT)], vec![Op::put(key, "")]);
    assert!(matches!(create().await, Ok(TxnOutcome::Succeeded { .. })));
    assert!(matches!(create().await, Ok(TxnOutcome::Failed { .. })));
    let put = store.get(key).await.unwrap().unwrap();
    assert_eq!(changes.next().await, Some(Ok(crate::metadata::WatchEvent::Put(put))));
    let foreign = relay.txn(Vec::new(), vec![Op::put("/fulcrum/other/map", "")]).await;
    assert!(matches!(foreign, Err(MetadataError::Invalid(_))), "{foreign:?}");

    node.is_cut.store(false, Ordering::Relaxed);
    until(|| node.guarded.connection_problem().is_none()).await;
}

#[tokio::test]
async fn processes_agree_on_the_newest_map_while_none_reaches_the_store() {
    let [stored, first, second] = folders();
    let store = new_store(stored.path(), "a").await;
    let mut one = Process::start(&store, Some((1, &first)), false).await;
    let mut two = Process::start(&store, Some((2, &second)), false).await;
    let mut router = Process::start(&store, None, false).await;
    router.create("old").await;
    for node in [&mut one, &mut two] {
        node.sees("old").await;
        node.cut();
    }
    router.create("new").await;
    router.sees("new").await;
    router.cut();
    router.follow_peers(&[]);
    one.sees("new").await;
    two.sees("new").await;

    // After a power cut, a node starts from its disk, and a router takes the node's copy.
    drop((router, two));
    until(|| {
        let on_disk = GuardedMetadata::of_node(Arc::new(store.clone()), &cluster(), NodeId(1), first.path());
        on_disk.stamp() == one.guarded.stamp()
    })
    .await;
    drop(one);
    let mut one = Process::start(&store, Some((1, &first)), true).await;
    one.follow_peers(&[]);
    one.sees("new").await;
    let mut router = Process::start(&store, None, true).await;
    router.follow_peers(&[&one]);
    router.sees("new").await;
    until(|| router.guarded.is_offline()).await;
    let (map, _) = router.store.load_at_start().await.unwrap();
    assert_eq!(map.keyspaces().len(), 2);
}

#[tokio::test]
async fn a_node_rejects_a_copy_from_a_restored_store_or_from_another_cluster() {
    let [stored, restored, other, first, empty] = folders();
    let store = new_store(stored.path(), "a").await;
    let mut node = Process::start(&store, Some((1, &first)), false).await;
    let file = |folder: &TempDir| folder.path().join(store_file::NAME);
    std::fs::copy(file(&stored), file(&restored)).unwrap();
    node.create("late").await;
    node.sees("late").await;
    node.cut();

    let restored = open(restored.path());
    for (store, is_taken) in [
        (restored, false),
        (new_store(other.path(), "b").await, false),
        (store, true),
    ] {
        let router = Process::start(&store, None, false).await;
        // The revisions of all three stores pass that of the node's copy.
        for number in 0..20 {
            let put = Op::put("/fulcrum/test/placement/other", number.to_string());
            store.txn(Vec::new(), vec![put]).await.unwrap();
        }
        router.guarded.list("/fulcrum/test/").await.unwrap();
        assert!(router.guarded.stamp().is_ahead_of(node.guarded.stamp()));
        assert_eq!(router.passes_copy_to(&node).await, is_taken);
        let new_node = Process::start(&store, Some((2, &empty)), true).await;
        assert!(!router.passes_copy_to(&new_node).await);
    }
}

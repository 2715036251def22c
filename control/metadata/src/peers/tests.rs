//! Tests with shard-nodes that only access the metadata, and serve it to each other over real connections.

mod trust;

use super::*;
use crate::{
    ClusterEvent, ClusterStore, Compare, EmbeddedMetadata, KeyValue, LeaseId, Listing, Metadata, MetadataError, Op,
    Revision, TxnOutcome, WatchStream, store_file,
};
use async_trait::async_trait;
use fulcrum_api::secret::Internal;
use fulcrum_api::task;
use fulcrum_api::wire::internal::metadata_peer_server::MetadataPeerServer;
use fulcrum_cluster::keyspace::KeyspaceOptions;
use fulcrum_cluster::{ClusterId, NodeInfo};
use fulcrum_os::ManualClock;
use fulcrum_types::{Mode, NodeId};
use futures::StreamExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tempfile::TempDir;
use tokio::sync::watch;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Endpoint;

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
        if self.is_cut.load(Ordering::Relaxed) {
            Err(MetadataError::Unavailable("the link is cut".to_owned()))
        } else {
            Ok(&self.store)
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

/// The disk and the address of a shard-node. Both outlast its process.
struct Machine {
    disk: TempDir,
    listener: std::net::TcpListener,
}

fn machines<const N: usize>() -> [Machine; N] {
    folders().map(|disk| {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        Machine { disk, listener }
    })
}

fn copy_file(machine: &Machine) -> std::path::PathBuf {
    machine.disk.path().join("metadata-copy")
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
    async fn start(store: &EmbeddedMetadata, node: Option<(u64, &Machine)>, is_cut: bool) -> Self {
        let is_cut = Arc::new(AtomicBool::new(is_cut));
        let link = Arc::new(Link { store: store.clone(), is_cut: is_cut.clone() });
        let guarded = match node {
            Some((node, machine)) => GuardedMetadata::of_node(link, &cluster(), NodeId(node), machine.disk.path()),
            None => GuardedMetadata::new(link, &cluster()),
        };
        let [other] = machines();
        let listener = node.map_or(&other, |(_, machine)| machine).listener.try_clone();
        let listener = tokio::net::TcpListener::from_std(listener.unwrap()).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let store = ClusterStore::new(Arc::new(guarded.clone()), cluster());
        let opened = ClusterStore::open(Arc::new(guarded.clone()), cluster()).await;
        if let (Ok(_), Some((node, _))) = (opened, node) {
            let info = NodeInfo::new(address.clone());
            store.register_node(NodeId(node), info, LONG).await.unwrap();
        }
        let check = store.credentials(Internal::default()).recipient_check(guarded.own_node().unwrap_or(NodeId(0)));
        let service = MetadataPeerService::new(guarded.clone(), Default::default());
        let service = MetadataPeerServer::with_interceptor(service, check);
        let server = tonic::transport::Server::builder().serve_with_incoming(service, TcpListenerStream::new(listener));
        let ((names, keyspaces), mut events) = (watch::channel(Vec::new()), store.watch());
        let follow = async move {
            while let Some(event) = events.next().await {
                if let ClusterEvent::Map(map) = event {
                    names.send_replace(map.keyspaces().values().map(|one| one.name.clone()).collect());
                }
            }
        };
        let tasks = [task::spawn(async { server.await.unwrap() }), task::spawn(follow)];
        Self { guarded, store, is_cut, address, keyspaces, tasks: tasks.map(AbortOnDropHandle::new).into() }
    }

    fn follow_peers(&mut self, seeds: &[&Process]) {
        let peers = peers_of(seeds.iter().map(|seed| seed.address.clone()).collect());
        let task = task::spawn(self.guarded.clone().follow_peers(peers, |_| {}));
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

    /// Ends the process after its copy has reached the disk.
    async fn stop(self, machine: &Machine) {
        let store = self.guarded.relay().direct.clone();
        let on_disk = || GuardedMetadata::of_node(store.clone(), &cluster(), NodeId(1), machine.disk.path());
        until(|| !self.guarded.stamp().is_ahead_of(on_disk().stamp())).await;
        for task in self.tasks {
            task.abort();
            task.await.unwrap_err();
        }
    }

    /// Runs one round of the exchange. Returns whether this process's copy is confirmed afterwards.
    async fn is_confirmed_by(&self, nodes: &[&Process]) -> bool {
        let peers = peers_of(Vec::new());
        let connect = |node: &&Process| self.guarded.connect(&peers, node.guarded.own_node(), &node.address);
        let round = nodes.iter().filter_map(connect).collect();
        self.guarded.run_round(&peers, round).await;
        self.guarded.is_confirmed()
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
    let ([stored], [first, second]) = (folders(), machines());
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
    assert_eq!(changes.next().await, Some(Ok(crate::WatchEvent::Put(put))));
    for key in ["other/map", "test/tokens", "test/rollback/changes/tokens", "test/repairs"] {
        let put = relay.txn(Vec::new(), vec![Op::put(format!("/fulcrum/{key}"), "")]).await;
        assert!(matches!(put, Err(MetadataError::Invalid(_))), "{key}: {put:?}");
    }
    relay.raise_counter("/fulcrum/test/counter", 7).await.unwrap();
    assert_eq!(relay.counter("/fulcrum/test/counter").await, Ok(7));
    assert!(relay.raise_counter("/fulcrum/other/counter", 7).await.is_err());
    let lease = store.grant_lease(LONG).await.unwrap();
    let unknown = Err(MetadataError::NoSuchLease { lease });
    assert_eq!(relay.keep_alive(lease).await, unknown);
    assert_eq!(relay.revoke_lease(lease).await, unknown);
    assert_eq!(store.keep_alive(lease).await, Ok(()));
    assert!(relay.grant_lease(LONG * 61).await.is_err());

    node.is_cut.store(false, Ordering::Relaxed);
    until(|| node.guarded.connection_problem().is_none()).await;
}

#[tokio::test]
async fn processes_agree_on_the_newest_map_while_none_reaches_the_store() {
    let ([stored], [first, second]) = (folders(), machines());
    let store = new_store(stored.path(), "a").await;
    let mut one = Process::start(&store, Some((1, &first)), false).await;
    let mut two = Process::start(&store, Some((2, &second)), false).await;
    let mut router = Process::start(&store, None, false).await;
    router.create("old").await;
    for node in [&mut one, &mut two] {
        node.sees("old").await;
        node.cut();
        node.follow_peers(&[]);
    }
    router.create("new").await;
    router.sees("new").await;
    router.cut();
    router.follow_peers(&[]);
    one.sees("new").await;
    two.sees("new").await;
}

/// Returns the store of three stopped nodes. n3 has missed the creation of the keyspace `new`.
async fn stopped_cluster(stored: &TempDir, instance: &'static str, machines: &[Machine; 3]) -> EmbeddedMetadata {
    let store = new_store(stored.path(), instance).await;
    let mut nodes = Vec::new();
    for node in (1..).zip(machines) {
        nodes.push(Process::start(&store, Some(node), false).await);
    }
    for (name, stopped) in [("old", 2..3), ("new", 0..2)] {
        nodes[0].create(name).await;
        for (mut node, machine) in nodes.drain(stopped.clone()).zip(&machines[stopped]) {
            node.sees(name).await;
            node.stop(machine).await;
        }
    }
    store
}

#[tokio::test]
async fn processes_start_from_a_copy_only_after_a_majority_has_confirmed_it() {
    let ([stored], machines) = (folders(), machines());
    let store = stopped_cluster(&stored, "a", &machines).await;
    let mut outdated = Process::start(&store, Some((3, &machines[2])), true).await;
    let mut router = Process::start(&store, None, true).await;
    assert!(!outdated.is_confirmed_by(&[]).await);
    assert!(!router.is_confirmed_by(&[&outdated]).await);

    let _current = Process::start(&store, Some((1, &machines[0])), true).await;
    outdated.follow_peers(&[]);
    router.follow_peers(&[&outdated]);
    for process in [&outdated, &router] {
        until(|| process.guarded.serves_from_copy()).await;
        let (map, _) = process.store.load_at_start().await.unwrap();
        assert!(map.keyspace_by_name("new").is_some());
    }
}

#[tokio::test]
async fn a_router_founds_a_cluster_before_its_probe_notices_that_the_store_is_up() {
    let [stored] = folders();
    let store = open(stored.path());
    let mut router = Process::start(&store, None, true).await;
    router.follow_peers(&[]);
    until(|| router.guarded.relay().is_offline()).await;
    router.tasks.clear();

    // The copy is now confirmed, but it predates the first cluster map.
    router.is_cut.store(false, Ordering::Relaxed);
    ClusterStore::open(Arc::new(router.guarded.clone()), cluster()).await.unwrap();
    assert!(router.is_confirmed_by(&[]).await);

    router.store.load_at_start().await.unwrap();
}

#[tokio::test]
async fn one_running_node_of_three_does_not_confirm_a_copy() {
    let ([stored], machines) = (folders(), machines());
    let store = stopped_cluster(&stored, "a", &machines).await;
    let node = Process::start(&store, Some((3, &machines[2])), false).await;
    assert!(node.is_confirmed_by(&[]).await);
    node.cut();
    let router = Process::start(&store, None, true).await;
    assert!(!router.is_confirmed_by(&[&node]).await);
}

#[tokio::test]
async fn a_node_at_the_address_of_a_dead_one_does_not_count_twice() {
    let ([stored], [first, second]) = (folders(), machines());
    let store = new_store(stored.path(), "a").await;
    let node = Process::start(&store, Some((1, &first)), false).await;
    node.store.register_node(NodeId(2), NodeInfo::new(node.address.clone()), LONG).await.unwrap();
    let third = NodeInfo::new(second.listener.local_addr().unwrap().to_string());
    node.store.register_node(NodeId(3), third, LONG).await.unwrap();
    let mut router = Process::start(&store, None, false).await;
    router.follow_peers(&[]);

    let change = router.store.tokens().restore(&[], 0).await.unwrap().revision;
    until(|| node.guarded.saved_tokens() == change && router.guarded.known_tokens() == change).await;
    let saved = router.store.tokens().wait_until_saved(change, tokio::time::Instant::now() + ROUND_EVERY).await;
    assert!(saved.is_err(), "n1 has answered for n2");
}

#[tokio::test]
async fn a_change_of_tokens_counts_only_on_the_disks_of_a_majority() {
    let ([stored], machines) = (folders(), machines());
    let store = stopped_cluster(&stored, "a", &machines).await;
    // n3 may have stopped before its canary stated all three nodes.
    store.txn(Vec::new(), vec![Op::put("/fulcrum/test/canaries/3", "99 3")]).await.unwrap();
    // A directory in the place of its file keeps n2 from saving its copy.
    std::fs::remove_file(copy_file(&machines[1])).unwrap();
    std::fs::create_dir(copy_file(&machines[1])).unwrap();
    let healthy = Process::start(&store, Some((1, &machines[0])), false).await;
    let failing = Process::start(&store, Some((2, &machines[1])), false).await;
    let mut router = Process::start(&store, None, false).await;
    router.follow_peers(&[]);

    let change = async || router.store.tokens().restore(&[], 0).await.unwrap().revision;
    let (first, second) = (change().await, change().await);
    until(|| healthy.guarded.saved_tokens() == second && failing.guarded.known_tokens() == second).await;
    let tokens = router.store.tokens();
    let wait = |revision, time| tokens.wait_until_saved(revision, tokio::time::Instant::now() + time);
    assert_eq!(wait(second, ROUND_EVERY).await.unwrap_err().nodes, 3);

    std::fs::remove_dir(copy_file(&machines[1])).unwrap();
    assert_eq!(wait(second, LONG).await, Ok(()));
    assert_eq!(wait(first, LONG).await, Ok(()));
}

#[tokio::test]
async fn a_second_process_of_a_running_node_does_not_start_from_its_copy() {
    let ([stored], [twin], machines) = (folders(), machines(), machines());
    let store = stopped_cluster(&stored, "a", &machines).await;
    std::fs::copy(copy_file(&machines[0]), copy_file(&twin)).unwrap();
    let first = Process::start(&store, Some((1, &machines[0])), true).await;
    let peer = Process::start(&store, Some((2, &machines[1])), true).await;
    while !first.is_confirmed_by(&[&peer]).await {}
    let second = Process::start(&store, Some((1, &twin)), true).await;
    assert!(!second.is_confirmed_by(&[&peer]).await);

    let peers = peers_of(Vec::new());
    let occupant = async |address: &str, time_limit| second.guarded.ask_occupant(&peers, address, time_limit).await;
    assert_eq!(occupant(&first.address, LONG).await, Occupant::Duplicate);
    assert_eq!(occupant(&second.address, LONG).await, Occupant::ThisProcess);
    assert_eq!(occupant(&peer.address, LONG).await, Occupant::Absent);
    let paused = machines[2].listener.local_addr().unwrap().to_string();
    assert_eq!(occupant(&paused, WATCH_DELAY).await, Occupant::Silent);
}

#[tokio::test]
async fn a_node_with_a_damaged_or_foreign_copy_takes_only_that_of_a_majority() {
    let ([other], foreign) = (folders(), machines());
    stopped_cluster(&other, "b", &foreign).await;
    for content in [b"damaged".to_vec(), std::fs::read(copy_file(&foreign[0])).unwrap()] {
        let ([stored], machines) = (folders(), machines());
        let store = stopped_cluster(&stored, "a", &machines).await;
        std::fs::write(copy_file(&machines[1]), content).unwrap();
        let mut node = Process::start(&store, Some((2, &machines[1])), true).await;
        node.guarded.bind_to_instance("a");
        node.follow_peers(&[]);
        until(|| node.guarded.relay().is_offline()).await;

        let mut outdated = Process::start(&store, Some((3, &machines[2])), true).await;
        assert!(!outdated.is_confirmed_by(&[&node]).await);
        assert_eq!(node.guarded.stamp(), Stamp::default());

        let _current = Process::start(&store, Some((1, &machines[0])), true).await;
        outdated.follow_peers(&[]);
        until(|| node.guarded.serves_from_copy()).await;
        assert_eq!(node.guarded.node_addresses().0.as_ref(), Some(&node.address));
        node.sees("new").await;
    }
}

#[tokio::test]
async fn a_change_of_tokens_waits_for_nodes_that_are_a_majority_in_their_old_copies() {
    let ([stored], machines) = (folders(), machines::<3>());
    let store = new_store(stored.path(), "a").await;
    let mut router = Process::start(&store, None, false).await;
    let first = Process::start(&store, Some((1, &machines[0])), false).await;
    let canaries = || router.guarded.copy_of("/fulcrum/test/canaries/");
    until(|| canaries().iter().any(|canary| canary.value.ends_with(b" 1"))).await;
    first.cut();
    let second = Process::start(&store, Some((2, &machines[1])), false).await;
    let third = Process::start(&store, Some((3, &machines[2])), false).await;
    router.follow_peers(&[]);

    let change = router.store.tokens().restore(&[], 0).await.unwrap().revision;
    until(|| [&second, &third].iter().all(|node| node.guarded.saved_tokens() == change)).await;
    let tokens = router.store.tokens();
    let wait = |time| tokens.wait_until_saved(change, tokio::time::Instant::now() + time);
    assert!(wait(ROUND_EVERY).await.is_err());
    assert!(second.passes_copy_to(&first).await);
    assert_eq!(wait(LONG).await, Ok(()));
}

#[tokio::test]
async fn a_node_that_reaches_the_store_ignores_an_offered_copy() {
    let ([stored, forged], [first]) = (folders(), machines());
    let store = new_store(stored.path(), "a").await;
    let node = Process::start(&store, Some((1, &first)), false).await;
    let forger = new_store(forged.path(), "a").await;
    let repairs = Op::put("/fulcrum/test/repairs", "1");
    forger.txn(Vec::new(), vec![repairs]).await.unwrap();
    let forger = Process::start(&forger, None, false).await;
    let peer = forger.guarded.connect(&peers_of(Vec::new()), None, &node.address).unwrap();
    let copy = forger.guarded.copy_for(Stamp::default());
    peer.client.offer_copy(Request::new(copy)).await.unwrap();
    node.guarded.list("/fulcrum/test/").await.unwrap();
    assert_eq!(node.guarded.rollback(), None);
}

#[tokio::test]
async fn a_node_rejects_a_copy_from_a_restored_store_or_from_another_cluster() {
    let ([stored, restored, other], [first, empty]) = (folders(), machines());
    let store = new_store(stored.path(), "a").await;
    let mut node = Process::start(&store, Some((1, &first)), false).await;
    let file = |folder: &TempDir| folder.path().join(store_file::NAME);
    std::fs::copy(file(&stored), file(&restored)).unwrap();
    node.create("late").await;
    node.sees("late").await;
    node.cut();

    let restored = open(restored.path());
    for (store, is_taken) in [(restored, false), (new_store(other.path(), "b").await, false), (store, true)] {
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

#[test]
fn encodings_match_the_golden_file() {
    fulcrum_test_support::encodings::Encodings::default()
        .with::<crate::snapshot::MetadataSnapshot>("MetadataSnapshot")
        .with::<super::relay::Call>("Call")
        .with::<Result<crate::Listing, crate::MetadataError>>("Listing")
        .with::<crate::StoreSpace>("StoreSpace")
        .with::<crate::TxnOutcome>("TxnOutcome")
        .with::<crate::WatchEvent>("WatchEvent")
        .assert_golden(env!("CARGO_MANIFEST_DIR"), "encodings");
}

fn peers_of(seeds: Vec<String>) -> Peers {
    Peers { dial: Arc::new(Endpoint::connect_lazy), secret: Internal::default(), seeds }
}

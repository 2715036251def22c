//! Tests with a metadata store that was restored to an earlier state, or has unreadable tokens.

use super::*;
use async_trait::async_trait;
use fulcrum_api::task;
use fulcrum_cluster::ClusterId;
use fulcrum_metadata::{
    ClusterStore, Compare, EmbeddedMetadata, KeyValue, LeaseId, Listing, Metadata, MetadataError, Op, TxnOutcome,
    WatchError, WatchStream,
};
use futures::StreamExt;
use parking_lot::RwLock;

/// A test double for an etcd that is restored from a snapshot. A restore replaces the inner store, ends its watches and
/// rolls its revision back.
#[derive(Clone)]
struct Restorable {
    inner: Arc<RwLock<EmbeddedMetadata>>,
    restored: Arc<tokio::sync::watch::Sender<()>>,
    /// If set, this store replaces `inner` when the next watch starts. This simulates a restore at that moment.
    at_next_watch: Arc<RwLock<Option<EmbeddedMetadata>>>,
}

impl Restorable {
    fn new(inner: EmbeddedMetadata) -> Self {
        Self { inner: Arc::new(RwLock::new(inner)), restored: Arc::default(), at_next_watch: Arc::default() }
    }

    fn now(&self) -> EmbeddedMetadata {
        self.inner.read().clone()
    }

    fn restore(&self, snapshot: EmbeddedMetadata) {
        *self.inner.write() = snapshot;
        self.restored.send_replace(());
    }
}

#[async_trait]
impl Metadata for Restorable {
    async fn get(&self, key: &str) -> Result<Option<KeyValue>, MetadataError> {
        self.now().get(key).await
    }
    async fn list(&self, prefix: &str) -> Result<Listing, MetadataError> {
        self.now().list(prefix).await
    }
    async fn txn(&self, compare: Vec<Compare>, ops: Vec<Op>) -> Result<TxnOutcome, MetadataError> {
        self.now().txn(compare, ops).await
    }
    async fn watch(&self, prefix: &str, from: Revision) -> Result<WatchStream, MetadataError> {
        if let Some(snapshot) = self.at_next_watch.write().take() {
            *self.inner.write() = snapshot;
        }
        let mut restored = self.restored.subscribe();
        let changes = self.now().watch(prefix, from).await?;
        let end = async move {
            let _ = restored.changed().await;
            Err(WatchError::Unavailable("the store was restored".into()))
        };
        Ok(futures::stream::select(changes, futures::stream::once(end)).boxed())
    }
    async fn grant_lease(&self, ttl: Duration) -> Result<LeaseId, MetadataError> {
        self.now().grant_lease(ttl).await
    }
    async fn keep_alive(&self, lease: LeaseId) -> Result<(), MetadataError> {
        self.now().keep_alive(lease).await
    }
    async fn revoke_lease(&self, lease: LeaseId) -> Result<(), MetadataError> {
        self.now().revoke_lease(lease).await
    }
}

fn cluster() -> ClusterId {
    ClusterId::new("test").unwrap()
}

fn memory() -> EmbeddedMetadata {
    EmbeddedMetadata::in_memory(cluster(), Arc::new(ManualClock::default()))
}

async fn open(metadata: impl Metadata) -> ClusterStore {
    ClusterStore::open(Arc::new(metadata), cluster()).await.unwrap()
}

impl World {
    fn record(&self) -> TokenRecord {
        TokenRecord {
            name: "app".into(),
            hash: self.app.hash(),
            grants: vec!["orders:read".parse().unwrap()],
            created_ms: 0,
            expires_ms: None,
        }
    }

    /// Creates a metadata store that contains the test token, and starts a watch that sends token updates to the guard.
    /// Extra writes raise the store's revision above that of any snapshot in these tests.
    async fn followed(&self) -> (Restorable, ClusterStore) {
        let metadata = Restorable::new(memory());
        let store = open(metadata.clone()).await;
        store.tokens().create(APP, self.record(), 0).await.unwrap();
        for right in ["a:read", "b:read", "c:read", "orders:read"] {
            let rights = [right.parse().unwrap()];
            store.tokens().set_rights("app", &rights).await.unwrap();
        }
        let guard = self.guard.clone();
        let mut events = store.watch();
        task::spawn(async move {
            while let Some(event) = events.next().await {
                guard.follow(&event);
            }
        });
        self.until(true).await;
        (metadata, store)
    }

    /// Waits until the guard accepts the test token if `good` is true, or rejects it if `good` is false.
    async fn until(&self, good: bool) {
        let waiting = async {
            while self.reported(Some(&self.bearer())).await.is_none() != good {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let waited = tokio::time::timeout(Duration::from_secs(60), waiting).await;
        waited.unwrap_or_else(|_| panic!("the token did not become {}", if good { "valid" } else { "invalid" }));
    }

    fn unreadable(&self) -> String {
        let families = self.metrics.registry().gather();
        let family = families.iter().find(|family| family.name() == "fulcrum_auth_tokens_unreadable");
        let gauge = family.expect("the metric is missing").get_metric()[0].get_gauge();
        gauge.get_value().to_string()
    }
}

#[tokio::test(start_paused = true)]
async fn a_token_that_was_revoked_after_a_restore_is_rejected() {
    let world = World::new(true);
    let (metadata, store) = world.followed().await;
    let snapshot = memory();
    open(snapshot.clone()).await.tokens().create(APP, world.record(), 0).await.unwrap();
    let before = store.tokens().load().await.unwrap().revision;
    metadata.restore(snapshot);
    let (_, left) = store.tokens().revoke("app").await.unwrap();
    assert!(left.revision < before, "the revocation must have a lower revision than the known tokens");
    world.until(false).await;
}

#[tokio::test(start_paused = true)]
async fn a_token_that_a_restored_store_lacks_is_rejected() {
    let world = World::new(true);
    let (metadata, _store) = world.followed().await;
    let snapshot = memory();
    open(snapshot.clone()).await;
    metadata.restore(snapshot);
    world.until(false).await;
}

#[tokio::test(start_paused = true)]
async fn a_restore_between_listing_and_watching_is_detected() {
    let world = World::new(true);
    let (metadata, _store) = world.followed().await;
    let snapshot = memory();
    open(snapshot.clone()).await;
    *metadata.at_next_watch.write() = Some(snapshot);
    metadata.restore(metadata.now());
    world.until(false).await;
}

#[tokio::test(start_paused = true)]
async fn tokens_stay_valid_while_the_store_is_empty_but_not_after_its_restore() {
    let world = World::new(true);
    let (metadata, _store) = world.followed().await;
    // Restore a completely empty store. A store without a cluster map has lost all its data, so its missing tokens do
    // not count as revoked. The guard must keep accepting the known token.
    metadata.restore(memory());
    tokio::time::sleep(Duration::from_secs(30)).await;
    world.until(true).await;
    let snapshot = memory();
    open(snapshot.clone()).await;
    metadata.restore(snapshot);
    world.until(false).await;
}

#[tokio::test(start_paused = true)]
async fn repaired_tokens_are_accepted_although_their_revision_is_lower() {
    let world = World::new(true);
    let (metadata, store) = world.followed().await;
    let before = store.tokens().load().await.unwrap().revision;
    let snapshot = memory();
    open(snapshot.clone()).await;
    let key = "/fulcrum/test/tokens".to_owned();
    let garbage = Op::put(key.clone(), Bytes::from_static(b"garbage"));
    snapshot.txn(vec![], vec![garbage]).await.unwrap();
    metadata.restore(snapshot);
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_eq!(world.unreadable(), "1");
    let none = memory();
    let other = open(none.clone()).await;
    other.tokens().create(APP, world.record(), 0).await.unwrap();
    other.tokens().revoke("app").await.unwrap();
    let empty = none.get(&key).await.unwrap().unwrap().value;
    metadata.txn(vec![], vec![Op::put(key, empty)]).await.unwrap();
    assert!(store.tokens().load().await.unwrap().revision < before);
    world.until(false).await;
    assert_eq!(world.unreadable(), "0");
}

#[tokio::test(start_paused = true)]
async fn known_tokens_stay_valid_while_the_store_has_unreadable_ones() {
    let world = World::new(true);
    let (metadata, store) = world.followed().await;
    assert_eq!(world.unreadable(), "0");
    let key = "/fulcrum/test/tokens".to_owned();
    let readable = metadata.get(&key).await.unwrap().unwrap().value;
    let garbage = Op::put(key.clone(), Bytes::from_static(b"garbage"));
    metadata.txn(vec![], vec![garbage]).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(world.unreadable(), "1");
    world.until(true).await;
    store.tokens().revoke("app").await.expect_err("unreadable tokens must not be changed");

    metadata.txn(vec![], vec![Op::put(key, readable)]).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(world.unreadable(), "0");
    store.tokens().revoke("app").await.unwrap();
    world.until(false).await;
}

#[tokio::test(start_paused = true)]
async fn a_listing_requested_before_a_revocation_does_not_restore_the_token() {
    let world = World::new(true);
    let mut table = TokenTable { revision: Revision(5), ..TokenTable::default() };
    table.tokens.insert(APP, world.record());
    let before = tokio::time::Instant::now();
    tokio::time::advance(Duration::from_millis(1)).await;
    let revoked = TokenTable { revision: Revision(6), ..TokenTable::default() };
    world.guard.learn(&revoked);
    world.guard.hear(&table, Some(before));
    world.guard.hear(&table, None);
    assert!(world.reported(Some(&world.bearer())).await.is_some(), "older tables must not restore the token");

    tokio::time::advance(Duration::from_millis(1)).await;
    world.guard.hear(&table, Some(tokio::time::Instant::now()));
    assert!(
        world.reported(Some(&world.bearer())).await.is_none(),
        "a listing requested after the revocation must restore the token"
    );
}

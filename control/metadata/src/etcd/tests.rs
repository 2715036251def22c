//! Tests against a real etcd: the conformance tests that every metadata store must pass, and tests specific to a store
//! that runs in another process.

mod certificates;
mod cluster;
mod link;
mod outages;
mod users;

use crate::conformance::{Subject, next, put, succeeded};
use crate::etcd::{EtcdConfig, EtcdMetadata};
use crate::{Metadata, Op, Revision, WatchError};
use async_trait::async_trait;
use fulcrum_os::{Clock, SystemClock};
use fulcrum_test_support::etcd::Etcd;
use fulcrum_types::Mono;
use futures::StreamExt;
use std::sync::Arc;
use std::time::Duration;

fn config_for(etcd: &Etcd) -> EtcdConfig {
    EtcdConfig { endpoints: vec![etcd.endpoint()], ..EtcdConfig::default() }
}

fn store_in(etcd: &Etcd) -> EtcdMetadata {
    EtcdMetadata::new(config_for(etcd)).unwrap()
}

struct OverEtcd {
    etcd: Etcd,
    store: Arc<EtcdMetadata>,
}

async fn over_etcd() -> OverEtcd {
    let etcd = Etcd::start();
    let store = Arc::new(store_in(&etcd));
    OverEtcd { etcd, store }
}

#[async_trait]
impl Subject for OverEtcd {
    fn store(&self) -> Arc<dyn Metadata> {
        self.store.clone()
    }

    fn ttl(&self) -> Duration {
        Duration::from_secs(3)
    }

    fn now(&self) -> Mono {
        SystemClock.now().mono
    }

    async fn pass(&self, time: Duration) {
        tokio::time::sleep(time).await;
    }

    async fn forget_changes(&self) {
        let revision = self.store.list("").await.unwrap().revision;
        compact(&self.etcd, revision).await;
    }
}

mod conformance {
    use super::over_etcd;
    crate::metadata_conformance!(
        #[ignore = "needs etcd"]
        over_etcd
    );
}

/// Returns a raw `etcd_client` client that bypasses this crate.
async fn plain_client(etcd: &Etcd) -> etcd_client::Client {
    etcd_client::Client::connect([etcd.endpoint()], None).await.unwrap()
}

async fn compact(etcd: &Etcd, revision: Revision) {
    let revision = i64::try_from(revision.0).unwrap();
    plain_client(etcd).await.compact(revision, None).await.unwrap();
}

async fn compact_as(user: &str, password: &str, etcd: &Etcd, revision: Revision) {
    let options = etcd_client::ConnectOptions::new().with_user(user, password);
    let client = etcd_client::Client::connect([etcd.endpoint()], Some(options)).await;
    let revision = i64::try_from(revision.0).unwrap();
    client.unwrap().compact(revision, None).await.unwrap();
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn stores_with_different_prefixes_are_isolated() {
    let etcd = Etcd::start();
    let prefixed =
        |prefix: &str| EtcdMetadata::new(EtcdConfig { prefix: prefix.to_owned(), ..config_for(&etcd) }).unwrap();
    let (one, other) = (prefixed("one"), prefixed("other"));
    let mut seen = one.watch("/", Revision(1)).await.unwrap();
    put(&other, "/a", "theirs").await;
    let revision = put(&one, "/a", "ours").await;
    let reported = next(&mut seen).await.unwrap();
    assert_eq!((reported.key(), reported.revision()), ("/a", revision));
    assert_eq!(one.list("").await.unwrap().entries.len(), 1);
    assert_eq!(one.get("/a").await.unwrap().unwrap().value, "ours");
    assert_eq!(store_in(&etcd).list("").await.unwrap().entries.len(), 2);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_watch_reports_a_compacted_delete_at_its_first_revision() {
    let etcd = Etcd::start();
    let store = store_in(&etcd);
    put(&store, "/a", "1").await;
    let deleted = succeeded(store.txn(vec![], vec![Op::Delete { key: "/a".to_owned() }]).await);
    compact(&etcd, deleted).await;
    let mut earlier = store.watch("/", Revision(deleted.0 - 1)).await.unwrap();
    let compacted = Err(WatchError::Compacted { compacted: deleted });
    assert_eq!(next(&mut earlier).await, compacted);
    let mut changes = store.watch("/", deleted).await.unwrap();
    assert_eq!(next(&mut changes).await, compacted);
    assert_eq!(changes.next().await, None);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_counter_only_rises_and_leaves_no_history() {
    let etcd = Etcd::start();
    let store = store_in(&etcd);
    let before = store.list("").await.unwrap();
    for (value, expected) in [(1, 1), (2, 2), (9, 9), (3, 9), (10, 10), (4_000_000_000, 4_000_000_000)] {
        store.raise_counter("/a", value).await.unwrap();
        assert_eq!(store.counter("/a").await, Ok(expected));
    }
    assert_eq!(store.counter("/b").await, Ok(0));
    assert_eq!(store.list("").await.unwrap(), before);
    assert_eq!(plain_client(&etcd).await.leases().await.unwrap().leases().len(), 2);
}

//! The embedded metadata store on a host of its own, in the role of etcd.
//!
//! Calls and changes travel over the links of that host. A call that has timed out can still be applied later.

use super::{Part, ms};
use async_trait::async_trait;
use fulcrum_metadata::{
    Compare, EmbeddedMetadata, KeyValue, LeaseId, Listing, Metadata, MetadataError, Op, Revision, TxnOutcome,
    WatchStream,
};
use fulcrum_sim_hosts::{Host, LinkState, elapsed};
use futures::StreamExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

/// The default of `etcd.request_timeout`.
const REQUEST_TIMEOUT: Duration = ms(2_000);
/// Transactions run one at a time, so this limits them to 500 per second.
const WRITE_TIME: Duration = ms(2);
const CHANGES_IN_TRANSIT_MAX: usize = 1024;

pub fn link(store: EmbeddedMetadata) -> Arc<dyn Metadata> {
    Arc::new(RemoteStore { store, writer: Arc::default() })
}

struct RemoteStore {
    store: EmbeddedMetadata,
    writer: Arc<Mutex<()>>,
}

/// Waits until a message that was sent at the time `sent` has arrived.
async fn travel(from: Host, to: Host, sent: Duration) {
    sleep((sent + from.link_to(to).delay.max(ms(1))).saturating_sub(elapsed())).await;
    while from.link_to(to).state != LinkState::Up {
        sleep(ms(200)).await;
    }
}

impl RemoteStore {
    async fn call<T, F>(&self, work: impl FnOnce(EmbeddedMetadata) -> F) -> Result<T, MetadataError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, MetadataError>> + Send + 'static,
    {
        let caller = Host::current();
        let etcd = Part::Etcd.host();
        let request = travel(caller, etcd, elapsed());
        let work = work(self.store.clone());
        let response = etcd.spawn(async move {
            request.await;
            let result = work.await;
            travel(etcd, caller, elapsed()).await;
            result
        });

        match timeout(REQUEST_TIMEOUT, response).await {
            Ok(Ok(result)) => result,
            _ => Err(MetadataError::Unknown("etcd has not responded in time".to_owned())),
        }
    }
}

#[async_trait]
impl Metadata for RemoteStore {
    async fn get(&self, key: &str) -> Result<Option<KeyValue>, MetadataError> {
        let key = key.to_owned();
        self.call(|store| async move { store.get(&key).await }).await
    }

    async fn list(&self, prefix: &str) -> Result<Listing, MetadataError> {
        let prefix = prefix.to_owned();
        self.call(|store| async move { store.list(&prefix).await }).await
    }

    async fn txn(&self, compare: Vec<Compare>, ops: Vec<Op>) -> Result<TxnOutcome, MetadataError> {
        let writer = self.writer.clone();
        let write = |store: EmbeddedMetadata| async move {
            let _turn = writer.lock().await;
            sleep(WRITE_TIME).await;
            store.txn(compare, ops).await
        };
        self.call(write).await
    }

    async fn watch(&self, prefix: &str, from: Revision) -> Result<WatchStream, MetadataError> {
        let prefix = prefix.to_owned();
        let changes = self.call(|store| async move { store.watch(&prefix, from).await }).await?;

        let caller = Host::current();
        let etcd = Part::Etcd.host();
        let (sender, in_transit) = futures::channel::mpsc::channel(CHANGES_IN_TRANSIT_MAX);
        etcd.spawn(changes.map(|change| Ok((elapsed(), change))).forward(sender));
        let arrive = move |(sent, change)| async move {
            travel(etcd, caller, sent).await;
            change
        };
        Ok(in_transit.then(arrive).boxed())
    }

    async fn grant_lease(&self, ttl: Duration) -> Result<LeaseId, MetadataError> {
        self.call(|store| async move { store.grant_lease(ttl).await }).await
    }

    async fn keep_alive(&self, lease: LeaseId) -> Result<(), MetadataError> {
        self.call(|store| async move { store.keep_alive(lease).await }).await
    }

    async fn revoke_lease(&self, lease: LeaseId) -> Result<(), MetadataError> {
        self.call(|store| async move { store.revoke_lease(lease).await }).await
    }
}

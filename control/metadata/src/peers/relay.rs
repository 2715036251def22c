//! Sends calls to the metadata store directly, or through a shard-node while the direct connection fails.
//!
//! A probe selects the route, and a call never changes its route. The relay therefore repeats no write.
//!
//! | [`Route`] | Selected when |
//! | --- | --- |
//! | `Direct` | the process starts, or a probe of the store succeeds |
//! | `Through` | the last probe has failed, and a shard-node reaches the store |
//! | `Lost` | the last probe has failed, and none of the nodes just asked reaches the store |

use super::confirmation::Confirmation;
use super::trust::Trust;
use super::{Network, Peer};
use crate::timers::{CALL_TIMEOUT, PROBE_EVERY};
use crate::{
    Compare, KeyValue, LeaseId, Listing, Metadata, MetadataError, Op, Revision, StoreMember, StoreSpace, TxnOutcome,
    WatchError, WatchStream,
};
use async_trait::async_trait;
use fulcrum_api::wire::internal::{RelayWatchRequest, Relayed};
use fulcrum_types::codec;
use futures::{StreamExt, stream};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::Request;

/// The path of calls to the store.
#[derive(Clone)]
pub(super) enum Route {
    Direct,
    Through(Peer),
    /// No path is known to work. Calls try the direct connection.
    Lost,
}

impl Route {
    pub(super) fn into_peer(self) -> Option<Peer> {
        match self {
            Route::Through(peer) => Some(peer),
            Route::Direct | Route::Lost => None,
        }
    }
}

/// A metadata store with a choice of routes.
pub(crate) struct Relay {
    pub(super) direct: Arc<dyn Metadata>,
    /// The prefix of the cluster's keys.
    pub(super) root: String,
    /// A random id of this process.
    pub(super) process: u64,
    /// Whether this process may serve from its copy of the metadata while no route works.
    pub(super) confirmation: Confirmation,
    /// Whether this process may accept stored tokens, and change the cluster.
    pub(super) trust: Trust,
    /// How this process reaches the shard-nodes. It is set when the exchange of copies starts.
    pub(super) network: OnceLock<Arc<dyn Network>>,
    /// The result of the latest probe.
    last_probe: watch::Sender<Option<Result<(), String>>>,
    /// Every notification ends the open watches, because a watch on a failed route can stay silent for 15 s.
    route: watch::Sender<Route>,
}

impl Relay {
    pub(crate) fn new(direct: Arc<dyn Metadata>, root: String, process: u64) -> Self {
        Self {
            direct,
            root,
            process,
            confirmation: Confirmation::default(),
            trust: Trust::default(),
            network: OnceLock::new(),
            last_probe: watch::Sender::new(None),
            route: watch::Sender::new(Route::Direct),
        }
    }

    pub(super) fn route(&self) -> Route {
        self.route.borrow().clone()
    }

    /// Whether this process reaches the store neither directly nor through a shard-node.
    pub(crate) fn is_offline(&self) -> bool {
        matches!(*self.route.borrow(), Route::Lost)
    }

    /// Whether the direct connection works. `None` before the first probe has ended.
    pub(super) fn reaches_store(&self) -> Option<bool> {
        self.last_probe.borrow().as_ref().map(Result::is_ok)
    }

    /// Ends the open watches. Their callers list the keys again.
    pub(crate) fn end_watches(&self) {
        self.route.send_modify(|_| {});
    }

    /// Probes the direct connection forever, and selects it whenever it works.
    pub(super) async fn probe(&self) {
        loop {
            // Any answer proves that the connection works, even if the key is absent.
            let result = match timeout(CALL_TIMEOUT, self.direct.get(&self.root)).await {
                Ok(found) => found.map(drop).map_err(|error| error.to_string()),
                Err(elapsed) => Err(elapsed.to_string()),
            };
            let works = result.is_ok();
            self.last_probe.send_replace(Some(result));

            if works && !matches!(self.route(), Route::Direct) {
                tracing::info!("the connection to the metadata store works again");
                self.route.send_replace(Route::Direct);
            }
            sleep(PROBE_EVERY).await;
        }
    }

    /// Selects `peer` as the relay if the direct connection has failed. Returns whether this call has found that no
    /// route is left.
    pub(super) fn fall_back(&self, peer: Option<Peer>) -> bool {
        let Some(Err(error)) = self.last_probe.borrow().clone() else {
            return false;
        };

        match (self.route(), peer) {
            // In these two cases, the route stays the same.
            (Route::Lost, None) => false,
            (Route::Through(current), Some(peer)) if current.is_same(&peer) => false,
            (_, Some(peer)) => {
                tracing::warn!(
                    error,
                    relay = peer.address,
                    "cannot reach the metadata store; using a shard-node as a relay"
                );
                self.route.send_replace(Route::Through(peer));
                false
            }
            (_, None) => {
                tracing::warn!(error, "cannot reach the metadata store, and found no shard-node that can; retrying");
                self.route.send_replace(Route::Lost);
                true
            }
        }
    }
}

/// A call of [`Metadata`] that a shard-node passes to the store.
#[derive(Serialize, Deserialize)]
pub(super) enum Call {
    Get(String),
    List(String),
    Txn(Vec<Compare>, Vec<Op>),
    GrantLease(Duration),
    KeepAlive(LeaseId),
    RevokeLease(LeaseId),
    Counter(String),
    RaiseCounter(String, u64),
    Space,
}

pub(super) fn relayed(value: &impl Serialize) -> Relayed {
    Relayed { encoded: codec::encode_versioned(value) }
}

impl Peer {
    /// Relays one call. If the response is lost, a write has an unknown outcome.
    async fn call<T: DeserializeOwned>(self, call: Call) -> Result<T, MetadataError> {
        let is_read = matches!(call, Call::Get(_) | Call::List(_) | Call::Counter(_) | Call::Space);
        let lost = |reason: &str| {
            let reason = format!("no response from the relay {}: {reason}", self.address);
            if is_read { MetadataError::Unavailable(reason) } else { MetadataError::Unknown(reason) }
        };

        match timeout(CALL_TIMEOUT, self.client.relay(Request::new(relayed(&call)))).await {
            Ok(Ok(response)) => codec::decode_versioned(&response.get_ref().encoded)
                .unwrap_or_else(|error| Err(lost(&error.to_string()))),
            Ok(Err(status)) => Err(lost(status.message())),
            Err(elapsed) => Err(lost(&elapsed.to_string())),
        }
    }

    async fn watch(self, prefix: &str, from: Revision) -> Result<WatchStream, MetadataError> {
        let request = RelayWatchRequest { prefix: prefix.to_owned(), from: from.0 };
        let Ok(Ok(changes)) = timeout(CALL_TIMEOUT, self.client.relay_watch(Request::new(request))).await else {
            let reason = format!("the relay {} cannot open a watch", self.address);
            return Err(MetadataError::Unavailable(reason));
        };

        let events = changes.into_inner().map(|change| match change {
            Ok(event) => codec::decode_versioned(&event.encoded).map_err(|e| WatchError::Unavailable(e.to_string())),
            Err(status) => Err(WatchError::Unavailable(status.message().to_owned())),
        });
        Ok(events.boxed())
    }
}

#[async_trait]
impl Metadata for Relay {
    async fn get(&self, key: &str) -> Result<Option<KeyValue>, MetadataError> {
        let Route::Through(peer) = self.route() else {
            return self.direct.get(key).await;
        };
        peer.call(Call::Get(key.to_owned())).await
    }

    async fn list(&self, prefix: &str) -> Result<Listing, MetadataError> {
        let Route::Through(peer) = self.route() else {
            return self.direct.list(prefix).await;
        };
        peer.call(Call::List(prefix.to_owned())).await
    }

    async fn txn(&self, compare: Vec<Compare>, ops: Vec<Op>) -> Result<TxnOutcome, MetadataError> {
        let Route::Through(peer) = self.route() else {
            return self.direct.txn(compare, ops).await;
        };
        peer.call(Call::Txn(compare, ops)).await
    }

    async fn counter(&self, name: &str) -> Result<u64, MetadataError> {
        let Route::Through(peer) = self.route() else {
            return self.direct.counter(name).await;
        };
        peer.call(Call::Counter(name.to_owned())).await
    }

    async fn raise_counter(&self, name: &str, value: u64) -> Result<(), MetadataError> {
        let Route::Through(peer) = self.route() else {
            return self.direct.raise_counter(name, value).await;
        };
        peer.call(Call::RaiseCounter(name.to_owned(), value)).await
    }

    async fn voters(&self) -> Vec<StoreMember> {
        if matches!(self.route(), Route::Direct) { self.direct.voters().await } else { Vec::new() }
    }

    async fn space(&self) -> Result<Option<StoreSpace>, MetadataError> {
        let Route::Through(peer) = self.route() else {
            return self.direct.space().await;
        };
        peer.call(Call::Space).await
    }

    async fn watch(&self, prefix: &str, from: Revision) -> Result<WatchStream, MetadataError> {
        let mut routes = self.route.subscribe();
        let changes = match self.route() {
            Route::Through(peer) => peer.watch(prefix, from).await?,
            Route::Direct | Route::Lost => self.direct.watch(prefix, from).await?,
        };

        // End the stream with an error when the route changes, so that the caller opens a new watch.
        let changes = changes.take_until(async move { drop(routes.changed().await) });
        let end = WatchError::Unavailable("the route to the metadata store has changed, or is silent".to_owned());
        Ok(changes.chain(stream::iter([Err(end)])).boxed())
    }

    async fn grant_lease(&self, ttl: Duration) -> Result<LeaseId, MetadataError> {
        let Route::Through(peer) = self.route() else {
            return self.direct.grant_lease(ttl).await;
        };
        peer.call(Call::GrantLease(ttl)).await
    }

    async fn keep_alive(&self, lease: LeaseId) -> Result<(), MetadataError> {
        let Route::Through(peer) = self.route() else {
            return self.direct.keep_alive(lease).await;
        };
        peer.call(Call::KeepAlive(lease)).await
    }

    async fn revoke_lease(&self, lease: LeaseId) -> Result<(), MetadataError> {
        let Route::Through(peer) = self.route() else {
            return self.direct.revoke_lease(lease).await;
        };
        peer.call(Call::RevokeLease(lease)).await
    }
}

//! The task that keeps a link to one peer open.
//!
//! A link is one connection with two streams: for snapshots, and for all other messages. The task looks up the peer's
//! address in the cluster map, connects, and sends until a stream ends or the address changes. It reconnects at once
//! after an established connection, and with growing pauses after failed attempts. The node can request an extra
//! attempt during a pause.

use super::queue::{LinkQueues, StreamQueue};
use super::{LocalPeer, MAX_PEER_MESSAGE_BYTES};
use backon::{BackoffBuilder, ExponentialBuilder};
use fulcrum_api::error::Unreachable;
use fulcrum_api::recipient::CallHeaders;
use fulcrum_api::wire::internal::PeerBatch;
use fulcrum_api::wire::internal::peer_batch::Hello;
use fulcrum_api::wire::internal::peer_client::PeerClient;
use fulcrum_cluster::ClusterMap;
use fulcrum_server::tls::Dialer;
use fulcrum_types::{NodeId, Release};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};

/// How long a peer may be missing from the cluster map before the node logs a warning.
const MAP_WITHIN: Duration = Duration::from_secs(2);
const CONNECT_WITHIN: Duration = Duration::from_secs(1);
/// A connection counts as broken if the peer answers no ping within `PING_EVERY` plus `PONG_WITHIN`.
const PING_EVERY: Duration = Duration::from_secs(1);
const PONG_WITHIN: Duration = Duration::from_secs(2);
/// A connection that ends sooner counts as a failed attempt. The peer has rejected the stream, or a proxy has accepted
/// the connection for a peer that is dead.
const ESTABLISHED_AFTER: Duration = Duration::from_millis(500);
/// The pauses after failed attempts to connect.
const BACKOFF: ExponentialBuilder =
    ExponentialBuilder::new().with_min_delay(FIRST_PAUSE).with_max_delay(LONGEST_PAUSE).without_max_times();
const FIRST_PAUSE: Duration = Duration::from_millis(20);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// Sends the queued messages and reconnects when the connection ends. Calls `on_failure` after each attempt that fails,
/// except for the extra attempts that `retry` requests. Runs until the task is aborted.
pub(super) async fn run(
    local: LocalPeer,
    peer: NodeId,
    mut map: watch::Receiver<Arc<ClusterMap>>,
    dialer: Dialer,
    queues: LinkQueues,
    retry: Arc<Notify>,
    on_failure: impl Fn() + Send,
) {
    let mut pauses = BACKOFF.build();
    let mut pause_ends = Instant::now();
    while let Some(address) = await_address(peer, &mut map).await {
        let has_failed = tokio::select! {
            lasted = run_connection(&local, peer, &address, &dialer, &queues) => lasted < ESTABLISHED_AFTER,
            () = address_changed(peer, &address, &mut map) => {
                tracing::debug!(%peer, %address, "the address of a peer changed; reconnecting");
                false
            }
        };
        queues.set_online(false);

        // After an established connection or a new address, reconnect without a pause.
        if !has_failed {
            pauses = BACKOFF.build();
            pause_ends = Instant::now();
            continue;
        }

        // Extra attempts stay unreported. A failover can request one per group, and each report visits all groups.
        if Instant::now() >= pause_ends {
            on_failure();
            pause_ends = Instant::now() + pauses.next().unwrap_or(LONGEST_PAUSE);
        }

        // A new address ends the pause.
        tokio::select! {
            () = tokio::time::sleep_until(pause_ends) => {}
            () = retry.notified() => {}
            () = address_changed(peer, &address, &mut map) => {
                pauses = BACKOFF.build();
                pause_ends = Instant::now();
            }
        }
    }
}

/// Opens one connection and sends messages until it ends. Returns how long it was open.
async fn run_connection(
    local: &LocalPeer,
    peer: NodeId,
    address: &str,
    dialer: &Dialer,
    queues: &LinkQueues,
) -> Duration {
    let channel = match connect(dialer, address).await {
        Ok(channel) => channel,
        Err(error) => {
            tracing::debug!(%peer, %address, %error, "cannot connect to a peer; retrying");
            return Duration::ZERO;
        }
    };
    tracing::debug!(%peer, %address, "connected to a peer");
    queues.set_online(true);

    // The end of either stream ends the connection.
    let opened = Instant::now();
    let send = |queue| run_stream(channel.clone(), local.credentials.to(peer), hello(local), queue);
    let reason = tokio::select! {
        reason = send(&queues.ordinary) => reason,
        reason = send(&queues.snapshots) => reason,
    };
    tracing::debug!(%peer, %address, reason, "lost a peer connection; reconnecting");
    opened.elapsed()
}

/// Waits until the cluster map has the peer's address. Returns `None` if the channel that delivers map updates is
/// closed.
async fn await_address(peer: NodeId, map: &mut watch::Receiver<Arc<ClusterMap>>) -> Option<String> {
    let is_known = |map: &Arc<ClusterMap>| map.address(peer).is_some();
    // A group configuration can name a peer before the cluster map with that peer's address arrives.
    if tokio::time::timeout(MAP_WITHIN, map.wait_for(is_known)).await.is_err() {
        tracing::warn!(
            %peer,
            "a peer replica is on a node that is not in the cluster map; start that node, or wait \
             until the replica is rebuilt elsewhere (see rebuild_after in `fulcrum placement show`)"
        );
    }

    let map = map.wait_for(is_known).await.ok()?;
    map.address(peer).map(str::to_owned)
}

/// Waits until the cluster map has a different address for the peer.
async fn address_changed(peer: NodeId, address: &str, map: &mut watch::Receiver<Arc<ClusterMap>>) {
    if map.wait_for(|map| map.address(peer).is_some_and(|now| now != address)).await.is_err() {
        std::future::pending::<()>().await;
    }
}

async fn connect(dialer: &Dialer, address: &str) -> Result<Channel, Unreachable> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(Unreachable::new)?
        .connect_timeout(CONNECT_WITHIN)
        .http2_keep_alive_interval(PING_EVERY)
        .keep_alive_timeout(PONG_WITHIN)
        .keep_alive_while_idle(true);
    dialer.now(&endpoint).await
}

/// Builds the first batch of a stream, which identifies the sender.
fn hello(local: &LocalPeer) -> PeerBatch {
    let release = Some(Release::current().into());
    let hello = Hello { from: local.node.0, boot: local.boot.0, release };
    PeerBatch { hello: Some(hello), messages: Vec::new() }
}

/// Sends messages until the stream ends. Returns the reason.
async fn run_stream(channel: Channel, headers: CallHeaders, hello: PeerBatch, queue: &Arc<StreamQueue>) -> String {
    let batches = queue.batches(Some(hello));
    let mut client = PeerClient::with_interceptor(channel, headers).max_encoding_message_size(MAX_PEER_MESSAGE_BYTES);
    match client.link(batches).await {
        Ok(closed) => closed.into_inner().reason,
        Err(status) => status.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_api::recipient::ClusterCredentials;
    use fulcrum_api::sockets::ReservedPort;
    use fulcrum_api::task;
    use fulcrum_cluster::{ClusterId, NodeInfo};
    use fulcrum_types::BootId;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use tokio::time::sleep;
    use tokio_util::task::AbortOnDropHandle;

    /// Starts a link to a peer at this port. Returns its task, and the number of failures that it has reported.
    fn start_link(port: &ReservedPort, retry: &Arc<Notify>) -> (AbortOnDropHandle<()>, Arc<AtomicUsize>) {
        let peer = NodeId(2);
        let cluster = ClusterId::of_number(1);
        let mut map = ClusterMap::new(cluster.clone());
        map.set_node(peer, NodeInfo::new(port.address().unwrap().to_string()));
        let (_, map) = watch::channel(Arc::new(map));

        let credentials = ClusterCredentials::new(Default::default(), cluster.clone());
        let local = LocalPeer { cluster, node: NodeId(1), boot: BootId(1), credentials };
        let reports = Arc::new(AtomicUsize::new(0));
        let counter = reports.clone();
        let count = move || _ = counter.fetch_add(1, Ordering::Relaxed);
        let link = run(local, peer, map, Dialer::of(None), LinkQueues::new(1_024), retry.clone(), count);
        (AbortOnDropHandle::new(task::spawn(link)), reports)
    }

    #[fulcrum_sim_hosts::test]
    async fn a_requested_attempt_reaches_a_restarted_peer_during_a_pause() {
        let port = ReservedPort::any().unwrap();
        let retry = Arc::default();
        let _link = start_link(&port, &retry);
        sleep(Duration::from_millis(3_500)).await;

        let listener = port.listen().unwrap();
        let requested_at = Instant::now();
        retry.notify_waiters();
        listener.accept().await.unwrap();
        assert!(requested_at.elapsed() < Duration::from_millis(10), "connected after {:?}", requested_at.elapsed());
    }

    #[fulcrum_sim_hosts::test]
    async fn requested_attempts_neither_add_nor_delay_reports() {
        let port = ReservedPort::any().unwrap();
        let retry = Arc::default();
        let (_link, reports) = start_link(&port, &retry);

        for _ in 0..100 {
            sleep(Duration::from_millis(50)).await;
            retry.notify_waiters();
        }

        // The pauses double from 20 to 640 ms. The three later reports are 1 s apart.
        assert_eq!(reports.load(Ordering::Relaxed), 10);
    }
}

//! Detects nodes that are down, paused or partitioned, so that requests that any replica can serve use other ones.
//!
//! A node is **suspected** when its stream fails, or when it answers neither its requests nor a probe. Any response
//! ends the suspicion. A slow request alone proves nothing, because it may wait for a disk. Requests that need a primary
//! cause no probes.

use super::{Outbox, Route};
use fulcrum_api::wire::internal::ProbeRequest;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

/// A node is probed if it has unanswered requests and has sent no response for this long. This is also the pause
/// between two probes of a suspected node.
const QUIET: Duration = Duration::from_millis(50);
/// Time limit of a probe, in addition to the round-trip time.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);

/// What happens to a request if its node stops responding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnSilence {
    /// The request waits for its timeout.
    Wait,
    /// The request waits for its timeout, but the node is probed, so that later requests can avoid it.
    Suspect,
    /// The request fails as soon as the node is suspected, so that it can continue at another replica.
    Leave,
}

/// Whether a node responds.
#[derive(Default)]
pub(super) struct Liveness {
    suspected: AtomicBool,
    /// Number of messages and probe responses received.
    responses: AtomicU64,
    round_trip: Mutex<Duration>,
    /// Wakes [`monitor`].
    check: Notify,
}

impl Liveness {
    pub(super) fn is_suspected(&self) -> bool {
        self.suspected.load(Ordering::Relaxed)
    }

    /// Wakes [`monitor`].
    pub(super) fn check_soon(&self) {
        self.check.notify_one();
    }

    pub(super) fn set_round_trip(&self, round_trip: Duration) {
        *self.round_trip.lock() = round_trip;
    }

    /// Records a response, which ends any suspicion.
    pub(super) fn responded(&self) {
        self.responses.fetch_add(1, Ordering::Relaxed);
        self.suspected.store(false, Ordering::Relaxed);
    }

    /// Suspects the node. Returns whether the suspicion is new.
    pub(super) fn suspect(&self) -> bool {
        !self.suspected.swap(true, Ordering::Relaxed)
    }

    pub(super) fn responses(&self) -> u64 {
        self.responses.load(Ordering::Relaxed)
    }
}

/// Probes the node when it is quiet or suspected, until the outbox is closed.
pub(super) async fn monitor(route: Arc<Route>, outbox: Arc<Outbox>) {
    let liveness = &outbox.liveness;
    while !outbox.is_closed() {
        // Ordinary responses usually make a probe unnecessary.
        liveness.check.notified().await;
        let responses_before = liveness.responses();
        sleep(QUIET).await;
        let needs_probe = outbox.has_unanswered() || liveness.is_suspected();
        if !needs_probe || liveness.responses() != responses_before {
            continue;
        }

        // The node's event loop answers this call, so a paused node fails it, too.
        let time_limit = PROBE_TIMEOUT + *liveness.round_trip.lock();
        let mut client = route.current().client;
        if let Ok(Ok(_)) = timeout(time_limit, client.probe(ProbeRequest {})).await {
            liveness.responded();
        }
        if liveness.responses() != responses_before {
            continue;
        }

        // Requests to a node that was already suspected had no better replica, so they keep waiting.
        let is_new_suspicion = liveness.suspect();
        if is_new_suspicion {
            outbox.fail_movable();
        }
    }
}

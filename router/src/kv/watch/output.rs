//! The queue of messages from a watch to its client, and the watch token that these messages add up to.

use fulcrum_api::watch_token::WatchToken;
use fulcrum_api::wire::{status, v1};
use fulcrum_server::pools::Charge;
use fulcrum_types::RequestError;
use parking_lot::{Mutex, MutexGuard};
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::mpsc;
use tonic::Status;

/// A message, and the memory that is reserved for it. It is boxed, because an empty channel has room for 32 messages.
pub(super) struct QueuedMessage {
    pub(super) response: Result<v1::WatchResponse, Status>,
    _memory: Charge,
}

impl QueuedMessage {
    pub(super) fn new(response: v1::WatchResponse, memory: Charge) -> Box<Self> {
        Box::new(Self { response: Ok(response), _memory: memory })
    }

    /// The last message of a watch that has failed.
    pub(super) fn error(error: &RequestError) -> Box<Self> {
        Box::new(Self { response: Err(status::error_to_status(error)), _memory: Charge::default() })
    }
}

/// The messages of a watch to its client, and the token that they add up to.
pub(super) struct WatchOutput {
    responses: mpsc::Sender<Box<QueuedMessage>>,
    /// The token. It advances only under the same lock under which a message is queued, so it agrees with all earlier
    /// messages. It lacks the idle groups, whose cursors are in their subscriptions.
    token: Mutex<WatchToken>,
    /// Set when the token has nothing left to load. Later messages then need not search its groups.
    current_complete: AtomicBool,
}

impl WatchOutput {
    pub(super) fn new(responses: mpsc::Sender<Box<QueuedMessage>>, token: WatchToken) -> Self {
        Self { responses, token: Mutex::new(token), current_complete: AtomicBool::new(false) }
    }

    /// Returns a sender that can outlive the watch, for its last message.
    pub(super) fn sender(&self) -> mpsc::Sender<Box<QueuedMessage>> {
        self.responses.clone()
    }

    pub(super) fn token(&self) -> MutexGuard<'_, WatchToken> {
        self.token.lock()
    }

    /// Whether the messages that add up to `token` contain all current values. Caches the result once it is true.
    pub(super) fn is_current_complete(&self, token: &WatchToken) -> bool {
        let is_complete = self.current_complete.load(Ordering::Relaxed) || !token.is_loading();
        self.current_complete.store(is_complete, Ordering::Relaxed);
        is_complete
    }

    /// Waits until the queue has room for a message. Never returns if the client has disconnected.
    pub(super) async fn reserve(&self) -> mpsc::Permit<'_, Box<QueuedMessage>> {
        match self.responses.reserve().await {
            Ok(permit) => permit,
            Err(_) => std::future::pending().await,
        }
    }
}

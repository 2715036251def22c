//! Stops a node, on request or after a failure.

use std::sync::{Arc, OnceLock};
use tokio_util::sync::CancellationToken;

/// Shutdown and crash signals for the node's thread. Cancelling a token gives the signal.
#[derive(Clone, Default)]
pub(crate) struct StopSignals {
    pub(crate) shutdown: CancellationToken,
    pub(crate) crash: CancellationToken,
    /// Set before `shutdown` if all nodes stop, so that none of them can take over a role.
    pub(crate) keep_roles: CancellationToken,
    failure: Arc<OnceLock<String>>,
}

impl StopSignals {
    /// Shuts the node down cleanly, and makes it end with this error.
    pub(crate) fn fail(&self, reason: String) {
        // An error of the shutdown itself would otherwise hide the reason.
        tracing::error!(%reason, "the node is stopping because of a failure");
        self.failure.get_or_init(|| reason);
        self.shutdown.cancel();
    }

    /// Returns the first reason that was passed to [`Self::fail`].
    pub(crate) fn failure(&self) -> Option<String> {
        self.failure.get().cloned()
    }
}

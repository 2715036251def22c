//! What the rounds of the [prober](super::prober) show about all nodes together.
//!
//! A process is **cut off** if no node has answered in 3 rounds. It is then not ready, and does not retry requests that
//! it cannot send, so that its clients have time to use another router.
//!
//! The responses also name the light keyspaces of the nodes, for the [scheduler](fulcrum_server::fair_queue) of a
//! router.

use crate::timers::CUT_OFF_ROUNDS;
use fulcrum_api::wire::internal::ProbeResponse;
use fulcrum_server::fair_queue::KeyspaceLoads;
use fulcrum_types::window::WINDOW_MIN;
use fulcrum_types::{KeyspaceId, RequestError};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::watch;

/// What the probes have shown: whether this process reaches any shard-node, and which keyspaces are light there.
#[derive(Debug, Default)]
pub struct NodeContact {
    is_established: AtomicBool,
    /// Number of rounds that have begun since the last response.
    rounds_begun: AtomicU64,
    /// Publishes the changes of [`Self::is_cut_off`].
    cut_off: watch::Sender<bool>,
    light_keyspaces: watch::Sender<KeyspaceLoads>,
}

impl NodeContact {
    /// Whether no node has answered in the last 3 rounds.
    #[must_use]
    pub fn is_cut_off(&self) -> bool {
        self.rounds_begun.load(Ordering::Relaxed) > CUT_OFF_ROUNDS
    }

    /// Runs a call that would retry until its deadline, and cancels it when the process is cut off. The client then
    /// has time for another router.
    ///
    /// # Errors
    /// The call has failed, or the process is cut off.
    pub async fn read_until_cut_off<T>(
        &self,
        call: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<T, RequestError> {
        self.until_cut_off(call, cut_off_error).await
    }

    /// Like [`Self::read_until_cut_off`], for a call that may have an effect.
    ///
    /// # Errors
    /// If the call had begun when the process was cut off, the result of `cancelled`.
    pub async fn until_cut_off<T>(
        &self,
        call: impl Future<Output = Result<T, RequestError>>,
        cancelled: impl FnOnce() -> RequestError,
    ) -> Result<T, RequestError> {
        if self.is_cut_off() {
            return Err(cut_off_error());
        }
        let mut cut_off = self.follow_cut_off();
        tokio::select! {
            biased;
            result = call => result,
            _ = cut_off.wait_for(|is_cut_off| *is_cut_off) => Err(cancelled()),
        }
    }

    pub(crate) fn follow_cut_off(&self) -> watch::Receiver<bool> {
        self.cut_off.subscribe()
    }

    /// Returns a receiver of the light keyspaces that the nodes have reported in the last round.
    #[must_use]
    pub fn light_keyspaces(&self) -> watch::Receiver<KeyspaceLoads> {
        self.light_keyspaces.subscribe()
    }

    /// Passes the light keyspaces in the responses of one round to the receivers.
    pub fn report_loads<'a>(&self, responses: impl Iterator<Item = &'a ProbeResponse>) {
        let mut loads = KeyspaceLoads::new();
        for response in responses.filter(|response| response.light_load > 0) {
            // The limit keeps the arithmetic of the scheduler safe from a wrong response.
            *loads.entry(KeyspaceId(response.light_keyspace)).or_default() += response.light_load.min(WINDOW_MIN);
        }
        self.light_keyspaces.send_replace(loads);
    }

    /// Whether a node has answered since the start, and the process is not cut off.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.is_established.load(Ordering::Relaxed) && !self.is_cut_off()
    }

    pub(crate) fn begin_round(&self) {
        let silent_rounds = self.rounds_begun.fetch_add(1, Ordering::Relaxed);
        if silent_rounds == CUT_OFF_ROUNDS {
            self.cut_off.send_replace(true);
            tracing::warn!("no shard-node responds; this process is not ready; check the nodes and the network");
        }
    }

    pub(crate) fn confirm(&self) {
        if self.is_cut_off() {
            self.cut_off.send_replace(false);
            tracing::info!("a shard-node responds again");
        }
        self.rounds_begun.store(0, Ordering::Relaxed);
        self.is_established.store(true, Ordering::Relaxed);
    }
}

fn cut_off_error() -> RequestError {
    let reason = "no shard-node responds; this attempt was not applied; see `fulcrum status`".to_owned();
    RequestError::Unreachable { reason }
}

//! Calls `Kv.Mirror` in a loop, and applies the responses to the copy.

use crate::dispatch::mirrors::SharedMirror;
use crate::handles::keyspace::Keyspace;
use crate::timers::{MIRROR_CALL_DEADLINE, MIRROR_FIRST_PAUSE, MIRROR_LONGEST_PAUSE};
use crate::values::error::Error;
use crate::values::mirror_state::{MirrorLimits, MirrorUpdate, is_unimplemented};
use fulcrum_api::wire::v1;
use fulcrum_keys::text::show_key;
use fulcrum_os::entropy::random_u64;
use fulcrum_os::{Clock, SystemClock};
use fulcrum_types::RequestError;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::Instant;

#[derive(Clone)]
pub(super) struct Follower {
    pub(super) keyspace: Keyspace,
    pub(super) shared: Arc<SharedMirror>,
    pub(super) limits: MirrorLimits,
}

impl Follower {
    /// The time limit of the handle that has opened the mirror.
    pub(super) fn deadline(&self) -> Duration {
        self.keyspace.options.deadline.unwrap_or(self.keyspace.client.inner.config.default_deadline())
    }

    /// Loads the first copy. Any error ends the load.
    pub(super) async fn load(&self) -> Result<(), Error> {
        let mut progress_at = Instant::now();
        loop {
            match self.call(self.deadline()).await {
                Ok(0) => {}
                Ok(_) => progress_at = Instant::now(),
                Err(error) if is_unimplemented(&error) => {
                    return Err(Error::invalid("the router does not serve mirrors; upgrade the cluster to 0.3.0"));
                }
                Err(error) => return Err(error),
            }

            let state = self.shared.state.read();
            if state.is_loaded() {
                return Ok(());
            }
            if !state.is_following() {
                return Err(Error::invalid(&format!(
                    "the prefix has more than max_bytes ({}); mirror a smaller prefix, or raise max_bytes",
                    self.limits.max_bytes
                )));
            }
            if progress_at.elapsed() >= self.deadline() {
                return Err(Error::Request(RequestError::DeadlineExceeded));
            }
        }
    }

    /// Keeps the copy current, until the mirror is closed or outgrows its limit.
    pub(super) async fn follow(self) {
        while self.shared.state.read().is_following() {
            let is_loaded = self.shared.state.read().is_loaded();
            let deadline = if is_loaded { MIRROR_CALL_DEADLINE } else { self.deadline().max(MIRROR_CALL_DEADLINE) };
            if let Err(error) = self.call(deadline).await {
                let failures = self.shared.state.write().fail_call(&error);
                tokio::time::sleep(pause_after(failures)).await;
            }
        }

        if self.shared.state.read().has_outgrown() {
            tracing::warn!(
                keyspace = self.shared.keyspace,
                prefix = show_key(&self.shared.prefix),
                max_bytes = self.limits.max_bytes,
                "the mirror has outgrown max_bytes; its reads now go to a router; raise the limit, or mirror a smaller \
                 prefix"
            );
        }
    }

    /// Makes one call, and applies its response. Returns the number of rows.
    async fn call(&self, deadline: Duration) -> Result<usize, Error> {
        let shared = &*self.shared;
        let sent = SystemClock.now();
        let request = v1::MirrorRequest {
            keyspace: shared.keyspace.clone(),
            prefix: shared.prefix.clone(),
            max_stale_ms: self.limits.max_stale.as_millis() as u64,
            token: shared.state.write().begin_call(sent),
            hits: shared.hits.load(Relaxed),
            lowered: shared.lowered.load(Relaxed),
            misses: shared.misses.load(Relaxed),
        };

        let client = &self.keyspace.client.inner;
        let update = MirrorUpdate::from_wire(client.call(&request, client.until(Some(deadline))).await?)?;
        shared.hits.fetch_sub(request.hits, Relaxed);
        shared.lowered.fetch_sub(request.lowered, Relaxed);
        shared.misses.fetch_sub(request.misses, Relaxed);

        let rows = update.rows.len();
        shared.state.write().apply(sent, update);
        Ok(rows)
    }
}

/// Returns a random pause, so that mirrors that have failed together do not reload together.
fn pause_after(failures: u32) -> Duration {
    let limit = MIRROR_FIRST_PAUSE.saturating_mul(2_u32.saturating_pow(failures - 1)).min(MIRROR_LONGEST_PAUSE);
    Duration::from_micros(random_u64() % limit.as_micros() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn mirrors_that_fail_together_reload_at_different_times() {
        for (failures, limit_ms) in [(1, 200), (2, 400), (5, 2_000), (u32::MAX, 2_000)] {
            let tenths = BTreeSet::from_iter((0..1_000).map(|_| pause_after(failures).as_millis() * 10 / limit_ms));
            assert_eq!(tenths, (0..10).collect(), "the pauses do not spread over their limit");
        }
    }

    #[cfg(planted)]
    #[test]
    #[should_panic(expected = "do not spread")]
    fn the_planted_common_reload_is_found() {
        let _active = fulcrum_types::planted::activate("MirrorsReloadTogether");
        mirrors_that_fail_together_reload_at_different_times();
    }
}

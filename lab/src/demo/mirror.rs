//! A client in the farthest zone reads from a mirror during the load and its crashes. It thus adds no time to the demo.

use super::{Demo, TIMEOUT, keyspace_of};
use crate::local_cluster::Zone;
use anyhow::{Context, Result};
use fulcrum_terminal::span;
use fulcrum_types::{Mode, StalenessBasis};
use serde::Serialize;
use std::fmt;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The keys of the first 256 characters.
const PREFIX: &str = "char/U+00";
const MAX_STALE: Duration = Duration::from_secs(2);
const IF_UNREACHABLE: Duration = Duration::from_secs(60);
const READ_EVERY: Duration = Duration::from_millis(20);

/// The reads of the mirror.
#[derive(Default, Serialize)]
pub(super) struct MirrorReads {
    reads: usize,
    failed: usize,
    from_memory: usize,
    /// The median time of a read from memory.
    median_us: u64,
    /// The greatest staleness in the receipt of such a read.
    oldest_ms: u64,
}

impl fmt::Display for MirrorReads {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { reads, failed, from_memory, median_us, oldest_ms } = self;
        let oldest = span(Duration::from_millis(*oldest_ms));
        write!(
            out,
            "meanwhile, a copy in zone c served {from_memory} of {reads} reads from memory, in {median_us} µs and \
             proven at most {oldest} old; {failed} failed"
        )
    }
}

impl Demo<'_> {
    /// Reads until the load ends.
    pub(super) async fn read_mirror(&self) -> Result<MirrorReads> {
        let keyspace = self.lab.client_in(Zone::C).await?.keyspace(keyspace_of(Mode::Sync)).within(TIMEOUT);
        let mirror = keyspace.mirror(PREFIX, MAX_STALE).if_unreachable(IF_UNREACHABLE);
        let mirror = mirror.await.context("cannot open a mirror")?;

        let mut result = MirrorReads::default();
        let mut times_us = Vec::new();
        while !self.context.is_over() {
            let key = format!("{PREFIX}{:02X}", result.reads % 256);
            let began = Instant::now();
            match mirror.get(key).await {
                Ok(got) if got.receipt.basis == StalenessBasis::Mirror => {
                    times_us.push(began.elapsed().as_nanos().div_ceil(1_000) as u64);
                    let age_ms = got.receipt.staleness.unwrap_or_default().as_micros().div_ceil(1_000);
                    result.oldest_ms = result.oldest_ms.max(age_ms as u64);
                }
                Ok(_) => {}
                Err(_) => result.failed += 1,
            }
            result.reads += 1;
            sleep(READ_EVERY).await;
        }

        times_us.sort_unstable();
        result.from_memory = times_us.len();
        result.median_us = times_us.get(times_us.len() / 2).copied().unwrap_or(0);
        Ok(result)
    }
}

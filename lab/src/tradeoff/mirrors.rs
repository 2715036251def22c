//! Measures mirrors for the trade-off matrix. Both clients have one in each ordered mode.

use super::figures::{Latency, MirrorFigures, median};
use crate::lab::KEYSPACES;
use fulcrum_api::task;
use fulcrum_client::{Client, Error, Mirror};
use fulcrum_types::Mode;
use std::time::Duration;
use tokio::time::Instant;

const PREFIX: &str = "flag/";
const KEY: &str = "flag/checkout";
/// Each fault lasts longer, so a mirror must then lower its answers.
const MAX_STALE: Duration = Duration::from_secs(1);
const IF_UNREACHABLE: Duration = Duration::from_secs(60);
/// Enough for an overloaded machine.
const LOAD_WITHIN: Duration = Duration::from_secs(20);
const READS: usize = 21;

/// The mirrors of one mode.
pub(super) struct ModeMirrors {
    pub(super) mode: Mode,
    /// The mirror of the near client.
    near: Mirror,
    pub(super) figures: MirrorFigures,
}

/// Opens the mirrors of all ordered modes, and measures their latencies.
pub(super) async fn open_all(near: &Client, far: &Client) -> Result<Vec<ModeMirrors>, Error> {
    let ordered = KEYSPACES.into_iter().filter(|(_, mode)| mode.is_ordered());
    task::try_join_all(ordered.map(|(keyspace, mode)| open(near, far, keyspace, mode))).await
}

async fn open(near: &Client, far: &Client, keyspace: &str, mode: Mode) -> Result<ModeMirrors, Error> {
    near.keyspace(keyspace).put(KEY, "on").await?;
    let (near, near_ms) = open_and_read(near, keyspace).await?;
    let (_, far_ms) = open_and_read(far, keyspace).await?;
    let figures = MirrorFigures { latency: Latency { near_ms, far_ms }, answers_when_cut_off: false };
    Ok(ModeMirrors { mode, near, figures })
}

/// Also returns the median time of a get, in milliseconds.
async fn open_and_read(client: &Client, keyspace: &str) -> Result<(Mirror, Option<f64>), Error> {
    let keyspace = client.keyspace(keyspace).within(LOAD_WITHIN);
    let mirror = keyspace.mirror(PREFIX, MAX_STALE).if_unreachable(IF_UNREACHABLE).await?;
    let mut times = Vec::new();
    for _ in 0..READS {
        let began = Instant::now();
        mirror.get(KEY).await?;
        times.push(began.elapsed());
    }
    Ok((mirror, median(times.into_iter()).map(|took| took.as_nanos().div_ceil(1_000) as f64 / 1e3)))
}

impl ModeMirrors {
    /// Records whether the near client's mirror answers. Its zone must be cut off.
    pub(super) async fn read_when_cut_off(&mut self) {
        self.figures.answers_when_cut_off = self.near.get(KEY).await.is_ok();
    }
}

//! The figures of the trade-off matrix, and how they follow from the requests of the two clients.
//!
//! The *near* client is in zone a, beside the primaries. The *far* client is in zone c.

use crate::workload::Sample;
use fulcrum_types::{Level, Mode, Receipt};
use serde::Serialize;
use std::collections::BTreeMap;
use tokio::time::Instant;

/// The figures of all modes.
#[derive(Clone, Debug, Serialize)]
pub struct Matrix {
    /// The round trip between each pair of zones.
    pub round_trips_ms: BTreeMap<String, u128>,
    /// One element for each mode.
    pub modes: Vec<ModeFigures>,
}

impl Matrix {
    /// Whether a mode lost an acknowledged write although it guarantees not to, or a linearizable read was stale.
    #[must_use]
    pub fn breaks_a_guarantee(&self) -> bool {
        self.modes.iter().any(|figures| {
            let lost = figures.partition.lost_writes || figures.crash_without_metadata.lost_writes;
            let stale = figures.reads.iter().any(|read| read.stale && read.level == Level::Linearizable.name());
            stale || (lost && !figures.mode.may_lose_writes())
        })
    }
}

/// What the clients of one mode measured.
#[derive(Clone, Debug, Serialize)]
pub struct ModeFigures {
    /// The mode.
    pub mode: Mode,
    /// Latency of a write.
    pub write: Latency,
    /// One element for each level that the mode offers.
    pub reads: Vec<ReadFigures>,
    /// The level that the near and the far client get if they accept all levels, with a latency target of 20 ms.
    pub levels_within_target: [&'static str; 2],
    /// Median number of replicas that had a write when it was acknowledged.
    pub copies: Option<usize>,
    /// Whether the mode committed a transaction.
    pub transactions: bool,
    /// Effects of a partition between zone a and the other zones.
    pub partition: FaultFigures,
    /// Effects of killing the primary while the metadata store is down.
    pub crash_without_metadata: FaultFigures,
}

/// Median latencies of the successful requests of one kind. `None` if there was none.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Latency {
    /// For the client in zone a, beside the primary.
    pub near_ms: Option<f64>,
    /// For the client in zone c.
    pub far_ms: Option<f64>,
}

/// The reads at one level.
#[derive(Clone, Debug, Serialize)]
pub struct ReadFigures {
    /// Name of the level.
    pub level: &'static str,
    /// Latency of a read.
    #[serde(flatten)]
    pub latency: Latency,
    /// Whether a read missed a write that was acknowledged to the other client before.
    pub stale: bool,
}

/// The effects of a fault on one mode.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct FaultFigures {
    /// The writes of the client in zone a.
    pub near_writes: Writes,
    /// The writes of the client in zone c.
    pub far_writes: Writes,
    /// Whether an acknowledged write was missing afterwards.
    pub lost_writes: bool,
    /// Whether a key that both clients wrote had two values afterwards.
    pub siblings: bool,
}

/// What happens to the writes of a client during a fault.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Writes {
    /// They need no failover.
    #[default]
    Continue,
    /// They pause until another replica is the primary.
    FailOver,
    /// They fail until the fault ends.
    Stop,
}

impl Writes {
    /// Compares the epochs of two acknowledged writes: one from before the fault, and the first after `failed_over`.
    pub(super) fn of(samples: &[Sample], failed_over: Instant) -> Self {
        let old_epoch = acknowledged(samples).next().map(|write| write.receipt.epoch);
        match acknowledged(samples).find(|write| write.began >= failed_over) {
            None => Self::Stop,
            Some(write) if Some(write.receipt.epoch) == old_epoch => Self::Continue,
            Some(_) => Self::FailOver,
        }
    }
}

impl ModeFigures {
    /// Evaluates the requests of the near and of the far client. `stale` says for each level whether it missed a write.
    pub(super) fn of(
        mode: Mode,
        [near, far]: &[Vec<Sample>; 2],
        stale: &[(Level, bool)],
        transactions: bool,
        within_target: [Level; 2],
    ) -> Self {
        let latency = |level| Latency { near_ms: median_ms(near, level), far_ms: median_ms(far, level) };
        let reads = stale.iter().map(|&(level, stale)| ReadFigures {
            level: level.name(),
            latency: latency(Some(level)),
            stale,
        });
        Self {
            mode,
            write: latency(None),
            reads: reads.collect(),
            levels_within_target: within_target.map(Level::name),
            copies: median(acknowledged(near).map(|write| write.receipt.acknowledged_by.len())),
            transactions,
            partition: FaultFigures::default(),
            crash_without_metadata: FaultFigures::default(),
        }
    }
}

/// A write of the workload that has succeeded.
pub(super) struct AcknowledgedWrite<'a> {
    pub(super) key: &'a str,
    began: Instant,
    receipt: &'a Receipt,
}

/// Returns the successful writes among the samples.
pub(super) fn acknowledged(samples: &[Sample]) -> impl Iterator<Item = AcknowledgedWrite<'_>> {
    samples.iter().filter(|sample| sample.is_write()).filter_map(|write| {
        let receipt = write.receipt.as_ref()?;
        Some(AcknowledgedWrite { key: &write.key, began: write.began, receipt })
    })
}

/// The median latency of the successful reads at `level`, or of the writes for `None`. It is rounded down to 0.1 ms.
fn median_ms(samples: &[Sample], level: Option<Level>) -> Option<f64> {
    let successful = samples.iter().filter(|sample| sample.level == level && sample.receipt.is_some());
    median(successful.map(|sample| sample.took)).map(|took| (took.as_micros() / 100) as f64 / 10.0)
}

fn median<T: Ord>(values: impl Iterator<Item = T>) -> Option<T> {
    let mut values: Vec<T> = values.collect();
    values.sort_unstable();
    let middle = values.len() / 2;
    values.into_iter().nth(middle)
}

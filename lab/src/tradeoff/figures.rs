//! The figures of the trade-off matrix, and how they follow from the requests of the two clients.
//!
//! The *near* client is in zone a, beside the primaries. The *far* client is in zone c.

use crate::lab::workload::Sample;
use crate::local_cluster::Zone;
use fulcrum_advice::{Choice, CutOff, Request, Writes};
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
            let lost = figures.partition.loses_writes || figures.crash_without_metadata.loses_writes;
            let stale = figures.reads.iter().any(|read| read.stale && read.level == Request::Linearizable);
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
    /// `None` if the mode has no mirrors.
    pub mirror: Option<MirrorFigures>,
    /// The level that the near and the far client get if they accept all levels, with a latency target of 20 ms.
    pub levels_within_target: [&'static str; 2],
    /// Median number of replicas that had a write when it was acknowledged.
    pub copies: Option<usize>,
    /// Whether the mode committed a transaction.
    pub transactions: bool,
    /// Effects of a partition between zone a and the other zones.
    pub partition: CutOff,
    /// Effects of killing the primary while the metadata store is down.
    pub crash_without_metadata: CutOff,
    /// What the cluster has predicted for this mode before the faults.
    pub predicted: Choice,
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
    /// The level.
    pub level: Request,
    /// Latency of a read.
    #[serde(flatten)]
    pub latency: Latency,
    /// Whether a read missed a write that was acknowledged to the other client before.
    pub stale: bool,
}

/// The reads of a mirror.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct MirrorFigures {
    /// Latency of a get.
    #[serde(flatten)]
    pub latency: Latency,
    /// Whether the near client's mirror answered, with `if_unreachable`, while zone a was cut off.
    pub answers_when_cut_off: bool,
}

/// Compares the epochs of two acknowledged writes: one from before a fault, and the first after `failed_over`.
pub(super) fn writes_during_fault(samples: &[Sample], failed_over: Instant) -> Writes {
    let old_epoch = acknowledged(samples).next().map(|write| write.receipt.epoch);
    match acknowledged(samples).find(|write| write.began >= failed_over) {
        None => Writes::Stop,
        Some(write) if Some(write.receipt.epoch) == old_epoch => Writes::Continue,
        Some(_) => Writes::FailOver,
    }
}

impl ModeFigures {
    /// Evaluates the requests of the near and of the far client. `stale` says for each level whether it missed a write.
    pub(super) fn of(
        predicted: Choice,
        [near, far]: &[Vec<Sample>; 2],
        stale: &[(Level, bool)],
        transactions: bool,
        within_target: [Level; 2],
    ) -> Self {
        let latency = |level| Latency { near_ms: median_ms(near, level), far_ms: median_ms(far, level) };
        let reads = stale.iter().map(|&(level, stale)| ReadFigures {
            level: Request::at(Some(level)),
            latency: latency(Some(level)),
            stale,
        });
        Self {
            mode: predicted.mode,
            write: latency(None),
            reads: reads.collect(),
            mirror: None,
            levels_within_target: within_target.map(Level::name),
            copies: median(acknowledged(near).map(|write| write.receipt.acknowledged_by.len())),
            transactions,
            partition: CutOff::default(),
            crash_without_metadata: CutOff::default(),
            predicted,
        }
    }

    /// The measured latency of a request. `None` if the mode does not offer it.
    pub(super) fn latency(&self, request: Request) -> Option<Latency> {
        if request == Request::Write {
            return Some(self.write);
        }
        self.reads.iter().find(|read| read.level == request).map(|read| read.latency)
    }

    pub(super) fn predicted_partition(&self) -> CutOff {
        self.predicted.cut_off.get(&Zone::A.to_string()).copied().unwrap_or_default()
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

pub(super) fn median<T: Ord>(values: impl Iterator<Item = T>) -> Option<T> {
    let mut values: Vec<T> = values.collect();
    values.sort_unstable();
    let middle = values.len() / 2;
    values.into_iter().nth(middle)
}

//! Computes one row of the trade-off matrix from the requests to one group.

use crate::workload::Sample;
use fulcrum_types::{Level, Mode, Receipt};
use serde::{Serialize, Serializer};
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;

/// A request that takes longer than this counts as unavailable, even if it succeeds.
pub(super) const AVAILABLE_WITHIN: Duration = Duration::from_millis(250);

/// What the clients of one mode measured under one condition.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ModeFigures {
    /// The mode.
    #[serde(serialize_with = "mode_name")]
    pub mode: Mode,
    /// The replicas that a write waits for, in words.
    pub waits_for: &'static str,
    /// Median latency of the acknowledged writes. `None` if there was none.
    pub write_p50_ms: Option<f64>,
    /// 99th percentile of that latency.
    pub write_p99_ms: Option<f64>,
    /// Share of the writes that were acknowledged within 250 ms.
    pub writes_available: f64,
    /// Share of the `eventual` reads that were answered within 250 ms.
    pub reads_available: f64,
    /// Longest time without an acknowledged write.
    pub pause_ms: f64,
    /// Age of the oldest acknowledged write that an `eventual` read missed. Lost writes do not count.
    pub staleness_ms: f64,
    /// Number of acknowledged writes, including those of the second before the fault.
    pub acknowledged: usize,
    /// Number of these writes that were missing after the cluster had healed.
    pub lost: usize,
}

fn mode_name<S: Serializer>(mode: &Mode, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(mode.name())
}

impl ModeFigures {
    /// Evaluates the requests that began in `window`. `lost` has the keys of the lost writes.
    pub(super) fn of(mode: Mode, samples: &[Sample], window: &Range<Instant>, lost: &[String]) -> Self {
        let measured = |level| {
            let samples = samples.iter();
            samples.filter(move |sample| sample.level == level && window.contains(&sample.began))
        };
        let acknowledged = measured(None).filter(|write| write.receipt.is_some());
        let mut latencies: Vec<Duration> = acknowledged.map(|write| write.took).collect();
        latencies.sort_unstable();
        let percentile = |percent: usize| latencies.get(latencies.len() * percent / 100).copied().map(ms);
        let surviving: Vec<_> = acknowledged_writes(samples).filter(|(write, _)| !lost.contains(&write.key)).collect();
        let stalest = measured(Some(Level::Eventual)).filter_map(|read| staleness(read, &surviving));
        Self {
            mode,
            waits_for: waits_for(mode),
            write_p50_ms: percentile(50),
            write_p99_ms: percentile(99),
            writes_available: available(measured(None)),
            reads_available: available(measured(Some(Level::Eventual))),
            pause_ms: ms(longest_pause(samples, window)),
            staleness_ms: ms(stalest.max().unwrap_or_default()),
            acknowledged: acknowledged_writes(samples).count(),
            lost: lost.len(),
        }
    }
}

fn waits_for(mode: Mode) -> &'static str {
    match mode {
        Mode::Sync => "all in-sync replicas",
        Mode::Async => "the primary",
        Mode::Raft | Mode::Paxos => "a majority",
        Mode::Leaderless => "any one replica (W = R = 1)",
    }
}

pub(super) fn acknowledged_writes(samples: &[Sample]) -> impl Iterator<Item = (&Sample, &Receipt)> {
    let writes = samples.iter().filter(|sample| sample.level.is_none());
    writes.filter_map(|write| Some((write, write.receipt.as_ref()?)))
}

/// Converts a time to milliseconds with three decimals.
pub(super) fn ms(time: Duration) -> f64 {
    time.as_micros() as f64 / 1e3
}

fn available<'a>(requests: impl Iterator<Item = &'a Sample> + Clone) -> f64 {
    let answered = requests.clone().filter(|request| request.receipt.is_some() && request.took <= AVAILABLE_WITHIN);
    answered.count() as f64 / requests.count().max(1) as f64
}

fn longest_pause(samples: &[Sample], window: &Range<Instant>) -> Duration {
    let acknowledgements = acknowledged_writes(samples).map(|(write, _)| write.began + write.took);
    let mut times: Vec<Instant> = acknowledgements.filter(|time| window.contains(time)).collect();
    times.extend([window.start, window.end]);
    times.sort_unstable();
    times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
}

/// How long before the read the first write that it missed was acknowledged. Receipts tell which writes a read missed.
/// The comparison includes the epoch, because a new primary can reuse the indexes of lost writes.
fn staleness(read: &Sample, writes: &[(&Sample, &Receipt)]) -> Option<Duration> {
    let seen = read.receipt.as_ref()?;
    let missed = writes.iter().filter(|(_, written)| (written.epoch, written.index) > (seen.epoch, seen.index));
    let first = missed.map(|(write, _)| write.began + write.took).min()?;
    Some(read.began.saturating_duration_since(first))
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::{Epoch, GroupId, Index, MapVersion, NodeId, Role, StalenessBasis};

    fn receipt((epoch, index): (u64, u64)) -> Receipt {
        Receipt {
            mode: Mode::Async,
            asked: Level::Eventual,
            achieved: Level::Eventual,
            group: GroupId(1),
            replica: NodeId(1),
            zone: None,
            role: Role::Primary,
            epoch: Epoch(epoch),
            index: Index(index),
            acknowledged_by: Vec::new(),
            durable: true,
            staleness: None,
            basis: StalenessBasis::None,
            map_version: MapVersion(1),
            rounds: 0,
            elapsed: Duration::ZERO,
            quorum: None,
        }
    }

    #[test]
    fn a_failover_shows_as_a_pause_a_stale_read_and_a_loss() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let sample = |level, began_ms, took_ms, position: Option<(u64, u64)>| Sample {
            mode: Mode::Async,
            level,
            key: format!("key at {began_ms}"),
            began: at(began_ms),
            took: Duration::from_millis(took_ms),
            receipt: position.map(receipt),
        };
        let eventual = Some(Level::Eventual);
        let samples = [
            // Before the window.
            sample(None, 0, 2, Some((1, 1))),
            // Lost. The read after it is not stale, because no surviving write is newer yet.
            sample(None, 100, 4, Some((1, 2))),
            sample(eventual, 1000, 1, Some((1, 1))),
            sample(None, 200, 1000, None),
            // Too slow to count as available. The new primary reuses the index, and the old primary misses the write.
            sample(None, 1000, 404, Some((2, 2))),
            sample(None, 1500, 6, Some((2, 3))),
            sample(eventual, 1704, 1, Some((1, 2))),
            sample(Some(Level::Session), 1800, 1000, None),
        ];
        let figures = ModeFigures::of(Mode::Async, &samples, &(at(50)..at(2000)), &["key at 100".to_owned()]);
        let expected = ModeFigures {
            mode: Mode::Async,
            waits_for: "the primary",
            write_p50_ms: Some(6.0),
            write_p99_ms: Some(404.0),
            writes_available: 0.5,
            reads_available: 1.0,
            pause_ms: 1300.0,
            staleness_ms: 300.0,
            acknowledged: 4,
            lost: 1,
        };
        assert_eq!(figures, expected);
    }
}

//! The trade-off matrix: what each replication mode costs and risks under the same workload and the same faults.
//!
//! The measurement has its own lab of 3 nodes. Each keyspace has one group. All primaries are on the node that the
//! router prefers for the `leaderless` group, so one fault hits all modes at the same moment and in the same role.
//! After each fault, the measurement heals the cluster and reads every acknowledged write back.

mod figures;
mod probe;

pub use figures::ModeFigures;

use crate::faults::Link;
use crate::lab::{KEYSPACES, Lab, LabError, LabOptions};
use crate::workload::CLIENT_RATE;
use figures::{AVAILABLE_WITHIN, acknowledged_writes, ms};
use fulcrum_types::{GroupId, NodeId};
use serde::Serialize;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Default time for which each condition is measured.
pub const DEFAULT_DURATION: Duration = Duration::from_secs(6);
/// The workload runs for this long before a fault, so that the fault finds writes in flight.
const LEAD_IN: Duration = Duration::from_secs(1);
const CLIENTS: u32 = 8;
const DELAY: Duration = Duration::from_millis(40);

/// The state of the cluster during one measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Condition {
    /// All nodes and links work.
    NoFault,
    /// Messages to one backup are delayed.
    SlowReplica,
    /// The primary is killed.
    DeadPrimary,
    /// The primary reaches neither its backups nor the metadata store.
    Partition,
}

impl Condition {
    /// All conditions, in the order of the matrix.
    pub const ALL: [Self; 4] = [Self::NoFault, Self::SlowReplica, Self::DeadPrimary, Self::Partition];

    fn title_and_text(self) -> (&'static str, &'static str) {
        match self {
            Self::NoFault => ("no fault", "all nodes and links work"),
            Self::SlowReplica => ("slow replica", "messages to one backup take 40 ms"),
            Self::DeadPrimary => ("dead primary", "the primary is killed; async loses its unsent writes, often none"),
            Self::Partition => ("partition", "only clients reach the primary; async loses up to 1 s of writes"),
        }
    }

    async fn begin(self, lab: &Lab, primary: NodeId, backup: NodeId) {
        match self {
            Self::NoFault => {}
            Self::SlowReplica => lab.set_links(lab.links_to(backup), Link::Slow(DELAY)),
            Self::DeadPrimary => lab.kill(primary).await,
            Self::Partition => lab.isolate(primary),
        }
    }
}

/// The figures of all modes under all conditions that were measured so far.
#[derive(Clone, Debug, Serialize)]
pub struct Matrix {
    /// Time for which each condition is measured.
    pub seconds: f64,
    /// Rate of requests to each mode. Half of them are writes. An overloaded machine sends fewer.
    pub requests_per_second: u32,
    /// A request counts as available if it succeeds within this time.
    pub available_within_ms: u128,
    /// One element for each measured condition.
    pub conditions: Vec<ConditionFigures>,
}

/// The figures of all modes under one condition.
#[derive(Clone, Debug, Serialize)]
pub struct ConditionFigures {
    /// The condition.
    pub id: Condition,
    /// Name of the condition, for people.
    pub title: &'static str,
    /// What happens to the cluster.
    pub text: &'static str,
    /// One element for each mode.
    pub modes: Vec<ModeFigures>,
}

impl Matrix {
    /// Whether a mode lost an acknowledged write although it guarantees not to.
    #[must_use]
    pub fn breaks_a_guarantee(&self) -> bool {
        let mut figures = self.conditions.iter().flat_map(|condition| &condition.modes);
        figures.any(|figures| figures.lost > 0 && !figures.mode.may_lose_writes())
    }
}

/// Starts the lab for [`measure`].
///
/// # Errors
/// See [`Lab::start`].
pub async fn start_lab() -> Result<Lab, LabError> {
    let options = LabOptions { nodes: 3, groups: 1, ..LabOptions::default() };
    Lab::start(options).await
}

/// Measures each condition for `duration`. `observer` receives the matrix at the start and after each condition.
///
/// # Errors
/// The cluster does not recover from a fault, or the writes cannot be read back.
pub async fn measure(
    lab: &Lab,
    conditions: &[Condition],
    duration: Duration,
    observer: impl Fn(&Matrix),
) -> Result<Matrix, LabError> {
    let mut matrix = Matrix {
        seconds: duration.as_secs_f64(),
        requests_per_second: CLIENTS * CLIENT_RATE,
        available_within_ms: AVAILABLE_WITHIN.as_millis(),
        conditions: Vec::new(),
    };
    observer(&matrix);
    for &id in conditions {
        let (title, text) = id.title_and_text();
        let modes = measure_condition(lab, id, duration).await?;
        matrix.conditions.push(ConditionFigures { id, title, text, modes });
        observer(&matrix);
    }
    Ok(matrix)
}

/// Moves all primaries to the node of the preferred `leaderless` replica. Returns this node and another one.
async fn arrange(lab: &Lab) -> Result<(NodeId, NodeId), LabError> {
    let map = lab.map().await?;
    let leaderless = map.groups().iter().find(|(id, _)| map.is_leaderless(**id));
    let Some(&[primary, .., backup]) = leaderless.map(|(_, group)| &group.replicas[..]) else {
        return Err(LabError("the lab has no leaderless group; start it again".to_owned()));
    };
    for group in lab.settle().await?.groups {
        if !group.is_leaderless() {
            lab.move_primary(GroupId(group.id), primary).await?;
        }
    }
    Ok((primary, backup))
}

async fn measure_condition(lab: &Lab, condition: Condition, duration: Duration) -> Result<Vec<ModeFigures>, LabError> {
    let (primary, backup) = arrange(lab).await?;
    let load_began = Instant::now();
    lab.set_load(CLIENTS);
    sleep(LEAD_IN).await;
    let fault_began = Instant::now();
    condition.begin(lab, primary, backup).await;
    let window = fault_began..fault_began + duration;
    let polled_staleness = probe::staleness(lab, backup, window.end).await;
    lab.finish_load().await;
    lab.heal().await?;
    lab.settle().await?;

    let mut modes = Vec::new();
    for (keyspace, mode) in KEYSPACES {
        let mut samples = lab.samples(load_began);
        samples.retain(|sample| sample.mode == mode);
        let keys: Vec<String> = acknowledged_writes(&samples).map(|(write, _)| write.key.clone()).collect();
        let lost = lab.missing(keyspace, &keys).await?;
        let mut figures = ModeFigures::of(mode, &samples, &window, &lost);
        if !mode.is_ordered() {
            figures.staleness_ms = ms(polled_staleness);
        }
        modes.push(figures);
    }
    Ok(modes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::Mode;

    /// On an overloaded machine, the old primary may acknowledge nothing before its lease ends. The test therefore
    /// repeats the measurement until it finds a loss, a stale `leaderless` replica, and a surviving write in every
    /// mode.
    #[tokio::test]
    async fn a_partition_loses_writes_of_async_and_of_no_other_mode() {
        let lab = start_lab().await.unwrap();
        let until = Instant::now() + Duration::from_secs(120);
        loop {
            let measured = measure(&lab, &[Condition::Partition], Duration::from_secs(3), |_| {}).await;
            if let Ok(matrix) = &measured {
                assert!(!matrix.breaks_a_guarantee(), "{matrix:?}");
                let modes = &matrix.conditions[0].modes;
                let loses = |figures: &ModeFigures| figures.mode == Mode::Async && figures.lost > 0;
                let diverges = |figures: &ModeFigures| !figures.mode.is_ordered() && figures.staleness_ms > 1000.0;
                let all_write = modes.iter().all(|figures| figures.acknowledged > figures.lost);
                if all_write && modes.iter().any(loses) && modes.iter().any(diverges) {
                    break;
                }
            }
            assert!(Instant::now() < until, "{measured:?}");
        }
        lab.stop().await;
    }
}

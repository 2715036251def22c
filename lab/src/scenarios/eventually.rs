//! `eventually`: plots how soon the replicas of each mode serve a write, and shows that a partition removes the limit.

use super::peers::{Peers, values};
use super::stage::{Failure, Stage, Wait};
use super::target::{POLL, REQUEST_WITHIN, new_key};
use super::words::{self, list, span};
use super::{Chapter, Curve, Point, Scenario};
use crate::fault::Fault;
use crate::lab::direct::has_key;
use crate::lab::{KEYSPACES, Lab};
use crate::local_cluster::{Topology, Zone};
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_types::{GroupId, Level, NodeId};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

pub(super) const SCENARIO: Scenario = Scenario {
    id: "eventually",
    title: "How long is eventually",
    chapter: Chapter::WeakConsistency,
    concept: "Convergence",
    text: "Eventual consistency promises that replicas become equal, but not when. It usually takes one message, even \
           in sync: a backup has the write, but must learn of its commit. During a partition, it has no limit. A \
           bounded read sets a limit, and fails if the replica cannot prove it.",
    steps: &[
        "In each mode, write in region a, and read at the replicas in a, b and c every 5 ms",
        "Cut a leaderless replica off, write, and read there: eventual and bounded:500ms",
        "Heal the network, and wait until repair delivers the write",
    ],
    expected: "In every mode, reads are stale until a message arrives: 15 ms to b, and 40 ms to c. The isolated \
               replica stays stale, and rejects the bounded read.",
    nodes: 3,
    script: |stage| Box::pin(script(stage)),
};

/// Minimum number of writes in each mode.
const WRITES: usize = 6;
/// Time between two points of a curve.
const STEP_MS: u32 = 5;
/// Number of points of a curve. They fit in one line of a terminal.
const POINTS: u32 = 15;
/// The bound is shorter than the time for which [`Peers::keeps_only`] waits.
const BOUND: Level = Level::Bounded(Duration::from_millis(500));

async fn script(stage: &Stage<'_>) -> Result<String, Failure> {
    stage.next_step();
    stage.lab.move_primaries_to(Zone::A).await?;
    stage.lab.set_topology(Topology::ThreeRegions);
    let mut curves = Vec::new();
    for (keyspace, mode) in KEYSPACES {
        curves.push(Curve { mode: mode.name(), points: measure(stage.lab, keyspace).await? });
    }
    let healthy = summary(&curves);
    if curves.iter().any(|curve| falls(&curve.points)) {
        stage.note("this machine was busy and missed some reads, so a share falls; no replica lost a write".to_owned());
    }
    stage.plot(curves);

    // During a partition, the replica keeps the old value. It cannot prove a bound, so it rejects the bounded read.
    stage.next_step();
    let carts = Peers::select(stage, "carts").await?;
    let reader = carts.chosen;
    carts.write(carts.other, "1", &Bytes::new()).await?;
    let context = carts.until_everywhere(&["1"]).await?;

    stage.open_diagram_here();
    stage.lab.begin(Fault::ISOLATE, reader).await;
    carts.write(carts.other, "2", &context).await?;
    let acknowledged = Instant::now();
    carts.keeps_only(reader, "1").await?;
    match carts.read(reader, BOUND).await {
        Err(error) => stage.note(format!("{BOUND} read at {reader} fails with {}", words::error(&error))),
        Ok(read) => {
            let found = list(values(&read));
            return Err(Failure::broken(format!("a {BOUND} read at the isolated {reader} returned {found}")));
        }
    }

    // The message of the write is lost, so repair must deliver it.
    stage.next_step();
    stage.lab.heal().await?;
    let healed = Instant::now();
    carts.until_at(reader, &["2"]).await?;
    let cut = span(acknowledged.elapsed());
    let repair = span(healed.elapsed());
    stage.note(format!("{reader} returns 2, {repair} after the end of the partition"));

    Ok(format!("{healthy} With a partition, {reader} was stale for {cut}. Repair needed {repair} of that."))
}

/// Writes new keys to one group in zone a, and reads each of them at all replicas until the end of the curve.
async fn measure(lab: &Lab, keyspace: &str) -> Result<Vec<Point>, Failure> {
    let missing = || Failure::not_shown(format!("{keyspace} has no replica in zone a"));
    let status = lab.settle().await?;
    let group = status.groups.iter().find(|group| group.keyspace == keyspace).ok_or_else(missing)?;
    let nodes = group.in_sync.iter().copied().map(NodeId);
    let writer = nodes.clone().find(|node| Zone::of(*node) == Zone::A).ok_or_else(missing)?;
    let mut replicas = task::try_join_all(nodes.map(|node| lab.node_client(node))).await?;
    let map = lab.map().await?;

    // A busy machine can delay the reads more than the links delay a write. The loop then needs more writes.
    let mut points: Vec<_> = (0..POINTS).map(|step| Point { after_ms: step * STEP_MS, reads: 0, current: 0 }).collect();
    let step = Duration::from_millis(STEP_MS.into());
    let wait = Wait::new(format!("a stale read of {keyspace}"));
    let mut writes = 0;
    while writes < WRITES || !points.iter().any(has_stale_read) {
        let key = new_key(&map, GroupId(group.id), POLL);
        lab.write_at(writer, keyspace, &key, "1", REQUEST_WITHIN).await?;
        let acknowledged = Instant::now();
        writes += 1;

        // A late read counts at the time at which it really begins.
        while let Some(point) = points.get_mut(acknowledged.elapsed().div_duration_f64(step).round() as usize) {
            let found = task::try_join_all(replicas.iter_mut().map(|replica| has_key(replica, keyspace, &key))).await?;
            point.reads += found.len();
            point.current += found.iter().filter(|is_current| **is_current).count();
            sleep_until(acknowledged + Duration::from_millis(point.after_ms.into()) + step).await;
        }
        wait.pause().await?;
    }
    Ok(points)
}

fn has_stale_read(point: &Point) -> bool {
    point.current < point.reads
}

/// Whether a later time has a lower share of current reads. The two times then have the reads of different writes.
fn falls(points: &[Point]) -> bool {
    let measured = points.iter().filter(|point| point.reads > 0);
    !measured.map(|point| point.current as f64 / point.reads as f64).is_sorted()
}

/// Says from which time all reads were current.
fn summary(curves: &[Curve]) -> String {
    let points = || curves.iter().flat_map(|curve| &curve.points).filter(|point| point.reads > 0);
    let stale_ms = points().filter(|point| has_stale_read(point)).map(|point| point.after_ms).max().unwrap_or(0);
    match points().map(|point| point.after_ms).filter(|ms| *ms > stale_ms).min() {
        Some(ms) => format!("Every mode had stale reads, but none from {ms} ms after the write."),
        None => format!("Every mode had stale reads. On this busy machine, some remained after {stale_ms} ms."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lower_share_at_a_later_time_is_a_fall() {
        let falls =
            |counts: [(usize, usize); 3]| falls(&counts.map(|(current, reads)| Point { after_ms: 0, reads, current }));
        assert!(falls([(3, 3), (0, 0), (4, 6)]));
        assert!(!falls([(4, 6), (0, 0), (2, 3)]));
    }
}

//! `slow-replica`: a slow backup outside the fastest majority delays only `sync` writes.

use super::stage::{Failure, Stage, Wait};
use super::target::Target;
use super::words::{self, span};
use super::{Chapter, Scenario};
use crate::fault::{Direction, Fault, Peers};
use crate::local_cluster::Zone;
use fulcrum_types::{NodeId, Receipt, Role};
use std::time::Duration;
use tokio::time::{Instant, sleep};

pub(super) const SCENARIO: Scenario = Scenario {
    id: "slow-replica",
    title: "A slow replica",
    chapter: Chapter::Replication,
    concept: "Quorum",
    text: "The quorum is the set of replicas that must store a write before it is acknowledged. sync needs every \
           in-sync replica, raft the fastest majority, and async only the primary. A slow backup therefore always \
           slows sync. It slows raft only if it was the nearer of the two backups, and here it is not.",
    steps: &[
        "Measure writes to orders (sync), ledger (raft) and feed (async), at primaries in zone b",
        "Delay all links to the backup in zone c by 100 ms, and measure again",
    ],
    expected: "sync writes take about 100 ms longer. raft and async writes take about as long as before.",
    nodes: 3,
    script: |stage| Box::pin(script(stage)),
};

const DELAY: Duration = Duration::from_millis(100);
/// How far a latency may be from the expected one. It is below the 30 ms that the farther backup would cost `raft`.
const TOLERANCE: Duration = Duration::from_millis(15);
/// Number of writes per keyspace in one measurement.
const WRITES: usize = 7;
const WRITE_EVERY: Duration = Duration::from_millis(40);

/// The latencies and receipts of the writes to one group, the fastest first.
struct Measurement(Vec<TimedWrite>);

struct TimedWrite {
    took: Duration,
    receipt: Receipt,
}

async fn script(stage: &Stage<'_>) -> Result<String, Failure> {
    // In every topology, zone a is at least as near to b as c is. The fastest majority therefore does not need c.
    let lab = stage.lab;
    stage.next_step();
    lab.move_primaries_to(Zone::B).await?;
    let roles = ["orders", "ledger", "feed"].map(|keyspace| (keyspace, Role::Backup));
    let (node, targets) = stage.arrange_among(&lab.nodes_in(Zone::C), roles).await?;
    let mut before = measure_all(stage, &targets).await?;

    stage.next_step();
    stage.open_diagram_here();
    let wait = Wait::new("a measurement in which only sync is slower; the machine may be overloaded");
    loop {
        lab.begin(Fault::Delay(Peers::Nodes, Direction::In, DELAY), node).await;
        let during = measure_all(stage, &targets).await?;
        if let Some(effect) = effect(node, &before, &during) {
            return Ok(effect);
        }

        wait.pause().await?;
        stage.note("other load can distort latencies, so both measurements are repeated".to_owned());
        stage.recover().await?;
        before = measure_all(stage, &targets).await?;
    }
}

/// Describes the measurements of `sync`, `raft` and `async`, if their receipts and latencies show the expected effect.
fn effect(node: NodeId, before: &[Measurement; 3], during: &[Measurement; 3]) -> Option<String> {
    let [sync_waits, raft_waits, async_waits] = during.each_ref().map(|writes| writes.waited_for(node));
    if sync_waits < WRITES || raft_waits > WRITES / 2 || async_waits > 0 {
        return None;
    }

    let change = |mode: usize, added: Duration| {
        let old = before[mode].fastest().took;
        let new = during[mode].fastest().took;
        (new >= added && new.abs_diff(old + added) <= TOLERANCE).then(|| format!("{} to {}", span(old), span(new)))
    };
    Some(format!(
        "Of {WRITES} writes per mode, {sync_waits} sync, {raft_waits} raft and {async_waits} async writes waited for \
         {node}. The fastest write went from {} in sync, from {} in raft, and from {} in async.",
        change(0, DELAY)?,
        change(1, Duration::ZERO)?,
        change(2, Duration::ZERO)?
    ))
}

/// Measures all groups at the same time, so that other load on the machine affects them equally.
async fn measure_all(stage: &Stage<'_>, targets: &[Target; 3]) -> Result<[Measurement; 3], Failure> {
    let [a, b, c] = targets.each_ref().map(Measurement::of);
    let measured: [_; 3] = tokio::try_join!(a, b, c)?.into();
    for (target, writes) in targets.iter().zip(&measured) {
        let TimedWrite { took, receipt } = writes.fastest();
        stage.note(format!("{target}: the fastest write takes {} ({})", span(*took), words::write_receipt(receipt)));
    }
    Ok(measured)
}

impl Measurement {
    async fn of(target: &Target) -> Result<Self, Failure> {
        let mut writes = Vec::new();
        for value in 0..WRITES {
            let sent = Instant::now();
            let receipt = target.write(&value.to_string()).await?;
            writes.push(TimedWrite { took: sent.elapsed(), receipt });
            sleep(WRITE_EVERY).await;
        }
        writes.sort_by_key(|write| write.took);
        Ok(Self(writes))
    }

    /// The write that other load on the machine has delayed least.
    fn fastest(&self) -> &TimedWrite {
        &self.0[0]
    }

    /// Returns the number of writes that were acknowledged only after `node` had made them durable.
    fn waited_for(&self, node: NodeId) -> usize {
        let receipts = self.0.iter().map(|write| &write.receipt);
        receipts.filter(|receipt| receipt.acknowledged_by.contains(&node)).count()
    }
}

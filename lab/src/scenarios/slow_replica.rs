//! `slow-replica`: one slow backup delays `sync` writes, but neither `async` nor `raft` writes.

use super::stage::{Failure, Stage};
use super::target::Target;
use super::words::{self, span};
use super::{Chapter, Scenario};
use crate::Link;
use fulcrum_types::{NodeId, Receipt, Role};
use std::time::Duration;
use tokio::time::{Instant, sleep};

pub(super) const SCENARIO: Scenario = Scenario {
    id: "slow-replica",
    title: "A slow replica",
    chapter: Chapter::Replication,
    concept: "Quorum",
    text: "The quorum is the set of replicas that must store a write before it is acknowledged. sync needs every \
           in-sync replica, raft the fastest majority, and async only the primary. One slow backup therefore slows \
           only sync.",
    steps: &[
        "Measure writes to orders (sync), ledger (raft) and feed (async)",
        "Delay all links to one backup by 100 ms, and measure again",
    ],
    expected: "Every sync write waits at least 100 ms. Most raft writes and all async writes do not wait for the slow \
               backup.",
    nodes: 3,
    script: |stage| Box::pin(script(stage)),
};

/// The delay exceeds every round trip between zones, so the delayed backup is the slowest one in each topology.
const DELAY: Duration = Duration::from_millis(100);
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
    stage.next_step();
    let roles = ["orders", "ledger", "feed"].map(|keyspace| (keyspace, Role::Backup));
    let (node, targets) = stage.arrange(roles).await?;
    let before = measure_all(stage, &targets).await?;

    stage.next_step();
    stage.open_diagram_here();
    stage.lab.set_links(stage.lab.links_to(node), Link::Slow(DELAY));
    let during = measure_all(stage, &targets).await?;

    // Other load on the machine can add any time to a write. The receipts show exactly which replicas it waited for.
    let [sync, raft, feed] = during.each_ref().map(|writes| writes.waited_for(node));
    let waits =
        format!("Of {WRITES} writes per mode, {sync} sync, {raft} raft and {feed} async writes waited for {node}.");
    let sync_always_waited = sync == WRITES && during[0].fastest() >= DELAY;
    let others_were_slowed = raft > WRITES / 2 || feed > 0;
    if !sync_always_waited || others_were_slowed {
        return Err(Failure::not_shown(waits));
    }

    // The measurements are in the order of the targets: `sync`, `raft`, `async`.
    let change = |mode: usize| format!("{} to {}", span(before[mode].median().took), span(during[mode].median().took));
    let sync = change(0);
    let raft = change(1);
    let feed = change(2);

    Ok(format!(
        "{waits} The median latency went from {sync} for sync, from {raft} for raft, and from {feed} for async."
    ))
}

/// Measures all groups at the same time, so that other load on the machine affects them equally.
async fn measure_all(stage: &Stage<'_>, targets: &[Target; 3]) -> Result<[Measurement; 3], Failure> {
    let [a, b, c] = targets.each_ref().map(Measurement::of);
    let measured: [_; 3] = tokio::try_join!(a, b, c)?.into();
    for (target, writes) in targets.iter().zip(&measured) {
        let TimedWrite { took, receipt } = writes.median();
        let median = span(*took);
        let fastest = span(writes.fastest());
        let receipt = words::write_receipt(receipt);
        stage.note(format!("{target}: fastest {fastest}, median {median} ({receipt})"));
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

    fn fastest(&self) -> Duration {
        self.0[0].took
    }

    fn median(&self) -> &TimedWrite {
        &self.0[WRITES / 2]
    }

    /// Returns the number of writes that were acknowledged only after `node` had made them durable.
    fn waited_for(&self, node: NodeId) -> usize {
        let receipts = self.0.iter().map(|write| &write.receipt);
        receipts.filter(|receipt| receipt.acknowledged_by.contains(&node)).count()
    }
}

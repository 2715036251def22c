//! `failover-without-etcd`: voting groups elect a primary while the metadata store is down, and the other groups wait.

use super::stage::{Failure, Stage};
use super::words::span;
use super::{Chapter, Scenario};
use crate::fault::Fault;
use crate::lab::faults::Part;
use crate::timers::OUTAGE_CONTINUES;
use fulcrum_types::Role;
use tokio::time::Instant;

pub(super) const SCENARIO: Scenario = Scenario {
    id: "failover-without-etcd",
    title: "An election without etcd",
    chapter: Chapter::Replication,
    concept: "Consensus",
    text: "An election is consensus on the primary of an epoch, and consensus has four properties. Agreement: no two \
           replicas accept different winners. Integrity: no replica changes its decision. Validity: the winner was a \
           candidate. Termination: every running replica learns a winner. raft and paxos replicas vote themselves. \
           sync and async leave the decision to the metadata store (etcd).",
    steps: &[
        "Select a node that is a primary in each mode",
        "Stop the metadata store, and kill the node",
        "Keep trying to write to orders (sync) and feed (async)",
        "Start the metadata store again",
    ],
    expected: "raft and paxos accept writes again while the store is down. sync and async wait until it is back.",
    nodes: 3,
    script: |stage| Box::pin(script(stage)),
};

async fn script(stage: &Stage<'_>) -> Result<String, Failure> {
    // One kill hits a primary of each ordered mode.
    stage.next_step();
    let roles = ["ledger", "stock", "orders", "feed"].map(|keyspace| (keyspace, Role::Primary));
    let (node, [ledger, stock, orders, feed]) = stage.arrange(roles).await?;

    // `raft` and `paxos` elect new primaries without the store.
    stage.next_step();
    stage.lab.begin(Fault::Kill, Part::Etcd).await;
    stage.open_diagram_here();
    let killed = Instant::now();
    stage.lab.begin(Fault::Kill, node).await;
    let (raft_took, paxos_took) =
        tokio::try_join!(ledger.lossless_failover(stage, killed, "1"), stock.lossless_failover(stage, killed, "1"))?;

    // `sync` and `async` need a compare-and-swap in the store, so they must wait.
    stage.next_step();
    tokio::try_join!(orders.stays_without_primary(OUTAGE_CONTINUES), feed.stays_without_primary(OUTAGE_CONTINUES))?;
    let outage = span(killed.elapsed());
    stage.note(format!("{orders} and {feed} have had no primary for {outage}"));

    // With the store back, they fail over too. Only `sync` must keep the value.
    stage.next_step();
    stage.lab.end(Fault::Kill, Part::Etcd);
    let (sync_took, (_, async_took)) =
        tokio::try_join!(orders.lossless_failover(stage, killed, "1"), feed.failover(stage, killed))?;

    Ok(format!(
        "The store was down for {outage}. raft accepted writes after {} and paxos after {}. sync needed {} and \
         async {}.",
        span(raft_took),
        span(paxos_took),
        span(sync_took),
        span(async_took)
    ))
}

//! `lose-a-write`: an `async` failover loses acknowledged writes, and a loss certificate lists them.
//!
//! The same fault hits the primaries of two keyspaces: `feed` is `async`, and `orders` is `sync`. Each paragraph of the
//! script that begins with `next_step` is one of the steps that the page lists.

use super::stage::{Failure, Stage, Wait};
use super::target::Target;
use super::words::{self, list};
use super::{Chapter, Scenario};
use crate::fault::{Direction, Fault, Peers};
use fulcrum_api::task;
use fulcrum_client::{Certificate, GroupStatus};
use fulcrum_types::{Mode, NodeId, Role};
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;
use tokio::time::{Instant, sleep};

pub(super) const SCENARIO: Scenario = Scenario {
    id: "lose-a-write",
    title: "Lose a write",
    chapter: Chapter::Replication,
    concept: "Replication",
    text: "An async primary acknowledges a write before any backup has it, and a sync primary only afterwards. If the \
           primary dies in between, async loses the write. A plain kill rarely hits that short time, so the scenario \
           first cuts the primary's links.",
    steps: &[
        "Select a node that is a primary of feed (async) and orders (sync)",
        "Cut its outgoing links, write to both, and kill it 60 ms later",
        "Wait for new primaries",
        "Restart the node, and read back every acknowledged write",
    ],
    expected: "orders loses no acknowledged write. feed loses at least 1, and a loss certificate lists each.",
    nodes: 3,
    script: |stage| Box::pin(script(stage)),
};

/// Minimum time between cutting the links and killing the node.
const KILL_AFTER: Duration = Duration::from_millis(60);
/// Number of writes that the script sends to `feed` after it has cut the links.
const LAST_WRITES: usize = 2;

async fn script(stage: &Stage<'_>) -> Result<String, Failure> {
    // One node is the primary of both keyspaces, so that one kill hits both.
    stage.next_step();
    let roles = [("feed", Role::Primary), ("orders", Role::Primary)];
    let (node, [feed, orders]) = stage.arrange(roles).await?;
    let before = stage.lab.status().await?.groups;
    // Faults from before the scenario can have lost earlier writes of the workload.
    let began = Instant::now();

    // Write while no backup can receive anything, and kill the primary.
    stage.next_step();
    stage.open_diagram_here();
    let cut = Instant::now();
    let last_writes = write_and_kill(stage, node, &orders, &feed).await?;
    let fault = cut..Instant::now();

    // Wait until both groups accept writes again.
    stage.next_step();
    tokio::try_join!(orders.lossless_failover(stage, cut, "1"), feed.failover(stage, cut))?;
    stage.linger().await;

    // The restarted node reports what it had. Only `feed` may lack acknowledged writes.
    stage.next_step();
    stage.recover().await?;
    let (orders_total, orders_lost) = read_back(stage, &orders, Mode::Sync, began, Vec::new()).await?;
    if !orders_lost.is_empty() {
        let keys = list(&orders_lost);
        return Err(Failure::broken(format!("orders lost acknowledged writes: {keys}")));
    }

    let (feed_total, feed_lost) = read_back(stage, &feed, Mode::Async, began, last_writes).await?;
    if feed_lost.is_empty() {
        return Err(Failure::not_shown("feed lost no acknowledged write"));
    }

    // The loss certificates must list every lost write, and no surviving one.
    let certified = certified_keys(stage, &before).await?;
    if let Some(key) = feed_lost.iter().find(|key| !certified.contains(*key)) {
        return Err(Failure::broken(format!("feed lost {key}, and no loss certificate lists it")));
    }
    check_certified_are_missing(stage, node, fault, certified).await?;

    Ok(format!(
        "orders lost 0 of {orders_total} acknowledged writes. feed lost {} of {feed_total}, and a loss certificate \
         lists each of them. It can also list writes whose acknowledgement never reached the client.",
        feed_lost.len()
    ))
}

/// Cuts the node's outgoing links, writes to both keyspaces, and kills the node. Returns the keys that `feed`
/// acknowledged although no backup could receive them.
async fn write_and_kill(
    stage: &Stage<'_>,
    node: NodeId,
    orders: &Target,
    feed: &Target,
) -> Result<Vec<String>, Failure> {
    let keys: Vec<String> = (0..LAST_WRITES).map(|_| feed.new_key("post")).collect();
    let order = orders.new_key("order");
    let cannot_send = Fault::Partition(Peers::Nodes, Direction::Out);
    stage.lab.begin(cannot_send, node).await;

    // `feed` acknowledges at once, and the node dies only afterwards. The write to `orders` waits for the backups until
    // the kill ends it.
    let write_feed_and_kill = async {
        let writes = task::try_join_all(keys.iter().map(|key| feed.write_at(node, key, "1")));
        let (receipts, ()) = tokio::join!(writes, sleep(KILL_AFTER));
        stage.lab.begin(Fault::Kill, node).await;
        receipts
    };
    let (order_response, receipts) = tokio::join!(orders.write_at(node, &order, "1"), write_feed_and_kill);
    stage.lab.end(cannot_send, node);

    // The two responses show the difference between the modes.
    for (key, receipt) in keys.iter().zip(receipts?) {
        stage.note(format!("feed acknowledges {key} ({})", words::write_receipt(&receipt)));
    }
    let Err(error) = order_response else {
        return Err(Failure::broken(format!("orders acknowledged {order}, which no backup received")));
    };
    stage.note(format!("orders does not acknowledge {order}: the client gets {}", error.code()));
    Ok(keys)
}

/// Reads the keys that the script and the workload have written since `began`. Returns their number, and those that
/// have no value.
async fn read_back(
    stage: &Stage<'_>,
    target: &Target,
    mode: Mode,
    began: Instant,
    mut keys: Vec<String>,
) -> Result<(usize, Vec<String>), Failure> {
    let samples = stage.lab.samples(began).into_iter();
    let acknowledged = samples.filter(|sample| sample.mode == mode && sample.is_write() && sample.receipt.is_some());
    keys.extend(acknowledged.map(|sample| sample.key));
    keys.push(target.key.clone());

    let missing = stage.lab.missing(&target.keyspace, &keys).await?;
    let keyspace = &target.keyspace;
    let lost = missing.len();
    let total = keys.len();
    stage.note(format!("{keyspace}: {lost} of {total} acknowledged writes are missing"));
    Ok((total, missing))
}

/// Checks that no certified key has a value. The exceptions are writes that were in flight during `fault` and that
/// `node` did not acknowledge, because the router may have retried them at the new primary.
async fn check_certified_are_missing(
    stage: &Stage<'_>,
    node: NodeId,
    fault: Range<Instant>,
    mut certified: BTreeSet<String>,
) -> Result<(), Failure> {
    for sample in stage.lab.samples(stage.began) {
        let in_flight = sample.began < fault.end && sample.began + sample.took > fault.start;
        let unanswered = sample.receipt.as_ref().is_none_or(|receipt| receipt.replica != node);
        if sample.mode == Mode::Async && sample.is_write() && in_flight && unanswered {
            certified.remove(&sample.key);
        }
    }

    let certified = Vec::from_iter(certified);
    let missing = stage.lab.missing("feed", &certified).await?;
    match certified.iter().find(|key| !missing.contains(key)) {
        Some(key) => Err(Failure::broken(format!("a loss certificate lists {key}, but feed still has it"))),
        None => Ok(()),
    }
}

/// Waits until the loss certificates of the failovers since `before` are complete. Returns the keys that they list as
/// acknowledged.
async fn certified_keys(stage: &Stage<'_>, before: &[GroupStatus]) -> Result<BTreeSet<String>, Failure> {
    let is_new = |certificate: &Certificate| {
        let mut groups = before.iter().filter(|group| group.keyspace == "feed");
        groups.any(|group| group.id == certificate.group.0 && group.epoch < certificate.new_epoch.0)
    };

    // A certificate is complete once the restarted primary has reported how far its log reached.
    let wait = Wait::new("complete loss certificates");
    let certificates = loop {
        let mut report = stage.lab.client().admin().failover_report(None, true).await?;
        report.certificates.retain(is_new);
        if report.unreachable.is_empty() && report.certificates.iter().all(|certificate| certificate.extent_known) {
            break report.certificates;
        }
        wait.pause().await?;
    };

    // Show the certificates, and collect their keys.
    for certificate in &certificates {
        stage.note(format!(
            "the loss certificate of {} (epoch {} to {}) lists {} possibly acknowledged writes as lost",
            certificate.group, certificate.old_epoch.0, certificate.new_epoch.0, certificate.acknowledged_lost
        ));
    }

    let entries = certificates.iter().flat_map(|certificate| &certificate.entries);
    let writes = entries.filter(|entry| entry.acknowledged).flat_map(|entry| &entry.writes);
    Ok(writes.map(|write| String::from_utf8_lossy(&write.key).into()).collect())
}

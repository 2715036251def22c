//! `minority-side`: an isolated node gives up writes and linearizable reads, and keeps serving eventual reads.
//!
//! The node has three roles: primary of `orders` (`sync`), primary of `feed` (`async`), and backup of `ledger`. Each
//! paragraph of the script that begins with `next_step` is one of the steps that the page lists.

use super::stage::{Failure, Stage};
use super::target::Target;
use super::words::{self, span};
use super::{Chapter, Scenario};
use crate::fault::Fault;
use crate::timers::ISOLATED_WRITE_WITHIN;
use fulcrum_cluster::keyspace::Timing;
use fulcrum_types::{Level, NodeId, Role};
use std::time::Duration;
use tokio::time::{Instant, sleep};

pub(super) const SCENARIO: Scenario = Scenario {
    id: "minority-side",
    title: "The minority side",
    chapter: Chapter::Cap,
    concept: "CAP",
    text: "No system has all of consistency (linearizable reads), availability (every running node answers) and \
           partition tolerance. A CA design assumes that no partition occurs. If one does, it must stop on both \
           sides, or diverge. A CP design lets one side continue, and the other side refuses. Here the isolated node \
           is CP for a linearizable read, and AP for an eventual read.",
    steps: &[
        "Select a node that is a primary of orders (sync) and feed (async)",
        "Cut all its links and its metadata store, and write on both sides",
        "Change a key on the majority side, and read it at the isolated node",
        "Read twice from a group in which the isolated node is a backup",
        "Heal the network, and read back what the isolated node acknowledged",
    ],
    expected: "The isolated node acknowledges no write after its lease expires, within 1 s. It then refuses \
               linearizable reads, and answers eventual ones. The other side elects new primaries.",
    nodes: 3,
    script: |stage| Box::pin(script(stage)),
};

/// Pause between two writes at the isolated node.
const WRITE_EVERY: Duration = Duration::from_millis(200);

async fn script(stage: &Stage<'_>) -> Result<String, Failure> {
    stage.next_step();
    let roles = [("orders", Role::Primary), ("feed", Role::Primary), ("ledger", Role::Backup)];
    let (node, [orders, feed, ledger]) = stage.arrange(roles).await?;

    // The majority fails over, while clients still write at the isolated primary. `sync` may acknowledge none of these
    // writes, and `async` only those within its lease.
    stage.next_step();
    stage.lab.begin(Fault::ISOLATE, node).await;
    let cut = Instant::now();
    let ((new_primary, took), _, _, acknowledged) = tokio::try_join!(
        orders.failover(stage, cut),
        feed.failover(stage, cut),
        write_while_isolated(stage, &orders, cut, Duration::ZERO),
        write_while_isolated(stage, &feed, cut, Timing::default().lease),
    )?;

    // The same node answers or refuses, depending on the level of the read.
    stage.next_step();
    stage.open_diagram_here();
    compare_levels(stage, &orders, node, new_primary).await?;

    // An isolated backup gets no heartbeats, so the bound in its receipts must grow.
    stage.next_step();
    let first_bound = staleness(stage, &ledger, node).await?;
    stage.linger().await;
    let second_bound = staleness(stage, &ledger, node).await?;
    if second_bound <= first_bound {
        return Err(Failure::broken(format!("the staleness bound of the isolated {node} did not grow")));
    }

    // No write of the minority side has reached a backup, so all of them are lost.
    stage.next_step();
    stage.recover().await?;
    let lost = stage.lab.missing(&feed.keyspace, &acknowledged).await?.len();
    let total = acknowledged.len();
    let read_back = format!("{feed} lost {lost} of the {total} writes that {node} acknowledged while it was isolated");
    if lost < total {
        return Err(Failure::not_shown(read_back));
    }
    stage.note(read_back);

    Ok(format!(
        "{node} acknowledged no write after its lease expired, and refused a linearizable read. The possible age of \
         its values grew from {} to {}. The other side accepted writes after {}.",
        span(first_bound),
        span(second_bound),
        span(took)
    ))
}

/// Changes the key at the new primary. The isolated `node` must then return the old value to an eventual read, and
/// reject a linearizable read.
async fn compare_levels(stage: &Stage<'_>, orders: &Target, node: NodeId, new_primary: NodeId) -> Result<(), Failure> {
    let receipt = orders.write_at(new_primary, &orders.key, "2").await?;
    let key = &orders.key;
    let receipt = words::write_receipt(&receipt);
    stage.note(format!("{new_primary} changes {key} from 1 to 2 ({receipt})"));

    let got = orders.read_at(node, Level::Eventual, None).await?;
    stage.note(words::read(&got));
    if words::value(&got) != "1" {
        return Err(Failure::not_shown(format!("the isolated {node} did not return the old value 1")));
    }
    stage.mark(node, "available, but not consistent");

    match orders.read_at(node, Level::Linearizable, None).await {
        Ok(got) => {
            return Err(Failure::broken(format!("while {node} is isolated, a {}", words::read(&got))));
        }
        Err(error) => stage.note(format!("linearizable read at {node} fails with {}", words::error(&error))),
    }
    stage.conclude(node, "consistent, but not available");
    Ok(())
}

/// Writes at the isolated primary until a write after the end of its lease has failed. The mode must not acknowledge a
/// write that is sent more than `allowed` after the cut. Returns the keys of the acknowledged writes.
async fn write_while_isolated(
    stage: &Stage<'_>,
    target: &Target,
    cut: Instant,
    allowed: Duration,
) -> Result<Vec<String>, Failure> {
    let node = target.primary;
    let mut keys = Vec::new();
    let mut last_acknowledged = None;

    // Each write has its own key, so that the script can later tell which ones have survived.
    let error = loop {
        let key = target.new_key("y");
        let sent = cut.elapsed();
        match stage.lab.write_at(node, &target.keyspace, &key, "1", ISOLATED_WRITE_WITHIN).await {
            Ok(_) if sent >= allowed => {
                let sent = span(sent);
                return Err(Failure::broken(format!("{node} acknowledged a write to {target} {sent} after the cut")));
            }
            Ok(_) => {
                last_acknowledged = Some(sent);
                keys.push(key);
            }
            Err(error) if sent >= allowed => break error,
            Err(_) => {}
        }
        sleep(WRITE_EVERY).await;
    };

    // Tell the reader of the page how long the primary kept acknowledging.
    let acknowledged = match last_acknowledged {
        Some(last_acknowledged) => format!("writes for {}, until its lease expires", span(last_acknowledged)),
        None => "no write".to_owned(),
    };
    let code = error.code();
    stage.note(format!("{target}: {node} acknowledges {acknowledged}; then the client gets {code}"));
    Ok(keys)
}

/// Reads at `node`, and returns the staleness bound of the receipt.
async fn staleness(stage: &Stage<'_>, target: &Target, node: NodeId) -> Result<Duration, Failure> {
    let got = target.read_at(node, Level::Eventual, None).await?;
    stage.note(format!("{target}: {}", words::read(&got)));
    let bound = got.receipt.staleness;
    bound.ok_or_else(|| Failure::not_shown(format!("{node} proves no staleness bound for {target}")))
}

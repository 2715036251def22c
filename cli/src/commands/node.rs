//! `fulcrum node`: drains nodes, removes an empty node, and checks that a node can stop.

mod can_stop;

use super::keyspace::moves;
use crate::args::NodeCommand;
use crate::context::{CommandResult, Context, note};
use crate::exit::{CliError, Exit, OrFailChange};
use crate::ids::node_id;
use crate::render::{number_of, span};
use fulcrum_client::Admin;
use fulcrum_client::v1::status_response::placement::Draining;
use fulcrum_types::NodeId;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// The command that shows whether a change was applied.
const STATUS: &str = "fulcrum status";
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs a `fulcrum node` subcommand.
pub(crate) async fn run(context: &Context, command: &NodeCommand) -> CommandResult {
    match command {
        NodeCommand::CanStop(args) => can_stop::run(context, args).await,
        NodeCommand::Remove { node } => remove(context, node_id(node)?).await,
        NodeCommand::Drain { nodes, abort, within } => drain(context, nodes, *abort, *within).await,
    }
}

/// Drains nodes and waits up to `within` for all of them. With `abort`, cancels their drains instead.
async fn drain(context: &Context, names: &[String], abort: bool, within: Duration) -> CommandResult {
    let nodes = names.iter().map(|name| node_id(name)).collect::<Result<Vec<_>, _>>()?;
    let admin = context.admin().await?;
    if abort {
        for node in nodes {
            cancel_drain(context, &admin, node).await?;
        }
        return Ok(Exit::Ok);
    }

    // Start all drains before waiting for one. A dead node keeps a replica until its whole group is rebuilt.
    for node in &nodes {
        admin.drain_node(*node).await.or_fail_change(format!("cannot drain {node}"), STATUS)?;
    }

    let began = Instant::now();
    for node in nodes {
        await_drain(context, &admin, node, began, within).await?;
    }
    Ok(Exit::Ok)
}

async fn remove(context: &Context, node: NodeId) -> CommandResult {
    let admin = context.admin().await?;
    admin.remove_node(node).await.or_fail_change(format!("cannot remove {node}"), STATUS)?;
    context.show(json!({"node": node.0, "removed": true}), format!("removed {node} from the cluster map\n"))
}

async fn cancel_drain(context: &Context, admin: &Admin, node: NodeId) -> CommandResult {
    admin.abort_drain(node).await.or_fail_change(format!("cannot cancel the drain of {node}"), STATUS)?;
    context.show(
        json!({"node": node.0, "draining": false}),
        format!("drain of {node} cancelled; it keeps its replicas and can receive new ones\n"),
    )
}

/// Waits until `node` is empty, at most until `within` after `began`.
async fn await_drain(
    context: &Context,
    admin: &Admin,
    node: NodeId,
    began: Instant,
    within: Duration,
) -> CommandResult {
    // All nodes of the command share the time limit. The drain continues after it.
    let time_left = within.saturating_sub(began.elapsed());
    let emptied = tokio::time::timeout(time_left, wait_until_empty(context, admin, node)).await;
    if emptied.is_err() {
        let why = format!("the node is not empty after {}; the drain continues", span(within));
        let failure = CliError::new(Exit::Unknown, "DRAIN_IN_PROGRESS", format!("{node} still has replicas"), why);
        return Err(failure.remedy(format!(
            "run `fulcrum status` to see its replicas, `fulcrum node drain {node}` to continue waiting, \
             or `fulcrum node drain {node} --abort` to cancel"
        )));
    }

    // An empty node stays marked as draining until the operator decides.
    context.show(
        json!({"node": node.0, "draining": true, "replicas": 0}),
        format!(
            "{node} is empty. To remove it, stop its process and run `fulcrum node remove {node}`. \
             To keep it, run `fulcrum node drain {node} --abort`\n"
        ),
    )
}

/// Polls the cluster status until no replicas are left on the node. Failed requests are ignored.
async fn wait_until_empty(context: &Context, admin: &Admin, node: NodeId) {
    let mut printed = String::new();
    loop {
        if let Some((drain, text)) = drain_of(admin, node).await {
            if drain.replicas == 0 {
                return;
            }
            // Print only when the numbers or the reasons have changed.
            if printed != text && !context.json() {
                note(&text);
            }
            printed = text;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the drain of a node, if the cluster responds and lists one. The text has its progress, and the keyspaces on
/// the node whose zones cannot take its replicas.
async fn drain_of(admin: &Admin, node: NodeId) -> Option<(Draining, String)> {
    let status = admin.status(None).await.ok()?;
    let drain = *status.placement.as_ref()?.draining.iter().find(|drain| drain.node == node.0)?;

    let hosted = status.groups.iter().filter(|group| group.replicas.iter().any(|replica| replica.node == node.0));
    let keyspaces: BTreeSet<&String> = hosted.map(|group| &group.keyspace).collect();
    let short = moves::listed(&status).filter(|found| found.shortage.is_some() && keyspaces.contains(&found.keyspace));
    let lines = [progress(&drain)].into_iter().chain(short.map(moves::line));
    Some((drain, Vec::from_iter(lines).join("\n")))
}

/// Describes a drain in one line.
pub(super) fn progress(drain: &Draining) -> String {
    if drain.replicas == 0 {
        return format!("n{} is drained: no replicas left", drain.node);
    }
    format!(
        "draining n{}: {} left, {} of them primary",
        drain.node,
        number_of(drain.replicas.into(), "replica"),
        drain.primaries
    )
}

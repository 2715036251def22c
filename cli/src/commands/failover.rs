//! `fulcrum failover`: shows what failovers have lost, and changes primaries by hand.
//!
//! An `async` failover or a forced start can lose writes. A **loss certificate** lists them. Its **extent** is unknown
//! until the old primary returns with its log. The loss is **open** until an operator replays or dismisses it.
//!
//! `promote` transfers the primary role without loss. `force` starts a group from one replica, whatever it lacks.

mod force_all;

use crate::args::FailoverCommand;
use crate::context::{CommandResult, Context, show_plan};
use crate::exit::{CliError, Exit, OrFail, OrFailChange};
use crate::ids::{group_id, node_id};
use crate::key::{key_fields, show_key};
use crate::render::{Table, bytes_field, span, words};
use crate::value::Encoding;
use fulcrum_client::{Certificate, FailoverReport, LostEntry};
use fulcrum_types::{Mutation, WriteOp};
use serde_json::{Value, json};

/// Runs a `fulcrum failover` subcommand.
pub(crate) async fn run(context: &Context, command: &FailoverCommand) -> CommandResult {
    match command {
        FailoverCommand::Report { group, entries } => report(context, group.as_deref(), *entries).await,
        FailoverCommand::Replay(args) => super::replay::run(context, args).await,
        FailoverCommand::Dismiss { groups, epoch } => super::replay::dismiss(context, groups, *epoch).await,
        FailoverCommand::Promote { group, node } => promote(context, group, node.as_deref()).await,
        FailoverCommand::Force { group: Some(group), node: Some(node), accept_loss, .. } => {
            force(context, group, node, *accept_loss).await
        }
        FailoverCommand::Force { accept_loss, plan, .. } => {
            force_all::run(context, *accept_loss, plan.as_deref()).await
        }
    }
}

/// Prints the loss certificates of one group or of all groups. With `entries`, it also prints the lost writes.
async fn report(context: &Context, group: Option<&str>, entries: bool) -> CommandResult {
    let group = group.map(group_id).transpose()?;
    let admin = context.admin().await?;
    let report = admin.failover_report(group, entries).await.or_fail("cannot report failovers")?;

    context.show(as_json(&report), render(context, &report, entries))?;
    if !report.unreachable.is_empty() {
        return Err(CliError::incomplete("the report can lack losses", &words(&report.unreachable)));
    }
    Ok(Exit::Ok)
}

/// Formats one row per loss certificate.
fn render(context: &Context, report: &FailoverReport, entries: bool) -> String {
    if report.certificates.is_empty() {
        return "no loss certificates: no failover has put an acknowledged write at risk\n".to_owned();
    }

    let mut table = Table::new(&["group", "keyspace", "epochs", "promoted at"])
        .right(&["acknowledged lost", "never acknowledged"])
        .left(&["loss", "extent"]);
    for certificate in &report.certificates {
        table.row([
            certificate.group.to_string(),
            certificate.keyspace.clone(),
            format!("{} -> {}", certificate.old_epoch.0, certificate.new_epoch.0),
            certificate.promotion.map_or("unknown".to_owned(), |position| position.to_string()),
            certificate.acknowledged_lost.to_string(),
            certificate.never_acknowledged.to_string(),
            loss_state(certificate).to_owned(),
            extent(certificate),
        ]);
    }

    // With `entries`, the lost writes follow the table.
    let mut text = table.render(context.paint);
    if !entries {
        return text;
    }
    for certificate in &report.certificates {
        for entry in &certificate.entries {
            text.push_str(&entry_lines(certificate, entry));
        }
    }
    text
}

/// The cell `loss`. A certificate without acknowledged writes has no loss to close.
fn loss_state(certificate: &Certificate) -> &'static str {
    match (certificate.acknowledged_lost, certificate.closed) {
        (0, _) => "-",
        (_, false) => "open",
        (_, true) => "closed",
    }
}

/// The cell `extent`: whether the certificate is known to list all lost entries.
fn extent(certificate: &Certificate) -> String {
    match (certificate.extent_known, certificate.seen_on) {
        (true, Some(node)) => format!("known, from the log of {node}"),
        (true, None) => "known".to_owned(),
        (false, _) => "unknown until the old primary returns".to_owned(),
    }
}

/// Formats a lost log entry, with one line for each of its writes.
fn entry_lines(certificate: &Certificate, entry: &LostEntry) -> String {
    let kind = if entry.acknowledged { "may have been acknowledged" } else { "never acknowledged" };
    let mut text = format!("\n{} {} ({kind})\n", certificate.group, entry.position);
    for write in &entry.writes {
        let key = show_key(&write.key);
        let line = match &write.mutation {
            Mutation::Put { value, .. } | Mutation::PutUntil { value, .. } | Mutation::PutKeepingExpiry { value } => {
                format!("  put {key} = {}\n", value.escape_ascii())
            }
            Mutation::Delete => format!("  delete {key}\n"),
            Mutation::Append { value, .. } => format!("  append to {key}: {}\n", value.escape_ascii()),
            Mutation::Increment { by, .. } | Mutation::IncrementUpTo { by, .. } => {
                let bounds = bounds_of(write).map(|(name, bound)| format!(", at {name} {bound}"));
                format!("  increment {key} by {by}{}\n", String::from_iter(bounds))
            }
            Mutation::Renew { ttl } => format!("  renew {key} for {}\n", span(*ttl)),
        };
        text.push_str(&line);
    }
    text
}

fn bounds_of(write: &WriteOp) -> impl Iterator<Item = (&'static str, i64)> {
    let increment = write.mutation.as_increment().unwrap_or_default();
    [("least", increment.at_least), ("most", increment.at_most)]
        .into_iter()
        .filter_map(|(name, bound)| Some((name, bound?)))
}

/// The JSON of the report, in which the lost entries have readable keys and values.
fn as_json(report: &FailoverReport) -> Value {
    let mut document = json!(report);
    for (position, certificate) in report.certificates.iter().enumerate() {
        document["certificates"][position]["entries"] = certificate.entries.iter().map(entry_json).collect();
    }
    document
}

fn entry_json(entry: &LostEntry) -> Value {
    json!({
        "epoch": entry.position.epoch.0,
        "index": entry.position.index.0,
        "acknowledged": entry.acknowledged,
        "time_ms": entry.time_ms,
        "writes": entry.writes.iter().map(write_json).collect::<Vec<_>>(),
    })
}

fn write_json(write: &WriteOp) -> Value {
    let mut object = json!({});
    key_fields(&mut object, &write.key);

    match &write.mutation {
        Mutation::Put { value, .. } | Mutation::PutUntil { value, .. } | Mutation::PutKeepingExpiry { value } => {
            bytes_field(&mut object, "put", value, Encoding::Text);
        }
        Mutation::Delete => object["delete"] = true.into(),
        Mutation::Append { value, .. } => bytes_field(&mut object, "append", value, Encoding::Text),
        Mutation::Increment { by, .. } | Mutation::IncrementUpTo { by, .. } => {
            object["increment"] = json!(by);
            bounds_of(write).for_each(|(name, bound)| object[format!("at_{name}")] = json!(bound));
        }
        Mutation::Renew { ttl } => object["renew_ms"] = json!(ttl.as_millis()),
    }
    object
}

/// Transfers the primary role to `node`, or else to a replica that the router chooses.
async fn promote(context: &Context, group: &str, node: Option<&str>) -> CommandResult {
    let group = group_id(group)?;
    let node = node.map(node_id).transpose()?;

    let admin = context.admin().await?;
    let primary = admin
        .promote(group, node)
        .await
        .or_fail_change(format!("cannot change the primary of {group}"), "fulcrum status")?;

    context.show(
        json!({"group": group.0, "node": primary.node, "epoch": primary.epoch}),
        format!("n{} is the primary of {group} now; nothing was lost\n", primary.node),
    )
}

/// Starts a group from the replica on `node`.
async fn force(context: &Context, group: &str, node: &str, accept_loss: bool) -> CommandResult {
    let group = group_id(group)?;
    let node = node_id(node)?;

    // The operator must confirm the loss, after the plan has described it.
    show_plan(format!(
        "start {group} with the data of {node}, and discard the writes that only other replicas have; a leaderless \
         group merges the remaining data of all its members instead"
    ));
    if !accept_loss {
        let why = format!("acknowledged writes that {node} does not have would be lost");
        return Err(
            CliError::usage(format!("{group} was not started from {node}"), why).remedy("confirm with --accept-loss")
        );
    }

    let admin = context.admin().await?;
    let primary = admin
        .force_start(group, node)
        .await
        .or_fail_change(format!("cannot start {group} from {node}"), "fulcrum status")?;

    // A leaderless group has no epoch, and no certificate lists its losses.
    let text = if primary.epoch == 0 {
        format!("started {group}; it serves once its members have merged their data; other writes are lost\n")
    } else {
        format!(
            "started {group} with the data of {node}; acknowledged writes that {node} did not have are lost; \
             `fulcrum failover report {group}` lists them when the other replicas have returned\n"
        )
    };
    context.show(json!({"group": group.0, "node": node.0, "epoch": primary.epoch}), text)
}

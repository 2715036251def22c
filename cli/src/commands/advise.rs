//! `fulcrum advise`, and the same prediction in the plan of `fulcrum keyspace alter`. The router computes the advice.

use crate::args::{AdviseArgs, KeyspaceAlterArgs};
use crate::context::{CommandResult, Context, show_plan};
use crate::exit::{CliError, Exit, OrFail};
use crate::render::{Paint, wrap};
use fulcrum_advice::table::ModeTable;
use fulcrum_advice::{Advice, Report, Statement};
use fulcrum_client::Admin;
use fulcrum_lab::tradeoff::render;
use std::time::Duration;

const TEXT_COLUMNS: usize = 80;
/// An alter waits this long for its prediction, and then continues without it.
const PREDICTION_TIMEOUT: Duration = Duration::from_secs(3);

/// Prints the advice for a keyspace, or why there is none.
pub async fn run(context: &Context, args: &AdviseArgs) -> CommandResult {
    let advice = fetch(&context.admin().await?, &args.keyspace, args.within).await?;
    context.show(&advice, describe(&advice.report(), context.paint))
}

/// Shows what a change of the mode or the primary zone will cost, if the cluster can predict that.
pub(super) async fn show_prediction(admin: &Admin, args: &KeyspaceAlterArgs) {
    if let Ok(Some(table)) = tokio::time::timeout(PREDICTION_TIMEOUT, prediction(admin, args)).await {
        show_plan(render(&table, Paint::for_stderr()));
    }
}

async fn prediction(admin: &Admin, args: &KeyspaceAlterArgs) -> Option<ModeTable> {
    // The advice holds only for the present numbers of replicas.
    let changes_choice = args.mode.is_some() || args.primary_zone.is_some();
    if !changes_choice || args.replication_factor.is_some() || args.min_in_sync.is_some() {
        return None;
    }

    let advice = fetch(admin, &args.name, None).await.ok()?;
    let present = advice.present()?;
    let mode = args.mode.as_deref().map_or(Ok(present.mode), str::parse).ok()?;
    let zone = args.primary_zone.as_deref().or(present.primary_zone.as_deref()).filter(|zone| !zone.is_empty());
    advice.comparison(advice.choice(mode, zone).filter(|planned| planned.command.is_some())?)
}

async fn fetch(admin: &Admin, keyspace: &str, within: Option<Duration>) -> Result<Advice, CliError> {
    let what = format!("cannot advise on keyspace '{keyspace}'");
    let json = admin.advise(keyspace, within).await.or_fail(&what)?;
    serde_json::from_str(&json).map_err(|error| {
        CliError::new(Exit::Failed, "MALFORMED", what, error).remedy("use the same release as the router")
    })
}

fn describe(report: &Report, paint: Paint) -> String {
    let mut parts = vec![wrap(&report.facts.join("\n"), TEXT_COLUMNS, 2) + "\n"];
    parts.extend(report.tables.iter().map(|table| render(table, paint)));

    let mut verdict = String::new();
    for Statement { text, command } in &report.verdict {
        verdict += &format!("{}\n", wrap(text, TEXT_COLUMNS, 3));
        verdict.extend(command.iter().map(|command| format!("   {}\n", paint.cyan(command))));
    }
    if !verdict.is_empty() {
        parts.push(verdict);
    }
    parts.join("\n")
}

//! `fulcrum advise`, and the same prediction in the plan of `fulcrum keyspace alter`. The router computes the advice.

use crate::args::AdviseArgs;
use crate::context::{CommandResult, Context, note};
use crate::exit::{CliError, Exit, OrFail};
use crate::render::{Paint, wrap};
use fulcrum_advice::table::ModeTable;
use fulcrum_advice::{Advice, Report, Statement};
use fulcrum_client::{Admin, KeyspaceSpec};
use fulcrum_lab::tradeoff::render;
use std::time::Duration;

const TEXT_COLUMNS: usize = 80;
/// Limit of the output without `-v`.
const LINES_MAX: usize = 25;
const DETAILS_HINT: &str = "Add -v for all warnings, measurements, latencies and guarantees.";
/// An alter waits this long for its prediction, and then continues without it.
const PREDICTION_TIMEOUT: Duration = Duration::from_secs(3);

/// Prints the advice for a keyspace, or why there is none.
pub(crate) async fn run(context: &Context, args: &AdviseArgs) -> CommandResult {
    let advice = fetch(&context.admin().await?, &args.keyspace, args.within).await?;
    let describe = if context.global.verbose > 0 { describe_fully } else { describe_briefly };
    context.show(&advice, describe(&advice.report(), context.paint))
}

/// Shows what a change of the mode or the primary zone will cost, if the cluster can predict that.
pub(super) async fn show_prediction(admin: &Admin, name: &str, spec: &KeyspaceSpec) {
    if let Ok(Some(table)) = tokio::time::timeout(PREDICTION_TIMEOUT, prediction(admin, name, spec)).await {
        note(format!("plan: {}", render(&table, Paint::for_stderr())));
    }
}

async fn prediction(admin: &Admin, name: &str, spec: &KeyspaceSpec) -> Option<ModeTable> {
    // The advice holds only for the present numbers of replicas, and their present zones.
    let changes_choice = spec.mode.is_some() || spec.primary_zone.is_some();
    if !changes_choice || spec.replication_factor.is_some() || spec.min_in_sync.is_some() || spec.zones.is_some() {
        return None;
    }

    let advice = fetch(admin, name, None).await.ok()?;
    let present = advice.present()?;
    let mode = spec.mode.as_deref().map_or(Ok(present.mode), str::parse).ok()?;
    let zone = spec.primary_zone.as_deref().or(present.primary_zone.as_deref()).filter(|zone| !zone.is_empty());
    advice.comparison(advice.choice(mode, zone).filter(|planned| planned.command.is_some())?)
}

async fn fetch(admin: &Admin, keyspace: &str, within: Option<Duration>) -> Result<Advice, CliError> {
    let what = format!("cannot advise on keyspace '{keyspace}'");
    let json = admin.advise(keyspace, within).await.or_fail(&what)?;
    serde_json::from_str(&json).map_err(|error| {
        CliError::new(Exit::Failed, "MALFORMED", what, error).remedy("use the same release as the router")
    })
}

fn describe_fully(report: &Report, paint: Paint) -> String {
    let mut parts: Vec<String> = vec![report.verdict.iter().map(|statement| paragraph(statement, paint)).collect()];
    if !report.facts.is_empty() {
        parts.push(wrap(&report.facts.join("\n"), TEXT_COLUMNS, 2) + "\n");
    }
    parts.extend(report.tables.iter().map(|table| render(table, paint)));
    parts.join("\n")
}

/// The verdict and the summary, as far as their parts fit into [`LINES_MAX`].
fn describe_briefly(report: &Report, paint: Paint) -> String {
    let hint = paint.dim(DETAILS_HINT) + "\n";
    let summary = report.tables.first().map(|table| format!("\n{}", render(table, paint)));
    let mut text = String::new();
    for part in report.verdict.iter().map(|statement| paragraph(statement, paint)).chain(summary) {
        if text.lines().count() + part.lines().count() >= LINES_MAX {
            return text + &hint;
        }
        text += &part;
    }
    if report.tables.is_empty() { text } else { text + &hint }
}

fn paragraph(Statement { text, command }: &Statement, paint: Paint) -> String {
    let command = command.as_ref().map(|command| format!("    {}\n", paint.cyan(command)));
    format!("{}\n{}", wrap(text, TEXT_COLUMNS, 2), command.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_warnings_neither_displace_the_answer_nor_exceed_the_limit() {
        let warnings = vec!["A node did not respond.".to_owned(); 40];
        let report = Advice { obstacle: Some(String::new()), warnings, ..Advice::default() }.report();
        let brief = describe_briefly(&report, Paint::for_stderr());
        assert!(brief.starts_with("No advice") && brief.contains(DETAILS_HINT), "{brief}");
        assert_eq!(brief.lines().count(), LINES_MAX);
        assert_eq!(describe_fully(&report, Paint::for_stderr()).lines().count(), 41);
    }
}

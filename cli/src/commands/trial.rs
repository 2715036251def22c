//! `fulcrum try`: runs a command against bad responses that its guarantees allow.
//!
//! `runner` runs the command once. `cause` explains a failure, and `weaken` finds the weakest levels.
//! `coverage` keeps a run from passing for what it has not tested.

mod cause;
mod coverage;
mod events;
mod output;
mod runner;
mod weaken;

use crate::args::TryArgs;
use crate::context::{CommandResult, Context, note};
use crate::exit::Exit;
use crate::render::count;
use fulcrum_lab::trial::TrialReport;
use runner::Runner;
use serde_json::json;

/// Runs the command, and then as often as the explanation or `--weaken` needs.
pub(crate) async fn run(context: &Context, args: &TryArgs) -> CommandResult {
    let mut runner = Runner::new(context, args)?;
    let first = runner.first().await?;
    let seed = runner.options.seed;
    let untested = coverage::untested(&first.report);
    untested.iter().for_each(note);
    coverage::check(args, &first)?;

    let mut result =
        json!({"seed": seed, "exit_code": first.code, "events": first.report.counts, "untested": untested});
    let verb = if first.has_passed() { "passed".to_owned() } else { format!("failed with code {}", first.code) };
    note(format!("\nThe command {verb} (--seed {seed}). Events: {}.", counts(&first.report)));

    let mut text = String::new();
    if !first.has_passed() {
        let cause = cause::find(&mut runner, &first).await?;
        text = cause.to_string();
        result["cause"] = json!(cause);
        if args.weaken {
            text += "--weaken needs a command that passes with the present levels.\n";
        }
    } else if args.weaken {
        let levels = weaken::search(&mut runner, &first).await?;
        text = levels.render(context.paint);
        result["weaken"] = json!(levels);
    }
    result["runs"] = runner.runs.into();
    context.show(result, text)?;
    Ok(Exit::Command(first.code))
}

/// Lists the number of events of each kind.
fn counts(report: &TrialReport) -> String {
    if report.counts.is_empty() {
        return "none".to_owned();
    }
    Vec::from_iter(report.counts.iter().map(|(kind, number)| format!("{kind} {}", count(*number)))).join(", ")
}

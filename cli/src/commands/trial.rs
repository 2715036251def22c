//! `fulcrum try`: runs a command against the worst that its guarantees allow.
//!
//! `runner` runs the command once. `cause` explains a failure, and `weaken` finds the weakest levels.

mod cause;
mod events;
mod runner;
mod weaken;

use crate::args::TryArgs;
use crate::context::{CommandResult, Context, note};
use crate::exit::{CliError, Exit};
use crate::render::{count, number_of};
use fulcrum_lab::trial::TrialReport;
use runner::Runner;
use serde_json::json;

/// Runs the command, and then as often as the explanation or `--weaken` needs.
pub(crate) async fn run(context: &Context, args: &TryArgs) -> CommandResult {
    let mut runner = Runner::new(context, args)?;
    let first = runner.first().await?;
    let seed = runner.options.seed;
    if first.report.calls == 0 {
        let exit = if first.has_passed() { Exit::Failed } else { Exit::Command(first.code) };
        let why = format!("the command ended with code {}, and no call of it reached the cluster", first.code);
        return Err(CliError::new(exit, "NO_CALLS", "nothing was tested", why)
            .remedy("let the program connect to the address in FULCRUM_ROUTER, and turn off caches of test results"));
    }

    let mut result = json!({"seed": seed, "exit_code": first.code, "events": first.report.counts});
    let verb = if first.has_passed() { "passed".to_owned() } else { format!("failed with code {}", first.code) };
    note(format!("\nThe command {verb} (--seed {seed}). Events: {}.", counts(&first.report)));
    for (name, _) in first.report.keyspaces.iter().filter(|(_, usage)| usage.is_too_large) {
        note(format!("warning: the writes to `{name}` exceeded 256 MiB, so its later reads were never stale"));
    }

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
        return format!("none in {}", number_of(report.calls, "call"));
    }
    Vec::from_iter(report.counts.iter().map(|(kind, number)| format!("{kind} {}", count(*number)))).join(", ")
}

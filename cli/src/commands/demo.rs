//! `fulcrum demo`: runs the demo of the lab, and prints its results.

use super::lab::cannot_start;
use crate::args::DemoArgs;
use crate::context::{CommandResult, Context, note, print};
use crate::exit::{CliError, Exit};
use crate::stop_signals::StopSignals;
use fulcrum_lab::demo::{self, DemoOptions, Story, keyspace_of};
use fulcrum_lab::{Lab, tradeoff};
use fulcrum_types::Mode;

/// A random seed is below this number, so that it is easy to type again.
const RANDOM_SEEDS: u64 = 1_000_000;

/// Runs the demo.
pub(crate) async fn run(context: &Context, args: &DemoArgs) -> CommandResult {
    let mut signals = StopSignals::listen()?;
    let lab = tradeoff::start_lab(args.nodes).await.map_err(cannot_start)?;
    let result = play(context, args, &lab, &mut signals).await;
    lab.stop().await;
    result
}

/// Runs the demo on `lab`. The caller stops the lab, however this function ends.
async fn play(context: &Context, args: &DemoArgs, lab: &Lab, signals: &mut StopSignals) -> CommandResult {
    let json = args.json || context.json();
    let story = Story::new(json, context.global.verbose > 0);
    let seed = args.seed.unwrap_or_else(|| fastrand::u64(..RANDOM_SEEDS));
    let options = DemoOptions { duration: args.duration, clients: args.clients, seed };

    // An error of a request keeps its own exit code and remedy.
    let results = tokio::select! {
        results = demo::run(lab, options, story) => results,
        () = signals.received() => {
            note("stopped before the demo was complete");
            return Ok(Exit::Failed);
        }
    };
    let results = results.map_err(|error| match error.downcast_ref() {
        Some(cause) => CliError::client(error.to_string(), cause),
        None => CliError::new(Exit::Failed, "DEMO", "cannot complete the demo", format!("{error:#}")),
    })?;

    // With JSON on standard output, the readable report goes to standard error.
    let report = results.report(story);
    if json {
        note(format!("\n{report}"));
        context.print_json(&results.as_json())?;
    } else {
        print(format!("\n{report}\n"))?;
    }

    // `--keep` lets the user explore the cluster until a signal arrives.
    if args.keep {
        story.say(&format!(
            "\nThe cluster keeps running. In another terminal:\n  export FULCRUM_ROUTER={}\n  \
             fulcrum get {} char/U+00BD -v\n  fulcrum status\n  fulcrum failover report\n\
             Press Ctrl-C to stop the cluster.",
            lab.router_address(),
            keyspace_of(Mode::Sync)
        ));
        signals.received().await;
    }
    Ok(if results.holds() { Exit::Ok } else { Exit::Violation })
}

//! `fulcrum tradeoff`: measures what each mode costs and gives up, and prints one matrix.

use crate::args::TradeoffArgs;
use crate::commands::lab::cannot_start;
use crate::context::{CommandResult, Context};
use crate::exit::{CliError, Exit};
use crate::render::ProgressDisplay;
use crate::stop_signals::StopSignals;
use fulcrum_lab::tradeoff;

/// One node for each zone.
const NODES: u64 = 3;

/// Measures and prints the matrix. Exits with [`Exit::Violation`] if it shows a broken guarantee.
pub(crate) async fn run(context: &Context, args: &TradeoffArgs) -> CommandResult {
    let mut signals = StopSignals::listen()?;
    let lab = tradeoff::start_lab(NODES).await.map_err(cannot_start)?;

    let progress = ProgressDisplay::of_parts("comparing the modes", tradeoff::STEPS);
    let what = "the measurement did not finish";
    let measured = tokio::select! {
        measured = tradeoff::measure(&lab, args.duration, |steps| progress.read_so_far(steps)) => {
            measured.map_err(|error| CliError::new(Exit::Failed, "LAB_FAILED", what, error))
        }
        () = signals.received() => Err(CliError::interrupted(what, "its cluster was deleted")),
    };
    progress.finish();
    lab.stop().await;

    let matrix = measured?;
    context.show(&matrix, matrix.render(context.paint))?;
    if matrix.breaks_a_guarantee() {
        let why = "a mode other than async lost an acknowledged write, or a linearizable read was stale";
        let broken = CliError::new(Exit::Violation, "VIOLATION", "a guarantee is broken", why);
        return Err(broken.remedy("report this output as a bug"));
    }
    Ok(Exit::Ok)
}

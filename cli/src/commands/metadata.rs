//! `fulcrum metadata`: repairs the metadata store after it was restored from a snapshot.

use crate::args::MetadataCommand;
use crate::context::{CommandResult, Context, show_plan};
use crate::exit::OrFail;
use fulcrum_client::MetadataRepair;
use std::time::Duration;

/// Minimum deadline of a repair. A repair can need one metadata transaction for each revision that the restored store
/// is missing.
const DEADLINE: Duration = Duration::from_secs(600);

/// Runs a `fulcrum metadata` subcommand.
pub(crate) async fn run(mut context: Context, command: &MetadataCommand) -> CommandResult {
    let MetadataCommand::Repair { force } = command;
    show_plan("if the metadata store was rolled back, overwrite this cluster's keys in it with the newest known state");
    if *force {
        show_plan("ignore the nodes that do not report; if one returns, it deletes the keyspaces that only it knew");
    }

    context.global.deadline = context.global.deadline.max(DEADLINE);
    let repaired = context.admin().await?.repair_metadata(*force).await.or_fail("cannot repair the metadata store")?;
    context.show(repaired, render(&repaired))
}

fn render(repaired: &MetadataRepair) -> String {
    if !repaired.was_needed {
        return "the metadata store is up to date; nothing was changed\n".to_owned();
    }
    format!(
        "restored the metadata store to revision {} (keys written: {}, removed: {})\n",
        repaired.revision, repaired.written, repaired.removed
    )
}

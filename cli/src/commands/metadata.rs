//! `fulcrum metadata`: repairs the metadata store after it was restored from a snapshot.

use crate::args::MetadataCommand;
use crate::context::{CommandResult, Context, print};
use crate::exit::{CliError, Exit};
use fulcrum_client::MetadataRepair;
use serde_json::json;
use std::time::Duration;

/// Minimum deadline of a repair. A repair can need one metadata transaction for each revision that the restored store
/// is missing.
const DEADLINE: Duration = Duration::from_secs(600);

/// Runs a `fulcrum metadata` subcommand.
pub async fn run(mut context: Context, command: &MetadataCommand) -> CommandResult {
    let MetadataCommand::Repair { force } = command;
    context.global.deadline = context.global.deadline.max(DEADLINE);
    let repaired = context.client().await?.admin().repair_metadata(*force).await;
    let repaired = repaired.map_err(|error| CliError::client("cannot repair the metadata store", &error))?;
    match context.json() {
        true => context.print_json(&json!({
            "was_needed": repaired.was_needed,
            "revision": repaired.revision,
            "written": repaired.written,
            "removed": repaired.removed,
        }))?,
        false => print(&render(&repaired))?,
    }
    Ok(Exit::Ok)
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

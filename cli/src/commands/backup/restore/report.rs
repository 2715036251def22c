//! Prints the results of a restore, and turns differences from the backup into an error.

use super::input::RestoreInput;
use crate::commands::backup::compare::Differences;
use crate::context::{CommandResult, Context, note, print};
use crate::exit::{CliError, Exit};
use crate::render::{count, number_of, rate, span, visible, words};
use fulcrum_client::v1;
use serde_json::{Value, json};
use std::time::Duration;

/// Result of restoring one keyspace.
pub(super) struct RestoreResult {
    pub(super) name: String,
    pub(super) written: u64,
    /// Number of records whose keys a client or an earlier attempt had written since the start of the restore.
    pub(super) kept: u64,
    /// Number of records that were skipped because they had expired.
    pub(super) expired: u64,
    pub(super) took: Duration,
    /// `None` with `--no-verify`.
    pub(super) differences: Option<Differences>,
    pub(super) matches_backup: bool,
}

/// Prints the results as text or JSON. `tokens` is `None` unless the command has restored the metadata.
pub(super) fn print_result(
    context: &Context,
    input: &RestoreInput,
    restored: &[RestoreResult],
    tokens: Option<&v1::RestoreTokensResponse>,
) -> Result<(), CliError> {
    if context.json() {
        let as_json = |result: &RestoreResult| {
            json!({
                "name": result.name, "written": result.written, "over": result.expired,
                "seconds": result.took.as_secs_f64(), "kept": result.kept, "verified": result.differences,
            })
        };
        let keyspaces: Vec<Value> = restored.iter().map(as_json).collect();
        let tokens = tokens.map(|tokens| json!({"restored": tokens.restored, "skipped": tokens.skipped}));
        let older = &input.manifest.older;
        return context
            .print_json(&json!({"moment": input.moment, "keyspaces": keyspaces, "older": older, "tokens": tokens}));
    }

    print_summaries(restored)?;

    let Some(tokens) = tokens else { return Ok(()) };
    if !tokens.skipped.is_empty() {
        let names = visible(words(&tokens.skipped).as_bytes());
        note(format!(
            "warning: these tokens are not restored, because they have expired or their names are taken: {names}"
        ));
    }
    let names = if tokens.restored.is_empty() { "none".to_owned() } else { words(&tokens.restored) };
    print(format!("restored the placement settings, and these tokens: {names}\n"))
}

/// Fails if a restored keyspace differs from its backup.
pub(super) fn fail_on_differences(restored: &[RestoreResult]) -> CommandResult {
    let Some(first) = restored.iter().find(|result| !result.matches_backup) else {
        return Ok(Exit::Ok);
    };
    if let Some(found) = &first.differences {
        found.examples.iter().for_each(note);
    }

    let what = format!("keyspace '{}' is restored, but differs from the backup", first.name);
    let failure = CliError::new(
        Exit::Failed,
        "DIFFERENT",
        what,
        "the differences are listed above; another client may be writing to the keyspace",
    );
    Err(failure
        .remedy("if clients have made these changes, nothing is wrong; otherwise restore with --as or --over-existing"))
}

/// Prints up to three lines for each keyspace.
pub(super) fn print_summaries(restored: &[RestoreResult]) -> Result<(), CliError> {
    for result in restored {
        let expired = match result.expired {
            0 => String::new(),
            expired => format!(", {} skipped because they had expired", count(expired)),
        };
        let speed = rate(result.written, result.took);
        print(format!(
            "restored '{}': {} in {} ({speed}/s){expired}\n",
            result.name,
            number_of(result.written, "key"),
            span(result.took)
        ))?;

        if result.kept > 0 {
            print(format!("  kept {} written since the restore began\n", number_of(result.kept, "key")))?;
        }
        if let Some(differences) = &result.differences {
            print(format!("  {}\n", differences.summary()))?;
        }
    }
    Ok(())
}

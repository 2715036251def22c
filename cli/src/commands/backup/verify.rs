//! `fulcrum backup verify`: checks that a backup is complete and unchanged. Needs no cluster.

use super::{blocking, chain_rejection, describe_older, open, rejection, summary, warn_of_modes};
use crate::args::BackupVerifyArgs;
use crate::backup::chain::{Chain, open_all};
use crate::backup::storage::Directory;
use crate::backup::times::show_time;
use crate::backup::{Backup, Manifest};
use crate::context::{CommandResult, Context, note};
use crate::exit::CliError;
use crate::render::{ProgressDisplay, bytes, number_of, span};
use serde_json::Value;
use std::time::Duration;

/// Verifies a backup, or all backups of a series. The newest failure becomes the error of the command.
pub(crate) async fn run(context: &Context, args: &BackupVerifyArgs) -> CommandResult {
    let location = open(&args.directory)?;
    let listed = location.clone();
    let chains = blocking(move || open_all(&listed)).await.map_err(|problem| rejection(&location, &[problem]))?;
    let is_series = chains.iter().all(|(directory, _)| directory.to_string() != location.to_string());

    let mut results = Vec::new();
    let mut texts = String::new();
    let mut failures = Vec::new();
    for (directory, chain) in chains {
        let verified = async { verify_chain(chain.map_err(|problem| rejection(&directory, &[problem]))?).await };
        match verified.await {
            Ok((result, text)) => {
                results.push(result);
                texts += &text;
            }
            Err(failure) => failures.push(failure),
        }
    }

    if let Some(newest) = failures.pop() {
        texts.lines().for_each(note);
        failures.iter().for_each(note);
        return Err(newest);
    }
    if is_series { context.show(results, texts) } else { context.show(results.pop(), texts) }
}

/// Returns the result as JSON and as text.
async fn verify_chain(chain: Chain) -> Result<(Value, String), CliError> {
    let directory = chain.backup.directory.clone();
    let (manifest, took) = check_backup(&directory).await?;
    let size = bytes(chain.increment_bytes());
    let ((problems, moments), older) = blocking(move || (chain.check(), chain.older_at(chain.last_moment()))).await;
    if !problems.is_empty() {
        return Err(chain_rejection(&directory, &problems, moments.last()));
    }

    let mut text = format!(
        "{directory} is complete and undamaged: {} from {} in {}; the check took {}\n",
        number_of(manifest.keys(), "key"),
        number_of(manifest.keyspaces.len() as u64, "keyspace"),
        number_of(manifest.files().count() as u64, "file"),
        span(took)
    );
    let mut result = summary(&directory, &manifest, took);
    if let (Some(_), Some(last)) = (&manifest.continuous, moments.last()) {
        warn_of_modes(&manifest.keyspaces);
        for keyspace in older.unwrap_or_default() {
            note(format!("warning: {directory}: {}", describe_older(&keyspace, last.time_ms)));
        }
        let last = show_time(last.time_ms);
        text +=
            &format!("  with {} of {size}, up to {last}\n", number_of(moments.len() as u64 - 1, "undamaged increment"));
        result["last_moment"] = last.into();
    }
    Ok((result, text))
}

/// Checks a whole backup. Returns its manifest and the duration of the check.
pub(super) async fn check_backup(directory: &Directory) -> Result<(Manifest, Duration), CliError> {
    let directory = directory.clone();
    blocking(move || {
        let backup = Backup::open(&directory).map_err(|problem| rejection(&directory, &[problem]))?;
        check_files(&backup).map(|took| (backup.manifest, took))
    })
    .await
}

/// Checks the data files of an open backup, and returns the duration of the check. It blocks.
pub(super) fn check_files(backup: &Backup) -> Result<Duration, CliError> {
    let progress = ProgressDisplay::start("verify", Some(backup.manifest.keys()));
    let problems = backup.check(|keys| progress.add(keys));
    let took = progress.finish();
    if problems.is_empty() { Ok(took) } else { Err(rejection(&backup.directory, &problems)) }
}

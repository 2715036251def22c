//! `fulcrum backup verify`: checks that a backup is complete and unchanged. Needs no cluster.

use super::{blocking, open, rejection, summary};
use crate::args::BackupVerifyArgs;
use crate::backup::storage::Directory;
use crate::backup::{Backup, Manifest};
use crate::context::{CommandResult, Context};
use crate::exit::CliError;
use crate::render::{ProgressDisplay, number_of, span};
use std::time::Duration;

/// Verifies a backup.
pub async fn run(context: &Context, args: &BackupVerifyArgs) -> CommandResult {
    let directory = open(&args.directory)?;
    let (manifest, took) = check_backup(&directory).await?;

    let text = format!(
        "{directory} is complete and undamaged: {} from {} in {}; the check took {}\n",
        number_of(manifest.keys(), "key"),
        number_of(manifest.keyspaces.len() as u64, "keyspace"),
        number_of(manifest.files().count() as u64, "file"),
        span(took)
    );
    context.show(summary(&directory, &manifest, took), text)
}

/// Checks a whole backup. Returns its manifest and the duration of the check.
pub(super) async fn check_backup(directory: &Directory) -> Result<(Manifest, Duration), CliError> {
    let directory = directory.clone();
    blocking(move || {
        let backup = Backup::open(&directory).map_err(|problem| rejection(&directory, &[problem]))?;

        let progress = ProgressDisplay::start("verify", Some(backup.manifest.keys()));
        let problems = backup.check(|keys| progress.add(keys));
        let took = progress.finish();

        if problems.is_empty() { Ok((backup.manifest, took)) } else { Err(rejection(&directory, &problems)) }
    })
    .await
}

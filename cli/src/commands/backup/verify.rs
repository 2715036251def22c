//! `fulcrum backup verify`: checks that a backup is complete and unchanged. Needs no cluster.

use super::{damaged, print_summary};
use crate::args::BackupVerifyArgs;
use crate::backup::{Manifest, check, check::manifest};
use crate::context::{CommandResult, Context};
use crate::exit::{CliError, OrFail};
use crate::render::{ProgressDisplay, number_of, span};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// Verifies a backup.
pub async fn run(context: &Context, args: &BackupVerifyArgs) -> CommandResult {
    let (manifest, took) = whole(&args.directory).await?;
    print_summary(
        context,
        &manifest,
        took,
        format!(
            "{} is complete and undamaged: {} from {} in {}; the check took {}\n",
            args.directory.display(),
            number_of(manifest.keys(), "key"),
            number_of(manifest.keyspaces.len() as u64, "keyspace"),
            number_of(manifest.files().count() as u64, "file"),
            span(took)
        ),
    )
}

/// Checks a whole backup. Returns its manifest and the duration of the check.
pub(super) async fn whole(folder: &Path) -> Result<(Manifest, Duration), CliError> {
    let manifest = manifest(folder).map_err(|problem| damaged(folder, &[problem]))?;
    let progress = Arc::new(ProgressDisplay::start("verify", Some(manifest.keys())));
    let (shown, of) = (Arc::clone(&progress), folder.to_owned());
    let checked = tokio::task::spawn_blocking(move || check(&of, manifest, |keys| shown.add(keys)))
        .await
        .or_fail("cannot check the backup")?;
    let took = progress.finish();
    Ok((checked.map_err(|problems| damaged(folder, &problems))?, took))
}

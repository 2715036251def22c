//! The last steps of `fulcrum backup create`: `--verify` and `--keep`. The backup is complete before they start.

use super::{blocking, verify};
use crate::args::BackupCreateArgs;
use crate::backup::storage::Directory;
use crate::backup::{Manifest, series, writer};
use crate::context::{note, show_plan};
use crate::exit::{CliError, OrFail};
use crate::render::visible;
use fulcrum_client::Client;
use fulcrum_os::clock::{Clock, SystemClock};
use fulcrum_types::Mono;

/// Reads a new backup back, and records it in the cluster if it has all keyspaces. `began` is its start.
pub(super) async fn verify(client: &Client, directory: &Directory, began: Mono) -> Result<(), CliError> {
    let manifest = match verify::check_backup(directory).await {
        Ok((manifest, _)) => manifest,
        Err(failure) if failure.code == super::DAMAGED => return Err(discard(directory, failure).await),
        Err(failure) => return Err(CliError { what: format!("{directory} is complete, but not verified"), ..failure }),
    };

    if !manifest.all_keyspaces || !manifest.older.is_empty() {
        return Ok(());
    }
    let recorded = client.admin().record_verified_backup(SystemClock.now().mono.since(began)).await;
    recorded.or_fail(format!("{directory} is complete and verified, but the cluster has not recorded it"))
}

/// Removes a new backup that is damaged. `--keep` reads no data files, so it would later count the backup.
async fn discard(directory: &Directory, mut failure: CliError) -> CliError {
    let damaged = directory.clone();
    failure.what = match blocking(move || writer::remove(&damaged)).await {
        Ok(()) => format!("{directory} was damaged when it was read back, and was removed"),
        Err(error) => format!("{directory} was damaged when it was read back, and could not be removed ({error})"),
    };
    failure.remedy("check the storage, and repeat the command")
}

/// Applies `--keep` to a series after its backup `newest`. Returns the names of the removed backups.
pub(super) async fn prune(
    args: &BackupCreateArgs,
    directory: &Directory,
    newest: &Manifest,
) -> Result<Vec<String>, CliError> {
    let Some(keep) = args.keep else { return Ok(Vec::new()) };
    let what = format!("the new backup is complete, but old backups in {directory} could not be removed");

    let directory = directory.clone();
    let newest = newest.clone();
    let announce = |name: &str| show_plan(format!("remove the old backup {name}"));

    // The full backups after gaps must not shorten the time that a continuous backup's series covers.
    let period_ms = if args.follow { (args.full_every.as_millis() as u64).saturating_mul(keep - 1) } else { 0 };
    let keep = series::Retention { backups: keep, period_ms };
    let report = blocking(move || series::prune(&directory, &newest, keep, announce)).await;
    let report = report.map_err(|error| CliError::file(what, error))?;

    for (name, reason) in &report.ignored {
        note(format!("warning: --keep neither counts nor removes {name}: {}", visible(reason.as_bytes())));
    }
    Ok(report.removed)
}

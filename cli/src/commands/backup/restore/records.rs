//! Writes the records of one keyspace from a backup to the cluster, and stores how far it has come.
//!
//! ```text
//! read_records --batches--> load --positions--> save_positions
//! ```
//!
//! The **position** is the number of records that are done. A continued restore starts after it. It lags behind the
//! writes, so the stored flag `InFlight` is 1 until the position covers every written record.

use super::{CONTINUE, incomplete_error};
use crate::args::BackupRestoreArgs;
use crate::backup::manifest::GroupEntry;
use crate::backup::order;
use crate::backup::storage::Directory;
use crate::commands::backup::blocking;
use crate::commands::backup::plan::Target;
use crate::commands::backup::progress::Progress;
use crate::exit::CliError;
use crate::loader::{BatchSender, LoadOptions, LoadResult, LoadedValues, NumberedRecord, Overwrite, load};
use crate::outage::OUTAGE;
use crate::render::ProgressDisplay;
use fulcrum_cluster::restore_progress::Field;
use fulcrum_types::Version;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Writes the records after `progress`. Also returns the number of those that had expired at `expired_ms`.
pub(super) async fn write_records(
    args: &BackupRestoreArgs,
    directory: &Directory,
    target: &Target<'_>,
    progress: Progress,
    expired_ms: u64,
    stop: CancellationToken,
) -> Result<(LoadResult, u64), CliError> {
    let name = target.keyspace.name();
    let values = LoadedValues::of(&target.options);
    // Keep what clients have written since the restore began.
    let overwrite = if target.options.mode.is_ordered() {
        Overwrite::UpToVersion(Version(progress.start))
    } else {
        Overwrite::BeforeTime(progress.start)
    };
    let parallel = usize::try_from(args.parallel).unwrap_or(1);
    let options = LoadOptions { parallel, values, overwrite, keep_going: false, retry_for: OUTAGE };
    target.progress.set(&[(Field::InFlight, 1)]).await.map_err(|error| incomplete_error(target, &error))?;

    let (sender, source) = BatchSender::new(BatchSender::records_for(&target.options), values);
    let directory = directory.clone();
    let groups = target.entry.groups.clone();
    let reading = blocking(move || read_records(&directory, &groups, progress.position, expired_ms, &stop, sender));

    // Reading, loading and saving the position run concurrently. Each ends after the one before it.
    let left = target.entry.keys.saturating_sub(progress.position);
    let display = &ProgressDisplay::start(&format!("restore '{name}'"), Some(left));
    let (position, positions) = watch::channel(progress.position);
    let report = move |records, line: u64| {
        display.add(records);
        if line > *position.borrow() {
            position.send_replace(line);
        }
    };
    let (read, loaded, is_saved) =
        tokio::join!(reading, load(&target.keyspace, source, options, report), save_positions(target, positions));
    display.finish();

    if is_saved && loaded.refused.is_empty() {
        target.progress.set(&[(Field::InFlight, 0)]).await.map_err(|error| incomplete_error(target, &error))?;
    }
    read.map(|expired| (loaded, expired)).map_err(|why| {
        let failure = CliError::file(format!("keyspace '{name}' is only partly restored"), why);
        failure.remedy(format!("run `fulcrum backup verify`; if it succeeds, {CONTINUE}"))
    })
}

/// Stores the newest position, until the loader has ended. Returns whether the last one is stored.
async fn save_positions(target: &Target<'_>, mut positions: watch::Receiver<u64>) -> bool {
    let mut is_saved = true;
    while positions.changed().await.is_ok() {
        let position = *positions.borrow_and_update();
        is_saved = target.progress.set(&[(Field::Position, position)]).await.is_ok();
        let loader_has_ended = positions.has_changed().is_err();
        if !is_saved && loader_has_ended {
            break;
        }
    }
    is_saved
}

/// Sends the records after the first `done` ones to the loader, until it stops. Skips the records that had expired at
/// `expired_ms`, and returns their number.
fn read_records(
    directory: &Directory,
    groups: &[GroupEntry],
    done: u64,
    expired_ms: u64,
    stop: &CancellationToken,
    mut sender: BatchSender,
) -> Result<u64, String> {
    let mut expired = 0;
    let read = order::read(directory, groups, done, |line, record| {
        if stop.is_cancelled() {
            return false;
        }
        if record.has_expired(expired_ms) {
            expired += 1;
            return true;
        }
        sender.send(NumberedRecord { line, record })
    });

    if read.is_err() || stop.is_cancelled() {
        // The open batch may hold only some siblings of its last key. A restore that continued after them would
        // replace them with the remaining ones.
        sender.abandon();
    }
    read.map(|()| expired)
}
